"""A bucket with a window can be read as it was at any second, and restored to it."""

import json
import os
import shutil
import subprocess
import time

import pytest
from botocore.exceptions import ClientError

from support.clients.access import fetch, new_key, outcome, policy, statement
from support.clients.admin import call, remote
from support.clients.history import moment, stamp, view_of, wait_for_rewind
from support.faults.metadata import PURGE_SECONDS
from support.nodes.lab import BUCKET, KIB, MIB, start_together, until
from support.nodes.server import clean_env
from support.tools import require

SSE_C = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}


def contents(s3, bucket):
    """Returns the bytes, the ETag, the metadata and the tags of each object."""
    found = {}
    for page in s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, PaginationConfig={"PageSize": 3}):
        assert page["Name"] == bucket
        for entry in page.get("Contents", []):
            name = {"Bucket": bucket, "Key": entry["Key"]}
            got = s3.get_object(**name, **(SSE_C if entry["Key"].startswith("sse-c") else {}))
            assert got["ETag"] == entry["ETag"]
            tags = s3.get_object_tagging(**name)["TagSet"]
            found[entry["Key"]] = (got["Body"].read(), got["ETag"], got["Metadata"], tags)
    return found


def upload(s3, key, **settings):
    name = {"Bucket": BUCKET, "Key": key, **settings}
    name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**name, PartNumber=number, Body=os.urandom(size))["ETag"]}
        for number, size in ((2, 5 * MIB), (7, KIB))
    ]
    s3.complete_multipart_upload(**name, MultipartUpload={"Parts": parts})


def wipe(s3):
    listing = s3.list_object_versions(Bucket=BUCKET)
    for entry in listing.get("Versions", []) + listing.get("DeleteMarkers", []):
        s3.delete_object(Bucket=BUCKET, Key=entry["Key"], VersionId=entry["VersionId"])


def error_of(request, **arguments):
    with pytest.raises(ClientError) as raised:
        request(**arguments)
    return raised.value.response["Error"]


