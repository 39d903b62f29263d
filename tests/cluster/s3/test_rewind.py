"""A rewind needs no space, either succeeds or says what is left, and cannot be spoilt by a thief."""

import concurrent.futures
import contextlib
import hashlib
import os
import pty
import re
import subprocess
import threading

import pytest

from support.clients.access import new_key, outcome
from support.clients.admin import call, remote
from support.clients.blobs import bodies, copy_parts, delete, delete_versions, put_in_parts, wait_for_blobs
from support.clients.changes import caught_up, history
from support.clients.history import moment, stamp, view_of, wait_for_rewind
from support.clients.replication import BOX, connect, replicate
from support.clients.values import value
from support.faults import disk
from support.nodes.lab import BUCKET, KIB, MIB, Lab, until
from support.nodes.server import temp_dir

SSE_C = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
LONG_AGO = "2020-01-01T00:00:00Z"
# As in raft/limits.rs.
OWNERS_MAX = 64
# The first collision of MD5, by Wang and Yu. The second message differs in the top bit of these bytes.
COLLIDING = bytes.fromhex(
    "d131dd02c5e6eec4693d9a0698aff95c2fcab58712467eab4004583eb8fb7f89"
    "55ad340609f4b30283e488832571415a085125e8f7cdc99fd91dbdf280373c5b"
    "d8823e3156348f5bae6dacd436c919c6dd53e2b487da03fd02396306d248cda0"
    "e99f33420f577ee8ce54b67080a80d1ec69821bcb6a8839396f9652b6ff72a70"
)
COLLIDING_OFFSETS = (19, 45, 59, 83, 109, 123)


class Dialogue:
    """A command whose input is a terminal, so that a test can act between a question and its answer."""

    def __init__(self, node, *words):
        self.path = temp_dir("dialogue") / "output"
        self.keyboard, terminal = pty.openpty()
        self.questions = 0

        command = [node.cli_binary, *words, "--data-dir", node.data_dir]
        with open(self.path, "w") as output:
            self.process = subprocess.Popen(command, env=node.env(), stdin=terminal, stdout=output, stderr=output)
        os.close(terminal)

    def question(self):
        """Waits for the next question, and returns all output so far."""

        def has_asked():
            has_ended = self.process.poll() is not None
            is_asking = self.path.read_text().count("[y/N]") > self.questions
            assert is_asking or not has_ended, self.path.read_text()
            return is_asking

        until(has_asked, 60, "a question")
        self.questions += 1
        return self.path.read_text()

    def answer(self, word):
        os.write(self.keyboard, f"{word}\n".encode())

    def finish(self, word):
        """Gives the last answer. Returns the exit code and all output."""
        self.answer(word)
        code = self.process.wait(120)
        os.close(self.keyboard)
        return code, self.path.read_text()


@pytest.fixture
def node(lab):
    """A single node whose BUCKET has a history."""
    node = lab.add(serve_args=["--sse-c-without-tls"])
    node.does("history", BUCKET, "--window", "1h")
    return node


def rewind_to(second, bucket=BUCKET):
    return ["rewind", bucket, "--to", stamp(second)]


def enable_versioning(s3):
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})


def put_rule(s3, bucket=BUCKET, prefix="", **actions):
    rule = {"ID": "rule", "Status": "Enabled", "Filter": {"Prefix": prefix}, **actions}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})


def advice(said, command):
    """Returns the words of the last such command that an output gives in backquotes."""
    return re.findall(rf"`hamster ({command} [^`]*)`", said)[-1].split()


@pytest.mark.parametrize("is_versioned", [pytest.param(False, marks=pytest.mark.ci), True])
def test_a_rewind_writes_no_shard_and_its_objects_outlive_the_history(lab, node, is_versioned):
    s3 = node.boto3()
    if is_versioned:
        enable_versioning(s3)
    objects = node.fill("small", 1, KIB) | node.fill("large", 1, MIB)
    objects["parts"] = put_in_parts(s3, "parts", (5 * MIB, KIB))
    s3.put_object(Bucket=BUCKET, Key="sse-c", Body=b"secret", **SSE_C)
    second = moment()
    delete(s3, [*objects, "sse-c"])

    assert node.report(*rewind_to(second), "--yes")["restored"] == 4
    wait_for_blobs(lab, 5)

    node.does("history", BUCKET, "--window", "off", "--yes")
    until(lambda: node.report("history", BUCKET)["bytes"] == 0, what="the history to be deleted")
    node.check(objects)
    assert s3.get_object(Bucket=BUCKET, Key="sse-c", **SSE_C)["Body"].read() == b"secret"
    delete_versions(s3)
    wait_for_blobs(lab, 0)


