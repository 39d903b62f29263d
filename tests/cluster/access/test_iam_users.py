"""IAM users beside `hamster apply`, and across restarts and changes of the root credential."""

import pytest

from support.clients.access import caller, key_command, new_key, outcome, policy, statement
from support.clients.admin import call
from support.nodes.lab import BUCKET, until
from support.nodes.server import temp_dir

pytestmark = pytest.mark.ci


def provision(node, name, access_keys):
    """Creates a user who may list the bucket. Returns a caller for each of its access keys."""
    iam = node.boto3("iam")
    iam.create_user(UserName=name)
    iam.put_user_policy(UserName=name, PolicyName="own", PolicyDocument=policy(statement("ListBucket", BUCKET)))
    created = [iam.create_access_key(UserName=name)["AccessKey"] for _ in range(access_keys)]
    return [caller(node, key["AccessKeyId"], key["SecretAccessKey"]) for key in created]


def lists(user):
    return outcome(user.boto3().list_objects_v2, Bucket=BUCKET)


def test_apply_neither_prunes_nor_exports_nor_takes_over_an_iam_user(lab):
    node = lab.add()
    [user] = provision(node, "tenant", 1)
    node.does("key", "create", "stray")
    path = temp_dir("apply") / "hamster.toml"
    assert "tenant" not in node.does("apply", "--export")

    path.write_text("[keys.user]\n")
    assert "that the IAM API manages (tenant)" in node.does("apply", path, "--prune")
    assert [key["name"] for key in key_command(node, "list")["keys"]] == ["tenant", "user"]

    # This is what the `--prune` of version 0.4 sends.
    assert call(node, "revoke-key", name="tenant")[0] == 409

    path.write_text("[keys.tenant]\nadmin = true\n")
    assert "the IAM API manages a user of this name" in node.refuses("apply", path)
    assert lists(user) == "ok" and not key_command(node, "show", "tenant")["admin"]


def test_all_access_keys_of_a_user_outlast_a_change_of_the_root_credential(lab):
    node = lab.add()
    provision(node, "keyless", 0)
    active, inactive = provision(node, "tenant", 2)
    node.boto3("iam").update_access_key(UserName="tenant", AccessKeyId=inactive.access_key, Status="Inactive")

    node.extra_env = {"HAMSTER_OLD_ACCESS_KEY_ID": node.access_key, "HAMSTER_OLD_SECRET_ACCESS_KEY": node.secret_key}
    node.secret_key = "another-root-secret"
    node.restart()
    node.wait_logged("were encrypted again")
    node.extra_env = {}
    node.restart()

    node.boto3("iam").update_access_key(UserName="tenant", AccessKeyId=inactive.access_key, Status="Active")
    assert lists(active) == lists(inactive) == "ok"


def test_a_user_keeps_its_policies_when_the_previous_root_credential_is_lost(lab):
    node = lab.add()
    node.does("key", "revoke", "user")
    [lost] = provision(node, "tenant", 1)
    assert node.stop() == 0
    node.secret_key = "another-root-secret"
    node.spawn()

    # The operator follows the advice of each message.
    node.wait_unready("For an IAM user, replace the access keys through the IAM API")
    assert "hamster key disable tenant" in node.refuses("key", "rotate", "tenant")
    node.does("key", "disable", "tenant")
    until(node.is_ready)
    assert "delete its older access keys through the IAM API" in node.refuses("key", "enable", "tenant")
    iam = node.boto3("iam")
    iam.delete_access_key(UserName="tenant", AccessKeyId=lost.access_key)
    node.does("key", "enable", "tenant")

    created = iam.create_access_key(UserName="tenant")["AccessKey"]
    assert lists(caller(node, created["AccessKeyId"], created["SecretAccessKey"])) == "ok"
    assert node.is_ready()


def test_a_key_that_has_used_up_its_share_of_the_audit_log_can_still_take_rights_away(lab):
    node = lab.add()
    [user] = provision(node, "tenant", 1)
    node.does("tune", "--audit-limit", "1MiB")
    iam = new_key(node, "--admin").boto3("iam")

    # Long records use up most of the share, and short ones the rest.
    for length in (900, 1):
        documents = (policy(statement("GetObject", f"b/{number}{'x' * length}")) for number in range(1000))
        outcomes = (
            outcome(iam.put_user_policy, UserName="tenant", PolicyName="filler", PolicyDocument=document)
            for document in documents
        )
        assert "ServiceUnavailable" in outcomes

    iam.delete_user_policy(UserName="tenant", PolicyName="own")
    assert lists(user) == "AccessDenied"
    iam.update_access_key(UserName="tenant", AccessKeyId=user.access_key, Status="Inactive")
    iam.delete_access_key(UserName="tenant", AccessKeyId=user.access_key)
