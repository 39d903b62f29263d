"""`hamster apply`, `hamster bucket` and `quickstart --apply`."""

import hashlib
import json
import subprocess

import pytest

from support.cleanup import add_cleanup
from support.clients.access import ACCOUNT, caller, fetch, new_key, outcome, policy, session, statement
from support.clients.admin import remote
from support.nodes.lab import BUCKET, USER_NAME, until
from support.nodes.server import binary, temp_dir
from support.services.receiver import Receiver

pytestmark = pytest.mark.ci

FILE = """
[buckets.photos]
object-lock = true
retention = { Mode = "GOVERNANCE", Days = 30 }
quota-bytes = "5GiB"
quota-objects = 100
tags = { team = "a + b", year = "2030" }
policy = { file = "photos.json" }

[[buckets.photos.lifecycle.Rule]]
Status = "Enabled"
Filter = {}
AbortIncompleteMultipartUpload.DaysAfterInitiation = 2

[[buckets.photos.lifecycle.Rule]]
ID = "rule-1"
Status = "Enabled"
Filter.Prefix = "007"
Expiration.Date = 2040-01-01T00:00:00Z

[[buckets.photos.notification.QueueConfiguration]]
Queue = "arn:aws:sqs:::hook"
Event = ["s3:ObjectCreated:*"]

[buckets.site]
public = true
versioning = true
website.IndexDocument.Suffix = "index.html"
cors.CORSRule = [{ AllowedOrigin = ["https://a.example", "https://b.example"], AllowedMethod = "GET" }]
replication = { Role = "far", Rule = { Status = "Disabled", Destination.Bucket = "arn:aws:s3:::copy" } }

[keys.app]
access-key-id = "app"
secret = { env = "APP_SECRET" }
read = ["photos/in/"]
write = ["photos"]
expires = "2090-01-31"

[targets.hook]
webhook = { env = "HOOK_URL" }
secret = { file = "token" }

[targets.far]
s3 = "http://127.0.0.1:1"
access-key-id = "far"
secret = { file = "token" }
bandwidth = "1MiB"

[targets.audit]
kafka = ["127.0.0.1:1"]
topic = "events"
"""
KEY = '[keys.app]\naccess-key-id = "app"\nsecret = { env = "APP_SECRET" }\nread = ["*"]\n'


def save(text, **others):
    """Writes a file and its neighbours. Returns its path."""
    folder = temp_dir("apply")
    for name, contents in {"hamster.toml": text, **others}.items():
        (folder / name).write_text(contents)
    return folder / "hamster.toml"


def commits(node):
    return node.status()["raft"]["last_log"]


def commits_nothing(node, run):
    """Whether `run` leaves the Raft log as it is. It gets several attempts, because the node's jobs commit too."""
    for _ in range(5):
        before = commits(node)
        assert "nothing differs" in run()
        if commits(node) == before:
            return True
    return False


def lists(node, secret, bucket=BUCKET, **options):
    return outcome(caller(node, "app", secret).boto3().list_objects_v2, Bucket=bucket, **options)


