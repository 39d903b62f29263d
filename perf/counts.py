"""Counts the work of a request, and compares it with perf/counts.json and with fixed limits. Needs root, perf, valgrind and nm.

    perf/run counts                 all measurements
    perf/run counts NAME...         only these
    perf/run counts --record        also saves the results as the new baseline

Times vary from run to run, and counts much less. Requests go to a follower, and are signed with a restricted key.
"""

import argparse
import concurrent.futures
import contextlib
import io
import itertools
import json
import pathlib
import signal
import statistics
import sys
import time


from support.nodes.counters import Callgrind, bytes_written, kernel_counts, read_calls
from servers import make_certificate
from support.nodes.dist import use_dist_build
from support.clients.generator import load, relay
from support.nodes.lab import MIB, Lab
from support.services.receiver import notify

BASELINE = pathlib.Path(__file__).with_name("counts.json")
# The kernel's counts depend on how requests fall into batches, and so on the speed of the machine.
KERNEL_TOLERANCE = 1.5
CALLGRIND_TOLERANCE = 1.15
# Background work adds up to this much to a count that is otherwise zero.
BACKGROUND = 0.05
BACKGROUND_BYTES = 512
# Long enough to dwarf the time that the nodes need.
ROUND_TRIP_MS = 100
# Nodes publish their metrics once a second.
PUBLISH_SECONDS = 2.5
IDLE_SECONDS = 10


class Report:
    """Prints counts, and collects those that are too high."""

    def __init__(self):
        self.baseline = json.loads(BASELINE.read_text())
        self.measured = {}
        self.regressions = []
        self.over_limit = []

    def require(self, what, found, limit):
        print(f"{what}: {found:.3f} (at most {limit:.3g})", flush=True)
        if found > limit:
            self.over_limit.append(f"{what} is {found:.3f}, but its limit is {limit:.3g}")

    def compare(self, row, counts, tolerance):
        self.measured[row] = {name: float(f"{count:.3g}") for name, count in counts.items()}
        print(f"{row}: " + ", ".join(f"{count:g} {name}" for name, count in self.measured[row].items()), flush=True)
        for name, count in self.measured[row].items():
            recorded = self.baseline.get(row, {}).get(name)
            slack = BACKGROUND_BYTES if name == "bytes written" else BACKGROUND
            if recorded is None or count > recorded * tolerance + slack:
                self.regressions.append(f"{row}: {count:g} {name}, but the baseline has {recorded}")


@contextlib.contextmanager
def cluster(nodes, round_trip_ms=None, **shape):
    """Yields the nodes of a new cluster. The last one is a follower, if there are several."""
    lab = Lab(**shape)
    try:
        for _ in range(nodes):
            node = lab.node()
            if round_trip_ms:
                node.serve_args += ["--advertise", f"{node.host}:{relay(node.host, node.cluster_port, round_trip_ms)}"]
            node.start(timeout=300)
        lab.settle()
        leader = lab.leader()
        leader.set_up()
        yield [leader, *(node for node in lab.nodes if node is not leader)]
    except Exception:
        lab.close()
        raise
    with contextlib.redirect_stdout(io.StringIO()):
        lab.close()


def wait_until_quiet(nodes):
    """Waits until the nodes have prepared their next segments."""
    for _ in range(300):
        before = bytes_written(nodes)
        time.sleep(1)
        if bytes_written(nodes) - before < MIB:
            return
    raise TimeoutError("the nodes keep writing without any requests")


def small_requests(count):
    """Returns the name, the operation and the flags of each workload with objects of 4 KiB, in the order in which they run."""
    flags = {"keys": count, "requests": count, "signing": "unsigned"}
    return [("PUT", "put", flags), ("GET", "get", flags), ("overwrite", "put", flags), ("DELETE", "delete", flags)]


def shapes(report):
    for node_count, cores, drives in itertools.product((1, 3), (1, 16), (1, 12)):
        with cluster(node_count, cores=cores, drives=drives) as nodes:
            client = nodes[-1].user
            load(client, "put", bucket="warm-up", keys=1000, requests=1000, connections=4)
            for name, operation, flags in small_requests(6000):
                wait_until_quiet(nodes)
                counts = kernel_counts(nodes, client, operation, **flags)
                # One send answers the client. Each other one carries messages to another node.
                counts["messages"] = max(0, counts.pop("sends") - 1)
                report.compare(f"nodes={node_count} cores={cores} drives={drives} {name}", counts, KERNEL_TOLERANCE)


