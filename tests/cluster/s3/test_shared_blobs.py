"""A copy of a large object shares its source's blobs. It moves no bytes, and the last owner frees them."""

import base64
import hashlib
import os
import shutil
import subprocess
import time

import pytest
from boto3.s3.transfer import TransferConfig

from support.clients.access import outcome
from support.clients.admin import call
from support.clients.blobs import bodies, copy_parts, delete, delete_versions, put_in_parts, wait_for_blobs
from support.clients.changes import caught_up, versioned
from support.clients.history import moment, view_of
from support.clients.replication import BOX, connect, contents, replicate, verify
from support.faults.disk import rot_extents
from support.faults.metadata import PURGE_SECONDS
from support.faults.mounts import unmounted
from support.nodes.lab import BUCKET, MIB, Lab, start_together, until
from support.nodes.server import clean_env
from support.tools import require

PARTS = (5 * MIB, MIB)
SSE_C = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}
# As in raft/limits.rs.
OWNERS_FOR_COPIES_MAX = 8


def copy(s3, source, key, bucket=BUCKET, **settings):
    """Copies an object. A `source` without a slash is a key of BUCKET."""
    source = source if "/" in source else f"{BUCKET}/{source}"
    return s3.copy_object(Bucket=bucket, Key=key, CopySource=source, **settings)


def read(s3, key, bucket=BUCKET, **settings):
    return s3.get_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED", **settings)["Body"].read()


def etag(s3, key, bucket=BUCKET):
    return s3.head_object(Bucket=bucket, Key=key)["ETag"]


def write_with_copies(node):
    """Writes three blobs, each with several owners. Returns the objects' bytes by key."""
    s3 = node.s3(6)
    objects = node.fill("single", 1, MIB) | {"parts": put_in_parts(s3, "parts", PARTS)}
    for source, body in list(objects.items()):
        for key in (f"a-copy-of-{source}", f"z-copy-of-{source}"):
            copy(s3, source, key)
            objects[key] = body

    # Here the first part has another number, and occurs twice.
    s3.complete_multipart_upload(**copy_parts(s3, "parts", "twice", [(0, 5 * MIB)] * 2))
    return objects | {"twice": objects["parts"][: 5 * MIB] * 2}


def delete_one_by_one(lab, objects):
    """Deletes the objects. The remaining ones must stay readable, and all space must return after the last."""
    node = lab.running()[0]
    while objects:
        key = next(iter(objects))
        del objects[key]
        node.s3(6).delete_object(Bucket=BUCKET, Key=key)
        node.check(objects)
    wait_for_blobs(lab, 0)


@pytest.mark.ci
def test_a_copy_moves_no_bytes_and_has_its_own_metadata(lab):
    node = lab.add()
    s3 = node.s3()
    objects = node.fill("single", 1, MIB) | {"parts": put_in_parts(s3, "parts", PARTS)}
    s3.create_bucket(Bucket="other")

    for source, body in objects.items():
        for bucket in (BUCKET, "other"):
            own = {"MetadataDirective": "REPLACE", "Metadata": {"in": bucket}}
            reply = copy(s3, source, f"copy-{source}", bucket, **own)
            assert reply["CopyObjectResult"]["ETag"] == etag(s3, f"copy-{source}", bucket) == etag(s3, source)
            assert read(s3, f"copy-{source}", bucket) == body
            assert s3.head_object(Bucket=bucket, Key=f"copy-{source}")["Metadata"] == {"in": bucket}
        assert s3.head_object(Bucket=BUCKET, Key=source)["Metadata"] == {}

    assert etag(s3, "copy-parts").endswith('-2"')
    assert read(s3, "copy-parts", PartNumber=2) == objects["parts"][5 * MIB :]
    wait_for_blobs(lab, 3)