@pytest.mark.ci
@pytest.mark.parametrize("versioning", [None, "Enabled"])
def test_a_view_and_a_rewind_undo_every_kind_of_change(lab, versioning):
    lab.cluster(3, serve_args=["--sse-c-without-tls"])
    node = lab.follower()
    s3 = node.s3(6)
    if versioning:
        s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": versioning})
    # These are older than the window.
    node.fill("dir/small", 4, KIB)
    node.does("history", BUCKET, "--window", "1h")
    node.fill("large", 1, MIB)
    s3.put_object(Bucket=BUCKET, Key="empty", Metadata={"a": "1"}, Tagging="t=1")
    s3.put_object(Bucket=BUCKET, Key="sse-c", Body=b"secret", **SSE_C)
    upload(s3, "parts")
    upload(s3, "sse-c-parts", **SSE_C)
    before = contents(s3, BUCKET)
    second = moment()

    s3.put_object(Bucket=BUCKET, Key="dir/small0", Body=b"other")
    s3.put_object_tagging(Bucket=BUCKET, Key="dir/small1", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    copy = {"Bucket": BUCKET, "Key": "empty", "CopySource": f"{BUCKET}/empty"}
    s3.copy_object(**copy, MetadataDirective="REPLACE", Metadata={"a": "2"})
    for key in ("dir/small2", "large0", "parts", "sse-c", "sse-c-parts"):
        s3.delete_object(Bucket=BUCKET, Key=key)
    s3.put_object(Bucket=BUCKET, Key="new/k", Body=b"new")
    after = contents(s3, BUCKET)
    view = view_of(second)
    assert contents(s3, view) == before
    folders = s3.list_objects(Bucket=view, Delimiter="/")["CommonPrefixes"]
    assert folders == [{"Prefix": "dir/"}] and "Status" not in s3.get_bucket_versioning(Bucket=view)
    assert "VersionId" not in s3.head_object(Bucket=view, Key="parts")

    said = node.refuses("rewind", BUCKET, "--to", stamp(second))
    assert all(line in said for line in ("5 objects would return", "3 objects would change", "1 object would be del"))
    assert contents(s3, BUCKET) == after
    untouched = s3.head_object(Bucket=BUCKET, Key="dir/small3")["LastModified"]
    rewind = node.report("rewind", BUCKET, "--to", stamp(second), "--yes")
    assert (rewind["restored"], rewind["deleted"], rewind["failed"]) == (8, 1, 0)
    assert contents(s3, BUCKET) == before and "Uploads" not in s3.list_multipart_uploads(Bucket=BUCKET)
    assert s3.head_object(Bucket=BUCKET, Key="dir/small3")["LastModified"] == untouched
    assert "no object differs" in node.does("rewind", BUCKET, "--to", view.split("--at-")[1])

    node.does("rewind", BUCKET, "--to", stamp(rewind["started_s"]), "--prefix", "dir/", "--yes")
    assert contents(s3, BUCKET) == {
        key: value
        for state, inside in ((after, True), (before, False))
        for key, value in state.items()
        if key.startswith("dir/") == inside
    }
    wipe(node.boto3())
    assert contents(s3, view) == before
    s3.copy_object(Bucket=BUCKET, Key="back", CopySource=f"{view}/large0")
    node.check({"back": before["large0"][0]})


@pytest.mark.ci
def test_a_view_is_read_only_and_says_why_it_has_no_such_time(lab):
    node = lab.add()
    s3 = node.s3()
    now = int(time.time())
    assert "keeps no history" in error_of(s3.list_objects_v2, Bucket=view_of(now))["Message"]
    assert outcome(s3.list_objects_v2, Bucket=view_of(now, "absent")) == "NoSuchBucket"
    oldest = node.report("history", BUCKET, "--window", "1h")["from_s"]
    for second in (oldest - 1, now + 600):
        assert f"window is from {stamp(oldest)} to" in error_of(s3.list_objects_v2, Bucket=view_of(second))["Message"]
        assert f"give a time from {stamp(oldest)} to" in node.refuses("rewind", BUCKET, "--to", stamp(second))
    assert outcome(s3.list_objects_v2, Bucket=f"{BUCKET}--at-20271301t000000z") == "InvalidBucketName"

    node.fill("k", 1, KIB)
    name = {"Bucket": view_of(moment()), "Key": "k0"}
    root = node.boto3()
    for request, arguments in (
        (root.put_object, name),
        (root.delete_object, name),
        (root.create_multipart_upload, name),
        (root.copy_object, {**name, "CopySource": f"{BUCKET}/k0"}),
        (root.delete_objects, {"Bucket": name["Bucket"], "Delete": {"Objects": [{"Key": "k0"}]}}),
        (root.create_bucket, {"Bucket": name["Bucket"]}),
        (root.delete_bucket, {"Bucket": name["Bucket"]}),
    ):
        assert "read-only view" in error_of(request, **arguments)["Message"]
    assert "reserved" in node.refuses("bucket", "create", name["Bucket"])
    assert s3.head_object(Bucket=BUCKET, Key="k0")["ContentLength"] == KIB

    longest = "b" * 63
    node.does("bucket", "create", longest)
    node.does("history", longest, "--window", "1h")
    assert s3.list_objects_v2(Bucket=view_of(moment(), longest))["KeyCount"] == 0


@pytest.mark.ci
def test_a_view_needs_its_own_permission_and_obeys_every_deny(lab):
    node = lab.add()
    root = node.boto3()
    node.does("history", BUCKET, "--window", "1h")
    root.put_object(Bucket=BUCKET, Key="open", Body=b"1")
    root.put_object(Bucket=BUCKET, Key="private/k", Body=b"2")
    root.put_object(Bucket=BUCKET, Key="tagged", Body=b"3", Tagging="secret=yes")
    view = view_of(moment())
    wipe(root)
    is_secret = {"StringEquals": {"s3:ExistingObjectTag/secret": "yes"}}
    rules = policy(
        statement("GetObject", f"{BUCKET}/*", Principal="*"),
        statement("GetObject", f"{BUCKET}/private/*", effect="Deny", Principal="*"),
        statement("GetObject", f"{BUCKET}/*", effect="Deny", Principal="*", Condition=is_secret),
    )
    root.put_bucket_policy(Bucket=BUCKET, Policy=rules)

    def reads(caller, key):
        s3 = caller.boto3()
        copied = outcome(s3.copy_object, Bucket=BUCKET, Key="copy", CopySource=f"{view}/{key}")
        assert outcome(s3.get_object, Bucket=view, Key=key) == copied
        return copied

    usual = ["--read", BUCKET, "--write", BUCKET]
    assert reads(new_key(node, *usual, statement("Get* List*", "*")), "open") == "AccessDenied"
    historian = new_key(node, *usual, statement("ReadBucketHistory", BUCKET))
    assert [reads(historian, key) for key in ("open", "private/k", "tagged")] == ["ok", "AccessDenied", "AccessDenied"]
    assert outcome(new_key(node, statement("ReadBucketHistory", BUCKET)).boto3().list_objects, Bucket=view) != "ok"

    root.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("*", BUCKET, f"{BUCKET}/*", Principal="*")))
    assert [fetch(f"{node.endpoint}/{view}{path}") for path in ("", "/open", "/absent", "?policy")] == [403] * 4
    assert outcome(root.get_bucket_policy, Bucket=view) == "NoSuchBucketPolicy"


