"""The faults that the torture test draws. Each is a context manager that breaks a node and then mends it.

A cluster of three nodes must keep serving through any one of them, except for `power_cut_of_all`."""

import contextlib
import math
import pathlib
import random
import time

from support.faults import disk
from support.faults.network import RULES

from .cluster import cut_power, power_on

# These end the node's process.
RESTARTING = []
OTHERS = []


def restarting(function):
    RESTARTING.append(contextlib.contextmanager(function))
    return RESTARTING[-1]


def fault(function):
    OTHERS.append(contextlib.contextmanager(function))
    return OTHERS[-1]


@restarting
def kill(cluster, node):
    node.kill()
    yield
    node.start()


@restarting
def power_cut(cluster, node):
    cut_power([node])
    yield
    power_on([node])


@restarting
def damaged_metadata(cluster, node):
    """Damages some files of the store and the newer checkpoint. The scrub finds what the start does not."""
    node.kill()
    files = [path for path in (node.data_dir / "meta").rglob("*") if path.is_file() and path.stat().st_size]
    for path in random.sample(files, random.randint(1, len(files))):
        random.choice([disk.flip_bit, pathlib.Path.unlink])(path)
    for path in sorted(node.data_dir.glob("raft/*.checkpoint"))[1:2]:
        disk.flip_bit(path)
    yield
    node.start()
    code, said = node.run_command("scrub")
    assert code in (0, 1) and "inconsistent" not in said, said


@contextlib.contextmanager
def lost_system_disk(cluster, node):
    """A single node restores its data directory from the copies on its drives."""
    cut_power([node])
    node.system_disk.swap()
    for drive in node.disks:
        drive.reconnect()
    yield
    node.start()


@restarting
def power_cut_during_a_checkpoint(cluster, node):
    node.does("scrub", "--no-wait")
    time.sleep(random.random())
    cut_power([node])
    yield
    power_on([node])


@contextlib.contextmanager
def power_cut_of_all(cluster, node):
    """The power returns at once, and `node` stays off for longer."""
    cut_power(cluster.nodes)
    power_on([other for other in cluster.nodes if other is not node])
    yield
    power_on([node])


@fault
def freeze(cluster, node):
    node.freeze()
    yield
    node.thaw()


@fault
def wrong_clock(cluster, node):
    beyond_retention = ["+10m", "+45d", "+3650d"]
    offset = random.choice(["+5", "-40", "-10m", "-45d", *beyond_retention])
    if offset in beyond_retention:
        node.clock_ahead_until = math.inf
    node.set_clock(offset)
    yield
    node.set_clock("+0")
    node.clock_ahead_until = min(node.clock_ahead_until, time.monotonic())


def peers(cluster, node):
    return [other for other in cluster.nodes if other is not node]


@contextlib.contextmanager
def dropping(node, senders, match="", is_mutual=True):
    """Drops the packets from `senders` to `node` that fit the nftables expression `match`, and by default those
    back."""
    addresses = ", ".join(sender.host for sender in senders)
    node.nft(RULES % f"ip saddr {{ {addresses} }} {match} drop")
    if is_mutual:
        node.nft((RULES % f"ip daddr {{ {addresses} }} {match} drop").replace("input", "output"))
    yield
    node.nft("flush ruleset")


@fault
def partition(cluster, node):
    """Clients still reach the node."""
    with dropping(node, peers(cluster, node)):
        yield


@fault
def one_broken_link(cluster, node):
    """Yields the other end, which has the fault too. An end that cannot reach the leader is not ready, and refuses
    requests."""
    other_end = random.choice(peers(cluster, node))
    with dropping(node, [other_end]):
        yield other_end


@fault
def one_way_partition(cluster, node):
    with dropping(node, peers(cluster, node), is_mutual=False):
        yield


@fault
def lossy_links(cluster, node):
    with dropping(node, peers(cluster, node), f"numgen random mod 100 < {random.choice([3, 15, 40])}"):
        yield


@fault
def large_packets_lost(cluster, node):
    with dropping(node, peers(cluster, node), "meta length > 1200"):
        yield


@fault
def flapping_links(cluster, node):
    def seconds():
        return random.uniform(0.5, 3)

    with disk.intermittent(lambda: dropping(node, peers(cluster, node)), seconds, seconds):
        yield


@fault
def slow_links(cluster, node):
    node.throttle(random.choice(["1mbit", "20mbit"]))
    yield
    node.unthrottle()


@fault
def hung_drive(cluster, node):
    with disk.frozen(random.choice(node.disks).hardware):
        yield


@fault
def hung_system_disk(cluster, node):
    with disk.frozen(node.system_disk.hardware):
        yield


@fault
def slow_drive(cluster, node):
    with disk.limping(random.choice(node.disks).point):
        yield


@fault
def slow_system_disk(cluster, node):
    with disk.limping(node.system_disk.point):
        yield


@fault
def full_drive(cluster, node):
    with random.choice(node.disks).filled(20 * disk.MIB):
        yield


@fault
def full_system_disk(cluster, node):
    """It leaves less than the node's reserve, but enough to go on."""
    with node.system_disk.filled(150 * disk.MIB):
        yield


@fault
def pulled_drive(cluster, node):
    victim = random.choice(node.disks)
    victim.pull()
    yield
    victim.reconnect()


@fault
def rotting_drive(cluster, node):
    """Nobody can know of damage that nothing has read, so a scrub follows. If the drive stays, the next loss shows what
    the scrub missed."""
    victim = random.choice(node.disks)
    for path in victim.point.glob("core-*/*.seg"):
        with contextlib.suppress(FileNotFoundError):
            size = path.stat().st_size
            disk.rot(path, [random.randrange(size - 4) for _ in range(size // (256 << 10))])
    yield
    code, said = node.run_command("scrub")
    assert code in (0, 1), said
    if node.drive(victim.point)["corrupting"] or random.random() < 0.3:
        victim.pull()
        cluster.replace_drive(node, victim)


@fault
def second_site_down(cluster, node):
    cluster.replica.kill()
    yield
    cluster.replica.start()


OF_A_CLUSTER = RESTARTING * 2 + OTHERS
# A single node serves through these.
OF_DRIVES = [hung_drive, slow_drive, full_drive, pulled_drive, rotting_drive, second_site_down]
# It has no links to break, and no other clock that could tell it that its own is wrong. A full system disk rightly
# stops its writes.
OF_A_SINGLE_NODE = [*RESTARTING, *OF_DRIVES, freeze, hung_system_disk, slow_system_disk]
