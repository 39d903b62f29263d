"""Chaos test: runs a mixed load on all nodes while they are killed, frozen, partitioned and added, and while the master
key is rotated. No acknowledged write may be lost or corrupted, and every operation must succeed with SDK-style retries.
Prints the acknowledged operations per second before, during and after each event.

    tests/cluster/membership/test_churn.py [--nodes 3] [--cores 2] [--clients 6] [--seconds 8] [--seed N]

The self-checking workload is in tests/support/clients/load.py. Needs root, since each node has its own network namespace.
"""

import argparse
import os
import pathlib
import random
import subprocess
import sys
import time


from support.clients.failover import ClusterWorker, run_workers
from support.faults.network import NetworkLab, enter_network
from support.faults.disk import MIB, fill, mounted
from support.nodes.lab import until
from support.clients.load import verify_all
from support.nodes.server import temp_dir
from support.clients.session import Session
from support.clients.values import value

# Each shard has several extents, also with six nodes.
LARGE = 300 * MIB


def killed(lab, node, seconds):
    """Kills as many nodes together as the cluster tolerates."""
    count = 1 if len(lab.nodes) < 5 else 2
    others = [other for other in lab.nodes if other is not node]
    victims = [node, *others[: count - 1]]
    for victim in victims:
        victim.kill()
    time.sleep(seconds)
    for victim in victims:
        victim.start()


def killed_alone(node, seconds):
    node.kill()
    time.sleep(seconds)
    node.start()


def leader_killed(lab, _, seconds):
    killed_alone(lab.leader(), seconds)


def leaders_killed(lab, _, seconds):
    for _ in range(3):
        killed_alone(lab.leader(), seconds)


def leader_frozen(lab, _, seconds):
    node = lab.leader()
    node.freeze()
    time.sleep(seconds)
    node.thaw()


def cut_off(lab, node, seconds):
    node.cut()
    time.sleep(seconds)
    node.heal()


def deaf(_, node, seconds):
    """The node sends but receives nothing: every packet is larger than the token bucket."""
    node.shape("tbf", "rate", "8kbit", "burst", "10", "limit", "10")
    time.sleep(seconds)
    node.shape("pfifo_fast")


def slow(_, node, seconds):
    node.shape("tbf", "rate", "20mbit", "burst", "32kb", "latency", "400ms")
    time.sleep(seconds)
    node.shape("pfifo_fast")


def leader_cut_off(lab, _, seconds):
    cut_off(lab, lab.leader(), seconds)


def shut_down(lab, node, seconds):
    assert node.stop() == 0
    time.sleep(seconds)
    node.start()


def all_killed(lab, _, seconds):
    for node in lab.nodes:
        node.kill()
    time.sleep(1)
    for node in reversed(lab.nodes):
        node.spawn()
    for node in lab.nodes:
        node.wait_ready()


def nodes_added(lab, _, seconds):
    for _ in range(3):
        lab.add()
    time.sleep(seconds)


def replaced(lab, _, seconds):
    """Wipes and replaces the last node. The first node must stay, since it issues the join token."""
    node = lab.nodes[-1]
    node.kill()
    node.wipe()
    time.sleep(seconds)
    node.start()


def moved(_, node, seconds):
    """Restarts the node at another address, which it announces to its peers."""
    node.kill()
    node.move()
    time.sleep(seconds)
    node.start()


def disk_full(_, node, seconds):
    """Moves the node's data to a separate disk and fills that disk with a ballast file."""
    assert node.stop() == 0
    point = mounted("cluster", 3 << 10)
    subprocess.run(["cp", "-a", "--sparse=never", node.data_dir, *node.drives, point], check=True)
    node.delete()
    node.data_dir = point / node.data_dir.name
    node.drives = [point / path.name for path in node.drives]
    ballast = fill(point, 150 * MIB)
    node.start()
    time.sleep(seconds)
    ballast.unlink()