def instructions(report):
    # With 16 cores and 12 drives, callgrind makes the drives seem slow, and the node repairs and refuses requests.
    for cores, drives in ((1, 1), (1, 12), (16, 1)):
        with cluster(1, cores=cores, drives=drives) as [node]:
            load(node.user, "put", bucket="warm-up", keys=1000, requests=1000, connections=4)
            wait_until_quiet([node])
            # Valgrind runs one thread at a time, and does not switch threads while one waits in a ring.
            node.extra_env["HAMSTER_IO"] = "epoll"
            callgrind = Callgrind(node)
            load(node.user, "put", bucket="warm-up", requests=200, connections=16)
            for name, operation, flags in small_requests(1000):
                # With more connections, a core under callgrind is overloaded and refuses requests.
                flags["connections"] = 16
                row = f"callgrind cores={cores} drives={drives} {name}"
                report.compare(row, callgrind.counts(operation, **flags), CALLGRIND_TOLERANCE)


def callgrind_with_buckets(node, buckets):
    """Creates the buckets, restarts the node under callgrind and warms it up."""
    for bucket in buckets:
        load(node.user, "put", bucket=bucket, keys=200, requests=200, connections=4)
    wait_until_quiet([node])
    node.extra_env["HAMSTER_IO"] = "epoll"
    callgrind = Callgrind(node)
    load(node.user, "put", bucket="warm-up", requests=200, connections=16)
    return callgrind


def change_log(report):
    """The webhook is down, so the logged PUTs pay for their events but not for a delivery.

    Samples of one node differ by a tenth, so a node without any rule and a node with one take turns.
    """
    puts = 400
    with cluster(1, cores=1, drives=1) as [control], cluster(1, cores=1, drives=1) as [node]:
        without_rule = callgrind_with_buckets(control, ("plain", "logged"))
        with_rule = callgrind_with_buckets(node, ("plain", "logged"))
        arn = node.report("target", "add", "down", "--webhook", "http://127.0.0.1:1/")["arn"]
        notify(node.boto3(), "logged", arn)

        def measure(bucket, rounds):
            ratios = {"allocations": [], "instructions": []}
            for turn in range(rounds):
                flags = {"keys": puts, "first_key": 200 + turn * puts, "requests": puts, "signing": "unsigned", "connections": 16}
                baseline = without_rule.counts("put", bucket=bucket, **flags)
                counts = with_rule.counts("put", bucket=bucket, **flags)
                for name, found in ratios.items():
                    found.append(counts[name] / baseline[name])
            return ratios

        for name, found in measure("plain", rounds=7).items():
            what = f"{name} of a PUT to a bucket without a rule, beside one with, against no rule at all"
            report.require(what, statistics.median(found), 1.05)
            # The median would hide a large cost that only a few rounds pay.
            report.require(f"mean {what}", statistics.mean(found), 1.15)
        # The mean includes the work that the log does only now and then.
        logged_rounds = 3
        for name, found in measure("logged", logged_rounds).items():
            report.require(f"{name} of a PUT to a bucket with a rule, against no rule at all", statistics.mean(found), 1.4)
        backlog = node.report("target", "show", "down")["rules"][0]["backlog"]
        report.require("events logged beyond those of the bucket with the rule", abs(backlog - logged_rounds * puts), 0)


def filled_store(report):
    """Twelve drives are enough to overflow a small cache of open files. A unit test has 1,000 segments."""
    with cluster(1, cores=2, drives=12) as [node]:
        for drive in node.drives[1:]:
            node.does("drain", "--node", node.name, "--drive", drive, "--yes", "--no-wait")
        load(node.user, "put", bucket="warm-up", requests=100)
        wait_until_quiet([node])
        flags = {"size": 100_000, "keys": 25_000, "signing": "unsigned"}
        written = kernel_counts([node], node.user, "put", requests=25_000, **flags)["bytes written"]
        report.require("bytes written per byte of 100 kB objects", written / flags["size"], 1.3)
        node.restart()
        opens = kernel_counts([node], node.user, "get", requests=20_000, **flags)["file opens"]
        report.require(f"files opened per GET, with {len(node.stored('*/log-*'))} segments", opens, 0.01)
        wait_until_quiet([node])
        before = node.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        report.require("share of one CPU that a filled node uses when idle", (node.cpu_seconds() - before) / IDLE_SECONDS, 0.1)


def cold_overwrites(report):
    with cluster(1, cores=1, drives=1, serve_args=["--memory", "128MiB"]) as [node]:
        flags = {"size": 64, "keys": 40_000, "signing": "unsigned", "connections": 256}
        load(node.user, "put", requests=40_000, **flags)
        # A restart empties the block cache, as a store that is larger than the cache does.
        node.restart()
        before = read_calls(node, "apply")
        load(node.user, "put", requests=500, **flags)
        report.require("disk reads on the apply thread per cold overwrite", (read_calls(node, "apply") - before) / 500, 0.05)