def test_a_file_is_applied_once_and_exported_without_secrets(lab):
    node, receiver = lab.add(), Receiver()
    add_cleanup(receiver.stop)
    node.extra_env = {"APP_SECRET": "hidden-first", "HOOK_URL": receiver.url}
    deny = policy(
        statement("DeleteObject", "photos/*", effect="Deny", Principal={"AWS": "arn:aws:iam::426783700000:user/app"})
    )
    path = save(FILE, **{"photos.json": deny, "token": "hidden-token\n"})
    said = node.does("apply", path, "--dry-run")
    assert "create the bucket photos" in said and "would make" in said
    for words in (
        "set the quota of bytes to 5GiB",
        "turn on Object Lock; set the default retention to 30 days in GOVERNANCE mode",
        "add the lifecycle rule rule-2 for all objects that aborts their unfinished uploads after 2 days",
        "add the CORS rule that allows GET from https://a.example and https://b.example",
        "deny the key app s3:DeleteObject on photos/*",
        "allow anyone s3:GetObject on site/*",
        "create the key app with the access key id app: allow reading photos/in/; allow writing photos",
        "set the topic to events",
    ):
        assert words in said, said
    assert not [sign for sign in (" null", "->", "{", "[", '"') if sign in said], said
    assert [bucket["bucket"] for bucket in node.report("bucket", "list")["buckets"]] == [BUCKET]

    said += node.does("apply", path)
    s3, app = node.boto3(), caller(node, "app", "hidden-first").boto3()
    app.put_object(Bucket="photos", Key="in/a", Body=b"a")
    assert until(lambda: receiver.requests, what="the notification")[0]["authorization"] == "Bearer hidden-token"
    assert s3.head_object(Bucket="photos", Key="in/a")["ObjectLockMode"] == "GOVERNANCE"
    assert outcome(app.delete_object, Bucket="photos", Key="in/a") == "AccessDenied"
    assert s3.get_bucket_tagging(Bucket="photos")["TagSet"][0] == {"Key": "team", "Value": "a + b"}
    assert [rule["ID"] for rule in s3.get_bucket_lifecycle_configuration(Bucket="photos")["Rules"]] == [
        "rule-2",
        "rule-1",
    ]
    assert node.report("quota", "photos")["quota_bytes"] == 5 << 30
    assert len(s3.get_bucket_cors(Bucket="site")["CORSRules"][0]["AllowedOrigins"]) == 2
    assert s3.get_bucket_website(Bucket="site")["IndexDocument"] == {"Suffix": "index.html"}
    assert s3.get_bucket_replication(Bucket="site")["ReplicationConfiguration"]["Role"] == "far"
    s3.put_object(Bucket="site", Key="a")
    assert [fetch(f"{node.endpoint}/site{path}") for path in ("/a", "")] == [200, 403]
    assert commits_nothing(node, lambda: node.does("apply", path))

    exported = node.does("apply", "--export")
    contents = node.report("apply", "--export")
    assert contents["buckets"]["photos"]["lifecycle"]["Rule"][1]["Filter"] == {"Prefix": "007"}
    assert contents["keys"].keys() == {"app", USER_NAME} and contents["targets"].keys() == {"audit", "far", "hook"}
    assert commits_nothing(node, lambda: node.does("apply", save(exported), "--prune"))

    node.extra_env["APP_SECRET"] = "hidden-second"
    (path.parent / "token").write_text("hidden-again")
    assert node.report("apply", path)["changes"] == [
        "change the key app: new secret",
        "change the target far: new secret",
        "change the target hook: new secret",
    ]
    results = [lists(node, secret, "photos", Prefix="in/") for secret in ("hidden-first", "hidden-second")]
    assert results == ["SignatureDoesNotMatch", "ok"]
    assert commits_nothing(node, lambda: node.does("apply", path))
    assert not [text for text in (said, exported, node.log()) if "hidden" in text or "in-the-url" in text]

    # Only what is mentioned is removed.
    node.does("apply", save("[buckets.site]\npublic = false\nversioning = false\nreplication = {}\ncors = {}\n"))
    assert node.report("bucket", "show", "site")["bucket"]["settings"].keys() == {"versioning", "website"}
    assert s3.get_bucket_versioning(Bucket="site")["Status"] == "Suspended"


