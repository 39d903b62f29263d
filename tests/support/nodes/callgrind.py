"""Counts the user-space instructions and allocations of a request, over all threads of all nodes.

Three things make the counts repeatable on a busy machine:

- The nodes' monotonic clock runs 100 times slower, so timers and time slices are as rare per request as at full speed.
- The node is stopped while a burst is sent, so it finds the burst whole.
- A result is the median of five samples, so rare work such as a compaction does not show.

Objects have 4 KiB. Requests have a restricted key and an unsigned body, and go to a follower. Needs valgrind, cc and a
binary with symbols."""

import collections
import dataclasses
import hashlib
import os
import pathlib
import re
import shutil
import signal
import struct
import subprocess
import time

from support.cleanup import add_cleanup
from support.clients.access import at, new_key
from support.clients.values import value
from support.clients.wire import RawClient
from support.nodes.lab import BUCKET
from support.nodes.server import temp_dir

BURST = 32
SAMPLES = 5
BODY = value(1, 4096)
COLUMNS = ("instructions", "hashing", "allocations", "clock reads")
# Valgrind has no SHA-NI, so hashes and ciphers take many more instructions there than on a server.
HASHING = re.compile(r"sha2::|(kernels|hash)::(md5|sha256|sha_ni|lanes|stitch)|md5::|crc_fast|aes|gcm|sha256_block")
ALLOCATOR = re.compile(r"mi_(malloc|(malloc|zalloc|realloc)_aligned)('\d+)?")
COST = re.compile(r"[-+*\d]+ (\d+)")


@dataclasses.dataclass
class Workload:
    """`count` requests, each for another key of the set `keys`, or else for a page of 1,000 keys."""

    method: str
    keys: str | None
    count: int = 480
    burst: int = BURST

    def request(self, client, number):
        if self.keys is None:
            return client.prepare(self.method, f"/{BUCKET}", [("list-type", "2")])
        key = hashlib.md5(f"{self.keys}{number}".encode()).hexdigest()
        return client.prepare(self.method, f"/{BUCKET}/{key}", body=BODY if self.method == "PUT" else b"")

    def check(self, reply):
        assert reply.status in (200, 204), reply
        if self.keys is None:
            assert reply.body.count(b"<Key>") == 1000
        elif self.method == "GET":
            assert reply.body == BODY


# A read needs the PUTs of its keys before it. Lone requests are what each core, log and link of a large cluster sees.
ROWS = {
    "put1": Workload("PUT", "a", count=100, burst=1),
    "get1": Workload("GET", "a", count=100, burst=1),
    "put": Workload("PUT", "b"),
    "get": Workload("GET", "b"),
    "head": Workload("HEAD", "b"),
    "cold": Workload("GET", "old"),
    "list": Workload("GET", None, count=SAMPLES, burst=1),
    "overwrite": Workload("PUT", "b"),
    "delete": Workload("DELETE", "b"),
}


class Profile:
    """One of callgrind's files. Functions are given by name, and costs in instructions."""

    def __init__(self, path):
        # The cost of each function without its callees.
        self.own_cost = collections.Counter()
        # The cost of each function with its callees, for each other function that calls it.
        self.cost_by_caller = collections.defaultdict(collections.Counter)
        self.calls = collections.Counter()
        lines = iter(path.read_text().splitlines())
        for line in lines:
            if line.startswith("fn="):
                function = line.removeprefix("fn=")
            elif line.startswith("cfn="):
                callee = line.removeprefix("cfn=")
            elif line.startswith("calls="):
                self.calls[callee] += int(line.removeprefix("calls=").split()[0])
                cost = COST.fullmatch(next(lines))
                if cost and callee != function:
                    self.cost_by_caller[callee][function] += int(cost[1])
            elif cost := COST.fullmatch(line):
                self.own_cost[function] += int(cost[1])


def totals(paths):
    """Returns the sum of each of COLUMNS over callgrind's files."""
    found = collections.Counter()
    for profile in map(Profile, paths):
        for function, cost in profile.own_cost.items():
            found["hashing" if HASHING.search(function) else "instructions"] += cost
        for function, calls in profile.calls.items():
            if ALLOCATOR.fullmatch(function):
                found["allocations"] += calls
        found["clock reads"] += profile.calls["clock_gettime"]
    return found


