"""Small answers that must be AWS's. Most are recorded in the snapshots of LocalStack's tests
(tests/aws/services/s3)."""

import datetime

import pytest
from botocore.exceptions import ClientError

from support.clients.access import outcome
from support.clients.sigv4 import checksum

PART = bytes(5 << 20)


@pytest.fixture
def name(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    return {"Bucket": bucket, "Key": "k"}


def upload(s3, name, *bodies, **settings):
    """Uploads parts. Returns the arguments that complete the upload."""
    where = {**name, "UploadId": s3.create_multipart_upload(**name, **settings)["UploadId"]}
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**where, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    return {**where, "MultipartUpload": {"Parts": parts}}


def test_a_download_ignores_the_tagging_directive_of_mc(raw, bucket, name):
    assert raw.request("GET", f"/{bucket}/k", headers={"x-amz-tagging-directive": "ACCESS"}).body == b"data"


def test_a_completion_checks_only_a_checksum_that_the_parts_have(s3, name):
    for algorithm in ("CRC32", "SHA256"):
        complete = {**upload(s3, name, b"data"), f"Checksum{algorithm}": checksum(algorithm, b"data")}
        assert [outcome(s3.complete_multipart_upload, **complete) for _ in range(2)] == ["ok", "ok"]
    assert (
        outcome(
            s3.complete_multipart_upload, **upload(s3, name, b"data"), ChecksumCRC64NVME=checksum("crc64nvme", b"other")
        )
        == "BadDigest"
    )
    complete = upload(s3, name, b"data", ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    assert outcome(s3.complete_multipart_upload, **complete, ChecksumSHA256=checksum("sha256", b"other")) == "BadDigest"
    assert outcome(s3.complete_multipart_upload, **complete, ChecksumType="COMPOSITE") == "InvalidRequest"


def test_a_part_of_an_object_with_a_full_object_checksum_has_none(s3, name):
    for bodies, has_checksum in [((PART, b"end"), False), ((b"all",), True)]:
        s3.complete_multipart_upload(**upload(s3, name, *bodies, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT"))
        assert (
            "ChecksumCRC32" in s3.get_object(**name, PartNumber=len(bodies), ChecksumMode="ENABLED")
        ) == has_checksum


def test_the_minimum_size_of_a_lifecycle_configuration_is_read_back(s3, bucket):
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 7}}]}
    field = "TransitionDefaultMinimumObjectSize"
    for value in ("varies_by_storage_class", "all_storage_classes_128K"):
        assert (
            s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules, **{field: value})[field]
            == value
        )
        assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)[field] == value
    assert (
        outcome(s3.put_bucket_lifecycle_configuration, Bucket=bucket, LifecycleConfiguration=rules, **{field: "1"})
        == "InvalidRequest"
    )


def test_if_modified_since_in_the_future_is_ignored(s3, bucket, name):
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    assert outcome(s3.get_object, **name, IfModifiedSince=tomorrow) == "ok"
    assert outcome(s3.copy_object, Bucket=bucket, Key="c", CopySource=name, CopySourceIfModifiedSince=tomorrow) == "ok"


def test_headers_that_the_holder_of_a_url_adds(server, raw, bucket, name):
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k")
    assert raw.plain("PUT", url, {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"}, b"1").status == 200
    assert raw.plain("PUT", url, {"x-amz-content-sha256": "0" * 64}, b"1").code == "SignatureDoesNotMatch"
    url = server.boto3(signature_version="s3").generate_presigned_url(
        "put_object", {**name, "ContentType": "image/png"}
    )
    assert (
        raw.plain("PUT", url.removeprefix(server.endpoint), {"content-type": "text/html"}, b"1").code
        == "SignatureDoesNotMatch"
    )


def test_a_preflight_without_a_method_is_refused(s3, raw, bucket):
    assert raw.plain("OPTIONS", f"/{bucket}/k", {"origin": "https://app.example"}).code == "AccessForbidden"
    rules = [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": rules})
    assert raw.plain("OPTIONS", f"/{bucket}/k", {"origin": "https://app.example"}).code == "BadRequest"


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("AllowedOrigins", "*.a.*", 'AllowedOrigin "*.a.*" can not have more than one wildcard.'),
        ("AllowedHeaders", "x-*-*", 'AllowedHeader "x-*-*" can not have more than one wildcard.'),
        (
            "ExposeHeaders",
            "*",
            'ExposeHeader "*" contains wildcard. We currently do not support wildcard for ExposeHeader.',
        ),
    ],
)
def test_a_cors_rule_with_too_many_wildcards_is_refused_in_the_words_of_aws(s3, bucket, field, value, message):
    rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"], "AllowedHeaders": ["x-*"], field: [value]}
    with pytest.raises(ClientError) as raised:
        s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    error = raised.value.response["Error"]
    assert (error["Code"], error["Message"]) == ("InvalidRequest", message)


def test_neither_of_two_acls_is_dropped(s3, bucket):
    acl = {field: value for field, value in s3.get_bucket_acl(Bucket=bucket).items() if field in ("Owner", "Grants")}
    assert outcome(s3.put_bucket_acl, Bucket=bucket, ACL="private", AccessControlPolicy=acl) == "UnexpectedContent"


def test_tagging_without_a_tag_set_removes_the_tags(s3, raw, bucket):
    s3.put_object(Bucket=bucket, Key="k", Tagging="a=b")
    assert raw.request("PUT", f"/{bucket}/k", [("tagging", "")], body=b"<Tagging/>").status == 200
    assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []


def test_a_copied_part_has_no_checksum_that_its_upload_did_not_ask_for(s3, name):
    upload_id = s3.create_multipart_upload(**name)["UploadId"]
    assert sorted(s3.upload_part_copy(**name, UploadId=upload_id, PartNumber=1, CopySource=name)["CopyPartResult"]) == [
        "ETag",
        "LastModified",
    ]


def test_times_are_whole_seconds_unless_an_import_asks(s3, raw, bucket, name):
    times = [
        s3.copy_object(Bucket=bucket, Key=f"c{number}", CopySource=name)["CopyObjectResult"]["LastModified"]
        for number in range(3)
    ]
    times += [
        entry["LastModified"]
        for entry in s3.list_objects_v2(Bucket=bucket)["Contents"] + s3.list_object_versions(Bucket=bucket)["Versions"]
    ]
    times += [entry["CreationDate"] for entry in s3.list_buckets()["Buckets"]]
    assert not any(time.microsecond for time in times)
    assert raw.request("GET", f"/{bucket}", [("versions", ""), ("hamster-milliseconds", "")]).body.count(b".000Z") < 4


def test_a_bucket_reports_its_arn(s3, bucket):
    for reply in (s3.head_bucket(Bucket=bucket), s3.create_bucket(Bucket=bucket)):
        assert reply["ResponseMetadata"]["HTTPHeaders"]["x-amz-bucket-arn"] == f"arn:aws:s3:::{bucket}"


def test_a_copy_reports_the_null_version_while_versioning_is_suspended(s3, bucket, name):
    assert "VersionId" not in s3.copy_object(**name, CopySource=name, MetadataDirective="REPLACE")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    assert s3.copy_object(**name, CopySource=name, MetadataDirective="REPLACE")["VersionId"] == "null"
