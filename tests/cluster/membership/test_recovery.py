"""Disasters: a lost quorum, lost or damaged metadata, and the procedures of the operator's guide for them."""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import time

import pytest
from botocore.exceptions import ClientError

from support.clients.traffic import DataSet, Load
from support.faults import disk
from support.faults.metadata import PURGE_SECONDS, age
from support.nodes.lab import BUCKET, start_together, until
from support.nodes.server import binary, temp_dir


def mixed(node, prefix="k"):
    return {**node.fill(f"{prefix}-small", 5, 5000), **node.fill(f"{prefix}-large", 5, 300_000)}


def refusal(node, through):
    """Returns why the cluster of `through` refuses to readmit `node`."""
    return node.refuses(
        "join", "--readmit", "--token", through.cli("token", "--data-dir", through.data_dir).split()[-1]
    )


def recover(node, *flags):
    """Recovers on a stopped node, and starts it. Returns the explanation."""
    code, explained = node.run_command("recover", *flags)
    assert code == 2 and "nothing was changed" in explained, explained
    node.does("recover", "--force", *flags)
    node.founded, node.joining = True, []
    node.start()
    return explained


def damaged(node):
    return {entry["key"]: entry["state"] for entry in node.report("damaged")["objects"]}


def orphans_deleted(node):
    time.sleep(2)
    return node.metric("hamster_orphans_deleted_total")


@pytest.mark.ci
def test_one_of_two_nodes_goes_on_alone_and_the_other_returns_only_when_it_is_readmitted(lab):
    first, second = lab.cluster(2)
    objects = mixed(first)
    second.stop()
    code, said = second.run_command("recover", "--force")
    assert code == 3 and f"other members are running ({first.name})" in said, said
    first.kill()
    assert first.name in recover(second)
    objects |= mixed(second, "alone")
    second.check(objects)
    assert {"recovery_unconfirmed", "node_detached"} <= set(second.checks()) and "detached" in second.screen()
    assert f"first readmit or remove {first.name}" in second.refuses("recover", "--confirm")
    assert "--readmit" in second.refuses("undrain", "--node", first.name)

    first.spawn()
    first.wait_logged("`hamster recover` has separated these two nodes")
    assert not first.is_ready() and not second.member(first)["reachable"] and second.is_ready()
    first.kill()
    first.readmit(second, "--force")
    lab.settle()
    lab.healed()
    assert "confirmed" in first.does("recover", "--confirm", "--yes")
    first.shows(lambda status: status["health"]["status"] == "OK")
    first.check(objects)


def test_three_of_five_nodes_are_lost(lab):
    nodes = lab.cluster(5)
    objects, (kept, other), lost = (
        nodes[0].fill("k", 40, 3000) | nodes[0].fill("large", 3, 300_000),
        nodes[1:3],
        [nodes[0], *nodes[3:]],
    )
    for node in nodes:
        node.kill()
    for node in lost:
        node.delete()
    recover(kept)
    alone = damaged(kept)
    assert "no shard moves until" in kept.does("profile")
    assert "waiting: no shard moves" in kept.does("optimize", "--no-wait", "--yes")
    kept.does("optimize", "--cancel")
    other.readmit(kept, "--force")
    lab.settle()
    other.shows(
        lambda status: all(
            drive["verified"] for member in status["members"] if member["reachable"] for drive in member["drives"]
        )
    )
    unreadable = damaged(other)
    assert {"large0", "large1", "large2"} <= set(unreadable) < set(alone)
    warnings = [other.does("remove", "--node", node.name, "--force", "--yes") for node in lost]
    assert re.search(f"saved if drives of ({lost[1].name}|{lost[2].name})", warnings[0]), warnings
    assert damaged(other) == dict.fromkeys(unreadable, "lost")
    other.does("recover", "--confirm", "--yes")
    for key in unreadable:
        other.s3(6).delete_object(Bucket=BUCKET, Key=key)
        del objects[key]
    third = lab.add()
    lab.settle()
    lab.healed()
    with lab.without(kept):
        third.check(objects)


