"""Replication to a second Hamster cluster and to a real MinIO."""

import contextlib
import http.server
import json
import os
import re
import signal
import subprocess
import threading
import time

import pytest

from support.book import Page
from support.clients.access import caller, new_key, outcome, policy, statement
from support.clients.changes import Writers, caught_up, history, overflow, owner, root, versioned
from support.clients.generator import relay
from support.clients.replication import (
    BOX,
    add_target,
    connect,
    contents,
    current,
    current_keys,
    guide_policy,
    in_days,
    key_flags,
    replica_key,
    replicate,
    status_of,
    verify,
)
from support.clients.traffic import DataSet
from support.nodes.lab import KIB, MIB, start_together, until
from support.nodes.server import binary
from support.services.minio import mc, needs_mc
from support.terminal import Terminal, field


@pytest.mark.ci
def test_a_rule_is_read_back_as_it_was_written(lab, remote):
    """Regression: elements without an effect were dropped and defaults were added, so Terraform always saw a change."""
    node = lab.add()
    connect(node, remote.add())
    s3 = root(node)

    replica = {"Bucket": f"arn:aws:s3:::{BOX}"}
    metrics = {"Status": "Enabled", "EventThreshold": {"Minutes": 15}}
    for elements in (
        {"Filter": {}},
        {"Filter": {"And": {"Prefix": "a/"}}, "ExistingObjectReplication": {"Status": "Enabled"}},
        {"Prefix": "", "DeleteMarkerReplication": {"Status": "Enabled"}},
        {"Prefix": "a/", "Destination": {**replica, "Account": "b", "StorageClass": "STANDARD", "Metrics": metrics}},
    ):
        configuration = {"Role": "b", "Rules": [{"ID": "r", "Status": "Enabled", "Destination": replica, **elements}]}
        s3.put_bucket_replication(Bucket=BOX, ReplicationConfiguration=configuration)
        assert s3.get_bucket_replication(Bucket=BOX)["ReplicationConfiguration"] == configuration


