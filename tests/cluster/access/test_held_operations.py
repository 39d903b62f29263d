"""An admin operation is authorised where its command is ordered. Each one here waits for an issuer while its caller
changes."""

import pytest

from support.clients import peer
from support.clients.access import at, new_key
from support.clients.admin import bearer, call, send
from support.nodes.lab import Lab
from support.services.tokens import held_issuer


@pytest.fixture(scope="module")
def cluster():
    lab = Lab()
    try:
        lab.cluster(3)
        yield lab
    finally:
        lab.close()


def role(name, issuer):
    trust = {"issuer": issuer, "audience": "a", "subjects": ["*"]}
    return {"name": name, "permissions": {"is_admin": True}, "web_identity": trust}


def has_key(node, name):
    return call(node, "show-key", name=name)[0] == 200


@pytest.mark.ci
@pytest.mark.parametrize("has_session", [False, True], ids=["signed", "session"])
@pytest.mark.parametrize(
    "change, expected",
    [
        ("revoke", 403),
        ("disable", 403),
        ("rotate", 403),
        ("update --read-only-admin", 403),
        ("rotate --grace 1h", 200),
        ("update --admin --read other", 200),
    ],
)
def test_an_operation_takes_effect_only_if_its_key_still_has_the_level(cluster, has_session, change, expected):
    """Regression: a revoked administrator created a role after the operator had seen a clean list of keys."""
    leader, node = cluster.leader(), cluster.follower()
    admin = new_key(leader, "--admin")
    name, (action, *flags) = f"by-{admin.key_name}", change.split()

    def create(issuer):
        if has_session:
            return send(node, "POST", "/api/v1/create-key", role(name, issuer), bearer(at(node, admin)))
        return call(at(node, admin), "create-key", **role(name, issuer))

    with held_issuer(create) as result:
        leader.does("key", action, admin.key_name, *flags)
    assert result.result()[0] == expected and has_key(leader, name) == (expected == 200)


def test_an_operation_of_another_member_takes_effect_only_if_that_is_still_one(lab):
    node, leaving = lab.add(), lab.node()
    leaving.extra_env["HAMSTER_TOKEN"] = node.cli("token", "--data-dir", node.data_dir).strip()
    leaving.cli("join", "--data-dir", leaving.data_dir, "--node", leaving.name, "--listen", "127.0.0.1:1")
    member, credentials = node.member(leaving), peer.credentials(leaving)

    def create(name, issuer):
        connection = peer.Peer(node, credentials).hello(member["node_id"], member["number"], peer.CONTROL)
        connection.run_operation("CreateKey", role(name, issuer))

    with held_issuer(lambda issuer: create("early", issuer)):
        pass
    with held_issuer(lambda issuer: create("late", issuer)) as result:
        node.does("remove", leaving.name, "--force", "--yes")
    with pytest.raises(peer.Refused, match="revoked"):
        result.result()
    assert has_key(node, "early") and not has_key(node, "late")