def test_can_stop_and_drain_say_that_a_recovery_has_paused_repair(lab):
    first, *others = lab.cluster(5)
    mixed(first)
    lab.healed()
    for node in (first, *others):
        node.kill()
    recover(first)
    for node in others[:2]:
        node.readmit(first, "--force")
    until(
        lambda: "first readmit or remove the detached nodes" in first.run_command("can-stop")[1],
        what="can-stop to name the left-out nodes",
    )
    assert "no shard moves until" in first.does("drain", "--node", others[0].name, "--no-wait", "--yes")


def test_a_recovery_from_an_old_backup_can_be_taken_back_until_it_is_confirmed(lab):
    first, second, lost = lab.cluster(3)
    objects, file = mixed(first), first.data_dir.with_name("backup")
    first.does("backup", file)
    objects |= mixed(first, "newer")
    old_token = first.cli("token", "--data-dir", first.data_dir).split()[-1]
    lab.healed()
    lost.kill()
    lost.delete()
    code, said = lost.run_command("recover", "--from", file, "--node", lost.name, "--force")
    assert code == 3 and "other members are running" in said, said
    for node in (first, second):
        node.kill()
    assert "own metadata is newer" in recover(first, "--from", file, "--discard-log")
    assert "before the cluster was recovered" in second.refuses("join", "--readmit", "--force", "--token", old_token)
    token = first.cli("token", "--data-dir", first.data_dir).split()[-1]
    said = second.refuses("join", "--readmit", "--token", token)
    assert "would lose writes" in said and "discards all of the cluster's writes" in said, said
    second.readmit(first, "--force")
    first.does("remove", "--node", lost.name, "--force", "--yes")
    # Both repair and the delete release shards.
    lab.healed()
    first.s3(6).delete_object(Bucket=BUCKET, Key="k-large0")
    time.sleep(3)

    for node in (first, second):
        node.kill()
    first.does("recover", "--force", "--from", file, "--discard-log")
    for name in ("raft", "meta"):
        shutil.rmtree(first.data_dir / name)
        (first.data_dir / "replaced.1" / name).rename(first.data_dir / name)
    # The drives may offer their copy of that history too, which trails it.
    history = re.search(rf"and {len(objects)} objects;.*\n.*\n.*--timeline (\d+)", first.run_command("recover")[1])[1]
    recover(first, "--timeline", history)
    second.readmit(first, "--force")
    lab.settle()
    second.check(objects)


def advertised_entry(node, *flags):
    """Returns the term and the index by which `recover` tells the operator to choose a survivor."""
    index, term = re.search(r"up to log entry (\d+) of term (\d+)", node.run_command("recover", *flags)[1]).groups()
    return int(term), int(index)


@pytest.mark.ci
def test_after_a_recovery_on_the_worse_survivor_all_advice_leads_to_the_better_one(lab):
    """Regression: a recovery begins a new term, so the worse copy looked like the later one, and the advice went in a
    circle."""
    lab.cluster(3)
    better, worse = lab.leader(), lab.follower()
    objects, file = mixed(better), better.data_dir.with_name("backup")
    worse.stop()
    objects |= mixed(better, "later")
    better.does("backup", file)
    for node in lab.nodes:
        node.kill()

    recover(worse)
    assert "run `hamster recover` on this node" in refusal(better, worse)
    worse.stop()
    assert advertised_entry(worse) < advertised_entry(better)
    assert "own metadata is newer" not in worse.run_command("recover", "--from", file)[1]
    recover(better)
    said = refusal(worse, better)
    assert "Keep the cluster" in said and "hamster recover" not in said, said
    assert "`hamster join --readmit` here" in worse.run_command("recover", "--force")[1]

    better.stop()
    worse.start()
    assert "start this node and readmit the other nodes" in refusal(better, worse)
    worse.stop()
    better.start()
    worse.readmit(better, "--force")
    worse.check(objects)


def test_requests_that_the_log_revives_are_listed(lab):
    lab.cluster(2)[0].fill("k", 1, 1000)
    leader = lab.leader()
    lab.follower().kill()
    with pytest.raises(Exception, match="SlowDown|timeout"):
        # Any other key would wait for a quorum before its command reaches the log.
        leader.boto3(read_timeout=3, retries={"total_max_attempts": 1}).delete_object(Bucket=BUCKET, Key="k0")
    leader.kill()
    assert f"delete {BUCKET}/k0" in recover(leader)
    with pytest.raises(ClientError, match="NoSuchKey"):
        leader.s3().get_object(Bucket=BUCKET, Key="k0")


