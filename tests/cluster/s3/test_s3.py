"""S3 responses that must match AWS's. Requests go to a follower while another node is down."""

import datetime
import hashlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from support.nodes.lab import Lab
from support.nodes.server import temp_dir

pytestmark = pytest.mark.ci
SSE_C = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}


@pytest.fixture(scope="module")
def node():
    key = temp_dir("keys") / "key"
    key.write_bytes(os.urandom(32))
    lab = Lab()
    try:
        nodes = lab.cluster(3, serve_args=["--master-key-file", key, "--sse-c-without-tls"])
        assert nodes[0].run_command("encrypt")[0] == 0
        leader = lab.leader()
        follower, down = (node for node in nodes if node is not leader)
        down.kill()
        yield follower
    finally:
        lab.close()


@pytest.fixture
def s3(node):
    return node.s3(6)


@pytest.fixture
def bucket(s3):
    name = os.urandom(8).hex()
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def at(bucket):
    return {"Bucket": bucket, "Key": "k"}


def versioning(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def with_header(node, name, value):
    """A client that sends a header verbatim."""
    s3 = node.s3(6)
    s3.meta.events.register("before-sign.s3", lambda request, **_: request.headers.replace_header(name, value))
    return s3


def upload(s3, at, fields=("ETag",), key=(), **create):
    """Uploads one part and completes the upload. Returns the UploadPart and CompleteMultipartUpload responses."""
    at = {**at, "UploadId": s3.create_multipart_upload(**at, **create, **dict(key))["UploadId"]}
    part = s3.upload_part(**at, **dict(key), PartNumber=1, Body=b"123456789", ChecksumAlgorithm="CRC32")
    parts = [{"PartNumber": 1, **{name: part[name] for name in fields}}]
    return part, s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})


def test_a_plus_in_a_copy_source_is_a_space(node, s3, bucket, at):
    sources = {"a b": "a+b", "a+b": "a%2Bb"}
    for key in sources:
        s3.put_object(Bucket=bucket, Key=key, Body=key)
    for key, encoded in sources.items():
        with_header(node, "x-amz-copy-source", f"{bucket}/{encoded}").copy_object(**at, CopySource=at)
        assert s3.get_object(**at)["Body"].read().decode() == key


def lock(s3, bucket, **rule):
    versioning(s3, bucket)
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", **rule})


def test_a_retain_until_date_may_have_a_zone_offset(node, s3, bucket, at):
    lock(s3, bucket)
    noon = datetime.datetime(2090, 1, 1, 12, tzinfo=datetime.UTC)
    for clock in ("12:00:00+00:00", "17:30:00+0530", "09:00:00.000-03:00", "14:00:00+02"):
        client = with_header(node, "x-amz-object-lock-retain-until-date", f"2090-01-01T{clock}")
        client.put_object(**at, ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate="2080-01-01")
        assert s3.head_object(**at)["ObjectLockRetainUntilDate"] == noon


def test_a_retention_in_years_counts_leap_days(s3, bucket, at):
    lock(s3, bucket, Rule={"DefaultRetention": {"Mode": "GOVERNANCE", "Years": 8}})
    s3.put_object(**at)
    head = s3.head_object(**at)
    expected = head["LastModified"].replace(year=head["LastModified"].year + 8)
    assert abs(head["ObjectLockRetainUntilDate"] - expected) < datetime.timedelta(minutes=1)


def test_an_sse_c_object_shows_no_digest_of_its_plaintext(s3, bucket, at):
    put = s3.put_object(**at, **SSE_C, Body=b"123456789")["ETag"]
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["ETag"] == put
    assert s3.get_object(**at, **SSE_C, IfMatch=put)["Body"].read() == b"123456789"
    source = {"CopySource": at, **{f"CopySource{name}": value for name, value in SSE_C.items()}}
    copy = s3.copy_object(Bucket=bucket, Key="copy", **source, **SSE_C)["CopyObjectResult"]["ETag"]
    part, completed = upload(s3, {**at, "Key": "parts"}, key=SSE_C)
    md5 = f'"{hashlib.md5(b"123456789").hexdigest()}"'
    assert len({md5, put, copy, part["ETag"]}) == 4
    assert "ChecksumCRC64NVME" not in completed
    assert s3.copy_object(**at, **source)["CopyObjectResult"]["ETag"] == md5