def test_a_version_can_be_restored_more_often_than_a_blob_can_have_owners(lab, node):
    """All parts of the object are one blob, so each rewind adds that many owners."""
    s3 = node.s3()
    enable_versioning(s3)
    parts = 7
    body = node.fill("source", 1, 5 * MIB)["source0"] * parts
    s3.complete_multipart_upload(**copy_parts(s3, "source0", "k", [(0, 5 * MIB)] * parts))
    second = moment()

    def delete_and_rewind():
        s3.delete_object(Bucket=BUCKET, Key="k")
        assert node.report(*rewind_to(second), "--yes")["restored"] == 1

    for _ in range((OWNERS_MAX - 1 - parts) // parts):
        delete_and_rewind()
    wait_for_blobs(lab, 1)
    node.check({"k": body})

    delete_and_rewind()
    wait_for_blobs(lab, 1 + parts)
    node.check({"k": body})

    node.does("history", BUCKET, "--window", "off", "--yes")
    delete_versions(s3)
    wait_for_blobs(lab, 0)


def test_copies_cannot_use_up_the_owners_that_a_rewind_needs(lab, node):
    s3 = node.s3()
    s3.create_bucket(Bucket="copies")
    objects = node.fill("k", 1, MIB)
    for number in range(8):
        s3.copy_object(Bucket="copies", Key=str(number), CopySource=f"{BUCKET}/k0")
    second = moment()
    delete(s3, objects)

    node.does(*rewind_to(second), "--yes")
    node.check(objects)
    # The last copy has got bytes of its own.
    wait_for_blobs(lab, 2)


def test_a_rewind_shares_plain_and_encrypted_blobs_across_a_key_rotation(lab, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    for path in (old, new):
        path.write_bytes(os.urandom(32))
    node = lab.add(serve_args=["--master-key-file", old, "--new-master-key-file", new])
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    objects = node.fill("plain", 1, MIB)
    node.does("encrypt")
    objects |= node.fill("before", 1, MIB) | node.fill("after", 1, MIB)
    second = moment()
    delete(s3, objects)

    node.does(*rewind_to(second), "--prefix", "before", "--yes")
    node.does("rotate-key")
    assert node.stop() == 0
    node.serve_args[:4] = ["--master-key-file", new]
    node.start()

    node.does(*rewind_to(second), "--yes")
    assert bodies(s3) == bodies(node.boto3(), view_of(second)) == objects
    wait_for_blobs(lab, 3)


def test_a_rewind_restores_the_intact_objects_and_names_one_whose_bytes_are_lost(node):
    s3 = node.s3()
    lost = node.fill("lost", 1, MIB)
    intact = node.fill("small", 2, KIB)
    second = moment()
    delete(s3, lost | intact)

    for drive in node.drives:
        disk.rot_extents(drive)
    node.refuses("scrub")
    until(lambda: node.report("damaged")["objects"], 60, "the blob to count as lost")

    said = node.refuses(*rewind_to(second), "--yes")
    assert '1 object could not be rewound. The last failure was "lost0"' in said, said
    assert bodies(s3) == intact


def fail_a_rewind(node):
    """Leaves BUCKET with a failed rewind whose view is older than the window. Returns the objects, the second and the
    output."""
    s3 = node.s3()
    older = node.fill("older", 1, MIB)
    moment()
    delete(s3, older)
    objects = node.fill("k", 4, KIB)
    second = moment()
    delete(s3, objects)

    dialogue = Dialogue(node, *rewind_to(second))
    dialogue.question()
    node.does("quota", BUCKET, "--objects", "1")
    code, said = dialogue.finish("yes")
    assert code == 1 and "3 objects could not be rewound" in said and "quota" in said, said

    # When the older object has expired, the others would have too.
    node.does("history", BUCKET, "--window", "1s", "--yes")
    until(lambda: node.report("history", BUCKET)["held_views"][0]["is_outside_window"])
    until(lambda: node.report("history", BUCKET)["bytes"] < MIB, 60, "the older object to expire")
    return objects, second, said


def test_a_failed_rewind_holds_its_view_until_it_has_succeeded(lab, node):
    objects, second, said = fail_a_rewind(node)
    assert f"the history from {stamp(second)} on is kept" in said
    node.restart()
    assert bodies(node.boto3(), view_of(second)) == objects
    assert "3 objects would return" in node.does(*advice(said, "rewind"), "--dry-run")

    node.does("quota", BUCKET, "--objects", "none")
    node.does(*advice(said, "rewind"), "--yes")
    assert not node.report("history", BUCKET)["held_views"]
    until(lambda: node.report("history", BUCKET)["bytes"] == 0, 60, "the history to expire")
    assert bodies(node.s3()) == objects


def test_only_an_operator_on_a_node_can_give_up_the_view_of_a_failed_rewind(lab, node):
    objects, second, _ = fail_a_rewind(node)
    code, said = remote(node, "rewind", BUCKET, "--cancel", "--yes")
    assert code == 1 and "needs the level local" in said, said

    # Another rewind that succeeds, or that fails too, does not take the place of the first.
    assert call(node, "start-rewind", bucket=BUCKET, to_s=second, prefix="absent")[0] == 200
    assert wait_for_rewind(node)["failed"] == 0
    assert "has not restored are destroyed" in node.refuses("rewind", BUCKET, "--cancel")
    drop = ["history", BUCKET, "--drop-after", stamp(second - 1), "--yes"]
    assert "an incomplete rewind" in node.refuses(*drop)
    assert bodies(node.boto3(), view_of(second)) == objects

    assert "given up" in node.does("rewind", BUCKET, "--cancel", "--yes")
    until(lambda: node.report("history", BUCKET)["bytes"] == 0, 60, "the history to expire")
    wait_for_blobs(lab, 1)


@pytest.mark.ci
def test_a_rewind_lists_the_keys_that_it_has_skipped_and_fails(node):
    s3 = node.s3()
    objects = node.fill("k", 3, KIB)
    second = moment()
    delete(s3, objects)

    dialogue = Dialogue(node, *rewind_to(second))
    dialogue.question()
    later = {"k1": b"replaces", "unused": b"adds"}
    for key, body in later.items():
        s3.put_object(Bucket=BUCKET, Key=key, Body=body)
    code, said = dialogue.finish("yes")

    assert code == 1 and re.findall(r'skipped "(.*)", changed at \S+ by (.*)', said) == [("k1", "key user")], said
    assert bodies(s3) == objects | later
    assert [held["to_s"] for held in node.report("history", BUCKET)["held_views"]] == [second]

    node.does(*advice(said, "rewind"), "--yes")
    assert bodies(s3) == objects and not node.report("history", BUCKET)["held_views"]


def test_the_actions_of_lifecycle_rules_do_not_make_a_rewind_skip_keys(node):
    s3 = node.s3()
    enable_versioning(s3)
    overwritten = node.fill("overwritten", 3, 200 * KIB)
    deleted = node.fill("deleted", 3, KIB)
    second = moment()
    node.fill("overwritten", 3, 200 * KIB)
    for key in deleted:
        version = s3.head_object(Bucket=BUCKET, Key=key)["VersionId"]
        s3.delete_object(Bucket=BUCKET, Key=key)
        s3.delete_object(Bucket=BUCKET, Key=key, VersionId=version)

    # Saving the rules starts a pass, after the preview.
    dialogue = Dialogue(node, *rewind_to(second))
    dialogue.question()
    transition = {"Date": LONG_AGO, "StorageClass": "STANDARD_IA"}
    put_rule(s3, Expiration={"ExpiredObjectDeleteMarker": True}, Transitions=[transition])
    until(lambda: "DeleteMarkers" not in s3.list_object_versions(Bucket=BUCKET), 60, "the markers to expire")
    until(lambda: all("StorageClass" in s3.head_object(Bucket=BUCKET, Key=key) for key in overwritten), 60)

    code, said = dialogue.finish("yes")
    assert code == 0 and "6 restored" in said, said
    assert bodies(s3) == overwritten | deleted


@pytest.mark.ci
def test_a_rewind_restores_an_object_whose_replacement_has_the_same_etag(node):
    s3 = node.s3()
    forged = bytes(byte ^ 0x80 * (offset in COLLIDING_OFFSETS) for offset, byte in enumerate(COLLIDING))
    assert hashlib.md5(forged).digest() == hashlib.md5(COLLIDING).digest()
    for key in ("forged", "same"):
        s3.put_object(Bucket=BUCKET, Key=key, Body=COLLIDING)
    second = moment()
    s3.put_object(Bucket=BUCKET, Key="forged", Body=forged)
    s3.put_object(Bucket=BUCKET, Key="same", Body=COLLIDING)

    assert node.report(*rewind_to(second), "--yes")["restored"] == 1
    assert bodies(s3) == {"forged": COLLIDING, "same": COLLIDING}


@pytest.mark.parametrize("quota", [("--bytes", "400KiB"), ("--objects", "400")], ids=["bytes", "objects"])
def test_the_preview_says_that_a_quota_would_stop_a_rewind_and_how_to_raise_it(node, quota):
    """The versions stay under their delete markers, so the bucket counts them twice. The preview has several pages."""
    s3 = node.s3()
    enable_versioning(s3)
    node.does("quota", BUCKET, *quota)
    objects = node.fill("k", 300, KIB)
    second = moment()
    delete(s3, objects)
    before = history(s3, BUCKET)

    assert "The rewind would fail" in node.does(*rewind_to(second), "--dry-run")
    said = node.refuses(*rewind_to(second), "--yes")
    assert "beyond its quota" in said and history(s3, BUCKET) == before

    node.does(*advice(said, "quota"))
    node.does(*rewind_to(second), "--yes")
    assert bodies(s3) == objects


@pytest.mark.ci
def test_a_thief_can_neither_raise_the_limit_nor_stop_a_rewind_on_a_node_with_it(node, tmp_path):
    thief = new_key(node, "--admin")
    node.does("history", BUCKET, "--limit", "1MiB")
    path = tmp_path / "hamster.toml"
    path.write_text(f'[buckets.{BUCKET}]\nhistory-limit = "2MiB"\n')

    limit = ["history", BUCKET, "--limit"]
    for words in ([*limit, "none"], [*limit, "2MiB"], [*limit, "2MiB", "--window", "2h"], ["apply", path]):
        code, said = remote(thief, *words)
        assert code == 1 and "on a node" in said, said
    assert call(thief, "change-history", bucket=BUCKET, limit_bytes=0, confirmed=True)[0] == 403
    assert node.report("history", BUCKET)["limit_bytes"] == MIB

    assert remote(thief, "history", BUCKET, "--limit", "1")[0] == 0
    assert node.report("history", BUCKET, "--limit", "100KiB")["limit_bytes"] == 100 * KIB

    objects = node.fill("k", 2, 60 * KIB)
    second = moment()
    junk = node.fill("k", 2, 60 * KIB)
    assert outcome(thief.boto3().delete_object, Bucket=BUCKET, Key="k0") == "QuotaExceeded"

    code, said = remote(node, *rewind_to(second), "--yes")
    assert code == 1 and "beyond its limit" in said and "nothing was changed" in said, said
    assert bodies(node.s3()) == junk
    assert "beyond its limit" in node.does(*rewind_to(second), "--yes")
    assert bodies(node.s3()) == objects


@pytest.mark.parametrize("setting", ["Object Lock configuration", "lifecycle rules", "replication rules"])
def test_a_rewind_asks_before_later_settings_would_lock_expire_or_replicate_its_objects(request, lab, setting):
    node = lab.add()
    far = Lab()
    request.addfinalizer(far.close)
    s3, replica = connect(node, far.add())
    node.does("history", BOX, "--window", "1h")
    s3.put_object(Bucket=BOX, Key="k", Body=b"good")
    rewind = rewind_to(moment(), BOX)
    delete_versions(s3, BOX)

    if setting == "Object Lock configuration":
        lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 100}}}
        node.boto3().put_object_lock_configuration(Bucket=BOX, ObjectLockConfiguration=lock)
        warning = "would lock restored objects for 100 years"
    elif setting == "lifecycle rules":
        put_rule(node.boto3(), BOX, Expiration={"Days": 1})
        warning = "could expire restored objects"
    else:
        replicate(node)
        warning = "would be replicated to the target b"

    said = node.refuses(*rewind, "--yes")
    assert re.search(rf"{setting}, at \S+ by key root\n +WARNING: .*{warning}", said), said
    assert "--accept-settings" in said
    dialogue = Dialogue(node, *rewind)
    assert "under these settings?" in dialogue.question()
    assert dialogue.finish("no")[0] == 1
    assert not history(s3, BOX)

    node.does(*rewind, "--yes", "--accept-settings")
    assert bodies(s3, BOX) == {"k": b"good"}
    if setting == "replication rules":
        caught_up(node)
        assert bodies(replica, BOX) == {"k": b"good"}


