"""The `mc admin` commands for users, service accounts, policies and quotas, with the real mc."""

import hashlib
import json
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.clients.access import ACCOUNT, caller, key_command, new_key, outcome, policy, session, statement
from support.clients.wire import RawClient
from support.nodes.lab import until
from support.services.minio import mc, needs_mc, start_minio

pytestmark = needs_mc
APP = ("app", "app-secret")
CHILD = ("child", "child-secret")
ADD_CHILD = "user svcacct add store app --access-key child --secret-key child-secret"
EVERYTHING = {"get one", "put one", "get two", "put two"}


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

    def by(self, credentials, line, check=True):
        """Runs a command with other credentials."""
        return mc(caller(self.server, *credentials), self.folder, "admin", *line.split(), check=check)

    def add_app(self, *statements):
        """Adds the user `app`, whose policy `own` has these statements."""
        self("user add store app app-secret")
        self.create_policy("own", *statements)
        self("policy attach store own --user app")

    def make_account(self, credentials, flags=""):
        """Creates a service account for the owner of the credentials, and returns its own."""
        made = json.loads(self.by(credentials, f"accesskey create store --json {flags}"))
        return made["accessKey"], made["secretKey"]

    def error_code(self, line):
        return json.loads(self(f"{line} --json", check=False))["error"]["cause"]["error"]["Code"]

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


def admin_actions(names, effect="Allow", **elements):
    return {"Effect": effect, "Action": [f"admin:{name}" for name in names.split()], **elements}


SELF_SERVICE = admin_actions("CreateServiceAccount UpdateServiceAccount")


def hamster(node, *words):
    """Runs a command that may fail, and returns all of its output."""
    command = [node.cli_binary, *words, "--data-dir", node.data_dir]
    done = subprocess.run(command, env=node.env(), capture_output=True, text=True, timeout=60)
    return done.stdout + done.stderr


def key_names(node):
    return {key["name"] for key in key_command(node, "list")["keys"]}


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
    assert "change the user first" in run("key", "enable", "app+child").stderr
    key_command(node, "disable", "app+child")
    assert "app+child keeps its own state" in run("key", "enable", "app").stderr
    assert admin.rights("late", "late-secret") and not admin.rights(*CHILD)
    assert "change the user first" in run("key", "update", "app+child", "--expires", "2091-01-31").stderr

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
    assert "lock itself out" in admin.by(APP, "user remove store app", check=False)
    assert "lock itself out" in admin.by(APP, "user disable store app", check=False)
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
    admin("user disable store app")
    assert "`hamster key enable app`" in admin("user enable store app", check=False)
    assert admin.rights(*APP) == set()


def test_adding_a_user_does_not_take_over_a_key(admin, node):
    key = key_command(node, "create", "boss", "--admin")
    credentials = key["access_key_id"], key["secret_access_key"]
    assert "belongs to the key boss" in admin(f"user add store {credentials[0]} another-secret", check=False)
    assert admin.rights(*credentials) and not admin.rights(credentials[0], "another-secret")


def test_a_key_of_another_manager_can_be_ended_but_gets_nothing(admin, node):
    boss, idle = new_key(node, "--admin"), new_key(node)
    for key, name in ((boss, "consoleAdmin"), (idle, "readwrite")):
        assert "`hamster key update" in admin(f"policy attach store {name} --user {key.access_key}", check=False)
    assert "`hamster key update" in admin(f"user svcacct add store {boss.access_key}", check=False)
    assert admin.rights(idle.access_key, idle.secret_key) == set()

    admin(f"user disable store {boss.access_key}")
    assert "`hamster key enable" in admin(f"user enable store {boss.access_key}", check=False)
    assert admin.rights(boss.access_key, boss.secret_key) == set()
    admin(f"user remove store {boss.access_key}")
    assert key_names(node) == {idle.key_name}


