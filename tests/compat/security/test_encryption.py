"""Encryption at rest: with the cluster's master key, and with keys that clients send (SSE-C)."""

import base64
import hashlib
import itertools
import os
import subprocess

import pytest

from support.clients.wire import RawClient
from support.nodes.lab import until
from support.nodes.server import binary, temp_dir

MIB = 1 << 20
KEY, OTHER = bytes(range(32)), bytes(range(32, 64))
AES = {"ServerSideEncryption": "AES256"}
MARK = b"what nobody may find on the disk"
LOCKS = {
    "retained": {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": "2100-01-01"},
    "held": {"ObjectLockLegalHoldStatus": "ON"},
}
_numbers = itertools.count(1)


def client_key(key=KEY, prefix=""):
    return {f"{prefix}SSECustomerAlgorithm": "AES256", f"{prefix}SSECustomerKey": key}


def encoded_client_key(key=KEY):
    """Like `client_key`, for the calls in which boto3 does not encode the key."""
    texts = [base64.b64encode(value).decode() for value in (key, hashlib.md5(key).digest())]
    return {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": texts[0], "SSECustomerKeyMD5": texts[1]}


def key_file(key):
    path = temp_dir("keys") / "key"
    path.write_text(key.hex() + "\n")
    return path


def encrypt(node):
    return node.cli("encrypt", "--data-dir", node.data_dir)


@pytest.fixture(scope="module")
def node(variant):
    """A node that encrypts at rest and accepts SSE-C keys without TLS."""
    from support.nodes.server import Server

    server = Server(serve_args=["--master-key-file", key_file(KEY), "--sse-c-without-tls"])
    server.start()
    encrypt(server)
    yield server
    assert server.stop() == 0


@pytest.fixture(scope="module")
def s3(node):
    return node.boto3()


@pytest.fixture
def bucket(s3):
    name = f"encrypted-{next(_numbers)}"
    s3.create_bucket(Bucket=name)
    return name


def read(s3, bucket, key, **more):
    return s3.get_object(Bucket=bucket, Key=key, **more)["Body"].read()


@pytest.mark.parametrize("size", [0, 1, 65_504, 131_072, 131_073, 3 * MIB + 5])
def test_every_object_is_encrypted_and_says_so(s3, bucket, size):
    body = os.urandom(size)
    for asked in ({}, AES):
        reply = s3.put_object(Bucket=bucket, Key="k", Body=body, **asked)
        assert reply["ServerSideEncryption"] == "AES256" and reply["ETag"] == f'"{hashlib.md5(body).hexdigest()}"'
        assert s3.head_object(Bucket=bucket, Key="k")["ServerSideEncryption"] == "AES256"
        found = s3.get_object(Bucket=bucket, Key="k")
        assert found["Body"].read() == body and found["ServerSideEncryption"] == "AES256"
    for first, last in [(0, 0), (65_503, 65_505), (size // 2, size - 1)]:
        if first <= last < size:
            assert read(s3, bucket, "k", Range=f"bytes={first}-{last}") == body[first : last + 1]


def test_parts_and_copies_are_encrypted(s3, bucket):
    parts = [os.urandom(5 * MIB + 1), os.urandom(70_000)]
    upload = s3.create_multipart_upload(Bucket=bucket, Key="parts", **AES)
    assert upload["ServerSideEncryption"] == "AES256"
    named = {"Bucket": bucket, "Key": "parts", "UploadId": upload["UploadId"]}
    done = []
    for number, part in enumerate(parts, 1):
        reply = s3.upload_part(**named, PartNumber=number, Body=part)
        assert reply["ServerSideEncryption"] == "AES256"
        done.append({"PartNumber": number, "ETag": reply["ETag"]})

    def ask_again(request, **_):  # As minio-go does.
        request.headers.add_header("x-amz-server-side-encryption", "AES256")

    s3.meta.events.register("before-sign.s3.CompleteMultipartUpload", ask_again)
    assert s3.complete_multipart_upload(**named, MultipartUpload={"Parts": done})["ServerSideEncryption"] == "AES256"
    s3.meta.events.unregister("before-sign.s3.CompleteMultipartUpload", ask_again)
    whole = b"".join(parts)
    assert read(s3, bucket, "parts") == whole
    assert (
        read(s3, bucket, "parts", Range=f"bytes={len(parts[0]) - 9}-{len(parts[0]) + 9}")
        == whole[len(parts[0]) - 9 : len(parts[0]) + 10]
    )
    copied = s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/parts", **AES)
    assert copied["ServerSideEncryption"] == "AES256" and read(s3, bucket, "copy") == whole
    # The request changes the encryption, so it may copy an object onto itself.
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/copy", **AES)


def test_what_is_asked_of_encryption_is_done_or_refused(s3, bucket, refused):
    kms = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "k"}
    for call in (s3.put_object, s3.create_multipart_upload):
        with refused(501, "NotImplemented"):
            call(Bucket=bucket, Key="k", **kms)
        with refused(400, "InvalidArgument"):
            call(Bucket=bucket, Key="k", ServerSideEncryption="AES257")
        with refused(400, "InvalidArgument"):
            call(Bucket=bucket, Key="k", **AES, **client_key())
    assert "Contents" not in s3.list_objects_v2(Bucket=bucket)


def test_the_default_encryption_of_a_bucket_is_that_of_the_cluster(s3, bucket, refused):
    def default(algorithm):
        return {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm}}]}

    def found():
        rules = s3.get_bucket_encryption(Bucket=bucket)["ServerSideEncryptionConfiguration"]["Rules"]
        return [rule["ApplyServerSideEncryptionByDefault"]["SSEAlgorithm"] for rule in rules]

    assert found() == ["AES256"]
    s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration=default("AES256"))
    with refused(501, "NotImplemented"):
        s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration=default("aws:kms"))
    s3.delete_bucket_encryption(Bucket=bucket)
    assert found() == ["AES256"]
    with refused(404, "NoSuchBucket"):
        s3.get_bucket_encryption(Bucket="no-such-bucket")