BAD_FILES = [
    ("[buckets.b12\n", 1, "]"),
    ("[buckets.b12]\nversions = true", 2, "unknown field `versions`"),
    ('[buckets.b12]\nversioning = "hidden"', 2, "expected a boolean"),
    ('[buckets.b12]\nlifecycle.Rule = { Status = "Enabled", Filter.Tag = [], Expiration.Days = 1 }', 2, "empty array"),
    ("[buckets.UPPER]", 1, "lowercase"),
    ('[buckets.b12]\nquota-bytes = "lots"', 2, "unit"),
    ('[buckets.b12]\npolicy = "{}"', 2, "policy is not valid"),
    ('[buckets.b12]\n\n[[buckets.b12.lifecycle.Rule]]\nStatus = "Enabled"', 3, "needs a Filter"),
    ("[buckets.b12]\ncors.CORSRules = 1", 2, "an element is unknown"),
    ('[keys.app]\naccess-key-id = "app"\nsecret = "hidden-secret"', 3, "does not belong"),
    ('[keys.app]\naccess-key-id = "app"\nsecret = { file = "absent" }', 3, "absent"),
    ('[keys.app]\naccess-key-id = "app"\nsecret = { env = "hidden" }', 3, "unset"),
    (KEY.replace("keys.app", "keys.root"), 1, "not a valid key name"),
    (KEY + KEY.replace("keys.app", "keys.twin"), 6, "has this id"),
    (KEY + 'expires = "90d"', 5, "give a date"),
]  # fmt: skip
CONFLICTS = [
    (
        '[buckets.b12]\nnotification.QueueConfiguration = { Queue = "arn:aws:sqs:::x", Event = "s3:ObjectCreated:*" }',
        2,
        "[targets.x]",
    ),
    ("[buckets.b12]\nencryption = true", 2, "does not encrypt"),
    ("[buckets.locked]\nobject-lock = false", 2, "cannot be turned off"),
    ("[buckets.locked]\nversioning = false", 2, "needs versioning"),
    ("[buckets.locked]\npublic = true", 2, "public access block"),
    ('[keys.app]\nread = ["*"]', 1, "both access-key-id and secret"),
    ('[targets.hook]\nwebhook = "ftp://hidden"', 1, "http or https"),
]  # fmt: skip


def test_a_bad_file_gets_its_line_and_changes_nothing(lab):
    node = lab.add(extra_env={"APP_SECRET": "hidden-secret"})
    before = node.does("apply", "--export")
    for text, line, reason in BAD_FILES:
        said = node.refuses("apply", save(f"[buckets.a-good-one]\n{text}\n"))
        assert f"hamster.toml:{line + 1}: " in said and reason in said and "hidden" not in said, (text, said)
    assert "declares the keys to keep" in node.refuses("apply", "--prune", save(""))
    assert node.does("apply", "--export") == before


