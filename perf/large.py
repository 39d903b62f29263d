"""Fills one node with tens of millions of objects, and measures it on the way. See docs/explanation/scaling.md.

The node and the results stay in DIRECTORY. Run the command again to go on after an interruption, or to print the
results.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import json
import pathlib
import shutil
import subprocess
import time

from support.clients.generator import load
from support.nodes.builds import use_dist_build
from support.nodes.counters import table_bytes_written
from support.nodes.server import Server

from scale import evict_metadata, head, say, thread_seconds
from servers import add_node, eventually

MILLION = 1_000_000
# The fill saves its progress after this many objects.
STEP = 500_000
# The objects are tiny, so that the disk holds many. Their metadata is that of any small object.
OBJECTS = {"size": 16, "long_keys": "true", "signing": "unsigned"}
THREADS = ("core-0", "core", "apply", "prefetch", "store-write", "store-flush", "store-compact")
# The fill ends before the free space is less than this share of the node's files, which merges and checkpoints need.
SPARE_SHARE = 0.4


class Run:
    """The results so far, which are saved in the directory."""

    def __init__(self, directory):
        self.path = directory / "results.json"
        empty = {"stored": 0, "deleted": 0, "fill_seconds": 0, "steps": [], "stages": {}}
        self.state = json.loads(self.path.read_text()) if self.path.exists() else empty

    def save(self):
        draft = self.path.with_suffix(".new")
        draft.write_text(json.dumps(self.state, indent=1))
        draft.replace(self.path)

    def once(self, stage, name, measure):
        """Takes a measurement of a stage, unless an earlier run has taken it."""
        results = self.state["stages"].setdefault(stage, {})
        if name not in results:
            results[name] = measure()
            print(f"{stage}, {name}: {results[name]}", flush=True)
            self.save()


def size_bytes(node, pattern):
    total = 0
    for path in node.data_dir.glob(pattern):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def counters(node):
    """Returns the CPU seconds of the node's threads and of the whole process, and the bytes that it has written."""
    totals = {"process": node.cpu_seconds(), "written": node.disk_bytes()[1], "tables": table_bytes_written(node)}
    return collections.Counter({**thread_seconds(node), **totals})


def wait_for_merges(node):
    def has_no_merge():
        before = thread_seconds(node)
        time.sleep(5)
        used = thread_seconds(node) - before
        return used["store-compact"] + used["store-flush"] < 0.05

    eventually("merging", has_no_merge, 3600)


def fill(run, node, goal, args):
    """Stores objects until there are `goal`, or the time or the disk is used up."""
    state = run.state
    while state["stored"] < goal and state["fill_seconds"] < 60 * args.minutes:
        if shutil.disk_usage(node.data_dir).free < SPARE_SHARE * size_bytes(node, "**/*"):
            print("the fill ends, because the disk is nearly full", flush=True)
            return

        before = counters(node)
        report = load(node, "put", keys=1 << 40, first_key=state["stored"], requests=STEP, connections=512, **OBJECTS)
        used = counters(node) - before

        state["stored"] += STEP
        state["fill_seconds"] += report["seconds"]
        state["steps"].append({"stored": state["stored"], "used": used, "report": report})
        run.save()
        print(
            f"{state['stored']:,} objects, {STEP / report['seconds']:,.0f}/s, max {report['max_ms']:,.0f} ms",
            flush=True,
        )


def cost_of_puts(run):
    """Averages the second half of the fill so far, so that the rare large merges and checkpoints count."""
    steps = [step for step in run.state["steps"] if 2 * step["stored"] > run.state["stored"]]
    used = sum((collections.Counter(step["used"]) for step in steps), collections.Counter())
    count = STEP * len(steps)

    threads = ", ".join(f"{name} {used[name] / count * 1e6:.1f}" for name in THREADS)
    return {
        "PUT, CPU time": f"{used['process'] / count * 1e6:.1f} µs",
        "of which, µs": threads,
        "PUT, bytes written": f"{used['written'] / count:,.0f}",
        "of which tables": f"{used['tables'] / count:,.0f}",
        "PUTs a second": f"{count / sum(step['report']['seconds'] for step in steps):,.0f}",
        "slowest PUT": f"{max(step['report']['max_ms'] for step in steps):,.0f} ms",
    }


