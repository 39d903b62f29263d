"""Conditional reads and writes, through boto3."""

import datetime
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from support.clients.wire import RawClient

HOUR = datetime.timedelta(hours=1)
OTHER = '"00000000000000000000000000000000"'


@pytest.fixture
def put(s3, bucket):
    reply = s3.put_object(Bucket=bucket, Key="k", Body=b"body")
    modified = s3.head_object(Bucket=bucket, Key="k")["LastModified"]
    return reply["ETag"], modified


def status(call, **args):
    try:
        return call(**args)["ResponseMetadata"]["HTTPStatusCode"]
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


def test_reads_obey_each_condition_alone(s3, bucket, put):
    etag, modified = put
    cases = [
        ({"IfMatch": etag}, 200),
        ({"IfMatch": etag.strip('"')}, 200),
        ({"IfMatch": OTHER}, 412),
        ({"IfMatch": "*"}, 200),
        ({"IfNoneMatch": etag}, 304),
        ({"IfNoneMatch": OTHER}, 200),
        ({"IfModifiedSince": modified}, 304),
        ({"IfModifiedSince": modified - HOUR}, 200),
        ({"IfUnmodifiedSince": modified}, 200),
        ({"IfUnmodifiedSince": modified - HOUR}, 412),
    ]
    for operation in (s3.get_object, s3.head_object):
        for condition, want in cases:
            assert status(operation, Bucket=bucket, Key="k", **condition) == want, (operation.__name__, condition)


def test_reads_combine_conditions_as_rfc_7232_says(s3, bucket, put):
    etag, modified = put
    cases = [
        ({"IfMatch": etag, "IfUnmodifiedSince": modified - HOUR}, 200),
        ({"IfNoneMatch": etag, "IfModifiedSince": modified - HOUR}, 304),
        ({"IfNoneMatch": OTHER, "IfModifiedSince": modified}, 200),
        ({"IfMatch": OTHER, "IfNoneMatch": OTHER}, 412),
    ]
    for condition, want in cases:
        for operation in (s3.get_object, s3.head_object):
            assert status(operation, Bucket=bucket, Key="k", **condition) == want, condition


def test_a_304_carries_the_etag_and_no_body(s3, bucket, put):
    with pytest.raises(ClientError) as caught:
        s3.get_object(Bucket=bucket, Key="k", IfNoneMatch=put[0])
    assert caught.value.response["ResponseMetadata"]["HTTPHeaders"]["etag"] == put[0]


def test_put_if_none_match_creates_once(s3, bucket, refused):
    s3.put_object(Bucket=bucket, Key="once", Body=b"first", IfNoneMatch="*")
    with refused(412, "PreconditionFailed"):
        s3.put_object(Bucket=bucket, Key="once", Body=b"second", IfNoneMatch="*")
    assert s3.get_object(Bucket=bucket, Key="once")["Body"].read() == b"first"
    s3.delete_object(Bucket=bucket, Key="once")
    s3.put_object(Bucket=bucket, Key="once", Body=b"third", IfNoneMatch="*")


def test_put_if_none_match_of_an_etag_replaces_any_other_object(s3, bucket, put):
    assert status(s3.put_object, Bucket=bucket, Key="k", Body=b"x", IfNoneMatch=put[0]) == 412
    assert status(s3.put_object, Bucket=bucket, Key="k", Body=b"x", IfNoneMatch=OTHER) == 200
    assert status(s3.put_object, Bucket=bucket, Key="none", Body=b"x", IfNoneMatch=OTHER) == 200


def test_put_if_match_swaps(s3, bucket, put, refused):
    swapped = s3.put_object(Bucket=bucket, Key="k", Body=b"two", IfMatch=put[0])["ETag"]
    with refused(412, "PreconditionFailed"):
        s3.put_object(Bucket=bucket, Key="k", Body=b"three", IfMatch=put[0])
    assert s3.head_object(Bucket=bucket, Key="k")["ETag"] == swapped
    with refused(404, "NoSuchKey"):
        s3.put_object(Bucket=bucket, Key="none", Body=b"x", IfMatch=put[0])


@pytest.mark.parametrize("size", [10, 300_000])
def test_exactly_one_of_many_concurrent_creators_wins(s3, bucket, size):
    def create(key, n):
        return n, status(s3.put_object, Bucket=bucket, Key=key, Body=bytes([n]) * size, IfNoneMatch="*")

    with ThreadPoolExecutor(16) as pool:
        for turn in range(5):
            results = list(pool.map(lambda n: create(f"race-{turn}", n), range(16)))
            winners = [n for n, code in results if code == 200]
            assert len(winners) == 1 and {code for _, code in results} <= {200, 409, 412}, results
            assert s3.get_object(Bucket=bucket, Key=f"race-{turn}")["Body"].read() == bytes([winners[0]]) * size


