"""The drives hold copies of the metadata, so a node survives the loss of its data directory."""

import datetime
import re
import shutil
import time

import pytest
from botocore.exceptions import ClientError

from support.faults import disk
from support.faults.metadata import age
from support.faults.mounts import clone, holders, recover_other_timeline, refusal, serve, swap_with_clones, unmounted
from support.nodes.lab import until

RESTORED = "with every acknowledged write"


def on_disks(lab, count):
    """Starts a single node whose drives are file systems of their own."""
    node = lab.node(drives=0)
    node.drives = [disk.mounted(900) for _ in range(count)]
    node.start()
    node.set_up()
    return node


@pytest.mark.ci
@pytest.mark.parametrize("is_aged", [False, True])
def test_the_drives_alone_bring_back_every_acknowledged_object(lab, is_aged):
    """Regression: all writes since the hourly backup were lost, and overwritten keys had neither version."""
    node = lab.add(drives=4)
    objects = age(node) if is_aged else {}
    s3 = node.s3()
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=30)
    locked = s3.put_object(
        Bucket="vault", Key="k", Body=b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=end
    )
    for loss in range(2):
        objects |= node.fill("rewritten", 3, 300_000) | node.fill(f"new{loss}-", 3, 100)
        node.kill()
        shutil.rmtree(node.data_dir)
        node.drives = [path.rename(path.with_name(f"{path.name}-moved")) for path in reversed(node.drives)]
        serve(node)
        node.check(objects)
    assert node.log().count(RESTORED) == 2
    with pytest.raises(ClientError, match="AccessDenied"):
        node.s3().delete_object(Bucket="vault", Key="k", VersionId=locked["VersionId"])
    node.shows(lambda status: status["health"]["status"] == "OK")
    node.does("scrub")
    for path in node.stored("metadata/**/*"):
        assert path.is_dir() or (b"PRIVATE KEY" not in path.read_bytes() and path.stat().st_mode & 0o077 == 0)


@pytest.mark.ci
def test_a_directory_that_was_only_unmounted_does_not_bring_back_its_old_state(lab):
    node = lab.add(drives=3)
    objects = node.fill("k", 3, 5000)
    node.stop()
    with unmounted(node.data_dir):
        serve(node)
        objects |= node.fill("k", 6, 5000)
        node.kill()
    serve(node)
    node.does("scrub")
    node.check(objects)


@pytest.mark.ci
def test_the_drives_of_a_running_node_are_not_taken_over(lab):
    node = lab.add(drives=3)
    other = lab.node(drives=0)
    other.drives = node.drives
    assert "another process uses the drive" in refusal(other)
    assert other.run_command("recover", "--force", *other.drive_flags())[0] == 3
    assert not (other.data_dir / "identity").exists()
    node.stop()
    shutil.copytree(node.data_dir, other.data_dir, dirs_exist_ok=True)
    serve(node)
    assert "another process uses the drive" in other.run_command("recover", "--force")[1]


@pytest.mark.ci
def test_half_of_the_drives_prove_nothing(lab):
    node = lab.add(drives=4)
    node.stop()
    with unmounted(node.data_dir, *node.drives[2:]):
        assert "only 2 of the node's 4 drives" in refusal(node)


@pytest.mark.ci
def test_a_timeline_that_a_restoration_overlooked_is_not_dropped(lab):
    """Regression: late mounts alone lost acknowledged writes."""
    node = lab.add(drives=3)
    node.stop()
    with unmounted(*node.drives):
        node.spawn()
        until(lambda: node.run_command("tune", "--backup-interval=7h")[0] == 0, what="a write without drives")
        node.stop()
    with unmounted(node.data_dir):
        serve(node)
        node.stop()
    assert "two timelines" in refusal(node)
    recover_other_timeline(node)
    assert re.search(r"backup-interval +7 ?h", node.does("tune"))


@pytest.mark.ci
def test_a_later_start_of_the_old_directory_does_not_hide_the_restored_timeline(lab):
    node = lab.add(drives=3)
    assert holders(node) == node.drives[:2]
    node.stop()
    with unmounted(node.data_dir, node.drives[2]):
        serve(node)
        objects = node.fill("later", 30, 5000)
        node.stop()
    with unmounted(*node.drives[:2]):
        serve(node)
        node.stop()
    shutil.rmtree(node.data_dir)
    assert "two timelines" in refusal(node)
    node.does("recover", "--force", *node.drive_flags())
    serve(node)
    node.check(objects)


@pytest.mark.ci
def test_an_unconfirmed_recovery_does_not_hide_a_better_copy_that_returns(lab):
    node = lab.add(drives=4)
    assert holders(node) == node.drives[:2]
    node.stop()
    with unmounted(*node.drives[:2]):
        serve(node)
        objects = node.fill("later", 10, 5000)
        assert holders(node) == node.drives[2:]
        node.stop()
    shutil.rmtree(node.data_dir)
    with unmounted(*node.drives[2:]):
        assert "WARNING: writes may be lost" in node.does("recover", "--force", *node.drive_flags())
        serve(node)
        node.stop()
    assert "another timeline" in node.does("recover", "--force", *node.drive_flags())
    serve(node)
    node.check(objects)


@pytest.mark.ci
def test_a_restoration_keeps_the_shards_that_only_the_old_directory_names(lab):
    node = lab.add(drives=3)
    node.stop()
    older = {path: shutil.copytree(path / "metadata", path.with_suffix(".older")) for path in node.drives}
    serve(node)
    objects = node.fill("later", 30, 5000)
    node.stop()
    for path, copy in older.items():
        shutil.rmtree(path / "metadata")
        copy.rename(path / "metadata")
    with unmounted(node.data_dir):
        serve(node)
        node.does("scrub")
        until(lambda: "drive_unverified" not in node.checks(), what="the inventory")
        node.stop()
    assert "two timelines" in refusal(node)
    recover_other_timeline(node)
    node.check(objects)


