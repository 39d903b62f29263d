"""Disks with logical sectors of up to 4 KiB work. Others are refused before anything is written to them."""

import subprocess

import pytest

from support.faults import disk
from support.nodes.lab import MIB

pytestmark = pytest.mark.root

CAUSE = "logical sectors of 8192 bytes"


@pytest.fixture
def point():
    return disk.with_sectors(400, sector_bytes=8192, block_bytes=8192)


def assert_untouched(point):
    assert [path.name for path in point.iterdir()] == ["lost+found"]


@pytest.mark.parametrize("block_bytes", [4096, 16384])
def test_sectors_of_4_kib_work_with_any_block_size(lab, block_bytes):
    point = disk.with_sectors(600, sector_bytes=4096, block_bytes=block_bytes)
    node = lab.node(data_dir=point / "data", cores=1, drives=1)
    node.start()
    node.set_up()
    objects = node.fill("small", 5, 5000) | node.fill("large", 2, MIB)
    node.kill()
    node.start()
    node.check(objects)


def test_a_data_directory_is_refused(lab, point):
    node = lab.node(cores=1, drives=0)
    node.data_dir = point / "data"
    code, said = node.run_command("init")
    assert code == 3
    assert f"cannot use {node.data_dir} as the data directory" in said and CAUSE in said
    assert_untouched(point)


def test_a_drive_is_refused_at_the_first_start(lab, point):
    node = lab.node(cores=1, drives=0)
    node.drives.append(point)
    assert CAUSE in node.refusal()
    assert_untouched(point)


def test_a_drive_is_not_added(lab, point):
    node = lab.add(cores=1)
    for flags in ([], ["--yes"]):
        assert CAUSE in node.refuses("drive", "add", point, *flags)
    assert_untouched(point)


def test_a_drive_that_was_copied_to_such_a_disk_is_reported_and_left_alone(lab, point):
    node = lab.add(cores=1)
    objects = node.fill("k", 5, 5000)
    assert node.stop() == 0
    copy = point / "drive"
    subprocess.run(["mv", node.drives[1], copy], check=True)
    node.drives[1].symlink_to(copy)
    before = {path: path.stat().st_mtime_ns for path in copy.rglob("*")}

    node.start()
    node.wait_logged(CAUSE)
    node.check(objects)
    assert {path: path.stat().st_mtime_ns for path in copy.rglob("*")} == before
