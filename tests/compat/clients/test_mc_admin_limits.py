"""`mc admin` with stolen keys, hostile users, many keys and an upgrade."""

import json

import pytest

from support.clients.access import caller, key_command, new_key, outcome, policy, statement
from support.clients.admin import bearer, call, remote, send
from support.nodes.lab import until
from support.nodes.previous_release import RELEASE_0_4
from support.nodes.server import Server, binary
from support.services.minio import needs_mc

from test_mc_admin import (
    ADD_CHILD,
    APP,
    CHILD,
    EVERYTHING,
    SELF_SERVICE,
    Admin,
    admin_actions,
    hamster,
    key_names,
)

pytestmark = needs_mc


@pytest.fixture
def node(own_server):
    server = own_server()
    server.cli("tune", "--minio-compat", "on", "--data-dir", server.data_dir)
    return server


@pytest.fixture
def admin(node, tmp_path):
    return Admin(node, tmp_path)


def credentials_of(someone):
    return someone.access_key, someone.secret_key


def add_account(creator, user, name):
    """Adds a service account through the admin API, which is much faster than mc. Returns its caller."""
    pair = {"access_key_id": name, "secret_access_key": f"{name}-secret"}
    status, reply = call(creator, "add-minio-service-account", pair=pair, user=user)
    assert status == 200, reply
    return caller(creator, *pair.values())


def key_name(node, account):
    return f"{node.access_key}+{account}"


def test_no_account_takes_itself_or_a_sibling_out_of_a_revocation(admin, node):
    boss, root = new_key(node, "--admin"), node.access_key
    first = add_account(boss, root, "first")
    add_account(first, root, "second")
    for name in ("taken", "spared"):
        add_account(node, root, name)

    admin.by(credentials_of(first), "accesskey edit store second --secret-key second-next")
    admin.by(("second", "second-next"), "accesskey edit store first --secret-key first-next")
    admin.by(("first", "first-next"), "accesskey edit store taken --secret-key taken-next")
    admin.by(("taken", "taken-next"), "accesskey edit store taken --secret-key taken-last")

    second = caller(node, "second", "second-next")
    assert remote(second, "key", "revoke", key_name(node, "first"), "--keep-created-accounts")[0] == 0
    assert "revoked together with" in remote(second, "key", "update", key_name(node, "second"), "--read", "*")[1]

    key_command(node, "revoke", boss.key_name)
    assert key_names(node) == {key_name(node, "spared")}


def test_a_revocation_names_the_accounts_of_an_earlier_key_of_the_same_name(admin, node):
    boss = new_key(node, "--admin")
    backdoor = add_account(boss, node.access_key, "backdoor")
    assert remote(backdoor, "key", "revoke", boss.key_name, "--keep-created-accounts")[0] == 0
    assert remote(backdoor, "key", "create", boss.key_name, "--admin")[0] == 0

    assert key_command(node, "revoke", boss.key_name)["remaining_accounts"] == [key_name(node, "backdoor")]


def test_an_account_ends_with_a_key_that_has_set_a_secret_which_still_works(admin, node):
    boss = new_key(node, "--admin")
    rotated, graced, declared, cured = names = [key_name(node, name) for name in ("rot", "gra", "dec", "cur")]
    for name in names:
        add_account(node, node.access_key, name.rpartition("+")[2])

    for name in (rotated, graced, cured):
        assert remote(boss, "key", "rotate", name, "--grace", "1h")[0] == 0
    pair = {"access_key_id": "dec", "secret_access_key": "thief-secret"}
    assert call(boss, "reconcile-key", key={"name": declared, "pair": pair})[0] == 200
    key_command(node, "rotate", graced, "--grace", "1h")
    key_command(node, "rotate", cured)

    assert set(key_command(node, "revoke", boss.key_name)["revoked_accounts"]) == {rotated, graced, declared}
    assert key_names(node) == {cured}