@pytest.mark.ci
def test_the_preview_lists_the_settings_that_have_changed_and_stops_only_at_harmful_ones(node):
    s3 = node.s3()
    s3.put_bucket_tagging(Bucket=BUCKET, Tagging={"TagSet": [{"Key": "set", "Value": "earlier"}]})
    objects = node.fill("docs/", 1, KIB)
    second = moment()
    delete(s3, objects)
    enable_versioning(s3)
    put_rule(s3, prefix="logs/", Expiration={"Days": 1})

    def listed(*flags):
        settings = node.report(*rewind_to(second), "--dry-run", *flags)["settings"]
        return [(entry["setting"], entry["caller"], bool(entry["hazard"])) for entry in settings]

    assert listed() == [("versioning", "key user", False), ("lifecycle rules", "key user", True)]
    assert listed("--prefix", "docs/") == [("versioning", "key user", False), ("lifecycle rules", "key user", False)]
    assert call(node, "start-rewind", bucket=BUCKET, to_s=second)[0] >= 400
    node.does(*rewind_to(second), "--prefix", "docs/", "--yes")
    node.check(objects)


def test_a_rewind_asks_about_the_settings_that_a_thief_has_changed_before_the_first_delete(node):
    s3 = node.s3()
    enable_versioning(s3)
    node.fill("k", 2, KIB)
    moment()
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 100}}}
    node.boto3().put_object_lock_configuration(Bucket=BUCKET, ObjectLockConfiguration=lock)
    s3.put_bucket_tagging(Bucket=BUCKET, Tagging={"TagSet": [{"Key": "by", "Value": "thief"}]})
    second = moment()
    delete_versions(s3, BUCKET)

    said = node.refuses(*rewind_to(second), "--yes")

    assert "WARNING: the default retention" in said and "tags, at" in said and "versioning" not in said, said
    assert not bodies(s3)


