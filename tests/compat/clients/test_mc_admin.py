"""The `mc admin` commands of init containers, with the real mc."""

import hashlib
import json
import re
import subprocess

import pytest

from support.clients.access import caller, key_command, new_key, outcome, policy, statement
from support.clients.wire import RawClient
from support.nodes.lab import until
from support.services.minio import mc, needs_mc, start_minio

pytestmark = needs_mc
APP = ("app", "app-secret")


@pytest.fixture
def node(own_server):
    # mc signs for no region, whichever the server requires.
    server = own_server(region="eu-west-1")
    server.cli("tune", "--minio-compat", "on", "--data-dir", server.data_dir)
    return server


class Admin:
    """Runs `mc admin` against a server that has the object `k` in the buckets `one` and `two`."""

    def __init__(self, server, folder):
        self.server, self.folder = server, folder
        for bucket in ("one", "two"):
            self.mc("mb", f"store/{bucket}")
            server.boto3().put_object(Bucket=bucket, Key="k")

    def mc(self, *words, check=True):
        return mc(self.server, self.folder, *words, check=check)

    def __call__(self, line, check=True):
        return self.mc("admin", *line.split(), check=check)

    def create_policy(self, name, *statements, check=True):
        (self.folder / "policy.json").write_text(policy(*statements))
        return self(f"policy create store {name} policy.json", check=check)

    def rights(self, *credentials):
        """Returns what the credentials may do, such as `get one`."""
        # MinIO may close the connection after a refusal, without saying so.
        s3 = caller(self.server, *credentials).boto3(retries={"total_max_attempts": 3})
        calls = {"get": s3.get_object, "put": s3.put_object}
        return {
            f"{name} {bucket}"
            for name, call in calls.items()
            for bucket in ("one", "two")
            if outcome(call, Bucket=bucket, Key="k") == "ok"
        }


@pytest.fixture
def admin(node, tmp_path):
    return Admin(node, tmp_path)


@pytest.fixture(params=["hamster", "minio"])
def either(request, tmp_path):
    """The same test runs against MinIO, which shows that it expects the right things."""
    if request.param == "hamster":
        yield request.getfixturevalue("admin")
        return
    server = start_minio()
    try:
        yield Admin(server, tmp_path)
    finally:
        server.kill()


def test_an_init_container_can_run_twice(either):
    admin = either
    assert "Uptime" in admin("info store")
    admin("user add store app app-secret")
    assert admin.rights(*APP) == set()
    for _ in range(2):
        admin.create_policy("own", statement("*", "one/*"))
        admin("policy attach store own --user app")
        admin("user add store app app-secret")
        assert admin.rights(*APP) == {"get one", "put one"}
    assert outcome(caller(admin.server, *APP).boto3().list_objects_v2, Bucket="one") == "ok"
    admin("policy attach store readonly --user app")
    assert admin.rights(*APP) == {"get one", "put one", "get two"}
    assert "own,readonly" in admin("user info store app")
    assert admin("user list store").split() == ["enabled", "app", "own,readonly"]
    assert "arn:aws:s3:::one/*" in admin("policy info store own")
    assert {"consoleAdmin", "diagnostics", "readonly", "readwrite", "writeonly"} <= set(
        admin("policy list store").split()
    )
    for line in (
        "policy attach store absent --user app",
        "policy attach store own --user absent",
        "user info store absent",
    ):
        assert "does not exist" in admin(line, check=False)
    admin("user add store app new-secret")
    assert admin.rights(*APP) == set()
    admin("policy detach store readonly --user app")
    assert admin.rights("app", "new-secret") == {"get one", "put one"}


def test_users_and_service_accounts_follow_their_policies(either):
    admin = either
    admin("user add store app app-secret")
    admin("user svcacct add store app --access-key full --secret-key full-secret")
    (admin.folder / "limit.json").write_text(policy(statement("GetObject", "*")))
    admin("user svcacct add store app --access-key reader --secret-key reader-secret --policy limit.json")
    assert "already taken" in admin(
        "user svcacct add store app --access-key full --secret-key other-secret", check=False
    )
    admin.create_policy("own", statement("*", "one/*"))
    admin("policy attach store own --user app")
    for bucket in ("one", "two"):
        admin.create_policy("own", statement("*", f"{bucket}/*"))
        assert admin.rights(*APP) == admin.rights("full", "full-secret") == {f"get {bucket}", f"put {bucket}"}
        assert admin.rights("reader", "reader-secret") == {f"get {bucket}"}
    made = json.loads(admin("accesskey create store --json"))
    assert len(admin.rights(made["accessKey"], made["secretKey"])) == 4


