"""Clients that fail over between the nodes of a `Lab`, as those behind a load balancer do."""

import random
import time

from support.clients.load import Worker
from support.clients.session import FAULTS, Session

# The codes of a 503. They also come in the body of a 200, from a copy or for one key of a DeleteObjects.
UNAVAILABLE = ("SlowDown", "ServiceUnavailable")
# Deadline for retrying an operation on other nodes.
PATIENCE_SECONDS = 30


class ClusterSession:
    """A client that sends each request to a random node, signed with the restricted key, and retries it if the node
    is unavailable. It retries an InternalError only with `has_disk_faults`."""

    def __init__(self, cluster, has_disk_faults=False, timeout=10):
        self.retried_codes = (*UNAVAILABLE, "InternalError") if has_disk_faults else UNAVAILABLE
        self.cluster, self.timeout, self.sessions = cluster, timeout, {}
        self.rng = random.Random()

    def close(self):
        for session in self.sessions.values():
            session.close()

    def _pick(self):
        node = self.rng.choice(self.cluster.nodes)
        if node.endpoint not in self.sessions:
            self.sessions[node.endpoint] = Session(node.user, self.timeout)
        return self.sessions[node.endpoint]

    def __getattr__(self, name):
        """Wraps the `Session` method `name` in SDK-style retries."""

        def call(*args, **more):
            began = time.monotonic()
            while True:
                session = self._pick()
                late = time.monotonic() - began > PATIENCE_SECONDS
                pause = self.rng.uniform(0.05, 0.3)
                try:
                    result = getattr(session, name)(*args, **more)
                except FAULTS:
                    if late:
                        raise
                    pause = 0.01
                else:
                    reply = result[0] if isinstance(result, tuple) else result
                    assert getattr(reply, "status", 200) != 507, f"the disks of other nodes have room: {reply}"
                    if late or getattr(reply, "code", None) not in self.retried_codes:
                        return result
                time.sleep(pause)

        return call


class ClusterWorker(Worker):
    """A load `Worker` that spreads its requests over all nodes."""

    def __init__(self, number, cluster, seeds, stop, before=None, has_disk_faults=False, **settings):
        super().__init__(number, cluster.nodes[0], cluster.bucket, seeds, stop, before=before, **settings)
        self.session = ClusterSession(cluster, has_disk_faults)
