"""Fills a small loop-mounted ext4 file system. Uploads must get 507, reads and deletes must keep working, writes must
resume automatically after deletes, and no acknowledged write may be lost, even across a restart on the full disk."""

import concurrent.futures
import os
import threading
import time

import pytest

from support.clients.session import Session
from support.clients.values import describe, value
from support.faults.disk import MIB, fill, free_bytes, mounted
from support.nodes.server import Server

BUCKET = "full"
LARGE, MEDIUM, SMALL = 8 * MIB, 300_000, 4096
COME_BACK_SECONDS = 90
WRITERS = 16
# As in engine/limits.rs.
METADATA_STORE_RESERVE = 64 * MIB


class Keeper:
    """Writes objects, records the acknowledged ones, and verifies them."""

    def __init__(self, server):
        self.server, self.session, self.held, self.number = server, Session(server), {}, 0
        self.lock = threading.Lock()

    def put(self, size):
        self.number += 1
        key = f"k{self.number:05}"
        reply = self.session.put(BUCKET, key, value(self.number, size))
        if reply.status == 200:
            self.held[key] = (self.number, size)
        return reply

    def fill(self, size):
        """Uploads from several clients concurrently, so that all cores allocate together, until each client gets a
        507."""
        with concurrent.futures.ThreadPoolExecutor(WRITERS) as pool:
            return list(pool.map(lambda _: self.fill_alone(size), range(WRITERS)))[-1]

    def fill_alone(self, size):
        session = Session(self.server)
        while True:
            with self.lock:
                self.number += 1
                number = self.number
            reply = session.put(BUCKET, f"k{number:05}", value(number, size))
            if reply.status != 200:
                assert reply.status == 507, f"a full disk must answer 507, not {reply}"
                session.close()
                return reply
            with self.lock:
                self.held[f"k{number:05}"] = (number, size)

    def delete(self, keys):
        for key in keys:
            reply = self.session.delete(BUCKET, key)
            assert reply.status == 204, f"a delete must work on a full disk: {reply}"
            del self.held[key]

    def check(self):
        for key, (seed, size) in self.held.items():
            reply = self.session.get(BUCKET, key)
            assert reply.status == 200, f"{key} can't be read: {reply}"
            assert reply.body == value(seed, size), f"{key} holds {describe(reply.body)}"
        assert self.session.list_keys(BUCKET) == sorted(self.held), "the list differs from what is held"


class Lowest:
    """Tracks the minimum free space of a file system."""

    def __init__(self, point):
        self.point, self.bytes = point, free_bytes(point)
        threading.Thread(target=self.watch, daemon=True).start()

    def watch(self):
        while os.path.ismount(self.point):
            self.bytes = min(self.bytes, free_bytes(self.point))
            time.sleep(0.005)


def grow_at_once(keeper, point):
    """Leaves enough space for only one or two cores to allocate, then makes all cores allocate at the same time."""
    ballast = fill(point, 400 * MIB)
    keeper.fill(LARGE)
    keeper.check()
    ballast.unlink()


def writes_come_back(keeper, size):
    began = time.monotonic()
    while True:
        reply = keeper.put(size)
        if reply.status == 200:
            return time.monotonic() - began
        assert reply.status in (503, 507), reply
        assert time.monotonic() - began < COME_BACK_SECONDS, (
            f"writes did not come back within {COME_BACK_SECONDS} s of the deletes"
        )
        time.sleep(0.2)


@pytest.mark.root
def test_a_full_disk_refuses_uploads_and_loses_nothing():
    point = mounted(3072)
    server = Server(data_dir=point / "data", cores=8)
    server.log_path = point.parent / "server.log"
    server.start()
    pid = server.pid
    Session(server).create_bucket(BUCKET)
    keeper, lowest = Keeper(server), Lowest(point)
    grow_at_once(keeper, point)
    for turn in range(3):
        for size in (LARGE, MEDIUM):
            reply = keeper.fill(size)
        print(f"  full with {len(keeper.held)} objects: {reply}", flush=True)
        refused = sum(keeper.put(SMALL).status == 507 for _ in range(50))
        keeper.check()
        keeper.delete(sorted(keeper.held)[turn::3])
        took = writes_come_back(keeper, LARGE)
        keeper.check()
        print(
            f"  {refused} of 50 small puts refused while full; writes came back {took:.1f} s after the deletes",
            flush=True,
        )
    assert server.alive() and server.pid == pid, "no restart may be needed"
    print(f"  {lowest.bytes // MIB} MiB were left at the least", flush=True)
    assert lowest.bytes >= METADATA_STORE_RESERVE, "segments and log must leave room for the metadata store"
    keeper.fill(LARGE)
    server.kill()
    server.start()
    keeper.session.close()
    keeper.check()
    keeper.delete(list(keeper.held)[::2])
    writes_come_back(keeper, LARGE)
    keeper.check()
    assert server.stop() == 0
