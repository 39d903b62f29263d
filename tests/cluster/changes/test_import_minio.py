"""What is special about a move from a real MinIO: its users and their rights, and the ways in which it departs from
AWS."""

import base64
import collections
import concurrent.futures
import datetime
import hashlib
import io
import json
import os
import random
import subprocess

import boto3
import botocore
import pytest
import urllib3
from botocore.config import Config
from botocore.exceptions import ClientError

from support.clients.access import caller, fetch, outcome, policy, statement
from support.clients.wire import RawClient
from support.nodes.lab import BUCKET, MIB, until
from support.services.minio import mc, needs_mc, run_import, start_import, start_minio

SECRET = "a secret with spaces "
BUCKETS = ("box", "box2", "public")
FOLDERS = ("docs", "user1")
ACTIONS = [
    "*",
    "*",
    "Get*",
    "List*",
    "Put*",
    "GetObject",
    "GetObjectVersion",
    "PutObject",
    "DeleteObject",
    "DeleteObjectVersion",
    "ListBucket",
    "ListBucketVersions",
    "GetObjectTagging",
    "PutObjectTagging",
    "GetBucketPolicy",
    "GetBucketLocation",
    "ListAllMyBuckets",
    "GetObjectAttributes",
    "ListBucketMultipartUploads",
]
PATHS = [
    "*",
    "*",
    "box",
    "box/*",
    "box/*",
    "box*",
    "b?x/*",
    "box2/*",
    "box/docs/*",
    "*/docs/*",
    "box/docs/file",
    "box/${aws:username}/*",
    "*2",
    "box2/${ldap:username}/*",
]
CONDITIONS = [
    {"Bool": {"aws:SecureTransport": "false"}},
    {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"StringEquals": {"aws:username": "user1"}},
    {"StringNotLike": {"aws:username": "user1*"}},
    {"StringLike": {"aws:UserAgent": "Boto3*"}},
    {"DateGreaterThan": {"aws:CurrentTime": "2020-01-01T00:00:00Z"}},
]
# The requests that the lines "For all keys" of the import say may be refused.
GENERAL_DIFFERENCES = ("put with tags", "get missing", "put acl", "get attributes of a version")


@pytest.fixture
def minio():
    server = start_minio(MINIO_SCANNER_SPEED="fastest")
    yield server
    server.kill()


def random_statement(draw, effect):
    made = statement(
        " ".join(draw.sample(ACTIONS, draw.randint(1, 3))), *draw.sample(PATHS, draw.randint(1, 2)), effect=effect
    )
    if draw.random() < 0.1:
        made["NotResource"] = made.pop("Resource")
    if draw.random() < 0.2:
        made["Condition"] = draw.choice(CONDITIONS)
    return made


def random_policy(draw):
    statements = [random_statement(draw, "Allow") for _ in range(draw.randint(1, 3))]
    statements += [random_statement(draw, "Deny") for _ in range(draw.randint(0, 2))]
    if draw.random() < 0.3:
        condition = {draw.choice(["StringLike", "StringNotLike"]): {"s3:prefix": ["docs/*", "${aws:username}/*"]}}
        statements.append(statement("ListBucket", "box", effect=draw.choice(["Allow", "Deny"]), Condition=condition))
    return policy(*statements)


