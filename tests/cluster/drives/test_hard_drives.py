"""Background work reads a hard drive in the order of the disk, and leaves it to clients half of the time.

The seeks are counted on a model. With `-s`, the tests print the figures of docs/explanation/scaling.md."""

import concurrent.futures
import contextlib
import os
import random
import re
import shutil
import threading
import time

import pytest

from support.faults import disk
from support.faults.hard_drive import BYTES_PER_SECOND, SEEK_SECONDS, HardDrive
from support.nodes.lab import BUCKET, KIB, MIB, until

pytestmark = pytest.mark.root

# Objects of one size, in two numbers that are ten times apart.
AMOUNTS = [(4 * KIB, 1000), (4 * KIB, 10_000), (64 * KIB, 1000), (64 * KIB, 10_000), (4 * MIB, 20), (4 * MIB, 200)]
# The first segments of a drive are short, and each takes a seek. The copy of the metadata takes some too.
FIXED_SEEKS = 40
# A drive that seeks once for this many bytes moves them at 70 % of its sequential rate.
BYTES_PER_SEEK = SEEK_SECONDS * BYTES_PER_SECOND * 0.7 / 0.3


def other_disk():
    return disk.mounted(2048)


def declare_ssds(node, paths):
    """The kernel's flag of a loop device is not trusted."""
    node.does("tune", "--drive-classes", "off")
    for path in paths:
        node.does("drive", "class", path, "ssd", "--yes")


def add_node(lab, *others):
    """Starts a node whose last drive is the model. Returns both. The first drive gets the copy of the metadata."""
    drive = HardDrive(2048)
    node = lab.node(drives=0)
    node.drives = [*others, drive.point]
    node.start()
    if len(lab.nodes) == 1:
        node.set_up()
    return node, drive


def fill(node, size, count):
    """Like `Member.fill`, with several clients."""
    objects = {f"k{number}": os.urandom(size) for number in range(count)}
    s3 = node.s3(6)
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: s3.put_object(Bucket=BUCKET, Key=key, Body=objects[key]), objects))
    return objects