def test_a_user_is_disabled_enabled_and_removed_with_its_service_accounts(either):
    admin = either
    admin.add_app(statement("*", "*"))
    admin(ADD_CHILD)
    admin("user svcacct add store app --access-key paused --secret-key paused-secret")
    admin("user svcacct disable store paused")

    admin("user disable store app")
    assert "disabled" in admin("user info store app")
    assert admin.rights(*APP) == set()

    admin("user enable store app")
    assert admin.rights(*APP) == admin.rights(*CHILD) == EVERYTHING
    assert admin.rights("paused", "paused-secret") == set()

    admin("user remove store app")
    assert admin.rights(*APP) == admin.rights(*CHILD) == set()
    assert admin.error_code("user info store app") == "XMinioAdminNoSuchUser"
    assert admin.error_code("user svcacct info store child") == "XMinioInvalidIAMCredentials"
    assert admin.error_code("policy info store absent") == "XMinioAdminNoSuchPolicy"


def test_a_service_account_is_listed_shown_edited_and_removed(either):
    admin = either
    admin.add_app(statement("*", "one/*"))
    admin(f"{ADD_CHILD} --name backup --description nightly")
    for listing in ("user svcacct list store app", "accesskey list store app", "accesskey list store"):
        assert "child" in admin(listing)
    assert "arn:aws:s3:::one/*" in admin("user svcacct info store child --policy")

    (admin.folder / "limit.json").write_text(policy(statement("GetObject", "*")))
    admin("user svcacct edit store child --policy limit.json --secret-key next-secret --name reader")
    assert admin.rights(*CHILD) == set()
    assert admin.rights("child", "next-secret") == {"get one"}
    shown = json.loads(admin("user svcacct info store child --json"))
    assert (shown["parentUser"], shown["accountStatus"]) == ("app", "on")
    assert (shown["name"], shown["description"]) == ("reader", "nightly")
    assert not shown.get("impliedPolicy") and shown["policy"]["Statement"][0]["Action"] == ["s3:GetObject"]

    admin("accesskey disable store child")
    assert admin.rights("child", "next-secret") == set()
    admin("accesskey enable store child")
    assert "get one" in admin.rights("child", "next-secret")
    admin("accesskey remove store child")
    assert admin.rights("child", "next-secret") == set()
    assert "child" not in admin("user svcacct list store app")


def test_an_edit_keeps_what_it_does_not_name_and_stays_within_the_user(admin, node):
    admin.add_app(statement("*", "*"))
    key_command(node, "update", "app", "--expires", "2090-01-31")
    (admin.folder / "limit.json").write_text(policy(statement("GetObject", "one/*")))
    admin(f"{ADD_CHILD} --policy limit.json")

    admin("accesskey edit store child --expiry 2095-01-01 --secret-key next-secret")
    assert json.loads(admin("accesskey info store child --json"))["expiration"].startswith("2090-")
    assert admin.rights("child", "next-secret") == {"get one"}
    assert "stay revoked" in admin("accesskey edit store child --secret-key child-secret", check=False)

    admin("user disable store app")
    admin("accesskey enable store child")
    assert admin.rights("child", "next-secret") == set()
    admin("user enable store app")
    assert admin.rights("child", "next-secret") == {"get one"}


def test_a_quota_is_set_shown_and_cleared_and_keeps_the_limit_of_objects(admin, node):
    def limits():
        report = json.loads(node.cli("quota", "one", "--json", "--data-dir", node.data_dir))
        return report["quota_bytes"], report["quota_objects"]

    def put():
        return outcome(node.boto3().put_object, Bucket="one", Key="large", Body=bytes(8192))

    node.cli("quota", "one", "--objects", "7", "--data-dir", node.data_dir)
    admin.mc("quota", "set", "store/one", "--size", "4KiB")
    assert json.loads(admin.mc("quota", "info", "store/one", "--json"))["quota"] == 4096
    assert limits() == (4096, 7) and put() != "ok"

    for wish in ({"size": 1, "rate": 5}, {"requests": 5}, {"quota": 1, "quotatype": "fifo"}, {"objects": 1}):
        body = json.dumps(wish).encode()
        reply = raw_call(node, "PUT", "set-bucket-quota", body, bucket="one")
        assert reply.status == 400 and limits() == (4096, 7)
    assert "does not exist" in admin.mc("quota", "set", "store/absent", "--size", "1GiB", check=False)

    admin.mc("quota", "clear", "store/one")
    assert limits() == (None, 7) and put() == "ok"


