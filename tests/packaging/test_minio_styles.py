"""Runs compose files that use MinIO's image as well-known projects do, with the image that stands in for it.

The files in minio_styles/ were written for these tests. The applications are not run: each test sends requests like
theirs.
"""

import json
import pathlib
import urllib.parse
import xml.etree.ElementTree

import pytest
import urllib3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from support.nodes.lab import until
from support.programs import parse_compose
from support.tools import require

from containers import bucket_names, check, fill, like_docker

STYLES = pathlib.Path(__file__).parent / "minio_styles"
ORIGIN = "http://localhost:3000"


@pytest.fixture
def up(minio_network):
    """Does what `docker compose up` would. Returns the container `minio`, whose `key` is its root credential."""
    require("mc")

    def start(name, service):
        # Compose prints a dollar sign as two.
        entrypoint, args = (
            [word.replace("$$", "$") for word in service.get(part) or ()] for part in ("entrypoint", "command")
        )
        volume = service["volumes"][0]["target"] if "volumes" in service else None
        return minio_network.container(
            name,
            entrypoint=entrypoint,
            args=args,
            env=service.get("environment", {}),
            volume=volume,
            user=tuple(map(int, service["user"].split(":"))) if "user" in service else None,
            fs_group=service.get("x-fs-group"),
            **like_docker(minio_network),
        ).start()

    def up(style):
        done = parse_compose(STYLES / f"{style}.yaml")
        assert done.returncode == 0, done.stderr
        services = json.loads(done.stdout)["services"]
        service, env = services["minio"], services["minio"].get("environment", {})
        node = start("minio", service)
        node.key = (
            env.get("MINIO_ROOT_USER") or env.get("MINIO_ACCESS_KEY", "minioadmin"),
            env.get("MINIO_ROOT_PASSWORD") or env.get("MINIO_SECRET_KEY", "minioadmin"),
        )
        for alias in (service["networks"]["default"] or {}).get("aliases", ()):
            minio_network.addresses[alias] = node.address
        for hook in service.get("post_start", ()):
            done = node.execute(*hook["command"])
            assert done.returncode == 0, done.stderr
        if "healthcheck" in service:
            until(lambda: node.execute(*service["healthcheck"]["test"][1:]).returncode == 0, 120, "the health check")
        if "setup" in services:
            assert start("setup", services["setup"]).wait() == 0
        return node

    return up


def upload_from_a_browser(s3, bucket):
    url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "upload", "ContentType": "image/png"})
    asked = urllib3.request(
        "OPTIONS",
        url,
        headers={
            "Origin": ORIGIN,
            "Access-Control-Request-Method": "PUT",
            "Access-Control-Request-Headers": "content-type",
        },
    )
    assert asked.status in (200, 204) and "PUT" in asked.headers["Access-Control-Allow-Methods"]
    assert asked.headers["Access-Control-Allow-Headers"] in ("content-type", "*")
    sent = urllib3.request("PUT", url, body=b"picture", headers={"Origin": ORIGIN, "Content-Type": "image/png"})
    assert sent.status == 200, sent.data
    for response in (asked, sent):
        assert response.headers["Access-Control-Allow-Origin"] in (ORIGIN, "*")
    # A page needs the ETag of each part to complete a multipart upload.
    assert {"etag", "*"} & {name.strip() for name in sent.headers["Access-Control-Expose-Headers"].lower().split(",")}
    check(s3, bucket, {"upload": b"picture"})


def use_a_table_with_temporary_credentials(node, region, **parameters):
    """An Iceberg catalog gives its clients credentials for one table. It names no role unless it was given one."""
    policy = {
        "Version": "2012-10-17",
        "Statement": [
            {
                "Effect": "Allow",
                "Action": ["s3:GetObject", "s3:GetObjectVersion", "s3:PutObject", "s3:DeleteObject"],
                "Resource": "arn:aws:s3:::tables/one/*",
            },
            {
                "Effect": "Allow",
                "Action": "s3:ListBucket",
                "Resource": "arn:aws:s3:::tables",
                "Condition": {"StringLike": {"s3:prefix": "one/*"}},
            },
            {"Effect": "Allow", "Action": "s3:GetBucketLocation", "Resource": "arn:aws:s3:::tables"},
        ],
    }
    body = urllib.parse.urlencode(
        {
            "Action": "AssumeRole",
            "Version": "2011-06-15",
            "RoleSessionName": "catalog",
            "DurationSeconds": 3600,
            "Policy": json.dumps(policy),
            **parameters,
        }
    )
    request = AWSRequest(
        "POST", f"http://{node.address}:9000/", {"Content-Type": "application/x-www-form-urlencoded"}, body
    )
    SigV4Auth(Credentials(*node.key), "sts", region).add_auth(request)
    response = node.request(9000, "/", "POST", body, request.headers.items())
    assert response.status == 200, response.body
    answer = xml.etree.ElementTree.fromstring(response.body)
    s3 = node.s3(
        key=[answer.findtext(f".//{{*}}{name}") for name in ("AccessKeyId", "SecretAccessKey", "SessionToken")],
        region=region,
    )
    s3.put_object(Bucket="tables", Key="one/metadata.json", Body=b"{}")
    assert s3.list_objects_v2(Bucket="tables", Prefix="one/")["KeyCount"] == 1
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(Bucket="tables", Key="two/metadata.json", Body=b"{}")


