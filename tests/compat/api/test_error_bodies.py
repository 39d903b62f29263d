"""Errors have the messages and fields that AWS sends, as LocalStack has recorded them (tests/aws/services/s3)."""

import base64
import hashlib
import re
from xml.etree import ElementTree

import pytest
from botocore.exceptions import ClientError

from support.clients.wire import head_bytes

ABSENT_ID = "0" * 32
ETAG = hashlib.md5(b"data").hexdigest()
LONG_AGO = "Sun, 06 Nov 1994 08:49:37 GMT"
FAILED = {"Code": "PreconditionFailed", "Message": "At least one of the pre-conditions you specified did not hold"}
CONFLICT = {
    "Code": "ConditionalRequestConflict",
    "Message": "The conditional request cannot succeed due to a conflicting operation against this resource.",
}
NO_BUCKET = {"Code": "NoSuchBucket", "Message": "The specified bucket does not exist"}
NO_KEY = {"Code": "NoSuchKey", "Message": "The specified key does not exist."}
NO_VERSION = {"Code": "NoSuchVersion", "Message": "The specified version does not exist."}
NO_UPLOAD = {
    "Code": "NoSuchUpload",
    "Message": "The specified upload does not exist. The upload ID may be invalid, or the upload may have been aborted "
    "or completed.",
}