def entries(report):
    """The size of a batch depends on the machine's speed, which drifts. So the two nodes take turns."""

    def last_indexes(nodes):
        time.sleep(PUBLISH_SECONDS)
        return [node.metric("hamster_raft_last_log_index") for node in nodes]

    ratios = {"put": [], "delete": []}
    with cluster(1, cores=1, drives=1) as [one_core], cluster(1, cores=64, drives=1) as [many_cores]:
        nodes = [one_core, many_cores]
        for node in nodes:
            load(node.user, "put", bucket="warm-up", keys=1000, requests=1000, connections=4)
        wait_until_quiet(nodes)
        before = last_indexes(nodes)
        for operation in ("put", "delete") * 7:
            for node in nodes:
                load(node.user, operation, keys=10_000, requests=10_000, signing="unsigned")
            after = last_indexes(nodes)
            ratios[operation].append((after[1] - before[1]) / (after[0] - before[0]))
            before = after
    for operation, found in ratios.items():
        report.require(f"Raft entries per {operation.upper()} with 64 cores, against one core", statistics.median(found), 2)


def https(report):
    with cluster(1, cores=1, drives=1) as [node]:
        flags = {"size": 32 * MIB, "connections": 1}
        load(node.user, "put", requests=1, **flags)
        certificate, key = make_certificate(node.data_dir.parent, node.host)
        node.serve_args += ["--tls-cert", certificate, "--tls-key", key]
        node.restart()
        sends = kernel_counts([node], node.user, "get", requests=8, tls_cert=certificate, **flags)["sends"]
        report.require("sends per MiB of an HTTPS download", sends / 32, 8)


def round_trips(report):
    with cluster(3, round_trip_ms=ROUND_TRIP_MS, cores=2, drives=1) as nodes:
        follower = nodes[-1]

        def measure(client, operation, **flags):
            return load(client, operation, keys=1000, rate=50, seconds=6, **flags)["mean_ms"] / ROUND_TRIP_MS

        load(follower, "put", keys=1000, requests=1000)
        wait_until_quiet(nodes)
        # A stall of the disk raises the sample that it hits, so the tight limit applies to the lowest one.
        as_root = []
        restricted = []
        for first_key in (0, 300, 600):
            as_root.append(measure(follower, "put", first_key=first_key))
            restricted.append(measure(follower.user, "put", first_key=first_key))
        report.require("round trips of a PUT with a restricted key", min(restricted), min(as_root) + 0.2)
        # The lowest sample would hide a large cost that only some samples pay.
        report.require("mean round trips of a PUT as root", statistics.mean(as_root), 3.5)
        report.require("mean round trips of a PUT with a restricted key", statistics.mean(restricted), min(as_root) + 0.4)
        report.require("round trips of a small GET beside other GETs", measure(follower.user, "get"), 1.3)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            writes = pool.submit(measure, follower.user, "put", bucket="other")
            report.require("round trips of a small GET beside PUTs", measure(follower.user, "get"), 1.3)
            writes.result()


def stutter(report):
    """The pause is too short to break the node's links."""
    pause_seconds = 0.7
    with cluster(5, cores=1, drives=1) as nodes, concurrent.futures.ThreadPoolExecutor(4) as pool:
        client = nodes[1].user
        for size in (4096, MIB, 8 * MIB):
            load(client, "put", size=size, keys=20, requests=20, connections=2)
            at_once = 4 if size <= MIB else 1
            waited = 0
            for turn in range(5):
                wait_until_quiet(nodes)
                nodes[-1].process.send_signal(signal.SIGSTOP)
                keys = range(at_once * turn, at_once * (turn + 1))
                puts = [pool.submit(load, client, "put", size=size, keys=20, first_key=key, requests=1, signing="unsigned")
                        for key in keys]
                time.sleep(pause_seconds)
                waited += sum(not put.done() for put in puts)
                nodes[-1].process.send_signal(signal.SIGCONT)
                for put in puts:
                    put.result()
            report.require(f"share of PUTs of {size} bytes that wait for a paused node of five", waited / (5 * at_once), 0.1)
        assert nodes[1].metric("hamster_straggler_shards_total") > 0, "the paused node was to hold no shard"


MEASUREMENTS = {run.__name__: run for run in (shapes, instructions, change_log, filled_store, cold_overwrites, entries, https, round_trips, stutter)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(MEASUREMENTS))
    parser.add_argument("--record", action="store_true")
    arguments = parser.parse_args()
    for name in set(arguments.names) - set(MEASUREMENTS):
        parser.error(f"there is no measurement {name}: choose from {', '.join(MEASUREMENTS)}")
    use_dist_build()
    report = Report()
    for name in arguments.names or MEASUREMENTS:
        MEASUREMENTS[name](report)
    failures = report.over_limit
    if arguments.record:
        BASELINE.write_text(json.dumps(report.baseline | report.measured, indent=2) + "\n")
    else:
        failures += report.regressions
    if failures:
        sys.exit("\n".join(["These counts are too high:", *failures]))


if __name__ == "__main__":
    main()
