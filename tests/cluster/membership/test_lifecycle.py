"""A cluster grows, shrinks and loses drives while clients use it, and nothing that it stores changes."""

import contextlib
import os
import shutil

import pytest

from support.clients.traffic import DataSet, Load, needed_bytes
from support.faults import disk
from support.nodes.lab import until


class Story:
    """A lab with a data set and a load, both of which are checked after every step."""

    def __init__(self, lab):
        self.lab, self.load, self.kept = lab, Load(lab), DataSet(lab.nodes[0])
        lab.nodes[0].does("tune", "--repair-rate", "400MiB")
        self.kept.add(lab.nodes[0], "first")

    @contextlib.contextmanager
    def step(self, name, profile, optimized=True):
        """Runs a step under load. If `optimized`, all blobs must end with `profile`, and use no more space than it
        needs."""
        print(f"step: {name}")
        with self.load.running():
            yield
            self.lab.settle()
            self.lab.healed()
        node = self.lab.running()[-1]
        assert self.lab.healed()["profile"] == profile
        assert (node.blobs("other_profile") == 0) == optimized
        if optimized:
            self.check_space(node, needed_bytes(node, profile))
        self.kept.check(node)

    def check_space(self, node, needed):
        def stored():
            return sum(each.metric("hamster_live_bytes") for each in self.lab.running())

        until(lambda: stored() == pytest.approx(needed, rel=0.05), 60, f"the drives to hold {needed:.0f} bytes")
        node.shows(lambda status: status["data"]["used_bytes"] == pytest.approx(needed, rel=0.05))


def test_three_whole_lifecycles_keep_every_byte_and_waste_no_space(lab, tmp_path):
    (tmp_path / "key").write_bytes(os.urandom(32))
    keyed = {"serve_args": ["--master-key-file", tmp_path / "key"]}
    lab.cluster(3, **keyed)
    story = Story(lab)
    lab.follower().does("encrypt")
    for turn in range(3):
        story.kept.add(lab.follower(), f"encrypted-{turn}")
        with story.step("grow to five", "3+2"):
            lab.cluster(2, **keyed)
        with story.step("grow to six", "4+2", optimized=False):
            lab.add(**keyed)
        with story.step("optimize", "4+2"):
            lab.follower().does("optimize")
        with story.step("join a seventh", "4+2"):
            lab.add(**keyed)
        oldest = lab.running()[0]
        with story.step("drain", "4+2"):
            lab.follower(oldest).does("drain", "--node", oldest.name)
        until(lambda: oldest.metric("hamster_index_entries") == 0, what="the drained node to be empty")
        with story.step("undrain", "4+2"):
            lab.follower(oldest).does("undrain", "--node", oldest.name)
        until(lambda: oldest.metric("hamster_index_entries") > 0, what="shards to return")
        with story.step("remove", "4+2"):
            lab.retire(oldest)
        with story.step("replace", "4+2"):
            lost = lab.running()[0]
            lost.kill()
            lost.delete()
            lab.replace(lost, **keyed)
        with story.step("shrink to five", "3+2"):
            lab.retire(lab.leader(), "--yes")
        # The ten drives could still hold 4+2, but two shards of each blob would then share a node.
        assert lab.healed()["tolerates"]["nodes"] == 2
        with story.step("shrink to three", "4+2", optimized=False):
            for node in lab.running()[:2]:
                lab.retire(node, "--yes")
        with story.step("widen the stripes", "4+2"):
            lab.follower().does("optimize")
    with lab.without(lab.leader()) as survivor:
        story.kept.finish(survivor)


@pytest.mark.shape(drives=0)
def test_one_drive_grows_to_seven_nodes_in_three_zones_and_shrinks_again(lab):
    first = lab.add(zone="a")
    story = Story(lab)
    with story.step("four drives", "2+1"):
        for _ in range(4):
            first.add_drive()
        first.restart()
        first.shows(lambda status: [drive["number"] for drive in status["members"][0]["drives"]] == [1, 2, 3, 4])
    assert first.status()["data"]["tolerates"] == {"drives": 0, "nodes": 0, "hosts": 0, "zones": 0}, "one file system"
    with story.step("three nodes", "2+1"):
        for zone in "bc":
            lab.add(zone=zone)
        lab.settle()
        first.does("optimize")
    with lab.without(first) as survivor:
        story.kept.check(survivor)
    with story.step("seven nodes", "4+2"):
        for zone in "abca":
            lab.add(zone=zone)
        lab.settle()
        lab.follower().does("optimize")
    first.shows(lambda status: status["data"]["tolerates"] == {"drives": 2, "nodes": 2, "hosts": 2, "zones": 1})
    for zone in "abc":
        with lab.without(*(node for node in lab.nodes if node.zone == zone)) as survivor:
            story.kept.check(survivor)
    with story.step("back to three nodes", "2+1"):
        for node in lab.nodes[:4]:
            lab.retire(node, "--yes")
        lab.follower().does("optimize", "--yes")
    assert lab.nodes[4].status()["data"]["tolerates"] == {"drives": 1, "nodes": 1, "hosts": 1, "zones": 1}
    with story.step("back to one node", "1+0"):
        for node in lab.nodes[4:6]:
            lab.retire(node, "--yes")
    lab.nodes[6].restart()
    story.kept.finish(lab.nodes[6])


def deleted(node, drive):
    shutil.rmtree(drive, True)


def overwritten(node, drive):
    disk.overwrite(drive.rglob("*"))


def overwritten_while_stopped(node, drive):
    """The drive is still recognised, since only its segments are overwritten."""
    node.kill()
    disk.overwrite(drive.rglob("*.seg"))
    node.start()


@pytest.mark.parametrize("accident", [deleted, overwritten, overwritten_while_stopped])
def test_a_destroyed_drive_is_healed_without_a_read(lab, accident):
    """The load never touches the data set. The data set is read only after a second failure, which needs the rebuilt
    shards."""
    # 4+2 needs two drives of each node, so the third is the spare.
    nodes = lab.cluster(3, drives=3)
    story, owner = Story(lab), nodes[1]
    owner.does("tune", "--out-delay", "3s")
    with story.load.running():
        assert lab.healed() and owner.drive(owner.drives[0])["shards"] > 0
        accident(owner, owner.drives[0])
        until(lambda: owner.job("repair")["done_blobs"], 60, "repair")
        lab.healed()
    lab.healed()
    with lab.without(nodes[0]):
        story.kept.finish(nodes[2])