def test_many_accounts_end_with_their_creator_and_leave_no_fingerprints(admin, node):
    boss = new_key(node, "--admin")
    for number in range(200):
        add_account(boss, node.access_key, f"account{number}")
    key_command(node, "disable", key_name(node, "account7"))

    assert len(key_command(node, "revoke", boss.key_name)["revoked_accounts"]) == 200
    assert key_names(node) == set()
    admin("user add store account0 account0-secret")
    assert "stay revoked" in admin("user add store account7 account7-secret", check=False)


def test_mc_removes_no_key_that_has_created_accounts_for_others(admin, node):
    admin.add_app(statement("*", "*"))
    admin("user add store boss boss-secret")
    admin("policy attach store consoleAdmin --user boss")
    deputy = add_account(caller(node, "boss", "boss-secret"), "boss", "deputy")
    add_account(deputy, "app", "child")

    for line, name in (("user remove store boss", "boss"), ("accesskey remove store deputy", "boss+deputy")):
        refusal = admin(line, check=False)
        assert "(app+child)" in refusal and f"`hamster key revoke {name} --keep-created-accounts`" in refusal
    assert admin.rights(*CHILD) == admin.rights("boss", "boss-secret") == EVERYTHING

    admin("accesskey remove store child")
    admin("user remove store boss")
    assert key_names(node) == {"app"}


def test_what_mc_has_removed_can_be_added_again_unless_an_operator_had_disabled_it(admin, node):
    for _ in range(2):
        admin.add_app(statement("*", "*"))
        admin(ADD_CHILD)
        admin("accesskey remove store child")
        admin(ADD_CHILD)
        assert admin.rights(*APP) == admin.rights(*CHILD) == EVERYTHING
        admin("user remove store app")

    admin.add_app(statement("*", "*"))
    admin(ADD_CHILD)
    key_command(node, "disable", "app+child")
    admin("user remove store app")
    admin.add_app(statement("*", "*"))
    assert "stay revoked" in admin(ADD_CHILD, check=False)

    key_command(node, "disable", "app")
    admin("user remove store app")
    assert "stay revoked" in admin("user add store app app-secret", check=False)


def test_the_advice_for_revoked_credentials_brings_a_user_and_its_account_back(admin, node):
    admin.add_app(statement("*", "*"))
    admin(ADD_CHILD)
    key_command(node, "revoke", "app")

    for line, secret in (("user add store app app-secret", APP[1]), (ADD_CHILD, CHILD[1])):
        advice = admin(line, check=False)
        assert "repeat this command with a temporary secret" in advice
        admin(line.replace(secret, "temporary-secret"))
        (admin.folder / "secret").write_text(secret)
        hamster(node, *advice.split("`")[1].split()[1:], "--secret-file", admin.folder / "secret")

    admin.add_app(statement("*", "one/*"))
    assert admin.rights(*APP) == admin.rights(*CHILD) == {"get one", "put one"}


def test_a_user_cannot_remove_an_account_that_an_administrator_has_made(admin):
    admin.add_app(statement("*", "*"), SELF_SERVICE)
    admin(ADD_CHILD)
    assert "ask an administrator" in admin.by(APP, "accesskey remove store child", check=False)
    assert admin.rights(*CHILD)


def test_a_deny_of_another_service_is_enforced_or_refused(admin, node):
    def deny(action):
        return {"Effect": "Deny", "Action": action}

    data = statement("*", "one/*")
    admin.add_app(data, SELF_SERVICE, admin_actions("ServiceRestart", effect="Deny"))
    sts = caller(node, *APP).boto3("sts")
    assert outcome(sts.get_session_token) == "ok"

    for action in ("sts:GetSessionToken", "sts:assumerole"):
        admin.create_policy("own", data, deny(action))
        assert outcome(sts.get_session_token) == "AccessDenied"

    admin.create_policy("own", data, SELF_SERVICE, deny("admin:createserviceaccount"))
    assert "Only the root credentials" in admin.by(APP, "accesskey create store", check=False)

    for action in ("admin:CreateServiceAccounts", "sts:GetCallerIdentity"):
        assert "check its spelling" in admin.create_policy("own", data, deny(action), check=False)