@pytest.mark.parametrize("change", ["deleted", "replaced"])
def test_paging_past_a_null_version_repeats_and_skips_nothing(s3, bucket, at, change):
    ids = []
    for status in ("Enabled", "Suspended", "Enabled"):
        versioning(s3, bucket, status)
        ids.insert(0, s3.put_object(**at).get("VersionId", "null"))
    first = s3.list_object_versions(Bucket=bucket, MaxKeys=2)
    if change == "deleted":
        s3.delete_object(**at, VersionId="null")
    else:
        versioning(s3, bucket, "Suspended")
        s3.put_object(**at)
    rest = s3.list_object_versions(Bucket=bucket, KeyMarker="k", VersionIdMarker=first["NextVersionIdMarker"])
    assert [version["VersionId"] for version in first["Versions"] + rest["Versions"]] == ids


def test_an_upload_without_an_algorithm_gets_crc64_whatever_its_parts_send(s3, at):
    upload(s3, at)
    assert (
        s3.get_object_attributes(**at, ObjectAttributes=["Checksum"])["Checksum"]["ChecksumCRC64NVME"] == "rosUhgp5mIg="
    )


def test_attributes_show_a_composite_checksum_without_its_part_count(s3, at):
    _, completed = upload(s3, at, ("ETag", "ChecksumCRC32"), ChecksumAlgorithm="CRC32")
    shown = s3.get_object_attributes(**at, ObjectAttributes=["Checksum"])["Checksum"]["ChecksumCRC32"]
    assert f"{shown}-1" == completed["ChecksumCRC32"]


def test_a_marker_inside_a_common_prefix_has_passed_it(s3, bucket):
    for key in ("d/1", "d/2", "e/1"):
        s3.put_object(Bucket=bucket, Key=key)
    for call, marker in (
        (s3.list_objects, "Marker"),
        (s3.list_objects_v2, "StartAfter"),
        (s3.list_object_versions, "KeyMarker"),
    ):
        assert call(Bucket=bucket, Delimiter="/", **{marker: "d/1"})["CommonPrefixes"] == [{"Prefix": "e/"}]


def test_a_delete_marker_has_no_tags(s3, bucket, at):
    versioning(s3, bucket)
    s3.delete_object(**at)
    for call, more in (
        (s3.get_object_tagging, {}),
        (s3.delete_object_tagging, {}),
        (s3.put_object_tagging, {"Tagging": {"TagSet": []}}),
    ):
        with pytest.raises(ClientError, match="MethodNotAllowed"):
            call(**at, **more)


def test_bucket_encryption_allows_a_copy_onto_itself(s3, bucket, at):
    s3.put_object(**at)
    rules = [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": rules})
    s3.copy_object(**at, CopySource=at)
    s3.delete_bucket_encryption(Bucket=bucket)
    with pytest.raises(ClientError, match="InvalidRequest"):
        s3.copy_object(**at, CopySource=at)


def test_a_bucket_is_deleted_with_more_uploads_than_one_command_names(s3, bucket, at):
    s3.put_object(**at)
    for _ in range(260):
        s3.create_multipart_upload(Bucket=bucket, Key="k" * 1024)
    with pytest.raises(ClientError, match="BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    assert len(s3.list_multipart_uploads(Bucket=bucket)["Uploads"]) >= 260
    s3.delete_object(**at)
    s3.delete_bucket(Bucket=bucket)
    s3.create_bucket(Bucket=bucket)
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


def test_a_slow_copy_returns_its_version_ids_and_encryption(lab):
    node = lab.add(serve_args=["--sse-c-without-tls"])
    s3, at = node.s3(), {"Bucket": "lab", "Key": "copy", **SSE_C}
    versioning(s3, "lab")
    source = s3.put_object(Bucket="lab", Key="source", Body=bytes(64 << 20))["VersionId"]
    # The pause must happen during the copy; a chunked reply shows that it did.
    for delay in (0.1, 0.03, 0.3, 0.06, 0.6):
        with ThreadPoolExecutor() as pool:
            copy = pool.submit(s3.copy_object, **at, CopySource="lab/source")
            time.sleep(delay)
            node.process.send_signal(signal.SIGSTOP)
            time.sleep(5.2)
            node.process.send_signal(signal.SIGCONT)
        answer = copy.result()
        if "transfer-encoding" in answer["ResponseMetadata"]["HTTPHeaders"]:
            break
    else:
        pytest.fail("no reply began early")
    assert answer["VersionId"] == s3.head_object(**at)["VersionId"]
    assert (answer["CopySourceVersionId"], answer["SSECustomerAlgorithm"]) == (source, "AES256")