def raw_call(someone, method, name, body=b"", **query):
    token = {"x-amz-security-token": someone.session_token} if someone.session_token else {}
    return RawClient(someone).request(
        method,
        f"/minio/admin/v3/{name}",
        list(query.items()),
        {"user-agent": "madmin-go/0.0.1", **token},
        body=body,
        payload_hash=hashlib.sha256(body).hexdigest(),
    )


def test_a_policy_with_only_a_deny_takes_effect(admin, node):
    """Regression: a Deny was dropped unless the user's policies also allowed its action."""
    everyone = statement("GetObject PutObject", "one/*", Principal="*")
    node.boto3().put_bucket_policy(Bucket="one", Policy=policy(everyone))
    deny = statement("PutObject", "one/*", effect="Deny")
    admin.add_app(deny)
    admin(ADD_CHILD)
    assert admin.rights(*APP) == admin.rights(*CHILD) == {"get one"}

    admin("policy attach store readonly --user app")
    assert admin.rights(*APP) == {"get one", "get two"}
    admin("policy attach store consoleAdmin --user app")
    assert admin.rights(*APP) == admin.rights(*CHILD) == EVERYTHING - {"put one"}
    assert "Only the root credentials" in admin.by(APP, "policy detach store own --user app", check=False)

    (admin.folder / "limit.json").write_text(policy(deny))
    assert admin.rights(*admin.make_account((node.access_key, node.secret_key), "--policy limit.json")) == {"get one"}

    assert "has no effect" in admin.create_policy("own", statement("GetObject", "one", effect="Deny"), check=False)


def test_a_user_manages_its_own_service_accounts_if_its_policy_allows_it(admin):
    data = statement("*", "one/*")
    admin.add_app(data)
    assert "Only the root credentials" in admin.by(APP, "accesskey create store", check=False)

    admin.create_policy("own", data, admin_actions("CreateServiceAccount"))
    own = admin.make_account(APP)
    assert admin.rights(*own) == {"get one", "put one"}
    assert own[0] in admin.by(APP, "accesskey list store")
    assert own[0] in admin.by(APP, "user svcacct list store app")
    assert "app" in admin.by(APP, f"user svcacct info store {own[0]}")
    assert "Only the root credentials" in admin.by(APP, f"accesskey disable store {own[0]}", check=False)

    admin.create_policy("own", data, SELF_SERVICE)
    (admin.folder / "limit.json").write_text(policy(statement("GetObject", "*"), admin_actions("*")))
    admin.by(APP, f"accesskey edit store {own[0]} --policy limit.json")
    assert admin.rights(*own) == {"get one"}
    admin.by(APP, f"accesskey remove store {own[0]}")
    assert admin.rights(*own) == set()

    from_one_address = {"IpAddress": {"aws:SourceIp": "192.0.2.1/32"}}
    for statements in (
        [admin_actions("*"), admin_actions("CreateServiceAccount", effect="Deny")],
        [admin_actions("CreateServiceAccount", Condition=from_one_address)],
    ):
        admin.create_policy("own", data, *statements)
        assert "Only the root credentials" in admin.by(APP, "accesskey create store", check=False)


