"""The system disk of a server is replaced, and then a second small thing goes wrong."""

import shutil
import signal
import subprocess

import pytest

from support.faults import disk
from support.faults.metadata import age
from support.faults.mounts import (
    clone,
    holders,
    recover_other_timeline,
    refusal,
    serve,
    swap_with_clones,
    unmounted,
)
from support.nodes.lab import start_together, until

pytestmark = pytest.mark.ci


def fill(node, prefix):
    return node.fill(f"{prefix}-small", 20, 5000) | node.fill(f"{prefix}-large", 5, 300_000)


def kill_all(nodes):
    for node in nodes:
        node.kill()


def wait_for_inventory(node):
    def is_done(status):
        drives = [drive for member in status["members"] for drive in member["drives"]]
        return all(drive["verified"] and not drive["fault"] for drive in drives)

    node.shows(is_done)


def bring_back(node):
    """Starts a node without its data directory, and follows the advice if it refuses."""
    node.spawn()
    until(lambda: not node.alive() or node.is_ready(), 60, "the start or its refusal")
    if not node.alive():
        assert "`hamster recover --force`" in node.log_tail(1)
        node.does("recover", "--force", *node.drive_flags())
        serve(node)


def test_drives_that_are_mounted_late_after_a_recovery_keep_every_shard(lab):
    """Regression: the start guessed the number of their stores, and the confirmation deleted the shards."""
    node = lab.add(drives=2)
    objects = fill(node, "k")
    node.stop()
    shutil.rmtree(node.data_dir)
    node.cores = 4
    node.does("recover", "--force", *node.drive_flags())

    with unmounted(*node.drives):
        node.spawn()
        until(lambda: node.run_command("tune")[0] == 0, what="the start without drives")
    wait_for_inventory(node)

    assert "deletes" not in node.does("recover", "--confirm")
    node.check(objects)


def test_a_readmitted_member_whose_drives_are_mounted_late_keeps_every_shard(lab):
    first, _, node = lab.cluster(3)
    fill(first, "k")
    node.stop()
    shutil.rmtree(node.data_dir)
    node.cores = 4
    token = first.cli("token", "--data-dir", first.data_dir).split()[-1]
    listen = f"{node.host}:{node.cluster_port}"
    node.does("join", "--readmit", "--token", token, "--listen", listen, *node.drive_flags())

    node.joining = []
    with unmounted(*node.drives):
        node.spawn()
        until(lambda: node.run_command("tune")[0] == 0, 60, "the start without drives")
    wait_for_inventory(node)

    assert "shards are missing from a drive" not in node.log()
    assert "orphan collection" not in node.log()


@pytest.mark.parametrize("drives", [2, 4])
@pytest.mark.parametrize("is_killed", [False, True])
def test_the_drives_alone_survive_the_loss_of_any_one_of_them(lab, drives, is_killed):
    """Regression: there was one copy of the metadata, so its drive decided the fate of every object."""
    node = lab.add(drives=drives)
    objects = age(node)
    copies = holders(node)
    assert len(copies) == 2
    if is_killed:
        # A scrub ends only when the trailing copy has caught up and was read back.
        node.does("scrub")
        node.kill()
    else:
        node.stop()
    clone(*node.drives)

    for dead in copies:
        shutil.rmtree(node.data_dir)
        with unmounted(dead):
            bring_back(node)
            node.check(objects)
            node.stop()
        swap_with_clones(*node.drives)

    # After a clean shutdown, more than half of the drives prove that nothing is lost.
    if drives == 4 and not is_killed:
        assert node.log().count("with every acknowledged write") == 2


def test_the_hard_drives_alone_have_a_copy_of_the_metadata(lab):
    node = lab.add(drives=4)
    for number in range(1, 5):
        command = ["drive", "class", str(number), "ssd" if number <= 2 else "hdd", "--yes"]
        node.cli(*command, "--data-dir", node.data_dir)

    until(lambda: holders(node) == [node.drives[0], node.drives[2]], 60, "a copy on each class")