def test_the_rule_of_the_default_encryption_is_read_back_as_it_was_set(s3, bucket):
    def found():
        return s3.get_bucket_encryption(Bucket=bucket)["ServerSideEncryptionConfiguration"]["Rules"]

    usual = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}, "BucketKeyEnabled": False}
    for rule in (
        {**usual, "BucketKeyEnabled": True},
        usual,
        {**usual, "BlockedEncryptionTypes": {"EncryptionType": ["NONE"]}},
        {"BucketKeyEnabled": True},
    ):
        s3.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})
        assert found() == [rule]
    assert s3.put_object(Bucket=bucket, Key="k")["ServerSideEncryption"] == "AES256"

    s3.delete_bucket_encryption(Bucket=bucket)
    assert found() == [usual]


def test_a_listing_has_the_metadata_of_an_object_with_a_clients_key(node, s3, bucket):
    """Regression: it was left out, so `mc find --metadata 'keep='` selected the object for deletion."""
    s3.put_object(Bucket=bucket, Key="k", Metadata={"keep": "yes"}, **client_key())
    reply = RawClient(node).request("GET", f"/{bucket}", [("list-type", "2"), ("metadata", "true")])
    assert b"<X-Amz-Meta-Keep>yes<" in reply.body


@pytest.mark.parametrize("size", [0, 1000, 2 * MIB])
def test_an_object_with_a_clients_key_is_read_with_that_key_only(s3, bucket, refused, size):
    body = os.urandom(size)
    reply = s3.put_object(Bucket=bucket, Key="k", Body=body, **client_key())
    digest = base64.b64encode(hashlib.md5(KEY).digest()).decode()
    assert reply["SSECustomerKeyMD5"] == digest and "ServerSideEncryption" not in reply
    attributes = {"Bucket": bucket, "Key": "k", "ObjectAttributes": ["ObjectSize"]}
    # Often enough to be served from memory.
    for _ in range(4):
        found = s3.get_object(Bucket=bucket, Key="k", **client_key())
        assert found["Body"].read() == body and found["SSECustomerKeyMD5"] == digest
        with refused(400, "InvalidRequest"):
            s3.get_object(Bucket=bucket, Key="k")
        with refused(403, "AccessDenied"):
            s3.get_object(Bucket=bucket, Key="k", **client_key(OTHER))
    assert s3.head_object(Bucket=bucket, Key="k", **client_key())["ContentLength"] == size
    assert s3.get_object_attributes(**attributes, **encoded_client_key())["ObjectSize"] == size
    with refused(400):
        s3.head_object(Bucket=bucket, Key="k")
    with refused(403):
        s3.head_object(Bucket=bucket, Key="k", **client_key(OTHER))
    with refused(400, "InvalidRequest"):
        s3.get_object_attributes(**attributes)
    s3.put_object(Bucket=bucket, Key="k", Body=b"plain again")
    with refused(400, "InvalidRequest", message="not applicable"):
        s3.get_object(Bucket=bucket, Key="k", **client_key())


