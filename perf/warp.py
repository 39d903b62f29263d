"""Benchmarks S3 endpoints with warp and prints throughput, latency and CPU cost. Each scenario runs on every endpoint
in turn.

    perf/run warp --hamster                                   # the dist build, started and stopped by this script
    perf/run warp --hamster minio=http://127.0.0.1:9100,KEY,SECRET,pid=4711 other=http://10.0.0.5:9000,KEY,SECRET
    perf/run warp --quick --scenarios put,get --sizes 4KiB --concurrency 64 --hamster
    perf/run warp --hamster --nodes 1,3 --scenarios put,get   # one node, and the last one of three that form a cluster

An endpoint is NAME=URL,ACCESS_KEY,SECRET_KEY with optional pid=PID[+PID...] (processes on this machine: their CPU and
memory are then counted) and region=REGION. Ratios are relative to the first endpoint. See perf/README.md.
"""

import argparse
import itertools
import json
import os
import pathlib
import sys

from warp_client import Endpoint, Plan, find_warp, measure, warp

SCENARIOS = ["put", "get", "mixed", "list", "delete"]
SIZES = ["4KiB", "256KiB", "4MiB", "64MiB"]


def own_cluster(cores, count):
    """Starts `count` nodes of the dist build in new directories, which are removed when this script exits. The
    endpoint is the last node, so that another node is the leader."""
    from support.nodes.builds import use_dist_build
    from support.nodes.server import Server

    use_dist_build()
    nodes = []
    for number in range(count):
        nodes.append(Server(cores=cores, name=f"node{number}", first=nodes[0] if nodes else None))
        nodes[-1].start()
    last, pids = nodes[-1], "+".join(str(node.pid) for node in nodes)
    name = "hamster" if count == 1 else f"{count}-nodes"
    return nodes, Endpoint(f"{name}={last.endpoint},{last.access_key},{last.secret_key},pid={pids}")


def plans(args):
    """Yields all scenarios, ordered so that a get reads the objects of the put before it."""
    for size in args.sizes:
        wide = args.concurrency if size != "64MiB" or args.concurrency_given else [1, 4, 16, 64]
        for name, concurrency in itertools.product([s for s in ("put", "get") if s in args.scenarios], wide):
            yield Plan(name, size, concurrency, args)
        yield "clear", f"perf-io-{size.lower()}"
    for name, size in (("mixed", "256KiB"), ("list", "1KiB"), ("delete", "1KiB")):
        if name in args.scenarios:
            for concurrency in args.concurrency:
                yield Plan(name, size, concurrency, args)
                yield "clear", f"perf-{name}-{size.lower()}"


COLUMNS = [
    ("req/s", "req_per_s", "{:,.0f}"),
    ("GB/s", "gb_per_s", "{:.3f}"),
    ("p50 ms", "p50_ms", "{:.2f}"),
    ("p99 ms", "p99_ms", "{:.2f}"),
    ("CPU s/1000", "cpu_s_per_1000", "{:.4f}"),
    ("CPU s/GB", "cpu_s_per_gb", "{:.2f}"),
    ("peak MiB", "peak_mib", "{:,.0f}"),
    ("objects/s", "objects_per_s", "{:,.0f}"),
    ("errors", "errors", "{}"),
]


def print_head():
    print(
        f"{'scenario':<20}{'endpoint':<14}"
        + "".join(f"{title:>12}" for title, _, _ in COLUMNS)
        + "   to the first: req/s, CPU",
        flush=True,
    )


def print_row(result, first):
    cells = "".join(
        f"{form.format(result[key]) if result.get(key) is not None else '-':>12}" for _, key, form in COLUMNS
    )
    ratio = ""
    if first is not None and first is not result:
        ratio = f"   {result['req_per_s'] / first['req_per_s']:.2f}"
        if result.get("cpu_s_per_1000") and first.get("cpu_s_per_1000"):
            ratio += f", {result['cpu_s_per_1000'] / first['cpu_s_per_1000']:.2f}"
    print(f"{result['scenario']:<20}{result['endpoint']:<14}{cells}{ratio}", flush=True)


