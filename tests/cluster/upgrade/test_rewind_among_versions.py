"""Copies and rewinds move bytes while a node of version 0.4 is left, and share them once the upgrade is complete."""

import pytest

from support.clients.blobs import bodies, delete, wait_for_blobs
from support.clients.history import moment, stamp
from support.nodes.lab import BUCKET, MIB, until
from support.nodes.previous_release import RELEASE_0_4
from support.nodes.server import binary

pytestmark = [
    pytest.mark.serial,
    pytest.mark.skipif(
        not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit"
    ),
]


def restart_with(lab, node, program):
    """Restarts a node with another binary. If it was the leader, another node is the leader afterwards."""
    lab.healed()
    assert node.stop() == 0
    lab.leader()
    node.binary = node.cli_binary = program
    node.start()
    lab.settle()


def test_a_rewind_works_at_every_step_of_the_upgrade_from_0_4(lab):
    old = RELEASE_0_4.build()
    for _ in range(3):
        node = lab.node()
        node.binary = node.cli_binary = old
        node.start()
    node.set_up()
    lab.settle()
    node.does("history", BUCKET, "--window", "1h")
    objects = node.fill("k", 2, MIB)
    rewind = ["rewind", BUCKET, "--to", stamp(moment()), "--yes"]

    def wipe_and_rewind(asked):
        delete(asked.s3(6), objects)
        said = asked.does(*rewind)
        for member in lab.nodes:
            assert bodies(member.s3(6)) == objects
        return said

    # The leader is old, and a new node is asked.
    last = lab.follower()
    new = lab.follower(last)
    restart_with(lab, new, binary())
    assert lab.leader().binary == old
    assert "a rewind copies its objects" in wipe_and_rewind(new)
    assert "upgrade" in new.refuses(*rewind, "--keep-new")
    wait_for_blobs(lab, 4)

    # The leader is new, and both kinds of node are asked.
    restart_with(lab, next(node for node in lab.nodes if node not in (last, new)), binary())
    if lab.leader() is last:
        restart_with(lab, last, old)
    for asked in (last, new):
        wipe_and_rewind(asked)
    new.s3(6).create_bucket(Bucket="copies")
    new.s3(6).copy_object(Bucket="copies", Key="mixed", CopySource=f"{BUCKET}/k0")
    wait_for_blobs(lab, 9)

    # The blobs and the history that version 0.4 has written can be shared.
    restart_with(lab, last, binary())
    until(lambda: all(node.status()["generation"] > RELEASE_0_4.generation for node in lab.nodes))
    assert "a rewind copies its objects" not in wipe_and_rewind(last)
    last.s3(6).copy_object(Bucket="copies", Key="upgraded", CopySource="copies/mixed")
    wait_for_blobs(lab, 9)

    callers = {change["caller"] for change in last.report("history", BUCKET, "--changes")["changes"]}
    assert callers == {"an unknown caller", "key user", "a rewind on a node"}
    assert "the scrub found no damage" in last.does("scrub")
    last.does("history", BUCKET, "--window", "off", "--yes")
    wait_for_blobs(lab, 3)
    last.check(objects)


def test_changes_are_logged_during_the_upgrade_from_0_4_and_stored_after_it(lab):
    for _ in range(3):
        node = lab.node()
        node.binary = node.cli_binary = RELEASE_0_4.build()
        node.start()
    node.set_up()
    lab.settle()

    new, *others = lab.nodes
    restart_with(lab, new, binary())
    new.s3(6).create_bucket(Bucket="during")
    new.wait_logged("hamster::audit: create the bucket during")
    assert "upgraded" in new.refuses("audit")

    for node in others:
        restart_with(lab, node, binary())
    until(lambda: all(node.status()["generation"] > RELEASE_0_4.generation for node in lab.nodes))
    new.s3(6).create_bucket(Bucket="after")
    records = node.report("audit", "--key", "user")["records"]
    assert [record["action"] for record in records] == ["create the bucket after"]
    assert "the scrub found no damage" in node.does("scrub")
