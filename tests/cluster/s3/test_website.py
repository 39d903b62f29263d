"""Static websites, at a follower of three nodes."""

import http.client
import itertools
import shutil
import socket
import ssl
import subprocess

import pytest

from support.clients.access import new_key, outcome, policy, statement
from support.nodes.lab import MIB, Lab, until
from support.nodes.server import free_port

pytestmark = pytest.mark.ci
DOMAIN = "sites.example"
INDEX = {"IndexDocument": {"Suffix": "index.html"}}
_numbers = itertools.count(1)


def add_node(lab, *flags, **settings):
    port = free_port()
    node = lab.add(serve_args=["--website", f"127.0.0.1:{port}", "--website-domain", DOMAIN, *flags], **settings)
    node.website_port = port
    return node


@pytest.fixture(scope="module")
def cluster():
    lab = Lab()
    for _ in range(3):
        add_node(lab, "--s3-health", "/_health")
    lab.settle()
    yield lab
    lab.close()


class Site:
    """A bucket that is written at the leader, and visited at a follower."""

    def __init__(self, writer, node, name=None):
        self.node, self.s3 = node, writer.s3(6)
        self.bucket = name or f"site-{next(_numbers)}"
        self.host = name or f"{self.bucket}.{DOMAIN}"
        self.s3.create_bucket(Bucket=self.bucket)

    def configure(self, **configuration):
        self.s3.put_bucket_website(Bucket=self.bucket, WebsiteConfiguration=configuration)

    def publish(self, pattern="*", *more):
        allow = statement("GetObject GetObjectVersion", f"{self.bucket}/{pattern}", Principal="*")
        self.s3.put_bucket_policy(Bucket=self.bucket, Policy=policy(allow, *more))

    def listable(self):
        return statement("ListBucket", self.bucket, Principal="*")

    def put(self, key, body=None, **more):
        return self.s3.put_object(Bucket=self.bucket, Key=key, Body=key.encode() if body is None else body, **more)

    def visit(self, path, method="GET", **headers):
        connection = http.client.HTTPConnection(self.node.host, self.node.website_port, timeout=60)
        connection.request(
            method,
            path,
            headers={"Host": self.host, **{name.replace("_", "-"): value for name, value in headers.items()}},
        )
        reply = connection.getresponse()
        reply.body = reply.read()
        connection.close()
        return reply

    def page(self, path, **headers):
        reply = self.visit(path, **headers)
        return reply.status, reply.headers["location"] or reply.body


@pytest.fixture
def site(cluster):
    return Site(cluster.leader(), cluster.follower())


