"""A node with several drives: they are added, drained and replaced, and one that fails is named and skipped."""

import contextlib
import shutil
import socket
import subprocess
import time

import pytest

from support.clients.traffic import Load
from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until


def mixed(node, prefix):
    return {**node.fill(f"{prefix}-small", 12, 5000), **node.fill(f"{prefix}-large", 12, 300_000)}


def numbers(status):
    return [drive["number"] for drive in status["members"][0]["drives"]]


def wait_named(node, path, *faults):
    """Waits until status gives one of `faults` for the drive at `path`, and warns of it. Returns the drive's entry."""
    until(lambda: node.drive(path)["fault"] in faults, 60, f"{path} to be {faults}")
    node.shows(
        lambda status: (
            status["health"]["status"] != "OK"
            and any(str(path) in check["message"] for check in status["health"]["checks"])
        )
    )
    return node.drive(path)


def check_without(node, path, objects):
    """Proves that the other drives suffice."""
    node.stop()
    shutil.rmtree(path)
    node.start()
    node.check(objects)


@pytest.mark.ci
def test_a_missing_drive_is_skipped_and_then_replaced(lab):
    node = lab.add(drives=3)
    objects, lost = mixed(node, "before"), node.drives[1]
    data = lab.healed()
    assert (data["profile"], data["tolerates"]["drives"], data["tolerates"]["nodes"]) == ("2+1", 0, 0), (
        "one file system"
    )
    assert "metadata" in node.screen()
    check_without(node, lost, objects)
    assert "--replaces-drive 2" in wait_named(node, lost, "missing")["cause"] and not lost.exists()
    objects.update(mixed(node, "during"))
    node.serve_args += ["--replaces-drive", "2"]
    node.restart()
    node.shows(lambda status: numbers(status) == [1, 3, 4])
    assert lab.healed()["other_profile"]["blobs"] == 0
    # The flag is harmless if it is left in.
    check_without(node, node.drives[0], objects)
    assert numbers(node.status()) == [1, 3, 4]


def test_a_drive_is_added_filled_drained_and_removed(lab):
    node = lab.add(drives=3)
    objects, old = {**mixed(node, "k"), **node.fill("many", 200, 140_000)}, node.drives[0]
    new = node.add_drive()
    node.restart()
    until(lambda: node.drive(new)["shards"], what="rebalancing")
    lab.healed()

    def is_balanced():
        used = [drive["used_bytes"] for drive in node.member(node)["drives"]]
        return used == pytest.approx([sum(used) / 4] * 4, rel=0.2)

    # A moved shard still takes space on its old drive until it has been reclaimed.
    until(is_balanced, what="equal use of the drives")
    assert "drain" in node.refuses("remove", "--node", node.name, "--drive", old)
    node.does("drain", "--node", node.name, "--drive", old)
    assert (node.drive(old)["state"], node.drive(old)["shards"]) == ("draining", 0)
    job = until(lambda: not (job := node.job("drain"))["running"] and job)
    assert 0 < job["read_bytes"] <= 1.1 * job["written_bytes"]
    node.does("undrain", "--node", node.name, "--drive", "1")
    until(lambda: node.drive(old)["shards"], what="shards to return")
    node.does("drain", "--node", node.name, "--drive", "1")
    node.does("remove", "--node", node.name, "--drive", "1")
    node.shows(lambda status: numbers(status) == [2, 3, 4])
    node.restart()
    assert "was removed" in node.screen() and numbers(node.status()) == [2, 3, 4]
    node.drives.remove(old)
    shutil.rmtree(old)
    check_without(node, new, objects)


def test_a_drive_that_still_works_is_replaced_without_a_loss_of_redundancy(lab):
    node = lab.add(drives=3)
    objects, old = mixed(node, "k"), node.drives.pop(0)
    node.restart()
    assert lab.healed() and node.drive(old)["state"] == "active", "its flag was only left out"
    node.add_drive()
    node.serve_args += ["--replaces-drive", "1"]
    node.restart()
    node.shows(lambda status: numbers(status) == [2, 3, 4])
    assert node.job("drain")["done_blobs"] and not node.job("repair")["done_blobs"]
    shutil.rmtree(old)
    check_without(node, node.drives[0], objects)