def test_a_counter_by_if_match_loses_no_increment(s3, bucket):
    s3.put_object(Bucket=bucket, Key="n", Body=b"0")

    def add(_):
        done = 0
        while done < 5:
            now = s3.get_object(Bucket=bucket, Key="n")
            body = str(int(now["Body"].read()) + 1).encode()
            done += status(s3.put_object, Bucket=bucket, Key="n", Body=body, IfMatch=now["ETag"]) == 200

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(add, range(6)))
    assert s3.get_object(Bucket=bucket, Key="n")["Body"].read() == b"30"


def test_complete_multipart_obeys_if_none_match(s3, bucket, put, refused):
    def upload(key, **condition):
        upload_id = s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]
        part = s3.upload_part(Bucket=bucket, Key=key, UploadId=upload_id, PartNumber=1, Body=b"part")
        parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
        return s3.complete_multipart_upload(
            Bucket=bucket, Key=key, UploadId=upload_id, MultipartUpload=parts, **condition
        )

    with refused(412, "PreconditionFailed"):
        upload("k", IfNoneMatch="*")
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"body"
    upload("fresh", IfNoneMatch="*")
    upload("k", IfMatch=put[0])
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"part"


@pytest.mark.parametrize("keeps_versions", [False, True])
def test_a_change_during_an_upload_is_a_conflict(s3, bucket, refused, keeps_versions):
    if keeps_versions:
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    named = {"Bucket": bucket, "Key": "k"}

    def begin():
        upload = {**named, "UploadId": s3.create_multipart_upload(**named)["UploadId"]}
        parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]}]
        return lambda **condition: s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **condition)

    first = s3.put_object(**named, Body=b"first")["ETag"]
    complete = begin()
    for body in (b"first", b"second"):
        etag = s3.put_object(**named, Body=body)["ETag"]
        with refused(409, "ConditionalRequestConflict"):
            complete(IfMatch=etag)
    with refused(412, "PreconditionFailed"):
        complete(IfMatch=first)
    s3.delete_object(**named)
    with refused(404, "NoSuchKey"):
        complete(IfMatch=first)
    with refused(409, "ConditionalRequestConflict"):
        complete(IfNoneMatch="*")
    etag = begin()(IfNoneMatch="*")["ETag"]
    # Changing an object's tags is not a conflicting write.
    again = begin()
    s3.put_object_tagging(**named, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    again(IfMatch=etag)
    # Without a condition, nothing conflicts.
    complete()


def test_a_change_during_a_put_is_a_conflict(s3, raw, bucket, put):
    data = raw.prepare("PUT", f"/{bucket}/k", headers={"if-match": put[0], "expect": "100-continue"}, body=b"late")
    with raw.connect() as wire:
        wire.send(data[:-4])
        assert wire.reply().status == 100
        assert s3.put_object(Bucket=bucket, Key="k", Body=b"body")["ETag"] == put[0]
        wire.send(data[-4:])
        reply = wire.final()
    assert (reply.status, reply.code) == (409, "ConditionalRequestConflict")
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"body"


def test_a_missing_bucket_comes_before_a_condition(s3, refused):
    for call in (
        lambda: s3.put_object(Bucket="no-such-bucket", Key="k", Body=b"x", IfMatch='"x"'),
        lambda: s3.delete_object(Bucket="no-such-bucket", Key="k", IfMatch='"x"'),
        lambda: s3.complete_multipart_upload(
            Bucket="no-such-bucket",
            Key="k",
            UploadId="0" * 32,
            IfMatch='"x"',
            MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": "x"}]},
        ),
    ):
        with refused(404, "NoSuchBucket"):
            call()


@pytest.mark.slow
def test_one_of_a_hundred_racing_writers_wins_each_round(s3, servers, bucket):
    """The writers use all nodes: If-None-Match in the first round, then If-Match with the last winner's ETag."""
    condition, clients = {"if-none-match": "*"}, [RawClient(servers[number % len(servers)]) for number in range(100)]
    for number in range(10):
        wires, ends = [client.connect() for client in clients], []
        for writer, (client, wire) in enumerate(zip(clients, wires)):
            data = client.prepare("PUT", f"/{bucket}/k", headers=condition, body=b"%d of %d" % (writer, number))
            # Hold back the last byte, so that all requests complete together.
            wire.send(data[:-1])
            ends.append(data[-1:])
        for wire, end in zip(wires, ends):
            wire.send(end)
        replies = [wire.final() for wire in wires]
        for wire in wires:
            wire.close()
        (winner,) = [writer for writer, reply in enumerate(replies) if reply.status == 200]
        assert {reply.code for reply in replies if reply.status != 200} == {"PreconditionFailed"}
        assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"%d of %d" % (winner, number)
        condition = {"if-match": replies[winner].headers["etag"]}