def create_accounts(minio, folder, draw):
    """Creates users, groups and service accounts with random policies. Returns the access key ids."""

    def admin(*words):
        mc(minio, folder, "admin", *words)

    def add_user(name, *policies):
        admin("user", "add", "store", name, SECRET)
        if policies:
            admin("policy", "attach", "store", *policies, "--user", name)
        ids.append(name)

    def add_service_account(name, parent, *flags):
        admin("user", "svcacct", "add", "store", parent, "--access-key", name, "--secret-key", SECRET, *flags)
        ids.append(name)

    ids = []
    names = [f"policy{number}" for number in range(24)]
    for name in names:
        (folder / name).write_text(random_policy(draw))
        admin("policy", "create", "store", name, name)
    for number, name in enumerate(names[:16]):
        add_user(f"user{number}", *{name, draw.choice(names[number : number + 2])})
        add_service_account(f"robot{number}", f"user{number}", *["--policy", draw.choice(names)] * (number % 4 > 0))
    for name in ("readonly", "writeonly", "readwrite", "consoleAdmin", "diagnostics"):
        add_user(f"{name}@example.com", name)
    add_user("no-policy")
    for name in ("disabled", "in-disabled-group", "root"):
        add_user(name, "readwrite")
    add_service_account("of-disabled", "disabled")
    add_service_account("switched-off", "readwrite@example.com")
    add_service_account("of-root", minio.access_key)
    add_service_account("of-root-limited", minio.access_key, "--policy", names[-1])
    admin("group", "add", "store", "staff", "user2", "user3", "no-policy")
    admin("policy", "attach", "store", names[-2], "--group", "staff")
    admin("group", "add", "store", "former", "in-disabled-group")
    admin("group", "disable", "store", "former")
    admin("user", "disable", "store", "disabled")
    admin("user", "svcacct", "disable", "store", "switched-off")
    return ids


def requests():
    """Yields the name, the method and the arguments of requests. None changes the answer to another."""
    tags = {"TagSet": [{"Key": "a", "Value": "b"}]}
    for bucket in BUCKETS:
        for method in (
            "head_bucket",
            "list_objects_v2",
            "list_object_versions",
            "list_multipart_uploads",
            "get_bucket_location",
            "get_bucket_policy",
            "get_bucket_acl",
            "get_bucket_versioning",
            "get_bucket_tagging",
            "delete_bucket",
        ):
            yield method, method, {"Bucket": bucket}
        yield "tag bucket", "put_bucket_tagging", {"Bucket": bucket, "Tagging": tags}
        for folder in FOLDERS:
            file, scratch = ({"Bucket": bucket, "Key": f"{folder}/{name}"} for name in ("file", "scratch"))
            yield "list folder", "list_objects_v2", {"Bucket": bucket, "Prefix": f"{folder}/"}
            for version in ({}, {"VersionId": "null"}):
                yield "get", "get_object", {**file, **version}
                yield "get tags", "get_object_tagging", {**file, **version}
                yield (
                    "get attributes" + " of a version" * bool(version),
                    "get_object_attributes",
                    {**file, **version, "ObjectAttributes": ["ETag"]},
                )
                yield "delete", "delete_object", {**scratch, **version}
            yield "get missing", "get_object", {"Bucket": bucket, "Key": f"{folder}/missing"}
            yield "get acl", "get_object_acl", file
            yield "put acl", "put_object_acl", {**file, "ACL": "private"}
            yield "put tags", "put_object_tagging", {**file, "Tagging": tags}
            yield "put", "put_object", scratch
            yield "put with tags", "put_object", {**scratch, "Tagging": "a=b"}
            yield "copy", "copy_object", {**scratch, "CopySource": "box/docs/plain"}


def client(server, access_key, attempts=1):
    if access_key:
        return caller(server, access_key, SECRET).boto3(retries={"total_max_attempts": attempts})
    return boto3.client(
        "s3", endpoint_url=server.endpoint, region_name="us-east-1", config=Config(signature_version=botocore.UNSIGNED)
    )


def denies_acls(key):
    """Whether a key has a Deny of reading ACLs. MinIO decides those requests by another action."""
    statements = json.loads(key["policy"])["Statement"] if key["policy"] else []
    return any(it["Effect"] == "Deny" and "s3:GetObjectAcl" in it["Action"] for it in statements)


def is_allowed(s3, method, arguments):
    try:
        getattr(s3, method)(**arguments)
        return True
    except ClientError as error:
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert status in (403, 404, 409), (method, arguments, error)
        return status != 403


