"""Health checks, status and the event log report the node's real state."""

import json
import os
import urllib.request

import pytest
from botocore.exceptions import ClientError

from support.nodes.lab import start_together, until


@pytest.mark.parametrize("role", [pytest.param("leader", marks=pytest.mark.ci), "follower"])
def test_a_node_without_a_quorum_is_not_ready(lab, role):
    nodes = lab.cluster(3)
    leader = lab.leader()
    alone = next(node for node in nodes if (node is leader) == (role == "leader"))
    others = [node for node in nodes if node is not alone]
    for node in others:
        node.kill()
    alone.wait_unready("quorum")
    assert alone.metric("hamster_raft_leader_known") == 0
    assert all(member["role"] != "leader" for member in alone.status()["members"])
    others[0].start()
    alone.wait_ready()
    assert alone.metric("hamster_raft_leader_known") == 1


@pytest.mark.ci
def test_a_node_that_waits_for_a_quorum_is_live_and_exits_on_sigterm(lab):
    a, b = lab.cluster(2, serve_args=["--s3-health", "/-/health"])
    a.kill()
    b.kill()
    b.spawn()
    b.wait_unready("quorum")
    assert b.admin("/health/live")[0] == 200
    assert (
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(b.endpoint + "/-/health/live").status == 200
    )
    with pytest.raises(ClientError, match="ServiceUnavailable"):
        b.s3().list_buckets()
    assert "quorum" in b.run_command("status")[1]
    assert b.stop(20) == 0


def test_a_node_with_another_secret_region_or_master_key_is_not_ready(lab, tmp_path):
    key = tmp_path / "key"
    key.write_bytes(os.urandom(32))
    a, _, c = lab.cluster(3, serve_args=["--master-key-file", key])
    a.cli("encrypt", "--data-dir", a.data_dir)
    mistakes = [
        ("secret_key", "mistyped-secret", "root credential"),
        ("region", "eu-west-1", "region"),
        ("serve_args", [], "master key"),
    ]
    for setting, wrong, reason in mistakes:
        right = getattr(c, setting)
        c.kill()
        setattr(c, setting, wrong)
        c.spawn()
        setattr(c, setting, right)
        until(
            lambda: f"node3 is NOT READY: it waits for the cluster's {reason}" in a.run_command("status")[1],
            what=reason,
        )
        assert a.is_ready() and not c.is_ready()


def root_client(node):
    return node.boto3(retries={"total_max_attempts": 6, "mode": "standard"})


def test_the_root_credential_changes_without_downtime(lab):
    nodes = lab.cluster(3)
    old_clients, old_pair = [root_client(node) for node in nodes], (nodes[0].access_key, nodes[0].secret_key)
    for node in nodes:
        node.stop()
        node.extra_env = {
            "HAMSTER_OLD_ACCESS_KEY_ID": node.access_key,
            "HAMSTER_OLD_SECRET_ACCESS_KEY": node.secret_key,
        }
        node.access_key, node.secret_key = "NEWKEY", "the-new-secret"
        node.start()
        lab.settle()
        for client in old_clients:
            client.list_buckets()
        is_last = node is nodes[-1]
        until(lambda: ("root credential differs" in nodes[0].run_command("status")[1]) != is_last, what="the warning")
    for node, old_client in zip(nodes, old_clients):
        node.stop()
        node.extra_env = {}
        node.start()
        lab.settle()
        for other in nodes:
            root_client(other).list_buckets()
        with pytest.raises(ClientError, match="InvalidAccessKeyId"):
            old_client.list_buckets()
    # A node that starts with the revoked credential refuses requests.
    node.stop()
    node.access_key, node.secret_key = old_pair
    node.spawn()
    node.wait_unready("root credential")
    until(lambda: node.log().count("ready: s3") == 4)
    with pytest.raises(ClientError, match="root credential"):
        node.boto3().list_buckets()


def test_the_log_reports_elections_outages_and_repair(lab):
    nodes = lab.cluster(3, serve_args=["--log-format", "json"])
    leader = lab.leader()
    survivor, other = [node for node in nodes if node is not leader]
    before = len(survivor.log().splitlines())

    def wait_for(text):
        until(
            lambda: any(text in json.loads(line)["message"] for line in survivor.log().split("\n")[before:-1]), 60, text
        )

    leader.kill()
    wait_for(f"member {leader.name} is down")
    wait_for("is the leader in term")
    survivor.fill("k", 30, 200_000)
    other.kill()
    wait_for("not ready: it waits for a quorum")
    start_together([leader, other])
    for text in ("no longer waits for a quorum", f"member {leader.name} is up", "repair"):
        wait_for(text)
    assert len(survivor.log().splitlines()) - before < 80
    assert survivor.metric("hamster_log_events_total", level="error") > 0
