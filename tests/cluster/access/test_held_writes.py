"""A write is authorised where it is ordered, so a client keeps no right by holding back its body. Requests go to a
follower."""

import base64
import contextlib
import datetime
import hashlib
import itertools
import os
import time

import pytest

from support.clients.access import ACCOUNT, at, key_command, new_key, outcome, policy, session, statement
from support.clients.wire import RawClient, head_bytes
from support.nodes.lab import Lab, until

pytestmark = pytest.mark.ci
DENIED, UNKNOWN = "AccessDenied", "InvalidAccessKeyId"
_numbers = itertools.count()


@pytest.fixture(scope="module", params=[1, 3], ids=["one node", "three nodes"])
def nodes(request):
    """The node that gets the writes, and the node at which permissions change."""
    lab = Lab()
    try:
        members = lab.cluster(request.param)
        yield (lab.follower(), lab.leader()) if len(members) > 1 else members * 2
    finally:
        lab.close()


@pytest.fixture
def root(nodes):
    return nodes[1].boto3()


@pytest.fixture
def bucket(root):
    name = f"held-{next(_numbers)}"
    root.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter")
    return name


@pytest.fixture
def user(nodes, bucket):
    made = new_key(nodes[1], statement("*", bucket, f"{bucket}/*"))
    there = at(nodes[0], made)
    there.key_name = made.key_name
    return there


@contextlib.contextmanager
def held(user, method, path, query=(), headers=None, body=b"data"):
    """Sends a request's head, and waits until it is authorised. Yields a function that sends the body and returns the
    reply."""
    client = RawClient(user)
    headers = {"expect": "100-continue", **(headers or {})}
    if user.session_token:
        headers["x-amz-security-token"] = user.session_token
    with client.connect() as wire:
        wire.send(client.prepare(method, path, query, headers, body)[: -len(body)])
        assert wire.reply().status == 100
        yield lambda: client.exchange(body, wire=wire)


def deny(root, bucket, actions, path="*"):
    root.put_bucket_policy(
        Bucket=bucket, Policy=policy(statement(actions, f"{bucket}/{path}", effect="Deny", Principal="*"))
    )


def versions(root, bucket):
    listing = root.list_object_versions(Bucket=bucket)
    return [version["Key"] for kind in ("Versions", "DeleteMarkers") for version in listing.get(kind, [])]


def delete_objects(*keys):
    body = ("<Delete>" + "".join(f"<Object><Key>{key}</Key></Object>" for key in keys) + "</Delete>").encode()
    return [("delete", "")], {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}, body


@pytest.mark.parametrize("size", [10, 1 << 20])
def test_a_change_that_still_allows_an_upload_does_not_fail_it(root, bucket, user, size):
    body = os.urandom(size)
    with held(user, "PUT", f"/{bucket}/k", body=body) as finish:
        deny(root, bucket, "PutObject", "other")
        assert finish().status == 200
    assert root.get_object(Bucket=bucket, Key="k")["Body"].read() == body
    assert versions(root, bucket) == ["k"]


@pytest.mark.parametrize(
    "action, headers",
    [
        ("PutObject", {}),
        ("PutObjectTagging", {"x-amz-tagging": "a=b"}),
        ("PutObjectAcl", {"x-amz-acl": "public-read"}),
        ("PutObjectLegalHold", {"x-amz-object-lock-legal-hold": "ON"}),
        (
            "PutObjectRetention",
            {"x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": "2100-01-01T00:00:00Z"},
        ),
        ("GetObject", {"if-none-match": "guess"}),
    ],
)
def test_an_upload_keeps_none_of_its_actions(root, bucket, user, action, headers):
    with held(user, "PUT", f"/{bucket}/k", headers=headers) as finish:
        deny(root, bucket, action)
        assert finish().code == DENIED
    assert versions(root, bucket) == []


def test_a_public_access_block_binds_an_upload_that_has_begun(root, bucket, user):
    with held(user, "PUT", f"/{bucket}/k", headers={"x-amz-acl": "public-read"}) as finish:
        root.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
        assert finish().code == DENIED