def test_a_conflict_gets_its_line_and_does_not_skip_the_rest(lab):
    node = lab.add()
    node.does("bucket", "create", "locked", "--object-lock")
    node.boto3().put_public_access_block(Bucket="locked", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    for number, (text, line, reason) in enumerate(CONFLICTS):
        path = save(f"[buckets.other-{number}]\n{text}\n")
        for flags in (["--dry-run"], []):
            said = node.refuses("apply", path, *flags)
            assert f"hamster.toml:{line + 1}: " in said and reason in said and "hidden" not in said, (text, said)
        node.does("bucket", "show", f"other-{number}")


def test_a_run_that_is_killed_is_completed_by_the_next(lab):
    node = lab.add(extra_env={"APP_SECRET": "the-secret"})
    path = save(KEY + "".join(f"[buckets.bucket-{number}]\nobject-lock = true\n" for number in range(20)))
    command = [binary(), "apply", path, "--data-dir", node.data_dir]
    with subprocess.Popen(command, env=node.env(), stdout=subprocess.PIPE) as process:
        assert process.stdout.readline().startswith(b"create the bucket")
        process.kill()
    assert 0 < len(node.report("apply", path)["changes"]) < 61
    assert "nothing differs" in node.does("apply", path)
    assert lists(node, "the-secret", "bucket-9") == "ok"


def test_keys_are_revoked_only_by_prune_and_are_never_enabled(lab):
    node = lab.add(extra_env={"APP_SECRET": "the-secret"})
    admin, path = new_key(node, "--admin"), save(KEY)
    assert remote(admin, "apply", path)[0] == 0
    node.does("key", "disable", "app")
    assert "stays disabled" in node.does("apply", path) and lists(node, "the-secret") != "ok"
    assert "correct its name" in node.refuses("apply", save("[keys.ap]"), "--prune")
    assert len(node.report("key", "list")["keys"]) == 3
    code, said = remote(admin, "apply", path, "--prune")
    assert code == 1 and "its own credentials" in said
    assert {key["name"] for key in node.report("key", "list")["keys"]} == {"app", admin.key_name}
    node.does("apply", path, "--prune")
    assert [key["name"] for key in node.report("key", "list")["keys"]] == ["app"]


def test_buckets_are_managed_without_credentials_and_a_policy_binds_an_admin_key(lab):
    node = lab.add()
    subprocess.run(
        [binary(), "bucket", "create", "photos", "--versioning", "--data-dir", node.data_dir], env={}, check=True
    )
    assert "exists" in node.refuses("bucket", "create", "photos")
    assert "versioning = true" in node.does("bucket", "show", "photos")
    s3 = node.boto3()
    version = s3.put_object(Bucket="photos", Key="a")["VersionId"]
    assert "not empty" in node.refuses("bucket", "delete", "photos")
    s3.delete_object(Bucket="photos", Key="a", VersionId=version)

    deny = statement("DeleteBucket PutBucketTagging", "photos", effect="Deny", Principal="*")
    s3.put_bucket_policy(Bucket="photos", Policy=policy(deny))
    admin = new_key(node, "--admin")
    for words in (["bucket", "delete", "photos"], ["apply", save('[buckets.other]\n[buckets.photos]\ntags.a = "b"')]):
        code, said = remote(admin, *words)
        assert code == 1 and "is denied s3:" in said, said
    s3.delete_bucket_policy(Bucket="photos")
    assert remote(admin, "apply", save('[buckets.photos]\npublic = true\ntags.a = "b"'))[0] == 0
    assert "exists" in remote(admin, "bucket", "create", "photos")[1]
    assert remote(admin, "bucket", "delete", "photos")[0] == 0
    assert [bucket["bucket"] for bucket in json.loads(remote(admin, "bucket", "list", "--json")[1])["buckets"]] == [
        BUCKET,
        "other",
    ]
    assert "does not exist" in node.refuses("bucket", "show", "photos")


def quickstart(lab, path):
    """Returns a node that runs `quickstart --apply`, and has not been started."""
    node = lab.node(extra_env={"APP_SECRET": "first-secret", "HAMSTER_APPLY": str(path)})
    serve = node.command()
    node.command = lambda: [serve[0], "quickstart", *serve[2:], "--s3-health", "/-/health"]
    node.init = lambda: None
    return node


def test_quickstart_is_ready_only_once_the_file_is_applied(lab):
    path = save("[buckets.good]\n[buckets.Bad]\n")
    node = quickstart(lab, path)
    assert "hamster.toml:2: " in node.refusal() and not (node.data_dir / "identity").exists()

    # The signal races with the run, so the file grows until the signal arrives before its last bucket.
    for buckets in (40, 200, 1000):
        path.write_text(KEY + "".join(f"[buckets.bucket-{number:04}]\n" for number in range(buckets)))
        start = len(node.log())
        node.spawn()
        until(lambda start=start: "applied: " in node.log()[start:], 60, "the first change")
        assert node.stop() == 0
        log = node.log()[start:]
        if f"create the bucket bucket-{buckets - 1:04}" not in log:
            break
    assert "Hamster serves S3" not in log
    node.spawn()
    until(lambda: any(node.admin(path)[0] == 200 for path in ("/health/ready", "/-/health/live")), 60, "readiness")
    assert lists(node, "first-secret", f"bucket-{buckets - 1:04}") == "ok"
    assert len(node.boto3().list_buckets()["Buckets"]) == buckets


def warns_of_skipped_changes(node):
    return until(lambda: "startup skipped" in json.dumps(node.status()), what="the warning")


def test_a_restart_does_not_bring_back_revoked_or_rotated_credentials(lab):
    node = quickstart(lab, save(KEY + f"[buckets.{BUCKET}]\n"))
    node.start()
    for action in ("rotate", "revoke"):
        node.does("key", action, "app")
        node.restart()
        assert lists(node, "first-secret") == "InvalidAccessKeyId" and warns_of_skipped_changes(node)
    assert "stay revoked" in node.log()

    node.extra_env["APP_SECRET"] = "second-secret"
    node.restart()
    assert lists(node, "second-secret") == "ok"

    node.does("key", "revoke", "app")
    node.kill()
    node.does("recover", "--force")
    node.start()
    assert lists(node, "second-secret") == "InvalidAccessKeyId"


def test_a_start_does_not_bring_back_what_was_revoked_under_the_previous_version(lab):
    path = save(f"[buckets.{BUCKET}]\n")
    node = quickstart(lab, path)
    node.start()
    record = node.data_dir / "applied-keys"
    digest = hashlib.sha256(b"app first-secret").hexdigest()
    record.write_text(json.dumps({"files": [], "keys": {"app": [digest]}, "is_lost": False}))
    record.chmod(0o600)

    path.write_text(KEY)
    node.restart()
    assert lists(node, "first-secret") == "InvalidAccessKeyId" and warns_of_skipped_changes(node)


def test_revoked_or_replaced_credentials_come_back_only_on_purpose(lab):
    node = lab.add(extra_env={"APP_SECRET": "first-secret"})
    path = save(KEY, secret="first-secret")
    node.does("apply", path)
    node.does("key", "revoke", "app")
    assert "--revive app" in node.refuses("apply", path, "--dry-run")
    code, said = remote(node, "apply", path)
    assert code == 1 and "--revive app" in said, said

    importing = ["key", "import", "other", "--access-key-id", "app", "--secret-file", path.parent / "secret"]
    assert "stay revoked" in node.refuses(*importing) and lists(node, "first-secret") == "InvalidAccessKeyId"
    node.does(*importing, "--revive")
    # A file that renames a key keeps its credentials.
    node.does("apply", path, "--prune")
    assert lists(node, "first-secret") == "ok"

    # An earlier version of the file must not undo a rotation.
    node.extra_env["APP_SECRET"] = "second-secret"
    node.does("apply", path)
    node.extra_env["APP_SECRET"] = "first-secret"
    assert "stay revoked" in node.refuses("apply", path) and lists(node, "second-secret") == "ok"
    node.does("apply", path, "--revive", "app")
    assert lists(node, "first-secret") == "ok" and "nothing differs" in node.does("apply", path)

    # The advice of `mc admin user add` works for a key that still exists, and keeps its permissions.
    (path.parent / "secret").write_text("second-secret")
    node.does("key", "import", "app", *importing[3:], "--revive")
    assert lists(node, "second-secret") == "ok"

    # It also works after a rotation, but not with a secret that the key never had.
    node.does("key", "rotate", "app")
    node.does("key", "import", "app", *importing[3:], "--revive")
    (path.parent / "secret").write_text("mistyped-secret")
    assert "exists" in node.refuses("key", "import", "app", *importing[3:], "--revive")
    assert lists(node, "second-secret") == "ok"


def test_a_rename_keeps_the_present_credentials_and_revives_no_others(lab):
    node = lab.add(extra_env={"APP_SECRET": "stolen-secret"})
    first_name = save(KEY)
    second_name = save(KEY.replace("keys.app", "keys.web"))
    node.does("apply", first_name, "--prune")

    # The new key is held back after the old one was revoked. The next run completes the rename.
    deny = policy(statement("GetObject", f"{BUCKET}/*", effect="Deny", Principal={"AWS": f"{ACCOUNT}:user/typo"}))
    held_back = save(f"{second_name.read_text()}[buckets.{BUCKET}]\npolicy = '{deny}'\n")
    node.refuses("apply", held_back, "--prune")
    assert lists(node, "stolen-secret") == "InvalidAccessKeyId"
    node.does("apply", second_name, "--prune")
    assert lists(node, "stolen-secret") == "ok"

    # A policy that stays as it is would no longer bind the renamed key.
    bound = f"[buckets.{BUCKET}]\npolicy = '{deny.replace('typo', 'web')}'\n"
    node.does("apply", save(second_name.read_text() + bound))
    assert "if that key was renamed" in node.does("apply", save(KEY + bound), "--prune", "--dry-run")

    # Regression: an earlier file with another name for the same id brought the stolen secret back.
    node.extra_env["APP_SECRET"] = "fresh-secret"
    node.does("apply", second_name, "--prune")
    node.extra_env["APP_SECRET"] = "stolen-secret"
    assert "stay revoked" in node.refuses("apply", first_name, "--prune")
    assert lists(node, "stolen-secret") != "ok" and lists(node, "fresh-secret") == "ok"


def test_a_secret_is_replaced_even_if_the_new_access_key_id_is_taken(lab):
    node = lab.add(extra_env={"APP_SECRET": "first-secret"})
    node.does("apply", save(KEY))
    node.extra_env["APP_SECRET"] = "second-secret"
    taken = save(KEY.replace('"app"', f'"{new_key(node).access_key}"'))
    assert "has this access key id" in node.refuses("apply", taken)
    assert lists(node, "first-secret") == "SignatureDoesNotMatch"


TENANT = f"""
[keys.app]
access-key-id = "app"
secret = {{ env = "APP_SECRET" }}
policy = '{policy(statement("*", "app", "app/*"))}'

[buckets.app]
public = false
versioning = false
object-lock = false
lifecycle = {{}}
"""
OPEN = statement("*", "app/*", Principal="*")


def open_by_policy(s3):
    s3.put_bucket_policy(Bucket="app", Policy=policy(OPEN))


def open_behind_a_block(s3):
    s3.put_bucket_policy(
        Bucket="app",
        Policy=policy(
            OPEN,
            statement("*", "app", effect="Deny", Principal="*", Condition={"StringEquals": {"aws:username": "root"}}),
        ),
    )
    s3.put_public_access_block(Bucket="app", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})


