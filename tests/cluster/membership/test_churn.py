"""Nodes die, move and join under a checked load. The torture test has the other faults."""

import time

import pytest

from support.clients.session import Session
from support.clients.traffic import Load
from support.clients.values import value
from support.nodes.lab import MIB

# Each shard has several extents, also with six nodes.
LARGE = 300 * MIB


@pytest.mark.variants(default="quick", own_executor="ci")
@pytest.mark.shape(cores=1, drives=0)
def test_three_nodes_serve_without_their_leader_and_repair_it_when_it_returns(lab):
    lab.cluster(3)
    follower = lab.follower()
    objects = follower.fill("small", 5, 4096) | follower.fill("large", 3, MIB)
    lab.healed()
    leader = lab.leader()
    with lab.without(leader) as survivor:
        survivor.check(objects)
        objects |= survivor.fill("later", 3, MIB)
    lab.healed()
    survivor.kill()
    leader.wait_down(survivor)
    lab.leader()
    leader.check(objects)


def replace_a_node(lab):
    """The first node must stay, since it issues the join token."""
    node = lab.nodes[-1]
    node.kill()
    lab.nodes[0].wait_down(node)
    lab.nodes[0].s3(6).delete_bucket_tagging(Bucket=lab.bucket)
    node.wipe()
    node.start()


def change_an_address(lab):
    node = lab.nodes[1]
    node.kill()
    node.move()
    node.start()


def add_three_nodes(lab):
    lab.cluster(3)
    lab.nodes[0].does("optimize", "--yes")


def kill_two_nodes(lab):
    with lab.without(lab.leader(), lab.follower()):
        time.sleep(2)


def cut_off_the_leader(lab):
    leader = lab.leader()
    other = lab.follower()
    leader.cut()
    other.wait_down(leader)
    time.sleep(2)
    leader.heal()


def test_a_cluster_that_changes_from_three_nodes_to_six_fails_no_request(network):
    first, *_ = network.cluster(3)
    session = Session(first.user)
    session.create_bucket("large")
    assert session.put("large", "object", value(1, LARGE)).status == 200
    load = Load(network, clients=6)
    for event in (replace_a_node, change_an_address, add_three_nodes, kill_two_nodes, cut_off_the_leader):
        with load.running():
            event(network)
            network.settle()
        network.healed(300)
    assert Session(network.nodes[-1].user).get("large", "object").body == value(1, LARGE)