def test_langfuse_signs_for_the_region_auto_and_uploads_from_a_browser(up):
    node = up("langfuse")
    s3 = node.s3(key=node.key, region="auto")
    assert bucket_names(s3) == ["traces"]
    objects = fill(s3, "traces")
    upload_from_a_browser(s3, "traces")
    node.check_console(9001, node.key)
    # The shell has become the node, so the signal reaches it.
    assert node.kill("TERM") == 0
    assert node.start().execute("mc", "ready", "local").returncode == 0
    check(node.s3(key=node.key), "traces", objects)


def test_milvus_creates_its_own_bucket(up):
    node = up("milvus")
    s3 = node.s3(key=node.key)
    assert bucket_names(s3) == []
    s3.create_bucket(Bucket="vectors")
    check(s3, "vectors", fill(s3, "vectors"))
    assert "MinIO's default" in node.log()
    assert node.execute("hamster", "status").returncode == 0


def test_loki_finds_its_two_buckets(up):
    node = up("loki")
    s3 = node.s3(key=node.key, region="dummy")
    check(s3, "chunks", fill(s3, "chunks"))
    assert bucket_names(s3) == ["chunks", "rules"]
    assert "MINIO_UPDATE" in node.log()
    assert b"hamster_ready 1" in node.request(9000, "/minio/v2/metrics/cluster").body


def test_supabase_signs_for_a_region_that_does_not_exist(up):
    node = up("supabase")
    s3 = node.s3(key=node.key, region="stub")
    check(s3, "files", fill(s3, "files"))


def test_polaris_hands_out_temporary_credentials(up):
    node = up("polaris")
    use_a_table_with_temporary_credentials(node, "us-west-2")
    use_a_table_with_temporary_credentials(
        node, "us-west-2", RoleArn="arn:aws:iam::123456789012:role/catalog", ExternalId="catalog"
    )


def test_lakekeeper_finds_its_default_bucket_and_hands_out_temporary_credentials(up):
    node = up("lakekeeper")
    assert "tables" in node.execute("mc", "ls", "local").stdout
    use_a_table_with_temporary_credentials(node, "local-01")
    node.check_console(9001, node.key)
    assert "warning" not in node.log()


def test_plane_uploads_with_a_form_and_downloads_without_a_credential(up):
    node = up("plane")
    form = node.s3(key=node.key).generate_presigned_post(
        "assets",
        "logo",
        {"Content-Type": "image/png"},
        [{"Content-Type": "image/png"}, ["content-length-range", 1, 100]],
    )
    assert (
        urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("logo.png", b"picture")}).status == 204
    )
    assert node.request(9000, "/assets/logo").body == b"picture"
    assert node.request(9000, "/assets/logo", "PUT", b"other").status == 403
    node.check_console(9090, node.key)


def test_ente_gets_buckets_for_directories_that_it_makes_after_the_start(up):
    node = up("ente")
    s3 = node.s3(3200, node.key, "eu-central-2")
    until(lambda: bucket_names(s3) == ["cold-photos", "hot-photos"], what="the buckets")
    upload_from_a_browser(s3, "hot-photos")
    node.check_console(3201, node.key)


def test_lobechat_creates_its_bucket_beside_the_server_and_uploads_from_a_browser(up):
    node = up("lobechat")
    until(lambda: node.assert_alive() or "Bucket created" in node.log(), 120, "the bucket")
    upload_from_a_browser(node.s3(key=node.key), "chat")
    # Its application checks this.
    assert node.execute("wget", "--spider", "http://localhost:9000/minio/health/live").returncode == 0
    assert node.execute("hamster", "status").returncode == 0


def test_spark_reaches_its_public_bucket_by_host_name(up):
    node = up("spark-iceberg")
    script = (
        f"mc alias set hosted http://minio:9000 {' '.join(node.key)} --path off && "
        "echo rows | mc --debug pipe hosted/tables/data"
    )
    done = node.execute("sh", "-c", script)
    assert done.returncode == 0 and "Host: tables.minio:9000" in done.stdout + done.stderr, done.stderr
    assert node.execute("curl", "-fs", "http://tables.minio:9000/data").stdout == "rows\n"
    assert node.request(9000, "/tables/anonymous", "PUT", b"rows").status == 200


@pytest.mark.parametrize(
    "style, region, buckets",
    [
        ("argo", "us-east-1", ["artifacts", "logs"]),
        ("huly", "us-east-1", []),
        ("kubeflow", "us-east-1", []),
        ("trigger", "auto", ["payloads"]),
    ],
)
def test_a_setup_has_its_buckets_and_keeps_its_objects_through_a_crash(up, style, region, buckets):
    node = up(style)
    s3 = node.s3(key=node.key, region=region)
    until(lambda: bucket_names(s3) == buckets, what="the buckets")
    s3.create_bucket(Bucket="application")
    objects = fill(s3, "application")

    node.kill()
    assert node.start().execute("mc", "ready", "local").returncode == 0
    check(node.s3(key=node.key, region=region), "application", objects)