def open_by_a_policy_that_cannot_be_rewritten(s3):
    """The policy has the largest size, and would grow if it got a version."""
    shared = {"Effect": "Allow", "Principal": {"AWS": ["*", f"{ACCOUNT}:user/app"]}, "Action": "s3:*", "Resource": "*"}
    padding = {
        "Sid": "",
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:GetObject",
        "Resource": "arn:aws:s3:::app/x",
    }
    document = {"Statement": [shared, padding]}
    padding["Sid"] = "x" * (20 * 1024 - len(json.dumps(document, separators=(",", ":"))))
    s3.put_bucket_policy(Bucket="app", Policy=json.dumps(document, separators=(",", ":")))


def open_by_acls(s3):
    s3.delete_bucket_ownership_controls(Bucket="app")
    s3.put_bucket_acl(Bucket="app", ACL="public-read-write")
    s3.put_object_acl(Bucket="app", Key="invoice", ACL="public-read")


def open_and_lock(s3):
    s3.put_bucket_versioning(Bucket="app", VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(Bucket="app", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    open_by_policy(s3)


def open_a_new_bucket(s3):
    s3.delete_object(Bucket="app", Key="invoice")
    s3.delete_bucket(Bucket="app")
    s3.create_bucket(Bucket="app", ObjectOwnership="ObjectWriter")
    s3.put_object(Bucket="app", Key="invoice", ACL="public-read")


@pytest.mark.parametrize(
    ("trick", "conflicts"),
    [
        (open_by_policy, False),
        (open_behind_a_block, False),
        (open_by_a_policy_that_cannot_be_rewritten, True),
        (open_by_acls, False),
        (open_and_lock, True),
        (open_a_new_bucket, False),
    ],
)
def test_nothing_that_a_thief_does_to_a_bucket_prevents_the_cure(lab, trick, conflicts):
    path = save(TENANT)
    node = quickstart(lab, path)
    node.start()
    thief = caller(node, "app", "first-secret")
    borrowed = session(node, thief.boto3("sts").get_session_token())
    thief.boto3().put_object(Bucket="app", Key="invoice")
    trick(thief.boto3())
    node.does("apply", save("[buckets.app]\nlifecycle.Rule = { Status = 'Enabled', Filter = {}, Expiration.Days = 1 }"))
    assert fetch(f"{node.endpoint}/app/invoice") == 200

    node.extra_env["APP_SECRET"] = "second-secret"
    node.restart()
    assert lists(node, "first-secret", "app") == "SignatureDoesNotMatch"
    assert outcome(borrowed.boto3().list_objects_v2, Bucket="app") not in ("ok", "AccessDenied")
    assert fetch(f"{node.endpoint}/app/invoice") == 403
    assert "lifecycle" not in node.does("bucket", "show", "app")
    assert ("not applied" in node.log()) == conflicts
    if conflicts:
        warns_of_skipped_changes(node)


def test_a_default_retention_that_a_thief_has_set_is_reported_and_can_be_removed(lab):
    node = lab.add()
    guarded = save("[buckets.app]\nretention = {}\n")
    node.does("apply", guarded)
    s3 = node.boto3()
    assert outcome(s3.get_object_lock_configuration, Bucket="app") != "ok"

    s3.put_bucket_versioning(Bucket="app", VersioningConfiguration={"Status": "Enabled"})
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 50}}}
    s3.put_object_lock_configuration(Bucket="app", ObjectLockConfiguration=lock)
    assert "a default retention that locks every new object" in node.does("apply", save("[buckets.app]\n"))

    node.does("apply", guarded)
    assert "Rule" not in s3.get_object_lock_configuration(Bucket="app")["ObjectLockConfiguration"]


