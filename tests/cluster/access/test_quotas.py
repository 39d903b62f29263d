"""What counts towards a quota, and the quotas of tenants and folders."""

import collections
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from support.clients.access import new_key, outcome, statement
from support.clients.history import moment, stamp
from support.clients.wire import RawClient, head_bytes
from support.nodes.lab import BUCKET, MIB, until

REFUSED = "QuotaExceeded"
COUNTS = ("objects", "bytes", "delete_markers", "uploads", "upload_bytes")


def enable_versioning(s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})


def tenant_key(node, name):
    return new_key(node, statement("*", f"{name}-*"))


def delete_long_keys(s3, bucket):
    """Deletes 1,000 long keys that never existed. Returns the codes of the errors."""
    keys = [{"Key": os.urandom(500).hex()} for _ in range(1000)]
    reply = s3.delete_objects(Bucket=bucket, Delete={"Objects": keys, "Quiet": True})
    return {error["Code"] for error in reply.get("Errors", [])}


def recount(s3, buckets, prefix=""):
    """Counts the contents of a folder or of some buckets through the S3 API."""
    counts = collections.Counter(dict.fromkeys(COUNTS, 0))
    for bucket in buckets:
        for page in s3.get_paginator("list_object_versions").paginate(Bucket=bucket, Prefix=prefix):
            sizes = [version["Size"] for version in page.get("Versions", [])]
            counts.update(objects=len(sizes), bytes=sum(sizes), delete_markers=len(page.get("DeleteMarkers", [])))

        for upload in s3.list_multipart_uploads(Bucket=bucket, Prefix=prefix).get("Uploads", []):
            parts = s3.list_parts(Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"]).get("Parts", [])
            counts.update(uploads=1, upload_bytes=sum(part["Size"] for part in parts))
    return dict(counts)


@pytest.mark.ci
@pytest.mark.parametrize("limit", [("--objects", "10"), ("--bytes", "100KiB")], ids=["objects", "bytes"])
def test_delete_markers_and_uploads_count_towards_a_quota_and_objects_can_still_be_deleted(lab, limit):
    """Regression: neither counted, so a key with a quota of 1 MiB filled the disk of the metadata."""
    node = lab.add()
    s3 = node.s3()
    enable_versioning(s3, BUCKET)
    s3.put_object(Bucket=BUCKET, Key="object", Body=b"x")
    node.does("quota", BUCKET, *limit)

    delete_long_keys(s3, BUCKET)
    assert delete_long_keys(s3, BUCKET) == {REFUSED}
    assert outcome(s3.create_multipart_upload, Bucket=BUCKET, Key="k" * 1000) == REFUSED
    assert outcome(s3.delete_object, Bucket=BUCKET, Key="object") == "ok"

    usage = node.report("quota", BUCKET)
    assert {name: usage[name] for name in COUNTS} == recount(s3, [BUCKET])
    assert usage["metadata_bytes"] < 1.2 * MIB


@pytest.mark.ci
def test_a_tenant_shares_one_quota_among_its_buckets_and_cannot_shed_it(lab):
    node = lab.add()
    alice = tenant_key(node, "alice").boto3()
    alice.create_bucket(Bucket="alice-a")
    alice.put_object(Bucket="alice-a", Key="earlier", Body=bytes(600))

    said = node.does("quota", "alice-*", "--bytes", "1000", "--buckets", "2")
    assert "600 B of 1000 B" in said and "1 of 2" in said
    assert [outcome(alice.create_bucket, Bucket=name) for name in ("alice-b", "alice-c")] == ["ok", REFUSED]
    assert [outcome(alice.put_object, Bucket="alice-b", Key="k", Body=bytes(n)) for n in (401, 400)] == [REFUSED, "ok"]
    node.s3().put_object(Bucket=BUCKET, Key="k", Body=bytes(5000))
    node.wait_for_metric("hamster_prefix_bytes", 1000, prefix="alice-*")
    assert node.metric("hamster_prefix_quota_used_ratio", prefix="alice-*") == 1

    # The upload is aborted with its bucket.
    alice.delete_object(Bucket="alice-b", Key="k")
    upload = alice.create_multipart_upload(Bucket="alice-b", Key="k")["UploadId"]
    alice.upload_part(Bucket="alice-b", Key="k", UploadId=upload, PartNumber=1, Body=bytes(400))
    alice.delete_bucket(Bucket="alice-b")
    node.restart()
    alice.create_bucket(Bucket="alice-c")
    assert [outcome(alice.put_object, Bucket="alice-c", Key="k", Body=bytes(n)) for n in (401, 400)] == [REFUSED, "ok"]

    node.does("quota", "alice-*", "--remove")
    assert outcome(alice.put_object, Bucket="alice-c", Key="more", Body=bytes(5000)) == "ok"
    assert node.report("quota")["prefixes"] == []


def test_a_full_history_does_not_prevent_a_legal_hold(lab):
    """Regression: a thief could fill the history, and so keep even root from changing a lock."""
    node = lab.add()
    s3 = node.s3()
    s3.create_bucket(Bucket="alice-a", ObjectLockEnabledForBucket=True)
    node.does("history", "alice-a", "--window", "1d")
    s3.put_object(Bucket="alice-a", Key="evidence")
    node.does("quota", "alice-*", "--history", "1")

    with pytest.raises(ClientError, match="QuotaExceeded.*Deleting objects does not help"):
        s3.put_object(Bucket="alice-a", Key="more")
    for status in ("ON", "OFF"):
        s3.put_object_legal_hold(Bucket="alice-a", Key="evidence", LegalHold={"Status": status})


@pytest.mark.ci
def test_a_folder_is_tracked_without_a_limit_and_mistakes_are_explained(lab):
    node = lab.add()
    s3, folder = node.s3(), f"{BUCKET}/alice/"
    for key in ("alice", "alice/", "alice/a/b", "alice2/a"):
        s3.put_object(Bucket=BUCKET, Key=key, Body=bytes(10))

    assert node.report("quota", folder)["bytes"] == 20
    s3.put_object(Bucket=BUCKET, Key="alice/c", Body=bytes(10))
    assert node.report("quota", folder)["bytes"] == 30
    assert folder in node.does("quota")
    said = node.does("quota", "misspelt/alice/")
    assert "no bucket misspelt" in said and "stays tracked until" in said
    node.does("quota", "misspelt/alice/", "--remove")

    node.does("quota", folder, "--objects", "3")
    source = {"Bucket": BUCKET, "Key": "alice"}
    copies = [outcome(s3.copy_object, Bucket=BUCKET, Key=key, CopySource=source) for key in ("alice/d", "bob/d")]
    assert copies == [REFUSED, "ok"]

    for words, advice in [
        ((f"{BUCKET}/alice",), "final slash"),
        ((f"{BUCKET}/*/",), "wildcard"),
        (("a*b*",), "one *"),
        (("Alice-*",), "lowercase"),
        ((f"{folder}a/",), f'overlaps "{folder}"'),
        ((folder, "--buckets", "1"), "only a tenant"),
        (("nobody-*", "--remove"), "is not tracked"),
    ]:
        assert advice in node.refuses("quota", *words)
    assert node.run_command("quota", BUCKET, "--buckets", "1")[0] == 2


@pytest.mark.ci
def test_the_history_of_a_folder_is_limited_and_no_such_quota_stops_a_rewind(lab):
    node = lab.add()
    s3, folder = node.s3(), f"{BUCKET}/alice/"
    s3.put_object(Bucket=BUCKET, Key="alice/a", Body=bytes(3000))
    node.does("history", BUCKET, "--window", "1h")
    second = moment()
    node.does("quota", folder, "--bytes", "2000")

    s3.delete_object(Bucket=BUCKET, Key="alice/a")
    assert node.report("quota", folder)["history_bytes"] > 3000
    assert [outcome(s3.put_object, Bucket=BUCKET, Key=key) for key in ("alice/b", "bob/b")] == [REFUSED, "ok"]
    node.does("quota", folder, "--history", "1MiB")
    assert outcome(s3.put_object, Bucket=BUCKET, Key="alice/b") == "ok"

    node.does("rewind", BUCKET, "--to", stamp(second), "--yes")
    assert node.report("quota", folder)["bytes"] == 3000


@pytest.mark.ci
def test_unfinished_uploads_cannot_take_more_space_than_their_quota(lab):
    """Regression: only the commit was checked, so each connection could keep 5 GiB on the drives."""
    node = lab.add()
    s3, client = node.s3(), RawClient(node.user)
    node.does("quota", f"{BUCKET}/a/", "--bytes", "100MiB")
    upload = s3.create_multipart_upload(Bucket=BUCKET, Key="a/k")["UploadId"]

    def begin(wire, mib, query=()):
        """Announces a body, and returns the first reply."""
        headers = {"content-length": str(mib * MIB), "expect": "100-continue"}
        wire.send(client.prepare("PUT", f"/{BUCKET}/a/k", query, headers))
        return wire.reply()

    part = [("partNumber", "1"), ("uploadId", upload)]
    with client.connect() as first:
        assert begin(first, 60).status == 100
        for mib, query, code in [(60, (), "SlowDown"), (60, part, "SlowDown"), (101, part, REFUSED)]:
            with client.connect() as wire:
                assert begin(wire, mib, query).code == code

    def is_admitted():
        with client.connect() as wire:
            return begin(wire, 100).status == 100

    until(is_admitted, what="the reservation to end with its request")

    # A form does not declare the length of its file.
    node.does("quota", f"{BUCKET}/a/", "--bytes", "2MiB")
    form = s3.generate_presigned_post(BUCKET, "a/form")
    fields = [f'name="{name}"\r\n\r\n{value}\r\n' for name, value in form["fields"].items()]
    start = "".join(f"--x\r\nContent-Disposition: form-data; {text}" for text in [*fields, 'name="file"\r\n\r\n'])
    headers = {"host": client.host, "content-type": "multipart/form-data; boundary=x", "content-length": str(100 * MIB)}
    with client.connect() as wire:
        wire.send(head_bytes("POST", f"/{BUCKET}", headers) + start.encode() + bytes(4 * MIB))
        assert wire.reply().code == REFUSED


@pytest.mark.ci
def test_a_file_declares_the_quotas_of_tenants_and_folders(lab, tmp_path):
    node, path = lab.add(), tmp_path / "teams.toml"
    path.write_text('[quotas."alice-*"]\nbytes = "1GiB"\nbuckets = 3\n\n[quotas."home/bob/"]\n')
    said = node.does("apply", path)
    assert "set the limit of buckets to 3" in said and "track the usage of home/bob/" in said
    assert node.report("quota", "alice-*")["quota_bytes"] == 1 << 30
    assert "nothing differs" in node.does("apply", path)

    path.write_text(node.does("apply", "--export"))
    assert node.report("apply", "--export")["quotas"].keys() == {"alice-*", "home/bob/"}
    assert "nothing differs" in node.does("apply", path)

    for mistake, advice in [('"a*"', "overlaps alice-*"), ('"home/carol"', "final slash")]:
        path.write_text(f'[quotas."alice-*"]\n[quotas."0-*"]\n[quotas.{mistake}]\n')
        assert advice in node.run_command("apply", path)[1]
    assert len(node.report("quota")["prefixes"]) == 2


def write_at_random(node, buckets, stop, done):
    """Makes all kinds of changes until `stop` is set. Any request may fail, because nodes are killed."""
    s3 = node.user.boto3(retries={"total_max_attempts": 1}, read_timeout=10)
    while not stop.is_set():
        folder = random.choice(["in/", "in/deep/", "in", "out/"])
        name = {"Bucket": random.choice(buckets), "Key": f"{folder}{random.randrange(8)}"}
        try:
            change_at_random(s3, name, {**name, "Key": "in/0"})
            done.append(name)
        except BotoCoreError, ClientError:
            stop.wait(0.05)


def change_at_random(s3, name, source):
    body = bytes(random.choice([0, 100, 300_000]))
    match random.randrange(8):
        case 0 | 1 | 2:
            s3.put_object(**name, Body=body)
        case 3:
            s3.delete_object(**name)
        case 4:
            s3.delete_object(**name, VersionId=s3.head_object(**name).get("VersionId", "null"))
        case 5:
            s3.copy_object(**name, CopySource=source)
        case 6:
            s3.put_object_tagging(**name, Tagging={"TagSet": [{"Key": "k", "Value": "v" * random.randrange(200)}]})
        case 7:
            upload = {**name, "UploadId": s3.create_multipart_upload(**name)["UploadId"]}
            etag = s3.upload_part(**upload, PartNumber=1, Body=body)["ETag"]
            if random.random() < 0.5:
                s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
            elif random.random() < 0.5:
                s3.abort_multipart_upload(**upload)


@pytest.mark.ci
def test_the_usage_of_a_tenant_and_a_folder_equals_a_recount_after_concurrent_writes_and_kills(lab):
    lab.cluster(3)
    first = lab.nodes[0]
    buckets = ["team-plain", "team-versioned"]
    for bucket in buckets:
        first.s3(6).create_bucket(Bucket=bucket)
    enable_versioning(first.s3(6), "team-versioned")
    first.does("history", "team-plain", "--window", "1h")
    expected = {"team-*": (buckets, ""), **{f"{bucket}/in/": ([bucket], "in/") for bucket in buckets}}

    stop, done = threading.Event(), []

    def let_write():
        goal = len(done) + 50
        until(lambda: len(done) >= goal, 90, what="further writes")

    with ThreadPoolExecutor(3) as pool:
        writers = [pool.submit(write_at_random, node, [*buckets, BUCKET], stop, done) for node in lab.nodes]
        try:
            # Each prefix is created and counted while the writes go on.
            for prefix, choose_victim in zip(expected, (lab.leader, lab.follower, lab.leader)):
                let_write()
                first.does("quota", prefix)
                victim = choose_victim()
                victim.kill()
                let_write()
                victim.start()
                lab.settle()
        finally:
            stop.set()
        for writer in writers:
            writer.result()

    for prefix, (its_buckets, folder) in expected.items():
        until(lambda prefix=prefix: first.report("quota", prefix)["is_counted"])
        tracked = first.report("quota", prefix)
        assert {name: tracked[name] for name in COUNTS} == recount(first.s3(6), its_buckets, folder), prefix
        assert tracked["objects"] > 0 and all(node.report("quota", prefix) == tracked for node in lab.nodes)

        # Only the cluster itself can recount the metadata and the history.
        first.does("quota", prefix, "--remove")
        assert first.report("quota", prefix) == tracked