def sample(objects):
    return dict(list(objects.items())[:: 1 + len(objects) // 100])


@contextlib.contextmanager
def reading_sequentially(drive, work, bytes_per_seek=BYTES_PER_SEEK, other_reads=0):
    """Checks and prints the seeks of the block, during which other work may read `other_reads` times. Yields its
    `Counts`."""
    with drive.counting() as counts:
        yield counts
    # Probes, deletes and the copy of the metadata are written at intervals, so a slow machine has more of them. Each
    # takes the head away, and the next read brings it back.
    own_seeks = max(counts.read_seeks - counts.write_seeks, 0)
    print(f"\n{work}: {own_seeks} seeks of its own, {counts.seeks} in all; {counts}")
    assert own_seeks <= FIXED_SEEKS + 2 * other_reads + counts.read_bytes / bytes_per_seek


def mirror_bytes(drive):
    return sum(path.stat().st_size for path in (drive.point / "metadata").rglob("*") if path.is_file())


def scrub_report(said):
    """Returns the numbers of shards that the first node has read, and has found damaged."""
    report = re.search(r"(\d+) shards .* (\d+) damaged, 0 skipped", said)
    assert report, said
    return int(report[1]), int(report[2])


@pytest.mark.parametrize(("size", "count"), AMOUNTS)
def test_the_scrub_reads_a_drive_from_front_to_back(lab, size, count):
    node, drive = add_node(lab)
    fill(node, size, count)
    # Beside the shards, the scrub reads the drive's mirror of the metadata in pieces of 1 MiB: once as it is, and again
    # when the mirror has the scrub's new checkpoint.
    mirror_read_bytes = 2 * mirror_bytes(drive)

    work = f"scrub of {count} x {size // KIB} KiB"
    with reading_sequentially(drive, work, other_reads=mirror_read_bytes // MIB) as counts:
        assert scrub_report(node.does("scrub")) == (count, 0)

    shard_bytes_max = (size + 8 * KIB) * count * 1.01
    assert size * count <= counts.read_bytes <= shard_bytes_max + mirror_read_bytes + MIB


@pytest.mark.parametrize(
    ("size", "count", "nodes"), [*((*amount, 1) for amount in AMOUNTS), (64 * KIB, 1000, 2), (4 * MIB, 20, 2)]
)
def test_a_drain_reads_a_drive_from_front_to_back(lab, size, count, nodes):
    node, drive = add_node(lab, other_disk()) if nodes == 1 else add_node(lab)
    if nodes == 2:
        lab.cluster(1, drives=1)
    objects = fill(node, size, count)
    assert lab.healed()["profile"] == "1+1"
    node.does("tune", "--repair-rate", "1KiB")
    if nodes == 2:
        lab.cluster(1, drives=1)
    else:
        node.drives.append(other_disk())
        node.restart()
    node.does("drain", "--node", node.name, "--drive", drive.point, "--yes", "--no-wait")
    with reading_sequentially(drive, f"drain of {count} x {size // KIB} KiB, {nodes} nodes") as counts:
        node.does("tune", "--repair-rate", "1GiB")
        until(lambda: not node.drive(drive.point)["shards"], 300, "the drain")
    assert counts.read_bytes >= size * count / 2
    assert counts.write_bytes <= size * count / 10 + 2 * MIB, "shards that are about to leave were compacted"
    assert not node.job("drain")["errors"]
    node.check(sample(objects))


@pytest.mark.parametrize(("size", "count"), [(64 * KIB, 1500), (512 * KIB, 400)])
def test_a_repair_reads_its_sources_from_front_to_back(lab, size, count):
    node, drive = add_node(lab, other_disk(), other_disk())
    objects = fill(node, size, count)
    assert lab.healed()["profile"] == "2+1"
    node.does("tune", "--repair-rate", "1KiB")
    node.stop()
    for path in node.drives[1].iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    node.drives[1] = other_disk()
    node.serve_args += ["--replaces-drive", "2"]
    node.start()
    # The order is that of one source. Concurrent uploads lie in a slightly different order on the others.
    with reading_sequentially(drive, f"repair of {count} x {size // KIB} KiB", bytes_per_seek=400 * KIB) as counts:
        node.does("tune", "--repair-rate", "1GiB")
        lab.healed(300)
    assert counts.read_bytes >= size * count / 4
    node.check(sample(objects))


@pytest.mark.parametrize("size", [32 * MIB, 320 * MIB])
def test_a_large_get_reads_on(lab, size):
    node, drive = add_node(lab)
    objects = fill(node, size, 1)
    with reading_sequentially(drive, f"GET of {size // MIB} MiB") as counts:
        node.check(objects)
    assert counts.read_bytes >= size


def test_the_scrub_finds_a_bad_sector_a_wrong_bit_and_a_lost_file_and_blames_no_neighbour(lab):
    node, drive = add_node(lab)
    objects = {**node.fill("small", 200, 16 * KIB), **node.fill("large", 1, 3 * MIB)}

    def find(key):
        """Returns the file and the offset of the middle of an object."""
        middle = objects[key][8 * KIB :][:32]
        found = ((path, path.read_bytes().find(middle)) for path in node.stored("core-*/*.seg"))
        return next((path, offset) for path, offset in found if offset >= 0)

    wrong_bit, bad_sector, (lost_file, _) = find("small50"), find("small150"), find("large0")
    disk.flip_bit(*wrong_bit)
    drive.spoil(*bad_sector)
    lost_file.unlink()
    assert scrub_report(node.refuses("scrub")) == (len(objects), 3)
    damaged = re.findall(rf'missing or corrupt.* object="{BUCKET}/(\w+)"', node.log())
    assert sorted(damaged) == ["large0", "small150", "small50"]


def test_the_scrub_continues_after_a_restart_and_misses_nothing(lab):
    node, drive = add_node(lab)
    size, count = 16 * KIB, 2500
    fill(node, size, count)
    node.does("tune", "--scrub-rate", "2MiB")
    node.does("scrub", "--no-wait")
    until(lambda: node.job("scrub")["done_blobs"] >= count * 0.7, 120, "most of the scrub")
    node.does("tune", "--scrub-rate", "64KiB")
    node.restart()
    assert "scrub finished" not in node.log()
    with drive.counting() as counts:
        node.does("tune", "--scrub-rate", "1GiB")
        node.wait_logged("scrub finished")
    assert re.search(rf"scrub finished .*shards={count} skipped=0", node.log())
    # The drive's mirror of the metadata is read back as well.
    assert counts.read_bytes - mirror_bytes(drive) < 0.75 * size * count


@contextlib.contextmanager
def clients(node, keys, count):
    """Runs clients that read random objects, and yields the list of those that they have got."""
    s3, stop, got = node.user.boto3(max_pool_connections=count), threading.Event(), []

    def read():
        while not stop.is_set():
            key = random.choice(keys)
            s3.get_object(Bucket=BUCKET, Key=key)["Body"].read()
            got.append(key)

    with concurrent.futures.ThreadPoolExecutor(count) as pool:
        tasks = [pool.submit(read) for _ in range(count)]
        try:
            yield got
        finally:
            stop.set()
        for task in tasks:
            task.result()


def test_a_busy_hard_drive_is_not_called_slow_beside_an_ssd(lab):
    node, drive = add_node(lab, other_disk())
    declare_ssds(node, node.drives[:1])
    # They exceed the cache.
    keys = list(fill(node, 512 * KIB, 600))
    lab.healed()
    drive.take_time()
    with clients(node, keys, 64) as got:
        until(lambda: node.drive(drive.point)["slow"] or len(got) >= 3000, 300, "the reads")
    assert not node.drive(drive.point)["slow"]
    assert not re.search("the disk is (slow|hung)", node.log())


def test_a_drain_of_an_ssd_is_shared_among_the_cores(lab):
    node = lab.node(drives=0)
    node.drives = [other_disk() for _ in range(2)]
    node.start()
    node.set_up()
    objects = fill(node, 64 * KIB, 100)
    node.drives.append(other_disk())
    node.restart()
    declare_ssds(node, node.drives)
    # The node takes note of the classes in the background.
    time.sleep(3)
    node.does("drain", "--node", node.name, "--drive", "1", "--yes")
    assert set(re.findall(r"repair started core=(\d)", node.log())) == {"0", "1"}
    node.check(objects)
