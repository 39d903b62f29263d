"""The operator's commands, given at a follower, and also while a node is down."""

import pty
import re
import signal
import subprocess
import threading

import pytest
from botocore.exceptions import ClientError

from support.faults import disk
from support.nodes.lab import BUCKET, MIB, start_together, until
from support.nodes.server import binary


def mixed(node, prefix="k"):
    return {**node.fill(f"{prefix}-small", 10, 5000), **node.fill(f"{prefix}-large", 20, 300_000)}


def names(node):
    return [member["name"] for member in node.status()["members"] if member["state"] != "removed"]


@pytest.mark.ci
def test_a_dead_node_is_drained_and_removed(lab):
    objects, dead = mixed(lab.cluster(4)[0]), lab.follower()
    dead.kill()
    asked = lab.follower()
    asked.wait_down(dead)
    assert "drain" in asked.refuses("remove", "--node", dead.name)
    asked.does("drain", "--node", dead.name)
    assert asked.shards(dead) == 0
    asked.does("remove", "--node", str(asked.member(dead)["number"]))
    assert dead.name not in names(asked) and "removed" in dead.refusal()
    lab.settle()
    lab.healed()
    asked.shows(lambda status: status["health"]["status"] == "OK")
    lab.leader().kill()
    lab.running()[0].check(objects)


def test_the_leader_is_removed_and_exits(lab):
    objects, leader = mixed(lab.cluster(4)[0]), lab.leader()
    asked = lab.follower()
    asked.does("drain", "--node", asked.member(leader)["node_id"])
    asked.does("remove", "--node", leader.name)
    leader.process.wait(30)
    assert "removed" in leader.log_tail(3) and leader.name not in names(asked)
    lab.settle()
    with lab.without(lab.leader()) as survivor:
        survivor.check({**objects, **mixed(survivor, "later")})


def test_a_drain_asks_before_it_lowers_the_profile_and_undrain_takes_it_back(lab):
    objects = mixed(lab.cluster(5)[0])
    asked = lab.follower()
    node = lab.follower(asked)
    said = asked.refuses("drain", "--node", node.name)
    assert "3+2 -> 4+2" in said and "nodes 2 -> 1 (REDUCED)" in said and "--yes" in said, said
    assert asked.member(node)["state"] == "active"
    assert at_a_terminal(asked, "n\n", "drain", "--node", node.name) == 1 and asked.member(node)["state"] == "active"
    assert at_a_terminal(asked, "y\n", "drain", "--node", node.name) == 0
    data = lab.healed()
    assert (data["profile"], data["tolerates"]["nodes"], asked.shards(node)) == ("4+2", 1, 0)
    asked.does("undrain", "--node", node.name)
    asked.shows(lambda status: status["data"]["profile"] == "3+2" and status["data"]["tolerates"]["nodes"] == 2)
    with lab.without(*lab.nodes[:2]) as survivor:
        survivor.check(objects)


def at_a_terminal(node, answer, *words):
    """Runs a command on a pseudo-terminal, types the answer, and returns the exit code."""
    ours, theirs = pty.openpty()
    with open(ours, "wb", 0) as keyboard, open(theirs, "rb", 0) as terminal:
        keyboard.write(answer.encode())
        command = [binary(), *words, "--data-dir", node.data_dir]
        return subprocess.run(
            command, env=node.env(), stdin=terminal, stdout=terminal, stderr=terminal, timeout=120
        ).returncode


def test_a_drain_goes_on_when_nobody_watches_and_after_a_restart(lab):
    nodes = lab.cluster(4)
    objects, asked = nodes[0].fill("k", 12, 8 * MIB), lab.follower()
    node = max((node for node in nodes if node is not asked), key=lambda node: asked.shards(node))
    asked.does("tune", "--repair-rate", "1MiB")
    # A shell makes its background jobs, and so perhaps this test, ignore SIGINT.
    command = ["env", "--default-signal=INT", binary(), "drain", "--data-dir", asked.data_dir, "--node", node.name]
    watcher = subprocess.Popen(command, env=asked.env())
    asked.shows(lambda status: any(job["name"] == "drain" and job["eta_seconds"] for job in status["jobs"]))
    watcher.send_signal(signal.SIGINT)
    watcher.wait(10)
    assert "drain" in asked.does("jobs") and asked.blobs("misplaced")
    for each in nodes:
        each.kill()
    start_together(nodes)
    asked.does("tune", "--repair-rate", "default")
    until(lambda: asked.shards(node) == 0, 60, "the drain")
    with lab.without(node):
        asked.check(objects)


