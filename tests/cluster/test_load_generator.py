"""The load generator and the relay of perf/load do what their reports say."""

import pytest

from support import generator
from support.generator import load, relay
from support.lab import BUCKET
from support.server import target_dir

pytestmark = pytest.mark.short


@pytest.fixture(autouse=True)
def debug_build(monkeypatch):
    path = target_dir() / "debug/examples/load"
    if not path.exists():
        pytest.skip("no load generator: `cargo test` builds it")
    monkeypatch.setattr(generator, "program", lambda: path)


def test_it_writes_reads_and_lists_what_it_reports_and_counts_failures(lab):
    node = lab.add()
    for signing, size in [("chunks", 0), ("chunks", 4096), ("chunks", 1 << 17), ("whole", 600_001), ("unsigned", 65_537)]:
        flags = {"bucket": BUCKET, "size": size, "keys": 5, "connections": 3, "requests": 7}
        for report in (load(node, "put", signing=signing, **flags), load(node, "get", **flags)):
            assert (report["requests"], report["bytes"]) == (7, 7 * size)
        assert [entry["Size"] for entry in node.s3().list_objects_v2(Bucket=BUCKET)["Contents"]] == [size] * 5
    assert load(node, "list", **flags)["requests"] == 7
    assert load(node, "get", may_fail=True, **{**flags, "size": 1})["errors"] == {"wrong size": 7}
    assert load(node, "get", may_fail=True, **{**flags, "bucket": "none"})["errors"] == {"status 404": 7}


def test_the_relay_delays_and_an_open_loop_counts_the_wait_for_a_connection(lab):
    node = lab.add()
    flags = {"port": relay(node.host, node.s3_port, 50), "size": 1 << 20, "connections": 1, "requests": 10}
    assert load(node, "put", **flags)["p50_ms"] >= 50
    assert load(node, "get", rate=1000, **flags)["max_ms"] >= 10 * 49
