"""What version 0.4 has derived from the root secret with one hash, or has stored in plain text, leaves the drives."""

import os
import shutil

import pytest

from support.clients.access import ACCOUNT, at, new_key, outcome, policy, statement
from support.faults.discarded_drives import files_with, legacy_fingerprint, reveals_secret
from support.faults.mounts import holders, serve
from support.nodes.lab import BUCKET, until
from support.nodes.previous_release import RELEASE_0_4
from support.nodes.server import binary

pytestmark = [
    pytest.mark.serial,
    pytest.mark.skipif(
        not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit"
    ),
]


def add_old_node(lab, **settings):
    node = lab.node(**settings)
    node.binary = node.cli_binary = RELEASE_0_4.build()
    node.start()
    if len(lab.nodes) == 1:
        node.set_up()
    return node


def restart_with(node, program):
    assert node.stop() == 0
    node.binary = node.cli_binary = program
    node.start()


def lists(user):
    return outcome(user.boto3().list_objects_v2, Bucket=BUCKET)


def test_the_secrets_of_a_cluster_of_0_4_are_converted_when_its_last_node_is_upgraded(lab):
    first, second, last = nodes = [add_old_node(lab) for _ in range(3)]
    lab.settle()
    users = [new_key(first, "--read", BUCKET)]
    first.does("target", "add", "hook", "--webhook", "http://127.0.0.1:1/token")
    fingerprint = legacy_fingerprint(first)
    until(lambda: all(reveals_secret(node, users[0]) and files_with(node, fingerprint) for node in nodes))

    # While the versions are mixed, each reads what the other writes.
    for node in (first, second):
        restart_with(node, binary())
        lab.settle()
    users += [new_key(node, "--read", BUCKET) for node in (first, last)]
    assert {lists(at(node, user)) for node in nodes for user in users} == {"ok"}

    # A node of 0.4 would drop the fields of an IAM user.
    assert outcome(first.boto3("iam").create_user, UserName="early") == "UnmodifiableEntity"
    # It would also ignore this Deny.
    denial = statement("*", BUCKET, effect="Deny", Principal={"AWS": f"{ACCOUNT}:user/team/{users[0].key_name}"})
    assert outcome(first.boto3().put_bucket_policy, Bucket=BUCKET, Policy=policy(denial)) == "MalformedPolicy"

    restart_with(last, binary())
    for node in nodes:
        node.wait_logged("renewed the copy of the metadata")
        until(lambda: not node.status()["metadata"]["outdated_copies"], what="renewed copies")
    for node in nodes:
        until(lambda: not files_with(node, fingerprint), what="the fingerprint to leave the drives")
        assert not any(reveals_secret(node, user) for user in users)

    restart_with(first, binary())
    lab.settle()
    assert {lists(at(node, user)) for node in nodes for user in users} == {"ok"}
    assert not first.job("target-secrets")["last_error"]
    assert not files_with(first, fingerprint)


def test_the_plain_copies_of_an_encrypting_server_of_0_4_are_replaced(lab, tmp_path):
    (tmp_path / "key").write_text(os.urandom(32).hex())
    node = add_old_node(lab, drives=4, serve_args=["--master-key-file", tmp_path / "key"])
    node.does("encrypt")
    objects = node.fill("invoice", 3, 5000)
    assert files_with(node, b"invoice")

    restart_with(node, binary())
    until(lambda: not files_with(node, b"invoice"), what="the names to leave the drives")
    holders(node)

    node.kill()
    shutil.rmtree(node.data_dir)
    serve(node)
    node.check(objects)