def test_the_data_directory_stays_a_drive_only_if_it_is_named(lab):
    node = lab.add(drives=0)
    objects = mixed(node, "k")
    node.drives = [node.data_dir]
    other = node.add_drive()
    node.restart()
    node.shows(lambda status: numbers(status) == [0, 1] and status["data"]["profile"] == "1+1")
    assert lab.healed() and node.drive(node.data_dir)["state"] == "active"
    check_without(node, other, objects)


def test_drives_are_recognised_at_each_others_paths(lab):
    node = lab.add(drives=3)
    objects, (first, second, _) = mixed(node, "k"), node.drives
    node.stop()
    exchange(first, second)
    node.start()
    assert lab.healed() and (node.drive(first)["number"], node.drive(second)["number"]) == (2, 1)
    assert not node.job("repair")["done_blobs"]
    check_without(node, node.drives[2], objects)


def exchange(first, second):
    spare = first.with_name("spare")
    for old, new in ((first, spare), (second, first), (spare, second)):
        old.rename(new)


def files(path):
    return {file: (file.stat().st_size, file.stat().st_mtime_ns) for file in path.rglob("*")}


def test_a_drive_of_another_node_is_left_alone(lab):
    node, stranger = lab.add(drives=3), lab.node(drives=1, first=None)
    stranger.start()
    stranger.stop()
    objects, path = mixed(node, "before"), node.drives[0]
    node.stop()
    exchange(path, stranger.drives[0])
    before = files(path)
    node.start()
    assert "another node" in wait_named(node, path, "missing")["cause"]
    objects.update(mixed(node, "during"))
    node.check(objects)
    node.stop()
    assert files(path) == before
    exchange(path, stranger.drives[0])
    node.start()
    lab.healed()
    check_without(node, node.drives[1], objects)


@pytest.mark.parametrize("drives", [0, 3])
def test_the_number_of_cores_can_change(lab, drives):
    node, objects = lab.add(drives=drives), {}
    for cores, stop in ((1, node.stop), (4, node.kill), (3, node.kill)):
        objects.update(mixed(node, f"to-{cores}"))
        stop()
        node.cores = cores
        node.start()
        node.shows(lambda status: len(status["cores"]) == cores)
        node.check(objects)
    assert lab.healed()["healthy"]["blobs"] == len(objects) and not node.job("repair")["done_blobs"]


@pytest.mark.ci
def test_a_directory_of_the_previous_format_is_refused_and_not_changed(lab):
    node = lab.add()
    node.stop()
    (node.data_dir / "drives").rename(node.data_dir / "cores")
    before = files(node.data_dir)
    assert "earlier version" in node.refusal()
    assert {path.name for path, _ in files(node.data_dir).items() ^ before.items()} <= {"lock"}


def node_with_own_disk(lab):
    """Returns a node with three drives on three file systems, and the last of them, which is a mount point."""
    node = lab.node(drives=1)
    node.drives += [disk.mounted(1024) for _ in range(2)]
    node.start()
    node.set_up()
    return node, node.drives[-1]


@contextlib.contextmanager
def hung(node, point):
    with disk.frozen(point):
        yield ("hung",)


@contextlib.contextmanager
def read_only(node, point):
    with disk.immutable(point):
        yield ("failing",)


@contextlib.contextmanager
def unmounted(node, point):
    subprocess.run(["umount", "-l", point], check=True)
    yield ("missing",)
    assert not list(point.iterdir()), "the bare mount point was written"
    until(lambda: not disk.quiet("losetup", "-j", point.parent / "image").stdout, what="the node to close the drive")
    subprocess.run(["mount", "-o", "loop", point.parent / "image", point], check=True)


@contextlib.contextmanager
def unmounted_at_the_start(node, point):
    node.stop()
    with unmounted(node, point) as faults:
        node.start()
        yield faults


@contextlib.contextmanager
def read_only_at_the_start(node, point):
    node.stop()
    until(lambda: disk.quiet("mount", "-o", "remount,ro", point).returncode == 0, what="the files to be closed")
    node.start()
    yield ("failing",)
    subprocess.run(["mount", "-o", "remount,rw", point], check=True)


@contextlib.contextmanager
def hung_at_the_start(node, point):
    node.stop()
    with disk.frozen(point):
        node.start()
        yield ("missing",)