def open_upload(user, bucket):
    """Creates an upload with every property, and a part. Returns a function that sends the head of its completion: see
    `held`."""
    client = user.boto3()
    name = {"Bucket": bucket, "Key": "k"}
    upload = client.create_multipart_upload(
        **name,
        ACL="public-read",
        Tagging="a=b",
        StorageClass="GLACIER",
        ObjectLockLegalHoldStatus="ON",
        ObjectLockMode="COMPLIANCE",
        ObjectLockRetainUntilDate="2100-01-01T00:00:00Z",
    )["UploadId"]
    etag = client.upload_part(**name, UploadId=upload, PartNumber=1, Body=b"1")["ETag"]
    parts = (
        f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    )
    return lambda: held(user, "POST", f"/{bucket}/k", [("uploadId", upload)], body=parts.encode())


def test_an_open_multipart_upload_keeps_none_of_its_rights(nodes, root, bucket, user):
    def deny_if(action, **condition):
        elements = {"Condition": condition} if condition else {}
        root.put_bucket_policy(
            Bucket=bucket, Policy=policy(statement(action, f"{bucket}/*", effect="Deny", Principal="*", **elements))
        )

    def complete():
        with completion() as finish:
            return finish().code

    completion = open_upload(user, bucket)
    properties = {
        "s3:x-amz-acl": "public-read",
        "s3:x-amz-storage-class": "GLACIER",
        "s3:RequestObjectTag/a": "b",
        "s3:object-lock-mode": "COMPLIANCE",
        "s3:object-lock-legal-hold": "ON",
    }
    denies = [
        (action, {}) for action in ("PutObjectAcl", "PutObjectTagging", "PutObjectRetention", "PutObjectLegalHold")
    ]
    denies += [("PutObject", {"StringEquals": {key: value}}) for key, value in properties.items()]
    denies += [("PutObject", {"Null": {"s3:x-amz-server-side-encryption": "true"}})]
    for action, condition in denies:
        deny_if(action, **condition)
        assert complete() == DENIED, (action, condition)
        root.delete_bucket_policy(Bucket=bucket)
        with completion() as finish:
            deny_if(action, **condition)
            assert finish().code == DENIED, (action, condition)
    root.delete_bucket_policy(Bucket=bucket)

    root.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    assert complete() == DENIED
    root.delete_public_access_block(Bucket=bucket)
    assert versions(root, bucket) == []

    # A policy that demands the upload's properties lets it end, although the completion does not repeat them.
    root.put_bucket_policy(
        Bucket=bucket,
        Policy=policy(
            *(
                statement(
                    "PutObject*",
                    f"{bucket}/*",
                    effect="Deny",
                    Principal="*",
                    Condition={"StringNotEquals": {key: value}},
                )
                for key, value in properties.items()
            )
        ),
    )
    assert complete() is None


def test_every_kind_of_write_ends_with_its_permission(nodes, root, bucket, user):
    root.put_object(Bucket=bucket, Key="k")
    upload = root.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    etag = root.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"1")["ETag"]
    parts = (
        f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    )
    for caller, *request in [
        (user, "PUT", "/k", [("partNumber", "1"), ("uploadId", upload)], {}, b"2"),
        (user, "POST", "/k", [("uploadId", upload)], {}, parts.encode()),
        (user, "PUT", "/k", [("legal-hold", "")], {}, b"<LegalHold><Status>ON</Status></LegalHold>"),
        (user, "PUT", "", [("tagging", "")], {}, b"<Tagging><TagSet/></Tagging>"),
        (user, "POST", "", *delete_objects("k")),
        (nodes[0], "PUT", "/k", [], {}, b"the root credential"),
    ]:
        method, key, *rest = request
        with held(caller, method, f"/{bucket}{key}", *rest) as finish:
            root.put_bucket_policy(
                Bucket=bucket, Policy=policy(statement("*", bucket, f"{bucket}/*", effect="Deny", Principal="*"))
            )
            assert finish().code == DENIED, request
        root.delete_bucket_policy(Bucket=bucket)
    assert versions(root, bucket) == ["k"]