def clear(args, endpoint, bucket):
    """Empties a bucket by a short put without --noclear, since warp then clears the bucket before and after."""
    try:
        warp(args, endpoint, "put", bucket, 4, 1, "1KiB")
    except RuntimeError as error:
        print(f"  note: {bucket} at {endpoint.name} was not emptied: {error}", file=sys.stderr)


def run(args, endpoints):
    results, failed = [], 0
    print_head()
    for plan in plans(args):
        if isinstance(plan, tuple):
            for endpoint in endpoints:
                clear(args, endpoint, plan[1])
            continue
        first = None
        for endpoint in endpoints:
            try:
                result = measure(args, endpoint, plan)
            except RuntimeError as error:
                failed += 1
                print(f"{plan.title:<20}{endpoint.name:<14} FAILED: {error}", flush=True)
                continue
            first = first or (result if endpoint is endpoints[0] else None)
            results.append(result)
            print_row(result, first)
    return results, failed


def listed(text):
    return [item for item in text.split(",") if item]


def parse():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("endpoints", nargs="*", type=Endpoint, metavar="NAME=URL,KEY,SECRET[,pid=PID[+PID...]]")
    options.add_argument(
        "--hamster", action="store_true", help="start this repository's dist build as the first endpoint"
    )
    options.add_argument(
        "--nodes", type=listed, default=["1"], help="one endpoint for each number of nodes, such as 1,3 (1)"
    )
    options.add_argument("--cores", type=int, default=os.cpu_count(), help="cores of each of these nodes")
    options.add_argument("--scenarios", type=listed, default=SCENARIOS, help=f"of {','.join(SCENARIOS)}")
    options.add_argument("--sizes", type=listed, default=SIZES, help=f"for put and get, such as {','.join(SIZES)}")
    options.add_argument("--concurrency", type=listed, help="such as 1,16,64 (64MiB is also run at 4 by default)")
    options.add_argument("--duration", type=int, help="seconds per scenario (default 10, 3 with --quick)")
    options.add_argument("--list-objects", type=int, default=10_000)
    options.add_argument("--delete-objects", type=int, help="default 30,000; at least 400 per connection")
    options.add_argument("--quick", action="store_true", help="4KiB and 4MiB at 16 connections, 3 s each")
    options.add_argument("--json", metavar="FILE", help="write all numbers there too")
    args = options.parse_args()
    if args.quick:
        args.sizes = args.sizes if args.sizes is not SIZES else ["4KiB", "4MiB"]
        args.concurrency = args.concurrency or ["16"]
        args.list_objects = min(args.list_objects, 2000)
    args.concurrency_given = args.concurrency is not None
    args.concurrency = [int(n) for n in args.concurrency or ["1", "16", "64"]]
    args.duration = args.duration or (3 if args.quick else 10)
    args.delete_objects = args.delete_objects or (10_000 if args.quick else 30_000)
    unknown = set(args.scenarios) - set(SCENARIOS)
    if unknown or not (args.endpoints or args.hamster):
        options.error(f"unknown scenarios {sorted(unknown)}" if unknown else "name an endpoint, or give --hamster")
    return args


def main():
    args = parse()
    args.warp = find_warp()
    own = [own_cluster(args.cores, int(count)) for count in args.nodes] if args.hamster else []
    args.endpoints = [endpoint for _, endpoint in own] + args.endpoints
    try:
        results, failed = run(args, args.endpoints)
    finally:
        for node in itertools.chain(*(nodes for nodes, _ in own)):
            node.kill()
    if args.json:
        pathlib.Path(args.json).write_text(json.dumps(results, indent=1))
    print(f"perf/run warp: {len(results)} measurements at {len(args.endpoints)} endpoints, {failed} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