def test_an_interrupted_recovery_is_repeated(lab):
    first, second = lab.cluster(2)
    objects = mixed(first)
    first.kill()
    second.kill()
    began = time.monotonic()
    second.does("recover", "--force")
    took = time.monotonic() - began
    for step in range(1, 20):
        process = subprocess.Popen(
            [binary(), "recover", "--force", "--data-dir", second.data_dir], stdout=subprocess.DEVNULL
        )
        time.sleep(took * step / 20)
        process.kill()
        process.wait()
        if (second.data_dir / "recovering").exists():
            assert "interrupted" in second.refusal()
    recover(second)
    second.check(objects)


@pytest.mark.ci
def test_a_backup_restores_a_node_whose_data_directory_is_lost_and_keeps_newer_shards_until_confirmed(lab):
    # The key is derived from the passphrase and the cluster's id, which the backup must bring back.
    (passphrase := temp_dir("keys") / "passphrase").write_text(os.urandom(16).hex())
    node = lab.add(drives=3, serve_args=["--master-passphrase-file", passphrase])
    node.does("encrypt")
    objects, file = mixed(node), node.data_dir.with_name("backup")
    assert "10 objects" in node.does("backup", file) and file.stat().st_mode & 0o077 == 0
    node.fill("later", 3, 300_000)
    node.kill()
    shutil.rmtree(node.data_dir)
    drives = node.drive_flags()
    whole = file.read_bytes()
    for broken in (whole[:-1], whole[:500] + bytes([whole[500] ^ 1]) + whole[501:]):
        file.write_bytes(broken)
        assert "cannot use the backup" in node.run_command("recover", "--force", "--from", file, *drives)[1]
    file.write_bytes(whole)
    assert "10 objects" in recover(node, "--from", file, "--discard-log", *drives)
    objects |= mixed(node, "new")
    node.check(objects)
    node.restart()
    lab.healed()
    assert orphans_deleted(node) == 0
    node.does("recover", "--confirm", "--yes")
    node.wait_for_metric("hamster_orphans_deleted_total", 9)
    node.check(objects)


def contents(directories):
    """Describes every file in these directories in a way that any write changes."""
    return {
        path: (path.stat().st_size, path.stat().st_mtime_ns)
        for directory in directories
        for path in directory.rglob("*")
    }


@pytest.mark.ci
def test_a_backup_restored_in_a_scratch_directory_leaves_the_real_drives_alone(lab):
    """Regression: the scratch node took the drives at the paths in the backup, and deleted the shards of newer
    objects."""
    real = lab.add()
    objects, file = mixed(real), real.data_dir.with_name("backup")
    real.does("backup", file)
    objects |= mixed(real, "later")
    real.stop()
    before, scratch = contents(real.drives), lab.node(drives=0)
    assert (
        f"takes over these drives: {real.drives[0]}."
        in scratch.run_command("recover", "--from", file, "--drive", real.drives[0])[1]
    )
    assert f"left untouched, and count as missing: {real.drives[0]}, {real.drives[1]}." in recover(
        scratch, "--from", file
    )
    assert scratch.s3(6).list_objects_v2(Bucket=BUCKET)["KeyCount"] == 10
    scratch.does("recover", "--confirm", "--yes")
    assert [scratch.drive(path, real)["fault"] for path in real.drives] == ["missing"] * 2
    scratch.stop()
    assert contents(real.drives) == before
    # A copy of the data directory knows the drives as its own, so the plan must say what becomes of them.
    assert f"takes over these drives: {real.drives[0]}, {real.drives[1]}." in real.run_command("recover")[1]
    real.start()
    real.check(objects)