def test_consent_to_a_setting_does_not_cover_a_change_after_the_preview(node):
    s3 = node.s3()
    objects = node.fill("k", 1, KIB)
    second = moment()
    delete(s3, objects)
    put_rule(s3, Expiration={"Days": 1000})

    dialogue = Dialogue(node, *rewind_to(second))
    dialogue.question()
    dialogue.answer("yes")
    dialogue.question()
    put_rule(s3, Expiration={"Days": 1})
    code, said = dialogue.finish("yes")
    assert code == 1 and "a setting has changed" in said and not bodies(s3), said

    s3.delete_bucket_lifecycle(Bucket=BUCKET)
    node.does(*rewind_to(second), "--yes")
    node.check(objects)


def test_a_running_rewind_halts_at_a_harmful_setting(node):
    s3 = node.s3()
    objects = node.fill("k", 500, 100)
    second = moment()

    def halts():
        """The rewind may be faster than the new rule."""
        s3.delete_bucket_lifecycle(Bucket=BUCKET)
        delete(s3, objects)
        assert call(node, "start-rewind", bucket=BUCKET, to_s=second)[0] == 200
        put_rule(s3, Expiration={"Days": 1})
        return wait_for_rewind(node)["is_halted"]

    until(halts, 120, "a rewind to halt")
    said = node.refuses("rewind", BUCKET)
    assert "key user has changed the bucket's lifecycle rules" in said and "is kept until" in said, said

    s3.delete_bucket_lifecycle(Bucket=BUCKET)
    node.does(*advice(said, "rewind"), "--yes")
    assert bodies(s3) == objects and not node.report("history", BUCKET)["held_views"]