def cost_of_reads(node, keys):
    """Reads random ones of the first `keys` keys, none of which may be deleted."""

    def cost(operation, **flags):
        before = node.cpu_seconds()
        report = load(node, operation, keys=keys, **OBJECTS, **flags)
        cpu_us = (node.cpu_seconds() - before) / report["requests"] * 1e6
        return f"{cpu_us:,.0f} µs, {report['requests'] / report['seconds']:,.0f}/s"

    wait_for_merges(node)
    evict_metadata(node)
    cold = cost("get", requests=30_000)
    listing = cost("list", requests=500, connections=1)
    return {"cold GET": cold, "LIST of 1,000": listing}


def sizes(node, objects):
    def per_object(pattern):
        return f"{size_bytes(node, pattern) / objects:,.0f}"

    return {
        "memory, now and peak": f"{node.memory_bytes('VmRSS') >> 20:,} and {node.memory_bytes('VmHWM') >> 20:,} MiB",
        "store, bytes per object": per_object("meta/**/*"),
        "log and checkpoints, the same": per_object("raft/*"),
    }


def cost_of_startup(node, objects):
    """Kills the node with a full write buffer, which the startup must replay."""
    load(node, "put", bucket="probe", keys=100_000, requests=100_000, connections=512, **OBJECTS)
    node.kill()
    evict_metadata(node)

    seconds = node.start(timeout=3600)
    read_bytes = node.disk_bytes()[0]
    return {
        "start after `kill -9`": (
            f"{seconds:.1f} s, {read_bytes / 1e6:,.0f} MB, {read_bytes / objects:,.0f} bytes per object"
        )
    }


def lone_puts(node, seconds):
    return load(node, "put", may_fail=True, bucket="probe", keys=1000, rate=200, seconds=seconds, **OBJECTS)


def latencies(reports):
    medians_ms = sorted(report["p50_ms"] for report in reports)
    errors = sum((collections.Counter(report["errors"]) for report in reports), collections.Counter())
    failed = ", ".join(f"{count} with {cause}" for cause, count in errors.items()) or "none"
    worst_ms = max(report["p99_ms"] for report in reports)
    return f"median {medians_ms[len(medians_ms) // 2]:.1f} ms, worst p99 {worst_ms:,.0f} ms, failed: {failed}"


def cost_of_checkpoint(node, objects):
    def newest():
        return max(node.data_dir.glob("raft/*.checkpoint"), default=None)

    def is_working():
        return "checkpoint" in thread_seconds(node)

    # Wait for a checkpoint that the fill has begun.
    eventually("the last checkpoint", lambda: not is_working() and not time.sleep(2) and not is_working(), 7200)
    quiet = [lone_puts(node, 3)]

    old = newest()
    node.cli("tune", "--backup-interval", "1m", "--data-dir", node.data_dir)
    eventually("the start of a checkpoint", lambda: is_working() or newest() != old, 300)
    node.cli("tune", "--backup-interval", "default", "--data-dir", node.data_dir)

    began = time.monotonic()
    during = [lone_puts(node, 2)]
    while newest() == old:
        during.append(lone_puts(node, 2))

    return {
        "checkpoint": f"{time.monotonic() - began:,.0f} s, {newest().stat().st_size / objects:.0f} bytes per object",
        "lone PUT": latencies(quiet),
        "during the checkpoint": latencies(during),
    }


def measure(run, node, stage):
    objects = run.state["stored"] - run.state["deleted"]
    run.once(stage, "objects", lambda: {"objects": f"{objects:,}"})
    if not run.state["deleted"]:
        run.once(stage, "puts", lambda: cost_of_puts(run))

    run.once(stage, "checkpoint", lambda: cost_of_checkpoint(node, objects))
    run.once(stage, "reads", lambda: cost_of_reads(node, objects))
    run.once(stage, "sizes", lambda: sizes(node, objects))
    run.once(stage, "startup", lambda: cost_of_startup(node, objects))