def test_a_copy_onto_itself_from_a_version_or_from_a_view_moves_no_bytes(lab):
    node = lab.add()
    s3 = node.boto3()
    node.does("history", BUCKET, "--window", "1h")
    versioned(s3, "versions")
    body = node.fill("k", 1, MIB)["k0"]
    view = view_of(moment())
    replace = {"MetadataDirective": "REPLACE", "Metadata": {"new": "yes"}}

    copy(s3, "k0", "k0", **replace)
    first = copy(s3, "k0", "k", "versions")["VersionId"]
    second = copy(s3, "versions/k", "k", "versions", **replace)["VersionId"]
    s3.delete_object(Bucket="versions", Key="k")
    third = copy(s3, f"versions/k?versionId={first}", "k", "versions")["VersionId"]
    s3.delete_object(Bucket=BUCKET, Key="k0")
    copy(s3, f"{view}/k0", "back")

    assert len({first, second, third}) == 3
    assert all(read(s3, "k", "versions", VersionId=version) == body for version in (first, second, third))
    assert read(s3, "back") == body
    wait_for_blobs(lab, 1)

    # Now only the history owns the blob.
    delete_versions(s3, "versions")
    s3.delete_object(Bucket=BUCKET, Key="back")
    wait_for_blobs(lab, 1)
    assert read(s3, "k0", view) == body
    node.does("history", BUCKET, "--window", "off", "--yes")
    wait_for_blobs(lab, 0)


def test_the_managed_copy_of_boto3_moves_no_bytes(lab, tmp_path):
    node = lab.add()
    s3 = node.s3()
    path = tmp_path / "file"
    path.write_bytes(os.urandom(2 * TransferConfig().multipart_chunksize + MIB))
    s3.upload_file(str(path), BUCKET, "source")

    s3.copy({"Bucket": BUCKET, "Key": "source"}, BUCKET, "copy")
    assert etag(s3, "copy") == etag(s3, "source") and etag(s3, "copy").endswith('-3"')
    wait_for_blobs(lab, 3)
    delete_one_by_one(lab, dict.fromkeys(("source", "copy"), path.read_bytes()))


@pytest.mark.parametrize("flags", [[], ["--s3-copy-cutoff", "5M"]], ids=["CopyObject", "UploadPartCopy"])
def test_a_move_with_rclone_moves_no_bytes(lab, tmp_path, flags):
    require("rclone")
    node = lab.add()
    path = tmp_path / "file"
    path.write_bytes(os.urandom(11 * MIB))
    config = tmp_path / "rclone.conf"
    config.write_text(
        f"[h]\ntype = s3\nprovider = Other\nendpoint = {node.endpoint}\nregion = {node.region}\n"
        f"access_key_id = {node.access_key}\nsecret_access_key = {node.secret_key}\n"
    )

    def rclone(*words):
        subprocess.run(["rclone", "--config", config, "--retries", "1", *words], env=clean_env(), check=True)

    # The history keeps the source, so that a copy of its bytes would show.
    node.does("history", BUCKET, "--window", "1h")
    rclone("copyto", "--s3-upload-cutoff", "5M", "--s3-chunk-size", "5M", path, f"h:{BUCKET}/source")
    view = view_of(moment())
    rclone("moveto", *flags, f"h:{BUCKET}/source", f"h:{BUCKET}/moved")

    assert bodies(node.boto3()) == {"moved": path.read_bytes()}
    assert bodies(node.boto3(), view) == {"source": path.read_bytes()}
    wait_for_blobs(lab, 3)


@pytest.mark.ci
@pytest.mark.parametrize("ended", ["source0", "copy"])
def test_either_owner_survives_the_other_and_the_last_frees_the_space(lab, ended):
    node = lab.add()
    s3 = node.s3()
    body = node.fill("source", 1, MIB)["source0"]
    for key in ("copy", "overwritten"):
        copy(s3, "source0", key)

    s3.put_object(Bucket=BUCKET, Key="overwritten")
    s3.delete_object(Bucket=BUCKET, Key=ended)
    wait_for_blobs(lab, 1)
    delete_one_by_one(lab, dict.fromkeys({"source0", "copy"} - {ended}, body))