def test_dropping_a_span_frees_its_junk_and_keeps_the_views_before_and_after_it(lab, node):
    s3 = node.boto3()
    states = []
    for _ in range(5):
        objects = node.fill("k", 2, MIB)
        states.append((moment(), objects))
    delete(s3, objects)
    (first, _), (inside, _), _, (last_inside, _), _ = states
    drop = ["history", BUCKET, "--drop-after", stamp(first), "--drop-until", stamp(last_inside)]

    code, said = remote(node, *drop, "--yes")
    assert code == 1 and "needs the level local" in said, said
    said = node.refuses(*drop)
    assert "key user created 0 objects, overwrote 8 and deleted 0" in said and "--yes" in said, said
    assert "no earlier view would be left" in node.refuses("history", BUCKET, "--drop-after", "2h ago")
    wait_for_blobs(lab, 10)

    assert "dropped" in node.does(*drop, "--yes")
    wait_for_blobs(lab, 4)
    assert node.report("history", BUCKET)["bytes"] < 5 * MIB
    for second, objects in (states[0], states[-1]):
        assert bodies(s3, view_of(second)) == objects
    for second in (inside, last_inside):
        assert outcome(s3.list_objects_v2, Bucket=view_of(second)) == "InvalidArgument"
        assert "an operator has dropped it" in node.refuses(*rewind_to(second), "--yes")

    node.does(*rewind_to(first), "--yes")
    assert bodies(s3) == states[0][1]


