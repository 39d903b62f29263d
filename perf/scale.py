"""Measures how Hamster scales, with the load generator of perf/load. See docs/explanation/scaling.md.

perf/run scale delay        large and small requests on four nodes, without and with delay between them
perf/run scale raft         the leader's CPU time per write, by thread, for several sizes of cluster
perf/run scale ceiling      the same for real objects: new and overwritten, warm and cold
"""

import argparse
import collections
import contextlib
import itertools
import os
import pathlib
import re
import time

from support.clients.generator import load, relay
from support.nodes.builds import use_dist_build

from servers import eventually, hamster_nodes


def say(*cells):
    print("| " + " | ".join(map(str, cells)) + " |", flush=True)


def head(*titles):
    print()
    say(*titles)
    print("|" + "---|" * len(titles))


def settle(node):
    """Waits until background work has ended."""

    def is_idle():
        before = node.cpu_seconds()
        time.sleep(1)
        return node.cpu_seconds() - before < 0.1

    eventually("settling", is_idle, 900)


def evict_metadata(node):
    """Removes the metadata store's files from the page cache. Object data is never in it."""
    os.sync()
    for path in node.data_dir.rglob("tables/*"):
        # A merge deletes tables meanwhile.
        with contextlib.suppress(FileNotFoundError), open(path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def delay(args):
    head("round trip", "PUT 512 MiB", "GET 512 MiB", "PUT 4 KiB, 64 connections", "PUT 4 KiB, 500/s")
    # Both clusters use relays, which need CPU time too.
    for round_trip in [0, *args.ms]:
        with hamster_nodes(4, advertise=lambda port: relay("127.0.0.1", port, round_trip)) as nodes:
            time.sleep(1)  # The links measure their round trips.
            large = [
                load(nodes[-1], operation, size=512 << 20, connections=1, keys=4, requests=count)
                for operation, count in (("put", 4), ("get", 8))
            ]
            busy, steady = (
                load(nodes[-1], "put", bucket="small", keys=1 << 30, seconds=4, **more) for more in ({}, {"rate": 500})
            )
            say(
                f"{round_trip:g} ms",
                *(f"{it['bytes'] / it['seconds'] / 1e6:.0f} MB/s" for it in large),
                f"{busy['requests'] / busy['seconds']:,.0f}/s",
                f"median {steady['p50_ms']:.1f} ms",
            )


def thread_seconds(node):
    """Returns the CPU seconds of a node's threads, by their role."""
    found = collections.Counter()
    for task in pathlib.Path(f"/proc/{node.pid}/task").iterdir():
        try:
            name, nanoseconds = (task / "comm").read_text().strip(), int((task / "schedstat").read_text().split()[0])
        except OSError:
            continue  # The thread has ended.
        is_own_role = name == "core-0" or name.startswith("store-")
        found[name if is_own_role else re.sub(r"-?\d+$|:.*", "", name)] += nanoseconds / 1e9
    return found


def leader_of(nodes):
    name = next(member["name"] for member in nodes[0].status()["members"] if member["role"] == "leader")
    return next(node for node in nodes if node.name == name)


def raft(args):
    head("nodes", "idle, each node", "writes a second", "core 0", "apply", "store writer")
    for count in args.nodes:
        with hamster_nodes(count, cores=1, serve_args=["--memory", "256MiB"]) as nodes:
            leader = leader_of(nodes)
            client, before = (
                next(node for node in reversed(nodes) if node is not leader),
                sum(node.cpu_seconds() for node in nodes),
            )
            time.sleep(5)
            idle, before = (sum(node.cpu_seconds() for node in nodes) - before) / 5 / count, thread_seconds(leader)
            # Empty objects at a follower leave nearly only consensus to the leader's core 0.
            report = load(client, "put", size=0, keys=1 << 30, connections=256, seconds=args.seconds, may_fail=True)
            used = thread_seconds(leader) - before
            say(
                count,
                f"{idle:.1%} of a CPU",
                f"{report['requests'] / report['seconds']:,.0f}"
                + (f", failed: {report['errors']}" if report["errors"] else ""),
                *(f"{used[role] / report['requests'] * 1e6:.1f} µs" for role in ("core-0", "apply", "store-write")),
            )


def ceiling(args):
    """The ceiling is that of the busiest single thread. It leaves out core 0, which here also stores shards: see
    `raft`.

    It also leaves out the merges, which run on several threads and grow with the store: see `perf/run large`."""
    serial = ("apply", "store-write", "store-flush")
    head("write", "core 0", "apply", "store writer", "flush", "prefetch", "ceiling")
    with hamster_nodes(3, cores=1, serve_args=["--memory", "512MiB"]) as nodes:
        flags = {"size": 16, "keys": 1 << 30, "connections": 256, "signing": "unsigned"}
        load(nodes[-1], "put", requests=args.objects, **flags)
        for number, (is_cold, is_new) in enumerate(itertools.product((False, True), (True, False))):
            if is_cold:
                for node in nodes:
                    node.stop()
                    node.start(timeout=600)
            for node in nodes:
                settle(node)
            leader = leader_of(nodes)
            client = next(node for node in nodes if node is not leader)
            if is_cold:
                evict_metadata(leader)
            # Only the first writes after a start find the caches empty.
            requests = 2000 if is_cold else 300_000
            first_key = (args.objects if is_new else 0) + 300_000 * number
            before = thread_seconds(leader)
            load(client, "put", first_key=first_key, requests=requests, **flags)
            used = thread_seconds(leader) - before
            say(
                f"{'new' if is_new else 'overwritten'}, {'cold' if is_cold else 'warm'}",
                *(f"{used[role] / requests * 1e6:.1f} µs" for role in ("core-0", *serial, "prefetch")),
                f"{round(requests / max(used[role] for role in serial), -3):,.0f}/s",
            )


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = options.add_subparsers(required=True)
    parsers = {run: commands.add_parser(run.__name__) for run in (delay, raft, ceiling)}
    for run, parser in parsers.items():
        parser.set_defaults(run=run)
    parsers[delay].add_argument("--ms", nargs="+", type=float, default=[5, 10], help="round-trip times")
    parsers[raft].add_argument("--nodes", nargs="+", type=int, default=[3, 10, 50])
    parsers[raft].add_argument("--seconds", type=float, default=15)
    parsers[ceiling].add_argument("--objects", type=int, default=2_000_000)
    args = options.parse_args()
    use_dist_build()
    args.run(args)


if __name__ == "__main__":
    main()
