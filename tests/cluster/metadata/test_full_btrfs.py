"""A full btrfs stops new objects, but not reads, deletes or restarts, although its ordinary overwrites need space."""

import os
import shutil
import subprocess

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until

pytestmark = pytest.mark.root

OVERWRITTEN_FILES = ["**/*.wal", "**/synced", "**/roster", "probe"]


def add_on_btrfs(lab, drives=2):
    point = disk.mounted(500, kind="btrfs")
    node = lab.node(data_dir=point / "data", cores=1, drives=0)
    node.drives += [disk.mounted(400) for _ in range(drives)]
    node.log_path = point.parent / "node.log"
    node.start()
    node.set_up()
    return node, point


def overwritten_files(directory):
    return [path for pattern in OVERWRITTEN_FILES for path in directory.glob(pattern)]


def enable_copy_on_write(paths):
    """Gives files the form in which version 0.4 created them."""
    for path in paths:
        contents = path.read_bytes()
        path.unlink()
        path.write_bytes(contents)
        path.chmod(0o600)


def has_copy_on_write(path):
    return "C" not in subprocess.check_output(["lsattr", path], text=True).split()[0]


def assert_serves_all_but_uploads(node, objects, deletes=20):
    node.shows(lambda status: not status["data"]["accepts_writes"], 20)
    with pytest.raises(ClientError, match="InsufficientStorage"):
        node.s3().put_object(Bucket=BUCKET, Key="refused", Body=b"x")

    s3 = node.s3(6)
    for _ in range(deletes):
        s3.delete_object(Bucket=BUCKET, Key=objects.popitem()[0])
    node.check(objects)


@pytest.mark.parametrize("drives", [0, 2])
def test_a_node_serves_and_restarts_without_a_free_byte(lab, drives):
    """Regression: the first delete stopped the node, and the reserve freed nothing for its start."""
    node, point = add_on_btrfs(lab, drives)
    objects = node.fill("k", 100, 5000)
    disk.take_last_bytes(point)
    assert_serves_all_but_uploads(node, objects)

    for end in (node.kill, node.stop, node.kill):
        end()
        disk.take_last_bytes(point)
        node.start()
        disk.take_last_bytes(point)
        assert_serves_all_but_uploads(node, objects)

    (point / "ballast").unlink()
    node.shows(lambda status: status["data"]["accepts_writes"])
    node.check(objects | node.fill("later", 3, 300_000))


def test_a_start_with_room_converts_the_files_of_version_0_4(lab):
    node, point = add_on_btrfs(lab)
    objects = node.fill("k", 70, 5000)
    assert node.stop() == 0
    enable_copy_on_write([*overwritten_files(node.data_dir), node.data_dir / "reserve"])
    node.start()
    until(lambda: not any(map(has_copy_on_write, overwritten_files(node.data_dir))))

    for _ in range(3):
        disk.take_last_bytes(point)
        assert_serves_all_but_uploads(node, objects)
        node.kill()
        node.start()


def test_a_node_that_version_0_4_left_on_a_full_disk_starts_and_says_what_to_do(lab):
    node, point = add_on_btrfs(lab)
    objects = node.fill("k", 50, 5000)
    node.kill()
    enable_copy_on_write([*overwritten_files(node.data_dir), node.data_dir / "reserve"])
    disk.take_last_bytes(point)
    node.start()
    assert_serves_all_but_uploads(node, objects)
    assert "copy-on-write" in node.run_command("status")[1]

    (point / "ballast").unlink()
    node.restart()
    node.check(objects)
    assert "copy-on-write" not in node.run_command("status")[1]


def test_a_log_whose_blocks_a_snapshot_shares_stops_the_node_with_advice_and_loses_nothing(lab):
    node, point = add_on_btrfs(lab)
    objects = node.fill("k", 10, 5000)
    subprocess.run(["btrfs", "subvolume", "snapshot", "-r", point, point / "snapshot"], check=True)
    disk.take_last_bytes(point)
    with pytest.raises((BotoCoreError, ClientError)):
        for number in range(1000):
            node.s3().delete_object(Bucket=BUCKET, Key=f"absent{number}")
    assert node.process.wait(40) == 1
    assert "free some space, for example by deleting file system snapshots" in node.log()

    (point / "ballast").unlink()
    node.start()
    node.check(objects)


@pytest.mark.parametrize("is_from_0_4", [False, True], ids=["new", "converted"])
def test_full_drives_keep_every_write_in_their_mirror(lab, is_from_0_4):
    """Regression: the mirror was given up at the first delete, and the manifest could not record that."""
    node = lab.node(cores=1, drives=0)
    node.drives += [disk.mounted(500, kind="btrfs") for _ in range(2)]
    node.start()
    node.set_up()
    objects = node.fill("k", 70, 5000) | node.fill("large", 2, MIB)
    if is_from_0_4:
        assert node.stop() == 0
        enable_copy_on_write([path for drive in node.drives for path in overwritten_files(drive)])
        node.start()
        until(lambda: not any(has_copy_on_write(path) for drive in node.drives for path in overwritten_files(drive)))

    for drive in node.drives:
        disk.take_last_bytes(drive)
    node.kill()
    node.start()
    for drive in node.drives:
        disk.take_last_bytes(drive)
    s3 = node.s3(6)
    for _ in range(20):
        s3.delete_object(Bucket=BUCKET, Key=objects.popitem()[0])
    node.check(objects)

    # Only the mirror can tell a new data directory of those deletes.
    node.kill()
    shutil.rmtree(node.data_dir)
    for drive in node.drives:
        (drive / "ballast").unlink()
    node.start()
    listed = {entry["Key"] for entry in node.s3(6).list_objects_v2(Bucket=BUCKET)["Contents"]}
    assert listed == set(objects)


def test_a_free_segment_with_copy_on_write_is_not_reused(lab):
    """Version 0.3 created such files, and they would be recycled for ever."""
    node = lab.node(cores=1, drives=0)
    node.drives.append(disk.mounted(500, kind="btrfs"))
    node.start()
    node.set_up()
    objects = node.fill("k", 5, 5000)
    assert node.stop() == 0
    log = node.stored("*/log-*")[-1]
    log.with_name("free-000000ff.seg").write_bytes(os.urandom(log.stat().st_size))

    node.start()
    node.check(objects)
    assert not any(map(has_copy_on_write, node.stored("*/*.seg")))