@pytest.mark.parametrize("pattern, offset", [("*.checkpoint", None), ("*.wal", 20 * 4096 + 30)])
def test_a_scrub_reads_each_copy_back_and_replaces_a_damaged_one(lab, pattern, offset):
    node = lab.add(drives=3)
    objects = fill(node, "k")
    if pattern == "*.checkpoint":
        node.does("scrub")
    damaged, other = holders(node)
    until(lambda: list(damaged.glob(f"metadata/*/{pattern}")), what="the file in the copy")
    disk.flip_bit(min(damaged.glob(f"metadata/*/{pattern}")), offset)

    assert "a copy of the metadata of node1 was damaged" in node.does("scrub")

    holders(node)
    node.stop()
    shutil.rmtree(node.data_dir)
    with unmounted(other):
        serve(node)
        node.check(objects)


def test_a_restore_from_old_clones_does_not_erase_the_newer_drives(lab):
    """Regression: the newer objects answered 404 under health OK, and their metadata was deleted."""
    node = lab.add(drives=2)
    old = fill(node, "old")
    node.stop()
    clone(*node.drives)
    serve(node)
    new = fill(node, "new")
    node.stop()

    shutil.rmtree(node.data_dir)
    swap_with_clones(*node.drives)
    serve(node)
    on_clones = node.fill("on-clones", 2, 5000)
    node.stop()

    swap_with_clones(*node.drives)
    assert "two timelines" in refusal(node)
    assert "another timeline" in node.does("recover", "--force", *node.drive_flags())
    serve(node)
    node.check(old | new)
    node.stop()

    swap_with_clones(*node.drives)
    recover_other_timeline(node)
    node.check(old | on_clones)


def test_two_runs_on_copies_of_all_disks_are_told_apart(lab):
    """Both runs are on one timeline, and give their entries the same terms and indexes."""
    node = lab.add(drives=2)
    node.stop()
    disks = [node.data_dir, *node.drives]
    clone(*disks)
    serve(node)
    first = node.fill("first", 3, 5000)
    node.stop()

    swap_with_clones(*disks)
    serve(node)
    fill(node, "second")
    node.restart()
    node.stop()

    swap_with_clones(*node.drives)
    assert "two timelines" in refusal(node)
    node.does("recover", "--force", *node.drive_flags())
    serve(node)
    node.check(first)


def test_a_confirmation_does_not_give_up_drives_that_were_not_mounted(lab):
    node = lab.add(drives=2)
    node.stop()
    clone(*node.drives)
    serve(node)
    objects = fill(node, "k")
    node.stop()

    swap_with_clones(*node.drives)
    shutil.rmtree(node.data_dir)
    serve(node)
    node.stop()
    swap_with_clones(*node.drives)
    node.does("recover", "--force")

    # The operator changes their mind, and confirms the timeline of the clones while those are mounted.
    swap_with_clones(*node.drives)
    recover_other_timeline(node)
    node.does("recover", "--confirm", "--yes")
    node.stop()

    swap_with_clones(*node.drives)
    assert "two timelines" in refusal(node)
    recover_other_timeline(node)
    node.check(objects)


def test_a_cluster_that_was_recovered_from_old_clones_does_not_erase_the_newer_drives(lab):
    first, second = nodes = lab.cluster(2)
    drives = [*first.drives, *second.drives]

    def recover():
        first.does("recover", "--force", *first.drive_flags())
        serve(first)
        second.readmit(first, "--force", *second.drive_flags())

    first.does("scrub")
    kill_all(nodes)
    clone(*drives)
    start_together(nodes)
    objects = fill(first, "k")
    first.does("scrub")
    kill_all(nodes)

    swap_with_clones(*drives)
    for node in nodes:
        shutil.rmtree(node.data_dir)
    recover()
    first.does("recover", "--confirm", "--yes")
    kill_all(nodes)

    swap_with_clones(*drives)
    for node in nodes:
        assert "two timelines" in refusal(node)
    recover()
    first.check(objects)


