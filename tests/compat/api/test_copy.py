"""CopyObject, through boto3."""

import concurrent.futures
import datetime
import hashlib
import time

import pytest

from support.clients.values import value

HOUR = datetime.timedelta(hours=1)
OTHER = '"00000000000000000000000000000000"'


@pytest.fixture
def source(s3, bucket):
    s3.put_object(
        Bucket=bucket,
        Key="src",
        Body=b"source body",
        Metadata={"a": "1"},
        ContentType="text/plain",
        CacheControl="no-cache",
    )
    return {"Bucket": bucket, "Key": "src"}


def read(s3, bucket, key):
    reply = s3.get_object(Bucket=bucket, Key=key)
    return reply, reply["Body"].read()


def test_a_copy_takes_bytes_and_metadata(s3, bucket, source):
    reply = s3.copy_object(Bucket=bucket, Key="dst", CopySource=source)
    assert reply["CopyObjectResult"]["ETag"] == f'"{hashlib.md5(b"source body").hexdigest()}"'
    assert reply["CopyObjectResult"]["LastModified"].year >= 2024
    got, data = read(s3, bucket, "dst")
    assert data == b"source body" and got["Metadata"] == {"a": "1"}
    assert got["ContentType"] == "text/plain" and got["CacheControl"] == "no-cache"


def test_the_replace_directive_takes_the_requests_metadata(s3, bucket, source):
    s3.copy_object(
        Bucket=bucket,
        Key="dst",
        CopySource=source,
        MetadataDirective="REPLACE",
        Metadata={"b": "2"},
        ContentType="text/css",
    )
    got, data = read(s3, bucket, "dst")
    assert (
        data == b"source body"
        and got["Metadata"] == {"b": "2"}
        and got["ContentType"] == "text/css"
        and "CacheControl" not in got
    )


def test_the_copy_directive_ignores_the_requests_metadata(s3, bucket, source):
    s3.copy_object(Bucket=bucket, Key="dst", CopySource=source, MetadataDirective="COPY", Metadata={"b": "2"})
    assert read(s3, bucket, "dst")[0]["Metadata"] == {"a": "1"}


def test_an_unknown_directive_is_refused(s3, bucket, source, refused):
    with refused(400, "InvalidArgument"):
        s3.copy_object(Bucket=bucket, Key="dst", CopySource=source, MetadataDirective="MERGE")


def test_a_copy_onto_itself_needs_a_change(s3, bucket, source, refused):
    with refused(400, "InvalidRequest"):
        s3.copy_object(Bucket=bucket, Key="src", CopySource=source)
    s3.copy_object(Bucket=bucket, Key="src", CopySource=source, MetadataDirective="REPLACE", Metadata={"n": "3"})
    got, data = read(s3, bucket, "src")
    assert data == b"source body" and got["Metadata"] == {"n": "3"}


def test_new_metadata_keeps_the_parts_even_if_the_bucket_keeps_the_old_version(s3, bucket, refused):
    name = {"Bucket": bucket, "Key": "video"}
    bodies = [b"a" * (5 << 20), b"b"]
    upload = s3.create_multipart_upload(**name, Tagging="old=1")["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**name, UploadId=upload, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    etag = s3.complete_multipart_upload(**name, UploadId=upload, MultipartUpload={"Parts": parts})["ETag"]

    def set_mode(mode, **more):
        return s3.copy_object(**name, CopySource=name, MetadataDirective="REPLACE", Metadata={"mode": mode}, **more)[
            "CopyObjectResult"
        ]

    written = s3.head_object(**name)["LastModified"]
    time.sleep(1)
    assert set_mode("600", TaggingDirective="REPLACE", Tagging="new=2")["ETag"] == etag
    with refused(412, "PreconditionFailed"):
        set_mode("666", CopySourceIfMatch=OTHER)
    got, data = read(s3, bucket, "video")
    assert data == b"".join(bodies)
    assert got["Metadata"] == {"mode": "600"}
    assert got["LastModified"] > written
    assert s3.get_object_tagging(**name)["TagSet"] == [{"Key": "new", "Value": "2"}]

    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert set_mode("644")["ETag"] == etag
    assert s3.head_object(**name, VersionId="null")["Metadata"] == {"mode": "600"}


def test_concurrent_changes_of_metadata_keep_the_etag(s3, source):
    """Regression: a copy that another one overtook wrote the bytes again."""
    upload = s3.create_multipart_upload(**source)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**source, UploadId=upload, PartNumber=1, Body=b"new")["ETag"]}
    etag = s3.complete_multipart_upload(**source, UploadId=upload, MultipartUpload={"Parts": [part]})["ETag"]

    def change(number):
        reply = s3.copy_object(**source, CopySource=source, MetadataDirective="REPLACE", Metadata={"n": str(number)})
        return reply["CopyObjectResult"]["ETag"]

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        assert set(pool.map(change, range(16))) == {etag}


