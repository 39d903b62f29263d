"""Point-in-time recovery is easy to set up, and neither a view nor another route weakens a policy or a limit."""

import subprocess

import pytest

from support.clients.access import fetch, new_key, outcome, statement
from support.clients.admin import bearer, call, remote, send
from support.clients.blobs import bodies, delete
from support.clients.history import moment, stamp, view_of, wait_for_rewind
from support.faults.disk import rot_extents
from support.nodes.lab import BUCKET, KIB, MIB, until
from support.nodes.previous_release import RELEASE_0_4
from support.tools import require

LONG = "example-prod-eu-west-1-123456789012-backups"
DAY_S = 86_400


def short_view_of(node, second, bucket):
    return view_of(second, node.report("history", bucket)["view_stem"])


def windows(node, *buckets):
    return [node.report("history", bucket)["window_s"] for bucket in buckets]


def copy_outcomes(caller, source):
    """Returns the outcomes of a CopyObject and of an UploadPartCopy into BUCKET."""
    s3 = caller.boto3()
    target = {"Bucket": BUCKET, "Key": "copy"}
    upload = s3.create_multipart_upload(**target)["UploadId"]
    return {
        outcome(s3.copy_object, **target, CopySource=source),
        outcome(s3.upload_part_copy, **target, CopySource=source, UploadId=upload, PartNumber=1),
    }


@pytest.mark.ci
def test_a_condition_on_the_source_of_a_copy_treats_every_name_of_a_view_as_its_bucket(lab):
    """Regression: the condition saw the name of the view, and so a Deny did not match."""
    node = lab.add()
    node.does("bucket", "create", LONG, "--history", "1h")
    # A large object is shared, and a small one is copied.
    for key, size in (("secret/large", MIB), ("secret/small", 1), ("public/large", MIB)):
        node.s3().put_object(Bucket=LONG, Key=key, Body=bytes(size))
    second = moment()
    views = [view_of(second, LONG), short_view_of(node, second, LONG)]

    def key_with(effect, operator, pattern):
        rule = statement("PutObject", "*", effect=effect, Condition={operator: {"s3:x-amz-copy-source": pattern}})
        uploads = statement("PutObject", "*", Condition={"Null": {"s3:x-amz-copy-source": "true"}})
        if effect == "Allow":
            return new_key(node, statement("GetObject ReadBucketHistory", "*"), uploads, rule)
        rule["Condition"]["Null"] = {"s3:x-amz-copy-source": "false"}
        return new_key(node, statement("*", "*"), rule)

    for rule in (
        ("Deny", "StringLike", f"{LONG}/secret/*"),
        ("Deny", "StringNotLike", f"{LONG}/public/*"),
        ("Allow", "StringLike", f"{LONG}/public/*"),
        ("Allow", "StringNotLike", f"{LONG}/secret/*"),
    ):
        caller = key_with(*rule)
        for name in (LONG, *views):
            assert copy_outcomes(caller, f"{name}/public/large") == {"ok"}, (rule, name)
            for source in (f"{name}/secret/large", f"/{name}/secret/small"):
                assert copy_outcomes(caller, source) == {"AccessDenied"}, (rule, source)

    # A pattern for the names of views can take rights away, but cannot give any.
    without_views = key_with("Deny", "StringLike", f"{LONG}--at-*")
    other_buckets_only = key_with("Allow", "StringLike", f"{LONG}-*")
    assert copy_outcomes(without_views, f"{LONG}/public/large") == {"ok"}
    for view in views:
        for caller in (without_views, other_buckets_only):
            assert copy_outcomes(caller, f"{view}/public/large") == {"AccessDenied"}


