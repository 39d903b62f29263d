"""Drives that look separate, but lie on one disk."""

import shutil
import subprocess

import pytest

from support.faults import disk

pytestmark = pytest.mark.root

DRIVE_MIB = 600


def subvolumes(count, mib):
    pool = disk.mounted(count * mib, kind="btrfs")
    paths = [pool / str(number) for number in range(count)]
    for path in paths:
        subprocess.run(["btrfs", "subvolume", "create", path], check=True)
    return paths


def start(lab, drives):
    node = lab.node(cores=1, drives=0)
    node.drives += drives
    node.start()
    node.set_up()
    return node


@pytest.mark.parametrize("divide", [subvolumes, disk.partitions])
def test_the_parts_of_one_disk_tolerate_no_failure_and_have_its_space(lab, divide):
    """Regression: `status` promised to survive the loss of a drive, and counted the space of subvolumes three times."""
    node = start(lab, divide(3, DRIVE_MIB))
    node.fill("object", 5, 300_000)
    assert lab.healed()["tolerates"]["drives"] == 0
    assert "1, 2, 3 share a disk" in node.checks()["shared_file_system"]
    assert node.member(node)["capacity_bytes"] == pytest.approx(3 * DRIVE_MIB * disk.MIB, rel=0.1)
    for path in node.drives:
        assert node.drive(path)["capacity_bytes"] == shutil.disk_usage(path).total


def test_objects_survive_the_loss_of_a_disk_with_two_partitions(lab):
    partitions = disk.partitions(2, DRIVE_MIB)
    node = start(lab, [*partitions, disk.mounted(DRIVE_MIB)])
    objects = node.fill("large", 10, 300_000) | node.fill("small", 20, 5000)
    assert lab.healed()["tolerates"]["drives"] == 1
    assert node.stop() == 0
    for point in partitions:
        disk.shut_down(point)
    node.start()
    node.check(objects)