@pytest.mark.ci
def test_only_an_operator_on_a_node_can_destroy_history(lab, tmp_path):
    node = lab.add()
    root = node.boto3()
    path = tmp_path / "hamster.toml"
    path.write_text(f'[buckets.{BUCKET}]\nhistory = "7d"\nhistory-limit = "1GiB"\n')
    node.does("apply", path)
    assert 'history = "7d"\nhistory-limit = "1GiB"' in node.does("bucket", "show", BUCKET)
    objects = node.fill("k", 2, MIB)
    view = view_of(moment())
    wipe(root)

    assert "has a history" in error_of(root.delete_bucket, Bucket=BUCKET)["Message"]
    assert call(node, "change-history", bucket=BUCKET, window_s=1)[0] >= 400
    assert call(node, "change-history", bucket=BUCKET, window_s=1, confirmed=True)[0] == 403
    assert call(node, "purge-history", bucket=BUCKET, key="k0")[0] == 403
    path.write_text(f'[buckets.{BUCKET}]\nhistory = "off"\n')
    assert "keeps its longer window" in node.does("apply", path)
    assert "--yes" in node.refuses("history", BUCKET, "--window", "1s")
    assert root.get_object(Bucket=view, Key="k0")["Body"].read() == objects["k0"]
    node.shows(lambda status: (status["data"]["history"] or {}).get("bytes", 0) > 2 * MIB)
    assert "2.0 MiB in 1 bucket" in node.screen() and BUCKET in node.does("history")
    assert node.metric("hamster_history_bytes") > 2 * MIB

    assert "nothing was erased" in node.refuses("history", BUCKET, "--purge", "k", "--yes")
    node.does("history", BUCKET, "--purge", "k0", "--yes")
    assert list(contents(root, view)) == ["k1"]
    node.wait_for_metric("hamster_index_entries", 2)
    node.does("history", BUCKET, "--window", "off", "--yes")
    until(lambda: outcome(root.delete_bucket, Bucket=BUCKET) == "ok")
    node.wait_for_metric("hamster_index_entries", 0)
    root.create_bucket(Bucket=BUCKET)
    assert "keeps no history" in error_of(root.list_objects, Bucket=view)["Message"]


def test_a_purged_version_does_not_return_to_the_history_when_it_is_deleted(lab):
    node = lab.add()
    s3 = node.boto3()
    node.does("history", BUCKET, "--window", "1h")
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    version = s3.put_object(Bucket=BUCKET, Key="k", Body=bytes(MIB))["VersionId"]
    moment()
    s3.delete_object(Bucket=BUCKET, Key="k")
    node.does("history", BUCKET, "--purge", "k", "--yes")
    s3.delete_object(Bucket=BUCKET, Key="k", VersionId=version)
    assert node.report("history", BUCKET)["bytes"] < KIB


def test_a_full_history_refuses_changes_until_some_of_it_expires(lab):
    node = lab.add()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "15s", "--limit", "1MiB")
    node.fill("k", 2, MIB)
    view = view_of(moment())
    s3.delete_object(Bucket=BUCKET, Key="k0")
    assert "history has reached its limit" in error_of(s3.delete_object, Bucket=BUCKET, Key="k1")["Message"]
    node.fill("new", 1, KIB)
    until(lambda: "history_full" in node.checks())
    until(lambda: node.report("history", BUCKET)["bytes"] == 0, 60, "the history to expire")
    assert outcome(s3.list_objects, Bucket=view) == "InvalidArgument"
    node.wait_for_metric("hamster_index_entries", 4)
    s3.delete_object(Bucket=BUCKET, Key="k1")