def test_a_user_reaches_nothing_but_its_own_service_accounts(admin, node):
    admin.add_app(statement("*", "one/*"), admin_actions("*"))
    admin("user add store other other-secret")
    admin("user svcacct add store other --access-key foreign --secret-key foreign-secret")
    admin(ADD_CHILD)

    def refusal(line):
        return admin.by(APP, line, check=False)

    for verb in ("info", "disable", "remove"):
        assert refusal(f"user svcacct {verb} store foreign") == refusal(f"user svcacct {verb} store absent")
    for verb in ("add", "list"):
        for user in ("other", "absent", node.access_key):
            assert "only an administrator" in refusal(f"user svcacct {verb} store {user}")
    assert "foreign" not in admin.by(APP, "accesskey list store")
    for line in ("user list store", "user remove store other", "policy attach store readwrite --user app"):
        assert "Only the root credentials" in refusal(line)

    assert "ask an administrator" in refusal("accesskey edit store child --secret-key known-secret")
    assert "can choose an access key id" in refusal("accesskey create store --access-key wanted-later")
    wanted = "AKIAWANTEDLATER00001"
    own = admin.make_account(APP, f"--access-key {wanted}")
    assert own[0] != wanted and key_names(node) == {"app", "app+child", f"app+{own[0]}", "other", "other+foreign"}

    admin(f"accesskey disable store {own[0]}")
    admin.by(APP, f"accesskey disable store {own[0]}")
    assert "ask an administrator" in refusal(f"accesskey enable store {own[0]}")


def test_only_the_current_credentials_of_a_user_can_create_an_account(admin, node):
    admin.add_app(statement("*", "one/*"), SELF_SERVICE)
    own = admin.make_account(APP)
    sts = caller(node, *APP).boto3("sts")
    temporary = session(node, sts.assume_role(RoleArn=f"{ACCOUNT}:role/app", RoleSessionName="job"))
    assert raw_call(caller(node, *APP), "GET", "list-service-accounts").status == 200
    for someone in (caller(node, *own), temporary):
        assert raw_call(someone, "PUT", "add-service-account").code == "AccessDenied"

    rotated = key_command(node, "rotate", "app", "--grace", "1h")
    assert f"app+{own[0]}" in rotated["warnings"][0]
    assert admin.rights(*APP)
    assert "Only the root credentials" in admin.by(APP, "accesskey create store", check=False)
    admin.make_account((rotated["access_key_id"], rotated["secret_access_key"]))


def test_a_self_made_account_is_refused_what_its_user_is_and_is_audited_as_its_user(admin, node):
    admin.add_app(statement("*", "one/*"), SELF_SERVICE)
    own = admin.make_account(APP)
    s3 = node.boto3()
    denied = statement("PutObject", "one/*", effect="Deny", Principal={"AWS": f"{ACCOUNT}:user/app"})
    s3.put_bucket_policy(Bucket="one", Policy=policy(denied))
    all_others = statement("GetObject", "two/*", Principal="*", Condition={"StringNotEquals": {"aws:username": "app"}})
    s3.put_bucket_policy(Bucket="two", Policy=policy(all_others))
    assert admin.rights(*APP) == admin.rights(*own) == {"get one"}

    caller(node, *own).boto3().put_bucket_versioning(Bucket="one", VersioningConfiguration={"Status": "Enabled"})
    records = json.loads(node.cli("audit", "--json", "--data-dir", node.data_dir))["records"]
    assert [record["key"] for record in records if f"app+{own[0]}" in (record.get("person") or "")] == ["app"]

    admin.create_policy("own", statement("PutObject", "two/*"))
    assert admin.rights(*own) == {"put two"}


def test_a_user_cannot_use_up_what_administrators_need(admin, node):
    admin.add_app(statement("*", "one/*"), SELF_SERVICE)
    (admin.folder / "limit.json").write_text(policy(statement("*", *(f"{'b' * 60}{n}/*" for n in range(60)))))
    assert "4096 bytes" in admin.by(APP, "accesskey create store --policy limit.json", check=False)

    accounts = [admin.make_account(APP) for _ in range(20)]
    assert "up to 20 service accounts" in admin.by(APP, "accesskey create store", check=False)
    admin(ADD_CHILD)

    # The cluster keeps no fingerprint of such an account, so its credentials are accepted again.
    access_key, secret_key = accounts[0]
    admin.by(APP, f"accesskey remove store {access_key}")
    admin(f"user add store {access_key} {secret_key}")

    # Each of these bodies costs a run of Argon2.
    codes, is_over = set(), threading.Event()

    def flood():
        while not is_over.is_set():
            codes.add(raw_call(caller(node, *APP), "PUT", "add-service-account", bytes(64)).status)

    with ThreadPoolExecutor(8) as pool:
        floods = [pool.submit(flood) for _ in range(8)]
        try:
            until(lambda: 503 in codes, 60)
            admin("user disable store app")
            until(lambda: 403 in codes, 60)
        finally:
            is_over.set()
    assert all(flood.exception() is None for flood in floods)