@pytest.mark.ci
def test_a_long_name_has_a_short_view_that_no_other_bucket_can_take_over(lab):
    node = lab.add()
    s3 = node.s3()
    # These begin alike, and the first is found first.
    buckets = [LONG[:-1] + "a", LONG, LONG[:19] + "." + "x" * 43]
    for bucket in buckets:
        node.does("bucket", "create", bucket, "--history", "1h")
        s3.put_object(Bucket=bucket, Key="k", Body=bucket.encode())
    second = moment()

    for bucket in buckets:
        s3.delete_object(Bucket=bucket, Key="k")
        view = short_view_of(node, second, bucket)
        assert len(view) <= 63
        assert bodies(s3, view) == bodies(s3, view_of(second, bucket)) == {"k": bucket.encode()}

    stem = node.report("history", LONG)["view_stem"]
    view = view_of(second, stem)
    assert f"{stem}--at-" in node.does("history", LONG)
    assert view in node.does("rewind", LONG, "--to", stamp(second), "--dry-run")
    assert node.report("history", BUCKET)["view_stem"] == BUCKET

    assert [outcome(s3.create_bucket, Bucket=name) for name in (stem, view)] == ["InvalidBucketName", "AccessDenied"]
    assert [call(node, "create-bucket", name=name)[0] != 200 for name in (stem, view)] == [True, True]
    s3.create_bucket(Bucket=stem.rstrip("-"))
    assert bodies(s3, view) == {"k": LONG.encode()}

    # The permissions are those of the bucket.
    reader = new_key(node, statement("GetObject ReadBucketHistory", LONG, f"{LONG}/*")).boto3()
    assert outcome(reader.get_object, Bucket=view, Key="k") == "ok"
    assert outcome(reader.get_object, Bucket=short_view_of(node, second, buckets[0]), Key="k") == "AccessDenied"
    assert fetch(f"{node.endpoint}/{view}/k") == 403
    assert outcome(s3.list_objects_v2, Bucket=view_of(second, f"{stem[:21]}{'0' * 20}-")) == "NoSuchBucket"


@pytest.mark.parametrize("client", ["aws", "rclone", "mc"])
def test_clients_accept_the_view_of_a_bucket_with_a_long_name(lab, tmp_path, client):
    require(client)
    node = lab.add()
    bucket = LONG.ljust(63, "x")
    node.does("bucket", "create", bucket, "--history", "1h")
    node.s3().put_object(Bucket=bucket, Key="k", Body=b"good")
    path = short_view_of(node, moment(), bucket) + "/k"
    node.s3().delete_object(Bucket=bucket, Key="k")

    commands = {
        "aws": ["s3", "cp", f"s3://{path}", "-"],
        "rclone": ["cat", f":s3,provider=Other,env_auth,endpoint='{node.endpoint}':{path}"],
        "mc": ["--config-dir", tmp_path, "cat", f"hamster/{path}"],
    }
    alias = node.endpoint.replace("://", f"://{node.access_key}:{node.secret_key}@")
    env = node.client_env(MC_HOST_hamster=alias)
    done = subprocess.run([client, *commands[client]], env=env, capture_output=True, text=True, timeout=120)
    assert done.stdout.endswith("good"), done.stderr


@pytest.mark.ci
def test_a_new_bucket_gets_the_window_of_its_command_or_else_the_default(lab):
    node = lab.add()
    s3 = node.s3()
    assert "default-history off" in node.does("tune")
    assert "with a history of 2h" in node.does("bucket", "create", "first", "--history", "2h")
    assert "at most 3650d" in node.refuses("bucket", "create", "endless", "--history", "3651d")
    assert "at most 3650d" in node.refuses("tune", "--default-history", "3651d")

    assert "default-history 7d" in node.does("tune", "--default-history", "7d")
    node.restart()
    s3.create_bucket(Bucket="by-s3")
    assert "with a history of 7d" in node.does("bucket", "create", "by-command")
    node.does("bucket", "create", "shorter", "--history", "1h")
    node.does("bucket", "create", "without", "--history", "off")
    assert windows(node, BUCKET, "first", "shorter", "without") == [0, 7200, 3600, 0]
    assert windows(node, "by-s3", "by-command") == [7 * DAY_S] * 2

    s3.put_object(Bucket="by-s3", Key="k", Body=b"good")
    second = moment()
    s3.delete_object(Bucket="by-s3", Key="k")
    assert outcome(s3.delete_bucket, Bucket="by-s3") == "InvalidBucketState"
    assert [change["caller"] for change in node.report("history", "by-s3", "--changes")["changes"]] == ["key user"] * 2
    node.does("rewind", "by-s3", "--to", stamp(second), "--yes")
    assert bodies(s3, "by-s3") == {"k": b"good"}

    node.does("tune", "--default-history", "off")
    s3.create_bucket(Bucket="later")
    assert windows(node, "later", "by-s3") == [0, 7 * DAY_S]