def test_a_copy_neither_inherits_nor_reveals_the_md5_behind_a_clients_key(s3, bucket):
    body = b"a secret"
    md5 = s3.put_object(Bucket=bucket, Key="plain", Body=body)["ETag"]
    hidden = s3.copy_object(Bucket=bucket, Key="hidden", CopySource=f"{bucket}/plain", **client_key())
    uploaded = s3.put_object(Bucket=bucket, Key="hidden", Body=body, **client_key())
    assert md5 != hidden["CopyObjectResult"]["ETag"] == uploaded["ETag"]
    opened = s3.copy_object(Bucket=bucket, Key="k", CopySource=f"{bucket}/hidden", **client_key(prefix="CopySource"))
    assert opened["CopyObjectResult"]["ETag"] == md5


def test_copies_take_the_key_of_their_source_and_another_for_themselves(s3, bucket, refused):
    body = os.urandom(300_000)
    source = {"CopySource": f"{bucket}/source"}
    s3.put_object(Bucket=bucket, Key="source", Body=body, **client_key())
    with refused(400, "InvalidRequest"):
        s3.copy_object(Bucket=bucket, Key="copy", **source)
    with refused(403, "AccessDenied"):
        s3.copy_object(Bucket=bucket, Key="copy", **source, **client_key(OTHER, "CopySource"))
    reply = s3.copy_object(Bucket=bucket, Key="copy", **source, **client_key(prefix="CopySource"), **client_key(OTHER))
    assert reply["SSECustomerAlgorithm"] == "AES256" and read(s3, bucket, "copy", **client_key(OTHER)) == body
    reply = s3.copy_object(Bucket=bucket, Key="copy", **source, **client_key(prefix="CopySource"))
    assert reply["ServerSideEncryption"] == "AES256" and read(s3, bucket, "copy") == body


def test_all_parts_of_an_upload_have_one_key(s3, bucket, refused):
    body = os.urandom(6 * MIB)
    s3.put_object(Bucket=bucket, Key="source", Body=body)
    upload = s3.create_multipart_upload(Bucket=bucket, Key="k", **client_key())["UploadId"]
    part = {"Bucket": bucket, "Key": "k", "UploadId": upload, "PartNumber": 1}
    for wrong in ({}, client_key(OTHER)):
        with refused(400, "InvalidRequest"):
            s3.upload_part(**part, Body=b"x", **wrong)
        with refused(400, "InvalidRequest"):
            s3.upload_part_copy(**part, CopySource=f"{bucket}/source", **wrong)
    copied = s3.upload_part_copy(**part, CopySource=f"{bucket}/source", **client_key())
    part["PartNumber"] = 2
    sent = s3.upload_part(**part, Body=b"the end", **client_key())
    done = [{"PartNumber": 1, "ETag": copied["CopyPartResult"]["ETag"]}, {"PartNumber": 2, "ETag": sent["ETag"]}]
    complete = {"Bucket": bucket, "Key": "k", "UploadId": upload, "MultipartUpload": {"Parts": done}}
    with refused(400, "InvalidRequest"):
        s3.complete_multipart_upload(**complete, **client_key(OTHER))
    listed = {"Bucket": bucket, "Key": "k", "UploadId": upload}
    with refused(400, "InvalidRequest"):
        s3.list_parts(**listed, **encoded_client_key(OTHER))
    for key in ({}, encoded_client_key()):  # Not needed, since the upload has no checksum.
        assert len(s3.list_parts(**listed, **key)["Parts"]) == 2
    s3.complete_multipart_upload(**complete)
    with refused(403, "AccessDenied"):
        s3.complete_multipart_upload(**complete, **client_key(OTHER))
    assert read(s3, bucket, "k", **client_key()) == body + b"the end"
    plain = s3.create_multipart_upload(Bucket=bucket, Key="plain")["UploadId"]
    with refused(400, "InvalidRequest"):
        s3.upload_part(Bucket=bucket, Key="plain", UploadId=plain, PartNumber=1, Body=b"x", **client_key())


