"""A single server of version 0.4, built from its own sources, is upgraded and rolled back, and then loses disks."""

import shutil

import pytest

from support.faults.metadata import age
from support.faults.mounts import holders, serve, unmounted
from support.nodes.lab import MIB, until
from support.nodes.previous_release import RELEASE_0_4
from support.nodes.server import binary

pytestmark = [
    pytest.mark.serial,
    pytest.mark.skipif(
        not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit"
    ),
]


def start_old_server(lab):
    node = lab.node(drives=4)
    install(node, RELEASE_0_4.build())
    node.start()
    node.set_up()
    return node


def install(node, program):
    node.binary = node.cli_binary = program


def restart_with(node, program):
    assert node.stop() == 0
    install(node, program)
    node.start()


def write(node, phase):
    """Writes copied and erasure-coded objects, and replaces some of the earlier phases. Returns their bytes by key."""
    objects = {}
    for size in (5000, 300_000, MIB):
        objects |= node.fill(f"{phase}-{size}-", 10, size) | node.fill(f"replaced-{size}-", 2, size)
    return objects


def settled_generation(node):
    """Waits until the server uses the newest generation that its binary knows, and returns it."""
    newest = node.member(node)["generation"]
    until(lambda: node.status()["generation"] == newest, what=f"generation {newest}")
    return newest


@pytest.mark.parametrize("cores", [1, 3])
@pytest.mark.parametrize("lost_copy", [0, 1])
def test_a_server_of_0_4_gets_its_superblocks_and_further_copies_when_it_is_upgraded(lab, lost_copy, cores):
    node = start_old_server(lab)
    objects = age(node) | write(node, "old")
    assert not node.stored("superblock") and len(holders(node)) == 1

    restart_with(node, binary())
    copies = holders(node)
    assert node.status()["data"]["profile"] == "2+1" and len(set(copies)) == 2
    assert [path.parent for path in node.stored("superblock")] == sorted(node.drives)

    # The data directory cannot say any more how many stores the drives have, and the number of cores would mislead.
    assert node.stop() == 0
    shutil.rmtree(node.data_dir)
    node.cores = cores
    node.serve_args = []
    with unmounted(copies[lost_copy]):
        serve(node)
        node.check(objects)


@pytest.mark.parametrize("is_lost_before_upgrade", [False, True], ids=["lost after upgrade", "lost before upgrade"])
def test_the_drives_keep_the_writes_of_an_upgrade_a_rollback_and_a_second_upgrade(lab, is_lost_before_upgrade):
    """Version 0.4 does not maintain the further copy of the metadata, so that copy must not win after a rollback."""
    node = start_old_server(lab)
    objects = write(node, "old")

    restart_with(node, binary())
    holders(node)
    objects |= write(node, "upgraded")

    # A single server raises its generation at once. Version 0.4 must then refuse it, and the new version goes on.
    can_roll_back = settled_generation(node) == RELEASE_0_4.generation
    assert node.stop() == 0
    install(node, RELEASE_0_4.build())
    if not can_roll_back:
        before = node.contents()
        assert "generation" in node.refusal() and node.contents() == before
        install(node, binary())
    node.start()
    node.check(objects)
    objects |= age(node) | write(node, "rolled-back")

    if not is_lost_before_upgrade:
        restart_with(node, binary())
        node.check(objects)
        assert len(holders(node)) == 2
        objects |= write(node, "upgraded-again")

    node.kill()
    shutil.rmtree(node.data_dir)
    install(node, binary())
    serve(node)
    node.check(objects)
    assert len(holders(node)) == 2
    assert "the scrub found no damage" in node.does("scrub")