def test_a_file_can_give_a_new_bucket_a_shorter_window_than_the_default(lab, tmp_path):
    node = lab.add()
    node.does("tune", "--default-history", "7d")
    file = tmp_path / "hamster.toml"
    file.write_text(
        '[buckets.shorter]\nhistory = "1d"\n'
        '[buckets.without]\nhistory = "off"\n'
        '[buckets.limited]\nhistory-limit = "1MiB"\n'
    )

    code, said = remote(node, "apply", file)
    assert code == 0, said
    assert windows(node, "shorter", "without", "limited") == [DAY_S, 0, 7 * DAY_S]
    assert node.report("history", "limited")["limit_bytes"] == MIB
    assert "nothing differs" in node.does("apply", file)


@pytest.mark.ci
def test_a_file_raises_the_limit_only_on_a_node(lab, tmp_path):
    node = lab.add()
    node.does("history", BUCKET, "--window", "1h", "--limit", "2MiB")

    def file_with(limit):
        file = tmp_path / "hamster.toml"
        file.write_text(f"[buckets.aaa]\n[buckets.{BUCKET}]\nhistory-limit = {limit}\n")
        return file

    for limit in (3 * MIB, 0):
        for flags in ([], ["--dry-run"]):
            code, said = remote(node, "apply", file_with(limit), *flags)
            assert code == 1 and f"buckets.{BUCKET}" in said and "on a node's machine" in said, said
    assert node.report("history", BUCKET)["limit_bytes"] == 2 * MIB

    assert remote(node, "apply", file_with(MIB))[0] == 0
    assert node.report("history", BUCKET)["limit_bytes"] == MIB
    node.does("apply", file_with(3 * MIB))
    assert node.report("history", BUCKET)["limit_bytes"] == 3 * MIB


@pytest.mark.ci
def test_the_root_credential_has_no_other_route_to_a_higher_limit(lab):
    lab.cluster(2)
    node = lab.follower()
    node.does("history", BUCKET, "--window", "1h", "--limit", "1MiB")
    session = {**bearer(node), "content-type": "application/json"}

    for change in (
        {"limit_bytes": 0},
        {"limit_bytes": MIB + 1},
        {"limit_bytes": 0, "window_s": 7200},
        {"limit_bytes": 0, "confirmed": True},
        {"window_s": 0},
        {"window_s": 0, "confirmed": True},
    ):
        request = {"bucket": BUCKET, **change}
        by_key = call(node, "change-history", **request)
        by_console = send(node, "POST", "/api/v1/change-history", request, session)[:2]
        for status, reply in (by_key, by_console):
            assert status != 200 and "on a node" in str(reply), (change, reply)

    # The bucket is empty, and so is its history.
    assert outcome(node.boto3().delete_bucket, Bucket=BUCKET) == "InvalidBucketState"
    assert "has a history" in remote(node, "bucket", "delete", BUCKET)[1]
    assert "exists" in remote(node, "bucket", "create", BUCKET, "--history", "off")[1]
    node.boto3().create_bucket(Bucket=BUCKET)
    assert remote(node, "quota", BUCKET, "--objects", "none")[0] == 0
    assert remote(node, "history", BUCKET, "--window", "2h")[0] == 0

    report = node.report("history", BUCKET)
    assert (report["window_s"], report["limit_bytes"]) == (7200, MIB)


@pytest.mark.ci
@pytest.mark.parametrize("ending", ["completed", "given up"])
def test_status_warns_of_a_failed_rewind_until_it_has_released_its_view(lab, ending):
    node = lab.add()
    node.does("history", BUCKET, "--window", "1h")
    objects = node.fill("k", 3, KIB)
    second = moment()
    delete(node.s3(), objects)
    node.does("quota", BUCKET, "--objects", "1")
    assert "rewind_incomplete" not in node.checks()

    # Without a preview, nothing notices the quota in time.
    assert call(node, "start-rewind", bucket=BUCKET, to_s=second)[0] == 200
    assert wait_for_rewind(node)["failed"] == 2
    assert BUCKET in until(lambda: node.checks().get("rewind_incomplete"), 60, "the check")
    until(lambda: node.find_metric("hamster_health_check", check="rewind_incomplete"), 60, "the metric")
    assert "quota" in node.refuses("rewind", BUCKET)

    if ending == "completed":
        node.does("quota", BUCKET, "--objects", "none")
        node.does("rewind", BUCKET, "--to", stamp(second), "--yes")
    else:
        assert "an incomplete rewind has yet" in node.refuses("history", BUCKET, "--window", "off")
        assert "has not restored are destroyed from" in node.refuses("rewind", BUCKET, "--cancel")
        node.does("rewind", BUCKET, "--cancel", "--yes")
    until(lambda: "rewind_incomplete" not in node.checks(), 60, "the check to end")