@pytest.mark.root
@pytest.mark.parametrize(
    "fault", [hung, read_only, unmounted, unmounted_at_the_start, read_only_at_the_start, hung_at_the_start]
)
def test_a_faulty_drive_is_named_and_skipped_until_it_works_again(lab, fault):
    node, point = node_with_own_disk(lab)
    objects = mixed(node, "before")
    with fault(node, point) as faults:
        objects.update(mixed(node, "first"))
        wait_named(node, point, *faults)
        assert node.is_ready() and node.status()["data"]["tolerates"]["drives"] == 0
        s3 = node.s3()
        for size in (5000, 300_000) * 8:
            s3.put_object(Bucket=BUCKET, Key="without retries", Body=bytes(size))
        node.check(objects)
    until(lambda: not node.drive(point)["fault"], what="the drive to recover")
    assert lab.healed()["other_profile"]["blobs"] == 0
    check_without(node, node.drives[0], objects)


@pytest.mark.root
def test_a_full_drive_is_named_and_skipped(lab):
    node, point = node_with_own_disk(lab)
    objects, ballast = mixed(node, "before"), disk.fill(point, 20 * MIB)
    # More than the space that the drive has already reserved.
    objects.update(node.fill("during", 20, 16 * MIB))
    node.shows(
        lambda status: any(
            str(point) in check["message"] and "full" in check["message"] for check in status["health"]["checks"]
        )
    )
    assert node.blobs("other_profile") and not node.blobs("unavailable", "lost")
    node.restart()
    node.check(objects)
    node.does("tune", "--repair-rate", "400MiB")
    ballast.unlink()
    assert lab.healed()["other_profile"]["blobs"] == 0
    check_without(node, node.drives[0], objects)


def refuses_connections(node):
    def refuses(port):
        with socket.socket() as client:
            return client.connect_ex((node.host, port)) != 0

    return all(map(refuses, (node.s3_port, node.admin_port, node.cluster_port)))


@pytest.mark.root
def test_a_shutdown_gives_up_on_a_hung_drive(lab):
    node, point = node_with_own_disk(lab)
    objects = mixed(node, "before")
    with disk.frozen(point):
        objects.update(mixed(node, "during"))
        wait_named(node, point, "hung")
        node.process.terminate()
        # The kernel keeps the process until its writes have ended.
        node.wait_logged(f"cannot close {point}")
        until(lambda: refuses_connections(node), what="the ports to close")
    assert node.process.wait(30) == 1
    node.start()
    lab.healed()
    node.check(objects)


@pytest.mark.root
def test_a_node_starts_without_a_drive_whose_reads_hang(lab):
    """Regression: it waited for ever for the copy of the metadata, because the drive's marker was in the page cache."""
    hardware = disk.mounted(1600)
    point = disk.mounted(1400, on=hardware)
    node = lab.node(drives=2)
    node.drives.append(point)
    node.start()
    node.set_up()
    objects = mixed(node, "before")
    assert node.stop() == 0
    with disk.frozen(hardware):
        # The loop device serves one request at a time, so reads queue behind this write.
        writer = subprocess.Popen(["dd", "if=/dev/zero", f"of={point}/blocker", "count=1", "conv=fsync"])
        node.spawn()
        node.wait_ready(120)
        assert "cannot read the metadata on" in node.log()
        assert "is missing" in node.checks()["drive_fault"]
        node.check(objects)
    writer.wait()


def test_an_older_copy_of_the_data_directory_is_brought_up_to_date_from_the_drives(lab):
    node = lab.add(drives=3)
    old = node.data_dir.with_name("old")
    objects = mixed(node, "before")
    node.stop()
    shutil.copytree(node.data_dir, old)
    node.start()
    objects.update(mixed(node, "after"))
    node.kill()

    shutil.rmtree(node.data_dir)
    old.rename(node.data_dir)
    node.start()

    assert "the data directory is older than the metadata on the drive" in node.log_path.read_text()
    node.check(objects)


def test_a_drive_whose_stores_are_deleted_gets_no_more_writes(lab):
    node = lab.add(drives=3)
    objects, emptied = mixed(node, "before"), node.drives[0]
    assert "share a disk" in node.screen()
    for store in emptied.glob("core-*"):
        shutil.rmtree(store)
    wait_named(node, emptied, "missing")
    objects.update(mixed(node, "after"))
    node.restart()
    until(lambda: node.drive(emptied)["verified"])
    lab.healed()
    check_without(node, node.drives[1], objects)