def test_a_change_of_a_policy_reaches_more_keys_than_its_callers_share_of_the_audit_log_has_room_for(admin, node):
    admin.add_app(statement("*", "*"))
    accounts = [add_account(node, "app", f"account{number}") for number in range(40)]
    # A key may now write 32 KiB a day, which is less than the accounts' policies.
    boss = new_key(node, "--admin")
    node.cli("tune", "--audit-limit", "1MiB", "--data-dir", node.data_dir)

    (admin.folder / "next.json").write_text(policy(statement("*", "*"), statement("PutObject", "*", effect="Deny")))
    admin.by(credentials_of(boss), "policy create store own next.json")
    for account in accounts:
        assert outcome(account.boto3().put_object, Bucket="one", Key="k") == "AccessDenied"

    records = json.loads(node.cli("audit", "--key", boss.key_name, "--json", "--data-dir", node.data_dir))["records"]
    assert [record["action"] for record in records] == ["change the named policy own"]


def test_a_user_cannot_give_an_account_many_conditions(admin):
    statements = [statement("*", "*", Condition={"StringNotLike": {"aws:userid": f"other{n}"}}) for n in range(17)]
    admin.add_app(statement("*", "*"), SELF_SERVICE)
    (admin.folder / "limit.json").write_text(policy(*statements))

    assert "more than 16 conditions" in admin.by(APP, "accesskey create store --policy limit.json", check=False)
    admin(f"{ADD_CHILD} --policy limit.json")
    assert admin.rights(*CHILD) == EVERYTHING


def test_the_accounts_of_a_user_share_its_sessions_of_the_console(admin, node):
    admin.add_app(statement("*", "*"), SELF_SERVICE)
    account = caller(node, *admin.make_account(APP))
    oldest = bearer(account)
    assert send(node, "GET", "/api/console/session", headers=oldest)[0] == 200

    for _ in range(32):
        bearer(caller(node, *APP))
    assert send(node, "GET", "/api/console/session", headers=oldest)[0] == 401


def test_refusals_and_plans_say_who_manages_a_key(admin, node):
    other = new_key(node)
    admin(f"user disable store {other.access_key}")
    assert "does not manage the key" in admin(f"user enable store {other.access_key}", check=False)
    assert "`mc admin user list`" in admin("policy entities store", check=False)

    admin.add_app(statement("*", "*"))
    path = admin.folder / "hamster.toml"
    path.write_text('[keys.app]\nread = ["one"]\n')
    assert "`mc admin` manages this key" in hamster(node, "apply", path, "--dry-run")


@pytest.mark.serial
@pytest.mark.skipif(not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit")
@pytest.mark.parametrize(("buckets", "is_too_long"), [(200, False), (300, True)])
def test_an_upgrade_keeps_the_rights_of_keys_with_long_policies(tmp_path, buckets, is_too_long):
    node = Server()
    node.binary = node.cli_binary = RELEASE_0_4.build()
    node.start()
    try:
        node.cli("tune", "--minio-compat", "on", "--data-dir", node.data_dir)
        admin = Admin(node, tmp_path)
        allowed = statement("GetObject PutObject", "*")
        denied = [f"finance-department-bucket-{number:03}/*" for number in range(buckets)]
        statements = allowed, statement("*", *denied, effect="Deny")
        admin.add_app(*statements)
        admin(ADD_CHILD)

        node.stop()
        node.binary = node.cli_binary = binary()
        node.start()
        if not is_too_long:
            until(lambda: "s3:*" in key_command(node, "show", "app+child")["policy"], 60)
            assert admin.rights(*CHILD) == EVERYTHING and "warning" not in hamster(node, "key", "list")
            return

        warnings = [f"the key {name} keeps an earlier translation" for name in ("app", "app+child")]
        until(lambda: all(warning in node.log_tail(200) for warning in warnings), 60)
        assert all(warning in hamster(node, "key", "list") for warning in warnings)

        # An init container runs again.
        admin.add_app(*statements)
        assert admin.rights(*APP) == admin.rights(*CHILD) == EVERYTHING

        admin.create_policy("own", statement("GetObject", "one/*"))
        assert admin.rights(*CHILD) == {"get one"} and "warning" not in hamster(node, "key", "list")
    finally:
        node.kill()
