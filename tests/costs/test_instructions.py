"""Limits on the instructions and allocations of a request, for the release build. `perf/run instructions` prints them."""

import platform

import pytest

from support.nodes.callgrind import Callgrind
from support.nodes.lab import BUCKET
from support.services.receiver import notify
from support.tools import require

pytestmark = [
    pytest.mark.variants(release="full"),
    pytest.mark.shape(cores=1, drives=1),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the limits are for x86-64"),
]

# The instructions and allocations that were measured with Rust 1.95. Lower them after a gain.
MEASURED = {
    "put1": (210_000, 189),
    "get1": (50_800, 18),
    "put": (102_100, 51),
    "get": (49_200, 17),
    "head": (33_100, 6),
    "cold": (68_500, 41),
    "list": (10_189_100, 8_068),
    "overwrite": (113_700, 61),
    "delete": (68_000, 38),
}
TOLERANCE = 1.1


@pytest.fixture
def node(lab):
    require("valgrind")
    return lab.add()


def excess(callgrind, row, tolerance):
    """Lists the counts of a row that are over their limits."""
    # On an overloaded machine, timers can fall into most samples despite the slow clock. They only ever add.
    counts = callgrind.sample(row, rank=0).counts()
    print(row, counts)
    found = []
    for column, measured in zip(("instructions", "allocations"), MEASURED[row]):
        if counts[column] > measured * tolerance:
            found.append(f"{row} takes {counts[column]:.0f} {column}, and took {measured}")
    return found


def test_requests_stay_within_their_instructions_and_allocations(lab, node):
    callgrind = Callgrind(lab)
    assert [finding for row in MEASURED for finding in excess(callgrind, row, TOLERANCE)] == []


@pytest.mark.parametrize(
    "bucket, tolerance", [("other", TOLERANCE), (BUCKET, 1.4)], ids=["other bucket", "same bucket"]
)
def test_a_notification_rule_costs_only_the_puts_to_its_bucket(lab, node, bucket, tolerance):
    """The webhook is down, so the PUTs pay for their events but not for a delivery."""
    node.s3().create_bucket(Bucket="other")
    arn = node.report("target", "add", "down", "--webhook", "http://127.0.0.1:1/")["arn"]
    notify(node.boto3(), bucket, arn)
    assert excess(Callgrind(lab), "put", tolerance) == []
    backlog = node.report("target", "show", "down")["rules"][0]["backlog"]
    assert bool(backlog) == (bucket == BUCKET)
