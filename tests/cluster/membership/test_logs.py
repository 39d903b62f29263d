"""What the nodes log while members join and fail."""

import re

import pytest

from cluster.membership.test_forming import formed

pytestmark = pytest.mark.ci
DEBUG_OUTPUT = re.compile(r".*(?:\b(?:Ok|Err|Some)\(|\w \{ \w+: |std::).*")


def logs(lab):
    return "".join(node.log() for node in lab.nodes)


def warnings(lab):
    return set(re.findall(r" (?:WARN|ERROR) +(.*)", logs(lab)))


def test_joins_log_no_warning_and_a_dead_leader_is_logged_in_words(lab):
    """Regression: openraft warned of each message to a new or dead member, as `Ok(Err(Unreachable(...`."""
    lab.add()
    # Every node repeats these, for example that its drives share a disk.
    about_the_machine = warnings(lab)
    lab.cluster(2)
    lab.healed()
    assert warnings(lab) == about_the_machine

    leader = lab.leader()
    leader.kill()
    successor = lab.leader()
    successor.wait_logged(f"member {leader.name} is down")
    assert DEBUG_OUTPUT.findall(logs(lab)) == []


def test_nodes_that_form_a_cluster_do_not_warn_of_each_other(lab):
    """Regression: the first node warned of the certificates of the nodes that were still joining."""
    formed(lab, 3)
    assert [line for line in warnings(lab) if re.match("openraft|raft|hamster_node::cluster", line)] == []
