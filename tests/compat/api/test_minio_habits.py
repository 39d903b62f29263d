"""What applications and people who come from MinIO rely on."""

import hashlib
import json
import subprocess

import pytest
import urllib3
from botocore.exceptions import ClientError

from compat.security.test_signing import streamed
from support.clients.access import ACCOUNT, caller, fetch, key_command, new_key, outcome, policy, session, statement
from support.clients.wire import RawClient
from support.nodes.server import binary

DENIED = "AccessDenied"


def run_key_command(server, *words, stdin=""):
    return subprocess.run(
        [binary(), "key", *words, "--data-dir", server.data_dir],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=60,
    )


def test_a_server_without_a_region_accepts_any(own_server):
    node = own_server(region=None)
    for region in ("auto", "us-west-2", "local-01"):
        node.region = region
        s3 = node.boto3(signature_version="s3v4")
        s3.create_bucket(Bucket=region, CreateBucketConfiguration={"LocationConstraint": region})
        form = s3.generate_presigned_post(region, "k")
        assert urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("k", b"text")}).status == 204
        assert fetch(s3.generate_presigned_url("get_object", {"Bucket": region, "Key": "k"})) == 200
        assert streamed(RawClient(node), f"/{region}/chunked", [b"a" * 9000, b"b"]).status == 200
    assert RawClient(node, region="").request("GET", "/").status == 200
    assert RawClient(node, region="x" * 65).request("GET", "/").code == "AuthorizationHeaderMalformed"


def test_default_cors_rules_apply_to_buckets_without_their_own(servers, server, s3, bucket):
    def allowed_origin(origin, method="OPTIONS", path=f"/{bucket}/k"):
        headers = {
            "Origin": origin,
            "Access-Control-Request-Method": "PUT",
            "Access-Control-Request-Headers": "content-type, x-any",
        }
        return urllib3.request(method, server.endpoint + path, headers=headers).headers.get(
            "Access-Control-Allow-Origin"
        )

    def tune(origins):
        return json.loads(
            servers[0].cli("tune", "--default-cors", origins, "--json", "--data-dir", servers[0].data_dir)
        )["default_cors"]

    assert allowed_origin("https://a.example") is None
    assert tune("https://*.example,http://localhost:3000") == ["https://*.example", "http://localhost:3000"]
    try:
        assert allowed_origin("https://a.example") == allowed_origin("https://a.example", "GET") == "https://a.example"
        assert allowed_origin("http://localhost:3000", path="/") == "http://localhost:3000"
        assert allowed_origin("https://a.other") is None
        assert outcome(s3.get_bucket_cors, Bucket=bucket) == "NoSuchCORSConfiguration"
        s3.put_bucket_cors(
            Bucket=bucket,
            CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["https://own"], "AllowedMethods": ["GET"]}]},
        )
        assert allowed_origin("https://a.example") is None
        s3.delete_bucket_cors(Bucket=bucket)
        assert "not an origin" in servers[0].refuses("tune", "--default-cors", "https://a.example/")
    finally:
        assert tune("off") == []
    assert allowed_origin("https://a.example") is None


def test_a_restricted_key_lists_the_buckets_that_it_may_use(server, s3, bucket):
    names = [
        f"{bucket}-{kind}"
        for kind in (
            "a-hidden",
            "b-read",
            "c-hidden",
            "d-write",
            "e-folder",
            "f-objects",
            "g-denied",
            "h-shared",
            "i-hidden",
        )
    ]
    for name in names:
        s3.create_bucket(Bucket=name)
    user = new_key(
        server,
        "--read",
        names[1],
        "--write",
        names[3],
        "--read",
        names[6],
        statement("ListBucket", names[4], Condition={"StringLike": {"s3:prefix": "own/*"}}),
        statement("PutObject", f"{names[5]}/own/*"),
        statement("*", names[6], effect="Deny"),
        statement("GetObjectTagging", "*"),
    )
    s3.put_bucket_policy(
        Bucket=names[7],
        Policy=policy(statement("ListBucket", names[7], Principal={"AWS": f"{ACCOUNT}:user/{user.key_name}"})),
    )

    def pages(someone):
        paginator = someone.boto3().get_paginator("list_buckets")
        return [
            [entry["Name"] for entry in page["Buckets"]]
            for page in paginator.paginate(Prefix=bucket, PaginationConfig={"PageSize": 2})
        ]

    assert pages(user) == [[names[1], names[3]], [names[4], names[5]], [names[7]]]
    limited = user.boto3("sts").assume_role(
        RoleArn="arn:xxx:xxx:xxx:xxxx", RoleSessionName="one", Policy=policy(statement("GetObject", f"{names[1]}/*"))
    )
    assert pages(session(user, limited)) == [[names[1]]]
    assert pages(new_key(server)) == [[]]
    assert (
        outcome(new_key(server, "--read", "*", statement("ListAllMyBuckets", "*", effect="Deny")).boto3().list_buckets)
        == DENIED
    )
    assert fetch(f"{server.endpoint}/") == 403
    for name in names:
        s3.delete_bucket(Bucket=name)