def test_a_part_shares_only_a_whole_blob_and_an_upload_is_an_owner(lab):
    node = lab.add()
    s3 = node.s3()
    body = put_in_parts(s3, "source", PARTS)
    whole = [(0, 5 * MIB), (5 * MIB, 6 * MIB)]
    aborted = copy_parts(s3, "source", "aborted", whole)
    completed = copy_parts(s3, "source", "completed", whole)
    wait_for_blobs(lab, 2)

    s3.complete_multipart_upload(**copy_parts(s3, "source", "slice", [(1, MIB)]))
    assert read(s3, "slice") == body[1:MIB]
    wait_for_blobs(lab, 3)

    delete(s3, ["source", "slice"])
    s3.abort_multipart_upload(Bucket=BUCKET, Key="aborted", UploadId=aborted["UploadId"])
    wait_for_blobs(lab, 2)

    # The part that is left out had the last claim to its blob.
    completed["MultipartUpload"]["Parts"].pop()
    s3.complete_multipart_upload(**completed)
    wait_for_blobs(lab, 1)
    delete_one_by_one(lab, {"completed": body[: 5 * MIB]})


def test_a_ninth_owner_gets_a_copy_of_the_bytes(lab):
    node = lab.add()
    s3 = node.s3()
    objects = node.fill("k", 1, MIB)
    for number in range(1, OWNERS_FOR_COPIES_MAX):
        copy(s3, "k0", f"k{number}")
    wait_for_blobs(lab, 1)

    copy(s3, "k0", "ninth")
    wait_for_blobs(lab, 2)

    s3.delete_object(Bucket=BUCKET, Key="k1")
    copy(s3, "k0", "k1")
    wait_for_blobs(lab, 2)
    assert list(bodies(s3).values()) == [objects["k0"]] * (OWNERS_FOR_COPIES_MAX + 1)
    delete_one_by_one(lab, bodies(s3))


def test_a_new_checksum_or_a_key_of_the_client_needs_a_copy_of_the_bytes(lab):
    node = lab.add(serve_args=["--sse-c-without-tls"])
    s3 = node.s3()
    body = os.urandom(MIB)
    s3.put_object(Bucket=BUCKET, Key="source", Body=body, ChecksumAlgorithm="CRC32")
    copy(s3, "source", "same", ChecksumAlgorithm="CRC32")
    wait_for_blobs(lab, 1)

    digest = base64.b64encode(hashlib.sha256(body).digest()).decode()
    assert copy(s3, "source", "new", ChecksumAlgorithm="SHA256")["CopyObjectResult"]["ChecksumSHA256"] == digest
    wait_for_blobs(lab, 2)

    source_key = {f"CopySource{name}": value for name, value in SSE_C.items()}
    copy(s3, "source", "secret", **SSE_C)
    copy(s3, "secret", "secret-too", **SSE_C, **source_key)
    copy(s3, "secret", "plain", **source_key)
    assert outcome(s3.copy_object, Bucket=BUCKET, Key="stolen", CopySource=f"{BUCKET}/secret") == "InvalidRequest"
    wait_for_blobs(lab, 5)

    assert [read(s3, key) for key in ("same", "new", "plain")] == [body] * 3
    for key in ("secret", "secret-too"):
        assert read(s3, key, **SSE_C) == body
        assert outcome(s3.get_object, Bucket=BUCKET, Key=key) == "InvalidRequest"


@pytest.mark.shape(drives=4)
def test_a_copy_to_another_class_of_drives_copies_the_bytes_and_leaves_the_other_owners(lab):
    node = lab.add()
    s3 = node.s3(6)
    for path, name in zip(node.drives, ("ssd", "ssd", "hdd", "hdd")):
        node.does("drive", "class", path, name, "--yes")
    lab.healed()

    def classes_of(key):
        classes = {drive["number"]: drive["class"] for drive in node.member(node)["drives"]}
        blobs = call(node, "locate-object", bucket=BUCKET, key=key)[1]["blobs"]
        return {classes[shard["drive"]] for blob in blobs for shard in blob["shards"]}

    body = node.fill("source", 1, MIB)["source0"]
    copy(s3, "source0", "hot", StorageClass="EXPRESS_ONEZONE")
    copy(s3, "source0", "heated")
    copy(s3, "heated", "heated", StorageClass="EXPRESS_ONEZONE")

    lab.healed()
    assert [classes_of(key) for key in ("source0", "hot", "heated")] == [{"hdd"}, {"ssd"}, {"ssd"}]
    node.wait_for_metric("hamster_index_entries", 3 * 2)
    assert bodies(s3) == dict.fromkeys(("source0", "hot", "heated"), body)