def key_rotated(lab, node, seconds):
    """Enables encryption, then rotates the master key. Each change of keys is a rolling restart."""
    usual = {node: node.serve_args for node in lab.nodes}
    old, new = (temp_dir("keys") / "key" for _ in range(2))
    for path in (old, new):
        path.write_bytes(os.urandom(32))

    def restart(*flags):
        for each in lab.nodes:
            assert each.stop() == 0
            each.serve_args = [*usual[each], *flags]
            each.start()
        lab.shape["serve_args"] = flags

    restart("--master-key-file", old)
    node.cli("encrypt", "--data-dir", node.data_dir)
    time.sleep(seconds)
    restart("--master-key-file", old, "--new-master-key-file", new)
    node.cli("rotate-key", "--data-dir", node.data_dir)
    restart("--master-key-file", new)


def rotten(lab, node, _):
    """Flips bits in the node's extent segments. Reads find some of the corruption, and a scrub finds the rest."""
    lab.healed(300)
    node.kill()
    for path in node.stored("core-*/extent-*.seg"):
        with open(path, "r+b") as file:
            for at in range(100_000, path.stat().st_size, 300_000):
                file.seek(at)
                byte = file.read(1)[0]
                file.seek(at)
                file.write(bytes([byte ^ 1]))
    node.start()
    node.cli("scrub", "--no-wait", "--data-dir", node.data_dir)
    until(lambda: "scrub finished" in node.log_path.read_text(errors="replace"), 600, "the scrub")


EVENTS = (
    killed, leader_killed, leaders_killed, leader_frozen, cut_off, leader_cut_off, deaf, slow, shut_down, all_killed,
    replaced, moved, key_rotated, nodes_added, disk_full, rotten,
)


class Rate:
    """Measures the clients' acknowledged operations per second."""

    def __init__(self, workers):
        self.workers, self.last = workers, (time.monotonic(), self.count(workers))

    @staticmethod
    def count(workers):
        return sum(worker.writes + worker.deletes + worker.reads for worker in workers)

    def next(self):
        """The rate since the last call."""
        (then, before), self.last = self.last, (time.monotonic(), self.count(self.workers))
        return (self.last[1] - before) / (self.last[0] - then)


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--nodes", type=int, default=3)
    options.add_argument("--cores", type=int, default=2)
    options.add_argument("--clients", type=int, default=6)
    options.add_argument("--seconds", type=float, default=8)
    options.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    options.add_argument("--events", default=",".join(event.__name__ for event in EVENTS))
    args = options.parse_args()
    enter_network()
    print(f"cluster: {args.nodes} nodes, {args.clients} clients, --seed {args.seed}", flush=True)
    rng = random.Random(args.seed)
    lab = NetworkLab(cores=args.cores)
    lab.cluster(args.nodes)
    workers = [ClusterWorker(number, lab, rng, None, keys=20) for number in range(args.clients)]
    Session(lab.nodes[0].user).create_bucket("large")
    large = {str(number): value(number, LARGE) for number in range(2)}
    for key, content in large.items():
        assert Session(rng.choice(lab.nodes).user, 60).put("large", key, content).status == 200
    events = {event.__name__: event for event in EVENTS}
    for name in args.events.split(","):
        workers, stop = run_workers(lab, workers, rng)
        rate = Rate(workers)
        time.sleep(2)
        before = rate.next()
        events[name](lab, rng.choice(lab.nodes), args.seconds)
        during = rate.next()
        time.sleep(2)
        after = rate.next()
        stop.set()
        for worker in workers:
            worker.join(60)
            if worker.error or worker.fault:
                raise SystemExit(f"cluster: {name}: client {worker.number}: {worker.error or worker.fault!r}")
        slowest, operation = max(worker.session.slowest for worker in workers)
        failures = verify_all(lab.nodes[rng.randrange(len(lab.nodes))].user, lab.bucket, workers)
        if failures:
            raise SystemExit("\n".join([f"cluster: LOST after {name}", *failures[:20]]))
        rates = f"{before:4.0f} operations/s before, {during:4.0f} during, {after:4.0f} after"
        print(f"{name:>15}: {rates}; the slowest ({operation}) took {slowest:.1f} s", flush=True)
    began = time.monotonic()
    lab.healed(300)
    took = time.monotonic() - began
    print(f"fully redundant after {took:.0f} s", flush=True)
    for key, content in large.items():
        assert Session(rng.choice(lab.nodes).user, 60).get("large", key).body == content, key
    for node in lab.nodes:
        assert node.stop() == 0, node.log_tail()
        node.delete()
    print("cluster: passed")


if __name__ == "__main__":
    main()
