"""Fault tolerance does not fall without consent, and is restored in time, while drives fail or fill up."""

import os
import time

import pytest

from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until


def lose_drive(asked, owner, path):
    (path / "drive").unlink()
    until(lambda: asked.drive(path, owner)["fault"] == "missing")


def test_a_write_after_the_loss_of_a_drive_keeps_the_parity_of_the_pinned_profile(lab):
    first, second, third = lab.cluster(3, drives=4)
    first.does("profile", "8+4")
    first.does("tune", "--repair-rate", "16KiB")
    lose_drive(second, first, first.drives[0])
    objects = {**second.fill("large", 20, 300_000), **second.fill("small", 20, 5000)}
    for node, path in ((second, second.drives[0]), (third, third.drives[0]), (third, third.drives[1])):
        lose_drive(second, node, path)
    second.check(objects)


def test_a_replacement_that_has_not_started_leaves_the_pinned_profile_alone(lab):
    first, _, lost = lab.cluster(3, drives=4)
    first.does("profile", "8+4")
    objects = first.fill("k", 10, 300_000)
    lost.kill()
    first.wait_down(lost)
    first.s3(6).delete_bucket_tagging(Bucket=BUCKET)
    new = lab.node(drives=4)
    token = first.cli("token", "--data-dir", first.data_dir).split()[-1]
    new.does(
        "join", "--token", token, "--replaces", lost.name, "--listen", f"{new.host}:{new.cluster_port}", *new.labels()
    )
    time.sleep(3)
    assert first.status()["data"]["profile"] == "8+4" and not first.job("drain")["done_blobs"]
    new.start()
    data = lab.healed()
    assert (data["profile"], data["other_profile"]["blobs"]) == ("8+4", 0)
    new.check(objects)


def test_three_zones_on_one_host_do_not_tolerate_its_loss(lab):
    for zone in "abc":
        node = lab.add(zone=zone, machine="one-machine")
    lab.settle()
    node.fill("k", 8, 300_000)
    tolerates = lab.healed()["tolerates"]
    assert (tolerates["nodes"], tolerates["hosts"]) == (1, 0)


def test_elections_do_not_restart_the_out_delay(lab):
    lab.cluster(5, drives=1, cores=1)
    dead = lab.follower()
    lab.leader().does("tune", "--out-delay", "20s")
    dead.kill()
    # No leader lasts for half of the delay.
    for _ in range(8):
        time.sleep(8)
        leader = lab.leader()
        if leader.member(dead)["state"] == "out":
            return
        leader.restart()
    pytest.fail("the dead node was never marked out")


@pytest.mark.root
def test_a_small_write_whose_drive_fails_goes_to_another(lab):
    node = lab.node(drives=1)
    node.drives += [disk.mounted(1024) for _ in range(2)]
    node.start()
    node.set_up()
    s3 = node.s3()
    objects = {f"k{number}": os.urandom(5000) for number in range(40)}
    with disk.immutable(*node.drives[1].glob("core-*")):
        # These come before the fault is detected.
        for key, body in objects.items():
            s3.put_object(Bucket=BUCKET, Key=key, Body=body)
    lab.healed()
    node.check(objects)


def test_a_repair_overtakes_rebalancing(lab):
    node = lab.add(drives=3, cores=1)
    node.fill("k", 200, 300_000)
    node.does("tune", "--repair-rate", "256KiB")
    new = node.add_drive()
    node.does("drive", "add", new, "--yes")
    until(lambda: node.job("rebalance")["done_blobs"])
    first_extents = next(node.drives[0].glob("core-*/extent-*.seg"))
    disk.rot(first_extents, range(1000, MIB, 32 << 10))
    node.refuses("scrub")
    status = node.shows(lambda status: not status["data"]["pending"]["repair"]["blobs"])
    assert node.job("repair")["done_blobs"] and status["data"]["pending"]["rebalance"]["blobs"]


@pytest.mark.root
def test_no_node_can_stop_if_the_only_other_one_with_room_would_be_alone(lab):
    first, second = lab.cluster(2, drives=1)
    full = lab.node(drives=0)
    full.drives = [disk.mounted(1024)]
    full.start()
    lab.settle()
    first.does("can-stop")
    disk.fill(full.drives[0], 200 * MIB)
    until(lambda: "drive_full" in first.checks())
    until(lambda: "drives with room" in first.run_command("can-stop")[1])
    # It is not forgotten without writes.
    time.sleep(12)
    first.refuses("can-stop")
    second.does("can-stop", "--node", full.name)


@pytest.mark.root
def test_drives_that_are_full_for_clients_still_take_a_drain_and_deletes(lab):
    node = lab.node(drives=0)
    node.drives = [disk.mounted(4096) for _ in range(4)]
    node.start()
    node.set_up()
    objects = node.fill("k", 12, 300_000)
    s3 = node.s3()
    for point in node.drives:
        disk.fill(point, 306 * MIB)
    time.sleep(2)
    for size in (4 * MIB, 300_000, 100_000):
        with pytest.raises(Exception, match="InsufficientStorage|closed"):
            for number in range(1000):
                s3.put_object(Bucket=BUCKET, Key=f"filler-{size}-{number}", Body=bytes(size))
    s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": f"filler-{4 * MIB}-{number}"} for number in range(2)]})
    node.does("drain", "--node", node.name, "--drive", "1", "--yes")
    assert node.drive(node.drives[0])["shards"] == 0
    node.check(objects)


@pytest.mark.root
def test_a_drain_waits_for_room_rather_than_put_two_copies_on_one_node(lab):
    for drives in (1, 1, 2, 1):
        node = lab.node(drives=0, cores=1)
        node.drives = [disk.mounted(1024) for _ in range(drives)]
        node.start()
    node.set_up()
    lab.settle()
    node.does("profile", "1+2", "--yes")
    node.does("tune", "--repair-rate", "400MiB")
    node.fill("k", 10, 40 * MIB)
    for tight in lab.nodes[:2]:
        disk.fill(tight.drives[0], 270 * MIB)
    time.sleep(2)
    node.does("drain", "--node", node.name, "--yes", "--no-wait")
    time.sleep(15)
    # Each node that holds copies of the objects must hold only one of each.
    assert node.shards(lab.nodes[2]) <= 10