@dataclasses.dataclass
class Sample:
    """Callgrind's files for some requests of a row."""

    paths: list[pathlib.Path]
    requests: int

    def counts(self):
        """Returns each of COLUMNS per request."""
        found = totals(self.paths)
        assert found["hashing"] and found["allocations"], "the profile is empty, or the binary has no symbols"
        return {column: found[column] / self.requests for column in COLUMNS}


class Callgrind:
    """Fills the cluster of a `Lab`, restarts it under callgrind, and warms it up."""

    def __init__(self, lab):
        self.lab = lab
        self.folder = temp_dir("callgrind")
        self.dumps = 0
        self.key = new_key(lab.nodes[0], "--read", BUCKET, "--write", BUCKET)
        self.connect()
        self.send(Workload("PUT", "old"), range(2048))
        self.restart()
        self.connect()
        with open(self.folder / "since", "r+b") as file:
            file.write(struct.pack("q", time.monotonic_ns() + 10**8))
        self.control("instrumentation on")
        self.send(Workload("PUT", "warm"), range(64))
        self.send(Workload("GET", "warm"), range(64))
        self.send(Workload("PUT", "lone", burst=1), range(4))

    def connect(self):
        self.node = self.lab.follower() if len(self.lab.nodes) > 1 else self.lab.nodes[0]
        self.client = RawClient(at(self.node, self.key))
        self.wires = [self.client.connect(timeout=300) for _ in range(BURST)]
        for wire in self.wires:
            add_cleanup(wire.close)

    def restart(self):
        library = self.folder / "slow_clock.so"
        source = pathlib.Path(__file__).with_name("slow_clock.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", library], check=True)
        (self.folder / "since").write_bytes(bytes(8))
        # Callgrind counts a `rep movsb` once for each byte.
        tunables = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 30}" for name in ("movsb", "stosb"))
        for node in self.lab.nodes:
            assert node.stop() == 0
        for number, node in enumerate(self.lab.nodes):
            # Valgrind runs one thread at a time, and does not switch threads while one waits in a ring.
            node.serve_args += ["--io", "epoll"]
            node.spawn(
                [
                    "env",
                    f"LD_PRELOAD={library}",
                    f"SLOW_SINCE={self.folder}/since",
                    f"GLIBC_TUNABLES={tunables}",
                    "valgrind",
                    "--tool=callgrind",
                    "--fair-sched=yes",
                    "--instr-atstart=no",
                    "--compress-strings=no",
                    "--separate-threads=yes",
                    "--max-threads=2000",
                    f"--callgrind-out-file={self.folder}/out.n{number}",
                ]
            )
        for node in self.lab.nodes:
            node.wait_ready(600)
        self.lab.healed(600)

    def control(self, command):
        for node in self.lab.nodes:
            subprocess.run(["vgdb", f"--pid={node.pid}", command], check=True, capture_output=True, timeout=120)

    def send(self, workload, numbers):
        for start in range(0, len(numbers), workload.burst):
            burst = numbers[start : start + workload.burst]
            requests = {self.wires[number % BURST]: workload.request(self.client, number) for number in burst}
            if workload.burst > 1:
                self.node.process.send_signal(signal.SIGSTOP)
                os.waitid(os.P_PID, self.node.pid, os.WSTOPPED)
            for wire, request in requests.items():
                wire.send(request)
            if workload.burst > 1:
                self.node.process.send_signal(signal.SIGCONT)
            for wire in requests:
                workload.check(wire.final(workload.method == "HEAD"))

    def sample(self, row, keep_in=None, rank=SAMPLES // 2):
        """Sends the requests of a row, and returns one of their samples.

        `rank` chooses the sample, from 0 for the cheapest. Its profiles are copied to the directory `keep_in`."""
        workload = ROWS[row]
        count = workload.count // SAMPLES
        samples = []
        self.control("zero")
        for start in range(0, workload.count, count):
            self.send(workload, range(start, start + count))
            self.control("dump")
            self.dumps += 1
            samples.append(list(self.folder.glob(f"out.n*.{self.dumps}-*")))
        samples.sort(key=lambda profiles: totals(profiles)["instructions"])
        sample = samples[rank]
        if keep_in:
            keep_in.mkdir(parents=True, exist_ok=True)
            for profile in sample:
                shutil.copy(profile, keep_in / f"{row}.{count}.{profile.name}")
        return Sample(sample, count)
