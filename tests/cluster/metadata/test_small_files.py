"""A node with a damaged small file starts anyway, or names one command that brings it back."""

import re

import pytest

from support.faults.disk import flip_bit


def commands(error):
    return re.findall(r"`hamster ([^`]*)`", error)


@pytest.mark.ci
def test_a_node_starts_despite_a_flipped_bit_in_each_file_that_it_can_mend_or_do_without(lab):
    node = lab.add(drives=1)
    objects = node.fill("k", 5, 5000)
    node.stop()
    mended = [node.data_dir / name for name in ("drives", "generation", "identity/node")] + [node.drives[0] / "drive"]
    before = [path.read_bytes() for path in mended]
    for path in (*mended, node.data_dir / "identity/ca.key"):
        flip_bit(path)
    node.start()
    node.check(objects)
    assert [path.read_bytes() for path in mended] == before
    assert all(f"{path} is " in node.log() for path in mended)
    assert "hamster rotate-ca" in node.log()
    node.does("rotate-ca")
    node.does("token")


@pytest.mark.parametrize("names", ["identity/node.key", "drives drives.copy"])
def test_a_single_node_is_recovered(lab, names):
    node = lab.add()
    objects = node.fill("k", 5, 5000)
    node.stop()
    for name in names.split():
        flip_bit(node.data_dir / name)
    error = node.refusal()
    assert commands(error) == ["recover --force"], error
    node.does("recover", "--force", *(node.drive_flags() if "--drive" in error else []))
    node.start()
    node.check(objects)


def test_a_single_node_with_an_older_history_of_starts_is_not_told_to_join(lab):
    node = lab.add()
    history = node.data_dir / "raft/processes"
    older = history.read_bytes()
    node.restart()
    objects = node.fill("k", 5, 5000)
    node.stop()
    history.write_bytes(older)
    error = node.refusal()
    assert "is stale" in error and commands(error) == ["recover --force"], error
    node.does("recover", "--force")
    node.start()
    node.check(objects)


def test_a_member_with_a_damaged_key_is_readmitted(lab):
    first, _, victim = lab.cluster(3)
    objects = first.fill("k", 5, 300_000)
    victim.stop()
    flip_bit(victim.data_dir / "identity/node.key")
    assert commands(victim.refusal()) == ["join --readmit"]
    first.wait_down(victim)
    victim.readmit(first)
    lab.settle()
    victim.check(objects)
    lab.healed()


def test_one_of_two_members_is_recovered_because_the_other_has_no_quorum(lab):
    other, victim = lab.cluster(2)
    objects = victim.fill("k", 5, 300_000)
    victim.stop()
    flip_bit(victim.data_dir / "identity/node.key")
    assert commands(victim.refusal()) == ["recover --force"]
    other.kill()
    victim.does("recover", "--force")
    victim.start()
    other.readmit(victim, "--force")
    other.check(objects)