@pytest.mark.root
def test_the_only_shards_on_a_drive_that_is_read_only_at_the_start_are_read(lab):
    node, point = node_with_own_disk(lab)
    objects = mixed(node, "k")
    node.kill()
    until(lambda: disk.quiet("mount", "-o", "remount,ro", point).returncode == 0, what="the files to be closed")
    shutil.rmtree(node.drives[0])
    node.start()
    node.check(objects)
    wait_named(node, point, "failing")
    node.check(objects)


@pytest.mark.ci
def test_a_mistyped_drive_is_refused_and_not_created(lab):
    node = lab.add(drives=3)
    node.stop()
    mounts = node.data_dir.with_name(f"{node.data_dir.name}-mounts")
    mounts.mkdir()
    node.drives.append(mounts / "dsik4")
    node.spawn()
    assert node.process.wait(40) != 0 and "dsik4 does not exist" in node.log()
    assert not list(mounts.iterdir())


def test_the_segments_in_the_data_directory_are_deleted_once_it_is_no_drive(lab):
    node = lab.add(drives=0)
    objects = mixed(node, "k")
    node.add_drive()
    node.restart()
    node.shows(lambda status: numbers(status) == [1])
    until(lambda: not list(node.data_dir.glob("core-*")))
    node.restart()
    node.check(objects)
    node.drives.append(node.data_dir)
    node.restart()
    node.shows(lambda status: numbers(status) == [1, 2])
    lab.healed()
    check_without(node, node.drives[0], objects)


def test_a_drive_that_keeps_corrupting_is_named_and_drained_also_after_a_restart(lab):
    node = lab.add(drives=4)
    objects, rotten = node.fill("k", 60, 300_000), node.drives[1]
    disk.rot_extents(rotten)
    node.refuses("scrub")
    lab.healed()
    assert str(rotten) in node.checks()["drive_had_corruption"] and not node.drive(rotten)["corrupting"]
    node.corrupt_again(rotten)
    count = node.drive(rotten)["counts"]["corrupt_shards"]
    node.restart()
    assert node.drive(rotten)["counts"]["corrupt_shards"] >= count >= 20
    assert str(rotten) in node.checks()["drive_corrupting"]
    until(lambda: 'hamster_drive_corrupting{drive="2"} 1' in node.admin("/metrics")[1])
    objects.update(mixed(node, "later"))
    lab.healed()
    assert node.drive(rotten)["shards"] == 0
    assert node.run_command("damaged")[1].startswith("no object")
    node.check(objects)
    assert "hamster scrub" in node.refuses("drive", "add", rotten, "--yes")
    node.does("scrub")
    assert "repeatedly corrupted" in node.refuses("drive", "add", rotten) and node.drive(rotten)["corrupting"]
    node.does("drive", "add", rotten, "--yes")
    until(lambda: node.drive(rotten)["shards"], what="shards to return")


@pytest.mark.shape(drives=1)
def test_damaged_gives_no_all_clear_while_shards_are_not_verified(lab):
    """The shards of a corrupting drive stay unverified if no other drive can take them."""
    nodes = lab.cluster(3)
    asked = lab.follower()
    holder = next(node for node in nodes if node is not asked)
    asked.fill("k", 60, 300_000)
    lab.healed()
    disk.rot_extents(holder.drives[0])
    holder.refuses("scrub")
    lab.healed()
    until(lambda: asked.run_command("damaged")[1].startswith("no object"), what="the drives to be verified")
    holder.corrupt_again(holder.drives[0])
    until(lambda: asked.report("damaged")["unverified_drives"] == 1, what="the drive to count as corrupting")
    listing = asked.run_command("damaged")[1]
    assert "may be incomplete" in listing
    assert "no object" not in listing


@pytest.mark.root
def test_a_slow_drive_with_bad_blocks_does_not_stop_the_scrub(lab):
    node, point = node_with_own_disk(lab)
    objects = node.fill("k", 8, 300_000)
    disk.rot_extents(point)
    with disk.limping(point):
        until(lambda: node.drive(point)["slow"], 60)
        assert "24 shards" in (said := node.refuses("scrub")) and "8 damaged, 0 skipped" in said
    lab.healed()
    check_without(node, node.drives[0], objects)


