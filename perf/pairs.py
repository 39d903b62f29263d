"""Compares the CPU per request of two servers, to within a percent or two.

    perf/run pairs --before OTHER_BINARY     the dist build against another build
    perf/run pairs --encrypted               the dist build with encryption at rest against itself without
    perf/run pairs --io MODE                 the dist build with another --io against itself with the default
    perf/run pairs --policy an access key under a bucket policy of ten statements against the root credential perf/run
    pairs the dist build against itself, which shows the noise

Each round starts two new servers and alternates batches of requests between them, so machine noise affects both
equally.
"""

import argparse
import copy
import json
import os
import shutil
import statistics
import time

from support.clients.generator import load
from support.clients.wire import RawClient
from support.nodes.builds import use_dist_build
from support.nodes.server import Server, binary, temp_dir

# (object size in bytes, connections, requests of a batch)
LOADS = {"4KiB": (4 << 10, 64, 6400), "256KiB": (256 << 10, 16, 320), "64MiB": (64 << 20, 1, 2)}


def restricted(root):
    """Creates a key that the last of ten statements admits to the bucket. Returns the server with its credential."""
    key = json.loads(root.server.cli("key", "create", "pairs", "--json", "--data-dir", root.server.data_dir))
    local = {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}
    statements = [
        {
            "Effect": ("Deny", "Allow")[number % 2],
            "Principal": {"AWS": key["arn"]},
            "Action": ["s3:GetObject", "s3:PutObject"],
            "Resource": "arn:aws:s3:::pairs/" + (f"other{number}/*" if number < 9 else "*"),
            "Condition": local,
        }
        for number in range(10)
    ]
    assert (
        root.request("PUT", "/pairs", [("policy", "")], body=json.dumps({"Statement": statements}).encode()).status
        == 204
    )
    caller = copy.copy(root.server)
    caller.access_key, caller.secret_key = key["access_key_id"], key["secret_access_key"]
    return caller


class Side:
    """One server, and the batches of requests for it."""

    def __init__(self, program, encrypts, has_policy, flags, size, connections, requests):
        os.environ["HAMSTER_BINARY"] = str(program)
        key = temp_dir("keys") / "key"
        key.write_bytes(os.urandom(32))
        self.server = Server(serve_args=flags + (["--master-key-file", key] if encrypts else []))
        self.server.start()
        if encrypts:
            self.server.cli("encrypt", "--data-dir", self.server.data_dir)
        client = RawClient(self.server)
        assert client.request("PUT", "/pairs").status == 200
        self.caller = restricted(client) if has_policy else self.server
        self.flags = {
            "bucket": "pairs",
            "size": size,
            "connections": connections,
            "requests": requests,
            "signing": "unsigned",
        }

    def batch(self, method):
        load(self.caller, method.lower(), **self.flags)

    def cpu_ns(self):
        """The process's CPU clock, by the id that clock_getcpuclockid(3) computes: /proc counts in steps of 10 ms."""
        return time.clock_gettime_ns(~self.server.pid << 3 | 2)

    def close(self):
        self.server.kill()
        shutil.rmtree(self.server.data_dir)


def ratio(sides, method, seconds):
    """Returns the ratio of the second server's CPU time to the first's, for the same requests."""
    began, end = [side.cpu_ns() for side in sides], time.monotonic() + seconds
    while time.monotonic() < end:
        for side in (*sides, *reversed(sides)):
            side.batch(method)
    first, second = (side.cpu_ns() - before for side, before in zip(sides, began))
    return second / first


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--before")
    options.add_argument("--encrypted", action="store_true")
    options.add_argument("--policy", action="store_true")
    options.add_argument("--io", choices=("uring", "epoll", "glommio"))
    options.add_argument("--sizes", nargs="+", choices=LOADS, default=list(LOADS))
    options.add_argument("--connections", type=int, help="instead of the number that suits each size")
    options.add_argument("--rounds", type=int, default=10)
    options.add_argument("--seconds", type=float, default=2, help="of each measurement")
    args = options.parse_args()
    use_dist_build()
    programs = [
        (args.before or binary(), False, False, []),
        (binary(), args.encrypted, args.policy, ["--io", args.io] if args.io else []),
    ]
    for size in args.sizes:
        size_bytes, connections, requests = LOADS[size]
        if args.connections:
            requests = max(requests * args.connections // connections, min(requests, 500))
            connections = args.connections

        ratios = {"PUT": [], "GET": []}
        for number in range(args.rounds):
            # Each side is the first in every other round.
            order = (-1) ** number
            sides = [Side(*program, size_bytes, connections, requests) for program in programs[::order]]
            for method, found in ratios.items():
                ratio(sides, method, 1)  # Warms up, and lets the previous step's background work finish.
                found.append(ratio(sides, method, args.seconds) ** order)
            for side in sides:
                side.close()
        for method, found in ratios.items():
            error = statistics.stdev(found) / len(found) ** 0.5
            print(
                f"{method} {size}: {statistics.geometric_mean(found):.3f} ± {error:.3f} times the CPU, "
                f"{len(found)} rounds",
                flush=True,
            )


if __name__ == "__main__":
    main()
