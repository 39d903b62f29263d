"""Measures a cluster's network and disk traffic and compares it with the theoretical minimum.

    tests/costs/test_traffic.py [--parts sent,ranges,repair]

sent      a large PUT sends the leader its shard of the object, and little else
ranges    a range request reads only the blocks that it covers, on whichever nodes hold them
repair    after one of six nodes is lost, repair reads k times the lost bytes, writes them once, and barely slows
clients

Disk traffic comes from the kernel's per-process counters, so the data must be on a real disk. Needs root.
"""

import argparse
import pathlib
import random
import sys
import threading
import time


from support.faults.network import NetworkLab, enter_network
from support.clients.session import Session
from support.clients.values import value

MIB = 1 << 20
BLOCK = 64 << 10
# Seconds to wait for fresh metrics, which nodes publish once a second.
PUBLISHED = 2.5


class Costs:
    """Prints measurements and records those that exceed their limits."""

    def __init__(self):
        self.exceeded = []

    def add(self, what, found, limit, unit):
        print(f"{what:<60}{found:>10.2f} {unit} (at most {limit:.2f})", flush=True)
        if found > limit:
            self.exceeded.append(what)


def small_nodes(count):
    """Starts a cluster whose nodes have one core, and only their data directory as a drive."""
    lab = NetworkLab(cores=1, drives=0)
    lab.cluster(count)
    return lab


def disk_bytes(lab):
    """The bytes that all nodes have read from disk, and written, since their start."""
    both = [node.disk_bytes() for node in lab.nodes]
    return [sum(counts) for counts in zip(*both)]


def sent(costs):
    lab, puts, size = small_nodes(3), 10, 64 * MIB
    leader = lab.leader()
    node = next(node for node in lab.nodes if node is not leader)
    session = Session(node)

    def counted():
        time.sleep(PUBLISHED)
        return [node.metric("hamster_peer_sent_bytes_total", peer=leader.name, link=it) for it in ("raft", "data")]

    before = counted()
    for number in range(puts):
        assert session.put(lab.bucket, f"large-{number}", value(number, size)).status == 200
    raft, shards = (now - then for now, then in zip(counted(), before))
    costs.add("64 MiB PUT: commands and Raft's messages to the leader", raft / puts / 1024, 64, "KiB")
    costs.add("64 MiB PUT: bytes to the leader, by those of its shard", shards / puts / (size / 2), 1.005, "times")
    for node in lab.nodes:
        node.remove()


def ranges(costs):
    lab, size = small_nodes(3), 1 << 30
    session, rng = Session(lab.nodes[-1]), random.Random(1)
    content = value(1, size)
    assert session.put(lab.bucket, "large", content).status == 200
    for length, limit in ((4096, BLOCK * 1.2), (MIB, MIB * 1.2)):
        count = 100
        before, _ = disk_bytes(lab)
        for _ in range(count):
            start = rng.randrange(size - length)
            reply = session.get(lab.bucket, "large", (start, start + length))
            assert reply.status == 206 and reply.body == content[start:start + length], reply
        read = (disk_bytes(lab)[0] - before) / count
        costs.add(f"{length >> 10} KiB of a 1 GiB object: read from disks", read / 1024, limit / 1024, "KiB")
    for node in lab.nodes:
        node.remove()


class Client(threading.Thread):
    """Writes and reads small objects, and records each request's latency."""

    def __init__(self, node, bucket):
        super().__init__(daemon=True)
        self.session, self.bucket, self.took, self.ended = Session(node), bucket, [], threading.Event()

    def run(self):
        while not self.ended.wait(0.005):
            for operation in (lambda: self.session.put(self.bucket, "small", b"x" * 4096), lambda: self.session.get(self.bucket, "small")):
                began = time.monotonic()
                assert operation().status == 200
                self.took.append(time.monotonic() - began)

    def results(self):
        """The number of requests since the last call, and their 99th percentile in milliseconds."""
        assert self.is_alive(), "a request failed"
        took, self.took = sorted(self.took), []
        return len(took), took[len(took) * 99 // 100] * 1000


def repair(costs):
    lab, k = small_nodes(6), 4
    session = Session(lab.nodes[0])
    for count, size in ((12, 64 * MIB), (200, MIB), (500, 4096)):
        for number in range(count):
            assert session.put(lab.bucket, f"{size}-{number}", value(number, size)).status == 200
    client = Client(lab.nodes[1], lab.bucket)
    client.start()
    time.sleep(5)
    client.results()
    _, written = disk_bytes(lab)
    time.sleep(15)
    requests, quiet = client.results()
    per_request = (disk_bytes(lab)[1] - written) / requests
    victim = lab.nodes[-1]
    live = [node.metric("hamster_live_bytes") for node in lab.nodes]
    victim.kill()
    victim.wipe()
    victim.start()
    (read, written), began = disk_bytes(lab), time.monotonic()
    client.results()
    while sum(node.metric("hamster_live_bytes") for node in lab.nodes) < sum(live) * 0.999:
        assert time.monotonic() - began < 400, "the lost shards were not rebuilt"
        time.sleep(0.5)
    requests, during = client.results()
    client.ended.set()
    client.join()
    read_now, written_now = disk_bytes(lab)
    print(f"{live[-1] / MIB:.0f} MiB were lost, and rebuilt after {time.monotonic() - began:.0f} s", flush=True)
    costs.add("repair: p99 of 4 KiB PUTs and GETs, by that before", during / quiet, 1.3, "times")
    costs.add("repair: read from disks, by what was lost", (read_now - read) / live[-1], k * 1.05, "times")
    written_now -= requests * per_request
    costs.add("repair: written to disks, by what was lost", (written_now - written) / live[-1], 1.05, "times")
    for node in lab.nodes:
        node.remove()


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--parts", default="sent,ranges,repair")
    args = options.parse_args()
    enter_network()
    costs, parts = Costs(), {part.__name__: part for part in (sent, ranges, repair)}
    for part in args.parts.split(","):
        parts[part](costs)
    if costs.exceeded:
        raise SystemExit("\n".join(["costs: more than allowed:", *costs.exceeded]))
    print("costs: passed")


if __name__ == "__main__":
    main()
