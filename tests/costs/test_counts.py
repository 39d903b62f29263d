"""Counts that follow from the structure of the code. Requests go to a follower, and are signed with a restricted key.

A busy machine can only add to some of them. Those are sampled until they are within their limit, which a regression
never is."""

import concurrent.futures
import signal
import time

import pytest

from support.certificates import make_certificate
from support.clients.generator import load
from support.nodes.counters import cluster, kernel_counts, read_calls, wait_until_quiet
from support.nodes.lab import MIB, until
from support.tools import require

pytestmark = pytest.mark.serial

# Long enough to dwarf the time that the nodes need.
ROUND_TRIP_MS = 100
# A busy Raft log rewrites its sync marker at this interval. See raft/consensus/wal/marker.rs.
MARKER_INTERVAL_SECONDS = 0.005
MARKER_BYTES = 4096


def falls_to(limit, measure):
    def is_within_limit():
        found = measure()
        print(f"{found:.3f}, against a limit of {limit:.3f}")
        return found <= limit

    until(is_within_limit, 180, f"a sample of at most {limit}")


def idle_cpu_share(node):
    before = node.cpu_seconds()
    time.sleep(5)
    return (node.cpu_seconds() - before) / 5


def test_a_filled_store_writes_each_byte_once_keeps_its_files_open_and_rests():
    """Twelve drives are enough to overflow a small cache of open files. A unit test has 1,000 segments."""
    require("perf", root=True)
    with cluster(1, cores=2, drives=12) as [node]:
        for drive in node.drives[1:]:
            node.does("drain", "--node", node.name, "--drive", drive, "--yes", "--no-wait")
        load(node.user, "put", bucket="warm-up", requests=100)
        wait_until_quiet([node])
        flags = {"size": 100_000, "keys": 25_000, "signing": "unsigned"}
        written = kernel_counts([node], node.user, "put", requests=25_000, **flags)["bytes written"]
        assert written <= 1.3 * flags["size"]
        node.restart()
        # The probes of the drives open about a tenth as many.
        falls_to(0.03, lambda: kernel_counts([node], node.user, "get", requests=20_000, **flags)["file opens"])
        # A job that spins takes a whole CPU.
        falls_to(0.25, lambda: idle_cpu_share(node))


def test_a_lone_put_puts_few_threads_to_sleep_and_writes_few_pages():
    """On a large cluster most batches hold one request. The object takes two pages, and its log entry one."""
    require("perf", root=True)
    with cluster(1, cores=1, drives=0) as [node]:
        flags = {"size": 4096, "connections": 1, "requests": 500, "signing": "unsigned"}
        falls_to(12, lambda: kernel_counts([node], node.user, "put", **flags)["thread sleeps"])

        def bytes_without_markers():
            """The slower the machine is, the fewer requests share one write of the marker."""
            counts = kernel_counts([node], node.user, "put", **flags)
            markers = min(1, counts["seconds"] / MARKER_INTERVAL_SECONDS)
            return counts["bytes written"] - markers * MARKER_BYTES

        falls_to(14 << 10, bytes_without_markers)


@pytest.mark.parametrize("connections", [1, 4, 64])
@pytest.mark.parametrize("operation", ["put", "get"])
def test_glommio_makes_no_more_system_calls_than_our_own_executor(operation, connections):
    require("perf", root=True)
    flags = {"keys": 2000, "requests": 2000, "signing": "unsigned"}
    with (
        cluster(1, cores=1, drives=0, serve_args=["--io", "glommio"]) as [on_glommio],
        cluster(1, cores=1, drives=0, serve_args=["--io", "uring"]) as [on_own_executor],
    ):
        for node in (on_glommio, on_own_executor):
            load(node.user, "put", **flags)

        def system_calls(node):
            return kernel_counts([node], node.user, operation, connections=connections, **flags)["system calls"]

        falls_to(1.05, lambda: system_calls(on_glommio) / system_calls(on_own_executor))


def test_apply_reads_no_disk_for_a_cold_overwrite():
    with cluster(1, cores=1, drives=1, serve_args=["--memory", "128MiB"]) as [node]:
        flags = {"size": 64, "keys": 40_000, "signing": "unsigned", "connections": 256}
        load(node.user, "put", requests=40_000, **flags)
        # A restart empties the block cache, as a store that is larger than the cache does.
        node.restart()
        before = read_calls(node, "apply")
        load(node.user, "put", requests=500, **flags)
        assert (read_calls(node, "apply") - before) / 500 <= 0.05


def test_an_https_download_needs_few_sends_per_mib():
    require("perf", "openssl", root=True)
    with cluster(1, cores=1, drives=1) as [node]:
        flags = {"size": 32 * MIB, "connections": 1}
        load(node.user, "put", requests=1, **flags)
        certificate, key = make_certificate(node.data_dir.parent, node.host)
        node.serve_args += ["--tls-cert", certificate, "--tls-key", key]
        node.restart()
        sends = kernel_counts([node], node.user, "get", requests=8, tls_cert=certificate, **flags)["sends"]
        assert sends / 32 <= 8


def test_a_put_takes_three_round_trips_and_a_small_get_one():
    def round_trips(client, operation, **flags):
        return load(client, operation, keys=1000, rate=50, seconds=6, **flags)["mean_ms"] / ROUND_TRIP_MS

    def get_beside_puts(client):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            writes = pool.submit(round_trips, client, "put", bucket="other")
            found = round_trips(client, "get")
            writes.result()
        return found

    with cluster(3, round_trip_ms=ROUND_TRIP_MS, cores=2, drives=1) as nodes:
        follower = nodes[-1]
        load(follower, "put", keys=1000, requests=1000)
        wait_until_quiet(nodes)
        falls_to(3.5, lambda: round_trips(follower, "put"))
        falls_to(3.5, lambda: round_trips(follower.user, "put"))
        falls_to(1.3, lambda: round_trips(follower.user, "get"))
        falls_to(1.3, lambda: get_beside_puts(follower.user))


def share_of_waiting_puts(nodes, size):
    """Pauses the last node five times, too briefly to break its links."""
    at_once = 4 if size <= MIB else 1
    waited = 0
    with concurrent.futures.ThreadPoolExecutor(at_once) as pool:
        for turn in range(5):
            wait_until_quiet(nodes)
            nodes[-1].process.send_signal(signal.SIGSTOP)
            keys = range(at_once * turn, at_once * (turn + 1))
            puts = [
                pool.submit(
                    load, nodes[1].user, "put", size=size, keys=20, first_key=key, requests=1, signing="unsigned"
                )
                for key in keys
            ]
            time.sleep(0.7)
            waited += sum(not put.done() for put in puts)
            nodes[-1].process.send_signal(signal.SIGCONT)
            for put in puts:
                put.result()
    return waited / (5 * at_once)


def test_puts_do_not_wait_for_a_paused_node_of_five():
    with cluster(5, cores=1, drives=1) as nodes:
        for size in (4096, MIB, 8 * MIB):
            load(nodes[1].user, "put", size=size, keys=20, requests=20, connections=2)
            falls_to(0.1, lambda: share_of_waiting_puts(nodes, size))
        assert nodes[1].metric("hamster_straggler_shards_total") > 0, "the paused node was to hold no shard"