def test_a_cluster_that_has_lost_all_data_directories_recovers_from_its_drives(lab):
    """Regression: it went back to the last hourly backup, whose objects had been deleted or moved since."""
    objects = mixed(lab.add())
    lab.cluster(2)
    nodes = lab.nodes
    kept = DataSet(nodes[1])
    kept.add(nodes[1], "a")
    objects |= age(nodes[0])
    lab.healed()
    # In a cluster, the copies on the drives trail by up to a second.
    time.sleep(3)
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data_dir)
    best = max(nodes, key=lambda node: advertised_entry(node, *node.drive_flags()))
    recover(best, *best.drive_flags())
    for node in nodes:
        if node is not best:
            node.readmit(best, *node.drive_flags())
    lab.settle()
    nodes[0].check(objects)
    nodes[0].does("recover", "--confirm", "--yes")
    lab.healed()
    with lab.without(nodes[2]) as survivor:
        kept.finish(survivor)


def test_a_backup_under_load_at_a_follower_with_a_node_down_is_consistent(lab):
    lab.cluster(3)
    kept, file = DataSet(lab.nodes[0]), lab.nodes[0].data_dir.with_name("backup")
    kept.add(lab.nodes[0], "set")
    with Load(lab).running(), lab.without(lab.follower()):
        for _ in range(3):
            assert lab.follower().report("backup", file)["objects"] >= 10
    for node in lab.nodes:
        node.kill()
    recover(lab.nodes[0], "--from", file, "--discard-log")
    for node in lab.nodes[1:]:
        node.readmit(lab.nodes[0], "--force")
    kept.finish(lab.nodes[1])


def overwrite_log(node):
    disk.rot(sorted((node.data_dir / "raft").glob("*.wal"))[0], range(4096, 40_000, 4096))


DAMAGE = {
    "log": overwrite_log,
    "no-log": lambda node: shutil.rmtree(node.data_dir / "raft"),
}


@pytest.mark.parametrize("kind, index", [pytest.param("log", 0, marks=pytest.mark.ci), ("no-log", 1)])
def test_a_node_with_a_damaged_log_resynchronises_and_keeps_its_shards(lab, kind, index):
    nodes = lab.cluster(3)
    objects, node, other = mixed(nodes[0]), nodes[index], nodes[index - 1]
    until(lambda: b"node3" in (node.data_dir / "identity/node").read_bytes())
    node.stop()
    DAMAGE[kind](node)
    node.start()
    assert "gets the metadata from the other members again" in node.log()
    lab.settle()
    lab.healed()
    assert other.job("repair")["done_blobs"] == 0
    with lab.without(other):
        node.check(objects | mixed(node, "later"))


def test_two_of_three_nodes_with_damaged_logs_wait_for_a_recovery(lab):
    nodes = lab.cluster(3)
    objects = mixed(nodes[0])
    until(lambda: all(b"node3" in (node.data_dir / "identity/node").read_bytes() for node in nodes))
    for node in nodes[:2]:
        node.stop()
    for node in nodes[:2]:
        overwrite_log(node)
        node.spawn()
    nodes[0].wait_unready("confirm")
    time.sleep(5)
    assert not any(node.is_ready() for node in nodes)
    for node in nodes:
        node.stop()
    assert "Only the intact part" not in recover(nodes[0]), "the copies on its drives mend the log"
    for node in nodes[1:]:
        node.readmit(nodes[0], "--force")
    nodes[2].check(objects)


def test_a_node_that_has_lost_its_data_directory_returns_with_its_drives_while_another_is_down(lab):
    nodes = lab.cluster(5)
    objects, lost, away = mixed(nodes[0]), nodes[0], nodes[4]
    token = lost.cli("token", "--data-dir", nodes[1].data_dir).split()[-1]
    cloned_drive = lost.data_dir.with_name("cloned")
    cloned_drive.mkdir()
    shutil.copy(lost.drives[0] / "drive", cloned_drive)
    copy = ["--data-dir", lost.data_dir.with_name("second"), "--drive", cloned_drive, "--token", token]
    assert "still up" in subprocess.run([binary(), "join", "--readmit", *copy], capture_output=True, text=True).stderr
    # A write does not wait for a node that stalls, and leaves its shard to repair.
    lab.healed()
    away.kill()
    lost.kill()
    shutil.rmtree(lost.data_dir)
    nodes[1].wait_down(lost)
    nodes[1].wait_down(away)
    lab.leader()
    repaired_before = nodes[1].job("repair")["done_blobs"]
    lost.readmit(nodes[1], *lost.drive_flags())
    start_together([away])
    lab.settle()
    lab.healed()
    assert lost.job("repair")["done_blobs"] == repaired_before
    with lab.without(*nodes[1:3]):
        lost.check(objects)


