"""What `--minio-compat` changes in S3."""

import base64
import contextlib
import hashlib
import re

import pytest
import urllib3

from support.clients.access import fetch, new_key, outcome, statement
from support.clients.wire import RawClient

DENIED = "AccessDenied"
REPLICA = "x-amz-hamster-replica"


@contextlib.contextmanager
def compatible(server):
    def tune(value):
        assert f"minio-compat {value}" in server.cli("tune", "--minio-compat", value, "--data-dir", server.data_dir)

    tune("on")
    try:
        yield
    finally:
        tune("off")


def keys(s3, bucket):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def upload_in_parts(s3, **name):
    upload = {**name, "UploadId": s3.create_multipart_upload(**name)["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"text")["ETag"]}]
    return s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})


def post(client, bucket, key):
    form = client.boto3(signature_version="s3v4").generate_presigned_post(bucket, key)
    return urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("file", b"text")}).status


def test_each_habit_needs_the_setting(server, s3, raw, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="a+b")
    empty_version = {"Objects": [{"Key": "other", "VersionId": ""}]}

    def habits():
        return [
            outcome(s3.put_object, Bucket=bucket, Key="public", ACL="public-read") == "ok",
            outcome(s3.create_bucket, Bucket=f"{bucket}-public", ACL="public-read") == "ok",
            outcome(s3.get_object, Bucket=bucket, Key="/a+b") == "ok",
            outcome(s3.delete_object, Bucket=bucket, Key="other", BypassGovernanceRetention=True) == "ok",
            "Errors" not in s3.delete_objects(Bucket=bucket, Delete=empty_version),
            raw.request("PUT", f"/{bucket}/copy", headers={"x-amz-copy-source": f"{bucket}/a+b"}).status == 200,
            "ChecksumType" not in upload_in_parts(s3, Bucket=bucket, Key="parts"),
        ]

    assert habits() == [False] * 7
    with compatible(server):
        assert habits() == [True] * 7


@pytest.mark.parametrize("ownership, status", [("BucketOwnerEnforced", 403), (None, 403), ("ObjectWriter", 200)])
def test_an_acl_publishes_only_if_the_owner_has_chosen_acls(server, s3, bucket, ownership, status):
    def choose(name):
        s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls={"Rules": [{"ObjectOwnership": name}]})

    if ownership:
        choose(ownership)
    else:
        s3.delete_bucket_ownership_controls(Bucket=bucket)
    with compatible(server):
        s3.put_object(Bucket=bucket, Key="k", ACL="public-read")
        assert fetch(f"{server.endpoint}/{bucket}/k") == status
        # An ignored ACL is not stored either.
        choose("ObjectWriter")
        assert fetch(f"{server.endpoint}/{bucket}/k") == status


def test_a_key_with_a_leading_slash_is_a_path(server, user, s3, bucket):
    with compatible(server):
        s3.put_object(Bucket=bucket, Key="//a//b")
        s3.put_object(Bucket=bucket, Key="/folder/")
        s3.copy_object(Bucket=bucket, Key="/copy", CopySource=f"{bucket}//a/b")
        upload_in_parts(s3, Bucket=bucket, Key="/parts")
        assert post(user, bucket, "/form") == 204
        assert keys(s3, bucket) == ["a/b", "copy", "folder/", "form", "parts"]
        s3.delete_object(Bucket=bucket, Key="/copy")
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "/form"}, {"Key": "/a//b"}]})
        assert keys(s3, bucket) == ["folder/", "parts"]


def test_slashes_do_not_get_round_a_policy(server, s3, bucket):
    s3.put_object(Bucket=bucket, Key="secret/k")
    s3.put_object(Bucket=bucket, Key="original")
    copies_original = {"StringEquals": {"s3:x-amz-copy-source": f"{bucket}/original"}}
    user = new_key(
        server,
        statement("*", bucket, f"{bucket}/*"),
        statement("*", f"{bucket}/secret/*", effect="Deny"),
        statement("PutObject", f"{bucket}/*", effect="Deny", Condition=copies_original),
    )
    client = user.boto3()
    with compatible(server):
        for call in (client.get_object, client.put_object, client.delete_object):
            assert outcome(call, Bucket=bucket, Key="//secret//k") == DENIED
        for source in ("/secret/k", "/original"):
            assert outcome(client.copy_object, Bucket=bucket, Key="copy", CopySource=f"{bucket}/{source}") == DENIED
        assert post(user, bucket, "/secret/k") == 403
        # Regression: with such a header, the key was stored as it is, and hid the other from the clients that use a
        # slash.
        for header in ({"x-hamster-bucket": "\xff"}, {REPLICA: "modified=1700000000000"}):
            reply = RawClient(user).request("PUT", f"/{bucket}//secret/k", headers=header)
            assert reply.status == 403 and "s3:PutObject" in reply.message, reply
        described = RawClient(server).request("HEAD", f"/{bucket}", headers={REPLICA: "modified=1700000000000"})
        identity = re.search("id=([0-9a-f]+)", described.headers[REPLICA])[1]
        body = b"<Delete><Object><Key>/secret/k</Key></Object></Delete>"
        headers = {"x-hamster-bucket": identity, "content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        assert DENIED.encode() in RawClient(user).request("POST", f"/{bucket}", [("delete", "")], headers, body).body
        deleted = client.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "/secret/k"}]})
        assert deleted["Errors"][0]["Code"] == DENIED
        assert keys(s3, bucket) == ["original", "secret/k"]


def test_what_was_stored_under_a_leading_slash_stays_reachable(server, s3, bucket):
    for key in ("a", "/a", "b", "/b"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    upload = s3.create_multipart_upload(Bucket=bucket, Key="/open")["UploadId"]
    with compatible(server):
        s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}//a")
        assert [s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in ("/a", "copy")] == [b"/a"] * 2
        s3.abort_multipart_upload(Bucket=bucket, Key="/open", UploadId=upload)
        # A retry of these would delete the other object.
        assert outcome(s3.delete_object, Bucket=bucket, Key="/a") == DENIED
        assert outcome(s3.delete_objects, Bucket=bucket, Delete={"Objects": [{"Key": "/b"}]}) == DENIED
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a"}, {"Key": "b"}]})
        s3.delete_object(Bucket=bucket, Key="/a")
        s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "/b"}]})
        assert keys(s3, bucket) == ["copy"]


def test_an_import_keeps_a_leading_slash(server, s3, raw, bucket):
    with compatible(server):
        headers = {"x-amz-hamster-import": "modified=1700000000000&null"}
        assert raw.request("PUT", f"/{bucket}//a", headers=headers).status == 200
        assert keys(s3, bucket) == ["/a"]