def test_a_clients_key_does_not_travel_in_plain_text(own_server, refused):
    client = own_server().boto3()
    client.create_bucket(Bucket="bkt")
    with refused(400, "InvalidRequest", message="secure connection"):
        client.put_object(Bucket="bkt", Key="k", Body=b"x", **client_key())


def on_disk(node, text):
    """Whether a file of the node holds the text."""
    return subprocess.run(["grep", "-rqaF", text, node.data_dir]).returncode == 0


@pytest.mark.slow
def test_nothing_that_arrives_after_encrypt_lies_on_the_disk_in_plain_text(own_server, refused):
    node = own_server(serve_args=["--master-key-file", key_file(KEY)])
    s3 = node.boto3()
    s3.create_bucket(Bucket="bkt")
    with refused(404, "ServerSideEncryptionConfigurationNotFoundError"):
        s3.get_bucket_encryption(Bucket="bkt")
    with refused(501, "NotImplemented"):
        s3.put_object(Bucket="bkt", Key="k", Body=b"x", **AES)
    begun = {
        "Bucket": "bkt",
        "Key": "begun",
        "UploadId": s3.create_multipart_upload(Bucket="bkt", Key="begun")["UploadId"],
    }
    parts = [{"PartNumber": 2, "ETag": s3.upload_part(**begun, PartNumber=2, Body=b"part")["ETag"]}]
    s3.put_object(Bucket="bkt", Key="before", Body=b"plain " + MARK)
    assert on_disk(node, b"plain " + MARK)
    said = encrypt(node)
    assert encrypt(node) == said, "once is enough"
    for number, size in enumerate([1000, 100_000, 2 * MIB]):
        body = (MARK * (size // len(MARK) + 1))[:size]
        s3.put_object(Bucket="bkt", Key=f"k{number}", Body=body)
        assert read(s3, "bkt", f"k{number}") == body
    assert read(s3, "bkt", "before") == b"plain " + MARK
    large = os.urandom(5 * MIB)
    parts.insert(0, {"PartNumber": 1, "ETag": s3.upload_part(**begun, PartNumber=1, Body=large)["ETag"]})
    assert "ServerSideEncryption" not in s3.complete_multipart_upload(**begun, MultipartUpload={"Parts": parts}), (
        "not all of it"
    )
    assert read(s3, "bkt", "begun") == large + b"part"
    assert node.stop() == 0
    assert not on_disk(node, MARK + MARK)


def dataset(s3):
    """Writes objects of each kind. Returns their expected bodies by (key, version), and two open multipart uploads."""
    bodies = {}
    for key, size in [("small", 1000), ("large", 2 * MIB), ("versions", 10), ("versions", 300_000), ("empty", 0)]:
        body = os.urandom(size)
        bodies[key, s3.put_object(Bucket="bkt", Key=key, Body=body)["VersionId"]] = body
    bodies["own", s3.put_object(Bucket="bkt", Key="own", Body=b"own", **client_key(OTHER))["VersionId"]] = b"own"
    for key, lock in LOCKS.items():
        bodies[key, s3.copy_object(Bucket="bkt", Key=key, CopySource="bkt/plain", **lock)["VersionId"]] = b"plain"
    s3.delete_object(Bucket="bkt", Key="versions")
    uploads = []
    for key in ("parts", "open"):
        upload = {
            "Bucket": "bkt",
            "Key": key,
            "UploadId": s3.create_multipart_upload(Bucket="bkt", Key=key)["UploadId"],
        }
        parts = [os.urandom(5 * MIB), os.urandom(10)]
        done = [
            {"PartNumber": n, "ETag": s3.upload_part(**upload, PartNumber=n, Body=part)["ETag"]}
            for n, part in enumerate(parts, 1)
        ]
        uploads.append((upload, done, b"".join(parts)))
    return bodies, uploads


def complete(s3, bodies, upload, done, body):
    reply = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": done})
    bodies[upload["Key"], reply["VersionId"]] = body


def check(s3, bodies):
    """Verifies the body of every version. Returns the metadata that clients see for versions and delete markers."""
    listed = s3.list_object_versions(Bucket="bkt")
    told = [listed["Versions"], listed["DeleteMarkers"]]
    for (key, version), body in bodies.items():
        reply = s3.get_object(Bucket="bkt", Key=key, VersionId=version, **(client_key(OTHER) if key == "own" else {}))
        assert reply.pop("Body").read() == body, key
        told.append({**reply, "ResponseMetadata": None})
    return told


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.slow
def test_a_rotation_leaves_nothing_that_needs_the_old_key(own_server, refused, count):
    old, new, nodes = ["--master-key-file", key_file(KEY)], key_file(OTHER), []
    for number in range(count):
        nodes.append(
            own_server(
                name=f"node{number}",
                first=nodes[0] if nodes else None,
                cores=1,
                serve_args=[*old, "--sse-c-without-tls"],
            )
        )
    node = nodes[-1]
    s3 = node.boto3()
    s3.create_bucket(Bucket="bkt", ObjectLockEnabledForBucket=True)
    s3.put_object(Bucket="bkt", Key="plain", Body=b"plain")
    encrypt(node)
    bodies, (whole, still_open) = dataset(s3)
    complete(s3, bodies, *whole)
    told = check(s3, bodies)
    rotate = [binary(), "rotate-key", "--data-dir", node.data_dir]

    def refusal():
        done = subprocess.run(rotate, capture_output=True, text=True)
        assert done.returncode == 1
        return done.stderr

    def restart(*keys, which=nodes):
        for each in which:
            assert each.stop() == 0
            each.serve_args = [*keys, "--sse-c-without-tls"]
            each.start()
        return node.boto3()

    assert "--new-master-key-file" in refusal()
    restart(*old, "--new-master-key-file", new, which=nodes[1:])
    assert count == 1 or "node0 does not have the master key" in refusal()
    restart(*old, "--new-master-key-file", new, which=nodes[:1])
    said = node.cli(*rotate[1:])
    assert "start the nodes with" in said and node.cli(*rotate[1:]).splitlines()[-1] == said.splitlines()[-1]
    s3 = restart("--master-key-file", new)
    assert check(s3, bodies) == told
    for key, version in bodies:
        if key in LOCKS:
            with refused(403, "AccessDenied"):
                s3.delete_object(Bucket="bkt", Key=key, VersionId=version, BypassGovernanceRetention=True)
    complete(s3, bodies, *still_open)
    s3.put_object(Bucket="bkt", Key="after", Body=b"x")
    check(s3, bodies)

    # With only the old key the node is not ready. It serves unencrypted objects and reports the missing key.
    assert node.stop() == 0
    node.serve_args, starts = [*old, "--sse-c-without-tls"], node.log_path.read_text().count("ready: s3")
    node.spawn()
    until(lambda: node.log_path.read_text().count("ready: s3") > starts, what="the start")
    assert node.admin("/health/ready")[0] == 503
    s3 = node.boto3()
    status = node.cli("status", "--data-dir", node.data_dir)
    assert "the cluster's master key" in " ".join(status.split()) and node.metric("hamster_master_key_missing") == 1
    with refused(503, "ServiceUnavailable", message="master key"):
        s3.get_object(Bucket="bkt", Key="small")
    with refused(503, "ServiceUnavailable", message="master key"):
        s3.put_object(Bucket="bkt", Key="k", Body=b"x")
    assert read(s3, "bkt", "own", **client_key(OTHER)) == b"own"
    assert read(s3, "bkt", "plain") == b"plain"
    assert s3.list_objects_v2(Bucket="bkt")["KeyCount"] == 10
