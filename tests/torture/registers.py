"""Clients that race for a few keys, and the check that their history is strictly linearizable."""

import dataclasses
import itertools
import json
import pathlib
import random
import struct
import subprocess
import time

from support.clients import sdk
from support.clients.changes import history, root
from support.clients.values import describe, value
from support.nodes.server import target_dir

from .client import Connections, Outcome, Violation
from .cluster import REGISTERS, VERSIONED_REGISTERS

ABSENT = 0
BUCKETS = (REGISTERS, VERSIONED_REGISTERS)
KEYS_PER_BUCKET = 2
# Copies of a small object, and shards of a large one.
SIZES = (40, 40, 3000, 200_000)
# The times after the start of a fault at which a further read is sent to its node.
LATE_READ_SECONDS = (1.5, 3.5, 9, 14, 35)


@dataclasses.dataclass
class Request:
    """An entry of the history. checker/main.go describes the fields."""

    client: int
    key: str
    is_write: bool
    value: int
    expected: int | None
    outcome: Outcome
    began: int
    ended: int


def build_checker():
    program = target_dir().resolve() / "torture-checker"
    command = [sdk.wheel(sdk.GO, "go"), "build", "-mod=readonly", "-buildvcs=false", "-o", program, "."]
    sdk.build(command, pathlib.Path(__file__).with_name("checker"), GOTOOLCHAIN="local", GOFLAGS="")
    return program


def check(checker, requests, folder):
    """Raises Violation unless the requests are strictly linearizable. Leaves them in `folder`."""
    history = folder / "history.json"
    history.write_text(json.dumps([dataclasses.asdict(request) for request in requests]))
    done = subprocess.run([checker, history, folder / "history.html"], capture_output=True, text=True)
    if done.returncode == 1:
        raise Violation(done.stderr.strip())
    assert done.returncode == 0, done.stderr


def content(number):
    return value(number, SIZES[number % len(SIZES)])


class Registers:
    """The keys and their history. Each round has new keys, because a write without a response burdens the checker for
    ever."""

    def __init__(self, cluster, checker):
        self.cluster = cluster
        self.checker = checker
        self.numbers = itertools.count(1)
        self.history = []
        self.checked = 0
        self.keys = self._new_keys()
        # Each client stays at one node, so that a node that is cut off goes on being asked.
        self.clients = [RegisterClient(self, number, node) for number, node in enumerate(cluster.nodes)]
        self.late_readers = [
            LateReader(self, number, delay) for number, delay in enumerate(LATE_READ_SECONDS, len(self.clients))
        ]

    def _new_keys(self):
        """Returns paths in the form BUCKET/KEY."""
        return [f"{bucket}/{next(self.numbers)}" for bucket in BUCKETS for _ in range(KEYS_PER_BUCKET)]

    def finish_round(self):
        """Reads every key a last time, checks the history, and begins a new one. The clients must be stopped."""
        for client, key in itertools.product(self.clients, self.keys):
            client.read_until_done(key)
        check(self.checker, self.history, self.cluster.evidence)
        self.checked += len(self.history)
        s3 = root(self.cluster.nodes[0])
        for bucket in BUCKETS:
            versions = [{"Key": key, "VersionId": version} for key, version in history(s3, bucket)]
            for start in range(0, len(versions), 1000):
                s3.delete_objects(Bucket=bucket, Delete={"Objects": versions[start : start + 1000]})
        self.history = []
        self.keys = self._new_keys()


class RegisterClient:
    def __init__(self, registers, number, node):
        self.registers = registers
        self.number = number
        self.node = node
        self.connections = Connections(registers.cluster.keys[REGISTERS])

    def step(self):
        key = random.choice(self.registers.keys)
        random.choice([self.read, self.read, self.read, self.put, self.put, self.compare_and_swap, self.delete])(key)

    def read(self, key):
        """Returns the key's value and ETag, or None if the read has failed."""
        began = time.monotonic_ns()
        outcome, reply = self.connections.send(self.node, "GET", f"/{key}")
        if outcome is not Outcome.DONE:
            return None
        return self._record_read(key, reply, began)

    def read_until_done(self, key):
        began = time.monotonic_ns()
        self._record_read(key, self.connections.insist([self.node], "GET", f"/{key}"), began)

    def _record_read(self, key, reply, began):
        if reply.code == "NoSuchKey":
            number = ABSENT
        elif reply.status == 200 and len(reply.body) >= 16:
            (number,) = struct.unpack_from(">Q", reply.body, 8)
            if reply.body != content(number):
                raise Violation(f"{self.node.name} returned wrong bytes for {key}: {describe(reply.body)}")
        else:
            raise Violation(f"{self.node.name} answered a read of {key} with {reply}")
        self.registers.history.append(
            Request(self.number, key, False, number, None, Outcome.DONE, began, time.monotonic_ns())
        )
        return number, reply.headers.get("etag")

    def put(self, key):
        self._write(key, next(self.registers.numbers))

    def delete(self, key):
        self._write(key, ABSENT)

    def compare_and_swap(self, key):
        if seen := self.read(key):
            expected, etag = seen
            condition = {"if-none-match": "*"} if expected == ABSENT else {"if-match": etag}
            self._write(key, next(self.registers.numbers), expected, condition)

    def _write(self, key, number, expected=None, condition=None):
        method = "DELETE" if number == ABSENT else "PUT"
        body = b"" if number == ABSENT else content(number)
        began = time.monotonic_ns()
        outcome, reply = self.connections.send(self.node, method, f"/{key}", body=body, headers=condition)
        ended = time.monotonic_ns()
        if outcome is Outcome.DONE and reply.status >= 300:
            if not condition or reply.code not in ("PreconditionFailed", "NoSuchKey"):
                raise Violation(f"{self.node.name} answered a {method} of {key} with {reply}")
            outcome = Outcome.CONDITION_FAILED
        self.registers.history.append(Request(self.number, key, True, number, expected, outcome, began, ended))


class LateReader(RegisterClient):
    """Reads once at a node that has had its fault for `delay` seconds.

    The node's own client may be waiting since the fault began, so an old value is a legal answer for it. This read
    begins after the other nodes have accepted newer writes. It waits in an open connection, and is among the first that
    a thawed node answers."""

    def __init__(self, registers, number, delay):
        super().__init__(registers, number, node=None)
        self.delay = delay
        self.last_read = 0

    def step(self):
        nodes = self.registers.cluster.nodes
        victims = [node for node in nodes if node.has_fault()]
        now = time.monotonic()
        if victims:
            self._read_at([node for node in victims if self.last_read < node.faulty_since + self.delay <= now])
        elif now > self.last_read + 1:
            # This keeps the connections open.
            self._read_at(nodes)

    def _read_at(self, nodes):
        for node in nodes:
            self.node = node
            self.last_read = time.monotonic()
            self.read(random.choice(self.registers.keys))
