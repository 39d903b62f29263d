"""`hamster trace` on three nodes."""

import contextlib
import json
import subprocess

import pytest

from support.clients.access import outcome
from support.clients.admin import call, remote_command
from support.nodes.lab import BUCKET, MIB, USER_NAME


@contextlib.contextmanager
def trace(node, *flags):
    """Starts a trace. Yields the process once it has begun."""
    with subprocess.Popen(
        remote_command(node, "trace", *flags), env=node.env(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            assert "tracing" in process.stderr.readline()
            yield process
        finally:
            process.kill()


def traced(process):
    return [json.loads(line) for line in process.communicate(timeout=60)[0].splitlines()]


@pytest.mark.ci
def test_a_trace_shows_the_matching_requests_of_all_nodes_with_their_stages(lab):
    nodes = lab.cluster(3)
    asked = lab.follower()
    with (
        trace(asked, "--json", "--bucket", BUCKET, "--status", "2xx", "--count", 3) as writes,
        trace(asked, "--status", "404", "--count", 1) as errors,
        trace(asked, "--json", "--slower-than", "1h") as slow,
    ):
        nodes[0].s3().create_bucket(Bucket="other")
        assert outcome(nodes[1].s3().get_object, Bucket=BUCKET, Key="a\nb") == "NoSuchKey"
        for node in nodes:
            node.s3().put_object(Bucket=BUCKET, Key=node.name, Body=bytes(MIB))
        requests, line = traced(writes), errors.communicate(timeout=60)[0]
        slow.terminate()
        assert traced(slow) == []
    assert sorted((it["node"], it["key"], it["operation"]) for it in requests) == [
        (node.name, node.name, "PutObject") for node in nodes
    ]
    for request in requests:
        stages = request["stages_us"]
        assert min(stages["auth"], stages["receive"], stages["sync"], stages["commit"]) > 0
        assert 0.9 * request["duration_us"] < sum(stages.values()) <= request["duration_us"]
    assert f"{nodes[1].name} 404 GetObject {BUCKET}/a\\nb {USER_NAME}@127.0.0.1" in line and line.endswith(
        " NoSuchKey\n"
    )


def test_a_trace_says_what_it_lacks(lab):
    lab.cluster(3)
    asked, down = lab.leader(), lab.follower()
    with trace(asked, "--json", "--count", 1) as process:
        down.kill()
        assert f"requests are missing: {down.name}" in process.stderr.readline()
        asked.s3(6).list_buckets()
        assert traced(process)[0]["operation"] == "ListBuckets"
    assert [call(asked, "read-trace", id=number)[0] for number in range(1, 10)][-1] == 409