def cost_of_second_node(node, args):
    """Adds a node to a copy of the first, so that the fill can go on alone. The moves are measured for a minute."""
    directory = args.directory / "pair"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    node.stop()
    subprocess.run(["cp", "-a", node.data_dir, directory / "first"], check=True)

    def moved():
        return sum(
            job["done_blobs"] for job in nodes[0].status()["jobs"] if job["name"] in ("optimize", "rebalance", "repair")
        )

    nodes = []
    try:
        first = add_node(nodes, data_dir=directory / "first", serve_args=node.serve_args)
        began = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            joining = pool.submit(add_node, nodes, data_dir=directory / "second", serve_args=node.serve_args)
            while_joining = [lone_puts(first, 2)]
            while not joining.done():
                while_joining.append(lone_puts(first, 2))
            joining.result()
        join_seconds = time.monotonic() - began

        eventually("the first moves", lambda: moved() > 10_000, 600)
        began = time.monotonic()
        moved_before = moved()
        cpu_before = sum(member.cpu_seconds() for member in nodes)
        while_moving = [lone_puts(first, 5) for _ in range(12)]
        cpu_seconds = sum(member.cpu_seconds() for member in nodes) - cpu_before
        count = moved() - moved_before
        rate = count / (time.monotonic() - began)
    finally:
        for member in nodes:
            member.kill()
        shutil.rmtree(directory)

    node.start(timeout=3600)
    return {
        "second node ready": f"{join_seconds:,.0f} s",
        "lone PUT meanwhile": latencies(while_joining),
        "moves": f"{rate:,.0f}/s, {cpu_seconds / count * 1e6:.0f} µs on both nodes",
        "lone PUT during the moves": latencies(while_moving),
    }


def delete_half(run, node):
    """Deletes the half that was written last. Its keys lie between those of the other half."""
    state = run.state
    while 2 * state["deleted"] < state["stored"]:
        count = min(STEP, state["stored"] // 2 - state["deleted"])
        first_key = state["stored"] - state["deleted"] - count
        report = load(node, "delete", keys=1 << 40, first_key=first_key, requests=count, connections=512, **OBJECTS)

        state["deleted"] += count
        run.save()
        print(
            f"{state['deleted']:,} deleted, {count / report['seconds']:,.0f}/s, max {report['max_ms']:,.0f} ms",
            flush=True,
        )


def print_results(run):
    columns = [
        {title: value for result in stage.values() for title, value in result.items()}
        for stage in run.state["stages"].values()
    ]
    head("", *run.state["stages"])
    for title in dict.fromkeys(title for column in columns for title in column):
        say(title, *(column.get(title, "") for column in columns))


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("directory", type=pathlib.Path)
    options.add_argument("--objects", type=int, default=100 * MILLION)
    options.add_argument("--minutes", type=float, default=100, help="the longest time for the fill, in all runs")
    options.add_argument("--memory", default="8GiB")
    args = options.parse_args()
    args.directory = args.directory.absolute()
    args.directory.mkdir(exist_ok=True)

    run = Run(args.directory)
    stages = run.state["stages"]
    if "startup" not in stages.get("half deleted", {}):
        use_dist_build()
        node = Server(data_dir=args.directory / "data", name="node0", serve_args=["--memory", args.memory])
        node.start(timeout=3600)

        for stage, goal in (("one million", MILLION), ("ten million", 10 * MILLION)):
            if run.state["stored"] <= goal < args.objects:
                fill(run, node, goal, args)
                measure(run, node, stage)
        if run.state["stored"] == 10 * MILLION:
            run.once("ten million", "second node", lambda: cost_of_second_node(node, args))

        if "the end" not in stages:
            fill(run, node, args.objects, args)
        if not run.state["deleted"]:
            measure(run, node, "the end")

        delete_half(run, node)
        measure(run, node, "half deleted")
        node.stop()

    print_results(run)


if __name__ == "__main__":
    main()