@pytest.fixture
def name(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    return {"Bucket": bucket, "Key": "k"}


def body_of(reply):
    """The elements of an error, without those that every error has. None may occur twice."""
    elements = [(child.tag, child.text) for child in ElementTree.fromstring(reply.body)]
    assert len(elements) == len(dict(elements)), reply.body
    return {tag: text for tag, text in elements if tag not in ("Resource", "RequestId", "HostId")}


def error_of(call, **arguments):
    with pytest.raises(ClientError) as caught:
        call(**arguments)
    return {tag: text for tag, text in caught.value.response["Error"].items() if tag != "Resource"}


def invalid(message, argument, value):
    return {"Code": "InvalidArgument", "Message": message, "ArgumentName": argument, "ArgumentValue": value}


def upload(s3, name, parts=1, **settings):
    """Uploads parts. Returns the arguments that complete the upload."""
    where = {**name, "UploadId": s3.create_multipart_upload(**name, **settings)["UploadId"]}
    listed = [
        {"PartNumber": number, "ETag": s3.upload_part(**where, PartNumber=number, Body=b"data")["ETag"]}
        for number in range(1, parts + 1)
    ]
    return {**where, "MultipartUpload": {"Parts": listed}}


def overtaken(raw, path, overtake, query=(), headers=None):
    """Sends a PUT whose body arrives after `overtake`. Its early checks have passed, so only its commit can fail."""
    data = raw.prepare("PUT", path, query, {**(headers or {}), "expect": "100-continue"}, b"late")
    with raw.connect() as wire:
        wire.send(data[:-4])
        assert wire.reply().status == 100
        overtake()
        wire.send(data[-4:])
        return body_of(wire.final())


def test_reads_of_what_is_missing_name_it(s3, name):
    assert error_of(s3.get_object, Bucket="absent", Key="k") == {**NO_BUCKET, "BucketName": "absent"}
    assert error_of(s3.get_object, **name | {"Key": "a&b"}) == {**NO_KEY, "Key": "a&b"}
    assert error_of(s3.get_object, **name, VersionId=ABSENT_ID) == {**NO_VERSION, "Key": "k", "VersionId": ABSENT_ID}
    assert error_of(s3.list_parts, **name, UploadId=ABSENT_ID) == {**NO_UPLOAD, "UploadId": ABSENT_ID}
    assert error_of(s3.get_object, **name, Range="bytes=10-20") == {
        "Code": "InvalidRange",
        "Message": "The requested range is not satisfiable",
        "ActualObjectSize": "4",
        "RangeRequested": "bytes=10-20",
    }


@pytest.mark.parametrize(
    "setting",
    ["bucket_cors", "bucket_lifecycle_configuration", "bucket_policy", "bucket_policy_status", "bucket_replication"]
    + ["bucket_tagging", "bucket_website", "object_lock_configuration"],
)
def test_a_missing_setting_names_its_bucket(s3, bucket, setting):
    assert error_of(getattr(s3, f"get_{setting}"), Bucket=bucket)["BucketName"] == bucket


def test_the_errors_of_a_copy_name_its_source(s3, bucket, name):
    def copy(source, **conditions):
        return error_of(s3.copy_object, Bucket=bucket, Key="target", CopySource=name | source, **conditions)

    assert copy({"Bucket": "absent"}) == {**NO_BUCKET, "BucketName": "absent"}
    assert copy({"Key": "source"}) == {**NO_KEY, "Key": "source"}
    assert copy({"VersionId": ABSENT_ID}) == {**NO_VERSION, "Key": "k", "VersionId": ABSENT_ID}
    assert copy({}, CopySourceIfMatch="other") == {**FAILED, "Condition": "x-amz-copy-source-If-Match"}
    assert copy({}, CopySourceIfNoneMatch=ETAG) == {**FAILED, "Condition": "x-amz-copy-source-If-None-Match"}
    assert copy({}, CopySourceIfUnmodifiedSince=LONG_AGO)["Condition"] == "x-amz-copy-source-If-Unmodified-Since"


def test_refused_changes_of_a_bucket_are_worded_by_its_state(s3, bucket, name):
    not_empty = {"Code": "BucketNotEmpty", "Message": "The bucket you tried to delete is not empty"}
    assert error_of(s3.delete_bucket, Bucket=bucket) == {**not_empty, "BucketName": bucket}
    assert error_of(s3.create_bucket, Bucket=bucket, ObjectLockEnabledForBucket=True) == {
        "Code": "BucketAlreadyOwnedByYou",
        "Message": "Your previous request to create the named bucket succeeded and you already own it.",
        "BucketName": bucket,
    }
    lock = {"Bucket": bucket, "ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}}
    assert error_of(s3.put_object_lock_configuration, **lock)["Message"] == (
        "Versioning must be 'Enabled' on the bucket to apply a Object Lock configuration"
    )

    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(**lock)
    assert error_of(s3.delete_bucket, Bucket=bucket)["Message"] == (
        "The bucket you tried to delete is not empty. You must delete all versions in the bucket."
    )
    suspension = error_of(s3.put_bucket_versioning, Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    assert suspension["Message"] == (
        "An Object Lock configuration is present on this bucket, so the versioning state cannot be changed."
    )


def test_a_refused_method_is_named_with_the_type_of_its_resource(s3, raw, bucket, name):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    marker = error_of(s3.get_object, **name, VersionId=s3.delete_object(**name)["VersionId"])
    assert (marker["Method"], marker["ResourceType"]) == ("GET", "DeleteMarker")
    patch = body_of(raw.request("PATCH", f"/{bucket}/k"))
    assert (patch["Method"], patch["ResourceType"]) == ("PATCH", "OBJECT")


def test_an_invalid_argument_is_named_with_its_value(raw, bucket, name):
    listing = raw.request("GET", f"/{bucket}", [("encoding-type", "x")])
    assert body_of(listing) == invalid("Invalid Encoding Method specified in Request", "encoding-type", "x")
    versions = raw.request("GET", f"/{bucket}", [("versions", ""), ("version-id-marker", "null")])
    assert body_of(versions) == invalid(
        "A version-id marker cannot be specified without a key marker.", "version-id-marker", "null"
    )
    acl = raw.request("PUT", f"/{bucket}/k", headers={"x-amz-acl": "fake"})
    assert body_of(acl) == invalid("Invalid Argument", "x-amz-acl", "fake")


def test_a_wrong_digest_is_shown_beside_the_right_one(raw, bucket):
    def put(**request):
        return body_of(raw.request("PUT", f"/{bucket}/k", body=b"data", **request))

    assert put(headers={"content-md5": "x"}) == {
        "Code": "InvalidDigest",
        "Message": "The Content-MD5 you specified was invalid.",
        "Content-MD5": "x",
    }
    assert put(headers={"content-md5": base64.b64encode(bytes(16)).decode()}) == {
        "Code": "BadDigest",
        "Message": "The Content-MD5 you specified did not match what we received.",
        "ExpectedDigest": "0" * 32,
        "CalculatedDigest": base64.b64encode(bytes.fromhex(ETAG)).decode(),
    }
    mismatch = put(payload_hash="0" * 64)
    assert mismatch["ClientComputedContentSHA256"] == "0" * 64
    assert mismatch["S3ComputedContentSHA256"] == hashlib.sha256(b"data").hexdigest()


def test_a_refused_completion_names_the_part_and_the_upload(s3, name):
    completion = upload(s3, name, parts=2)
    assert error_of(s3.complete_multipart_upload, **completion) == {
        "Code": "EntityTooSmall",
        "Message": "Your proposed upload is smaller than the minimum allowed size",
        "ETag": ETAG,
        "MinSizeAllowed": "5242880",
        "PartNumber": "1",
        "ProposedSize": "4",
    }
    # The first ETag is refused by apply, the second before the commit.
    for etag in (ABSENT_ID, "malformed"):
        completion["MultipartUpload"] = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
        assert error_of(s3.complete_multipart_upload, **completion) == {
            "Code": "InvalidPart",
            "Message": "One or more of the specified parts could not be found.  The part may not have been uploaded, "
            "or the specified entity tag may not match the part's entity tag.",
            "ETag": etag,
            "PartNumber": "1",
            "UploadId": completion["UploadId"],
        }


def test_a_put_that_loses_at_its_commit_gets_the_fields_of_an_early_refusal(s3, raw, bucket, name):
    def put(key, condition, overtake):
        return overtaken(raw, f"/{bucket}/{key}", overtake, headers=condition)

    def write(key, body):
        return lambda: s3.put_object(Bucket=bucket, Key=key, Body=body)

    assert put("new", {"if-none-match": "*"}, write("new", b"first")) == {**FAILED, "Condition": "If-None-Match"}
    assert put("k", {"if-match": ETAG}, write("k", b"data")) == {**CONFLICT, "Condition": "If-Match", "Key": "k"}
    assert put("k", {"if-match": ETAG}, write("k", b"other")) == {**FAILED, "Condition": "If-Match"}
    assert put("k", {"if-match": "*"}, lambda: s3.delete_object(**name)) == {**NO_KEY, "Key": "k"}


def test_a_put_whose_upload_or_bucket_ends_meanwhile_names_it(s3, raw, bucket):
    where = {"Bucket": bucket, "Key": "k"}
    upload_id = s3.create_multipart_upload(**where)["UploadId"]
    query = [("partNumber", "1"), ("uploadId", upload_id)]
    aborted = overtaken(raw, f"/{bucket}/k", lambda: s3.abort_multipart_upload(**where, UploadId=upload_id), query)
    assert aborted == {**NO_UPLOAD, "UploadId": upload_id}
    deleted = overtaken(raw, f"/{bucket}/k", lambda: s3.delete_bucket(Bucket=bucket))
    assert deleted == {**NO_BUCKET, "BucketName": bucket}


def test_a_completion_that_was_overtaken_names_its_condition(s3, bucket):
    name = {"Bucket": bucket, "Key": "k"}
    plain = upload(s3, name)
    conditional = upload(s3, name)
    s3.put_object(**name, Body=b"data")
    complete = s3.complete_multipart_upload
    assert error_of(complete, **plain, IfNoneMatch="*") == {**FAILED, "Condition": "If-None-Match"}
    assert error_of(complete, **plain, IfMatch="other") == {**FAILED, "Condition": "If-Match"}
    assert error_of(complete, **conditional, IfMatch=ETAG) == {**CONFLICT, "Condition": "If-Match", "Key": "k"}


@pytest.mark.parametrize("condition, value", [("If-None-Match", "*"), ("If-Match", ETAG)])
def test_a_completion_names_the_condition_that_its_upload_began_with(s3, raw, bucket, name, condition, value):
    if condition == "If-None-Match":
        s3.delete_object(**name)
    created = raw.request("POST", f"/{bucket}/k", [("uploads", "")], {condition: value})
    where = {**name, "UploadId": re.search("<UploadId>(.*)</UploadId>", created.body.decode())[1]}
    s3.upload_part(**where, PartNumber=1, Body=b"data")
    s3.put_object(**name, Body=b"other")

    parts = {"Parts": [{"PartNumber": 1, "ETag": ETAG}]}
    error = error_of(s3.complete_multipart_upload, **where, MultipartUpload=parts)
    assert error == {**CONFLICT, "Condition": condition, "Key": "k"}


def test_every_loser_of_racing_forms_gets_the_condition(s3, raw, bucket):
    fields = {"key": "k", "if-none-match": "*"}
    form = "".join(f'--b\r\nContent-Disposition: form-data; name="{k}"\r\n\r\n{v}\r\n' for k, v in fields.items())
    form += '--b\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\ntext\r\n--b--\r\n'
    everyone = (
        f'{{"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::{bucket}/*"}}'
    )
    s3.put_bucket_policy(Bucket=bucket, Policy=f'{{"Statement": [{everyone}]}}')
    headers = {"content-type": "multipart/form-data; boundary=b"}
    request = head_bytes("POST", f"/{bucket}", {"host": raw.host, "content-length": len(form), **headers})

    for reply in losers(raw, request + form.encode()):
        assert body_of(reply) == {**FAILED, "Condition": "If-None-Match"}


def losers(raw, request):
    """Sends a request many times at once, so that several pass their early checks. Returns the refusals."""
    wires = [raw.connect() for _ in range(32)]
    for wire in wires:
        wire.send(request[:-1])
    for wire in wires:
        wire.send(request[-1:])
    replies = [wire.final() for wire in wires]
    for wire in wires:
        wire.close()

    refusals = [reply for reply in replies if reply.status >= 300]
    assert len(refusals) == len(replies) - 1, replies
    return refusals


def test_every_loser_of_racing_copies_gets_the_condition(raw, bucket, name):
    for turn in range(5):
        headers = {"x-amz-copy-source": f"{bucket}/k", "if-none-match": "*"}
        for reply in losers(raw, raw.prepare("PUT", f"/{bucket}/copy-{turn}", headers=headers)):
            assert body_of(reply) == {**FAILED, "Condition": "If-None-Match"}


def test_every_loser_of_racing_deletes_gets_the_key(s3, raw, bucket, name):
    for _ in range(5):
        s3.put_object(**name, Body=b"data")
        for reply in losers(raw, raw.prepare("DELETE", f"/{bucket}/k", headers={"if-match": ETAG})):
            assert body_of(reply) == {**NO_KEY, "Key": "k"}


def test_an_entry_of_delete_objects_has_the_message_of_a_failed_condition(s3, bucket, name):
    result = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k", "ETag": "other"}]})
    assert result["Errors"] == [{"Key": "k", **FAILED}]