def test_a_public_policy_is_narrowed_even_if_a_block_refuses_the_declared_one(lab):
    node = lab.add()
    s3 = node.boto3()
    s3.create_bucket(Bucket="site")
    s3.put_object(Bucket="site", Key="a/page")
    s3.put_bucket_policy(Bucket="site", Policy=policy(statement("*", "site", "site/a/*", Principal="*")))
    s3.put_public_access_block(Bucket="site", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})

    assert "forbids public policies" in node.refuses("apply", save("[buckets.site]\npublic = true\n"))
    assert [fetch(f"{node.endpoint}/site{path}") for path in ("/a/page", "")] == [200, 403]
    node.does("apply", save("[buckets.site]\npublic = true\npublic-access-block = {}\n"))


def test_a_key_is_widened_only_once_the_deny_that_guards_it_is_stored(lab):
    node = lab.add(extra_env={"APP_SECRET": "first-secret"})
    node.does("apply", save(KEY.replace('["*"]', f'["{BUCKET}"]') + "[buckets.vault]\n"))
    s3 = node.boto3()
    s3.put_bucket_policy(
        Bucket="vault", Policy=policy(statement("PutBucketPolicy", "vault", effect="Deny", Principal="*"))
    )

    deny = policy(statement("GetObject", "vault/private/*", effect="Deny", Principal={"AWS": f"{ACCOUNT}:user/app"}))
    other = (
        '[keys.other]\naccess-key-id = "other"\nsecret = { env = "APP_SECRET" }\nread = ["fresh"]\n[buckets.fresh]\n'
    )
    path = save(KEY.replace('["*"]', '["vault"]') + other + '[buckets.vault]\npolicy = { file = "deny" }\n', deny=deny)

    # The bucket's policy keeps an admin key from storing the Deny.
    admin = new_key(node, "--admin")
    admin.extra_env = {"APP_SECRET": "second-secret"}
    code, said = remote(admin, "apply", path)
    assert code == 1 and "keys.app: held back until" in said, said
    assert [lists(node, "second-secret", bucket) for bucket in (BUCKET, "vault")] == ["AccessDenied"] * 2
    assert outcome(caller(node, "other", "second-secret").boto3().list_objects_v2, Bucket="fresh") == "ok"

    node.extra_env["APP_SECRET"] = "second-secret"
    said = node.does("apply", path)
    assert said.index("deny the key app") < said.index("allow reading vault")