@pytest.mark.root
def test_a_drain_says_beforehand_that_space_is_short(lab):
    node = lab.node(drives=1)
    node.drives.append(point := disk.mounted(1024))
    node.start()
    node.set_up()
    node.does("profile", "1+0", "--yes")
    objects = node.fill("k", 20, 16 * MIB)
    disk.fill(point, 300 * MIB)
    until(lambda: node.drive(point)["free_bytes"] < node.drive(node.drives[0])["used_bytes"], what="the drive to fill")
    said = node.refuses("drain", "--node", node.name, "--drive", "1")
    assert re.search("space|free", said) and node.drive(node.drives[0])["state"] == "active", said
    node.check(objects)


def test_the_last_drive_cannot_be_drained_or_removed(lab):
    node = lab.add(drives=0)
    for words in (["drain"], ["drain", "--drive", "0"], ["remove", "--force"]):
        assert "no drive would be left" in node.refuses(*words, "--node", node.name, "--yes")
    assert "typo" in node.refuses("drain", "--node", "typo")
    node.check(mixed(node))


def test_a_forced_removal_states_the_loss_and_damaged_lists_it(lab):
    nodes = lab.cluster(5)
    asked = lab.follower()
    asked.does("profile", "2+1", "--yes")
    objects = asked.fill("k", 40, 200_000)
    dead = [node for node in nodes if node is not asked][:2]
    until(lambda: asked.report("damaged")["unverified_drives"] == 0, what="the drives to be verified")
    assert asked.report("damaged") == {"objects": [], "truncated": False, "unverified_drives": 0}
    for node in dead:
        node.kill()
    for node in dead:
        asked.wait_down(node)
    lab.leader()
    count = asked.shows(
        lambda status: status["health"]["status"] == "ERROR" and status["data"]["unavailable"]["blobs"]
    )["data"]["unavailable"]["blobs"]
    listed = asked.report("damaged")["objects"]
    assert len(listed) == count and {(entry["bucket"], entry["state"]) for entry in listed} == {(BUCKET, "unavailable")}
    assert asked.report("damaged", "--limit", "1")["truncated"]
    asked.refuses("remove", "--node", dead[0].name, "--yes")
    said = asked.refuses("remove", "--node", dead[0].name, "--force")
    assert f"{count} object" in said and "--yes" in said and dead[0].name in names(asked), said
    for node in dead:
        assert f"{count} object" in asked.does("remove", "--node", node.name, "--force", "--yes")
    asked.shows(lambda status: status["data"]["lost"]["blobs"] == count)
    lost = {entry["key"] for entry in listed}
    assert {(entry["key"], entry["state"]) for entry in asked.report("damaged")["objects"]} == {
        (key, "lost") for key in lost
    }
    asked.check({key: body for key, body in objects.items() if key not in lost})
    for key in lost:
        assert key in asked.run_command("damaged")[1]
        with pytest.raises(ClientError):
            asked.s3().get_object(Bucket=BUCKET, Key=key)
        asked.s3(6).delete_object(Bucket=BUCKET, Key=key)
    lab.healed()
    asked.shows(lambda status: status["health"]["status"] == "OK")


def test_a_pinned_profile_spreads_over_many_drives(lab):
    nodes = lab.cluster(3, drives=4)
    asked = lab.follower()
    objects = asked.fill("before", 5, MIB)
    for profile in ("10+2", "9+4", "1+0"):
        assert "does not fit" in asked.refuses("profile", profile, "--yes")
    asked.does("profile", "8+4", "--yes")
    objects.update({**asked.fill("after", 5, MIB), **mixed(asked)})
    data = lab.healed()
    assert "8+4" in asked.does("profile") and (data["profile"], data["other_profile"]["blobs"]) == ("8+4", 0)
    assert (data["tolerates"]["drives"], data["tolerates"]["nodes"]) == (1, 1), (
        "the drives of a node share a file system"
    )
    with lab.without(nodes[0]) as survivor:
        survivor.check({**objects, **mixed(survivor, "degraded")})
    assert "--yes" in asked.refuses("profile", "auto")
    asked.does("profile", "auto", "--yes")
    assert "fewer failures" in asked.refuses("optimize")
    asked.does("optimize", "--yes")
    data = lab.healed()
    assert (data["profile"], data["other_profile"]["blobs"]) == ("4+2", 0)
    asked.check(objects)


def test_optimize_waits_for_a_node_that_is_about_to_serve(lab):
    first = lab.cluster(2)[0]
    first.fill("k", 3, MIB)
    third = lab.node()
    third.does(
        "join",
        "--token",
        first.cli("token", "--data-dir", first.data_dir).split()[-1],
        "--listen",
        f"{third.host}:{third.cluster_port}",
        *third.labels(),
    )
    assert f"{third.name} has joined but is not serving yet" in first.refuses("optimize")
    threading.Timer(1, third.spawn).start()
    first.does("optimize")
    data = first.status()["data"]
    assert (data["profile"], data["other_profile"]["blobs"]) == ("4+2", 0)