def test_the_audit_log_records_a_new_user_without_its_secret(admin, node):
    admin("user add store app app-secret")
    listed = node.cli("audit", "--about", "app", "--json", "--data-dir", node.data_dir)
    [record] = json.loads(listed)["records"]
    assert (record["route"], record["key"], record["action"]) == ("mc-admin", "root", "create the access key app")
    assert "app-secret" not in listed


def test_a_service_account_follows_its_user_through_a_rotation_and_ends_with_it(admin, node):
    """Regression: it belonged to whoever had the access key id, and got the rights of a later user of that name."""
    admin("user add store app app-secret")
    admin("user svcacct add store app --access-key child --secret-key child-secret")
    admin.create_policy("own", statement("*", "one/*"))
    admin("policy attach store own --user app")
    node.cli("key", "rotate", "app", "--data-dir", node.data_dir)
    admin.create_policy("own", statement("GetObject", "two/*"))
    assert admin.rights("child", "child-secret") == {"get two"}
    node.cli("key", "revoke", "app", "--data-dir", node.data_dir)
    admin("user add store app other-secret")
    admin("policy attach store readwrite --user app")
    assert admin.rights("child", "child-secret") == set()


def test_an_init_container_that_runs_again_does_not_revive_revoked_credentials(admin, node):
    add_user = "user add store app app-secret"
    add_account = "user svcacct add store app --access-key child --secret-key child-secret"
    admin(add_user)
    admin(add_account)
    key_command(node, "revoke", "app")
    assert "stay revoked" in admin(add_user, check=False)

    admin("user add store app new-secret")
    admin("policy attach store readwrite --user app")
    assert "stay revoked" in admin(add_user, check=False) and "stay revoked" in admin(add_account, check=False)
    assert admin.rights(*APP) == admin.rights("child", "child-secret") == set()
    assert admin.rights("app", "new-secret")


def test_a_service_account_never_has_more_than_its_user(admin, node):
    def run(*words):
        command = [node.cli_binary, *words, "--data-dir", node.data_dir]
        return subprocess.run(command, env=node.env(), capture_output=True, text=True, timeout=60)

    admin("user add store app app-secret")
    admin("policy attach store readwrite --user app")
    admin("user svcacct add store app --access-key child --secret-key child-secret")
    assert "has service accounts" in run("key", "update", "app", "--read", "two").stderr
    assert "is a service account" in run("key", "update", "app+child", "--read", "two").stderr
    key_command(node, "update", "app", "--expires", "2090-01-31")
    assert key_command(node, "show", "app+child")["expires"].startswith("2090-")
    key_command(node, "disable", "app")
    admin("user svcacct add store app --access-key late --secret-key late-secret")
    assert admin.rights("child", "child-secret") == admin.rights("late", "late-secret") == set()
    assert "app+child keeps its own state" in run("key", "enable", "app").stderr

    # An imported service account is a key of its own, which only its name links to its user.
    key_command(node, "create", "app+imported")
    assert "app+imported still works" in run("key", "disable", "app").stderr

    path = admin.folder / "hamster.toml"
    rights = json.dumps(key_command(node, "show", "app+child")["policy"])
    path.write_text(f'[keys."app+child"]\npolicy = {rights}\n[keys."app+imported"]\n')
    pruned = run("apply", path, "--prune")
    assert pruned.returncode == 0 and "that `mc admin` manages (app, app+late)" in pruned.stderr

    # A user of `hamster key` is pruned, and takes its service accounts along. The key of this account is named
    # `minio-…`, so it does not sort after its user's.
    user = key_command(node, "create", "z" * 60)
    admin(f"user svcacct add store {user['access_key_id']} --access-key other-child --secret-key child-secret")
    [account] = [key["name"] for key in key_command(node, "list")["keys"] if key.get("parent") == user["name"]]
    path.write_text(f'[keys."{account}"]\n[keys."app+imported"]\n')
    assert "declare both" in run("apply", path, "--prune").stderr
    path.write_text('[keys."app+imported"]\n')
    assert run("apply", path, "--prune").returncode == 0
    assert [key["name"] for key in key_command(node, "list")["keys"]] == [
        "app",
        "app+child",
        "app+imported",
        "app+late",
    ]


def test_a_rotation_does_not_change_the_user_name_in_policies(admin, node):
    admin("user add store one one-secret")
    denied = statement("*", "${aws:username}/*", effect="Deny")
    admin.create_policy("own", statement("*", "*"), denied)
    admin("policy attach store own --user one")
    key = key_command(node, "rotate", "one")
    admin.create_policy("own", statement("GetObject", "*"), denied)
    admin(f"user svcacct add store {key['access_key_id']} --access-key child --secret-key child-secret")
    assert admin.rights(key["access_key_id"], key["secret_access_key"]) == {"get two"}
    assert admin.rights("child", "child-secret") == {"get two"}


