"""SSDs and hard drives in one cluster. The drives of a test share a disk, so `hamster drive class` sets their
classes."""

import datetime
import os
import re
import shutil
import threading

import pytest

from support.clients.access import outcome
from support.clients.admin import call
from support.faults import disk
from support.nodes.lab import BUCKET, KIB, MIB, until

PAST = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
SMALL, LARGE = 4 * KIB, 600 * KIB


def set_classes(node, *classes):
    for path, name in zip(node.drives, classes):
        said = node.does("drive", "class", path, name, "--yes")
    return said


def mixed_cluster(lab):
    """Three nodes with an SSD and two hard drives each. Returns a follower."""
    for node in lab.cluster(3, drives=3):
        set_classes(node, "ssd", "hdd", "hdd")
    lab.healed()
    return lab.follower()


def profile_of(node, key):
    """Returns the profile with which an object was really stored."""
    (blob,) = call(node, "locate-object", bucket=BUCKET, key=key)[1]["blobs"]
    return f"{blob['data_shards']}+{len(blob['shards']) - blob['data_shards']}"


def class_rows(node):
    """Returns the cells of each class in the text of `hamster status`."""
    rows = [re.split(r"\s{2,}", line) for line in node.screen().splitlines()]
    heads = next(row for row in rows if row[0] == "class")
    return {row[0]: dict(zip(heads, row)) for row in rows if row[0] in ("ssd", "hdd")}


def classes_of(node, key, bucket=BUCKET):
    """Returns the classes of the drives that hold an object's shards."""
    by_drive = {
        (member["name"], drive["number"]): drive["class"]
        for member in node.status()["members"]
        for drive in member["drives"]
    }
    blobs = call(node, "locate-object", bucket=bucket, key=key)[1]["blobs"]
    return {by_drive[shard["node"], shard["drive"]] for blob in blobs for shard in blob["shards"]}


@pytest.mark.ci
def test_size_storage_class_and_bucket_choose_the_drives(lab):
    node = mixed_cluster(lab)
    s3 = node.s3(6)
    node.does("bucket", "create", "hot", "--storage-class", "EXPRESS_ONEZONE")
    expected = [
        (BUCKET, SMALL, None, "ssd"),
        (BUCKET, LARGE, None, "hdd"),
        (BUCKET, SMALL, "STANDARD_IA", "hdd"),
        (BUCKET, LARGE, "EXPRESS_ONEZONE", "ssd"),
        ("hot", LARGE, None, "ssd"),
        ("hot", LARGE, "STANDARD", "hdd"),
    ]
    for number, (bucket, size, storage_class, drives) in enumerate(expected):
        header = {"StorageClass": storage_class} if storage_class else {}
        key, body = f"k{number}", os.urandom(size)
        s3.put_object(Bucket=bucket, Key=key, Body=body, **header)
        s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/{key}", **header)
        upload = {"Bucket": bucket, "Key": "parts"}
        upload["UploadId"] = s3.create_multipart_upload(**upload, **header)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=body)["ETag"]}
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        for name in (key, "copy", "parts"):
            assert classes_of(node, name, bucket) == {drives}, (number, name)
    assert s3.head_object(Bucket="hot", Key="k4")["StorageClass"] == "EXPRESS_ONEZONE"
    assert 'storage-class = "EXPRESS_ONEZONE"' in node.does("bucket", "show", "hot")

    data = lab.healed()
    assert node.job("transition")["done_blobs"] == 0, "every object was written to its class at once"
    ssd, hdd = data["classes"]
    assert [(it["name"], it["drives"], it["profile"]) for it in (ssd, hdd)] == [("ssd", 3, "1+2"), ("hdd", 6, "4+2")]
    assert ssd["tolerates"]["nodes"] == hdd["tolerates"]["nodes"] == 1
    assert ssd["used_bytes"] + hdd["used_bytes"] == data["used_bytes"]
    assert "hdd" in node.screen()
    until(lambda: 'hamster_class_tolerated_failures{class="hdd",domain="node"} 1' in node.admin("/metrics")[1])