@pytest.mark.parametrize("is_running", [False, True], ids=["cloned at rest", "cloned while running"])
def test_a_cluster_that_has_run_on_clones_of_all_disks_does_not_erase_the_newer_drives(lab, is_running):
    """Regression: the members started under health OK, and deleted the newer shards as orphans."""
    first, second = nodes = lab.cluster(2)
    drives = [*first.drives, *second.drives]
    disks = [first.data_dir, second.data_dir, *drives]
    objects = fill(first, "old")
    first.does("scrub")
    if is_running:
        for node in nodes:
            node.process.send_signal(signal.SIGSTOP)
        clone(*disks)
        for node in nodes:
            node.process.send_signal(signal.SIGCONT)
    else:
        kill_all(nodes)
        clone(*disks)
        start_together(nodes)
    objects |= fill(first, "new")
    first.does("scrub")
    kill_all(nodes)

    # The clones run for longer, and write more entries.
    swap_with_clones(*disks)
    for number in range(2):
        start_together(nodes)
        fill(first, f"on-clones-{number}")
        kill_all(nodes)

    swap_with_clones(*drives)
    for node in nodes:
        assert "two timelines" in refusal(node)
    assert "another timeline" in first.does("recover", "--force", *first.drive_flags())
    serve(first)
    second.readmit(first, "--force", *second.drive_flags())
    first.check(objects)
    second.restart()


def test_a_member_with_a_damaged_log_takes_back_the_drives_that_missed_its_resynchronisation(lab):
    nodes = lab.cluster(3)
    node = nodes[0]
    objects = fill(node, "k")
    until(lambda: b"node3" in (node.data_dir / "identity/node").read_bytes())
    node.stop()
    disk.rot(min((node.data_dir / "raft").glob("*.wal")), range(4096, 40_000, 4096))

    with unmounted(node.drives[0]):
        node.start()
        assert "gets the metadata from the other members again" in node.log()
        node.restart()
        node.stop()

    node.start()
    wait_for_inventory(node)
    with lab.without(nodes[1]):
        node.check(objects)


def test_a_running_node_leaves_a_late_drive_with_newer_metadata_alone(lab):
    node = lab.add(drives=2)
    node.stop()
    clone(*node.drives)
    serve(node)
    objects = fill(node, "new")
    node.stop()
    shutil.rmtree(node.data_dir)
    swap_with_clones(*node.drives)
    serve(node)
    node.stop()
    swap_with_clones(*node.drives)

    with unmounted(*node.drives):
        node.spawn()
        until(lambda: node.run_command("tune")[0] == 0, what="the start without drives")
    until(lambda: "missing from this node's log" in node.drive(node.drives[0])["cause"], what="the refusal")
    node.stop()

    assert "two timelines" in refusal(node)
    node.does("recover", "--force")
    serve(node)
    node.check(objects)


def test_a_drive_is_refused_as_the_data_directory(lab):
    """Regression: the node ran two drives in the same files."""
    node = lab.add(drives=2)
    node.stop()
    before = node.contents()
    data_dir, node.data_dir = node.data_dir, node.drives[0]

    assert "because it is a drive" in refusal(node)
    assert "because it is a drive" in node.run_command("recover", "--force", *node.drive_flags())[1]
    node.data_dir = data_dir
    assert node.contents() == before


def test_the_node_moves_to_copies_of_its_drives_while_the_originals_are_still_mounted(lab):
    """Regression: it went on writing to the originals, and advised dropping the new flags."""
    node = lab.add(drives=2)
    objects = fill(node, "old")
    node.stop()
    originals = node.drives
    node.drives = [path.with_suffix(".new") for path in originals]
    for original, copy in zip(originals, node.drives, strict=True):
        subprocess.run(["cp", "-a", original, copy], check=True)

    serve(node)
    objects |= fill(node, "new")
    node.stop()

    for path in originals:
        shutil.rmtree(path)
    serve(node)
    node.check(objects)


def test_a_bare_mount_point_stays_empty_during_a_restore_on_another_machine(lab):
    node = lab.add(drives=3)
    objects = fill(node, "k")
    node.stop()
    shutil.rmtree(node.data_dir)
    node.drives = [path.rename(path.with_name(f"{path.name}-moved")) for path in node.drives]

    with unmounted(node.drives[2]):
        serve(node)
        node.stop()
        assert not list(node.drives[2].iterdir())

    serve(node)
    wait_for_inventory(node)
    node.check(objects)