def test_new_metadata_conflicts_with_a_conditional_upload_in_progress(s3, source, refused):
    upload = s3.create_multipart_upload(**source)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**source, UploadId=upload, PartNumber=1, Body=b"new")["ETag"]}
    etag = s3.copy_object(**source, CopySource=source, MetadataDirective="REPLACE")["CopyObjectResult"]["ETag"]
    with refused(409, "ConditionalRequestConflict"):
        s3.complete_multipart_upload(**source, UploadId=upload, MultipartUpload={"Parts": [part]}, IfMatch=etag)


def test_a_copy_onto_itself_may_name_the_storage_class(s3, bucket, source, refused):
    s3.copy_object(Bucket=bucket, Key="src", CopySource=source, StorageClass="STANDARD_IA")
    got, data = read(s3, bucket, "src")
    assert data == b"source body" and got["Metadata"] == {"a": "1"} and got["StorageClass"] == "STANDARD_IA"
    entry = s3.list_objects_v2(Bucket=bucket)["Contents"][0]
    assert entry["StorageClass"] == "STANDARD_IA"
    version = s3.list_object_versions(Bucket=bucket)["Versions"][0]
    assert version["StorageClass"] == "STANDARD_IA"
    s3.copy_object(Bucket=bucket, Key="dst", CopySource=source)
    assert "StorageClass" not in s3.head_object(Bucket=bucket, Key="dst"), (
        "a copy has the class that it names, not its source's"
    )
    s3.copy_object(Bucket=bucket, Key="src", CopySource=source, StorageClass="STANDARD")
    assert "StorageClass" not in s3.head_object(Bucket=bucket, Key="src")
    with refused(400, "InvalidStorageClass"):
        s3.copy_object(Bucket=bucket, Key="src", CopySource=source, StorageClass="BOGUS")


def test_a_put_keeps_its_storage_class(s3, bucket, refused):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", StorageClass="GLACIER_IR")
    assert s3.get_object(Bucket=bucket, Key="k")["StorageClass"] == "GLACIER_IR"
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", StorageClass="STANDARD")
    assert "StorageClass" not in s3.head_object(Bucket=bucket, Key="k")
    with refused(400, "InvalidStorageClass"):
        s3.put_object(Bucket=bucket, Key="k", Body=b"x", StorageClass="BOGUS")


def test_a_copy_obeys_its_conditions(s3, bucket, source, refused):
    head = s3.head_object(**source)
    etag, modified = head["ETag"], head["LastModified"]
    good = [
        {"CopySourceIfMatch": etag},
        {"CopySourceIfNoneMatch": OTHER},
        {"CopySourceIfModifiedSince": modified - HOUR},
        {"CopySourceIfUnmodifiedSince": modified},
        {"CopySourceIfMatch": etag, "CopySourceIfUnmodifiedSince": modified - HOUR},
    ]
    bad = [
        {"CopySourceIfMatch": OTHER},
        {"CopySourceIfNoneMatch": etag},
        {"CopySourceIfModifiedSince": modified},
        {"CopySourceIfUnmodifiedSince": modified - HOUR},
        {"CopySourceIfNoneMatch": etag, "CopySourceIfModifiedSince": modified - HOUR},
    ]
    for condition in good:
        s3.copy_object(Bucket=bucket, Key="dst", CopySource=source, **condition)
    for condition in bad:
        with refused(412, "PreconditionFailed"):
            s3.copy_object(Bucket=bucket, Key="never", CopySource=source, **condition)
    with refused(404):
        s3.head_object(Bucket=bucket, Key="never")


def test_missing_sources_are_404(s3, bucket, refused):
    with refused(404, "NoSuchKey"):
        s3.copy_object(Bucket=bucket, Key="dst", CopySource={"Bucket": bucket, "Key": "none"})
    with refused(404, "NoSuchBucket"):
        s3.copy_object(Bucket=bucket, Key="dst", CopySource={"Bucket": "no-such-bucket", "Key": "none"})
    with refused(404, "NoSuchBucket"):
        s3.copy_object(Bucket="no-such-bucket", Key="dst", CopySource={"Bucket": bucket, "Key": "none"})


def test_a_malformed_source_is_refused(s3, bucket, refused):
    with refused(400, "InvalidArgument"):
        s3.copy_object(Bucket=bucket, Key="dst", CopySource="nokey")


