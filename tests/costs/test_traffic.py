"""Compares a cluster's network and disk traffic with the theoretical minimum.

Disk traffic comes from the kernel's per-process counters, so the data must be on a real disk."""

import random
import time

import pytest

from support.clients.session import Session
from support.clients.values import value

MIB = 1 << 20
BLOCK = 64 << 10
# Seconds to wait for fresh metrics, which nodes publish once a second.
PUBLISHED = 2.5


pytestmark = [pytest.mark.serial, pytest.mark.shape(cores=1, drives=0)]


def disk_bytes(lab):
    """The bytes that all nodes have read from disk, and written, since their start."""
    both = [node.disk_bytes() for node in lab.running()]
    return [sum(counts) for counts in zip(*both)]


def test_a_large_put_sends_the_leader_its_shard_and_little_else(lab):
    lab.cluster(3)
    puts = 10
    size = 64 * MIB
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
    assert raft < shards / 100
    assert shards / puts <= 1.005 * size / 2


def test_a_range_request_reads_only_its_blocks(lab):
    lab.cluster(3)
    size = 1 << 30
    session, rng = Session(lab.nodes[-1]), random.Random(1)
    content = value(1, size)
    assert session.put(lab.bucket, "large", content).status == 200
    for length, limit in ((4096, BLOCK * 1.2), (MIB, MIB * 1.2)):
        count = 100
        before, _ = disk_bytes(lab)
        for _ in range(count):
            start = rng.randrange(size - length)
            reply = session.get(lab.bucket, "large", (start, start + length))
            assert reply.status == 206 and reply.body == content[start : start + length], reply
        read = (disk_bytes(lab)[0] - before) / count
        assert read <= limit, f"a range of {length} bytes"


def test_repair_reads_k_times_the_lost_bytes_and_writes_them_once(lab):
    nodes = lab.cluster(6)
    data_shards = 4
    for count, size in ((12, 64 * MIB), (200, MIB), (500, 4096)):
        nodes[0].fill(f"{size}-", count, size)
    lab.healed()
    time.sleep(PUBLISHED)
    lost = nodes[-1].metric("hamster_live_bytes")
    # This includes the files that every new node prepares.
    _, written_originally = nodes[-1].disk_bytes()
    nodes[-1].kill()
    read_before, written_before = disk_bytes(lab)
    lab.replace(nodes[-1])
    lab.healed(400)
    read, written = disk_bytes(lab)
    assert read - read_before <= 1.05 * data_shards * lost
    assert 0.9 * lost <= written - written_before <= written_originally + 0.25 * lost