@pytest.mark.ci
def test_the_location_and_the_loss_of_a_shared_blob_name_its_other_owners(lab):
    node = lab.add()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    node.fill("source", 1, MIB)
    for key in ("copy", "deleted"):
        s3.copy_object(Bucket=BUCKET, Key=key, CopySource=f"{BUCKET}/source0")
    moment()
    s3.delete_object(Bucket=BUCKET, Key="deleted")

    def shared_with(key):
        (blob,) = call(node, "locate-object", bucket=BUCKET, key=key)[1]["blobs"]
        return {(owner["key"], owner["version"]) for owner in blob["shared_with"]}

    assert shared_with("source0") == {("copy", "null"), ("deleted", None)}
    assert shared_with("copy") == {("source0", "null"), ("deleted", None)}

    node.fill("alone", 1, MIB)
    assert shared_with("alone0") == set()
    for drive in node.drives:
        rot_extents(drive)
    node.refuses("scrub")
    until(lambda: len(node.report("damaged")["objects"]) == 4, 60, "the blobs to count as lost")

    said = node.does("damaged")
    marks = {line.split('"')[1]: line.endswith("(shared)") for line in said.splitlines() if '"' in line}
    assert marks == {"alone0": False, "copy": True, "deleted": True, "source0": True}
    assert "adds no redundancy" in said


def test_a_forced_removal_says_that_the_copies_of_a_blob_are_lost_with_it(lab):
    asked, needed, down, *_ = lab.cluster(5, cores=1, drives=1)
    asked.does("profile", "4+1", "--yes")
    asked.fill("source", 1, MIB)
    down.stop()
    asked.wait_down(down)
    lab.leader()

    said = asked.refuses("remove", needed.name, "--force")
    assert f'"{BUCKET}/source0", with any copies' in said, said

    # A copy shares a blob only while all its shards are available.
    down.start()
    lab.healed()
    asked.shows(lambda status: status["health"]["status"] == "OK")
    asked.s3(6).copy_object(Bucket=BUCKET, Key="copy", CopySource=f"{BUCKET}/source0")
    down.stop()
    asked.wait_down(down)
    lab.leader()

    said = asked.refuses("remove", needed.name, "--force")
    assert f'"{BUCKET}/copy" and "{BUCKET}/source0"' in said and "adds no redundancy" in said, said


@pytest.mark.serial
@pytest.mark.skipif(not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit")
def test_windows_for_new_buckets_and_short_names_wait_for_the_end_of_an_upgrade(lab, tmp_path):
    old = lab.node()
    old.binary = old.cli_binary = RELEASE_0_4.build()
    old.start()
    old.set_up()
    new = lab.add()
    old.cli_binary = new.cli_binary

    assert "upgrade" in new.refuses("tune", "--default-history", "7d")
    assert "upgrade" in new.refuses("bucket", "create", "refused", "--history", "7d")
    assert "does not understand this command" in old.refuses("tune", "--default-history", "7d")

    # The admin port of the old node must reject the new flags, and not ignore them.
    for words in (["tune", "--default-history", "7d"], ["bucket", "create", "refused", "--history", "7d"]):
        code, said = remote(old, *words)
        assert code == 1 and "use the same version of hamster as the node" in said
    assert "refused" not in new.does("bucket", "list")

    file = tmp_path / "hamster.toml"
    file.write_text(f'[buckets.{LONG}]\nhistory = "1d"\n')
    code, said = remote(old, "apply", file)
    assert code == 1 and "run the command at an upgraded node" in said
    code, said = remote(new, "apply", file)
    assert code == 0, said
    assert all(f"{LONG}--at-" in remote(node, "history", LONG)[1] for node in (old, new))

    old.binary = new.binary
    old.restart()
    until(lambda: new.status()["generation"] > RELEASE_0_4.generation, 60, "the end of the upgrade")
    new.does("tune", "--default-history", "7d")
    assert bodies(old.s3(6), short_view_of(new, moment(), LONG)) == {}
    assert LONG not in new.report("history", LONG)["view_stem"]
