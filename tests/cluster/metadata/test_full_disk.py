"""A full disk under the data directory stops new objects, but not reads, deletes or restarts."""

import os
import shutil

import pytest
from botocore.exceptions import ClientError

from support.clients.access import new_key, outcome, policy, session, statement
from support.clients.generator import load
from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until
from support.nodes.server import temp_dir

pytestmark = pytest.mark.root


def add_on_own_disk(lab, **settings):
    point = disk.mounted(1200)
    node = lab.node(data_dir=point / "data", **settings)
    node.log_path = point.parent / "node.log"
    node.start()
    return node, point


def assert_refuses_new_objects(node):
    node.shows(lambda status: not status["data"]["accepts_writes"], 20)
    assert "writes_impossible" in node.checks()
    for size in (0, 1, 300_000):
        with pytest.raises(ClientError, match="InsufficientStorage"):
            node.s3().put_object(Bucket=BUCKET, Key="refused", Body=bytes(size))


def assert_reads_and_deletes(node, objects):
    node.check(objects)
    key, _ = objects.popitem()
    node.s3(6).delete_object(Bucket=BUCKET, Key=key)


@pytest.mark.parametrize("drives", [0, 1, 2])
def test_a_single_node_refuses_new_objects_and_restarts_without_a_free_byte(lab, drives):
    node, point = add_on_own_disk(lab, drives=drives)
    node.set_up()
    objects = node.fill("k", 10, 5000)
    ballast = disk.fill(point, 100 * MIB)
    assert_refuses_new_objects(node)
    assert_reads_and_deletes(node, objects)
    for end in (node.stop, node.kill):
        end()
        disk.take_last_bytes(point)
        node.start()
        assert_refuses_new_objects(node)
        assert_reads_and_deletes(node, objects)
    ballast.unlink()
    node.shows(lambda status: status["data"]["accepts_writes"])
    node.check(objects | node.fill("later", 3, 300_000))


