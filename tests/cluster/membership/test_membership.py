"""Cluster membership: joining, authentication between members, and address changes."""

import contextlib
import socket
import time
import uuid

import pytest

from support.clients import peer
from support.clients.peer import Peer, Refused
from support.nodes.lab import BUCKET, start_together, until


def token(node):
    return node.cli("token", "--data-dir", node.data_dir).strip()


@pytest.mark.ci
def test_a_joiner_that_never_serves_stops_no_writes(lab):
    a, b = lab.add(), lab.node()
    b.extra_env["HAMSTER_TOKEN"] = token(a)
    b.cli("join", "--data-dir", b.data_dir, "--node", b.name, "--listen", "127.0.0.1:1")
    objects = a.fill("k", 2, 200_000)
    assert (a.member(b)["state"], a.member(b)["role"]) == ("joining", "learner")
    # It serves at another address than it joined with.
    b.start()
    lab.settle()
    b.check(objects)


def test_a_token_can_come_from_a_file_that_is_deleted_later(lab, tmp_path):
    a, b = lab.add(), lab.node()
    (tmp_path / "token").write_text(token(a) + "\n")
    b.founded, b.joining = True, ["--token-file", tmp_path / "token", "--node", b.name]
    b.start()
    b.kill()
    (tmp_path / "token").unlink()
    b.start()


def ask_to_join(node, text, node_id, replaces=""):
    """Sends a join request that asks for a certificate for `node_id` with a new key."""
    key = node.data_dir.with_name("stranger.key")
    request = peer.openssl(
        "req", "-new", "-newkey", "ed25519", "-nodes", "-keyout", key, "-subj", "/CN=x", "-outform", "DER"
    )
    record = {1: bytes(16), 2: uuid.UUID(node_id).bytes, 4: "x", 5: "127.0.0.1:1", 6: "x", 7: "x"}
    fields = {1: text, 2: record, 3: request, 5: int(time.time() * 1000), 9: node.member(node)["generation"]}
    Peer(node).call(peer.JOIN, fields | ({7: replaces} if replaces else {}), peer.JOINED)


def test_no_token_gives_a_stranger_the_certificate_of_a_member(lab):
    a, b = lab.cluster(2)
    for text, reason in [(b.joining[1], "joined with this token"), (token(a), "another key")]:
        with pytest.raises(Refused, match=reason):
            ask_to_join(a, text, a.member(b)["node_id"])


def test_a_used_token_leaks_no_object_names(lab):
    """Regression: --replaces was checked before the token."""
    first = lab.add(serve_args=["--repair-rate", "1MiB"])
    first.fill("secret", 1, 64 << 20)
    b, c = lab.cluster(2, serve_args=["--repair-rate", "1MiB"])
    lost = first.name
    first.kill()
    until(lambda: b.is_ready() and not b.member(first)["reachable"])
    b.fill("quorum", 1, 1)
    for text, reason in [(token(b), "secret0"), (c.joining[1], "joined with this token")]:
        with pytest.raises(Refused, match=reason):
            ask_to_join(b, text, str(uuid.uuid4()), lost)
    for text, reason in [(token(b), "no member has the name"), (c.joining[1], "joined with this token")]:
        with pytest.raises(Refused, match=reason):
            ask_to_join(b, text, str(uuid.uuid4()), "a-typo")


@pytest.mark.parametrize("claim", [{3: 1 << 60}, {1: 99}], ids=["acknowledged", "incarnation"])
def test_a_peer_that_calls_all_nodes_stale_stops_none(lab, claim):
    nodes = lab.cluster(4)
    liar = nodes.pop()
    node_id = nodes[0].member(liar)["node_id"]
    liar.kill()
    nodes[0].fill("k", 1, 1)
    for node in nodes:
        with contextlib.suppress(Refused):
            Peer(node, peer.credentials(liar)).hello(node_id, 4, peer.RAFT, last_seen=claim)
    for node in nodes:
        node.fill("k", 1, 1)


@pytest.mark.ci
def test_idle_unauthenticated_connections_do_not_block_the_cluster_and_admin_ports(lab):
    node = lab.add()
    with contextlib.ExitStack() as stack:
        for port in [node.cluster_port, node.admin_port] * 100:
            stack.enter_context(socket.create_connection((node.host, port)))
        assert node.run_command("status")[0] == 0 and node.is_ready()
    node.wait_logged("too many connections")


def test_a_removed_node_loses_its_connections_its_tokens_and_the_use_of_the_ca_key(lab):
    a, b, c = lab.cluster(3)
    old_id = a.member(c)["node_id"]
    c.kill()
    link = Peer(a, peer.credentials(c)).hello(old_id, 3, peer.RAFT).link()
    control = Peer(a, peer.credentials(c)).hello(old_id, 3, peer.CONTROL)
    a.fill("k", 1, 1)
    assert link.is_alive()
    lab.replace(c)
    until(lambda: not link.is_alive(), 10, "the link to close")
    with pytest.raises(Refused, match="removed"):
        control.call(peer.STATUS, {}, peer.STATUS_REPLY)
    for node_id, number, reason in [(a.member(b)["node_id"], 2, "key"), (str(uuid.uuid4()), 9, "no member")]:
        with pytest.raises(Refused, match=reason):
            Peer(a, peer.forge(c, node_id)).hello(node_id, number, peer.RAFT)
    with pytest.raises(Refused, match="not a member"):
        ask_to_join(a, token(c), str(uuid.uuid4()))
    assert "removed" in c.refusal()


@pytest.mark.ci
def test_the_leader_refuses_a_command_of_an_unknown_kind(lab):
    nodes = lab.cluster(3)
    leader = lab.leader()
    sender = next(node for node in nodes if node is not leader)
    member = leader.member(sender)
    Peer(leader, peer.credentials(sender)).hello(member["node_id"], member["number"], peer.RAFT).link({99: b""})
    leader.wait_logged("unknown kind")
    for node in nodes:
        node.fill("k", 1, 1)


def test_a_node_that_was_down_follows_members_that_joined_meanwhile(lab):
    a, b, c = lab.cluster(3)
    c.kill()
    d, e = lab.add(), lab.add()
    until(lambda: all(member["role"] != "learner" for member in e.status()["members"]))
    objects = d.fill("k", 1, 1000)
    a.kill()
    b.kill()
    c.start()
    assert [entry["Key"] for entry in c.s3(6).list_objects_v2(Bucket=BUCKET)["Contents"]] == list(objects)


@pytest.mark.root
def test_members_with_host_names_find_each_other_after_all_addresses_change(lab, tmp_path):
    hosts = tmp_path / "hosts"
    private = ["unshare", "--mount", "sh", "-c", f'mount --bind {hosts} /etc/hosts && exec "$@"', "sh"]
    hosts.write_text("127.0.0.1 node1.test node2.test node3.test\n")
    for _ in range(3):
        node = lab.node()
        node.serve_args += ["--advertise", f"{node.name}.test:{node.cluster_port}"]
        node.command = lambda command=node.command: [*private, *command()]
        node.start()
    lab.settle()
    for node in lab.nodes:
        node.kill()
        node.host = "127.0.0.2"
    hosts.write_text("127.0.0.2 node1.test node2.test node3.test\n")
    start_together(lab.nodes)