def has_temporary_file(node):
    """Whether a node has an unnamed file open, as it does while it receives a snapshot."""
    for descriptor in pathlib.Path(f"/proc/{node.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if re.search(r"/#\d+ \(deleted\)$", os.readlink(descriptor)):
                return True
    return False


def test_a_stalled_snapshot_transfer_finishes_although_the_leader_takes_new_snapshots(lab):
    lab.cluster(3)
    leader, late = lab.leader(), lab.follower()

    def purge_log():
        """Each scrub writes a checkpoint. It exits with 1, because a node is down."""
        leader.wait_down(late)
        for _ in range(2):
            leader.refuses("scrub")
        time.sleep(3 * PURGE_SECONDS)

    late.kill()
    objects = mixed(leader)
    purge_log()
    late.spawn()
    deadline = time.monotonic() + 30
    while not has_temporary_file(late):
        assert time.monotonic() < deadline, "no snapshot was sent"
    late.process.send_signal(signal.SIGSTOP)
    purge_log()
    objects |= mixed(leader, "later")
    late.process.send_signal(signal.SIGCONT)
    late.wait_ready()
    late.check(objects)
    assert late.log().count("installing a metadata snapshot") == 1


@pytest.mark.ci
def test_a_restored_directory_takes_no_drive_from_the_environment_of_the_service(lab):
    """Regression: `recover` promised to leave the drives untouched, and `serve` then took those in HAMSTER_DRIVE."""
    real = lab.add(drives=2)
    objects, file = mixed(real), real.data_dir.with_name("backup")
    real.does("backup", file)
    newer = real.add_drive()
    real.restart()
    later = mixed(real, "later")
    real.stop()
    before = contents(real.drives)
    scratch = lab.node(drives=0, extra_env={"HAMSTER_DRIVE": ",".join(map(str, real.drives))})
    assert "left untouched" in recover(scratch, "--from", file)
    assert f"give --drive {real.drives[0]} to" in scratch.drive(real.drives[0], real)["cause"]
    scratch.shows(lambda status: f"--drive {newer} is not used" in str(status))
    scratch.stop()
    assert contents(real.drives) == before
    real.start()
    real.check(objects | later)
    real.stop()

    # If it was no test, a further recovery takes the drives that were forgotten.
    explained = recover(scratch, *(flag for path in real.drives for flag in ("--drive", path)))
    assert (
        f"takes over these drives: {real.drives[0]}, {real.drives[1]}, {newer}." in explained
        and "left untouched" not in explained
    )
    scratch.check(objects)


def ranking(node):
    """Returns the entries by which `recover` tells the operator to compare survivors, the most significant first."""
    return [
        (int(term), int(index))
        for index, term in re.findall(r"log entry (\d+) of term (\d+)", node.run_command("recover")[1])
    ]


@pytest.mark.ci
def test_after_a_recovery_of_an_unconfirmed_recovery_all_advice_leads_to_the_better_survivor(lab):
    """Regression: only the first recovery was remembered, so the advice was to give up the writes of the better
    survivor."""
    first, *others = lab.cluster(3)
    for node in lab.nodes:
        node.kill()
    recover(first)
    for node in others:
        node.readmit(first, "--force")
    lab.settle()
    better, worse = lab.leader(), lab.follower()
    worse.stop()
    objects = better.fill("later", 3, 5000)
    for node in lab.nodes:
        node.kill()

    recover(worse)
    assert "run `hamster recover` on this node" in refusal(better, worse)
    worse.stop()
    assert ranking(worse) < ranking(better)
    recover(better)
    assert "Keep the cluster" in refusal(worse, better)
    better.stop()
    assert ranking(worse) < ranking(better)
    better.start()
    for node in lab.nodes:
        if node is not better:
            node.readmit(better, "--force")
    worse.check(objects)