def test_indexes_folders_and_error_documents(site):
    assert b"<li>Code: NoSuchWebsiteConfiguration</li>" in site.page("/")[1]
    site.configure(**INDEX, ErrorDocument={"Key": "errors/404.html"})
    site.publish("*", site.listable())
    for key in ("index.html", "a b/index.html", "_health/live", "/evil.example/index.html"):
        site.put(key, ContentType="text/html")
    assert site.page("/?utm=1&acl") == (200, b"index.html")
    assert site.visit("/").headers["content-type"] == "text/html"
    assert site.page("/a%20b/") == (200, b"a b/index.html")
    assert site.page("/a%20b?x=1") == (302, "/a%20b/?x=1")
    assert site.page("//evil.example") == (302, "/%2Fevil.example/")
    assert site.page("/_health/live") == (200, b"_health/live")
    status, page = site.page("/%3Cscript%3E")
    assert status == 404 and b"<li>Key: &lt;script&gt;</li>" in page
    site.put("errors/404.html", big := bytes(range(256)) * (MIB // 256))
    # The range and the conditions concern the page that was asked for.
    assert site.page("/missing", Range="bytes=0-1", If_None_Match="*") == (404, big)
    head = site.visit("/missing", "HEAD")
    assert (head.status, head.headers["content-length"], head.headers["x-amz-error-code"]) == (
        404,
        str(MIB),
        "NoSuchKey",
    )
    assert site.page("/", Range="bytes=0-4") == (206, b"index")
    assert site.page("/", If_None_Match=site.visit("/").headers["etag"]) == (304, b"")
    site.s3.delete_bucket_website(Bucket=site.bucket)
    assert site.page("/")[0] == 404


def test_only_what_is_public_is_served(site):
    site.s3.put_bucket_versioning(Bucket=site.bucket, VersioningConfiguration={"Status": "Enabled"})
    site.configure(**INDEX, ErrorDocument={"Key": "private/error.html"})
    old = site.put("open/page", b"old")["VersionId"]
    for key in ("open/page", "private/index.html", "private/error.html", "open/members"):
        site.put(key)
    site.put("private/moved", WebsiteRedirectLocation="/secret-target")
    assert site.page("/open/page")[0] == 403
    outsiders = statement(
        "GetObject",
        f"{site.bucket}/open/members",
        effect="Deny",
        Principal="*",
        Condition={"StringNotLike": {"aws:Referer": "https://club.example/*"}},
    )
    site.publish("open/*", outsiders)
    assert site.page(f"/open/page?versionId={old}&response-content-type=text/html") == (200, b"open/page")
    assert [site.page("/open/members", **headers)[0] for headers in ({}, {"Referer": "https://club.example/a"})] == [
        403,
        200,
    ]
    for path in ("/private", "/private/", "/private/moved", "/open/missing", "/?list-type=2"):
        status, page = site.page(path)
        assert status == 403 and b"AccessDenied" in page and b"private/error" not in page, path
    # Even the root credential counts for nothing.
    signed = site.s3.generate_presigned_url("get_object", {"Bucket": site.bucket, "Key": "private/index.html"})
    assert site.page("/private/index.html?" + signed.split("?")[1])[0] == 403
    assert [site.visit("/open/page", method).status for method in ("PUT", "POST", "DELETE")] == [405] * 3
    site.s3.put_public_access_block(Bucket=site.bucket, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    assert site.page("/open/page")[0] == 403


def test_the_host_name_picks_the_bucket(cluster):
    site = Site(cluster.leader(), cluster.follower(), "www.shop.example")
    site.configure(**INDEX)
    site.publish()
    site.put("index.html")
    site.s3.put_bucket_cors(
        Bucket=site.bucket, CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]}
    )
    for site.host in ("www.shop.example", "WWW.Shop.Example.:8080", f"www.shop.example.{DOMAIN}"):
        assert site.visit("/", Origin="https://a.example").headers["access-control-allow-origin"] == "*"
        assert site.page("/") == (200, b"index.html")
    assert site.visit("/", "OPTIONS", Origin="https://a.example", Access_Control_Request_Method="GET").status == 200
    for site.host in (DOMAIN, "127.0.0.1", "www.shop.example:1@evil.example", "www.shop.example/x"):
        assert b"NoSuchBucket" in site.page("/www.shop.example/index.html")[1]


def test_routing_rules(site):
    rules = [
        {"Condition": {"KeyPrefixEquals": "docs/"}, "Redirect": {"ReplaceKeyPrefixWith": "manual/"}},
        {
            "Condition": {"KeyPrefixEquals": "shop"},
            "Redirect": {
                "Protocol": "https",
                "HostName": "shop.example",
                "HttpRedirectCode": "307",
                "ReplaceKeyWith": "start",
            },
        },
        {"Condition": {"HttpErrorCodeReturnedEquals": "404"}, "Redirect": {"ReplaceKeyPrefixWith": "#!/"}},
    ]
    site.configure(**INDEX, RoutingRules=rules)
    assert site.s3.get_bucket_website(Bucket=site.bucket)["RoutingRules"] == rules
    site.publish("*", site.listable())
    site.put("docs/a")
    site.put("here")
    assert site.page("/docs/a?b=c") == (301, f"http://{site.host}/manual/a?b=c")
    assert site.page("/shop/cart?b=c") == (307, "https://shop.example/start")
    assert site.page("/%C3%A4%0D%0Ax:%20y") == (301, f"http://{site.host}/#!/%C3%A4%0D%0Ax%3A%20y")
    assert site.page("/here") == (200, b"here")
    site.configure(RedirectAllRequestsTo={"HostName": "new.example", "Protocol": "https"})
    assert site.page("/here?a") == (301, "https://new.example/here?a")


def test_an_object_can_stand_for_a_redirect(site):
    name = {"Bucket": site.bucket, "Key": "old"}
    site.configure(**INDEX)
    site.publish()
    site.put("old", WebsiteRedirectLocation="/new", Metadata={"a": "b"})
    assert site.page("/old", If_None_Match="*") == (301, "/new")
    stored = site.s3.get_object(**name)
    assert (stored["WebsiteRedirectLocation"], stored["Body"].read()) == ("/new", b"old")
    site.s3.copy_object(Bucket=site.bucket, Key="copy", CopySource=name)
    assert site.page("/copy") == (200, b"old")
    site.s3.copy_object(**name, CopySource=name, WebsiteRedirectLocation="https://a.example/")
    assert site.page("/old") == (301, "https://a.example/") and site.s3.head_object(**name)["Metadata"] == {"a": "b"}
    upload = site.s3.create_multipart_upload(**name, WebsiteRedirectLocation="/parts")["UploadId"]
    etag = site.s3.upload_part(**name, UploadId=upload, PartNumber=1, Body=b"x")["ETag"]
    site.s3.complete_multipart_upload(
        **name, UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]}
    )
    assert site.page("/old") == (301, "/parts")
    assert (
        outcome(site.s3.put_object, **name, WebsiteRedirectLocation="javascript:alert(1)") == "InvalidRedirectLocation"
    )