@pytest.mark.ci
def test_a_rewind_can_keep_later_uploads(node):
    s3 = node.s3()
    objects = node.fill("k", 2, KIB)
    second = moment()
    delete(s3, ["k0"])
    s3.put_object(Bucket=BUCKET, Key="k1", Body=b"replaced")
    uploads = node.fill("new", 2, KIB)

    assert "2 objects would be deleted" in node.does(*rewind_to(second), "--dry-run")
    assert "0 objects would be deleted" in node.does(*rewind_to(second), "--keep-new", "--yes")
    assert bodies(s3) == objects | uploads


def test_the_advice_to_complete_a_rewind_keeps_later_uploads_if_that_rewind_did(node):
    objects = node.fill("k", 2, KIB)
    second = moment()
    delete(node.s3(), objects)
    dialogue = Dialogue(node, *rewind_to(second), "--keep-new")
    dialogue.question()
    node.fill("k", 1, KIB)

    code, _ = dialogue.finish("yes")

    assert code == 1
    assert "--keep-new` has succeeded" in " ".join(node.does("history", BUCKET).split())


@pytest.mark.ci
def test_the_preview_says_that_objects_were_written_in_the_chosen_second(node):
    before = moment()
    moment()
    objects = node.fill("k", 1, KIB)
    (change,) = node.report("history", BUCKET, "--changes")["changes"]
    second = change["at_s"]

    said = node.does(*rewind_to(second), "--dry-run")
    assert f"1 object within that second. To keep them, rewind to {stamp(second + 1)}" in said
    assert "within that second" not in node.does(*rewind_to(before), "--dry-run")
    assert "no object differs" in node.does(*rewind_to(second + 1), "--yes")
    node.check(objects)


def add_on_own_disk(lab, mib):
    point = disk.mounted(mib)
    node = lab.node(data_dir=point / "data", drives=0)
    node.log_path = point.parent / "node.log"
    node.start()
    return node


