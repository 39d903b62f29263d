"""Measures how Hamster scales, with the load generator of perf/load. See docs/explanation/scaling.md.

perf/run scale objects      request costs and memory from 100,000 to ten million objects, a crash, and a new node
perf/run scale delay        large and small requests on four nodes, without and with delay between them
perf/run scale raft         the leader's CPU time per write, by thread, for several sizes of cluster
perf/run scale ceiling      the same for real objects: new and overwritten, warm and cold
"""

import argparse
import collections
import concurrent.futures
import itertools
import os
import pathlib
import re
import time

from support.clients.generator import load, relay
from support.nodes.builds import use_dist_build

from servers import add_node, eventually, hamster_nodes


def say(*cells):
    print("| " + " | ".join(map(str, cells)) + " |", flush=True)


def head(*titles):
    print()
    say(*titles)
    print("|" + "---|" * len(titles))


def cost(node, operation, **flags):
    """Runs a workload. Returns its report with the node's CPU time per request."""
    before = node.cpu_seconds()
    report = load(node, operation, **flags)
    return {**report, "cpu_us": (node.cpu_seconds() - before) / max(1, report["requests"]) * 1e6}


def summary(report):
    failed = f", failed: {report['errors']}" if report["errors"] else ""
    return (
        f"{report['cpu_us']:,.0f} µs, {report['requests'] / report['seconds']:,.0f}/s, "
        f"p99 {report['p99_ms']:.1f} ms, max {report['max_ms']:,.0f} ms{failed}"
    )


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
    for path in filter(pathlib.Path.is_file, node.data_dir.rglob("tables/*")):
        with open(path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def mib(node, field):
    return f"{node.memory_bytes(field) >> 20:,}"


def objects(args):
    with hamster_nodes(1) as nodes:
        node, stored, flags = nodes[0], 0, {"size": args.size}
        head("objects", "PUT", "cold GET", "GET", "LIST of 1,000", "MiB, now and peak", "start after kill -9")
        for count in [count for count in (100_000, 1_000_000) if count < args.objects] + [args.objects]:
            # The last tenth is measured, together with the compaction that it causes.
            for end in (count - max(count // 10, min(count, 100_000)), count):
                put = cost(
                    node, "put", keys=count, requests=end - stored, **{"first-key": stored}, connections=256, **flags
                )
                stored = end
            peak = mib(node, "VmHWM")
            node.kill()
            evict_metadata(node)
            took = node.start(timeout=3600)
            settle(node)
            evict_metadata(node)
            # Few of these requests repeat a key, even with the fewest objects.
            cold = cost(node, "get", keys=count, requests=30_000, **flags)
            warm, listing = (
                cost(node, "get", keys=count, seconds=10, **flags),
                cost(node, "list", keys=count, seconds=5, connections=4),
            )
            peak = max(peak, mib(node, "VmHWM"), key=lambda text: int(text.replace(",", "")))
            say(
                f"{count:,}",
                *map(summary, (put, cold, warm, listing)),
                f"{mib(node, 'VmRSS')}, {peak}",
                f"{took:.1f} s",
            )
        print(
            f"\nThe data directory takes {sum(path.stat().st_blocks for path in node.data_dir.rglob('*')) * 512 / 1e9:.1f} GB, of which the "
            f"metadata store has {sum(path.stat().st_size for path in node.data_dir.rglob('tables/*')) / 1e9:.2f} GB."
        )
        catch_up(nodes, args)


def catch_up(nodes, args):
    """Adds a node while the first serves 500 writes and 500 reads a second."""
    flags, reports = {"size": args.size, "rate": 500, "seconds": 5, "may_fail": True}, collections.defaultdict(list)
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        began = time.monotonic()
        joined = pool.submit(lambda: (add_node(nodes), time.monotonic() - began))
        while not joined.done():
            for operation, running in [
                (it, pool.submit(load, nodes[0], it, keys=args.objects, **flags)) for it in ("put", "get")
            ]:
                reports[operation].append(running.result())
        new, took = joined.result()
    print(
        f"A new node served after {took:.0f} s, with a peak of {mib(new, 'VmHWM')} MiB; the leader's was {mib(nodes[0], 'VmHWM')} MiB."
    )
    for operation, found in reports.items():
        print(
            f"{operation.upper()} meanwhile: {sum(it['requests'] for it in found):,} succeeded, "
            f"{sum(sum(it['errors'].values()) for it in found)} failed, worst p99 of 5 s {max(it['p99_ms'] for it in found):.0f} ms."
        )
    report = load(new, "get", keys=args.objects, size=args.size, seconds=20, rate=500, may_fail=True)
    print(
        f"GET at the new node: {report['requests']:,} succeeded, {sum(report['errors'].values())} failed, p99 {report['p99_ms']:.0f} ms."
    )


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
        found[name if name == "core-0" else re.sub(r"[-:].*", "", name)] += nanoseconds / 1e9
    return found


def leader_of(nodes):
    name = next(member["name"] for member in nodes[0].status()["members"] if member["role"] == "leader")
    return next(node for node in nodes if node.name == name)


def raft(args):
    head("nodes", "idle, each node", "writes a second", "core 0", "apply", "compaction")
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
                *(f"{used[role] / report['requests'] * 1e6:.1f} µs" for role in ("core-0", "apply", "store")),
            )


def ceiling(args):
    """The ceiling leaves out core 0: here it also stores shards, which a large machine spreads over its cores. See `raft`."""
    serial = ("core-0", "apply", "store")
    head("write of 4 KiB", "core 0", "apply", "store writer", "prefetch", "ceiling")
    with hamster_nodes(3, cores=1, serve_args=["--memory", "128MiB"]) as nodes:
        flags = {"keys": 1 << 30, "connections": 256, "signing": "unsigned"}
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
            requests = 2000 if is_cold else 20_000
            first_key = (args.objects if is_new else 0) + 20_000 * number
            before = thread_seconds(leader)
            load(client, "put", first_key=first_key, requests=requests, **flags)
            used = thread_seconds(leader) - before
            say(
                f"{'new' if is_new else 'overwritten'}, {'cold' if is_cold else 'warm'}",
                *(f"{used[role] / requests * 1e6:.1f} µs" for role in (*serial, "prefetch")),
                f"{round(requests / max(used['apply'], used['store']), -3):,.0f}/s",
            )


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = options.add_subparsers(required=True)
    parsers = {run: commands.add_parser(run.__name__) for run in (objects, delay, raft, ceiling)}
    for run, parser in parsers.items():
        parser.set_defaults(run=run)
    parsers[objects].add_argument("--objects", type=int, default=10_000_000)
    parsers[objects].add_argument("--size", type=int, default=256, help="bytes per object")
    parsers[delay].add_argument("--ms", nargs="+", type=float, default=[5, 10], help="round-trip times")
    parsers[raft].add_argument("--nodes", nargs="+", type=int, default=[3, 10, 50])
    parsers[raft].add_argument("--seconds", type=float, default=15)
    parsers[ceiling].add_argument("--objects", type=int, default=120_000)
    args = options.parse_args()
    use_dist_build()
    args.run(args)


if __name__ == "__main__":
    main()