@needs_mc
def test_a_matrix_of_accounts_and_requests_gets_the_same_answers_or_the_difference_is_reported(minio, lab, tmp_path):
    seed = int(os.environ.get("HAMSTER_TEST_SEED", "1"))
    s3 = minio.boto3()
    for bucket in BUCKETS:
        s3.create_bucket(Bucket=bucket)
        for folder in FOLDERS:
            s3.put_object(Bucket=bucket, Key=f"{folder}/file", Body=b"x")
    s3.put_object(Bucket="box", Key="docs/plain", Body=b"x")
    everyone = {"Principal": {"AWS": ["*"]}}
    s3.put_bucket_policy(
        Bucket="public",
        Policy=policy(
            statement("GetObject PutObject", "public/*", **everyone),
            statement("ListBucket", "public", **everyone),
            statement("GetObject", "public/user1/*", effect="Deny", **everyone),
        ),
    )
    ids = create_accounts(minio, tmp_path, random.Random(seed))
    mc(minio, tmp_path, "admin", "cluster", "iam", "export", "store")
    lab.cluster(3)
    node = lab.follower()
    assert [it["reason"] for it in run_import(minio, node)[1] if "CORS" not in it["reason"]] == []
    report = node.report("key", "import-minio", tmp_path / "store-iam-info.zip", "--root-user", minio.access_key)
    notes = {account["access_key_id"]: account["notes"] for account in report["accounts"]}
    assert sorted(notes) == sorted(ids)
    # A remark about a proxy or about admin actions explains no refusal.
    excused = {name for name in ids if any("cannot be" in note or "now prevents" in note for note in notes[name])}
    assert len(excused) < len(ids) / 2, notes
    with_deny_of_acls = {key["access_key_id"] for key in node.report("key", "list")["keys"] if denies_acls(key)}

    def answers(s3):
        return [is_allowed(s3, method, arguments) for _, method, arguments in requests()]

    print(f"MinIO is at {minio.endpoint}, and Hamster at {node.endpoint}")
    verdicts, wrong = collections.Counter(), []
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        for access_key in [None, *ids]:
            # MinIO sometimes closes a connection after a response without saying so.
            clients = [client(minio, access_key, attempts=3), client(node, access_key)]
            theirs, ours = pool.map(answers, clients)
            for (name, _, arguments), at_minio, at_hamster in zip(requests(), theirs, ours):
                verdicts[at_minio, at_hamster] += 1
                may_be_stricter = access_key in excused or name in GENERAL_DIFFERENCES
                may_be_stricter |= name == "get acl" and access_key in with_deny_of_acls
                # A caller who may list a folder learns nothing from the 404.
                if name == "list folder":
                    may_list = at_minio
                may_be_laxer = name == "get missing" and may_list
                if at_minio != at_hamster and not (may_be_laxer if at_hamster else may_be_stricter):
                    wrong.append(f"{access_key} {name} {arguments}: MinIO {at_minio}, Hamster {at_hamster}")
    print(f"seed {seed}, by (MinIO allows, Hamster allows): {dict(verdicts)}")
    assert not wrong, "\n".join(wrong[:40])
    assert min(verdicts[True, True], verdicts[False, False]) > 1000


