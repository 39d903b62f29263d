"""Rolling upgrades, and the data that every later version must read."""

import hashlib
import json
import lzma
import shutil
import subprocess

import pytest

from support.clients.access import caller, key_command
from support.clients.traffic import DataSet, Load
from support.faults.mounts import holders, serve, unmounted
from support.nodes import next_release
from support.nodes.lab import BUCKET, until
from support.nodes.server import ROOT, binary
from support.services.receiver import Receiver, key_of


@pytest.mark.ci
def test_the_stand_in_for_the_next_release_can_be_made_from_these_sources():
    assert next_release.edited()


def switch(lab, node, program):
    """Restarts a node with another binary, as the operator's guide says."""
    other = next(other for other in lab.nodes if other is not node)
    until(lambda: other.run_command("can-stop", "--node", node.name)[0] == 0, 120, "can-stop")
    assert node.stop() == 0
    node.binary = program
    node.start()


@pytest.mark.serial
def test_three_nodes_are_upgraded_under_load_with_a_rollback(lab):
    old, new = binary(), next_release.build()
    lab.cluster(3)
    leader, second = lab.leader(), lab.follower()
    last, kept, generation = lab.follower(second), DataSet(leader), leader.status()["generation"]
    kept.add(leader, "old")
    with Load(lab).running():
        switch(lab, leader, new)
        switch(lab, second, new)
        assert last.checks()["upgrade"].endswith(f"waits for {last.name}")
        switch(lab, leader, old)
        switch(lab, last, new)
        kept.add(last, "mixed")
        assert last.status()["generation"] == generation
        assert not any(next_release.EXECUTED in node.log() for node in lab.nodes)
        switch(lab, leader, new)
        for node in lab.nodes:
            node.wait_logged(next_release.EXECUTED)
    assert last.status()["generation"] == generation + 1 and "upgrade" not in last.checks()
    kept.finish(second)

    second.stop()
    before, second.binary = second.contents(), old
    assert f"generation {generation + 1}" in second.refusal() and second.contents() == before
    joiner = lab.node()
    # Only a binary of the cluster's generation issues the token.
    joiner.cli_binary = new
    assert f"generation {generation + 1}" in joiner.refusal()


@pytest.mark.serial
def test_removing_the_last_old_node_asks_before_it_ends_the_rollback(lab):
    old, program = lab.add(), next_release.build()
    for _ in range(3):
        new = lab.node()
        new.binary = program
        new.start()
    lab.settle()
    generation = new.status()["generation"]
    new.does("drain", "--node", old.name, "--yes")
    assert "cannot be rolled back" in new.refuses("remove", "--node", old.name)
    new.does("remove", "--node", old.name, "--yes")
    new.wait_logged(f"the cluster has reached generation {generation + 1}")


def check_notification(node, target, key, signing_key):
    """The event that was waiting in the change log arrives, signed with the stored key."""
    receiver = Receiver()
    receiver.signing_key = signing_key
    node.does("target", "update", target, "--webhook", receiver.url)
    assert key_of(receiver.wait_for(1)[0]) == key
    receiver.stop()


def unpack(lab, fixture):
    """Returns a stopped node with the files of a fixture."""
    node = lab.node(drives=0)
    root = node.data_dir.parent
    # A minimal Debian has no xz for tar to call.
    archive = lzma.decompress(fixture.read_bytes())
    subprocess.run(
        ["tar", "--extract", "--no-same-owner", "--file", "-", "--directory", root], input=archive, check=True
    )
    node.founded, node.drives = True, sorted(root.glob("drive-*"))
    node.serve_args += ["--master-key-file", root / "master.key"]
    return node


@pytest.mark.ci
def test_a_server_of_version_0_4_gets_superblocks_and_a_further_copy_of_its_metadata(lab):
    node = unpack(lab, ROOT / "tests/fixtures/0.4.0-generation-9.tar.xz")
    (old_holder,) = {path.parents[2] for path in node.stored("metadata/*/*.wal")}
    markers = [path.read_bytes() for path in node.stored("drive")]
    node.start()

    assert len(node.stored("superblock")) == len(node.drives)
    assert [path.read_bytes() for path in node.stored("drive")] == markers, "version 0.4 needs them for a rollback"
    assert len(holders(node)) == 2

    keys = [entry["Key"] for entry in node.boto3().list_objects_v2(Bucket=BUCKET)["Contents"]]
    node.stop()
    shutil.rmtree(node.data_dir)
    with unmounted(old_holder):
        serve(node)
        assert [entry["Key"] for entry in node.boto3().list_objects_v2(Bucket=BUCKET)["Contents"]] == keys


@pytest.mark.ci
@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("fixture", sorted((ROOT / "tests/fixtures").glob("*.tar.xz")), ids=lambda path: path.name)
def test_the_data_of_each_release_is_read(lab, fixture, source):
    node = unpack(lab, fixture)
    root = node.data_dir.parent
    if source == "backup":
        node.does("recover", "--force", "--from", root / "metadata.backup")
    node.start()
    s3, expected = node.boto3(), json.loads((root / "expected.json").read_text())
    for at, fields in expected["objects"]:
        reply = s3.get_object(**at)
        reply["sha256"] = hashlib.sha256(reply["Body"].read()).hexdigest()
        assert {name: str(reply[name]) for name in fields} == fields
    for at, tags in expected["uploads"]:
        assert [part["ETag"] for part in s3.list_parts(**at)["Parts"]] == tags
    node.does("scrub")
    assert not lab.healed()["lost"]["blobs"] and not node.job("repair")["done_blobs"]
    assert node.report("tune")["out_delay_ms"] == expected["out_delay_ms"]
    for bucket in (entry["Name"] for entry in s3.list_buckets()["Buckets"]):
        sizes = [version["Size"] for version in s3.list_object_versions(Bucket=bucket).get("Versions", [])]
        parts = [
            part["Size"]
            for at, _ in expected["uploads"]
            if at["Bucket"] == bucket
            for part in s3.list_parts(**at)["Parts"]
        ]
        usage = until(lambda: (report := node.report("quota", bucket))["objects"] is not None and report)
        assert (usage["objects"], usage["bytes"], usage["upload_bytes"]) == (len(sizes), sum(sizes), sum(parts))
    for name, objects in expected.get("prefix_quotas", {}).items():
        assert node.report("quota", name)["quota_objects"] == objects
    if "changes" in expected:
        assert node.report("history", "past", "--changes")["changes"] == expected["changes"]
    audited_actions = {record["action"] for record in node.report("audit")["records"]}
    assert audited_actions >= set(expected.get("audited_actions", []))
    for pair in expected.get("keys", []) + expected.get("iam_keys", []):
        assert caller(node, *pair).boto3().list_objects_v2(Bucket=BUCKET)["Contents"]
    for name in expected.get("disabled_keys", []):
        assert key_command(node, "show", name)["state"] == "disabled"
    if "notification" in expected:
        check_notification(node, **expected["notification"])
    # The first change converts the bucket's record to the current form, which must keep the other settings.
    for value in ("first", "second"):
        for call, reply in expected.get("settings", {}).items():
            assert {**getattr(s3, call)(Bucket=BUCKET), "ResponseMetadata": None} == reply
        tag_set = [{"Key": "change", "Value": value}]
        s3.put_bucket_tagging(Bucket=BUCKET, Tagging={"TagSet": tag_set})
        assert s3.get_bucket_tagging(Bucket=BUCKET)["TagSet"] == tag_set
    assert node.report("quota", BUCKET)["quota_objects"] == expected.get("quota_objects")