def test_a_copy_onto_itself_that_asks_for_encryption_gets_a_new_data_key(lab, tmp_path):
    master_key = tmp_path / "key"
    master_key.write_bytes(os.urandom(32))
    node = lab.add(serve_args=["--master-key-file", master_key])
    node.does("encrypt")
    s3 = node.s3()
    objects = node.fill("leaked", 1, MIB)
    copy(s3, "leaked0", "copy")
    wait_for_blobs(lab, 1)

    copy(s3, "leaked0", "leaked0", ServerSideEncryption="AES256")

    # Each blob has its own data key.
    wait_for_blobs(lab, 2)
    assert bodies(s3) == objects | {"copy": objects["leaked0"]}


def test_an_encrypted_cluster_shares_only_encrypted_blobs_and_rotates_the_key_of_every_owner(lab, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    for path in (old, new):
        path.write_bytes(os.urandom(32))
    node = lab.add(serve_args=["--master-key-file", old, "--new-master-key-file", new])
    s3 = node.s3()
    objects = node.fill("plain", 1, MIB)
    node.does("encrypt")

    assert copy(s3, "plain0", "encrypted")["ServerSideEncryption"] == "AES256"
    assert "ServerSideEncryption" not in s3.head_object(Bucket=BUCKET, Key="plain0")
    wait_for_blobs(lab, 2)
    objects |= {"encrypted": objects["plain0"]} | write_with_copies(node)
    wait_for_blobs(lab, 5)

    node.does("rotate-key")
    assert node.stop() == 0
    node.serve_args[:4] = ["--master-key-file", new]
    node.start()
    copy(s3, "parts", "later")
    wait_for_blobs(lab, 5)
    assert bodies(s3) == objects | {"later": objects["parts"]}
    delete_one_by_one(lab, bodies(s3))


@pytest.mark.ci
def test_a_quota_counts_each_copy_and_a_refused_copy_frees_nothing(lab):
    node = lab.add()
    s3 = node.s3()
    objects = node.fill("source", 1, MIB)
    name = {"Bucket": BUCKET, "CopySource": f"{BUCKET}/source0"}
    copy(s3, "source0", "copy")
    assert outcome(s3.copy_object, **name, Key="copy", IfNoneMatch="*") == "PreconditionFailed"
    assert outcome(s3.copy_object, **name, Key="copy", IfMatch='"other"') == "PreconditionFailed"
    assert outcome(s3.copy_object, **name, Key="copy", CopySourceIfMatch='"other"') == "PreconditionFailed"

    node.does("quota", BUCKET, "--bytes", "2500KiB")
    usage = node.report("quota", BUCKET)
    assert (usage["objects"], usage["bytes"]) == (2, 2 * MIB)
    upload = s3.create_multipart_upload(Bucket=BUCKET, Key="third")["UploadId"]
    assert outcome(s3.copy_object, **name, Key="third") == "QuotaExceeded"
    assert outcome(s3.upload_part_copy, **name, Key="third", UploadId=upload, PartNumber=1) == "QuotaExceeded"

    s3.delete_object(Bucket=BUCKET, Key="copy")
    assert node.report("quota", BUCKET)["bytes"] == MIB
    wait_for_blobs(lab, 1)
    node.check(objects)


@pytest.mark.shape(drives=1)
def test_a_drain_and_a_repair_move_a_shared_blob_once_for_all_its_owners(lab):
    first, second, *_ = lab.cluster(3)
    first.does("profile", "2+1", "--yes")
    objects = write_with_copies(first)

    # With three nodes, each has a shard of every blob. So both steps must move all blobs.
    lab.add()
    lab.settle()
    lab.retire(first, "--yes")
    lab.settle()
    second.kill()
    lab.replace(second)
    lab.settle()
    lab.healed()
    wait_for_blobs(lab, 3)

    # Without the last of the first nodes, every owner must know both new places.
    with lab.without(lab.nodes[2]) as survivor:
        survivor.check(objects)
    assert "the scrub found no damage" in survivor.does("scrub")
    delete_one_by_one(lab, objects)


def test_a_scrub_a_restart_and_a_rebuild_of_the_metadata_keep_every_owner(lab):
    nodes = lab.cluster(3)
    node = lab.follower()
    objects = write_with_copies(node)
    del objects["parts"]
    node.s3(6).delete_object(Bucket=BUCKET, Key="parts")

    # Two checkpoints purge the log, so the owners must come from one of them.
    for _ in range(2):
        assert "the scrub found no damage" in node.does("scrub")
    time.sleep(3 * PURGE_SECONDS)
    for member in nodes:
        member.kill()
    shutil.rmtree(node.data_dir / "meta")
    start_together(nodes)
    lab.settle()
    assert "rebuilt the metadata store" in node.log()
    assert "the scrub found no damage" in node.does("scrub")

    assert lab.healed()["healthy"]["blobs"] == 3
    node.shows(lambda status: status["health"]["status"] == "OK")
    assert not [line for member in nodes for line in member.log().splitlines() if " ERROR " in line]
    node.check(objects)
    delete_one_by_one(lab, objects)


@pytest.mark.ci
def test_the_copy_of_an_unreadable_object_fails_and_leaves_its_destination(lab):
    """Regression: the copy shared a blob whose drives were gone, and so replaced a good object with a dead one."""
    node = lab.add(drives=4)
    node.does("profile", "1+1", "--yes")
    s3 = node.s3()
    objects = node.fill("k", 40, 200_000)
    node.stop()

    with unmounted(*node.drives[:2]):
        node.start()
        unreadable = next(key for key in objects if outcome(s3.get_object, Bucket=BUCKET, Key=key) != "ok")
        s3.put_object(Bucket=BUCKET, Key="backup", Body=b"good")

        assert outcome(copy, s3=s3, source=unreadable, key="backup") != "ok"
        assert outcome(copy_parts, s3=s3, source=unreadable, key="backup", ranges=[(0, 200_000)]) != "ok"
        assert read(s3, "backup") == b"good"
        node.stop()


def test_damaged_names_every_owner_of_a_lost_blob(lab):
    node = lab.add()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    node.fill("source", 1, MIB)
    s3.create_bucket(Bucket="other")
    copy(s3, "source0", "copy", "other")
    copy(s3, "source0", "deleted")
    upload = copy_parts(s3, "source0", "open", [(0, MIB)])["UploadId"]
    moment()
    s3.delete_object(Bucket=BUCKET, Key="deleted")

    for drive in node.drives:
        rot_extents(drive)
    node.refuses("scrub")
    listed = until(lambda: node.report("damaged")["objects"], 60, "the blob to count as lost")
    assert {(entry["bucket"], entry["key"], entry["upload_id"]) for entry in listed} == {
        (BUCKET, "source0", None),
        (BUCKET, "deleted", None),
        (BUCKET, "open", upload),
        ("other", "copy", None),
    }
    assert outcome(s3.copy_object, Bucket=BUCKET, Key="new", CopySource=f"{BUCKET}/source0") != "ok"


def test_a_shared_multipart_copy_is_replicated_with_its_etag(request, lab):
    remote = Lab()
    request.addfinalizer(remote.close)
    node = lab.add()
    source, replica = connect(node, remote.add())
    replicate(node)

    body = put_in_parts(source, "source", PARTS)
    copy(source, "source", "copy", BOX)
    source.delete_object(Bucket=BUCKET, Key="source")
    caught_up(node)
    copy(source, f"{BOX}/copy", "second", BOX)
    caught_up(node)

    wait_for_blobs(lab, 2)
    assert bodies(replica, BOX) == {"copy": body, "second": body}
    assert etag(replica, "copy", BOX).endswith('-2"') and contents(replica) == contents(source)
    assert verify(node)["repaired"] == 0