@pytest.mark.ci
def test_drives_that_were_added_without_a_flag_are_restored_too(lab):
    node = lab.add(drives=1)
    for number in range(3):
        path = node.data_dir.with_name(f"added{number}")
        path.mkdir()
        node.does("drive", "add", path, "--yes")
    objects = node.fill("k", 6, 300_000)
    node.stop()
    shutil.rmtree(node.data_dir)
    serve(node)
    node.check(objects)


@pytest.mark.ci
def test_an_interrupted_restoration_is_repeated_by_the_next_start(lab):
    node = lab.add(drives=3)
    objects = age(node)
    for name in ("recovering", "identity", "drives", "meta", "raft"):
        node.kill()
        shutil.rmtree(node.data_dir)
        node.spawn()
        while not (node.data_dir / name).exists():
            assert node.process.poll() is None
            time.sleep(0.001)
        node.kill()
        serve(node)
        node.check(objects)
        assert "recovery_unconfirmed" not in node.checks()


@pytest.mark.ci
def test_a_drive_that_returns_while_another_is_missing_does_not_stop_the_node(lab):
    node = lab.add(drives=3)
    node.stop()
    shutil.rmtree(node.data_dir)
    with unmounted(node.drives[2]):
        serve(node)
        node.stop()
    with unmounted(node.drives[1]):
        serve(node)
        node.stop()
    serve(node)
    node.shows(lambda status: status["health"]["status"] == "OK")


@pytest.mark.ci
def test_a_drive_that_was_absent_during_a_restoration_is_used_again(lab):
    node = lab.add(drives=4)
    objects = node.fill("k", 6, 5000)
    late = next(path for path in node.drives if path not in holders(node))
    node.stop()
    shutil.rmtree(node.data_dir)
    with unmounted(late):
        serve(node)
        node.stop()
    serve(node)
    node.shows(lambda status: status["health"]["status"] == "OK")
    node.check(objects)


@pytest.mark.ci
def test_the_timeline_that_a_rollback_has_abandoned_does_not_come_back(lab):
    node = lab.add(drives=3)
    backup = node.data_dir.with_name("backup")
    node.does("backup", backup)
    node.fill("discarded", 20, 100)
    node.stop()
    node.does("recover", "--from", backup, "--discard-log", "--force")
    serve(node)
    node.does("recover", "--confirm", "--yes")
    objects = node.fill("kept", 2, 100)
    node.kill()
    shutil.rmtree(node.data_dir)
    serve(node)
    node.check(objects)


@pytest.mark.ci
def test_a_copy_that_has_gone_back_in_time_is_not_believed(lab):
    node = lab.add(drives=3)
    copies = [holder / "metadata" for holder in holders(node)]
    node.stop()
    clone(*copies)
    serve(node)
    node.fill("later", 3, 100)
    node.stop()
    swap_with_clones(*copies)
    shutil.rmtree(node.data_dir)
    assert "the current copy of the metadata, on drive 1, is missing or damaged" in refusal(node)


@pytest.mark.ci
def test_one_log_bridges_a_bad_sector_in_the_other(lab):
    node = lab.add(drives=3)
    objects = node.fill("k", 40, 100)
    holder, trailing = holders(node)
    node.kill()
    shutil.rmtree(next(trailing.glob("metadata/*/")))
    disk.rot(min(node.data_dir.glob("raft/*.wal")), [20 * 4096])
    disk.rot(min(holder.glob("metadata/*/*.wal")), [30 * 4096])
    serve(node)
    assert RESTORED in node.log()
    node.check(objects)


@pytest.mark.root
def test_a_copy_moves_off_a_hung_drive_and_the_one_left_behind_is_not_believed(lab):
    node = on_disks(lab, 4)
    objects = age(node)
    left_behind, _ = holders(node)
    node.shows(lambda status: status["data"]["tolerates"]["drives"] == 1)
    assert "in 1 data directory and on 2 drives, checked" in node.screen()
    with disk.frozen(left_behind):
        objects |= node.fill("during", 5, 5000)
        until(lambda: left_behind not in holders(node), 60, "the move of the copy")
        current = holders(node)
        objects |= node.fill("after", 5, 5000)
        node.process.kill()
    node.process.wait(60)
    shutil.rmtree(node.data_dir)
    with unmounted(*(path / "metadata" for path in node.drives if path != left_behind)):
        assert "only 1 of the node's 4 drives" in refusal(node)
    with unmounted(*(next(path.glob("metadata/*/")) for path in current)):
        assert "the current copy of the metadata" in refusal(node)
    serve(node)
    node.check(objects)
    until(lambda: len({path.parent for path in node.stored("metadata/*/*.wal")}) == 2, what="the removal of old copies")


@pytest.mark.root
def test_a_node_without_a_copy_says_so_and_promises_nothing(lab):
    node = on_disks(lab, 3)
    copies = holders(node)
    node.stop()
    for holder in copies:
        shutil.rmtree(holder / "metadata")
    ballasts = [disk.fill(path, 20 * disk.MIB) for path in node.drives]
    node.start()
    assert "metadata_copies" in node.checks()
    assert node.status()["data"]["tolerates"]["drives"] == 0
    node.wait_for_metric("hamster_metadata_copies", 1)
    for ballast in ballasts:
        ballast.unlink()
    node.wait_for_metric("hamster_metadata_copies", 3)