@pytest.mark.root
def test_fullness_is_computed_and_a_large_refusal_does_not_block_small_writes(lab):
    node = lab.node(drives=0)
    node.drives = [disk.mounted(2048) for _ in range(2)]
    node.start()
    node.set_up()
    point, s3 = node.drives[0], node.s3()
    until(lambda: list(point.glob("*/log-*")), what="the first log, which grows in the background")
    ballast = disk.fill(point, 316 * MIB)
    until(lambda: "drive_almost_full" in node.checks())
    assert 30 * MIB < node.status()["data"]["usable_bytes"] < 45 * MIB
    with pytest.raises(Exception, match="InsufficientStorage|closed"):
        s3.put_object(Bucket=BUCKET, Key="large", Body=bytes(50 * MIB))
    s3.put_object(Bucket=BUCKET, Key="small", Body=b"fits")
    ballast.unlink()
    disk.fill(point, 200 * MIB)
    until(lambda: "drive_full" in node.checks(), what="the drive to be full without any write")
    with pytest.raises(Exception, match="InsufficientStorage"):
        s3.put_object(Bucket=BUCKET, Key="a single copy", Body=b"does not fit")
    s3.delete_object(Bucket=BUCKET, Key="small")


def test_a_forced_removal_counts_the_damaged_shards_that_are_still_sources(lab):
    node, block = lab.add(drives=3, cores=1), 64 << 10
    objects = node.fill("k", 5, 10 * 65504)
    node.does("tune", "--repair-rate", "16KiB")
    for drive, stripe in zip(node.drives, (0, 3)):
        disk.rot(next(drive.glob("*/extent-*.seg")), [(5 * shard + stripe) * block + 9000 for shard in range(5)])
    node.refuses("scrub")
    node.check(objects)
    assert not [line for line in node.run_command("damaged")[1].splitlines() if line.startswith("lost")]
    warning = node.refuses("remove", "--node", node.name, "--drive", "1", "--force")
    assert "and lose " in warning and "Only its own shards" in warning, warning


def test_a_forced_removal_names_a_missing_drive_that_could_save_blobs_with_damaged_shards(lab):
    node, block = lab.add(drives=5, cores=1), 64 << 10
    node.fill("k", 5, 15 * 65504)
    assert lab.healed()["profile"] == "3+2"
    node.does("tune", "--repair-rate", "16KiB")
    node.stop()
    shutil.rmtree(node.drives[4])
    for drive, stripe in zip(node.drives[1:], (0, 3)):
        disk.rot(next(drive.glob("*/extent-*.seg")), [(5 * shard + stripe) * block + 9000 for shard in range(5)])
    node.start()
    node.refuses("scrub")
    warning = node.refuses("remove", "--node", node.name, "--drive", "1", "--force")
    assert f"saved if drives of {node.name} return" in warning, warning


def new_directory(node):
    """Returns an empty directory that no flag of the node names."""
    path = node.add_drive()
    node.drives.remove(path)
    return path


@pytest.mark.ci
def test_a_running_node_grows_from_its_data_directory_to_three_drives(lab):
    node = lab.add(drives=0)
    objects, paths = mixed(node, "k"), [new_directory(node) for _ in range(3)]
    question = node.refuses("drive", "add", paths[0])
    assert (
        "disk of the data directory" in question and "will move to the new" in question and not list(paths[0].iterdir())
    )
    with Load(lab).running(objects):
        assert "drive 0 is being drained" in node.does("drive", "add", paths[0], "--yes")
        for number, path in enumerate(paths[1:], 2):
            assert f"is drive {number}" in node.does("drive", "add", path, "--yes")
        node.shows(lambda status: numbers(status) == [1, 2, 3] and status["data"]["profile"] == "2+1")
    assert all(str(path) in node.does("drive", "list", "--json") for path in paths)
    for path, cause in (
        (paths[0], "in use"),
        (paths[0] / "in", "in use"),
        (node.data_dir, "restart"),
        ("/absent/drive", "does not exist"),
    ):
        assert cause in node.refuses("drive", "add", path, "--yes")
    lab.healed()
    node.kill()
    node.start()
    assert numbers(node.status()) == [1, 2, 3]
    check_without(node, paths[0], objects)