@needs_mc
def test_keys_keep_their_state_and_a_second_run_changes_only_what_it_is_told_to(minio, lab, tmp_path):
    def admin(words):
        mc(minio, tmp_path, "admin", *words.split())

    def import_keys(*flags):
        (tmp_path / "store-iam-info.zip").unlink(missing_ok=True)
        admin("cluster iam export store")
        code, said = node.run_command("key", "import-minio", tmp_path / "store-iam-info.zip", *flags)
        assert "ann-secret" not in said
        return code, said

    node = lab.add()
    expiry = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=3)).strftime("%Y-%m-%dT%H:%M:%S")
    admin("user add store ann ann-secret")
    admin("policy attach store readwrite --user ann")
    admin(f"user svcacct add store ann --access-key robot --secret-key robot-secret --expiry {expiry}Z")
    admin("user disable store ann")
    assert import_keys("--dry-run")[0] == 0 and "ann" not in node.does("key", "list")
    assert "2 created" in import_keys()[1]
    robot = node.report("key", "show", "ann+robot")
    assert (robot["state"], robot["expires"][:19]) == ("disabled", expiry)
    ann = caller(node, "ann", "ann-secret").boto3()
    assert outcome(ann.put_object, Bucket=BUCKET, Key="k") == "InvalidAccessKeyId"
    assert "2 existing" in import_keys()[1]

    admin("user enable store ann")
    admin(f"user svcacct add store {minio.access_key} --access-key of-root --secret-key root-secret")
    admin("user add store ann:colon other-secret")
    code, said = import_keys()
    assert code == 1 and "--replace" in said and "--root-user" in said and "4 failed" in said
    assert outcome(ann.put_object, Bucket=BUCKET, Key="k") == "InvalidAccessKeyId"
    assert "2 replaced" in import_keys("--replace")[1]
    assert outcome(ann.put_object, Bucket=BUCKET, Key="k") == "ok"
    # Regression: --replace brought back a secret that had been replaced.
    node.does("key", "revoke", "ann")
    (tmp_path / "fresh").write_text("fresh-secret")
    node.does("key", "import", "ann", "--access-key-id", "ann", "--secret-file", tmp_path / "fresh")
    assert "stay revoked" in import_keys("--replace")[1]
    assert outcome(ann.put_object, Bucket=BUCKET, Key="k") != "ok"
    assert "2 replaced" in import_keys("--replace", "--revive")[1]
    # Regression: a key that could not be replaced kept its earlier rights.
    (tmp_path / "long").write_text(policy(statement("*", *(f"bucket{number}/*" for number in range(450)))))
    admin("policy detach store readwrite --user ann")
    admin("policy create store long long")
    admin("policy attach store long --user ann")
    assert "the key ann is disabled" in import_keys("--replace")[1]
    assert outcome(ann.put_object, Bucket=BUCKET, Key="k") == "InvalidAccessKeyId"

    admin("user add store adm adm-secret")
    admin("policy attach store consoleAdmin --user adm")
    admin("user rm store ann")
    assert "ann, ann+robot" in import_keys()[1]
    # Regression: the command revoked the key that ran it, and could not create it again.
    adm = caller(node, "adm", "adm-secret")
    assert "this command is using it" in adm.refuses(
        "key",
        "import-minio",
        tmp_path / "store-iam-info.zip",
        "--replace",
        "--endpoint",
        f"http://{node.host}:{node.admin_port}",
    )
    assert outcome(adm.boto3().list_buckets) == "ok"
    assert "iam export" in node.refuses("key", "import-minio", __file__)


@needs_mc
def test_mc_admin_is_told_the_command_of_hamster(lab, tmp_path):
    node = lab.add()
    for words, advice in [
        ("info store", "hamster status"),
        ("kms key status store", "hamster encrypt"),
        ("user add store ann ann-secret", "hamster key create"),
        ("policy attach store readwrite --user ann", "hamster key update"),
    ]:
        assert advice in mc(node, tmp_path, "admin", *words.split(), check=False)


def test_an_import_from_minio_mentions_the_compatibility_setting_once(minio, lab):
    for bucket in ("first", "second"):
        minio.boto3().create_bucket(Bucket=bucket)
    process = start_import(minio, lab.add(), stderr=subprocess.PIPE)
    assert process.communicate(timeout=400)[1].count("`hamster tune --minio-compat on`") == 1


