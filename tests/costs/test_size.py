"""Counts that must not grow faster than the store. `perf/run large` measures them for tens of millions of objects."""

import pytest

from support.clients.generator import load
from support.faults.metadata import tables
from support.nodes.counters import cluster, table_bytes_written, wait_until_quiet
from support.nodes.lab import until

pytestmark = pytest.mark.serial

FEW = 100_000
# A startup also reads the active segments of the log and its copy twice. That is up to 128 MiB at any size, and must
# weigh little.
MANY = 2_000_000
OBJECTS = {"size": 16, "keys": 1 << 40, "connections": 512, "signing": "unsigned"}


def store(node, first, end, operation="put"):
    load(node.user, operation, first_key=first, requests=end - first, **OBJECTS)
    wait_until_quiet([node])


def bytes_read_by_startup(node):
    node.restart()
    return node.disk_bytes()[0]


def checkpoints(node):
    return sorted(node.data_dir.glob("raft/*.checkpoint"))


def write_checkpoint(node):
    """Returns the file of a new checkpoint. A scrub begins with one, and the rest of the scrub is not awaited."""
    earlier = set(checkpoints(node))
    node.does("scrub", "--no-wait")
    until(lambda: set(checkpoints(node)) - earlier, 600, "a new checkpoint")

    return checkpoints(node)[-1]


def test_each_further_object_adds_little_to_the_merges_the_startup_and_a_checkpoint():
    """Regression: a startup read 1,100 bytes for each object, and a checkpoint took 212."""
    with cluster(1, cores=2, drives=1, serve_args=["--memory", "256MiB"]) as [node]:
        store(node, 0, FEW)
        few_bytes = bytes_read_by_startup(node)

        store(node, FEW, MANY)
        assert table_bytes_written(node) / (MANY - FEW) <= 1000
        assert (bytes_read_by_startup(node) - few_bytes) / (MANY - FEW) <= 150

        assert write_checkpoint(node).stat().st_size / MANY <= 110


def test_a_lone_write_causes_less_than_a_kibibyte_of_checkpoint():
    """Regression: the padding of its log entry counted, so it caused 4 KiB."""
    with cluster(1, cores=1, drives=0) as [node]:
        store(node, 0, 3 * FEW)
        node.does("scrub")
        newest = checkpoints(node)[-1]

        load(node.user, "put", **{**OBJECTS, "connections": 1}, requests=newest.stat().st_size // 1024)
        wait_until_quiet([node])
        assert checkpoints(node)[-1] == newest


def test_the_store_shrinks_after_a_mass_delete():
    """Regression: it grew by a third, and each page of a listing stepped over the deleted keys."""

    def store_bytes():
        try:
            return sum(path.stat().st_size for path in tables(node))
        except FileNotFoundError:
            return store_bytes()

    with cluster(1, cores=2, drives=0, serve_args=["--memory", "256MiB"]) as [node]:
        store(node, 0, 2 * FEW)
        full_bytes = store_bytes()

        store(node, 1000, 2 * FEW, "delete")
        until(lambda: store_bytes() < full_bytes / 10, 120)
