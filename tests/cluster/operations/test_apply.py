"""`hamster apply`, `hamster bucket` and `quickstart --apply`."""

import json
import subprocess

import pytest

from support.cleanup import add_cleanup
from support.clients.access import caller, fetch, new_key, outcome, policy, statement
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
    assert "create the bucket photos" in said and "quota-objects 0 -> 100" in said and "would make" in said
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
        "change the target far: new secret",
        "change the target hook: new secret",
        "change the key app: new secret",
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
    ('[buckets.b12]\nnotification.QueueConfiguration = { Queue = "arn:aws:sqs:::x", Event = "s3:ObjectCreated:*" }', 2, "[targets.x]"),
    ("[buckets.b12]\nencryption = true", 2, "does not encrypt"),
    ("[buckets.locked]\nobject-lock = false", 2, "cannot be turned off"),
    ("[buckets.locked]\nversioning = false", 2, "needs versioning"),
    ("[buckets.locked]\npublic = true", 2, "public access block"),
    ('[keys.app]\naccess-key-id = "app"\nsecret = "hidden-secret"', 3, "does not belong"),
    ('[keys.app]\naccess-key-id = "app"\nsecret = { file = "absent" }', 3, "absent"),
    ('[keys.app]\naccess-key-id = "app"\nsecret = { env = "hidden" }', 3, "unset"),
    ('[keys.app]\nread = ["*"]', 1, "both access-key-id and secret"),
    (KEY.replace("keys.app", "keys.root"), 1, "not a valid key name"),
    (KEY + KEY.replace("keys.app", "keys.twin"), 6, "has this id"),
    (KEY + 'expires = "90d"', 5, "give a date"),
    ('[targets.hook]\nwebhook = "ftp://hidden"', 1, "http or https"),
]  # fmt: skip


def test_a_bad_file_gets_its_line_and_changes_nothing(lab):
    node = lab.add(extra_env={"APP_SECRET": "hidden-secret"})
    node.does("bucket", "create", "locked", "--object-lock")
    node.boto3().put_public_access_block(Bucket="locked", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    before = node.does("apply", "--export")
    for text, line, reason in BAD_FILES:
        said = node.refuses("apply", save(f"[buckets.a-good-one]\n{text}\n"))
        assert f"hamster.toml:{line + 1}: " in said and reason in said and "hidden" not in said, (text, said)
    assert "declares none" in node.refuses("apply", "--prune", save(""))
    assert node.does("apply", "--export") == before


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
    code, said = remote(admin, "apply", path, "--prune")
    assert code == 1 and "its own credentials" in said and len(node.report("key", "list")["keys"]) == 3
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
        BUCKET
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


def test_a_restart_does_not_bring_back_revoked_or_rotated_credentials(lab):
    path = save(KEY + f"[buckets.{BUCKET}]\n")
    node = quickstart(lab, path)
    node.start()
    for action, warning in (("rotate", "keeps the credentials of its rotation"), ("revoke", "stays revoked")):
        node.does("key", action, "app")
        node.restart()
        assert lists(node, "first-secret") == "InvalidAccessKeyId" and warning in node.log()
    # The secret may have been in use already, through `hamster apply`.
    node.extra_env["APP_SECRET"] = "second-secret"
    node.restart()
    assert lists(node, "second-secret") == "InvalidAccessKeyId"
    node.does("apply", path)
    node.extra_env["APP_SECRET"] = "third-secret"
    node.restart()
    assert lists(node, "third-secret") == "ok"

    node.does("key", "revoke", "app")
    node.kill()
    node.does("recover", "--force")
    (node.data_dir / "applied-keys").unlink()
    node.start()
    assert lists(node, "third-secret") == "InvalidAccessKeyId"


def test_a_restart_knows_the_credentials_of_a_manual_run(lab):
    """Regression: only a start recorded them, so the next one created the revoked key."""
    path = save(f"[buckets.{BUCKET}]\n")
    node = quickstart(lab, path)
    node.start()
    path.write_text(KEY)
    node.does("apply", path)
    node.extra_env["APP_SECRET"] = "second-secret"
    node.does("apply", path)
    node.extra_env["APP_SECRET"] = "first-secret"
    node.restart()
    assert lists(node, "second-secret") == "ok" and "keeps its secret" in node.log()

    path.write_text(KEY.replace("keys.app", "keys.late").replace('"app"', '"late"'))
    node.does("apply", path)
    node.does("key", "revoke", "late")
    node.restart()
    assert [key["name"] for key in node.report("key", "list")["keys"]] == ["app"]

    path.write_text(KEY)
    node.kill()
    node.does("recover", "--force")
    (node.data_dir / "applied-keys").unlink()
    node.extra_env["APP_SECRET"] = "third-secret"
    node.start()
    assert lists(node, "third-secret") == "ok"


def test_a_new_secret_is_not_dropped_with_a_file_that_conflicts(lab):
    node = quickstart(lab, save(KEY + "[buckets.site]\npublic = true\n"))
    node.start()
    node.boto3().put_bucket_policy(Bucket="site", Policy=policy(statement("GetObject", "site/a/*", Principal="*")))
    node.kill()
    node.extra_env["APP_SECRET"] = "second-secret"
    assert "hamster.toml:6: " in node.refusal()


def test_what_a_file_leaves_unchanged_is_reported(lab):
    node = lab.add()
    s3 = node.boto3()
    s3.create_bucket(Bucket="site", ObjectOwnership="ObjectWriter", ACL="public-read")
    private = save("[buckets.site]\npublic = false\n")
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


def test_a_conflict_with_an_unchanged_file_does_not_prevent_a_start(lab):
    path = save("[buckets.site]\npublic = true\n")
    node = quickstart(lab, path)
    node.start()
    node.boto3().put_bucket_policy(Bucket="site", Policy=policy(statement("GetObject", "site/a/*", Principal="*")))
    node.restart()
    assert "cannot be applied again" in node.log()
    node.kill()
    path.write_text("[buckets.site]\npublic = true\nversioning = true\n")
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
    assert said.index("RestrictPublicBuckets") < said.index("policy"), "the bucket is never open"
    s3.put_object(Bucket="site", Key="a")
    assert s3.get_public_access_block(Bucket="site")["PublicAccessBlockConfiguration"] == block
    assert fetch(f"{node.endpoint}/site/a") == 403
    assert commits_nothing(node, lambda: node.does("apply", path))
    assert "nothing differs" in node.does("apply", save("[buckets.site]\npublic-access-block.IgnorePublicAcls = true"))
    said = node.does("apply", save('[buckets.site]\npublic-access-block = {}\npolicy = ""\n'), "--dry-run")
    assert said.index("site: policy") < said.index("public-access-block"), "the block is relaxed last"
    node.does("apply", save("[buckets.site]\npublic-access-block = {}\n"))
    assert fetch(f"{node.endpoint}/site/a") == 200


def test_a_new_key_comes_after_the_policy_that_restricts_it(lab):
    node = lab.add()
    node.extra_env = {"APP_SECRET": "first-secret"}
    deny = policy(statement("GetObject", "vault/*", effect="Deny", Principal="*"))
    said = node.does("apply", save(KEY + '[buckets.vault]\npolicy = { file = "deny" }\n', deny=deny))
    assert said.index("vault: policy") < said.index("the key app")
