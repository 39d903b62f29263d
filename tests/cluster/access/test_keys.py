"""`hamster key`: revocation with nodes that are cut off, rotation, import, a change of the root credential, and the
audit log."""

import json
import signal
import time

import pytest

from support.clients.access import at, caller, fetch, key_command, new_key, outcome, statement
from support.clients.wire import RawClient
from support.faults import disk
from support.nodes.lab import BUCKET, until

UNKNOWN = "InvalidAccessKeyId"


def lists(user):
    return outcome(user.boto3().list_objects_v2, Bucket=BUCKET)


@pytest.mark.ci
def test_a_node_that_missed_a_revocation_does_not_accept_the_key(lab):
    lab.cluster(3)
    leader, late = lab.leader(), lab.follower()
    other = lab.follower(late)
    key = new_key(other, "--read", BUCKET, "--write", BUCKET)
    user = at(late, key)
    url = user.boto3(signature_version="s3v4").generate_presigned_url("list_objects_v2", {"Bucket": BUCKET})
    client = RawClient(user)
    assert fetch(url) == 200
    with client.connect() as waiting, client.connect() as uploading:
        put = client.prepare("PUT", f"/{BUCKET}/k", body=b"12")
        uploading.send(put[:-1])
        time.sleep(2)
        late.process.send_signal(signal.SIGSTOP)
        other.does("key", "revoke", key.key_name)
        waiting.send(client.prepare("GET", f"/{BUCKET}"))
        for node in (leader, other):
            node.process.send_signal(signal.SIGSTOP)
        late.process.send_signal(signal.SIGCONT)
        assert waiting.final().status in (403, 503)
        for node in (leader, other):
            node.process.send_signal(signal.SIGCONT)
        until(lambda: fetch(url) == 403)
        assert client.exchange(put[-1:], wire=uploading).code == UNKNOWN
    assert {lists(at(node, user)) for node in lab.nodes} == {UNKNOWN}


@pytest.mark.ci
def test_keys_are_imported_rotated_and_expire_with_a_node_down(lab, tmp_path):
    lab.cluster(3)
    down = lab.leader()
    with lab.without(down) as node:
        (tmp_path / "secret").write_text("an-old-secret\n")
        pair = ["--access-key-id", "OLDKEY", "--secret-file", tmp_path / "secret"]
        assert "an-old-secret" not in node.does("key", "import", "app", "--read", BUCKET, *pair)
        assert "access key id" in node.refuses("key", "import", "twin", *pair) and "exists" in node.refuses(
            "key", "create", "app"
        )
        assert "app" in node.refuses("key", "revoke", "OLDKEY")
        # The reply to this rotation is lost.
        key_command(node, "rotate", "app", "--grace", "1h")
        old, rotated = caller(down, "OLDKEY", "an-old-secret"), key_command(node, "rotate", "app", "--grace", "1h")
        new = caller(down, rotated["access_key_id"], rotated["secret_access_key"])
    assert lists(old) == lists(new) == "ok"
    assert new.secret_key not in node.does("key", "show", "app") + node.does("key", "list", "--json")
    for path in (
        path for member in lab.nodes for path in [member.log_path, *member.data_dir.rglob("*"), *member.stored("**/*")]
    ):
        if path.is_file() and not path.match("*.seg"):
            content = path.read_bytes()
            assert new.secret_key.encode() not in content and b"an-old-secret" not in content, path
    rotated = key_command(node, "rotate", "app")
    newest = caller(down, rotated["access_key_id"], rotated["secret_access_key"])
    assert [lists(user) for user in (old, new, newest)] == [UNKNOWN, UNKNOWN, "ok"]
    node.does("key", "update", "app", "--expires", "2s")
    time.sleep(3)
    assert lists(newest) == UNKNOWN and key_command(node, "show", "app")["state"] == "expired"


def test_keys_survive_a_change_of_the_root_credential(lab):
    nodes = lab.cluster(3)
    user = new_key(nodes[0], "--read", BUCKET)
    old = {"HAMSTER_OLD_ACCESS_KEY_ID": nodes[0].access_key, "HAMSTER_OLD_SECRET_ACCESS_KEY": nodes[0].secret_key}
    for extra_env in (old, {}):
        for node in nodes:
            node.access_key, node.secret_key, node.extra_env = "NEWROOT", "the-new-root-secret", extra_env
            node.restart()
            lab.settle()
            assert {lists(at(member, user)) for member in nodes} == {"ok"}


