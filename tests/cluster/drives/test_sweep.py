"""The orphan sweep deletes nothing that the metadata names, and stops when its findings look like a mistake."""

import os
import re
import shutil

import pytest

from support.nodes.lab import BUCKET, start_together, until


def swept(node):
    """Counts the orphans that a node has ever swept. Unlike the metric, the log does not lag."""
    return sum(map(int, re.findall(r"orphan collection finished.*blobs=(\d+)", node.log())))


def mixed(node, prefix="k"):
    return node.fill(f"{prefix}-small", 8, 5000) | node.fill(f"{prefix}-large", 4, 300_000)


def start_and_take_inventory(node):
    """Starts a node, and waits until its drives have been swept."""
    earlier = node.log().count("inventory finished")
    node.start()
    node.shows(lambda status: all(drive["verified"] for drive in status["members"][0]["drives"]))
    until(lambda: node.log().count("inventory finished") > earlier)


def swap_stores(drive):
    """Swaps the two stores of a drive. A log whose header is erased takes the number of the store that opens it."""
    first, second = sorted(drive.glob("core-*"))
    aside = first.rename(drive / "aside")
    second.rename(first)
    aside.rename(second)
    for log in drive.glob("core-*/log-*.seg"):
        with log.open("r+b") as file:
            file.write(bytes(4096))


def test_shards_in_the_wrong_store_are_neither_swept_nor_counted_by_a_confirmation(lab):
    node = lab.add(drives=1)
    objects = mixed(node)
    node.stop()
    swap_stores(node.drives[0])
    start_and_take_inventory(node)
    assert node.blobs("lost") == len(objects) and swept(node) == 0

    node.stop()
    node.does("recover", "--force")
    start_and_take_inventory(node)
    assert "deletes" not in node.does("recover", "--confirm")

    node.stop()
    swap_stores(node.drives[0])
    node.start()
    lab.healed()
    node.check(objects)


def test_shards_in_the_wrong_store_are_swept_once_their_objects_are_deleted(lab):
    node = lab.add(drives=1)
    objects = mixed(node)
    node.stop()
    swap_stores(node.drives[0])
    start_and_take_inventory(node)
    assert swept(node) == 0

    for key in objects:
        node.s3(6).delete_object(Bucket=BUCKET, Key=key)
    until(lambda: swept(node) == len(objects), 60)


def save_shards(node):
    """Copies the stores of a stopped node's first drive, for `roll_back_shards`."""
    for store in node.drives[0].glob("core-*"):
        shutil.copytree(store, node.drives[0].with_name("earlier") / store.name)


def roll_back_shards(node):
    for store in list(node.drives[0].glob("core-*")):
        shutil.rmtree(store)
        (node.drives[0].with_name("earlier") / store.name).rename(store)


def replace_objects(lab, objects):
    """Gives objects new contents, and waits until no old shard is left for the reclaim queue to delete."""
    first = lab.nodes[0]

    def stored_shards():
        return [node.metric("hamster_index_entries") for node in lab.nodes]

    until(lambda: all(stored_shards()))
    for key in objects:
        first.s3(6).delete_object(Bucket=BUCKET, Key=key)
    until(lambda: not any(stored_shards()))

    replaced = {key: os.urandom(len(body)) for key, body in objects.items()}
    for key, body in replaced.items():
        first.s3(6).put_object(Bucket=BUCKET, Key=key, Body=body)
    lab.healed()
    return replaced


def overwrite_and_roll_back(lab, node):
    """Overwrites all objects, stops the node, and gives its first drive the earlier shards. Returns the objects."""
    objects = mixed(node)
    lab.healed()
    node.stop()
    save_shards(node)
    node.start()
    objects = replace_objects(lab, objects)
    node.stop()
    roll_back_shards(node)
    return objects


def test_a_held_sweep_outlasts_a_restart_and_an_operator_can_release_it(lab):
    node = lab.add(drives=1)
    objects = overwrite_and_roll_back(lab, node)
    for _ in range(2):
        start_and_take_inventory(node)
        assert swept(node) == 0
        assert "is missing 12 shards, and holds 12 shards" in node.checks()["sweep_held"]
        node.stop()

    start_and_take_inventory(node)
    question = node.refuses("recover", "--confirm")
    assert "warning" in question and "holds 12 shards" in question and "--yes" in question, question
    assert "sweep_held" in node.checks() and swept(node) == 0

    assert "released" in node.does("recover", "--confirm", "--yes")
    until(lambda: swept(node) == len(objects))
    assert "sweep_held" not in node.checks()


def test_a_hold_ends_when_the_objects_of_the_missing_shards_are_deleted(lab):
    node = lab.add(drives=1)
    objects = overwrite_and_roll_back(lab, node)
    start_and_take_inventory(node)
    assert swept(node) == 0

    # Two are left, so the drive is still missing shards.
    for key in list(objects)[2:]:
        node.s3(6).delete_object(Bucket=BUCKET, Key=key)
    until(lambda: swept(node) == len(objects), 60)
    assert "sweep_held" not in node.checks()


@pytest.mark.ci
def test_a_drive_that_was_rolled_back_is_repaired_and_swept_without_an_operator(lab):
    node = lab.add(drives=2)
    objects = overwrite_and_roll_back(lab, node)
    node.start()
    node.wait_logged("the orphan sweep is held")
    lab.healed()
    until(lambda: swept(node) == len(objects), 60)
    node.shows(lambda status: status["health"]["status"] == "OK")
    node.check(objects)


@pytest.mark.ci
def test_the_confirmation_of_a_recovery_keeps_held_shards_and_a_second_one_releases_them(lab):
    node = lab.add(drives=1)
    objects = mixed(node)
    backup = node.data_dir.with_name("backup")
    node.does("backup", backup)
    replace_objects(lab, objects)
    node.stop()
    node.does("recover", "--force", "--from", backup, "--discard-log")
    start_and_take_inventory(node)

    inventories = node.log().count("inventory finished")
    said = node.does("recover", "--confirm", "--yes")
    assert "deletes 0 shards" in said and "holds 12 shards" in said and "shards are kept" in said, said
    until(lambda: node.log().count("inventory finished") > inventories)
    assert "sweep_held" in node.checks() and swept(node) == 0

    assert "released" in node.does("recover", "--confirm", "--yes")
    until(lambda: swept(node) == len(objects))


def test_other_nodes_report_a_held_sweep_and_only_its_own_node_releases_it(lab):
    """Most shards of each object are lost, so that repair cannot end the hold."""
    first, *rolled_back = nodes = lab.cluster(3, drives=1)
    objects = first.fill("k", 8, 300_000)
    lab.healed()
    for node in nodes:
        node.stop()
    for node in rolled_back:
        save_shards(node)
    start_together(nodes)
    lab.settle()
    lab.healed()
    replace_objects(lab, objects)
    for node in nodes:
        node.stop()
    for node in rolled_back:
        roll_back_shards(node)
    start_together(nodes)

    def held_nodes():
        members = first.report("status")["members"]
        return [member["name"] for member in members if member["drives"][0]["held_sweep"]]

    until(lambda: held_nodes() == [node.name for node in rolled_back])
    assert "sweep_held" in first.checks()
    assert "no recovery is waiting" in first.does("recover", "--confirm", "--yes")
    rolled_back[0].does("recover", "--confirm", "--yes")
    until(lambda: swept(rolled_back[0]) == 8)
    assert held_nodes() == [rolled_back[1].name] and swept(rolled_back[1]) == 0
