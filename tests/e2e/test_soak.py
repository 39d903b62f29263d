"""Soak test: runs a long mixed load on one server and checks for resource leaks and wrong responses.

The workload (tests/support/clients/load.py) uses a bounded set of objects, so the space of overwritten and deleted
objects must be reclaimed. Memory, descriptors, threads and disk usage are sampled throughout. The medians of the second
tenth of the run (the first is warm-up) are compared with those of the last tenth. The test fails if

- resident memory grew by more than MEMORY_GROWTH_MIB;
- open descriptors grew by more than DESCRIPTOR_GROWTH, or threads by more than THREAD_GROWTH;
- the data directory exceeds its baseline by more than SPACE_FACTOR times the live bytes; the baseline is the larger
  of its size after the warm-up and the space that the store keeps for reuse (KEPT_MIB);
- a request failed or got a wrong response, or the final keys or listing differ from the acknowledged writes.
"""

import os
import random
import statistics
import threading
import time

import pytest

from support.clients.load import Worker, verify_all
from support.clients.session import Session
from support.nodes.server import Server

BUCKET = "soak"
MIB = 1 << 20
SECONDS = 3600
CORES = 2
CLIENTS = 8
MEMORY_GROWTH_MIB = 96
DESCRIPTOR_GROWTH = 16
THREAD_GROWTH = 2
SPACE_FACTOR = 2
# Space kept for reuse, according to engine/limits.rs, raft/consensus/wal and raft/state/kv/disk: per core four free log
# segments, the next and the active one, of 64 MiB each, 512 MiB of free extents and one step of growth; per node eight
# segments of the Raft log, of 64 MiB each, and 256 MiB of the metadata store's journal and tables.
KEPT_MIB = {"core": 6 * 64 + 512 + 64, "node": 8 * 64 + 256}
FIELDS = {"memory": MIB, "descriptors": 1, "threads": 1, "disk": MIB, "live": MIB}
UNITS = {"memory": " MiB", "descriptors": "", "threads": "", "disk": " MiB", "live": " MiB"}


def allocated_bytes(server):
    """Returns disk usage as `du` counts it, plus deleted files that the server has open. Ignores files that vanish."""
    paths = [os.path.join(root, name) for root, _, names in os.walk(server.data_dir) for name in names]
    found = [stat for stat in map(stat_of, paths) if stat]
    handles = f"/proc/{server.pid}/fd"
    opened = [stat_of(f"{handles}/{name}", os.stat) for name in os.listdir(handles)]
    device = os.stat(server.data_dir).st_dev
    removed = {stat.st_ino: stat for stat in opened if stat and stat.st_nlink == 0 and stat.st_dev == device}
    return sum(stat.st_blocks * 512 for stat in [*found, *removed.values()])


def stat_of(path, look=os.lstat):
    try:
        return look(path)
    except FileNotFoundError:
        return None


def sample(server, workers):
    return {
        "memory": server.memory_bytes(),
        "descriptors": server.descriptors(),
        "threads": server.threads(),
        "disk": allocated_bytes(server),
        "live": sum(worker.live_bytes() for worker in workers),
    }


def run(server, workers, seconds):
    """Returns evenly spaced samples over `seconds`. Fails at the first error of a client."""
    samples, pause = [], max(0.5, seconds / 600)
    began, reported = time.monotonic(), 0
    while (passed := time.monotonic() - began) < seconds:
        for worker in workers:
            if worker.error or worker.fault:
                pytest.fail(
                    f"after {passed:.0f} s: worker {worker.number}: "
                    f"{worker.error or worker.fault!r}\n{server.log_tail()}"
                )
        samples.append(sample(server, workers))
        if passed >= reported:
            print(f"  {passed:5.0f} s: {shown(samples[-1])}, {sum(w.writes for w in workers)} writes", flush=True)
            reported += max(10, seconds / 20)
        time.sleep(pause)
    return samples


def shown(of):
    return ", ".join(f"{name} {of[name] / FIELDS[name]:.0f}{UNITS[name]}" for name in FIELDS)


def window(samples, start, end):
    """Returns the medians between the fractions `start` and `end` of the run."""
    part = samples[int(len(samples) * start) : max(int(len(samples) * end), int(len(samples) * start) + 1)]
    return {name: statistics.median(one[name] for one in part) for name in FIELDS}


def growth(early, late):
    """Returns one line for each bound that is exceeded."""
    kept = (KEPT_MIB["core"] * CORES + KEPT_MIB["node"]) * MIB
    bounds = {
        "memory": early["memory"] + MEMORY_GROWTH_MIB * MIB,
        "descriptors": early["descriptors"] + DESCRIPTOR_GROWTH,
        "threads": early["threads"] + THREAD_GROWTH,
        "disk": max(early["disk"], kept) + SPACE_FACTOR * late["live"],
    }
    return [
        f"{name} grew from {early[name] / FIELDS[name]:.0f} to {late[name] / FIELDS[name]:.0f}{UNITS[name]}, "
        f"{bound / FIELDS[name]:.0f} allowed"
        for name, bound in bounds.items()
        if late[name] > bound
    ]


@pytest.mark.long
def test_an_hour_of_load_leaks_nothing():
    seeds = random.Random()
    stop = threading.Event()
    server = Server(cores=CORES)
    server.start()
    Session(server).create_bucket(BUCKET)
    workers = [Worker(n, server, BUCKET, seeds, stop) for n in range(CLIENTS)]
    for worker in workers:
        worker.start()
    samples = run(server, workers, SECONDS)
    stop.set()
    for worker in workers:
        worker.join(60)
    failures = [f"worker {w.number}: {w.error or w.fault!r}" for w in workers if w.error or w.fault]
    early, late = window(samples, 0.1, 0.2), window(samples, 0.9, 1)
    print(f"  after the warm-up: {shown(early)}\n  at the end:        {shown(late)}", flush=True)
    failures += growth(early, late) + verify_all(server, BUCKET, workers)
    assert not failures, server.log_tail()
    assert server.stop() == 0
