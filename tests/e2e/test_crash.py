"""Crash test: kills the server with SIGKILL at random moments under load, restarts it, and verifies all acknowledged
writes.

The workload is in tests/support/clients/load.py. After every restart the test checks each key byte for byte (deleted keys must
be absent), the bucket's listing and sizes, the acknowledged parts of unfinished uploads (by completing and reading
them), and the start-up time. Finally it removes subdirectories of the data directory: the server must refuse to start,
and all data must be intact once they are restored.

    tests/e2e/test_crash.py [--rounds 8] [--threads 16] [--cores 2] [--seed N] [--max-start 5]
"""

import argparse
import os
import pathlib
import random
import shutil
import sys
import threading
import time


from support.clients.load import Worker, verify_all
from support.nodes.server import Server
from support.clients.session import Session

BUCKET = "crash"
# Subdirectories to remove from the data directory, and the text expected in the start-up error.
ACCIDENTS = {"raft": "the log is missing", "raft meta": "the cores hold", "identity": "identity directory is missing", "core-00": "core-00 is missing"}


def load_and_kill(server, workers, seeds, seconds):
    stop = threading.Event()
    workers = [Worker(old.number, server, BUCKET, seeds, stop, before=old) for old in workers]
    for worker in workers:
        worker.start()
    time.sleep(seconds)
    faults = [f"worker {w.number}: {w.fault!r}" for w in workers if w.fault]
    if not server.alive() or faults:
        raise SystemExit(f"crash: the server failed by itself: {faults}\n{server.log_tail()}")
    server.kill()
    stop.set()
    for worker in workers:
        worker.join(60)
        if worker.error:
            raise SystemExit(f"crash: LOST while running: worker {worker.number}: {worker.error!r}")
    return workers


def refuse_without(server, folders, words):
    """Checks that a start without these directories fails with a one-line error, then restores them."""
    away = server.data_dir.parent / "away"
    away.mkdir()
    for name in folders:
        (server.data_dir / name).rename(away / name)
    server.spawn()
    code, line = server.process.wait(30), server.log_tail(1)
    assert code == 3 and words in line and ("restore" in line or "hamster recover" in line), f"without {folders}: {code}, {line}"
    for name in folders:
        shutil.rmtree(server.data_dir / name, True)
        (away / name).rename(server.data_dir / name)
    away.rmdir()


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--rounds", type=int, default=8)
    options.add_argument("--threads", type=int, default=16)
    options.add_argument("--cores", type=int, default=2)
    options.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    options.add_argument("--max-start", type=float, default=5.0)
    args = options.parse_args()
    print(f"crash: {args.rounds} rounds of kill -9, {args.threads} clients, {args.cores} cores, --seed {args.seed}", flush=True)
    seeds = random.Random(args.seed)
    server = Server(cores=args.cores)
    server.start()
    Session(server).create_bucket(BUCKET)
    workers = [Worker(n, server, BUCKET, seeds, None) for n in range(args.threads)]
    for turn in range(1, args.rounds + 1):
        workers = load_and_kill(server, workers, seeds, seeds.choice([0.05, 0.5, 2, 4]) + seeds.random())
        doubt = sum(map(len, (w.doubt for w in workers)))
        took = server.start()
        failures = verify_all(server, BUCKET, workers)
        writes, deletes, reads = (sum(getattr(w, what) for w in workers) for what in ("writes", "deletes", "reads"))
        print(f"  round {turn}: {writes} writes, {deletes} deletes acknowledged and {reads} reads checked so far, "
              f"{doubt} keys in doubt, start {took:.2f} s", flush=True)
        if failures:
            os.environ["HAMSTER_TEST_KEEP"] = "1"
            print(server.log_tail())
            raise SystemExit("crash: LOST, data kept in " + str(server.data_dir) + "\n" + "\n".join(failures[:20]))
        if took > args.max_start:
            raise SystemExit(f"crash: the start took {took:.1f} s, more than {args.max_start} s")
    code = server.stop()
    assert code == 0, f"SIGTERM must end with 0, not {code}"
    for folders, words in ACCIDENTS.items():
        refuse_without(server, folders.split(), words)
    server.start()
    workers = [Worker(old.number, server, BUCKET, seeds, None, before=old) for old in workers]
    if failures := verify_all(server, BUCKET, workers):
        raise SystemExit("crash: LOST after a refused start\n" + "\n".join(failures[:20]))
    print(f"crash: {args.rounds} rounds, {writes} acknowledged writes, {deletes} deletes, 0 lost, slowest start {server.slowest_start:.2f} s")


if __name__ == "__main__":
    main()