def test_a_rewind_offers_its_undoing_only_within_the_window(lab):
    node = lab.add()
    node.does("history", BUCKET, "--window", "1h")
    second = moment()
    node.fill("k", 1, KIB)
    assert "to undo it" in node.does("rewind", BUCKET, "--to", stamp(second), "--yes")
    node.does("history", BUCKET, "--window", "1s", "--yes")
    until(lambda: "cannot be undone" in node.does("rewind", BUCKET))


def test_a_rewind_keeps_locked_versions_and_does_not_start_beyond_the_quota(lab):
    node = lab.add()
    s3 = node.boto3()
    node.does("bucket", "create", "locked", "--object-lock")
    node.does("history", "locked", "--window", "1h")
    name = {"Bucket": "locked", "Key": "k"}
    s3.put_object(**name, Body=b"good")
    second = moment()
    held = s3.put_object(**name, Body=b"bad", ObjectLockLegalHoldStatus="ON")["VersionId"]

    node.does("quota", "locked", "--objects", "2")
    assert "beyond its quota of 2" in node.refuses("rewind", "locked", "--to", stamp(second), "--yes")
    node.does("quota", "locked", "--objects", "none")
    node.does("rewind", "locked", "--to", stamp(second), "--yes")
    assert s3.get_object(**name)["Body"].read() == b"good"
    assert s3.get_object(**name, VersionId=held)["ObjectLockLegalHoldStatus"] == "ON"


@pytest.mark.ci
def test_a_rewind_spares_what_its_preview_has_not_shown(lab):
    node = lab.add()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    second = moment()
    node.fill("shown", 2, KIB)
    _, preview = call(node, "preview-rewind", bucket=BUCKET, to_s=second)
    assert [entry["key"] for entry in preview["going"]] == ["shown0", "shown1"]
    for key in ("shown1", "later"):
        s3.put_object(Bucket=BUCKET, Key=key)
    assert call(node, "start-rewind", bucket=BUCKET, to_s=second, since_s=preview["since_s"])[0] == 200
    assert wait_for_rewind(node)["skipped"] == 1
    assert list(contents(s3, BUCKET)) == ["later", "shown1"]


