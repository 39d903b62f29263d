"""Each way in which a drive half works, on a real file system, under checked load: on one node with four drives and on
three nodes with two each. The faults that block or fail a write are repeated on epoll and on our own executor."""

import contextlib
import time

import pytest

from support.clients.traffic import Load
from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until
from support.nodes.server import temp_dir

pytestmark = pytest.mark.root


class Victim:
    """The drive that gets the fault. Its image lies on another file system, which stands for its hardware."""

    def __init__(self):
        self.hardware = disk.mounted(1600)
        self.point = disk.mounted(1400, on=self.hardware)
        self.node = None


@contextlib.contextmanager
def hung(victim):
    with disk.frozen(victim.hardware):
        yield "drive_fault"


@contextlib.contextmanager
def frozen(victim):
    with disk.frozen(victim.point):
        yield "drive_fault"


@contextlib.contextmanager
def slow(victim):
    with disk.limping(victim.point):
        yield "drive_slow"


@contextlib.contextmanager
def read_only(victim):
    with disk.immutable(victim.point):
        yield "drive_fault"


@contextlib.contextmanager
def failing_writes(victim):
    """The probe still works."""
    with disk.immutable(*victim.point.glob("core-*")):
        yield "drive_fault"


@contextlib.contextmanager
def full(victim):
    ballast = disk.fill(victim.point, 20 * MIB)
    yield "drive_full"
    ballast.unlink()


@contextlib.contextmanager
def corrupting(victim):
    def is_repaired(status):
        return not status["data"]["pending"]["repair"]["blobs"]

    disk.rot_extents(victim.point)
    victim.node.refuses("scrub")
    victim.node.shows(is_repaired)
    victim.node.corrupt_again(victim.point)
    victim.node.shows(is_repaired)
    yield "drive_corrupting"
    victim.node.does("scrub")
    victim.node.does("drive", "add", victim.point, "--yes")


def drive_warnings(node):
    checks = node.status()["health"]["checks"]
    return [check for check in checks if check["name"].startswith("drive_") and check["status"] != "OK"]


@pytest.mark.parametrize("fault", [hung, frozen, slow, read_only, failing_writes, full, corrupting])
@pytest.mark.parametrize("nodes, drives", [(1, 4), (3, 2)])
def test_a_drive_that_half_works_is_named_and_costs_no_request(lab, nodes, drives, fault):
    check_fault(lab, nodes, drives, fault)


@pytest.mark.parametrize("fault", [hung, frozen, slow, read_only])
def test_a_drive_that_half_works_costs_no_request_on_epoll(lab, fault):
    check_fault(lab, 1, 4, fault, serve_args=["--io", "epoll"])


@pytest.mark.variants(own_executor="full")
@pytest.mark.parametrize("fault", [hung, frozen, read_only])
def test_a_drive_that_half_works_costs_no_request_on_our_own_executor(lab, fault):
    check_fault(lab, 1, 4, fault)


def check_fault(lab, nodes, drives, fault, **settings):
    victim = Victim()
    for number in range(nodes):
        node = lab.node(drives=drives, **settings)
        if number == nodes - 1:
            victim.node, node.drives[-1] = node, victim.point
        # Equal weights give the small file system its share of the shards.
        node.drives = [path if path == victim.point else disk.mounted(1400) for path in node.drives]
        node.start()
        if number == 0:
            node.set_up()
    lab.settle()
    asked = lab.nodes[0]
    objects = {**asked.fill("small", 20, 5000), **asked.fill("medium", 10, 200_000)}
    # On 4+2, the shards of smaller objects are in the log.
    objects |= asked.fill("large", 30, 700_000)
    others = {*objects, "without retries", *(f"during{number}" for number in range(6))}
    with Load(lab, has_disk_faults=True).running(others):
        with fault(victim) as check:
            until(lambda: any(it["name"] == check for it in drive_warnings(asked)), 60, check)
            # `status` asks the drive's node, while writes learn of the fault with the next ping.
            time.sleep(2)
            # A drive that flaps would be used again meanwhile.
            deadline = time.monotonic() + (14 if fault is failing_writes else 1)
            s3 = asked.s3()
            while time.monotonic() < deadline:
                for size in (5000, 300_000):
                    s3.put_object(Bucket=BUCKET, Key="without retries", Body=bytes(size))
                named = drive_warnings(asked)
                assert named and all(str(victim.point) in it["message"] for it in named), named
            assert all(node.is_ready() and node.admin("/health/live")[0] == 200 for node in lab.nodes)
            objects.update(asked.fill("during", 6, 300_000))
            asked.check(objects)
        until(lambda: not drive_warnings(asked), 90, "the drive to recover")
    lab.healed()
    asked.shows(lambda status: status["health"]["status"] == "OK")
    asked.check(objects)


def test_a_stop_copies_the_removed_logs_of_a_drive_while_the_data_directory_hangs(lab):
    """Regression: the node exited as soon as it saw the hang, which closed the only handles of the logs."""
    system = disk.mounted(1400)
    node = lab.node(data_dir=system / "data", cores=2, drives=0)
    node.log_path = temp_dir("log") / "node.log"
    node.drives.append(disk.mounted(1400))
    node.start()
    node.set_up()
    objects = node.fill("small", 200, 100_000)
    with disk.frozen(system):
        node.wait_logged("the drive is down for writes")
        until(lambda: "node's disk hung" in node.run_command("status")[1])
        with disk.limping(node.drives[0]):
            time.sleep(0.5)
            for path in node.stored("*/log-*"):
                path.unlink()
            node.process.terminate()
            until(lambda: "cannot close the data directory" in node.log(), seconds=180)
    assert node.process.wait(30) == 1
    node.start()
    node.check(objects)