@pytest.mark.ci
def test_a_hamster_gets_the_existing_versions_and_then_each_change_exactly(lab, remote):
    lab.cluster(3)
    node, site = lab.follower(), remote.add()
    data, bucket = DataSet(node), DataSet.BUCKET
    data.add(node, "before")
    source, replica = node.s3(6), site.s3(6)
    add_target(node, replica_key(site, bucket))
    with pytest.raises(Exception, match="create the bucket"):
        replicate(node, bucket)
    replica.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    replicate(node, bucket)
    data.add(node, "after ü+%")
    at = {"Bucket": bucket, "Key": "before/size-1"}
    source.put_object(
        **at,
        Body=b"{}",
        ContentType="application/json",
        CacheControl="no-store",
        Metadata={"a": "b"},
        Tagging="x=1&y=%C3%BC",
    )
    caught_up(node)
    assert contents(replica, bucket) == contents(source, bucket)
    assert (source.head_object(**at)["ReplicationStatus"], replica.head_object(**at)["ReplicationStatus"]) == (
        "COMPLETED",
        "REPLICA",
    )

    source.put_object_tagging(**at, Tagging={"TagSet": [{"Key": "z", "Value": "2"}]})
    source.put_object_retention(**at, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": in_days(2)})
    source.put_object_legal_hold(**at, LegalHold={"Status": "ON"})
    caught_up(node)
    assert contents(replica, bucket) == contents(source, bucket)
    source.delete_object_tagging(**at)
    caught_up(node)
    assert replica.get_object_tagging(**at)["TagSet"] == []
    result = verify(node, bucket)
    assert (result["compared"], result["repaired"], result["failed"], result["surplus"]) == (
        len(history(source, bucket)),
        0,
        0,
        0,
    )
    node.shows(lambda status: status["health"]["status"] == "OK")
    assert f"b/{bucket}" in node.screen()
    assert node.metric("hamster_rule_lag_seconds", kind="replication", bucket=bucket, rule="all") == 0


def test_whoever_takes_over_the_source_cannot_destroy_the_replica_unless_the_rule_asks(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site, "s3:DeleteObjectVersion", ObjectLockEnabledForBucket=True)
    replicate(node, prefix="in/", markers="Disabled")
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": in_days(2), "ObjectLockLegalHoldStatus": "ON"}
    locked = {
        "Bucket": BOX,
        "Key": "in/locked",
        "VersionId": source.put_object(Bucket=BOX, Key="in/locked", **lock)["VersionId"],
    }
    plain = source.put_object(Bucket=BOX, Key="in/plain", Body=b"precious")["VersionId"]
    source.put_object(Bucket=BOX, Key="out")
    caught_up(node)
    before = contents(replica)
    assert len(before) == 2 and status_of(source, "out") is None
    source.put_object_legal_hold(**locked, LegalHold={"Status": "OFF"})
    source.put_object_retention(
        **locked, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": in_days(1)}, BypassGovernanceRetention=True
    )
    caught_up(node)
    source.delete_object(Bucket=BOX, Key="in/locked")
    source.delete_object(Bucket=BOX, Key="in/plain", VersionId=plain)
    assert (
        outcome(replica_key(site).boto3().put_object_legal_hold, **locked, LegalHold={"Status": "OFF"})
        == "AccessDenied"
    )
    assert outcome(source.delete_bucket_replication, Bucket=BOX) == "AccessDenied"
    assert (
        outcome(source.put_bucket_versioning, Bucket=BOX, VersioningConfiguration={"Status": "Suspended"})
        == "InvalidBucketState"
    )
    result = verify(node)
    assert (result["repaired"], result["surplus_keys"]) == (0, ["in/plain"]) and contents(replica) == before

    node.does(
        "target", "update", "b", *key_flags(replica_key(site, BOX, "s3:DeleteObjectVersion", "s3:PutObjectLegalHold"))
    )
    replicate(node, name="all+delete-versions", prefix="in/")
    doomed = source.put_object(Bucket=BOX, Key="in/doomed")["VersionId"]
    caught_up(node)
    assert ("in/doomed", doomed) in history(replica, BOX)
    source.delete_object(Bucket=BOX, Key="in/doomed", VersionId=doomed)
    caught_up(node)
    assert set(history(replica, BOX)) == {name for name in history(source, BOX) if name[0] != "out"} | {
        ("in/plain", plain)
    }


def test_a_hamster_converges_while_nodes_of_both_sites_are_killed(lab, remote):
    node, site = lab.cluster(3)[0], remote.add()
    source, replica = connect(node, site)
    with Writers(lab, BOX, sizes=[0, 100, 5000, 200_000] * 8 + [5 * MIB]).running() as writers:
        writers.progress()
        replicate(node)
        writers.survive(site.kill, site.start, lambda: len(history(replica, BOX)))
    caught_up(node, 180)
    assert contents(replica) == contents(source) and set(writers.acknowledged) <= set(history(replica, BOX))
    node.shows(lambda status: status["health"]["status"] == "OK")


def test_minio_converges_while_nodes_and_minio_are_killed(lab, minio):
    node = lab.cluster(3)[0]
    source, replica = node.s3(6), minio.boto3()
    for s3 in (source, replica):
        versioned(s3, BOX)
    add_target(node, minio)

    def restart():
        minio.process = subprocess.Popen(minio.process.args, env=minio.settings)

    with Writers(lab, BOX, sizes=[0, 100, 5000, 200_000] * 8 + [5 * MIB]).running() as writers:
        writers.progress()
        replicate(node)
        writers.survive(minio.kill, restart, lambda: len(history(replica, BOX)))
    caught_up(node, 180)
    assert current(replica) == current(source)
    copies = {
        (key, replica.head_object(Bucket=BOX, Key=key, VersionId=version)["Metadata"]["hamster-version-id"]): facts[
            "ETag"
        ]
        for (key, version), facts in history(replica, BOX).items()
        if facts["ETag"]
    }
    assert copies == {name: facts["ETag"] for name, facts in history(source, BOX).items() if facts["ETag"]}
    result = verify(node)
    assert (result["repaired"], result["failed"], result["surplus"]) == (0, 0, 0)


@needs_mc
@pytest.mark.parametrize("settings", [{"ObjectLockEnabledForBucket": True}, {}], ids=["locked", "unversioned"])
def test_minio_gets_every_kind_of_object_with_the_guides_policy_and_verify_repairs_it(lab, minio, tmp_path, settings):
    node, replica = lab.add(), minio.boto3()
    source, bucket = node.s3(6), DataSet.BUCKET
    if settings:
        DataSet(node).add(node, "ü +%")
    else:
        versioned(source, bucket)
        for key in ("hidden", "twice", "twice"):
            source.put_object(Bucket=bucket, Key=key, Body=os.urandom(9))
        source.delete_object(Bucket=bucket, Key="hidden")
    replica.create_bucket(Bucket=bucket, **settings)
    policy = guide_policy(bucket, "s3:GetBucketVersioning", "s3:GetBucketObjectLockConfiguration")
    policy["Statement"][0]["Action"] = [
        action for action in policy["Statement"][0]["Action"] if "Replicate" not in action
    ]
    (tmp_path / "policy.json").write_text(json.dumps(policy))
    mc(
        minio,
        tmp_path,
        "admin",
        "accesskey",
        "create",
        "store",
        "--access-key",
        "replicator",
        "--secret-key",
        "its-own-secret",
        "--policy",
        "policy.json",
    )
    add_target(node, caller(minio, "replicator", "its-own-secret"))
    if not settings:
        with pytest.raises(Exception, match="would destroy the copy"):
            replicate(node, bucket)
    replicate(node, bucket, name="all" if settings else "all+delete-versions")
    at = {"Bucket": bucket, "Key": "tagged"}
    source.put_object(**at, Body=b"x", Tagging="a=1", ContentType="text/x")
    caught_up(node)
    source.put_object_tagging(**at, Tagging={"TagSet": [{"Key": "b", "Value": "2"}]})
    caught_up(node)
    assert current(replica, bucket) == current(source, bucket)
    assert (
        replica.get_object_tagging(**at)["TagSet"] == [{"Key": "b", "Value": "2"}]
        and replica.head_object(**at)["ContentType"] == "text/x"
    )
    if settings:
        assert replica.head_object(Bucket=bucket, Key="ü +%/retained")["ObjectLockMode"] == "COMPLIANCE"
        assert replica.head_object(Bucket=bucket, Key="ü +%/held")["ObjectLockLegalHoldStatus"] == "ON"
        assert sorted(str(facts["ETag"]) for facts in history(replica, bucket).values()) == sorted(
            str(facts["ETag"]) for facts in history(source, bucket).values()
        )
    replica.delete_object(**at, VersionId=replica.head_object(**at).get("VersionId", "null"))
    replica.put_object(Bucket=bucket, Key="stranger")
    result = verify(node, bucket)
    assert (result["repaired"], result["failed"], result["surplus_keys"]) == (1, 0, ["stranger"])
    assert replica.get_object(**at)["Body"].read() == b"x"


def test_a_version_that_cannot_be_copied_is_reported_blocks_nothing_and_is_kept_from_lifecycle(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{BOX}/bad"}
    root(site).put_bucket_policy(Bucket=BOX, Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    replicate(node)
    for key in ("a", "bad", "z"):
        source.put_object(Bucket=BOX, Key=key, Body=b"x")
    until(lambda: [status_of(source, key) for key in ("a", "bad", "z")] == ["COMPLETED", "FAILED", "COMPLETED"])
    until(lambda: "AccessDenied" in node.checks().get("replication_failed", ""))
    assert '"bad"' in node.does("replication", "status", BOX) and node.metric("hamster_rule_failed_versions") == 1
    assert "1 version could not be repaired" in node.refuses("replication", "verify", BOX)
    expiry = {"Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
    source.put_bucket_lifecycle_configuration(Bucket=BOX, LifecycleConfiguration={"Rules": [expiry]})
    until(lambda: set(current_keys(source)) == {"bad"})
    root(site).delete_bucket_policy(Bucket=BOX)
    caught_up(node)
    assert [facts["Size"] for (key, _), facts in history(replica, BOX).items() if key == "bad" and facts["ETag"]] == [1]
    node.shows(lambda status: status["health"]["status"] == "OK")


def test_an_outage_beyond_the_logs_bound_ends_with_a_listing(lab, remote):
    node, site = lab.cluster(3)[1], remote.add()
    source, replica = connect(node, site, "s3:DeleteObjectVersion")
    node.does("tune", "--change-log-limit", "1000")
    replicate(node, name="all+delete-versions")
    doomed = source.put_object(Bucket=BOX, Key="doomed")["VersionId"]
    caught_up(node)
    site.kill()
    source.delete_object(Bucket=BOX, Key="doomed", VersionId=doomed)
    source.put_object(Bucket=BOX, Key="dropped from the log", Body=b"x")
    assert status_of(source, "dropped from the log") == "PENDING"
    until(lambda: "target_failing" in node.checks())
    overflow(source, BOX)
    until(lambda: "changes_missed" in node.checks())
    # The owner has read the first events, and would still handle them.
    for member in lab.nodes:
        member.kill()
    start_together(lab.nodes)
    assert status_of(source, "dropped from the log") == "PENDING" and node.metric("hamster_rule_lag_seconds") > 2
    site.start()
    caught_up(node, 180)
    copied = history(replica, BOX)
    assert copied.pop(("doomed", doomed)) and copied == history(source, BOX)
    assert "on this cluster: run `hamster target acknowledge b`" in node.refuses("replication", "wait", BOX)
    assert "missed deletions" in node.checks()["changes_missed"] and verify(node)["surplus_keys"] == ["doomed"]


@pytest.mark.parametrize("recovered", ["source", "replica"])
def test_after_a_recovery_from_a_backup_the_replica_has_everything(lab, remote, recovered):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site, "s3:DeleteObjectVersion")
    replicate(node, name="all+delete-versions")
    source.put_object(Bucket=BOX, Key="old", Body=b"old")
    caught_up(node)
    victim = {"source": node, "replica": site}[recovered]
    victim.does("backup", backup := victim.data_dir.with_name("backup"))
    source.put_object(Bucket=BOX, Key="after the backup", Body=b"x")
    caught_up(node)
    victim.kill()
    victim.does("recover", "--force", "--from", backup, "--discard-log")
    victim.start()
    source.put_object(Bucket=BOX, Key="new", Body=b"new")
    until(lambda: current_keys(replica) == ["after the backup", "new", "old"], 90)
    if recovered == "source":
        until(lambda: "recovered" in node.checks().get("changes_missed", ""))
        assert verify(node)["surplus_keys"] == ["after the backup"]


def test_loops_and_unfit_replicas_are_refused(lab, remote):
    node, site = lab.add(), remote.add()
    connect(node, site)
    add_target(site, node, name="a")
    add_target(node, node, name="self")
    versioned(root(node), "third")
    versioned(root(node), "locked", ObjectLockEnabledForBucket=True)

    def refusal(*words, **more):
        with pytest.raises(Exception, match="InvalidRequest") as error:
            replicate(*words, **more)
        return str(error.value)

    assert "itself" in refusal(node, target="self")
    assert "versioning" in refusal(node, replica="lab", target="self")
    assert "Object Lock" in refusal(node, "locked", BOX)
    replicate(node)
    replicate(site, replica="third", target="a")
    root(node).put_object(Bucket=BOX, Key="travels")
    until(lambda: history(root(node), "third") == history(root(node), BOX))
    # The first bucket learns of the third with its next probe.
    node.restart()
    caught_up(node)
    time.sleep(2)
    assert "loop" in refusal(site, target="a") and "loop" in refusal(node, "third", BOX, "self")


def test_bandwidth_is_limited_and_a_large_copy_holds_up_no_small_one(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    node.does("target", "update", "b", "--bandwidth", "256KiB")
    replicate(node)
    caught_up(node)
    began = time.monotonic()
    source.put_object(Bucket=BOX, Key="timed", Body=os.urandom(MIB))
    until(lambda: current_keys(replica))
    assert time.monotonic() - began > 3
    source.put_object(Bucket=BOX, Key="large", Body=os.urandom(64 * MIB))
    source.put_object(Bucket=BOX, Key="small", Body=os.urandom(KIB))
    until(lambda: status_of(source, "small") == "COMPLETED")
    assert status_of(source, "large") == "PENDING"
    node.does("target", "update", "b", "--bandwidth", "none")
    caught_up(node)
    assert contents(replica) == contents(source)


def scan_of(node, holds, what):
    """Waits until the only rule reports a scan for which `holds(rule, scan)`. Returns the scan."""

    def find():
        (rule,) = node.report("replication", "status")["rules"]
        scan = rule["replication"].get("scan")
        return scan and holds(rule, scan) and scan

    return until(find, 90, what)


def test_the_first_copy_shows_its_totals_and_an_eta_through_an_outage_and_a_change_of_owner(lab, remote):
    for _ in range(3):
        lab.add()
    lab.settle()
    node, site = lab.nodes[0], remote.add()
    source, replica = connect(node, site)
    size, count, bandwidth = 256 * KIB, 200, 256 * KIB
    for number in range(count):
        source.put_object(Bucket=BOX, Key=f"in/{number // 2:03}", Body=os.urandom(size if number >= 20 else 0))
    source.delete_object(Bucket=BOX, Key="in/000")
    source.put_object(Bucket=BOX, Key="outside", Body=os.urandom(MIB))
    totals = (count + 1, (count - 20) * size)
    node.does("target", "update", "b", "--bandwidth", "256KiB")
    replicate(node, prefix="in/")

    def check(scan):
        assert (scan["total_versions"], scan["total_bytes"]) == totals
        assert scan["done_versions"] <= len(history(replica, BOX))

    # The empty versions come first, and must not make the rest look quick.
    scan = scan_of(node, lambda _, scan: scan["done_versions"] >= 20 and scan["eta_seconds"], "an ETA")
    check(scan)
    assert scan["eta_seconds"] > (scan["total_bytes"] - scan["done_bytes"]) / bandwidth / 2
    source.put_object(Bucket=BOX, Key="in/later")
    line = r"photos/in/ -> b/photos: scanned \d+ of 201 versions \(.* of 45.0 MiB\), about .* left"
    assert re.search(line, node.does("replication", "status"))

    first = owner(lab)
    first.kill()
    node = lab.running()[0]
    before = scan_of(node, lambda *_: True, "the saved figures")
    check(before)
    check(scan_of(node, lambda _, scan: scan["done_versions"] > before["done_versions"], "the next owner's progress"))

    site.kill()
    scan = scan_of(node, lambda rule, _: rule["state"] == "failing", "the outage")
    assert scan["eta_seconds"] is None
    site.start()
    check(scan)
    check(scan_of(node, lambda _, scan: scan["eta_seconds"], "an ETA after the outage"))

    command = [binary(), "replication", "wait", BOX, "--data-dir", node.data_dir]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as waiting:
        try:
            assert "of 201 versions" in waiting.stdout.readline()
        finally:
            node.does("target", "update", "b", "--bandwidth", "none")
        output = waiting.communicate(timeout=120)[0]
    assert waiting.returncode == 0, output
    assert caught_up(node)[0]["replication"]["scan"] is None


def test_a_frozen_replica_is_reported_and_the_source_still_stops(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    replicate(node)
    caught_up(node)
    site.process.send_signal(signal.SIGSTOP)
    try:
        source.put_object(Bucket=BOX, Key="key", Body=os.urandom(8 * MIB))
        until(lambda: "target_failing" in node.checks(), 90)
        node.restart()
    finally:
        site.process.send_signal(signal.SIGCONT)
    caught_up(node)
    assert contents(replica) == contents(source)


class Operator:
    """Runs the blocks of the guide, each at the site that its first line names."""

    def __init__(self, page, folder, **sites):
        self.page = page
        self.folder = folder
        self.sites = sites
        self.key_ids = {}
        for name, heading in (("replica.json", "Prepare site B"), ("to-site-b.json", "Start replicating")):
            (folder / name).write_text(page.blocks(heading, "json")[0].text)

    def run(self, block, repeat=False):
        name = block.place.removeprefix("site ")
        with Terminal.at(self.sites[name], self.page, self.folder) as terminal:
            terminal.replacements = {
                f"https://{site.lower()}.example.com": node.endpoint for site, node in self.sites.items()
            }
            for letter, key_id in self.key_ids.items():
                terminal.run(f"{letter}_KEY_ID={key_id}")
            said = terminal.repeat(block) if repeat else terminal.run(block)
        if "key create" in block.text:
            self.key_ids[name] = field(said, "access key id")
            (self.folder / f"{name.lower()}.secret").write_text(field(said, "secret access key") + "\n")


@pytest.fixture
def guide():
    with Page("how-to/replication.md") as page:
        yield page


@pytest.mark.parametrize("site_a", ["returns", "is rebuilt"])
def test_failover_and_failback_work_as_the_guide_says(lab, remote, guide, tmp_path, site_a):
    (prepare,) = guide.blocks("Prepare site B")
    target, rule, limit = guide.blocks("Start replicating")
    status, verify = guide.blocks("Check that it works")
    (move,) = guide.blocks("Fail over to site B")
    drain, key, reverse, compare, finish, restore = guide.blocks("Fail back to site A")
    first, second = lab.cluster(3)[1], remote.cluster(3)[1]
    operator = Operator(guide, tmp_path, A=first, B=second)
    first.s3().create_bucket(Bucket=BOX)
    first.s3().put_object(Bucket=BOX, Key="key 0", Body=b"a null version")
    for block in (prepare, target, rule, limit):
        operator.run(block)
    operator.run(status, repeat=True)
    with Writers(lab, BOX).running() as at_first:
        at_first.progress()
        operator.run(verify)
        at_first.progress()
        for node in lab.nodes:
            node.kill()
    with Writers(remote, BOX).running() as at_second:
        at_second.progress()
        changed = {"Bucket": BOX, "Key": "key 0", "VersionId": "null"}
        second.s3(6).put_object_tagging(**changed, Tagging={"TagSet": [{"Key": "set at", "Value": "B"}]})
        if site_a == "returns":
            start_together(lab.nodes)
            operator.run(drain)
        else:
            lab.close()
            lab.nodes.clear()
            first = operator.sites["A"] = lab.add()
            versioned(root(first), BOX)
        operator.run(key)
        operator.run(reverse)
        at_second.progress()
        operator.run(compare)
        at_second.progress()
    rollback = second.s3(6).put_object(Bucket=BOX, Key="key 0", Body=b"a mistake")["VersionId"]
    caught_up(second)
    second.s3(6).delete_object(Bucket=BOX, Key="key 0", VersionId=rollback)
    operator.run(finish)
    if site_a == "is rebuilt":
        operator.run(target)
    operator.run(restore)
    restored = contents(first.s3(6))
    assert restored == contents(second.s3(6)) and restored["key 0", "null"]["Tags"] == [{"Key": "set at", "Value": "B"}]
    assert set(at_second.acknowledged + (at_first.acknowledged if site_a == "returns" else [])) <= set(restored)
    first.s3(6).put_object(Bucket=BOX, Key="home again")
    operator.run(move)
    assert history(second.s3(6), BOX) == history(first.s3(6), BOX)


def test_only_a_key_that_is_named_a_replicator_writes_history_and_never_that_of_the_future(lab):
    node = lab.add()
    versioned(root(node), BOX)

    def delete(user, seconds_ahead=None, **version):
        s3, time_ms = user.boto3(), int((time.time() + (seconds_ahead or 0)) * 1000)
        value = "marker" if seconds_ahead is None else f"modified={time_ms}&id={time_ms:012x}{os.urandom(10).hex()}"
        s3.meta.events.register(
            "before-sign.s3", lambda request, **_: request.headers.add_header("x-amz-hamster-replica", value)
        )
        return outcome(s3.delete_object, Bucket=BOX, Key="key", **version)

    replicator = replica_key(node)
    assert [delete(node.user, 0), delete(replicator, 3600), delete(replicator, 0)] == [
        "AccessDenied",
        "InvalidArgument",
        "ok",
    ]
    [(_, marker)] = history(root(node), BOX)
    version = root(node).put_object(Bucket=BOX, Key="key")["VersionId"]
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObjectVersion", "Resource": f"arn:aws:s3:::{BOX}/*"}
    root(node).put_bucket_policy(Bucket=BOX, Policy=policy(deny))
    assert delete(replicator, VersionId=marker) == "AccessDenied"
    root(node).delete_bucket_policy(Bucket=BOX)
    assert delete(new_key(node, statement("* ReplicateObject", f"{BOX}/*")), 0) == "AccessDenied"
    assert [delete(replicator, VersionId=name) for name in (version, "null", marker)] == [
        "AccessDenied",
        "AccessDenied",
        "ok",
    ]
    assert list(history(root(node), BOX)) == [("key", version)]


def test_a_restored_object_reappears_a_purged_one_does_not_and_verify_names_a_rollback(either):
    node, source, replica = either
    replicate(node)
    versions = {
        key: source.put_object(Bucket=BOX, Key=key, Body=b"1")["VersionId"]
        for key in ("restored", "purged", "rolled back")
    }
    markers = {key: source.delete_object(Bucket=BOX, Key=key)["VersionId"] for key in ("restored", "purged")}
    newer = source.put_object(Bucket=BOX, Key="rolled back", Body=b"2")["VersionId"]
    caught_up(node)
    again = source.delete_object(Bucket=BOX, Key="purged")["VersionId"]
    for key, version in [("purged", versions["purged"]), *markers.items(), ("purged", again), ("rolled back", newer)]:
        source.delete_object(Bucket=BOX, Key=key, VersionId=version)
    caught_up(node)
    assert current_keys(replica) == ["restored", "rolled back"]
    assert 'current version, or none. These keys were left unchanged: "rolled back"' in node.refuses(
        "replication", "verify", BOX
    )


def test_nothing_buries_what_was_written_at_the_replica_after_a_failover(either):
    node, source, replica = either
    replicate(node)
    for body in (b"1", b"2"):
        source.put_object(Bucket=BOX, Key="key", Body=body)
    source.delete_object(Bucket=BOX, Key="key")
    source.put_object(Bucket=BOX, Key="key", Body=b"3")
    caught_up(node)
    time.sleep(1.1)
    replica.put_object(Bucket=BOX, Key="key", Body=b"after the failover")
    source.put_object_tagging(Bucket=BOX, Key="key", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    caught_up(node)
    result = node.report("replication", "verify", BOX, "--allow-differing")["rules"][0]["replication"]["verification"]
    assert (result["repaired"], result["differing_keys"]) == (0, ["key"])
    assert replica.get_object(Bucket=BOX, Key="key")["Body"].read() == b"after the failover"


def test_verify_covers_the_changes_before_it_even_if_another_verification_is_running(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    node.does("target", "update", "b", "--bandwidth", "1MiB")
    replicate(node)
    caught_up(node)
    source.put_object(Bucket=BOX, Key="z", Body=os.urandom(4 * MIB))
    node.does("replication", "verify", BOX, "--no-wait")
    time.sleep(2)
    source.put_object(Bucket=BOX, Key="a", Body=os.urandom(6 * MIB))
    source.put_object_tagging(Bucket=BOX, Key="z", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    verify(node)
    assert contents(replica) == contents(source)


def test_a_retention_that_the_copy_cannot_get_and_a_deletion_that_an_edit_drops_are_reported(lab, remote):
    node, site = lab.add(), remote.add()
    source, _ = connect(
        node, site, "s3:DeleteObjectVersion", "s3:BypassGovernanceRetention", ObjectLockEnabledForBucket=True
    )
    replicate(node, name="all+delete-versions")
    at = {"Bucket": BOX, "Key": "key"}
    source.put_object(**at, ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=in_days(100))
    doomed = source.put_object(Bucket=BOX, Key="key 2")["VersionId"]
    caught_up(node)
    source.put_object_retention(
        **at, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": in_days(90)}, BypassGovernanceRetention=True
    )
    until(lambda: "stricter mode" in node.checks().get("replication_failed", ""))
    source.put_object_retention(**at, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": in_days(101)})
    caught_up(node)
    site.kill()
    source.delete_object(Bucket=BOX, Key="key 2", VersionId=doomed)
    replicate(node, name="all+delete-versions", prefix="key")
    until(lambda: "rule was changed" in node.checks().get("changes_missed", ""))


def test_a_page_that_answers_everything_with_200_is_no_replica(lab, remote):
    node, site = lab.add(), remote.add()
    source, _ = connect(node, site)
    replicate(node)
    caught_up(node)
    site.kill()

    class Maintenance(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            self.send_response(200)
            self.end_headers()

        do_HEAD = do_PUT = do_DELETE = do_GET

    def listen():
        # The kernel closes the sockets of a killed process's ring a little later.
        with contextlib.suppress(OSError):
            return http.server.ThreadingHTTPServer((site.host, site.s3_port), Maintenance)

    with until(listen) as page:
        threading.Thread(target=page.serve_forever, daemon=True).start()
        source.put_object(Bucket=BOX, Key="key", Body=b"x")
        source.delete_object(Bucket=BOX, Key="marker")
        until(lambda: "not that of an S3 server" in node.checks().get("target_failing", ""))
        assert status_of(source, "key") == "PENDING" and node.status()["rules"][0]["done"] == 0
        page.shutdown()


def test_minio_fails_visibly_for_a_key_that_it_would_confuse_and_while_its_versioning_is_suspended(lab, minio):
    node, replica = lab.add(), minio.boto3()
    source = node.s3(6)
    for s3 in (source, replica):
        versioned(s3, BOX)
    add_target(node, minio)
    replicate(node)
    for key in ("key", "/key"):
        source.put_object(Bucket=BOX, Key=key, Body=key)
    until(lambda: [status_of(source, key) for key in ("key", "/key")] == ["COMPLETED", "FAILED"])
    assert replica.get_object(Bucket=BOX, Key="key")["Body"].read() == b"key"
    assert "cannot be copied" in node.refuses("replication", "wait", BOX)
    replica.put_bucket_versioning(Bucket=BOX, VersioningConfiguration={"Status": "Suspended"})
    source.put_object(Bucket=BOX, Key="later")
    until(lambda: "suspended" in node.checks().get("target_failing", ""))
    assert status_of(source, "later") != "COMPLETED"


def test_verify_ends_although_new_keys_keep_arriving(lab, remote):
    node, site = lab.add(), remote.add()
    source, _ = connect(node, site)
    node.does(
        "target", "update", "b", "--s3", f"http://{site.host}:{relay(site.host, site.s3_port, 100)}", *key_flags(site)
    )
    replicate(node)
    verification = None
    for number in range(3000):
        source.put_object(Bucket=BOX, Key=f"log/{number:04}")
        if number == 30:
            verification = subprocess.Popen([binary(), "replication", "verify", BOX, "--data-dir", node.data_dir])
        if verification and verification.poll() is not None:
            break
        time.sleep(0.02)
    verification.kill()
    assert verification.wait() == 0


def test_verify_compares_an_object_whose_tags_change_before_it_gets_there(lab, remote):
    """Regression: the change took the version out of the verification, which then missed that the replica shows another
    one."""
    node, site = lab.add(), remote.add()
    source, _ = connect(node, site)
    replicate(node)
    # The verification reads the keys in pages, and these delay the last one.
    source.delete_objects(Bucket=BOX, Delete={"Objects": [{"Key": f"early {number}"} for number in range(1000)]})
    source.put_object(Bucket=BOX, Key="late", Body=b"1")
    newer = source.put_object(Bucket=BOX, Key="late", Body=b"2")["VersionId"]
    caught_up(node)
    source.delete_object(Bucket=BOX, Key="late", VersionId=newer)
    caught_up(node)
    site.process.send_signal(signal.SIGSTOP)
    verification = subprocess.Popen([binary(), "replication", "verify", BOX, "--data-dir", node.data_dir])
    until(lambda: node.report("replication", "status", BOX)["rules"][0]["replication"]["verification"])
    source.put_object_tagging(Bucket=BOX, Key="late", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    site.process.send_signal(signal.SIGCONT)
    assert verification.wait(180) == 1


@pytest.mark.parametrize("kind", ["hamster", "minio"])
def test_a_deletion_follows_a_release_that_came_too_late_and_spares_the_replicas_own_hold(request, lab, remote, kind):
    """Regression: the version was gone before its release was replicated, so the copy kept its hold, and its deletion
    failed for ever."""
    node = lab.add()
    site = remote.add() if kind == "hamster" else request.getfixturevalue("minio")
    source = node.s3(6)
    replica = site.boto3()
    for s3 in (root(node), replica):
        s3.create_bucket(Bucket=BOX, ObjectLockEnabledForBucket=True)
    add_target(
        node, replica_key(site, BOX, "s3:DeleteObjectVersion", "s3:PutObjectLegalHold") if kind == "hamster" else site
    )
    replicate(node, name="all+delete-versions")
    released = source.put_object(Bucket=BOX, Key="released", Body=b"1", ObjectLockLegalHoldStatus="ON")["VersionId"]
    evidence = source.put_object(Bucket=BOX, Key="evidence", Body=b"2")["VersionId"]
    # Only for a version that has a lock do an update and a verification look at the copy's hold.
    source.put_object(
        Bucket=BOX, Key="retained", Body=b"4", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=in_days(2)
    )
    caught_up(node)
    for key in ("evidence", "retained"):
        replica.put_object_legal_hold(Bucket=BOX, Key=key, LegalHold={"Status": "ON"})
    source.put_object_tagging(Bucket=BOX, Key="retained", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    caught_up(node)
    verify(node)
    assert replica.get_object_legal_hold(Bucket=BOX, Key="retained")["LegalHold"] == {"Status": "ON"}

    site.process.send_signal(signal.SIGSTOP)
    # The copy of this version keeps the key's further changes waiting.
    newer = source.put_object(Bucket=BOX, Key="released", Body=b"3")
    source.put_object_legal_hold(Bucket=BOX, Key="released", VersionId=released, LegalHold={"Status": "OFF"})
    source.delete_object(Bucket=BOX, Key="released", VersionId=released)
    source.delete_object(Bucket=BOX, Key="evidence", VersionId=evidence)
    site.process.send_signal(signal.SIGCONT)

    def copies():
        return sorted((key, facts["ETag"]) for (key, _), facts in history(replica, BOX).items() if key == "released")

    until(lambda: copies() == [("released", newer["ETag"])], 60, "the deletion of the released version")
    until(lambda: '"evidence"' in node.checks().get("replication_failed", ""), 60, "the report of the held copy")
    assert replica.get_object(Bucket=BOX, Key="evidence")["Body"].read() == b"2"
