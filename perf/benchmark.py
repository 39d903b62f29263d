"""Measures one and four nodes of Hamster beside other S3 servers under warp, and the floor of each scenario.

    perf/run benchmark --minio PATH --rustfs PATH --seaweedfs PATH --garage PATH --publish

Each server runs alone, on empty directories, in a network namespace of this script. A server that is not named is left
out. See docs/explanation/benchmarks.md.
"""

import argparse
import functools
import json
import os
import pathlib
import subprocess
import sys

from support.clients import generator
from support.nodes.builds import use_dist_build
from support.nodes.server import binary, temp_dir

import report
import servers
import workloads
from warp_client import Plan, find_warp, measure, size_bytes, warp

CONNECTIONS = {"4KiB": 64, "256KiB": 16, "4MiB": 16, "64MiB": 4}
# Hamster stores objects up to this size as two copies on four nodes, and larger ones as 2+1.
COPIED_BYTES = 128 << 10


def enter_network():
    if "HAMSTER_PERF_NETWORK" not in os.environ:
        os.environ["HAMSTER_PERF_NETWORK"] = "own"
        os.execvp(
            "unshare", ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else []), sys.executable, *sys.argv]
        )
    for command in ("link set lo up", f"address add {servers.ADDRESS}/32 dev lo"):
        subprocess.run(["ip", *command.split()], check=True)


def contenders(args):
    """Yields the name, the number of nodes and the start of each server."""
    for nodes in args.nodes:
        yield "Hamster", nodes, functools.partial(servers.hamster, binary(), nodes)
        if args.memory and nodes == 1:
            yield (
                f"Hamster, `--memory {args.memory}`",
                nodes,
                functools.partial(servers.hamster, binary(), nodes, "--memory", args.memory),
            )
        if args.before:
            yield "Hamster, earlier build", nodes, functools.partial(servers.hamster, args.before, nodes)
        if args.minio:
            yield "MinIO", nodes, functools.partial(servers.minio, args.minio, nodes)
        if args.rustfs:
            yield "RustFS", nodes, functools.partial(servers.rustfs, args.rustfs, nodes)
        for name, start, program in (
            ("SeaweedFS", servers.seaweedfs, args.seaweedfs),
            ("Garage", servers.garage, args.garage),
        ):
            if program and nodes == 1:
                yield name, nodes, functools.partial(start, program)


def floors(size, all_nodes):
    """Yields the floor of each scenario of a size: the CPU time of its unavoidable steps, for all nodes together."""
    streams = min(32, max(1, CONNECTIONS[size] // os.cpu_count()))
    command = [generator.program(), "floor", temp_dir("floor"), f"--size={size_bytes(size)}", f"--streams={streams}"]
    cost = argparse.Namespace(**json.loads(subprocess.run(command, capture_output=True, check=True).stdout))
    for nodes in all_nodes:
        stored, copies = (1, 1) if nodes == 1 else (2, 2) if size_bytes(size) <= COPIED_BYTES else (1.5, 1)
        seconds = {
            "put": cost.receive + cost.hash + stored * (cost.checksum + cost.write + (1 - 1 / nodes) * cost.forward),
            "get": cost.read + cost.checksum + cost.send + (1 - copies / nodes) * cost.forward,
        }
        for operation, each in seconds.items():
            yield {
                "server": "floor",
                "nodes": nodes,
                "operation": operation,
                "size": size,
                "connections": CONNECTIONS[size],
                "cpu_s_per_1000": each * 1000,
                "cpu_s_per_gb": each / size_bytes(size) * 1e9,
                "steps": vars(cost),
            }


def secured_contenders(args, nodes):
    """Yields the name, the start and the program of each server with HTTPS."""
    yield "Hamster", servers.secured_hamster, binary()
    if nodes > 1:
        # MinIO's profile.
        yield "Hamster, 3+1", functools.partial(servers.secured_hamster, profile="3+1"), binary()
    if args.before:
        yield "Hamster, earlier build", servers.secured_hamster, args.before
    if args.minio:
        yield "MinIO", servers.secured_minio, args.minio


def run_workloads(args):
    for nodes in args.nodes:
        for name, start, program in secured_contenders(args, nodes):
            with start(program, nodes) as (endpoint, certificate):
                for result in workloads.run(endpoint, certificate, args.fill, args.duration):
                    yield {**result, "server": name, "nodes": nodes}


def run(args):
    if args.fill:
        yield from run_workloads(args)
    for size in args.sizes:
        yield from floors(size, args.nodes)
        for name, nodes, start in contenders(args):
            with start() as endpoint:
                # A new process first has to touch its memory and create its files.
                warp(args, endpoint, "put", "warm-up", CONNECTIONS[size], 2, size, "--noclear")
                for operation in ("put", "get"):
                    result = measure(args, endpoint, Plan(operation, size, CONNECTIONS[size], args))
                    yield {
                        **result,
                        "server": name,
                        "nodes": nodes,
                        "operation": operation,
                        "size": size,
                        "connections": CONNECTIONS[size],
                    }
                    # Otherwise a server that does not sync would disturb the next measurement.
                    os.sync()


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("minio", "rustfs", "seaweedfs", "garage"):
        options.add_argument(f"--{name}", type=os.path.abspath, metavar="PATH", help="its binary")
    options.add_argument("--before", type=os.path.abspath, metavar="PATH", help="another build of Hamster")
    options.add_argument(
        "--memory", default="128MiB", help="also run one node with this --memory (128MiB); empty for none"
    )
    options.add_argument("--nodes", nargs="+", type=int, choices=(1, 4), default=[1, 4])
    options.add_argument("--sizes", nargs="*", choices=CONNECTIONS, default=list(CONNECTIONS))
    options.add_argument(
        "--fill", type=int, default=10_000, help="objects in the filled store (10000); 0 leaves out its workloads"
    )
    options.add_argument("--duration", type=int, default=5, help="seconds per measurement (5)")
    options.add_argument("--rounds", type=int, default=1, help="repeat everything, and report medians (1)")
    options.add_argument("--json", metavar="FILE", help="write all measurements there too")
    options.add_argument(
        "--publish", action="store_true", help="replace the tables in docs/explanation/benchmarks.md, and the chart"
    )
    options.set_defaults(list_objects=0, delete_objects=0)
    args = options.parse_args()
    args.warp = find_warp()
    use_dist_build()
    enter_network()
    results = []
    for _ in range(args.rounds):
        for result in run(args):
            results.append(result)
            print(result["nodes"], report.row(result), file=sys.stderr, flush=True)
            if args.json:
                pathlib.Path(args.json).write_text(json.dumps(results, indent=1))
    print(report.tables(results))
    if args.publish:
        report.publish(results)


if __name__ == "__main__":
    main()
