"""Limits on the instructions and allocations of a request, for the dist build. `perf/run instructions` prints them."""

import platform

import pytest

from support.clients.history import moment
from support.nodes.callgrind import BODY, ROWS, Callgrind
from support.nodes.lab import BUCKET
from support.services.receiver import notify
from support.tools import require

pytestmark = [
    pytest.mark.variants(dist="full"),
    pytest.mark.shape(cores=1, drives=0),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the limits are for x86-64"),
]

# The instructions and allocations that were measured with Rust 1.95, and hold with Rust 1.100. Lower them after a gain.
MEASURED = {
    "put1": (141_600, 139),
    "get1": (39_000, 15),
    "put": (74_000, 47),
    "get": (37_800, 15),
    "head": (24_400, 4),
    "cold": (52_700, 31),
    "list": (3_926_000, 1_800),
    "overwrite": (82_800, 55),
    "delete": (52_800, 34),
}
MEASURED_ON_THREE_NODES = {"put1": (563_000, 453), "put": (187_000, 167)}
MEASURED_WITH_A_WINDOW = {"overwrite": (95_000, 71)}
TOLERANCE = 1.1


@pytest.fixture
def node(lab):
    require("valgrind")
    return lab.add()


def excess(callgrind, row, tolerance, table=MEASURED):
    """Lists the counts of a row that are over their limits."""
    # On an overloaded machine, timers can fall into most samples despite the slow clock. They only ever add.
    counts = callgrind.sample(row, rank=0).counts()
    print(row, counts)
    found = []
    for column, measured in zip(("instructions", "allocations"), table[row]):
        if counts[column] > measured * tolerance:
            found.append(f"{row} takes {counts[column]:.0f} {column}, and took {measured}")
    return found


def test_requests_stay_within_their_instructions_and_allocations(lab, node):
    callgrind = Callgrind(lab)
    assert [finding for row in MEASURED for finding in excess(callgrind, row, TOLERANCE)] == []


def test_puts_at_a_follower_stay_within_their_instructions_and_allocations(lab):
    require("valgrind")
    lab.cluster(3)
    callgrind = Callgrind(lab)
    table = MEASURED_ON_THREE_NODES
    assert [finding for row in table for finding in excess(callgrind, row, TOLERANCE, table)] == []


def test_a_window_adds_little_to_an_overwrite(lab, node):
    node.does("history", BUCKET, "--window", "1d")
    callgrind = Callgrind(lab)
    callgrind.sample("put")
    # Only the first change of a key in a second adds to the history.
    moment()
    assert excess(callgrind, "overwrite", TOLERANCE, MEASURED_WITH_A_WINDOW) == []
    assert node.report("history", BUCKET)["bytes"] > ROWS["overwrite"].count * len(BODY)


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