def test_a_lost_drive_of_a_follower_is_replaced_at_its_path_without_a_restart(lab):
    lab.cluster(3)
    node = lab.follower()
    objects, path = mixed(node, "k"), node.drives[0]
    with Load(lab).running(objects):
        shutil.rmtree(path)
        path.mkdir()
        wait_named(node, path, "missing")
        until(lambda: "hamster drive replace 1" in node.refuses("drive", "add", path, "--yes"))
        assert "no drive 7" in node.refuses("drive", "replace", "7", path)
        assert "is drive 3" in node.does("drive", "replace", "1", path, "--yes")
        until(lambda: [drive["number"] for drive in node.member(node)["drives"]] == [2, 3], 60)
    lab.healed()
    node.restart()
    lab.settle()
    assert lab.healed() and "node_warning" not in node.checks()
    with lab.without(lab.follower(node)) as survivor:
        survivor.check(objects)


def test_a_missing_drive_is_taken_back_at_another_path(lab):
    node = lab.add(drives=3)
    objects, old = mixed(node, "before"), node.drives.pop()
    new = old.rename(old.with_name(f"{old.name}-moved"))
    wait_named(node, old, "missing")
    objects.update(mixed(node, "during"))
    until(lambda: "drive 3 is back" in node.run_command("drive", "add", new, "--yes")[1])
    assert lab.healed() and node.drive(new)["number"] == 3
    check_without(node, node.drives[0], objects)


def test_a_replaced_drive_that_turns_up_elsewhere_is_taken_back_with_consent_to_its_cost(lab):
    node = lab.add(drives=1)
    objects = node.fill("k", 10, 300_000)
    old = node.drives.pop()
    moved = old.rename(old.with_name(f"{old.name}-moved"))
    wait_named(node, old, "missing")
    node.does("drive", "replace", "1", new_directory(node), "--yes")
    # The node holds the drive's lock until it has closed it.
    until(lambda: "storage overhead" in node.refuses("drive", "add", moved))
    assert "drive 1 is back" in node.does("drive", "add", moved, "--yes")
    assert node.drive(moved)["state"] == "active"
    node.check(objects)


def test_a_replaced_drive_is_taken_back_at_the_path_of_its_dead_replacement(lab):
    node = lab.add(drives=1)
    objects = node.fill("k", 10, 300_000)
    path = node.drives[0]
    shelf = path.rename(path.with_name(f"{path.name}-shelf"))
    path.mkdir()
    wait_named(node, path, "missing")
    until(lambda: node.run_command("drive", "replace", "1", path, "--yes")[0] == 0)
    path.rename(path.with_name(f"{path.name}-dead"))
    node.shows(lambda status: [drive["fault"] for drive in node.member(node)["drives"]] == ["missing"] * 2)
    shelf.rename(path)
    until(lambda: "drive 1 is back" in node.run_command("drive", "add", path, "--yes")[1])
    assert node.member(node)["drives"][0]["state"] == "active"
    node.check(objects)


@pytest.mark.root
def test_a_removed_drive_can_be_unmounted(lab):
    node, point = node_with_own_disk(lab)
    objects = mixed(node, "k")
    node.does("drive", "replace", point, new_directory(node), "--yes")
    node.shows(lambda status: numbers(status) == [1, 2, 4])
    until(lambda: disk.quiet("umount", point).returncode == 0, what="the drive to be closed")
    node.check(objects)
    node.restart()
    assert numbers(node.status()) == [1, 2, 4] and not list(point.iterdir())


@pytest.mark.root
@pytest.mark.parametrize("nodes", [1, 4])
def test_a_drain_passes_over_a_drive_that_has_room_only_for_small_shards(lab, nodes):
    """The other drive with room belongs to the same node, or to another."""
    points = [disk.mounted(1024) for _ in range(4)]
    for drives in [points] if nodes == 1 else [[point] for point in points]:
        node = lab.node(drives=0, cores=1)
        node.drives = drives
        node.start()
    node.set_up()
    lab.settle()
    node.does("profile", "1+1", "--yes")
    node.does("tune", "--repair-rate", "400MiB")
    objects = {**node.fill("large", 8, 30 * MIB), **node.fill("small", 40, 5000)}
    disk.fill(points[0], 270 * MIB)
    time.sleep(2)
    node.does("drain", "--node", node.name, *(["--drive", "4"] if nodes == 1 else []), "--yes")
    assert node.drive(points[-1])["shards"] == 0
    node.check(objects)


