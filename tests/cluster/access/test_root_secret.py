"""The drives give no quick test of the root secret, and a new root secret does not lock the other keys out
unnoticed."""

import pytest

from support.clients.access import at, caller, key_command, new_key, outcome
from support.faults.discarded_drives import files_with, legacy_fingerprint, reveals_secret
from support.faults.mounts import holders
from support.nodes.lab import BUCKET, until

PREVIOUS = "the previous root credential"
NEW_SECRET = "another-root-secret"


def lists(user):
    return outcome(user.boto3().list_objects_v2, Bucket=BUCKET)


def as_previous(node):
    """Returns the variables that name the node's present root credential as the previous one."""
    return {"HAMSTER_OLD_ACCESS_KEY_ID": node.access_key, "HAMSTER_OLD_SECRET_ACCESS_KEY": node.secret_key}


def respawn_with_new_secret(*nodes):
    for node in nodes:
        assert node.stop() == 0
    for node in nodes:
        node.secret_key = NEW_SECRET
        node.spawn()


@pytest.mark.ci
def test_the_drives_hold_nothing_that_is_one_hash_of_the_root_secret(lab):
    """Regression: a discarded drive let its finder test 350,000 root passwords a second."""
    node = lab.add(drives=3)
    user = new_key(node, "--read", BUCKET)
    holders(node)

    assert files_with(node, user.access_key.encode())
    assert not reveals_secret(node, user)
    assert not files_with(node, legacy_fingerprint(node))


@pytest.mark.ci
def test_a_server_with_a_new_root_password_waits_for_the_previous_one_and_then_keeps_its_keys(lab):
    """Regression: the node was ready, and refused every other key."""
    node = lab.add()
    previous = as_previous(node)
    old_root = caller(node, node.access_key, node.secret_key)

    respawn_with_new_secret(node)
    node.wait_unready(PREVIOUS)
    assert "HAMSTER_OLD_SECRET_ACCESS_KEY" in node.run_command("status")[1]

    # The access key id is the same, so the previous password only decrypts.
    node.extra_env = previous
    node.restart()
    assert [lists(user) for user in (node.user, node, old_root)] == ["ok", "ok", "SignatureDoesNotMatch"]
    node.wait_logged("were encrypted again")

    node.extra_env = {}
    node.restart()
    assert lists(node.user) == "ok"


@pytest.mark.ci
def test_a_server_whose_previous_root_password_is_lost_is_ready_once_its_keys_are_rotated_or_revoked(lab):
    node = lab.add()
    kept = new_key(node, "--read", BUCKET)
    dormant = new_key(node, "--read", BUCKET).key_name
    node.does("key", "disable", dormant)

    respawn_with_new_secret(node)
    node.wait_unready("hamster key rotate")
    rotated = key_command(node, "rotate", kept.key_name)
    assert lists(caller(node, rotated["access_key_id"], rotated["secret_access_key"])) == "ok"
    assert not node.is_ready()

    [unusable] = [key["name"] for key in key_command(node, "list")["keys"] if key["state"] == "unusable"]
    node.does("key", "revoke", unusable)
    until(node.is_ready)

    # Regression: enabling this key made every node unready.
    assert f"key rotate {dormant}" in node.refuses("key", "enable", dormant)
    node.does("key", "rotate", dormant)
    node.does("key", "enable", dormant)
    assert node.is_ready()


@pytest.mark.ci
def test_a_new_root_password_is_on_record_and_the_previous_one_is_released_only_when_all_secrets_work(lab):
    node = lab.add()
    node.does("key", "revoke", "user")
    node.does("target", "add", "hook", "--webhook", "http://127.0.0.1:1/token")
    previous = as_previous(node)

    # A wrong previous password decrypts nothing.
    node.extra_env = previous | {"HAMSTER_OLD_SECRET_ACCESS_KEY": "not-the-previous-one"}
    respawn_with_new_secret(node)
    node.wait_logged("cannot decrypt the secrets of the target hook")
    assert "were encrypted again" not in node.log()
    actions = [record["action"] for record in node.report("audit")["records"]]
    assert sum("new root credential" in action for action in actions) == 1

    node.extra_env = previous
    node.restart()
    node.wait_logged("were encrypted again")
    node.wait_logged("renewed the copy of the metadata")


def test_no_member_with_a_new_root_password_is_ready_before_the_keys_work(lab):
    first, *others = nodes = lab.cluster(3)
    previous = as_previous(first)
    user = first.user

    respawn_with_new_secret(first)
    first.wait_unready("the cluster's root credential")
    assert all(node.is_ready() and lists(at(node, user)) == "ok" for node in others)

    respawn_with_new_secret(*nodes)
    for node in nodes:
        node.wait_unready(PREVIOUS)

    # One node with the previous password encrypts the secrets again for all.
    first.extra_env = previous
    first.restart()
    for node in nodes:
        until(node.is_ready)
        assert lists(at(node, user)) == "ok"