def test_an_address_as_key_id_and_a_secret_with_spaces(server, s3, bucket):
    access_key, secret = f"ann+{bucket}/x@example.com", " correct horse battery "
    done = run_key_command(
        server, "import", f"ann-{bucket}", "--access-key-id", access_key, "--read", bucket, stdin=secret + "\n"
    )
    assert done.returncode == 0, done.stderr
    s3.put_object(Bucket=bucket, Key="k")
    ann = caller(server, access_key, secret).boto3(signature_version="s3v4")
    assert outcome(ann.get_object, Bucket=bucket, Key="k") == "ok"
    assert fetch(ann.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"})) == 200


def test_a_disabled_key_and_its_sessions_are_refused_until_it_is_enabled(servers, server, bucket):
    role = new_key(server, "--read", bucket)
    user = new_key(server, "--read", bucket, {"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": "*"})
    sts = user.boto3("sts")
    sessions = [
        session(user, sts.assume_role(RoleArn=f"{ACCOUNT}:role/{key.key_name}", RoleSessionName="test"))
        for key in (user, role)
    ]

    def outcomes():
        return [outcome(someone.boto3().list_objects_v2, Bucket=bucket) for someone in (user, *sessions)]

    assert key_command(servers[0], "disable", user.key_name)["state"] == "disabled"
    assert outcomes() == ["InvalidAccessKeyId", "ExpiredToken", "ExpiredToken"]
    assert key_command(servers[0], "update", user.key_name, "--expires", "9d")["state"] == "disabled"
    assert key_command(servers[0], "enable", user.key_name)["state"] == "active"
    assert outcomes() == ["ok"] * 3


def test_assume_role_takes_what_catalogs_send(server, s3, bucket):
    sts = new_key(server, "--read", bucket, "--write", bucket).boto3("sts")
    foreign = {"RoleArn": "arn:aws:iam::123456789012:role/dummy", "RoleSessionName": "table"}
    optional = {
        "ExternalId": "tenant-1",
        "Tags": [{"Key": "team", "Value": "a"}],
        "TransitiveTagKeys": ["team"],
        "SourceIdentity": "someone",
    }
    kms = {"Effect": "Allow", "Action": "kms:Decrypt", "Resource": "arn:aws:kms:us-east-1:123456789012:key/*"}
    limited = session(
        server, sts.assume_role(**foreign, **optional, Policy=policy(statement("PutObject", f"{bucket}/table/*"), kms))
    ).boto3()
    assert [outcome(limited.put_object, Bucket=bucket, Key=key) for key in ("table/k", "k")] == ["ok", DENIED]
    assert outcome(sts.assume_role, **foreign) == "ValidationError"
    assert (
        outcome(sts.assume_role, **foreign, Policy=policy(kms), PolicyArns=[{"arn": "arn:aws:iam::aws:policy/Limit"}])
        == "ValidationError"
    )


@pytest.mark.parametrize(
    "more, code, words",
    [
        (
            {"Effect": "Allow", "Action": ["s3:Describe*", "s3-object-lambda:Get*", "s3:GetObject"], "Resource": "*"},
            0,
            "s3:Describe*",
        ),
        ({"Effect": "Allow", "Action": "s3:HeadBucket", "Resource": "*"}, 0, "grant nothing"),
        ({"Effect": "Allow", "Action": "admin:*"}, 0, "admin:*"),
        (
            {
                "Effect": "Allow",
                "Action": "kms:Decrypt",
                "Resource": "arn:aws:kms:::key/1",
                "Condition": {"StringLike": {"kms:ViaService": "s3.*"}},
            },
            0,
            "kms:",
        ),
        (
            {
                "Effect": "Allow",
                "Action": ["s3:GetObject", "kms:Decrypt"],
                "Resource": ["arn:aws:s3:::a/*", "arn:aws:kms:::key/1"],
            },
            0,
            "kms:",
        ),
        ({"Effect": "Allow", "NotAction": "s3:DeleteObjekt", "Resource": "*"}, 1, "DeleteObjekt"),
        ({"Effect": "Allow", "Action": "s3:*", "NotResource": "arn:aws:s4:::kept/*"}, 1, "s4"),
        ({"Effect": "Deny", "Action": "s3:DeleteObjekt", "Resource": "*"}, 1, "DeleteObjekt"),
        ({"Effect": "Deny", "Action": "s3:*", "Resource": "arn:aws:s4:::kept/*"}, 1, "s4"),
        (
            {
                "Effect": "Deny",
                "Action": "s3:*",
                "Resource": "*",
                "Condition": {"StringNotEquals": {"sts:ExternalId": "a"}},
            },
            1,
            "ExternalId",
        ),
        (statement("GetObject", "a/*", effect="Deny"), 0, "deny s3:GetObjectVersion too"),
        (statement("DeleteObject", "a/*", effect="Deny"), 0, "deny s3:DeleteObjectVersion too"),
        (statement("*", "a/*"), 0, "s3:ListBucket needs"),
    ],
)
def test_a_policy_is_stored_with_a_warning_unless_it_could_allow_too_much(server, bucket, more, code, words):
    done = run_key_command(
        server, "create", bucket, "--policy", "-", stdin=policy(statement("PutObject", f"{bucket}/*"), more)
    )
    assert done.returncode == code and words in done.stderr, done.stderr


def test_an_unknown_action_in_a_bucket_policy_grants_nothing_and_is_named(server, s3, bucket):
    statements = [
        statement("HeadBucket", bucket, Principal="*"),
        statement("GetObject ListObjects", f"{bucket}/*", Principal="*"),
    ]
    reply = s3.put_bucket_policy(Bucket=bucket, Policy=policy(*statements))
    assert "s3:" in reply["ResponseMetadata"]["HTTPHeaders"]["x-hamster-warning"]
    s3.put_object(Bucket=bucket, Key="k")
    assert [fetch(f"{server.endpoint}/{bucket}{path}") for path in ("/k", "")] == [200, 403]


def test_a_wrong_signature_shows_what_was_signed_but_no_cookie(server, bucket):
    wrong = caller(server, server.access_key, "wrong-secret")
    with pytest.raises(ClientError) as caught:
        wrong.boto3().get_object(Bucket=bucket, Key="a <b>")
    error = caught.value.response["Error"]
    assert error["CanonicalRequest"].startswith(f"GET\n/{bucket}/a%20%3Cb%3E\n\nhost:{server.host}:{server.s3_port}\n")
    assert error["StringToSign"].endswith(hashlib.sha256(error["CanonicalRequest"].encode()).hexdigest())
    reply = RawClient(wrong).request(
        "GET", f"/{bucket}", headers={"cookie": "session=private", "x-amz-meta-long": "<" * 30_000}
    )
    assert b"cookie:(hidden)" in reply.body and b"private" not in reply.body and len(reply.body) < 20_000


def test_a_browser_is_pointed_to_the_console(server, own_server):
    def page(node, **headers):
        return urllib3.request("GET", f"{node.endpoint}/", headers={"Accept": "text/html,*/*", **headers}).data.decode()

    assert f'href="http://{server.host}:{server.admin_port}/"' in page(server)
    assert "<Code>AccessDenied" in page(server, Accept="*/*")
    assert 'href="https://console.example/?a&amp;b"' in page(
        own_server(serve_args=["--console-url", "https://console.example/?a&b"])
    )


def test_the_admin_path_of_minio_is_an_object_for_other_clients(server):
    def answer(agent):
        return RawClient(server).request("GET", "/minio/admin/v3/info", headers={"user-agent": agent})

    assert "`hamster status`" in answer("MinIO (linux; amd64) madmin-go/3.0.70").message
    assert answer("aws-cli").code == "NoSuchBucket"