def usable_bytes(node):
    return node.status()["data"]["usable_bytes"]


@contextlib.contextmanager
def working(node, bucket):
    """Writes, reads and deletes objects meanwhile, without retries. Every request must succeed."""
    s3 = node.s3()
    stop = threading.Event()

    def work():
        rounds = 0
        while not stop.wait(0.05):
            rounds += 1
            # Sizes in between would fill log segments, and only two more of those fit on such a small, full disk.
            body = value(rounds, MIB if rounds % 2 else KIB)
            s3.put_object(Bucket=bucket, Key="busy", Body=body)
            assert s3.get_object(Bucket=bucket, Key="busy")["Body"].read() == body
            s3.delete_object(Bucket=bucket, Key="busy")
        return rounds

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        try:
            yield
        finally:
            stop.set()
        assert worker.result() > 0


@pytest.mark.root
def test_a_wiped_bucket_is_restored_in_a_cluster_that_is_95_percent_full_while_other_buckets_work(lab):
    for _ in range(3):
        add_on_own_disk(lab, 600)
    lab.nodes[0].set_up()
    lab.settle()
    lab.healed()
    node = lab.follower()
    s3 = node.s3(6)
    s3.create_bucket(Bucket="other")
    node.does("history", BUCKET, "--window", "7d")

    # The bucket takes 60 % of the room. Another one fills the rest, in ever smaller steps because the status lags.
    room_bytes = usable_bytes(node)
    sizes = [MIB] * (room_bytes * 60 // 100 // MIB) + [KIB] * 100
    for number, size in enumerate(sizes):
        s3.put_object(Bucket=BUCKET, Key=f"k{number}", Body=value(number, size))
    while (excess_bytes := usable_bytes(node) - room_bytes * 5 // 100) > 0:
        for _ in range(1 + excess_bytes // 4 // MIB):
            s3.put_object(Bucket="other", Key=os.urandom(8).hex(), Body=bytes(MIB))
        moment()

    second = moment()
    with working(lab.leader(), "other"):
        delete(s3, [f"k{number}" for number in range(len(sizes))])
        assert s3.list_objects_v2(Bucket=BUCKET)["KeyCount"] == 0
        rewind = node.report(*rewind_to(second), "--yes")
        assert (rewind["restored"], rewind["restored_bytes"]) == (len(sizes), sum(sizes))
        for number, size in enumerate(sizes):
            assert s3.get_object(Bucket=BUCKET, Key=f"k{number}")["Body"].read() == value(number, size)
    assert node.status()["data"]["accepts_writes"]


@pytest.mark.root
def test_a_bucket_is_restored_after_a_thief_has_filled_the_disk_through_its_history(lab):
    node = add_on_own_disk(lab, 450)
    node.set_up()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "7d")
    objects = node.fill("k", 8, MIB) | node.fill("small", 8, KIB)
    second = moment()

    for size in (8 * MIB, MIB):
        while "ok" in [outcome(s3.put_object, Bucket=BUCKET, Key=key, Body=bytes(size)) for key in objects]:
            moment()
    assert outcome(s3.put_object, Bucket=BUCKET, Key="new", Body=bytes(MIB)) == "InsufficientStorage"

    node.does(*rewind_to(second), "--yes")
    assert bodies(s3) == objects

    node.does("history", BUCKET, "--drop-after", stamp(second), "--yes")
    until(lambda: outcome(s3.put_object, Bucket=BUCKET, Key="new", Body=bytes(8 * MIB)) == "ok", 120, "free space")
    assert bodies(node.boto3(), view_of(second)) == objects
    node.check(objects)


def test_a_preview_names_changed_settings_even_if_no_object_differs(lab):
    node = lab.add()
    s3 = node.s3()
    s3.create_bucket(Bucket=BOX)
    node.does("history", BOX, "--window", "1h")
    rewind = rewind_to(moment(), BOX)
    put_rule(node.boto3(), BOX, Expiration={"Days": 1})

    said = node.does(*rewind, "--dry-run")
    assert "no object differs" in said and re.search(r"lifecycle rules, at \S+ by key root", said), said