def test_a_plus_is_a_plus_in_a_path_but_a_space_in_a_source_and_a_query(s3, raw, bucket):
    def unencoded(target):
        return target.replace("a%2Bb", "a+b")

    def copy(source, query=()):
        return raw.request("PUT", f"/{bucket}/copy", query, headers={"x-amz-copy-source": f"{bucket}/{source}"})

    s3.put_object(Bucket=bucket, Key="a+b", Body=b"plus")
    assert copy("a+b").code == "NoSuchKey"
    s3.put_object(Bucket=bucket, Key="a b", Body=b"space")

    path = raw.signer.presign("GET", raw.host, f"/{bucket}/a%2Bb")
    assert [raw.plain("GET", target).body for target in (path, unencoded(path))] == [b"plus", b"plus"]

    for source, body in (("a+b", b"space"), ("a%20b", b"space"), ("a%2Bb", b"plus")):
        assert copy(source).status == 200
        assert read(s3, bucket, "copy")[1] == body

        upload = s3.create_multipart_upload(Bucket=bucket, Key="copy")["UploadId"]
        part = copy(source, [("partNumber", "1"), ("uploadId", upload)])
        assert hashlib.md5(body).hexdigest().encode() in part.body

    with_plus, with_space = (
        raw.signer.presign("GET", raw.host, f"/{bucket}", [("prefix", prefix)]) for prefix in ("a+b", "a b")
    )
    assert b"<Key>a+b</Key>" in raw.plain("GET", with_plus).body
    assert b"<Key>a b</Key>" in raw.plain("GET", with_space.replace("a%20b", "a+b")).body


@pytest.mark.parametrize("key", ["sp ace+plus", "ü/日本", "per%20cent", "a//b", "q?x=1&y", "x/../up"])
def test_odd_source_keys_are_found(s3, bucket, key):
    s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    s3.copy_object(Bucket=bucket, Key="dst", CopySource={"Bucket": bucket, "Key": key})
    assert read(s3, bucket, "dst")[1] == key.encode()


def test_a_copy_by_version_null_works_and_another_does_not(s3, bucket, source, refused):
    s3.copy_object(Bucket=bucket, Key="dst", CopySource={**source, "VersionId": "null"})
    with refused(400, "InvalidArgument"):
        s3.copy_object(Bucket=bucket, Key="dst", CopySource={**source, "VersionId": "bogus"})


def test_a_copy_between_buckets_and_of_every_size(s3, bucket):
    other = bucket + "-other"
    s3.create_bucket(Bucket=other)
    for size in (0, 1, 65504, 131072, 131073, 3_000_000):
        body = value(size, size)
        s3.put_object(Bucket=bucket, Key="s", Body=body)
        s3.copy_object(Bucket=other, Key="d", CopySource={"Bucket": bucket, "Key": "s"})
        assert read(s3, other, "d")[1] == body


def test_a_copy_outlives_its_source(s3, bucket, source):
    s3.copy_object(Bucket=bucket, Key="dst", CopySource=source)
    s3.delete_object(**source)
    assert read(s3, bucket, "dst")[1] == b"source body"


def test_a_copy_can_ask_for_a_checksum(s3, bucket, source):
    result = s3.copy_object(Bucket=bucket, Key="dst", CopySource=source, ChecksumAlgorithm="SHA256")["CopyObjectResult"]
    assert result["ChecksumSHA256"]
    assert (
        s3.head_object(Bucket=bucket, Key="dst", ChecksumMode="ENABLED")["ChecksumSHA256"] == result["ChecksumSHA256"]
    )


def test_a_small_copy_has_the_md5_of_its_bytes_whatever_the_etag_of_its_source(s3, bucket, source):
    def etag_of(body):
        return f'"{hashlib.md5(body).hexdigest()}"'

    target = {"Bucket": bucket, "Key": "parts"}
    upload = s3.create_multipart_upload(**target)["UploadId"]
    part = {**target, "UploadId": upload, "PartNumber": 1, "CopySource": source}
    assert s3.upload_part_copy(**part, CopySourceRange="bytes=0-5")["CopyPartResult"]["ETag"] == etag_of(b"source")
    etag = s3.upload_part_copy(**part)["CopyPartResult"]["ETag"]
    assert etag == etag_of(b"source body")
    s3.complete_multipart_upload(
        **target, UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]}
    )
    assert s3.copy_object(Bucket=bucket, Key="copy", CopySource=target)["CopyObjectResult"]["ETag"] == etag
