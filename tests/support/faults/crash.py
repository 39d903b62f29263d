"""Kills a node under a checked load, and verifies every acknowledged write after its restart."""

import threading
import time

from support.clients.load import Worker, verify_all
from support.clients.session import Session
from support.nodes.lab import until

BUCKET = "crash"


class CrashTest:
    def __init__(self, server, clients, rng):
        self.server = server
        self.rng = rng
        self.workers = [Worker(number, server, BUCKET, rng, None) for number in range(clients)]
        Session(server).create_bucket(BUCKET)

    def writes(self):
        return sum(worker.writes for worker in self.workers)

    def kill_after(self, writes):
        """Kills the node at a random moment soon after it has acknowledged this many more writes."""
        stop = threading.Event()
        enough = self.writes() + writes
        self.workers = [Worker(old.number, self.server, BUCKET, self.rng, stop, before=old) for old in self.workers]
        for worker in self.workers:
            worker.start()
        try:
            until(
                lambda: self.writes() >= enough or not all(worker.is_alive() for worker in self.workers),
                300,
                f"{writes} writes",
            )
            time.sleep(self.rng.uniform(0, 0.2))
            faults = [worker.fault for worker in self.workers if worker.fault]
            assert self.server.alive() and not faults, (
                f"the node has failed by itself: {faults}\n{self.server.log_tail()}"
            )
        finally:
            self.server.kill()
            stop.set()
            for worker in self.workers:
                worker.join()
        errors = [worker.error for worker in self.workers if worker.error]
        assert not errors, f"{errors}\n{self.server.log_tail()}"

    def restart_and_verify(self):
        self.server.start()
        failures = verify_all(self.server, BUCKET, self.workers)
        assert not failures, "\n".join([*failures, self.server.log_tail()])