def test_hidden_objects_are_reported_and_their_copies_are_kept(minio, lab):
    target, s3 = lab.add(), minio.boto3()
    target.does("tune", "--default-cors", "*")
    s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="p/child", Body=b"child")
    assert run_import(minio, target)[1] == []
    s3.put_object(Bucket=BUCKET, Key="p", Body=b"parent")
    s3.put_object(Bucket=BUCKET, Key="p/folder/k", Body=b"later")
    assert ("p/child", "differs") in [
        (it["key"], it["severity"]) for it in run_import(minio, target, "--delete", "--yes")[1]
    ]
    until(lambda: any("counts 3 objects, but lists 1" in it["reason"] for it in run_import(minio, target)[1]), 150)
    run_import(minio, target, "--prefix", "p/folder/")
    target.check({"p": b"parent", "p/child": b"child", "p/folder/k": b"later"})


def test_a_policy_that_no_longer_grants_anything_stops_the_import_until_it_is_removed(minio, lab):
    target, s3 = lab.add(), minio.boto3()
    s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="k")
    for action, path, status in [("GetObject", f"{BUCKET}/*", 200), ("ListenBucketNotification", BUCKET, 403)]:
        s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement(action, path, Principal={"AWS": ["*"]})))
        if status == 403:
            assert "remove those Allows" in run_import(minio, target, code=1)[1][0]["reason"]
            target.s3().delete_bucket_policy(Bucket=BUCKET)
        run_import(minio, target)
        assert fetch(f"{target.endpoint}/{BUCKET}/k") == status


@needs_mc
@pytest.mark.parametrize("is_canned", [True, False])
def test_mc_anonymous_never_opens_more_of_an_imported_bucket(minio, lab, tmp_path, is_canned):
    """Regression: `set none` did not recognise the translated statements, and removed only their limit to a prefix."""
    target, s3 = lab.add(), minio.boto3()
    s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="pub/a")
    mc(minio, tmp_path, "anonymous", "set", "download", f"store/{BUCKET}/pub")
    if not is_canned:
        statements = json.loads(s3.get_bucket_policy(Bucket=BUCKET)["Policy"])["Statement"]
        statements.append(
            statement(
                "GetObjectAttributes GetObjectVersionAttributes GetObjectVersion",
                f"{BUCKET}/*2",
                f"{BUCKET}/pub*",
                Principal={"AWS": ["*"]},
            )
        )
        s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(*statements))
    run_import(minio, target)

    def statuses():
        return [fetch(f"{target.endpoint}/{BUCKET}{rest}") for rest in ("", "?prefix=pub", "/pub/a")]

    assert statuses() == [403, 200, 200]
    said = mc(target, tmp_path, "anonymous", "set", "none", f"store/{BUCKET}/pub", check=False)
    assert statuses() == ([403, 403, 403] if is_canned else [403, 200, 200]), said


@needs_mc
def test_a_quota_is_reported_and_a_swapped_target_is_not_written_to(minio, lab, tmp_path):
    node = lab.add()
    assert "must be a Hamster cluster" in run_import(node, minio, code=1)[1][0]["reason"]
    assert minio.boto3().list_buckets()["Buckets"] == []
    minio.boto3().create_bucket(Bucket=BUCKET)
    mc(minio, tmp_path, "quota", "set", f"store/{BUCKET}", "--size", "1GiB")
    until(lambda: any(f"--bytes {1 << 30}" in it["reason"] for it in run_import(minio, node)[1]))


@needs_mc
def test_an_unchanged_public_policy_is_never_withdrawn(minio, lab, tmp_path):
    """Regression: MinIO writes the actions in another order each time, which counted as a change."""
    node = lab.add()
    minio.boto3().create_bucket(Bucket=BUCKET)
    mc(minio, tmp_path, "anonymous", "set", "public", f"store/{BUCKET}")
    assert [run_import(minio, node)[0]["deleted"] for _ in range(6)] == [0] * 6


