"""The load generator and the relay of perf/load do what their reports say, and a cluster works through relays."""

import os

import pytest

from support.clients.generator import load, relay
from support.nodes.lab import BUCKET

pytestmark = pytest.mark.ci


def test_it_writes_reads_and_lists_what_it_reports_and_counts_failures(lab):
    node = lab.add()
    for signing, size in [
        ("chunks", 0),
        ("chunks", 4096),
        ("chunks", 1 << 17),
        ("whole", 600_001),
        ("unsigned", 65_537),
    ]:
        flags = {"bucket": BUCKET, "size": size, "keys": 5, "connections": 3, "requests": 7}
        for report in (load(node.user, "put", signing=signing, **flags), load(node.user, "get", **flags)):
            assert (report["requests"], report["bytes"]) == (7, 7 * size)
        assert [entry["Size"] for entry in node.s3().list_objects_v2(Bucket=BUCKET)["Contents"]] == [size] * 5
    assert load(node.user, "list", **flags)["requests"] == 7
    assert load(node.user, "get", may_fail=True, **{**flags, "size": 1})["errors"] == {"wrong size": 7}
    assert load(node.user, "get", may_fail=True, **{**flags, "bucket": "none"})["errors"] == {"status 404": 7}


def test_it_uploads_in_parts_copies_and_reads_headers(lab):
    node = lab.add()
    size = 10 << 20
    flags = {"bucket": BUCKET, "size": size, "connections": 1, "requests": 2}
    for operation in ("head", "copy"):
        assert load(node.user, operation, may_fail=True, **flags)["errors"] == {"status 404": 2}
    assert load(node.user, "multipart", parts=4, may_fail=True, **flags)["errors"] == {"status 400": 2}
    assert load(node.user, "multipart", parts=2, **flags)["bytes"] == 2 * size
    assert load(node.user, "copy", **flags)["bytes"] == 2 * size
    assert load(node.user, "head", **flags)["requests"] == 2
    original, copy = node.s3().list_objects_v2(Bucket=BUCKET)["Contents"]
    assert original["ETag"].endswith('-2"')
    assert (copy["Key"], copy["Size"]) == (original["Key"] + "-copy", size)


def test_the_relay_delays_and_an_open_loop_counts_the_wait_for_a_connection(lab):
    node = lab.add()
    flags = {"port": relay(node.host, node.s3_port, 50), "size": 1 << 20, "connections": 1, "requests": 10}
    assert load(node.user, "put", **flags)["p50_ms"] >= 50
    assert load(node.user, "get", rate=1000, **flags)["max_ms"] >= 10 * 49


def test_nodes_with_delay_and_little_memory_serve_at_a_follower_while_one_is_down(lab):
    nodes = []
    for _ in range(3):
        nodes.append(lab.node(cores=1, serve_args=["--memory", "90MiB"]))
        nodes[-1].serve_args += ["--advertise", f"{nodes[-1].host}:{relay(nodes[-1].host, nodes[-1].cluster_port, 10)}"]
        nodes[-1].start()
    nodes[0].set_up()
    follower, bodies = nodes[2], {f"key{size}": os.urandom(size) for size in (1000, 300_000, 20 << 20)}
    follower.shows(lambda status: sum(member["role"] in ("leader", "voter") for member in status["members"]) == 3)
    follower.wait_for_metric("hamster_buffers_limit_bytes", 12 << 20)
    load(follower.user, "put", bucket=BUCKET, connections=16, keys=200, requests=200)
    for key, body in bodies.items():
        follower.s3().put_object(Bucket=BUCKET, Key=key, Body=body)
    for down in (None, nodes[1]):
        down and down.kill()
        for key, body in bodies.items():
            assert follower.s3().get_object(Bucket=BUCKET, Key=key)["Body"].read() == body
        assert load(follower.user, "get", bucket=BUCKET, connections=16, keys=200, requests=200)["requests"] == 200
    nodes[1].serve_args[1] = "64MiB"
    with pytest.raises(RuntimeError, match="--memory 64MiB is too little with --cores 1: give at least 90MiB"):
        nodes[1].start()