@pytest.mark.parametrize(
    "configuration, code",
    [
        ({}, "InvalidArgument"),
        ({"IndexDocument": {"Suffix": "a/b"}}, "InvalidArgument"),
        ({**INDEX, "RedirectAllRequestsTo": {"HostName": "a.example"}}, "InvalidArgument"),
        ({"RedirectAllRequestsTo": {"HostName": "https://a.example"}}, "InvalidArgument"),
        ({**INDEX, "RoutingRules": [{"Redirect": {"Protocol": "javascript"}}]}, "InvalidRequest"),
        ({**INDEX, "RoutingRules": [{"Redirect": {"HttpRedirectCode": "200"}}]}, "InvalidRequest"),
        (
            {**INDEX, "RoutingRules": [{"Redirect": {"ReplaceKeyWith": "a", "ReplaceKeyPrefixWith": "b"}}]},
            "InvalidRequest",
        ),
        ({**INDEX, "RoutingRules": [{"Redirect": {"ReplaceKeyWith": "a"}}] * 51}, "InvalidRequest"),
    ],
)
def test_an_invalid_configuration_is_refused(site, configuration, code):
    assert outcome(site.s3.put_bucket_website, Bucket=site.bucket, WebsiteConfiguration=configuration) == code
    assert outcome(site.s3.get_bucket_website, Bucket=site.bucket) == "NoSuchWebsiteConfiguration"


def test_a_key_that_may_write_objects_cannot_configure_a_website(site):
    writer = new_key(site.node, "--read", site.bucket, "--write", site.bucket).boto3()
    assert outcome(writer.put_bucket_website, Bucket=site.bucket, WebsiteConfiguration=INDEX) == "AccessDenied"


def test_visitors_cannot_take_all_connections(lab):
    node = add_node(lab, cores=1, open_files=1024)
    idle = [socket.create_connection((node.host, node.website_port)) for _ in range(1000)]
    until(lambda: node.metric("hamster_connections_refused_total") > 0)
    assert node.s3().list_buckets()["Buckets"]
    for connection in idle:
        connection.close()
    site = Site(node, node)
    until(lambda: node.metric("hamster_connections") < 10)
    assert site.page("/")[0] == 404


@pytest.mark.skipif(not shutil.which("openssl"), reason="no openssl")
def test_the_website_port_has_a_certificate_of_its_own(lab, tmp_path):
    cert, key = tmp_path / "cert", tmp_path / "key"
    subprocess.run(
        [
            "openssl",
            *"req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1".split(),
            "-out",
            cert,
            "-keyout",
            key,
        ],
        check=True,
        capture_output=True,
    )
    node = add_node(lab, "--website-tls-cert", cert, "--website-tls-key", key)
    site = Site(node, node)
    site.configure(RedirectAllRequestsTo={"HostName": "new.example"})
    connection = http.client.HTTPSConnection(
        node.host, node.website_port, context=ssl.create_default_context(cafile=cert), timeout=60
    )
    connection.request("GET", "/a", headers={"Host": site.host})
    assert connection.getresponse().headers["location"] == "https://new.example/a"
