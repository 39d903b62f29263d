"""Clock skew and clock jumps must not end a retention early or leave wrong timestamps. Needs libfaketime."""

import datetime
import glob
import time

import pytest
from botocore.exceptions import ClientError

from support.clients.access import outcome
from support.clients.history import moment, stamp, view_of
from support.nodes.lab import BUCKET, start_together, until

LIBRARY = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
pytestmark = pytest.mark.skipif(not LIBRARY, reason="libfaketime is not installed")


def add(lab, folder):
    """Starts a node whose wall clock follows a file."""
    clock = folder / f"clock{len(lab.nodes)}"
    clock.write_text("+0\n")
    node = lab.add(
        extra_env={
            "LD_PRELOAD": LIBRARY[0],
            "FAKETIME_TIMESTAMP_FILE": str(clock),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }
    )
    node.clock = clock
    return node


def set_clock(node, offset):
    draft = node.clock.with_suffix(".new")
    draft.write_text(offset + "\n")
    draft.rename(node.clock)
    # libfaketime caches the file, and peers poll the clock.
    time.sleep(3)


def lock(s3, seconds):
    """Writes a version under a COMPLIANCE retention. Returns a function that tries to delete it."""
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=seconds)
    version = s3.put_object(
        Bucket="locked", Key="k", Body=b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=end
    )

    def delete():
        try:
            return s3.delete_object(Bucket="locked", Key="k", VersionId=version["VersionId"])
        except ClientError as error:
            assert error.response["Error"]["Code"] == "AccessDenied"
            return False

    return delete


@pytest.mark.parametrize("count, down", [(2, 0), (3, 0), (3, 1)])
def test_the_leaders_clock_alone_ends_no_retention(lab, tmp_path, count, down):
    nodes = [add(lab, tmp_path) for _ in range(count)]
    lab.settle()
    leader = lab.leader()
    followers = [node for node in nodes if node is not leader]
    s3 = followers[0].s3(6)
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    delete_long, delete_short = lock(s3, 86400), lock(s3, 5)
    if down:
        followers.pop().kill()
    set_clock(leader, "+3650d")
    followers[-1].fill("meanwhile", 1, 1)
    assert not delete_long()
    until(delete_short, what="the short retention to end")
    assert "clock is over 15 minutes" in followers[0].run_command("status")[1]
    if count > 2:
        until(lambda: lab.leader() is not leader, what="another leader")
        leader.wait_unready("clock")


def test_a_clock_that_was_ahead_leaves_no_trace(lab, tmp_path):
    nodes = [add(lab, tmp_path) for _ in range(3)]
    lab.settle()
    leader = lab.leader()
    follower = next(node for node in nodes if node is not leader)
    s3 = follower.s3(6)
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
    s3.put_object_lock_configuration(
        Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
    )
    set_clock(leader, "+3650d")
    follower.fill("meanwhile", 1, 1)
    set_clock(leader, "+0")
    for node in nodes:
        node.kill()
    start_together(nodes)
    s3.put_object(Bucket="locked", Key="k", Body=b"x")
    head = s3.head_object(Bucket="locked", Key="k")
    assert abs(head["ObjectLockRetainUntilDate"].timestamp() - time.time() - 86400) < 600
    for modified in (head["LastModified"], s3.head_object(Bucket=BUCKET, Key="meanwhile0")["LastModified"]):
        assert abs(modified.timestamp() - time.time()) < 600
    assert "clock jumped" in leader.log()
    lab.add()


def expiring(s3):
    """Gives the bucket `locked` rules of one day, an upload, and three versions of which the oldest has a legal
    hold."""
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    held = s3.put_object(Bucket="locked", Key="k", ObjectLockLegalHoldStatus="ON")["VersionId"]
    current = [s3.put_object(Bucket="locked", Key="k")["VersionId"] for _ in range(2)][-1]
    s3.create_multipart_upload(Bucket="locked", Key="k")
    rule = {
        "Status": "Enabled",
        "Filter": {},
        "Expiration": {"Days": 1},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 1},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1},
    }
    s3.put_bucket_lifecycle_configuration(Bucket="locked", LifecycleConfiguration={"Rules": [rule]})
    return [current, held]