def test_etags_that_are_no_digests_are_reported_once(lab):
    minio, target = start_minio("--no-compat"), lab.add()
    s3 = minio.boto3(request_checksum_calculation="when_required")
    s3.create_bucket(Bucket=BUCKET)
    objects = {f"k{size}": os.urandom(size) for size in (0, 1, 300_000, 20 * MIB)}
    for key, body in objects.items():
        s3.upload_fileobj(io.BytesIO(body), BUCKET, key)
    target.does("tune", "--default-cors", "*")
    _, findings = run_import(minio, target)
    assert {it["key"] for it in findings if "is not a digest" in it["reason"]} == set(objects)
    target.check(objects)
    totals, findings = run_import(minio, target)
    assert (totals["unchanged"], findings) == (4, [])
    minio.kill()


def test_an_object_that_was_replaced_with_the_same_time_and_size_is_copied_again(minio, lab):
    target, s3 = lab.add(), minio.boto3()
    s3.create_bucket(Bucket=BUCKET)
    s3.meta.events.register(
        "before-sign.s3",
        lambda request, **_: request.headers.add_header("x-minio-source-mtime", "2024-01-01T00:00:00.123Z"),
    )
    for body in (b"old", b"new"):
        s3.put_object(Bucket=BUCKET, Key="k", Body=body)
        run_import(minio, target)
        target.check({"k": body})


@needs_mc
def test_the_rights_of_users_follow_a_renamed_bucket(minio, lab, tmp_path):
    node = lab.add()
    minio.boto3().create_bucket(Bucket="secret")
    (tmp_path / "policy").write_text(policy(statement("*", "*"), statement("*", "secret/*", effect="Deny")))
    for words in (
        "user add store ann ann-secret",
        "policy create store own policy",
        "policy attach store own --user ann",
        "cluster iam export store",
    ):
        mc(minio, tmp_path, "admin", *words.split())
    assert "--rename secret=vault" in run_import(minio, node, "secret", "--to-bucket", "vault")[1][0]["reason"]
    node.does("key", "import-minio", tmp_path / "store-iam-info.zip", "--rename", "secret=vault")
    ann = caller(node, "ann", "ann-secret").boto3()
    assert [outcome(ann.list_objects_v2, Bucket=bucket) for bucket in ("vault", BUCKET)] == ["AccessDenied", "ok"]


def test_known_lifecycle_rules_are_kept_and_implicit_cors_is_reported(minio, lab):
    target, s3 = lab.add(), minio.boto3()
    s3.create_bucket(Bucket=BUCKET)
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    rules = {
        "plain": "<Filter><Prefix>tmp/</Prefix></Filter><Expiration><Days>9</Days></Expiration>",
        "all": "<Filter></Filter><Expiration><Days>90</Days><ExpiredObjectAllVersions>true</ExpiredObjectAllVersions></Expiration>",
        "markers": "<Filter></Filter><DelMarkerExpiration><Days>1</Days></DelMarkerExpiration>",
    }
    xml = "".join(f"<Rule><ID>{name}</ID><Status>Enabled</Status>{rest}</Rule>" for name, rest in rules.items())
    body = f"<LifecycleConfiguration>{xml}</LifecycleConfiguration>".encode()
    headers = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
    raw = RawClient(minio)
    signed = raw.signer.headers("PUT", raw.host, f"/{BUCKET}", [("lifecycle", "")], headers)
    assert urllib3.request("PUT", f"{minio.endpoint}/{BUCKET}?lifecycle=", headers=signed, body=body).status == 200
    reasons = [it["reason"] for it in run_import(minio, target)[1]]
    assert len(reasons) == 3, reasons
    for reason, words in zip(
        reasons, ['"all" was carried over without', '"markers" was not carried over', "--default-cors"]
    ):
        assert words in reason
    kept = target.s3().get_bucket_lifecycle_configuration(Bucket=BUCKET)["Rules"]
    assert [(rule["ID"], rule["Expiration"]) for rule in kept] == [("plain", {"Days": 9}), ("all", {"Days": 90})]
    target.does("tune", "--default-cors", "*")
    assert len(run_import(minio, target)[1]) == 2
