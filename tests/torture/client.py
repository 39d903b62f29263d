"""What the torture test's clients share: their threads, their connections, and the meaning of an error."""

import collections
import contextlib
import enum
import random
import threading
import time

from support.clients.access import at
from support.clients.session import Session
from support.clients.wire import Closed

# A node answers a write within 35 seconds, so a client that waits longer mostly learns the outcome.
TIMEOUT_SECONDS = 45
# How long a request is repeated that must succeed.
PATIENCE_SECONDS = 120
CONNECTION_ERRORS = (OSError, Closed)
RETENTION_IS_PAST = b"must be in the future"
# A node's clock is corrected this long after its fault has ended, because libfaketime caches the offset.
CLOCK_LAG_SECONDS = 2


class Violation(Exception):
    """The cluster has broken a promise."""


class Outcome(enum.StrEnum):
    """What a client has learned about a request. checker/main.go defines the values."""

    DONE = "done"
    CONDITION_FAILED = "condition failed"
    REFUSED = "refused"
    FAILED = "failed"
    UNANSWERED = "unanswered"


def outcome_of(reply):
    """Returns DONE for every response that is no fault of the cluster, also for a 404."""
    if reply.code in ("SlowDown", "RequestTimeTooSkewed", "ConditionalRequestConflict"):
        return Outcome.REFUSED
    if reply.status == 507:
        raise Violation(f"a write was refused although other nodes have room: {reply}")
    # A copy or a completion can fail after its status was sent.
    if reply.status >= 500 or (reply.status == 200 and reply.code):
        return Outcome.FAILED
    return Outcome.DONE


class Connections:
    """One thread's connections to the nodes, with the credentials of `key`."""

    def __init__(self, key):
        self.key = key
        self.sessions = {}
        self.counts = collections.Counter()

    def send(self, node, method, path, query=(), body=b"", headers=None):
        """Sends a request once. Returns its outcome, and the response if there is one."""
        outcome, reply = self._send(node, method, path, query, body, headers)
        self.counts[outcome] += 1
        return outcome, reply

    def _send(self, node, *request):
        if node.name not in self.sessions:
            self.sessions[node.name] = Session(at(node, self.key), TIMEOUT_SECONDS)
        session = self.sessions[node.name]
        try:
            session.connect()
        except CONNECTION_ERRORS:
            return Outcome.REFUSED, None
        began = time.monotonic()
        try:
            reply = session.request(*request)
        except CONNECTION_ERRORS as error:
            if isinstance(error, TimeoutError) and began > node.faulty_until:
                raise Violation(
                    f"{node.name} has no fault, but has left {request[:3]} unanswered for {TIMEOUT_SECONDS} s"
                ) from None
            return Outcome.UNANSWERED, None
        # To a node whose clock is ahead, a short retention has ended already.
        if (
            reply.status == 400
            and RETENTION_IS_PAST in reply.body
            and began < node.clock_ahead_until + CLOCK_LAG_SECONDS
        ):
            return Outcome.REFUSED, reply
        return outcome_of(reply), reply

    def insist(self, nodes, method, path, query=(), body=b"", headers=None):
        """Repeats a request at any of these nodes, as an SDK does, until it gets a proper response."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            node = random.choice(nodes)
            outcome, reply = self.send(node, method, path, query, body, headers)
            if outcome is Outcome.DONE:
                return reply
            if time.monotonic() > deadline:
                raise Violation(
                    f"{method} {path} {query} has failed for {PATIENCE_SECONDS} s, "
                    f"last at {node.name}: {outcome}, {reply}"
                )
            time.sleep(0.2)

    def close(self):
        for session in self.sessions.values():
            session.close()


class Load:
    """Calls the `step` of each client over and over, in a thread of its own."""

    def __init__(self, clients, pause_seconds):
        self.clients = clients
        self.pause_seconds = pause_seconds
        self.errors = []

    @contextlib.contextmanager
    def running(self):
        """Runs the clients. At the end, waits for their last requests and raises the first error that one has found."""
        stop = threading.Event()
        threads = [threading.Thread(target=self._repeat, args=(client, stop), daemon=True) for client in self.clients]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
        for thread in threads:
            thread.join()
        if self.errors:
            raise self.errors[0]

    def _repeat(self, client, stop):
        try:
            while not stop.wait(self.pause_seconds):
                client.step()
        except Exception as error:
            self.errors.append(error)
