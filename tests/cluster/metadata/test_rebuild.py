"""Damage to the metadata store heals by itself, from the checkpoint and the log."""

import shutil

import pytest

from support.clients.generator import load
from support.faults import disk
from support.faults.metadata import age, tables
from support.nodes.lab import BUCKET, start_together, until

REBUILT = "rebuilt the metadata store"


def spoil_rows(node):
    """Damages the last rows in the largest table. They are versions, which no start puts into the cache."""
    table = max(tables(node), key=lambda path: path.stat().st_size)
    disk.flip_bit(table, table.read_bytes().rindex(b"n" * 100))


def fill_with_notes(node):
    objects = {f"z{number:03}": b"body" for number in range(30)}
    s3 = node.s3(6)
    for key, body in objects.items():
        s3.put_object(Bucket=BUCKET, Key=key, Body=body, Metadata={"note": "n" * 1900})
    return objects


@pytest.mark.ci
@pytest.mark.parametrize("finder", ["read", "write", "scrub"])
def test_a_running_node_rebuilds_a_damaged_table(lab, finder):
    """Regression: a flipped bit gave 500s under health OK, and then a crash at each start."""
    node = lab.add(drives=0)
    objects = age(node) | fill_with_notes(node)
    node.restart()
    spoil_rows(node)
    if finder == "write":
        objects |= fill_with_notes(node)
    elif finder == "scrub":
        node.does("scrub")
        assert REBUILT in node.log()
    node.check(objects)
    node.wait_for_metric("hamster_metadata_rebuilds_total", 1)
    assert "metadata_rebuilt" in node.checks()
    node.does("scrub")
    node.restart()
    node.check(objects)


@pytest.mark.ci
def test_a_scrub_finds_damage_that_the_cache_hides(lab):
    node = lab.add(drives=0)
    objects = age(node)
    node.restart()
    node.does("scrub")
    assert REBUILT not in node.log()
    disk.overwrite(tables(node))
    assert "has been rebuilt" in node.does("scrub")
    node.check(objects)


def test_rows_that_no_member_can_confirm_are_neither_served_nor_sent(lab):
    first, second = lab.cluster(2, drives=0)
    objects = age(first)
    second.kill()
    first.kill()
    (first.data_dir / "raft" / "suspect").touch()
    shutil.rmtree(second.data_dir / "raft")
    first.spawn()
    second.spawn()
    first.wait_logged("metadata that passes its check")
    assert not first.is_ready() and not second.is_ready()
    second.kill()
    first.kill()
    first.does("recover", "--force")
    first.start()
    first.check(objects)


@pytest.mark.ci
def test_damage_on_all_members_needs_no_quorum(lab):
    """Regression: the nodes gave up their intact logs, so damage on two of three ended the quorum."""
    nodes = lab.cluster(3, drives=0)
    objects = age(nodes[0])
    for node in nodes:
        node.kill()
    disk.overwrite(tables(nodes[0]))
    for path in (nodes[1].data_dir / "meta").rglob("current"):
        path.unlink()
    shutil.rmtree(nodes[2].data_dir / "meta")
    start_together(nodes)
    for node in nodes:
        node.check(objects)
        assert REBUILT in node.log() and not (node.data_dir / "replaced").exists()
    nodes[0].does("scrub")
    assert "in 3 data directories, checked" in nodes[0].screen()


@pytest.mark.ci
def test_the_older_checkpoint_serves_if_the_newer_one_is_damaged_too(lab):
    node = lab.add(drives=0)
    objects = age(node)
    node.kill()
    shutil.rmtree(node.data_dir / "meta")
    newer = max(node.data_dir.glob("raft/*.checkpoint"))
    disk.flip_bit(newer)
    node.start()
    node.check(objects)
    until(lambda: not newer.exists(), what="the replacement of the damaged checkpoint")


@pytest.mark.ci
def test_a_backup_and_the_log_make_up_for_the_store_and_all_checkpoints(lab):
    """Regression: `recover --from` threw an intact log away."""
    node = lab.add(drives=0)
    objects = age(node)
    backup = node.data_dir.with_name("backup")
    node.does("backup", backup)
    objects |= node.fill("later", 5, 5000)
    node.kill()
    shutil.rmtree(node.data_dir / "meta")
    disk.overwrite(node.data_dir.glob("raft/*.checkpoint"))
    assert "no intact checkpoint" in node.refusal()
    assert "this node's log continues it" in node.does("recover", "--from", backup, "--force")
    node.start()
    node.check(objects)


@pytest.mark.ci
def test_a_bad_sector_early_in_the_only_log_costs_nothing(lab):
    node = lab.add(drives=0)
    objects = age(node)
    node.kill()
    disk.rot(min(node.data_dir.glob("raft/*.wal")), [0, 5 * 4096])
    node.start()
    node.check(objects)
    assert "recovery_unconfirmed" not in node.checks()


@pytest.mark.ci
def test_a_bad_sector_after_the_last_checkpoint_of_the_only_log_needs_an_operator(lab):
    node = lab.add(drives=0)
    node.fill("k", 40, 100)
    node.kill()
    disk.rot(min(node.data_dir.glob("raft/*.wal")), [30 * 4096])
    shutil.rmtree(node.data_dir / "meta")
    assert "`hamster recover --force`" in node.refusal()


@pytest.mark.ci
def test_an_older_copy_of_the_whole_log_is_noticed_although_the_store_was_not_flushed(lab):
    node = lab.add(drives=0)
    log = node.data_dir / "raft"
    older = shutil.copytree(log, node.data_dir.with_name("older"), ignore=shutil.ignore_patterns("*.tmp"))
    # The store notes its last entry every 50 ms, so the first change may be for an earlier one.
    (applied,) = (node.data_dir / "meta").rglob("applied")
    for _ in range(2):
        before = applied.read_bytes()
        node.fill("later", 5, 5000)
        until(lambda before=before: applied.read_bytes() != before)
    node.kill()
    shutil.copytree(older, log, dirs_exist_ok=True)
    assert "but the log ends at entry" in node.refusal()


def test_damage_in_a_part_of_the_log_that_the_startup_skips_is_found_and_replaced_by_a_checkpoint(lab):
    node = lab.add(drives=0)
    objects = node.fill("k", 10, 5000)
    load(node.user, "put", bucket=BUCKET, size=0, connections=1, requests=1200)
    summary = until(lambda: min(node.data_dir.glob("raft/*.summary"), default=None))
    assert node.stop() == 0

    segment = summary.with_suffix(".wal")
    with segment.open("r+b") as file:
        file.seek(100_000)
        file.write(bytes(8192))
    node.start()
    node.wait_logged(f"{segment.name} is damaged")

    until(lambda: not segment.exists(), 120)
    assert node.stop() == 0
    shutil.rmtree(node.data_dir / "meta")
    node.start()
    assert "restoring" not in node.log()
    node.check(objects)