def test_copies_become_shards_only_by_optimize(lab):
    objects = lab.cluster(2)[0].fill("k", 8, 8 * MIB)
    lab.add()
    lab.settle()
    asked, before = lab.follower(), lab.healed()
    assert (before["profile"], before["other_profile"]["blobs"]) == ("4+2", 8) and "optimize" in asked.screen()
    asked.does("tune", "--repair-rate", "1MiB")
    asked.does("optimize", "--no-wait")
    asked.shows(lambda status: status["data"]["pending"]["optimize"]["blobs"])
    asked.does("optimize", "--cancel")
    assert lab.healed()["other_profile"]["blobs"]
    with lab.without(lab.follower(asked)):
        asked.does("tune", "--repair-rate", "400MiB")
        asked.does("optimize", "--no-wait")
        asked.check(objects)
    asked.shows(lambda status: not status["data"]["other_profile"]["blobs"])
    # The old shards count until they are deleted.
    asked.shows(lambda status: status["data"]["used_bytes"] == pytest.approx(8 * 8 * MIB * 1.5, rel=0.05))
    asked.check(objects)


def test_tune_reaches_every_node_and_survives_restarts(lab):
    nodes = lab.cluster(3)
    asked = lab.follower()
    absent, defaults = lab.follower(asked), asked.does("tune")
    with lab.without(absent):
        asked.does(
            "tune", "--repair-rate", "77MiB", "--scrub-rate", "33MiB", "--scrub-interval", "9d", "--out-delay", "42m"
        )
        asked.does("tune", "--node", absent.name, "--zone", "moon", "--host", "crater", "--capacity", "3TiB")
    for node in nodes:
        node.kill()
    start_together(nodes)
    for node in nodes:
        assert re.search(r"77.*33.*\b9 ?d.*\b42 ?m", node.does("tune"), re.DOTALL)
        assert [node.member(absent)[label] for label in ("zone", "host", "capacity_bytes")] == [
            "moon",
            "crater",
            3 << 40,
        ]
    asked.does(
        "tune",
        *(
            word
            for flag in ("--repair-rate", "--scrub-rate", "--scrub-interval", "--out-delay")
            for word in (flag, "default")
        ),
    )
    assert asked.does("tune") == defaults


def test_new_zones_move_the_shards(lab):
    nodes = lab.cluster(4)
    objects, asked = mixed(nodes[0]), lab.follower()
    for node, zone in zip(nodes, "abcc"):
        asked.does("tune", "--node", node.name, "--zone", zone)
    asked.shows(lambda status: status["data"]["tolerates"]["zones"] == 1)
    until(lambda: "learner" in (asked.member(node)["role"] for node in nodes[2:]), what="one voter in each zone")
    with lab.without(*nodes[2:]) as survivor:
        survivor.check(objects)


@pytest.mark.parametrize("trigger", [["scrub"], ["tune", "--scrub-interval", "10s"]], ids=["requested", "continuous"])
def test_a_scrub_finds_corruption_that_nobody_reads(lab, trigger):
    nodes = lab.cluster(4)
    objects, asked = nodes[0].fill("k", 20, MIB), lab.follower()
    absent = lab.follower(asked)
    for path in asked.stored("core-*/extent-*"):
        disk.rot(path, range(20_000, 4 * MIB, 200_000))
    with lab.without(absent):
        code, said = asked.run_command(*trigger)
        assert (code == 1 and "damaged shard" in said and f"{absent.name} is down" in said) or trigger[0] == "tune", (
            said
        )
        asked.wait_logged("a shard is missing or corrupt")
        asked.wait_logged("scrub finished")
    lab.healed()
    assert "no damage" in asked.does("scrub")
    with lab.without(absent):
        asked.check(objects)


def test_a_scrub_resumes_after_a_restart_and_can_be_cancelled(lab):
    node = lab.add()
    # Each object has a shard on both drives.
    node.fill("k", 60, 256 << 10)
    node.does("tune", "--scrub-rate", "1MiB")
    node.does("scrub", "--no-wait")
    node.shows(lambda _: node.job("scrub")["done_blobs"] >= 50)
    node.kill()
    node.start()
    node.does("tune", "--scrub-rate", "100MiB")
    node.wait_logged("scrub finished")
    assert re.search(r"scrub finished.* shards=120\b", node.log()) and 0 < node.job("scrub")["done_blobs"] < 100
    node.does("tune", "--scrub-rate", "1MiB")
    node.does("scrub", "--no-wait")
    until(lambda: node.job("scrub")["running"], what="the second pass")
    node.does("scrub", "--cancel")
    until(lambda: not node.job("scrub")["running"], what="the scrub to pause")
    assert node.log().count("scrub finished") == 1
