"""Nodes that start from a data directory that was emptied, restored from a backup, duplicated or moved."""

import shutil
import signal
import subprocess
import time

import pytest

from support.nodes.lab import start_together, until

# A copy of the data directory must hold the whole node. test_drives.py tests copies that lack the drives.
pytestmark = pytest.mark.shape(drives=0)


def copy(node, target=None):
    """Copies a node's directory. A running node is frozen meanwhile, as by a snapshot."""
    target = target or node.data_dir.with_name("backup")
    node.process.send_signal(signal.SIGSTOP)
    subprocess.run(["cp", "-a", "--sparse=always", node.data_dir, target], check=True)
    node.process.send_signal(signal.SIGCONT)
    return target


def restore(node, backup, in_place=False):
    """Restores a backup: as a new directory, or over the old files, which then keep their inodes."""
    node.kill()
    if in_place:
        subprocess.run(["cp", "-a", "--sparse=always", f"{backup}/.", node.data_dir], check=True)
        return
    shutil.rmtree(node.data_dir)
    backup.rename(node.data_dir)


@pytest.mark.parametrize("index", [pytest.param(0, id="founder", marks=pytest.mark.ci), pytest.param(2, id="joiner")])
def test_a_node_with_only_its_identity_is_refused_and_can_be_replaced(lab, index):
    nodes = lab.cluster(3)
    objects, emptied = nodes[1].fill("k", 5, 200_000), nodes[index]
    backup = emptied.data_dir.with_name("backup")
    shutil.copytree(emptied.data_dir / "identity", backup / "identity")
    restore(emptied, backup)
    assert "stale" in emptied.refusal()
    lab.replace(emptied).check(objects)


@pytest.mark.ci
@pytest.mark.parametrize(
    "stopped, in_place", [(True, False), (False, False), (False, True)], ids=["cold", "live", "in-place"]
)
def test_a_restored_backup_does_not_outvote_acknowledged_writes(lab, stopped, in_place):
    a, b, c = lab.cluster(3)
    if stopped:
        b.stop()
    backup = copy(b)
    if stopped:
        b.start()
    c.kill()
    objects = a.fill("k", 10, 1000)
    # A node detects an in-place restore only if the backup is at least a second out of date.
    history = "raft/processes"
    until(lambda: (b.data_dir / history).read_bytes() != (backup / history).read_bytes(), 10)
    a.kill()
    restore(b, backup, in_place)
    b.spawn()
    c.spawn()
    # Time for several elections.
    time.sleep(6)
    assert not b.is_ready() and not c.is_ready()
    a.start()
    c.wait_ready()
    a.check(objects)
    c.check(objects)


@pytest.mark.parametrize("stopped", [True, False], ids=["cold", "live"])
def test_an_older_copy_is_refused_at_every_start(lab, stopped):
    a, b, c = lab.cluster(3)
    if stopped:
        c.stop()
    backup = copy(c)
    if stopped:
        c.start()
    objects = a.fill("k", 10, 1000)
    c.check(objects)
    restore(c, backup)
    assert "stale" in c.refusal()
    b.check(objects)
    a.kill()
    b.kill()
    assert "--replaces" in c.refusal()


def test_a_copy_from_before_the_cluster_grew_serves_no_cluster_of_its_own(lab):
    a = lab.add()
    backup = copy(a)
    b, c = lab.cluster(2)
    for node in (a, b, c):
        node.kill()
    start_together([b, c])
    restore(a, backup)
    assert "stale" in a.refusal()
    assert a.log().count("ready: s3") == 1


def test_a_copy_from_before_the_first_start_founds_no_second_cluster(lab):
    a, twin = lab.node(), lab.node()
    a.init()
    subprocess.run(["cp", "-a", a.data_dir, twin.data_dir], check=True)
    twin.founded = True
    assert "founded only once" in twin.refusal()
    a.start()


def test_a_copy_of_a_running_node_is_refused_and_the_node_keeps_running(lab):
    a, _, c = lab.cluster(3)
    twin = lab.node()
    copy(c, twin.data_dir)
    assert "stale" in twin.refusal()
    objects = c.fill("k", 2, 1000)
    c.kill()
    c.start()
    a.check(objects)


def test_a_moved_directory_waits_for_the_other_voters_and_then_serves(lab):
    a, b, c = lab.cluster(3)
    c.stop()
    restore(c, copy(c))
    objects = a.fill("k", 5, 200_000)
    b.kill()
    c.spawn()
    c.wait_unready("copied data directory")
    b.start()
    c.wait_ready()
    b.kill()
    c.kill()
    c.start()
    c.check(objects)


@pytest.mark.parametrize("count", [1, 3])
def test_a_backup_of_the_whole_cluster_can_be_restored(lab, count):
    nodes = lab.cluster(count)
    objects = nodes[-1].fill("k", 5, 200_000)
    for node in nodes:
        node.stop()
    backups = [copy(node) for node in nodes]
    start_together(nodes)
    nodes[0].fill("k", 5, 10)
    for node, backup in zip(nodes, backups):
        restore(node, backup)
    start_together(nodes)
    until(lambda: all(member["reachable"] for member in nodes[0].status()["members"]))
    nodes[0].check(objects)


def test_a_node_that_joined_after_the_backup_stops_no_restored_node(lab):
    nodes = lab.cluster(3)
    for node in nodes:
        node.stop()
    backups = [copy(node) for node in nodes]
    start_together(nodes)
    later = lab.add()
    for node in lab.nodes:
        node.kill()
    for node, backup in zip(nodes, backups):
        restore(node, backup)
    later.spawn()
    start_together(nodes)
    later.wait_logged("empty the caller's data directory")
    nodes[1].check(nodes[0].fill("k", 3, 200_000))