def test_what_a_file_leaves_unchanged_is_reported(lab):
    node = lab.add()
    s3 = node.boto3()
    s3.create_bucket(Bucket="site", ObjectOwnership="ObjectWriter", ACL="public-read")
    private = save("[buckets.site]\npublic = false\npublic-access-block.IgnorePublicAcls = false\n")
    assert "ACL makes it public" in node.refuses("apply", private)
    for command in (("apply", "--export"), ("bucket", "show", "site")):
        assert "site is public through its ACL" in node.does(*command)
    s3.put_bucket_acl(Bucket="site", ACL="private")
    assert "objects may still be public" in node.does("apply", private)

    kept = "[buckets.site]\nonly-if-new = true\n"
    assert "warning" not in node.does("apply", save(kept))
    assert "keeps them" in node.does("apply", save(kept + "versioning = true\n"))
    assert "unit" in node.refuses("apply", save(kept + 'quota-bytes = "lots"\n'))
    assert "Status" not in s3.get_bucket_versioning(Bucket="site")


def test_a_mistake_prevents_a_later_start_too(lab):
    path = save("[buckets.site]\n")
    node = quickstart(lab, path)
    node.start()
    node.kill()
    path.write_text('[buckets.site]\npolicy = "{}"\n')
    assert "hamster.toml:2: " in node.refusal()