@pytest.mark.ci
def test_check_and_the_logs_name_the_statement_and_the_caller(lab, tmp_path):
    node = lab.add(serve_args=["--access-log", "json", "--access-log-file", tmp_path / "access"])
    user = new_key(node, "--read", BUCKET, statement("*", f"{BUCKET}/secret/*", effect="Deny", Sid="NoSecrets"))
    assert "allowed: statement 1 (Read)" in node.does("key", "check", user.key_name, "s3:GetObject", f"{BUCKET}/k")
    assert "denied: statement 1 (NoSecrets)" in node.refuses(
        "key", "check", user.key_name, "s3:GetObject", f"{BUCKET}/secret/k"
    )
    assert outcome(user.boto3().get_object, Bucket=BUCKET, Key="secret/k") == "AccessDenied"
    until(lambda: "NoSecrets" in (tmp_path / "access").read_text())
    entry = json.loads((tmp_path / "access").read_text().splitlines()[-1])
    assert (entry["key_name"], entry["access_key_id"]) == (user.key_name, user.access_key) and "s3:GetObject" in entry[
        "denial"
    ]
    node.refuses("key", "revoke", "nobody")
    node.wait_logged("RevokeKey")
    created, revoked = (
        next(line for line in reversed(node.log().splitlines()) if name in line)
        for name in ("create the access key", "RevokeKey")
    )
    assert user.key_name in created and node.name in created and "no key has the name" in revoked


@pytest.mark.root
def test_a_key_whose_creation_timed_out_is_not_reported_missing_before_it_appears(lab):
    """Regression: the operation was dropped, a single node went on reading without waiting for it, and then it took
    effect."""
    point = disk.mounted(2048)
    node = lab.add(data_dir=point / "data", drives=0)
    with disk.frozen(point):
        code, said = node.run_command("key", "create", "late", "--admin")
        assert code == 3 and "may have taken effect" in said, said
        code, said = node.run_command("key", "show", "late")
        assert code == 3 and "no key has the name" not in said, said
    until(lambda: "late" in node.does("key", "list"))


@pytest.mark.ci
def test_the_last_use_of_a_key_is_known_at_every_node_and_ends_with_the_key(lab):
    lab.cluster(3)
    node, other = lab.follower(), lab.leader()
    used, unused = new_key(node, "--read", BUCKET), new_key(node, "--read", BUCKET)

    def last_use(key):
        return key_command(other, "show", key.key_name)["last_used"]

    assert (
        outcome(caller(node, unused.access_key, "wrong").boto3().list_objects_v2, Bucket=BUCKET)
        == "SignatureDoesNotMatch"
    )
    used.boto3().list_objects_v2(Bucket=BUCKET)
    until(lambda: last_use(used), 60)
    recorded = last_use(used)
    node.restart()
    assert (last_use(used), last_use(unused)) == (recorded, None)
    assert recorded[:10] in node.cli("key", "list", "--data-dir", node.data_dir)
    key_command(node, "revoke", used.key_name)
    key_command(node, "create", used.key_name)
    assert last_use(used) is None


@pytest.mark.ci
def test_a_key_is_limited_to_a_prefix_and_a_missing_bucket_is_reported(lab):
    node = lab.add()
    for key in ("in/a", "inner", "out/a"):
        node.s3().put_object(Bucket=BUCKET, Key=key)
    s3 = new_key(node, "--read", f"{BUCKET}/in/", "--write", f"{BUCKET}/in/new/").boto3()
    allowed, denied = "ok", "AccessDenied"
    reads = [outcome(s3.get_object, Bucket=BUCKET, Key=key) for key in ("in/a", "inner", "out/a")]
    assert reads == [allowed, denied, denied]
    for listing in (s3.list_objects_v2, s3.list_object_versions):
        results = [outcome(listing, Bucket=BUCKET, Prefix=prefix) for prefix in ("in/", "in/new", "in", "")]
        assert results == [allowed, allowed, denied, denied]
    assert [outcome(s3.put_object, Bucket=BUCKET, Key=key) for key in ("in/new/b", "in/b")] == [allowed, denied]
    assert [outcome(s3.get_object_acl, Bucket=BUCKET, Key=key) for key in ("in/new/b", "in/a")] == [allowed, denied]
    assert outcome(s3.list_multipart_uploads, Bucket=BUCKET) == denied
    assert outcome(s3.get_bucket_location, Bucket=BUCKET) == allowed

    assert "without * ? and $" in node.refuses("key", "create", "wild", "--read", f"{BUCKET}/*/a")
    said = node.does("key", "create", "typo", "--read", "absent/in/", "--read", BUCKET, "--write", "*")
    assert said.count("warning") == 1 and "the bucket absent does not exist" in said
