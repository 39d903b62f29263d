"""Which way writes take to a drive, and that a write on the ring cannot race with the next process."""

import concurrent.futures
import fcntl
import pathlib
import platform
import re
import subprocess

import pytest

from support.cleanup import add_cleanup
from support.clients.generator import load
from support.faults import disk
from support.nodes.counters import kernel_counts
from support.nodes.lab import BUCKET, MIB, until
from support.nodes.server import temp_dir
from support.tools import require
from torture.resources import thread_names

KERNEL = tuple(int(number) for number in re.findall(r"\d+", platform.release())[:2])

pytestmark = [pytest.mark.root, pytest.mark.skipif(KERNEL < (6, 4), reason="writes use the ring only since Linux 6.4")]


def write_threads(node):
    names = thread_names(node)
    return names["file-commit"] + names["file-write"]


def write_paths(node):
    return [drive["write_path"] for drive in node.status()["members"][0]["drives"]]


def fill(node):
    return {**node.fill("small", 10, 5000), **node.fill("large", 2, 3 * MIB)}


@pytest.mark.parametrize("kind, io", [("ext4", "glommio"), ("xfs", "glommio"), ("ext4", "uring")])
def test_commits_are_durable_writes_on_the_ring(lab, kind, io):
    require("perf", root=True)
    node = lab.add(data_dir=disk.mounted(1400, kind=kind) / "data", drives=0, serve_args=["--io", io])
    node.check(fill(node))
    load(node.user, "put", requests=1)
    # One for the shard, and one for the Raft log.
    assert kernel_counts([node], node.user, "put", requests=50, connections=1)["syncs"] >= 2
    assert write_threads(node) == 0
    assert write_paths(node) == ["io_uring"] and "through io_uring on 1 drive\n" in node.run_command("status")[1]


@pytest.mark.serial
@pytest.mark.skipif(KERNEL < (6, 15), reason="no IORING_ENTER_NO_IOWAIT before Linux 6.15")
def test_idle_cores_do_not_count_as_waiting_for_io(lab):
    """Regression: `top` showed an idle server at 100 % I/O wait."""

    def blocked_tasks():
        return int(re.search(r"procs_blocked (\d+)", pathlib.Path("/proc/stat").read_text())[1])

    lab.add(cores=16, serve_args=["--io", "uring"])
    until(lambda: blocked_tasks() < 8)


def test_epoll_writes_on_threads(lab):
    node = lab.add(data_dir=disk.mounted(1400) / "data", drives=0, serve_args=["--io", "epoll"])
    node.check(fill(node))
    assert write_threads(node) > 0
    assert write_paths(node) == ["threads"] and "through threads on 1 drive\n" in node.run_command("status")[1]


def test_only_the_drive_with_another_file_system_writes_on_threads(lab):
    point = temp_dir("tmpfs")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1400m", "none", point], check=True)
    add_cleanup(subprocess.run, ["umount", "-l", point])
    node = lab.node(data_dir=disk.mounted(1400) / "data", drives=0, serve_args=["--io", "uring"])
    node.drives += [disk.mounted(1400), point]
    node.start()
    node.set_up()
    node.check(fill(node))
    assert write_threads(node) > 0
    assert write_paths(node) == ["io_uring", "threads"]
    assert "through io_uring on 1 drive, through threads on drive 2 of" in node.run_command("status")[1]


def test_a_restart_does_not_use_a_drive_on_which_a_killed_process_has_writes_in_flight(lab):
    hardware = disk.mounted(1600)
    point = disk.mounted(1400, on=hardware)
    node = lab.node(data_dir=disk.mounted(1400) / "data", cores=1, drives=0, serve_args=["--io", "uring"])
    node.drives.append(point)
    node.start()
    node.set_up()
    objects = fill(node)
    with concurrent.futures.ThreadPoolExecutor() as pool, disk.frozen(hardware):
        pool.submit(node.s3().put_object, Bucket=BUCKET, Key="in flight", Body=bytes(5000))
        node.wait_logged("the drive is down for writes")
        killed = node.process
        killed.kill()
        node.spawn()
        # If the kernel also holds a thread of the killed process, the data directory stays locked.
        until(lambda: not node.alive() or node.log().count("ready: s3") == 2, 120)
        assert node.process.poll() == 3 or "is missing" in node.checks()["drive_fault"]
    killed.wait()
    node.kill()
    node.start()
    node.check(objects)


def test_a_locked_file_costs_only_its_drive(lab):
    """Regression: the node never started."""
    node = lab.add(drives=3, cores=1)
    objects = fill(node)
    assert node.stop() == 0
    with open(min(node.drives[0].glob("core-*/log-*")), "rb") as file:
        fcntl.lockf(file, fcntl.LOCK_SH)
        node.start()
        until(lambda: "is locked by another program" in node.log())
        node.check(objects)