def test_an_export_keeps_a_public_policy_blocked(lab):
    node = lab.add()
    s3 = node.boto3()
    node.does("apply", save("[buckets.site]\npublic = true\n"))
    block = dict.fromkeys(("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"), True)
    s3.put_public_access_block(Bucket="site", PublicAccessBlockConfiguration=block)
    path = save(node.does("apply", "--export"))
    s3.delete_bucket(Bucket="site")

    said = node.does("apply", path)
    assert said.index("RestrictPublicBuckets") < said.index("allow anyone"), "the bucket is never open"
    s3.put_object(Bucket="site", Key="a")
    assert s3.get_public_access_block(Bucket="site")["PublicAccessBlockConfiguration"] == block
    assert fetch(f"{node.endpoint}/site/a") == 403
    assert commits_nothing(node, lambda: node.does("apply", path))
    assert "nothing differs" in node.does("apply", save("[buckets.site]\npublic-access-block.IgnorePublicAcls = true"))
    said = node.does("apply", save('[buckets.site]\npublic-access-block = {}\npolicy = ""\n'), "--dry-run")
    assert said.index("no longer allow anyone") < said.index("RestrictPublicBuckets"), "the block is relaxed last"
    node.does("apply", save("[buckets.site]\npublic-access-block = {}\n"))
    assert fetch(f"{node.endpoint}/site/a") == 200


def test_a_new_key_comes_after_the_policy_that_restricts_it(lab):
    node = lab.add()
    node.extra_env = {"APP_SECRET": "first-secret"}
    deny = policy(statement("GetObject", "vault/*", effect="Deny", Principal="*"))
    said = node.does("apply", save(KEY + '[buckets.vault]\npolicy = { file = "deny" }\n', deny=deny))
    assert said.index("vault: deny anyone") < said.index("the key app")
