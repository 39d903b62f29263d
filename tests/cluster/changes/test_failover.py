"""Two sites whose clients move back and forth: nothing that the active site has acknowledged is lost or hidden."""

import concurrent.futures
import os
import random
import signal
import time

import pytest

from support.clients.changes import caught_up, history, root
from support.clients.replication import (
    BOX,
    add_target,
    connect,
    current_keys,
    in_days,
    key_flags,
    replica_key,
    replicate,
    status_of,
    verify,
)
from support.nodes.lab import BUCKET, MIB, until
from support.services.proxy import Proxy

DOOMED = {"Key": "expire", "Value": "now"}
# Expires the objects with that tag at the next pass.
EXPIRY = {"Status": "Enabled", "Filter": {"Tag": DOOMED}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
# After this many seconds, the response to a copy begins, with a version id.
EARLY_REPLY_SECONDS = 5


def tag(s3, key, *tags, **version):
    s3.put_object_tagging(Bucket=BOX, Key=key, Tagging={"TagSet": list(tags)}, **version)


def expire(node):
    """Starts a pass of the lifecycle job, and waits until it has expired the doomed objects."""
    s3 = node.s3(6)
    s3.put_bucket_lifecycle_configuration(Bucket=BOX, LifecycleConfiguration={"Rules": [EXPIRY]})

    def is_doomed(key):
        try:
            return DOOMED in s3.get_object_tagging(Bucket=BOX, Key=key)["TagSet"]
        except s3.exceptions.ClientError:
            return False

    until(lambda: not any(map(is_doomed, current_keys(s3))), 60, "the expiry")
    s3.delete_bucket_lifecycle(Bucket=BOX)


def slow_copies(node, key, count):
    """Makes concurrent copies to a key, and pauses the node meanwhile. Returns the ids of all copies, once `count` were
    slow."""
    s3 = node.s3()
    if "large" not in current_keys(s3, BUCKET):
        s3.put_object(Bucket=BUCKET, Key="large", Body=bytes(64 * MIB))

    # A new checksum makes the server copy the bytes.
    copy = {"Bucket": BOX, "Key": key, "CopySource": f"{BUCKET}/large", "ChecksumAlgorithm": "SHA256"}
    ids = []
    for lead_seconds in (0.04, 0.02, 0.1, 0.04, 0.2, 0.4):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            node.process.send_signal(signal.SIGSTOP)
            copies = [pool.submit(s3.copy_object, **copy) for _ in range(count)]
            time.sleep(0.5)
            node.process.send_signal(signal.SIGCONT)
            time.sleep(lead_seconds)
            node.process.send_signal(signal.SIGSTOP)
            time.sleep(EARLY_REPLY_SECONDS + 0.2)
            node.process.send_signal(signal.SIGCONT)
        replies = [copy.result() for copy in copies]
        ids += [reply["VersionId"] for reply in replies]
        if all("transfer-encoding" in reply["ResponseMetadata"]["HTTPHeaders"] for reply in replies):
            return ids
    raise AssertionError("the pause never fell into the copies")


def in_order(s3, key):
    return [entry["VersionId"] for entry in s3.list_object_versions(Bucket=BOX, Prefix=key)["Versions"]]


@pytest.mark.ci
def test_a_site_that_returns_hides_nothing_with_its_outdated_tags_and_expirations(lab, remote):
    """Regression: the old site expired its outdated version, and its marker hid the object that was written since."""
    old, new = lab.add(), remote.add()
    at_old, at_new = connect(old, new)
    replicate(old)
    for key in ("rewritten", "retagged"):
        at_old.put_object(Bucket=BOX, Key=key, Body=b"old")
    caught_up(old)
    new.kill()
    for key in ("rewritten", "retagged"):
        tag(at_old, key, DOOMED)
    old.kill()
    new.start()
    at_new.put_object(Bucket=BOX, Key="rewritten", Body=b"new")
    kept = {"Key": "expire", "Value": "never"}
    tag(at_new, "retagged", kept)

    old.start()
    caught_up(old)
    expire(old)
    caught_up(old)
    assert current_keys(at_new) == ["retagged", "rewritten"]
    assert at_new.get_object_tagging(Bucket=BOX, Key="retagged")["TagSet"] == [kept]

    root(old).delete_bucket_replication(Bucket=BOX)
    add_target(new, replica_key(old), "a")
    replicate(new, target="a")
    caught_up(new)
    assert at_old.get_object(Bucket=BOX, Key="rewritten")["Body"].read() == b"new"
    assert current_keys(at_old) == ["retagged", "rewritten"]


def test_an_object_that_both_sites_have_expired_is_restored_at_both(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    replicate(node)
    source.put_object(Bucket=BOX, Key="key", Tagging="expire=now")
    caught_up(node)
    expire(node)
    assert verify(node)["surplus_keys"] == ["key"]
    expire(site)
    [marker] = source.list_object_versions(Bucket=BOX)["DeleteMarkers"]
    source.delete_object(Bucket=BOX, Key="key", VersionId=marker["VersionId"])
    caught_up(node)
    assert current_keys(replica) == ["key"]


def test_new_tags_undo_the_replicas_expiry_although_the_first_attempt_fails_half_way(lab, remote):
    """Regression: the second attempt found the tags in place, and left the marker."""
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    with Proxy(site) as proxy:
        node.does("target", "update", "b", "--s3", proxy.site.endpoint, *key_flags(site))
        replicate(node)
        source.put_object(Bucket=BOX, Key="key", Tagging="expire=now")
        caught_up(node)
        expire(site)
        proxy.status_for = lambda method, _: 500 if method == "DELETE" else None
        tag(source, "key")
        until(lambda: "target_failing" in node.checks() or "replication_failed" in node.checks(), 120)
        proxy.status_for = lambda *_: None
        until(lambda: current_keys(replica) == ["key"], 120)


def test_a_site_that_returns_releases_no_hold_that_was_placed_since(lab, remote):
    old, new = lab.add(), remote.add()
    more = ("s3:DeleteObjectVersion", "s3:PutObjectLegalHold")
    at_old, at_new = connect(old, new, *more, ObjectLockEnabledForBucket=True)
    replicate(old, name="all+delete-versions")
    versions = {key: at_old.put_object(Bucket=BOX, Key=key)["VersionId"] for key in ("deleted", "released")}
    caught_up(old)
    new.kill()
    for key in versions:
        at_old.put_object_legal_hold(Bucket=BOX, Key=key, LegalHold={"Status": "OFF"})
    at_old.delete_object(Bucket=BOX, Key="deleted", VersionId=versions["deleted"])
    old.kill()
    new.start()
    for key in versions:
        at_new.put_object_legal_hold(Bucket=BOX, Key=key, LegalHold={"Status": "ON"})
    old.start()
    until(lambda: '"deleted"' in old.checks().get("replication_failed", ""), 60)
    until(lambda: status_of(at_old, "released") == "COMPLETED")
    for key in versions:
        assert at_new.get_object_legal_hold(Bucket=BOX, Key=key)["LegalHold"] == {"Status": "ON"}


def test_slow_copies_and_the_writes_after_them_are_replicated_in_order(lab, remote):
    """Regression: a slow copy got an id six hours ahead, so the replica refused its key for that long."""
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    replicate(node)
    copies = slow_copies(node, "key", 2)
    later = source.put_object(Bucket=BOX, Key="key", Body=b"small")["VersionId"]
    caught_up(node)
    order = in_order(source, "key")
    assert order == in_order(replica, "key") and order[0] == later and set(order[1:]) == set(copies)
    for s3 in (source, replica):
        pages = s3.get_paginator("list_object_versions").paginate(Bucket=BOX, PaginationConfig={"PageSize": 1})
        assert [page["Versions"][0]["VersionId"] for page in pages] == order
        assert s3.head_object(Bucket=BOX, Key="key", VersionId=copies[-1])["VersionId"] == copies[-1]
    assert verify(node)["repaired"] == 0 and caught_up(node)[0]["done"] == len(order)
    assert source.delete_object(Bucket=BOX, Key="key", VersionId=copies[-1])["VersionId"] == copies[-1]
    assert copies[-1] not in in_order(source, "key")


class Clients:
    """Makes random changes, and remembers what was acknowledged."""

    def __init__(self, seed):
        self.draw = random.Random(seed)
        self.versions = set()
        self.held = set()
        # For each key, the id of its last write and its tags; None if that was a deletion.
        self.latest = {}

    def work(self, node, count):
        s3 = node.s3(6)
        for _ in range(count):
            key = f"key {self.draw.randrange(6)}"
            action = self.draw.choice(["put", "put", "locked put", "delete", "doom", "doom", "tag", "hold"])
            if action == "delete":
                self.versions.add((key, s3.delete_object(Bucket=BOX, Key=key)["VersionId"]))
                self.latest[key] = None
            elif action.endswith("put") or not self.latest.get(key):
                lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": in_days(2)}
                reply = s3.put_object(Bucket=BOX, Key=key, Body=os.urandom(9), **(lock if "locked" in action else {}))
                self.wrote(key, reply["VersionId"])
            elif action == "hold":
                version = self.latest[key][0]
                s3.put_object_legal_hold(Bucket=BOX, Key=key, VersionId=version, LegalHold={"Status": "ON"})
                self.held.add((key, version))
            # A doomed object may be hidden at either site, so only a new version makes its key predictable again.
            elif self.latest[key][1] != [DOOMED]:
                tags = [DOOMED if action == "doom" else {"Key": "n", "Value": os.urandom(4).hex()}]
                tag(s3, key, *tags, VersionId=self.latest[key][0])
                self.latest[key] = (self.latest[key][0], tags)

    def wrote(self, key, version):
        self.versions.add((key, version))
        self.latest[key] = (version, [])

    def copy_slowly(self, node):
        key = f"key {self.draw.randrange(6)}"
        for version in slow_copies(node, key, 1):
            self.wrote(key, version)

    def check(self, node):
        s3 = node.s3(6)
        assert self.versions <= set(history(s3, BOX))
        visible = current_keys(s3)
        for key, latest in self.latest.items():
            if latest is None:
                assert key not in visible
            elif latest[1] != [DOOMED]:
                reply = s3.get_object_tagging(Bucket=BOX, Key=key)
                assert (reply["VersionId"], reply["TagSet"]) == latest, key
        for key, version in self.held:
            assert s3.get_object_legal_hold(Bucket=BOX, Key=key, VersionId=version)["LegalHold"]["Status"] == "ON"


@pytest.mark.parametrize("seed", [1, None], ids=["fixed seed", "fresh seed"])
def test_generated_histories_with_failover_and_failback_lose_and_hide_no_write(lab, remote, seed):
    seed = seed or random.randrange(1 << 32)
    print(f"seed {seed}")
    clients = Clients(seed)
    active, standby = lab.add(), remote.add()
    connect(active, standby, ObjectLockEnabledForBucket=True)
    add_target(standby, replica_key(active))
    replicate(active)
    for _ in range(3):
        clients.work(active, 20)
        clients.copy_slowly(active)
        caught_up(active)
        expire(clients.draw.choice([active, standby]))

        # The active site fails while it owes changes. Until it returns, the clients know only what they write anew.
        standby.kill()
        clients.work(active, 12)
        active.kill()
        standby.start()
        owed = clients.latest
        clients.latest = {}
        old, active = active, standby
        clients.work(active, 8)

        old.start()
        # A rule expires only what has been replicated.
        caught_up(old)
        expire(old)
        caught_up(old)
        clients.latest = owed | clients.latest
        clients.check(active)

        root(old).delete_bucket_replication(Bucket=BOX)
        replicate(active)
        clients.work(active, 8)
        active.does("replication", "verify", BOX, "--allow-differing")
        clients.work(active, 4)
        active.does("replication", "wait", BOX)
        clients.check(old)
        standby = old