@pytest.mark.ci
@pytest.mark.parametrize("is_versioned", [False, True])
def test_a_rewind_restores_the_acl_of_its_time(lab, is_versioned):
    """Regression: it published an object that was made public and then deleted."""
    node = lab.add()
    s3 = node.boto3()
    node.does("history", BUCKET, "--window", "1h")
    s3.put_bucket_ownership_controls(Bucket=BUCKET, OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
    s3.delete_public_access_block(Bucket=BUCKET)
    if is_versioned:
        s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    acls = {"deleted": "private", "opened": "private", "public": "public-read"}
    for key, acl in acls.items():
        s3.put_object(Bucket=BUCKET, Key=key, ACL=acl)
    second = moment()
    for key in ("deleted", "opened"):
        s3.put_object_acl(Bucket=BUCKET, Key=key, ACL="public-read")
    for key in ("deleted", "public"):
        s3.delete_object(Bucket=BUCKET, Key=key)
    assert len(s3.get_object_acl(Bucket=view_of(second), Key="public")["Grants"]) == 1
    node.does("rewind", BUCKET, "--to", stamp(second), "--yes")
    assert [fetch(f"{node.endpoint}/{BUCKET}/{key}") for key in acls] == [403, 403, 200]
    for version in s3.list_object_versions(Bucket=BUCKET)["Versions"]:
        grants = s3.get_object_acl(Bucket=BUCKET, Key=version["Key"], VersionId=version["VersionId"])["Grants"]
        assert len(grants) == (2 if version["Key"] == "public" else 1)

    node.does("history", BUCKET, "--limit", "1")
    private = {"Bucket": BUCKET, "Key": "public", "ACL": "private"}
    assert [outcome(s3.put_object_acl, **private) for _ in range(2)] == ["ok", "QuotaExceeded"]
    s3.put_public_access_block(Bucket=BUCKET, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    assert "no object differs" in node.does("rewind", BUCKET, "--to", stamp(second), "--yes")


def test_a_rewind_refuses_to_stop_halfway_or_to_destroy_a_version(lab):
    node = lab.add()
    s3 = node.boto3()
    node.does("history", BUCKET, "--window", "1h", "--limit", "200KiB")
    objects = node.fill("docs/", 100, KIB)
    rewind = ["rewind", BUCKET, "--to", stamp(moment()), "--yes"]
    wipe(s3)
    for number in range(100):
        s3.put_object(Bucket=BUCKET, Key=f"encrypted/{number}", Metadata={"note": "n" * 1900})
    code, said = remote(node, *rewind)
    assert code == 1 and "beyond its limit" in said and not node.report("history", BUCKET)["rewind"]
    node.does("history", BUCKET, "--limit", "none")
    # The result fits, but only after the deletions.
    node.does("quota", BUCKET, "--objects", "110")
    assert "100 restored" in node.does(*rewind)
    node.check(objects)
    for status in ("Enabled", "Suspended"):
        s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": status})
    assert "versioning is suspended" in node.refuses(*rewind)


def test_a_rewind_outlives_its_leader_and_spares_later_writes(lab):
    lab.cluster(3)
    leader = lab.leader()
    node = lab.follower()
    node.does("history", BUCKET, "--window", "1h")
    objects = node.fill("k", 600, 20 * KIB)
    second = moment()
    wipe(node.s3(6))
    flags = ["rewind", BUCKET, "--to", stamp(second), "--yes", "--detach"]
    node.does(*flags)
    assert "it was started on a node" in remote(node, "rewind", BUCKET, "--cancel")[1]
    said = node.does("rewind", BUCKET, "--cancel")
    assert "cancelled" in said and "is kept until" in said, said
    node.does(*flags)
    assert "is running" in node.refuses("history", BUCKET, "--window", "off", "--yes")
    leader.kill()
    objects["k99"] = b"written meanwhile"
    until(lambda: outcome(node.s3().put_object, Bucket=BUCKET, Key="k99", Body=objects["k99"]) == "ok")
    assert wait_for_rewind(node)["failed"] == 0
    node.check(objects)


def test_a_restic_repository_survives_its_pruning_and_the_root_credential(lab, tmp_path):
    require("restic")
    keys = [tmp_path / name for name in ("old", "new")]
    for path in keys:
        path.write_bytes(os.urandom(32))
    nodes = lab.cluster(4, serve_args=["--master-key-file", keys[0], "--new-master-key-file", keys[1]])
    node = nodes[1]
    node.does("encrypt")
    node.does("history", BUCKET, "--window", "7d")

    def restic(bucket, *arguments):
        env = clean_env(
            AWS_ACCESS_KEY_ID=node.access_key,
            AWS_SECRET_ACCESS_KEY=node.secret_key,
            AWS_DEFAULT_REGION=node.region,
            RESTIC_REPOSITORY=f"s3:{node.endpoint}/{bucket}/repo",
            RESTIC_PASSWORD="test",
        )
        command = ["restic", "--no-cache", *map(str, arguments)]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def check(bucket):
        restic(bucket, "check", "--read-data", "--no-lock")
        assert len(json.loads(restic(bucket, "snapshots", "--json", "--no-lock"))) == 2

    source = tmp_path / "source"
    source.mkdir()
    restic(BUCKET, "init")
    for _ in range(2):
        (source / "file").write_bytes(os.urandom(20 * MIB))
        restic(BUCKET, "backup", source)
    second = moment()
    restic(BUCKET, "forget", "--keep-last", "1", "--prune")
    wipe(node.boto3())
    check(view_of(second))

    node.does("rotate-key")
    lab.retire(nodes[0])
    lab.nodes.remove(nodes[0])
    # Two checkpoints purge the log, so the history must come from one of them.
    for _ in range(2):
        node.does("scrub")
    time.sleep(3 * PURGE_SECONDS)
    for member in lab.nodes:
        member.stop()
        member.serve_args[:4] = ["--master-key-file", keys[1]]
        shutil.rmtree(member.data_dir / "meta")
    start_together(lab.nodes)
    assert all("rebuilt the metadata store" in member.log() for member in lab.nodes)
    lab.healed()
    check(view_of(second))

    node.does("rewind", BUCKET, "--to", stamp(second), "--yes")
    check(BUCKET)