def test_a_service_account_cannot_prevent_a_change_of_its_users_policy(admin):
    def buckets(letter, count):
        return [f"{letter * 55}{number}/*" for number in range(count)]

    admin.add_app(statement("*", "*"), SELF_SERVICE)
    (admin.folder / "limit.json").write_text(policy(statement("*", "two/*", *buckets("a", 45))))
    own = admin.make_account(APP, "--policy limit.json")
    assert admin.rights(*own) == {"get two", "put two"}

    # The account's policy would now exceed the limit of its size.
    admin.create_policy("own", statement("*", "one/*", *buckets("b", 70)))
    assert admin.rights(*APP) == {"get one", "put one"}
    assert admin.rights(*own) == set()
    assert "has lost all rights" in admin.server.log_tail(50)


def test_a_thief_keeps_no_account_that_it_creates_during_the_revocation(admin, node):
    admin.add_app(statement("*", "one/*"), SELF_SERVICE)

    def steal():
        while is_stealing.is_set():
            admin.by(APP, "user svcacct add store app", check=False)

    is_stealing = threading.Event()
    is_stealing.set()
    with ThreadPoolExecutor(3) as pool:
        thieves = [pool.submit(steal) for _ in range(3)]
        try:
            until(lambda: len(key_names(node)) > 2, 60)
            revoked = key_command(node, "revoke", "app")
        finally:
            is_stealing.clear()
    assert all(thief.exception() is None for thief in thieves)
    assert len(revoked["revoked_accounts"]) >= 2 and key_names(node) == set()


def test_revoking_a_key_ends_the_service_accounts_that_it_has_created_or_names_them(admin, node):
    admin.add_app(statement("*", "*"))
    admin(ADD_CHILD)

    def boss_with_accounts(number):
        boss = new_key(node, "--admin")
        credentials = boss.access_key, boss.secret_key
        admin.by(credentials, f"user svcacct add store app --access-key app{number} --secret-key app{number}-secret")
        of_root = f"root{number}", f"root{number}-secret"
        admin.by(
            credentials, f"user svcacct add store {node.access_key} --access-key {of_root[0]} --secret-key {of_root[1]}"
        )
        admin.by(of_root, f"user svcacct add store app --access-key deep{number} --secret-key deep{number}-secret")
        return boss

    def working(number):
        names = (f"{kind}{number}" for kind in ("app", "root", "deep"))
        return [name for name in names if admin.rights(name, f"{name}-secret")]

    boss = boss_with_accounts(1)
    assert key_command(node, "show", "app+app1")["creator"] == boss.key_name
    assert "app+app1" in hamster(node, "key", "rotate", boss.key_name)
    printed = hamster(node, "key", "revoke", boss.key_name)
    assert printed.count("revoked the service account") == 3 and "app+deep1" in printed
    assert working(1) == [] and admin.rights(*CHILD)

    printed = hamster(node, "key", "revoke", boss_with_accounts(2).key_name, "--keep-created-accounts")
    assert "kept the service account app+app2" in printed and len(working(2)) == 3

    boss = boss_with_accounts(4)
    path = admin.folder / "hamster.toml"
    path.write_text("[keys.spare]\n")
    key_command(node, "create", "spare")
    assert "root4, app+app4 and app+deep4)" in hamster(node, "apply", path, "--prune")
    assert boss.key_name not in key_names(node) and len(working(4)) == 3