def test_a_write_ends_with_its_secret_even_if_the_access_key_id_stays(nodes, root, bucket, user, tmp_path):
    """Regression: a thief held a bucket policy back until `hamster apply` had replaced the stolen secret."""
    declaration = tmp_path / "hamster.toml"
    declaration.write_text(
        f'[keys.{user.key_name}]\naccess-key-id = "{user.access_key}"\nsecret = {{ file = "secret" }}\n'
        f"policy = '{policy(statement('*', bucket, f'{bucket}/*'))}'\n"
    )
    (tmp_path / "secret").write_text("the-new-secret")
    public = policy(statement("*", f"{bucket}/*", Principal="*")).encode()

    with (
        held(user, "PUT", f"/{bucket}", [("policy", "")], body=public) as finish_policy,
        held(user, "PUT", f"/{bucket}/k") as finish_object,
    ):
        nodes[1].does("apply", declaration)
        assert finish_policy().status == 403
        assert finish_object().status == 403

    assert outcome(root.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"
    assert versions(root, bucket) == []


def test_delete_objects_decides_each_key_again(root, bucket, user):
    with held(user, "POST", f"/{bucket}", *delete_objects("free", "kept")) as finish:
        deny(root, bucket, "DeleteObject", "kept")
        reply = finish()
    assert (reply.status, reply.code, versions(root, bucket)) == (200, DENIED, ["free"])


def test_a_form_ends_with_its_permission(root, bucket, user):
    fields = user.boto3().generate_presigned_post(bucket, "k")["fields"]
    part = '--e\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
    body = ("".join(part.format(*field) for field in [*fields.items(), ("file", "x" * 100_000)]) + "--e--\r\n").encode()
    client = RawClient(user)
    headers = {"host": client.host, "content-type": "multipart/form-data; boundary=e", "content-length": len(body)}
    with client.connect() as wire:
        wire.send(head_bytes("POST", f"/{bucket}", headers) + body[:-100])
        # Nothing tells when a form has been authorised. This read at the same node takes at least as long.
        user.boto3().list_objects_v2(Bucket=bucket)
        deny(root, bucket, "PutObject")
        assert client.exchange(body[-100:], wire=wire).code == DENIED


def test_a_session_ends_with_its_role_and_with_the_key_that_assumed_it(nodes, root, bucket, user):
    role = f"{ACCOUNT}:role/{user.key_name}"
    first, second = (
        new_key(nodes[1], {"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": role}) for _ in range(2)
    )
    for caller, revoked in [(first, first), (second, user)]:
        assumed = session(nodes[0], caller.boto3("sts").assume_role(RoleArn=role, RoleSessionName="test"))
        with held(assumed, "PUT", f"/{bucket}/k") as finish:
            key_command(nodes[1], "revoke", revoked.key_name)
            assert finish().code == UNKNOWN
    assert versions(root, bucket) == []


def test_an_upload_ends_when_its_session_or_its_permission_expires(nodes, root, bucket, user):
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=4)
    late = {"DateGreaterThan": {"aws:CurrentTime": end.strftime("%Y-%m-%dT%H:%M:%SZ")}}
    root.put_bucket_policy(
        Bucket=bucket, Policy=policy(statement("*", f"{bucket}/timed", effect="Deny", Principal="*", Condition=late))
    )
    with held(nodes[0], "PUT", f"/{bucket}/timed") as finish_timed:
        # A session lasts at least 15 minutes, but no longer than its key.
        temporary = session(nodes[0], user.boto3("sts").get_session_token())
        with held(temporary, "PUT", f"/{bucket}/k") as finish:
            key_command(nodes[1], "update", user.key_name, "--expires", "2s")
            until(
                lambda: (
                    outcome(temporary.boto3().list_objects_v2, Bucket=bucket) == "ExpiredToken"
                    and time.time() > end.timestamp()
                )
            )
            assert [finish().code, finish_timed().code] == ["ExpiredToken", DENIED]
