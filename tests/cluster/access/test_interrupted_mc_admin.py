"""A node dies between the change of a user of `mc admin` and that of its service accounts."""

import contextlib
import threading

import pytest

from support.clients.access import caller, outcome
from support.clients.admin import call
from support.nodes.lab import BUCKET, until

# So many that the node dies long before it has changed them all.
ACCOUNTS = 200


def succeeds(node, operation, **fields):
    status, reply = call(node, operation, **fields)
    assert status == 200, reply


def pair(name):
    return {"access_key_id": name, "secret_access_key": f"{name}-secret"}


@pytest.mark.ci
@pytest.mark.parametrize(
    "operation, fields",
    [("attach-minio-policies", {"user": "app", "detach": ["readwrite"]}), ("revoke-key", {"name": "app"})],
    ids=["detach", "revoke"],
)
def test_the_leader_takes_from_the_accounts_what_their_user_has_lost(lab, operation, fields):
    """Regression: the accounts kept their rights until some node was restarted."""
    lab.cluster(3)
    survivor = lab.leader()
    dying = lab.follower()
    survivor.does("tune", "--minio-compat", "on")
    succeeds(survivor, "put-minio-user", pair=pair("app"))
    succeeds(survivor, "attach-minio-policies", user="app", attach=["readwrite"])
    for number in range(ACCOUNTS):
        succeeds(survivor, "add-minio-service-account", pair=pair(f"account-{number}"), user="app")

    def usable_keys():
        keys = survivor.report("key", "list")["keys"]
        allowed = [key for key in keys if key["name"].startswith("app") and "Allow" in (key["policy"] or "")]
        return [key["name"] for key in allowed if key["state"] == "active"]

    def change_user():
        with contextlib.suppress(OSError):
            call(dying, operation, **fields)

    assert len(usable_keys()) == 1 + ACCOUNTS
    with open(dying.log_path) as log:
        log.read()
        thread = threading.Thread(target=change_user)
        thread.start()
        seen = ""
        while "access key app" not in seen and thread.is_alive():
            seen += log.read()
    dying.kill()
    thread.join()

    until(lambda: not usable_keys(), 60)
    account = caller(survivor, *pair("account-0").values()).boto3()
    assert outcome(account.put_object, Bucket=BUCKET, Key="k") != "ok"