def test_a_node_frees_its_spare_checkpoint_and_its_log_rather_than_refuse_new_objects(lab):
    """Regression: it freed them only once the log itself could not grow, long after it had begun to refuse objects."""
    point = disk.mounted(1200)
    node = lab.node(data_dir=point / "data", drives=0)
    node.log_path = point.parent / "node.log"
    node.drives.append(temp_dir("drive"))
    node.start()
    node.set_up()
    objects = node.fill("k", 10, 5000)

    def checkpoints():
        return sorted(node.data_dir.glob("raft/*.checkpoint"))

    for _ in range(2):
        load(node.user, "put", bucket=BUCKET, size=0, long_keys="true", keys=200_000, requests=200_000, connections=256)
        node.does("scrub")
    assert len(checkpoints()) == 2

    # Leave the log's own reserve and the room for a merge of the store, but not the room for a further checkpoint.
    store_bytes = sum(table.stat().st_size for table in node.data_dir.glob("meta/*/tables/*"))
    disk.fill(point, 128 * MIB + store_bytes + checkpoints()[-1].stat().st_size // 2)
    until(lambda: len(checkpoints()) == 1)
    node.shows(lambda status: status["data"]["accepts_writes"])
    objects |= node.fill("later", 3, 5000)

    # The remaining checkpoint and log can still rebuild the store.
    node.kill()
    shutil.rmtree(node.data_dir / "meta")
    node.start()
    node.check(objects)


def test_a_cluster_writes_round_one_full_member_and_refuses_when_most_are_full(lab):
    first = lab.add()
    second, second_point = add_on_own_disk(lab)
    third, third_point = add_on_own_disk(lab)
    lab.settle()
    objects = first.fill("k", 10, 300_000)
    disk.fill(third_point, 100 * MIB)
    until(lambda: "disk of the data directory is full" in first.checks().get("drive_full", ""))
    assert third.status()["data"]["accepts_writes"]
    objects |= third.fill("round", 3, 300_000)
    disk.fill(second_point, 100 * MIB)
    third.kill()
    disk.take_last_bytes(third_point)
    third.start()
    lab.settle()
    for node in lab.nodes:
        assert_refuses_new_objects(node)
        assert_reads_and_deletes(node, objects)


def test_the_metadata_is_full_when_most_voters_are_although_most_nodes_have_room(lab):
    points = [add_on_own_disk(lab, cores=1, drives=0)[1] for _ in range(3)]
    lab.nodes[0].set_up()
    lab.settle()
    roomy = [lab.add(cores=1, drives=0) for _ in range(4)]
    lab.settle()
    assert all(roomy[0].member(node)["role"] != "learner" for node in lab.nodes[:3])

    for point in points:
        disk.fill(point, 100 * MIB)
    until(lambda: outcome(roomy[0].boto3().create_multipart_upload, Bucket=BUCKET, Key="k") == "InsufficientStorage")


@pytest.mark.parametrize("count", [1, 3])
def test_deletes_that_outrun_the_purge_of_a_full_log_wait_for_it(lab, count):
    """Regression: they filled the last segment, so that the purge could not write its record, and the log hung for
    good."""
    points = [add_on_own_disk(lab)[1] for _ in range(count)]
    node = lab.nodes[0]
    node.set_up()
    lab.settle()
    objects = node.fill("k", 10, 5000)
    for point in points:
        disk.fill(point, 40 * MIB)
    report = load(node.user, "delete", bucket=BUCKET, connections=1, requests=4000, may_fail=True)
    assert report["requests"] >= 3990
    node.kill()
    node.start()
    lab.settle()
    assert_reads_and_deletes(node, objects)


def test_a_log_without_a_free_byte_draws_on_the_reserve_and_then_says_what_to_do(lab):
    """Regression: deletes stopped for good after 900 entries, and status advised deleting objects."""
    points = [add_on_own_disk(lab)[1] for _ in range(3)]
    node = lab.nodes[0]
    node.set_up()
    lab.settle()
    objects = node.fill("k", 10, 5000)
    for point in points:
        disk.take_last_bytes(point)
    report = load(node.user, "delete", bucket=BUCKET, connections=1, requests=2500, may_fail=True)
    assert report["requests"] >= 2490
    for member, point in zip(lab.nodes, points):
        os.truncate(member.data_dir / "reserve", 0)
        disk.take_last_bytes(point)
    with pytest.raises(ClientError, match="SlowDown"):
        for number in range(3000):
            node.s3().delete_object(Bucket=BUCKET, Key=f"absent{number}")
    until(lambda: "too full for the Raft log" in node.run_command("status")[1])
    node.check(objects)
    for point in points:
        (point / "ballast").unlink()
    until(lambda: "too full for the Raft log" not in node.run_command("status")[1])
    assert_reads_and_deletes(node, objects)


def test_a_full_member_catches_up_on_more_entries_than_its_log_can_hold(lab):
    """Regression: it purged its log only once it had started."""
    first = lab.add()
    lab.add()
    full, point = add_on_own_disk(lab)
    lab.settle()
    objects = first.fill("k", 10, 5000)
    assert full.stop() == 0
    disk.fill(point, 40 * MIB)
    keys = [{"Key": f"{number:01000}"} for number in range(1000)]
    for _ in range(7):
        first.s3(6).delete_objects(Bucket=BUCKET, Delete={"Objects": keys})
    full.start(120)
    assert_reads_and_deletes(full, objects)


@pytest.mark.parametrize("count", [1, 3])
def test_a_key_without_a_quota_that_fills_the_metadata_can_be_revoked_and_cleaned_up(lab, count):
    """Regression: a full disk still accepted delete markers, until not even `key revoke` could be committed."""
    points = [add_on_own_disk(lab)[1] for _ in range(count)]
    node = lab.nodes[0]
    node.set_up()
    lab.settle()
    root, thief = node.boto3(), new_key(node, statement("*", "*"))
    s3 = thief.boto3(retries={"total_max_attempts": 1})
    root.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    version = root.put_object(Bucket=BUCKET, Key="kept", Body=bytes(300_000))["VersionId"]
    upload = root.create_multipart_upload(Bucket=BUCKET, Key="k")["UploadId"]

    # In a cluster, the node that takes the requests has room, but the majority has none.
    for point in points[-2:]:
        disk.fill(point, 150 * MIB)

    def is_flood_refused():
        keys = [{"Key": os.urandom(500).hex()} for _ in range(1000)]
        reply = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": keys, "Quiet": True})
        return {error["Code"] for error in reply.get("Errors", [])} == {"InsufficientStorage"}

    until(is_flood_refused, 240)
    for point in points[-2:]:
        with (point / "more ballast").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(disk.free_bytes(point) - 70 * MIB, 1))
    node.shows(lambda status: not status["data"]["accepts_writes"], 20)

    deny = policy(statement("PutObject", f"{BUCKET}/*", effect="Deny", Principal="*"))
    kept = {"Bucket": BUCKET, "Key": "kept"}
    for call, arguments in [
        (s3.delete_object, kept),
        (s3.put_object, kept),
        (s3.create_multipart_upload, kept),
        (s3.copy_object, {"Bucket": BUCKET, "Key": "copy", "CopySource": kept}),
        (s3.put_object_tagging, {**kept, "Tagging": {"TagSet": [{"Key": "k", "Value": "v"}]}}),
        (s3.delete_object_tagging, kept),
        (s3.delete_bucket_cors, {"Bucket": BUCKET}),
        (s3.put_bucket_policy, {"Bucket": BUCKET, "Policy": deny}),
        (s3.create_bucket, {"Bucket": "another"}),
    ]:
        assert outcome(call, **arguments) == "InsufficientStorage", call
    narrow = policy(statement("DeleteObjectTagging", f"{BUCKET}/*"))
    assumed = node.boto3("sts").assume_role(RoleArn="arn:xxx:xxx:xxx:xxxx", RoleSessionName="guest", Policy=narrow)
    guest = session(node, assumed).boto3(retries={"total_max_attempts": 1})
    assert outcome(guest.delete_object_tagging, **kept) == "InsufficientStorage"
    assert "only deletions and revocations" in node.refuses("key", "create", "another", "--read", BUCKET)

    node.does("key", "disable", thief.key_name)
    node.does("key", "revoke", thief.key_name)
    node.does("quota", f"{BUCKET}/junk/", "--objects", "1")
    root.put_bucket_policy(Bucket=BUCKET, Policy=deny)
    root.abort_multipart_upload(Bucket=BUCKET, Key="k", UploadId=upload)
    root.delete_object(**kept, VersionId=version)
    for page in root.get_paginator("list_object_versions").paginate(Bucket=BUCKET):
        markers = [{"Key": it["Key"], "VersionId": it["VersionId"]} for it in page.get("DeleteMarkers", [])]
        if markers:
            assert "Errors" not in root.delete_objects(Bucket=BUCKET, Delete={"Objects": markers, "Quiet": True})
    root.delete_bucket(Bucket=BUCKET)

    for point in points[-2:]:
        (point / "ballast").unlink()
    until(lambda: outcome(root.create_bucket, Bucket=BUCKET) == "ok")