def test_a_transition_moves_objects_that_stay_readable(lab):
    node = mixed_cluster(lab)
    s3 = node.s3(6)
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    objects = node.fill("old/small", 10, SMALL) | node.fill("new/small", 1, SMALL)
    objects["old/large"] = os.urandom(LARGE)
    s3.put_object(Bucket=BUCKET, Key="old/large", Body=objects["old/large"], StorageClass="EXPRESS_ONEZONE")
    upload = {"Bucket": BUCKET, "Key": "old/parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, StorageClass="EXPRESS_ONEZONE")["UploadId"]
    bodies = [os.urandom(5 * MIB), os.urandom(SMALL)]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    objects["old/parts"] = b"".join(bodies)
    before = s3.head_object(Bucket=BUCKET, Key="old/parts")
    assert all(classes_of(node, key) == {"ssd"} for key in objects)

    stop, failures = threading.Event(), []

    def read():
        try:
            while not stop.is_set():
                node.check(objects)
        except Exception as error:
            failures.append(error)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        transitions = [{"Date": PAST, "StorageClass": name} for name in ("STANDARD_IA", "GLACIER_IR")]
        rule = {"ID": "cool", "Status": "Enabled", "Filter": {"Prefix": "old/"}, "Transitions": transitions}
        s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": [rule]})
        old = [key for key in objects if key.startswith("old/")]
        until(lambda: all(classes_of(node, key) == {"hdd"} for key in old), 120, "the objects to move")
    finally:
        stop.set()
        reader.join()
    assert not failures
    node.check(objects)
    assert classes_of(node, "new/small0") == {"ssd"}
    after = s3.head_object(Bucket=BUCKET, Key="old/parts")
    assert after["StorageClass"] == "GLACIER_IR"
    assert all(after[field] == before[field] for field in ("ETag", "VersionId", "LastModified"))
    assert len(s3.list_object_versions(Bucket=BUCKET)["Versions"]) == len(objects)


def test_a_lost_class_loses_nothing_and_stops_no_write(lab):
    node = lab.add(drives=0)
    nodes = [node, lab.add(drives=0), lab.add(drives=0)]
    lab.settle()
    # With one drive on each node, the class of SSDs is one node.
    node.does("drive", "class", "0", "hdd")
    nodes[1].does("drive", "class", "0", "hdd")
    code, said = nodes[2].run_command("drive", "class", "0", "ssd")
    assert code != 0 and "from 2+1 to 1+1" in said and node.status()["data"]["classes"] == []
    assert "1+1" in nodes[2].does("drive", "class", "0", "ssd", "--yes")
    data = lab.healed()
    assert data["usable_bytes"] <= data["free_bytes"] / 2, "large objects are stored twice"
    objects = node.fill("small", 3, SMALL) | node.fill("large", 3, LARGE)
    assert classes_of(node, "small0") == {"ssd", "hdd"}, "two copies on one node would not survive its loss"
    assert classes_of(node, "large0") == {"hdd"}
    assert "ssd drives alone would tolerate fewer failures" in str(node.status()["health"]["checks"])

    with lab.without(nodes[2]):
        objects |= node.fill("spilled", 3, SMALL)
        node.check(objects)
        assert classes_of(node, "spilled0") == {"hdd"}
        until(lambda: "of the class ssd" in node.checks().get("class_spilled", ""))
    until(lambda: classes_of(node, "spilled0") == {"ssd", "hdd"}, 90, "the copies to move back")
    lab.healed()
    assert "class_spilled" not in node.checks()
    node.check(objects)


@pytest.mark.ci
def test_a_cluster_of_one_class_shows_nothing_new(lab):
    node = lab.add()
    node.fill("k", 1, SMALL)
    assert "class" not in node.screen().split() and "transition" not in node.does("jobs", "--all")
    until(lambda: "hamster_health_status " in node.admin("/metrics")[1])
    assert "hamster_class" not in node.admin("/metrics")[1] and "transition" not in node.admin("/metrics")[1]
    assert "once the cluster has both" in set_classes(node, "hdd", "hdd")
    assert node.status()["data"]["classes"] == []
    assert "has no drive 9" in node.refuses("drive", "class", "9", "ssd")


def test_classes_can_be_turned_off_and_on(lab):
    nodes = lab.cluster(3)
    node = nodes[0]
    node.does("tune", "--drive-classes", "off")
    for member in nodes:
        set_classes(member, "ssd", "hdd")
    assert "from 4+2 to 1+2" in node.refuses("tune", "--drive-classes", "on")
    node.does("profile", "2+1", "--yes")
    objects = node.fill("k", 20, LARGE)
    lab.healed()
    assert set.union(*(classes_of(node, key) for key in objects)) == {"ssd", "hdd"}
    assert "treats them the same" in node.checks()["classes_unused"]
    node.does("tune", "--drive-classes", "on")
    until(lambda: all(classes_of(node, key) == {"hdd"} for key in objects), 120, "the objects to move")
    node.check(objects)
    assert outcome(node.s3().put_object, Bucket=BUCKET, Key="k", StorageClass="WARM") == "InvalidStorageClass"


def test_a_replacement_gets_the_class_that_was_set(lab):
    node = lab.add(drives=2)
    set_classes(node, "ssd", "hdd")
    new = node.drives[0].with_name("replacement")
    new.mkdir()
    node.does("drive", "replace", "1", new, "--yes")
    node.shows(lambda _: node.drive(new)["class"] == "ssd")

    node.stop()
    node.drives[0] = new
    shutil.rmtree(new)
    new.mkdir()
    node.serve_args += ["--replaces-drive", "3"]
    node.start()
    node.shows(lambda _: [it["class"] for it in node.member(node)["drives"] if it["number"] == 4] == ["ssd"])


@pytest.mark.root
def test_drive_add_asks_before_the_first_hard_drives_double_the_space(lab):
    nodes = lab.cluster(3, drives=2)
    for node in nodes:
        set_classes(node, "ssd", "ssd")
    paths = [disk.mounted(256) for _ in nodes]
    for node, path in zip(nodes[:2], paths):
        node.does("drive", "add", path, "--yes")
        node.does("drive", "class", path, "hdd", "--yes")
    assert "from 4+2 to 1+2" in nodes[2].refuses("drive", "add", paths[2])


@pytest.mark.parametrize(
    "classes, too_small",
    [
        pytest.param([("ssd", "ssd", "hdd")] * 3, [], id="few-hard-drives", marks=pytest.mark.ci),
        pytest.param([("ssd", "hdd", "hdd")] * 3, [], id="few-ssds"),
        pytest.param([("ssd", "hdd"), ("hdd", "hdd"), ("hdd", "hdd")], ["ssd"], id="ssds-on-one-node"),
        pytest.param([("ssd", "hdd"), ("ssd", "ssd"), ("ssd", "ssd")], ["hdd"], id="hard-drives-on-one-node"),
        pytest.param([("ssd", "ssd", "ssd", "hdd", "hdd", "hdd")], [], id="one-node"),
    ],
)
def test_the_profiles_that_are_shown_are_used_and_the_rooms_add_up(lab, classes, too_small):
    for node, own_classes in zip(lab.cluster(len(classes), drives=len(classes[0]), cores=1), classes):
        set_classes(node, *own_classes)
    lab.healed()
    node = lab.nodes[0]

    s3 = node.s3(6)
    s3.put_object(Bucket=BUCKET, Key="default", Body=bytes(LARGE))
    for name, storage_class in (("ssd", "EXPRESS_ONEZONE"), ("hdd", "STANDARD_IA")):
        s3.put_object(Bucket=BUCKET, Key=f"large-{name}", Body=bytes(LARGE), StorageClass=storage_class)
        s3.put_object(Bucket=BUCKET, Key=f"small-{name}", Body=bytes(SMALL), StorageClass=storage_class)

    data, rows = lab.healed(), class_rows(node)
    assert data["profile"] == profile_of(node, "default")
    assert f"of objects, profile {data['profile']}" in node.screen()
    for it in data["classes"]:
        name = it["name"]
        assert it["profile"] == rows[name]["profile"] == profile_of(node, f"large-{name}")
        assert it["small_profile"] == rows[name]["small"] == profile_of(node, f"small-{name}")
        assert f"of the class {name} use {it['profile']}" in node.does("profile")
        assert it["is_too_small"] == (rows[name]["room"] == "shared") == (name in too_small)

    # All drives share a file system, whose space must count only once.
    assert sum(it["free_bytes"] for it in data["classes"]) == data["free_bytes"]
    rooms = sum(it["usable_bytes"] or 0 for it in data["classes"])
    assert 0 < rooms <= data["usable_bytes"] < data["free_bytes"]
    assert rooms == data["usable_bytes"] or "hdd" in too_small


def test_a_drain_and_a_new_profile_forecast_the_profiles_of_the_classes(lab):
    for node in lab.cluster(3, drives=3, cores=1):
        set_classes(node, "ssd", "ssd", "hdd")
    lab.healed()
    node = lab.nodes[0]

    said = node.refuses("profile", "2+1")
    assert "profile on hdd drives: 1+2 -> 2+1" in said and "profile: 4+2" not in said

    said = node.does("drain", "--node", "node3", "--yes")
    assert "class hdd: 1+2 -> 2+2; storage overhead: 3.00x -> 2.00x" in said and "profile: 4+2" not in said
    lab.healed()
    node.fill("k", 1, LARGE)
    assert profile_of(node, "k0") == "2+2"


def test_there_is_room_while_both_classes_need_each_other(lab):
    for node in lab.cluster(3, cores=1):
        set_classes(node, "ssd", "hdd")
    lab.healed()

    with lab.without(lab.nodes[2]) as node:
        node.fill("k", 1, LARGE)
        data = node.status()["data"]
        assert classes_of(node, "k0") == {"ssd", "hdd"} and profile_of(node, "k0") == data["profile"] == "1+2"
        assert data["usable_bytes"] > 0 and [it["usable_bytes"] for it in data["classes"]] == [None, None]


@pytest.mark.root
def test_a_full_class_has_no_room_and_shows_the_profile_of_what_spills(lab):
    for number in range(3):
        node = lab.node(drives=0, cores=1)
        node.drives = [disk.mounted(400) for _ in range(3)]
        node.start()
        if number == 0:
            node.set_up()
    lab.settle()
    for node in lab.nodes:
        set_classes(node, "ssd", "hdd", "hdd")
    data = lab.healed()
    assert data["usable_bytes"] == sum(it["usable_bytes"] for it in data["classes"])

    for node in lab.nodes:
        for point in node.drives[1:]:
            disk.fill(point, 20 * MIB)
    data = node.shows(lambda status: status["data"]["classes"][1].get("narrowed_profile") == "1+2")["data"]
    ssd, hdd = data["classes"]
    assert hdd["usable_bytes"] == 0 and data["usable_bytes"] == ssd["usable_bytes"] > 0
    assert class_rows(node)["hdd"]["profile"] == "4+2, now 1+2"

    node.fill("k", 1, LARGE)
    assert (classes_of(node, "k0"), profile_of(node, "k0")) == ({"ssd"}, "1+2")