def test_a_policy_that_would_allow_more_than_it_seems_to_is_refused(either):
    for wrong in (
        {"Effect": "Allow", "Action": "s3:GetObject"},
        {"Effect": "Allow", "Resource": "arn:aws:s3:::one/*"},
        statement("DeleteObjekt", "one/*", effect="Deny"),
    ):
        assert "Unable to create" in either.create_policy("own", wrong, check=False)
    either.create_policy("own", statement("ForceDeleteBucket Delete*", "one", effect="Deny"))


def test_only_an_administrator_may_call_and_only_with_the_setting(admin, node, tmp_path):
    def add_user(someone):
        return mc(someone, tmp_path, "admin", "user", "add", "store", "other", "other-secret", check=False)

    admin("user add store app app-secret")
    admin("policy attach store readwrite diagnostics --user app")
    restricted_admin = new_key(node, "--admin", statement("*", "one/*", effect="Deny"))
    for someone in (caller(node, *APP), new_key(node, "--read-only-admin"), restricted_admin):
        assert "Only the root credentials" in add_user(someone)
    assert "signature" in add_user(caller(node, node.access_key, "wrong-secret"))
    admin("policy attach store consoleAdmin --user app")
    assert "Added" in add_user(caller(node, *APP))
    record = until(lambda: re.search(r"create the access key other .*", node.log_tail(200)), 10)[0]
    assert 'caller="the key app from 127.0.0.1"' in record and 'route="mc-admin"' in record
    assert "other-secret" not in node.log_tail(200)
    assert "`hamster key revoke`" in admin("user remove store other", check=False)
    node.cli("tune", "--minio-compat", "off", "--data-dir", node.data_dir)
    assert "--minio-compat on" in add_user(node)


def test_the_permissions_of_hamster_key_are_not_replaced(admin, node):
    admin("user add store app app-secret")
    admin.create_policy("own", statement("*", "one/*"))
    admin("policy attach store own --user app")
    key_command(node, "update", "app", "--read", "two")
    admin.create_policy("own", statement("*", "*"))
    assert "`hamster key update app`" in admin("policy attach store own --user app", check=False)
    assert admin.rights(*APP) == {"get two"}


def test_a_policy_is_refused_if_it_cannot_take_effect_or_be_stored(admin, node):
    admin("user add store app app-secret")
    admin.create_policy("own", statement("GetObject", "one/*"))
    admin("policy attach store own --user app")
    # The translation names each resource twice: as a bucket, and for its objects.
    long = statement("*", *(f"{'b' * 60}{number}/*" for number in range(200)))
    assert "cannot give app these rights" in admin.create_policy("own", long, check=False)
    assert "cannot understand" in admin.create_policy("own", {**long, "Unknown": 1}, check=False)
    assert "detach it first" in admin("policy remove store own", check=False)
    answers = [admin.create_policy(f"long-{number}", long, check=False) for number in range(17)]
    assert "Created" in answers[0] and "would exceed" in answers[-1]
    admin("policy remove store long-0")
    admin.create_policy("last", long)
    node.stop()
    node.start()
    assert "one/*" in admin("policy info store own")
    assert admin.rights(*APP) == {"get one"}


def test_a_client_without_aes_instructions_is_understood(admin):
    mc(admin.server, admin.folder, "admin", "user", "add", "store", *APP, GODEBUG="cpu.aes=off")
    admin("policy attach store writeonly --user app")
    assert admin.rights(*APP) == {"put one", "put two"}


def test_policy_set_of_an_older_mc_replaces_the_policies(admin, node):
    admin("user add store app app-secret")
    admin("policy attach store writeonly --user app")
    path = "/minio/admin/v3/set-user-or-group-policy"
    query = [("isGroup", "false"), ("policyName", "readonly"), ("userOrGroup", "app")]

    def send(**options):
        return RawClient(node).request("PUT", path, query, {"user-agent": "madmin-go/0.0.1"}, **options)

    assert send().code == "InvalidRequest"
    assert send(payload_hash=hashlib.sha256(b"other").hexdigest()).code == "XAmzContentSHA256Mismatch"
    assert send(payload_hash=hashlib.sha256().hexdigest()).status == 200
    assert admin.rights(*APP) == {"get one", "get two"}


def test_adding_a_user_again_does_not_end_a_lockout(admin, node):
    admin("user add store app app-secret")
    admin("policy attach store readwrite --user app")
    assert admin.rights(*APP)
    key_command(node, "disable", "app")
    admin("user add store app app-secret")
    assert admin.rights(*APP) == set()


def test_adding_a_user_does_not_take_over_a_key(admin, node):
    key = key_command(node, "create", "boss", "--admin")
    credentials = key["access_key_id"], key["secret_access_key"]
    assert "belongs to the key boss" in admin(f"user add store {credentials[0]} another-secret", check=False)
    assert admin.rights(*credentials) and not admin.rights(credentials[0], "another-secret")