@pytest.mark.root
def test_the_orphan_sweep_keeps_a_shard_that_a_peer_has_moved_here(lab):
    """Regression: the sweep deleted it, and `status` went on counting it.

    A node normally rebuilds shards on its own drives. It writes to a peer only if the shard does not fit."""

    def add_node():
        node = lab.node(drives=0, cores=1)
        node.drives = [disk.mounted(1024)]
        node.start()
        lab.settle()
        return node

    first = add_node()
    first.set_up()
    drained = add_node()
    first.does("profile", "1+1", "--yes")
    first.does("tune", "--repair-rate", "400MiB")
    first.fill("large", 12, 30 * MIB)

    # The planner prefers this node, which has room only for small shards.
    preferred = add_node()
    disk.fill(preferred.drives[0], 275 * MIB)
    until(lambda: preferred.drive(preferred.drives[0])["room_bytes"] < 30 * MIB, what="the drive to fill up")
    first.does("tune", "--node", preferred.name, "--capacity", "100TB")
    receiver = add_node()
    first.does("drain", "--node", drained.name, "--yes")
    assert receiver.shards(receiver) > 0

    # Nothing shows a sweep that has found no work. It runs every ten seconds, for shards that are ten seconds old.
    time.sleep(30)
    assert receiver.metric("hamster_orphans_deleted_total") == 0
    assert "the scrub found no damage" in first.does("scrub")


@pytest.mark.root
def test_the_shards_of_a_drive_whose_cable_is_pulled_are_not_called_corrupt(lab):
    node, point = node_with_own_disk(lab)
    objects = node.fill("k", 40, 300_000)
    node.check(objects)
    disk.shut_down(point)
    # Only the first attempt that meets the drive fails.
    s3 = node.s3(2)
    for _ in range(10):
        s3.put_object(Bucket=BUCKET, Key="retried once", Body=bytes(MIB))
    node.check(objects)
    wait_named(node, point, "failing")
    with unmounted(node, point):
        pass
    until(lambda: not node.drive(point)["fault"], what="the drive to be taken back")
    lab.healed()
    assert node.drive(point)["counts"]["corrupt_shards"] == 0


@pytest.mark.root
def test_a_small_second_disk_needs_consent_and_limits_the_usable_space(lab):
    node = lab.add(drives=6)
    point = disk.mounted(520)
    assert "from 4+2 to 1+1" in node.refuses("drive", "add", point)
    node.does("drive", "add", point, "--yes")
    assert node.status()["data"]["usable_bytes"] < 520 * MIB * 2 / 3


@pytest.mark.root
def test_a_replacement_that_is_too_small_needs_consent_and_can_be_taken_back(lab):
    node, point = node_with_own_disk(lab)
    objects = node.fill("k", 10, 20 * MIB)
    small = disk.mounted(120)
    assert "the old drive holds" in node.refuses("drive", "replace", point, small)
    node.does("drive", "replace", point, small, "--yes")
    assert "hamster drive add" in node.refuses("undrain", "--node", node.name, "--drive", point)
    assert "drive 3 is back" in node.does("drive", "add", point)
    node.does("drain", "--node", node.name, "--drive", small, "--yes")
    node.restart()
    assert node.drive(point)["state"] == "active"
    check_without(node, node.drives[0], objects)


@pytest.mark.root
def test_a_copy_that_is_mounted_over_a_drive_is_noticed(lab):
    node, point = node_with_own_disk(lab)
    objects = mixed(node, "before")
    copy = disk.mounted(1024)
    subprocess.run(["cp", "-a", f"{point}/.", copy], check=True)
    subprocess.run(["mount", "--bind", copy, point], check=True)
    try:
        node.wait_logged("another file system is at its path")
        until(lambda: not node.drive(point)["fault"], what="the copy to be taken into use")
        objects.update(mixed(node, "after"))
        lab.healed()
        check_without(node, node.drives[0], objects)
    finally:
        disk.quiet("umount", "-l", point)