def sign_at(monkeypatch, days):
    """Moves the clock by which boto3 signs."""
    there = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
    monkeypatch.setattr("botocore.crt.auth.get_current_datetime", lambda **_: there)


def counts(node):
    return node.report("quota", "locked")["objects"]


def test_lifecycle_needs_a_quorum_of_clocks_and_spares_locked_versions(lab, tmp_path, monkeypatch):
    for _ in range(3):
        add(lab, tmp_path)
    lab.settle()
    leader, follower = lab.leader(), lab.follower()
    remaining = expiring(follower.s3(6))
    lab.follower(follower).kill()
    set_clock(leader, "+3d")
    time.sleep(5)
    assert counts(follower) == 3
    set_clock(follower, "+3d")
    until(lambda: counts(follower) == 2, 60)
    sign_at(monkeypatch, 3)
    s3 = follower.s3(6)
    until(lambda: "Uploads" not in s3.list_multipart_uploads(Bucket="locked"))
    assert [version["VersionId"] for version in s3.list_object_versions(Bucket="locked")["Versions"]] == remaining
    assert outcome(s3.head_object, Bucket="locked", Key="k") == "404"


def test_a_single_node_pauses_lifecycle_when_its_clock_jumps(lab, tmp_path):
    node = add(lab, tmp_path)
    expiring(node.s3())
    time.sleep(3)
    set_clock(node, "+3650d")
    until(lambda: "--trust-clock" in str(node.checks()), 60)
    node.restart()
    until(lambda: "--trust-clock" in str(node.checks()), 60)
    assert counts(node) == 3
    node.does("tune", "--trust-clock")
    until(lambda: counts(node) == 2, 60)


def test_a_single_node_watches_its_clock_before_it_has_rules_and_after_it_was_trusted(lab, tmp_path, monkeypatch):
    def restart_at(offset):
        node.stop()
        set_clock(node, offset)
        node.start()
        time.sleep(2)

    def expire_after(days):
        rules = [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": days}}]
        node.s3().put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": rules})
        time.sleep(3)

    node = add(lab, tmp_path)
    node.fill("right", 1, 1)
    time.sleep(2)
    restart_at("-30d")
    sign_at(monkeypatch, -30)
    node.fill("behind", 1, 1)
    restart_at("+0")
    monkeypatch.undo()
    node.does("tune", "--trust-clock")
    expire_after(7)
    assert node.report("quota", BUCKET)["objects"] == 2
    node.s3().delete_bucket_lifecycle(Bucket=BUCKET)
    node.does("tune", "--trust-clock")
    restart_at("+20d")
    sign_at(monkeypatch, 20)
    expire_after(8)
    until(lambda: "--trust-clock" in str(node.checks()), 60)
    assert node.report("quota", BUCKET)["objects"] == 2


def test_a_clock_that_was_ahead_loses_no_history_and_serves_no_stale_view(lab, tmp_path):
    node = add(lab, tmp_path)
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    for offset in ("+600", "+0"):
        set_clock(node, offset)
        if offset == "+0":
            # Nothing has changed since the correction.
            assert "the clock was wrong" in node.does("rewind", BUCKET, "--to", stamp(moment()), "--dry-run")
        s3.put_object(Bucket=BUCKET, Key=offset)
    time.sleep(3)
    second = moment()
    s3.delete_object(Bucket=BUCKET, Key="+0")
    with pytest.raises(ClientError, match="no reliable view"):
        s3.list_objects_v2(Bucket=view_of(second))
    assert "The clock was wrong" in node.refuses("rewind", BUCKET, "--to", stamp(second), "--yes")
    until(lambda: "history_misdated" in node.checks())
    newest = node.report("history", BUCKET)["to_s"]
    assert "the clock was wrong" in node.does("rewind", BUCKET, "--to", stamp(newest), "--yes")
    assert s3.list_objects_v2(Bucket=BUCKET)["KeyCount"] == 2
