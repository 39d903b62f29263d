"""Nodes that form a cluster without an operator, from a list of peers and a shared secret."""

import re
import shutil
import time

import pytest

from support.nodes.lab import start_together, until

SECRET = "0123456789abcdef" * 4


def peers(lab, count, **settings):
    nodes = [lab.node(extra_env={"HAMSTER_CLUSTER_SECRET": SECRET}, **settings) for _ in range(count)]
    for node in nodes:
        node.founded = True
        node.joining = [
            *node.labels(),
            *(flag for peer in nodes for flag in ("--peer", f"127.0.0.1:{peer.cluster_port}")),
        ]
    return nodes


def formed(lab, count, **settings):
    nodes = peers(lab, count, **settings)
    start_together(nodes[::-1])
    lab.settle()
    nodes[1].set_up()
    return nodes, nodes[1].fill("k", 6, 200_000)


def has_identity(node):
    return (node.data_dir / "identity").exists()


@pytest.mark.ci
def test_the_first_node_returns_with_an_empty_disk_and_founds_no_second_cluster(lab):
    (first, second, third), objects = formed(lab, 3)
    cluster, lost = second.status()["cluster_id"], second.member(first)["node_id"]
    for node in lab.nodes:
        node.kill()
    first.erase()
    first.extra_env["HAMSTER_REPLACES"] = lost
    first.spawn()
    first.wait_logged(f"waits for 127.0.0.1:{second.cluster_port}")
    time.sleep(2)
    assert not has_identity(first)
    start_together([second, third])
    first.wait_ready()
    lab.settle()
    assert (first.status()["cluster_id"], len(first.status()["members"])) == (cluster, 3)
    lab.healed()
    with lab.without(second):
        first.check(objects)


@pytest.mark.ci
def test_a_start_on_a_bare_mount_point_evicts_nobody(lab):
    """Regression: the empty node replaced the member of its name, whose intact volume was then refused for good."""
    # The whole node is on one volume. Drives that remained would identify it.
    (first, second, third), objects = formed(lab, 3, drives=0)
    member, volume = first.member(third)["node_id"], third.data_dir.with_name("volume")
    third.stop()
    first.wait_down(third)
    third.data_dir.rename(volume)
    # An id that an earlier replacement has left in the environment is no consent.
    for left_over in ("", re.sub("[0-9a-f]", "1", member)):
        third.kill()
        third.log_path.unlink()
        third.extra_env["HAMSTER_REPLACES"] = left_over
        third.spawn()
        third.wait_logged(
            f"mount its volume and start it again. If its data is permanently lost, add --replaces {member}"
        )
        assert first.member(third)["node_id"] == member and not has_identity(third)

    code, said = third.run_command("serve", *third.joining, "--replaces", third.name)
    assert code == 2 and "give the member's id" in said, said

    # The identity comes last and at once, as with a mount.
    for path in sorted(volume.iterdir(), key=lambda path: path.name == "identity"):
        path.rename(third.data_dir / path.name)
    assert third.process.wait(30) == 1 and "now holds a node" in third.log_tail(1)
    third.start()
    lab.settle()
    with lab.without(second):
        third.check(objects)


def test_nothing_is_founded_until_all_peers_answer_with_the_same_secret(lab):
    first, second = peers(lab, 2)
    second.extra_env["HAMSTER_CLUSTER_SECRET"] = SECRET[::-1]
    first.spawn()
    second.spawn()
    first.wait_logged("HAMSTER_CLUSTER_SECRET differs")
    assert second.stop() == 0 and not has_identity(first)
    second.extra_env["HAMSTER_CLUSTER_SECRET"] = SECRET
    second.start()
    stranger = lab.node(first=None, extra_env={"HAMSTER_CLUSTER_SECRET": SECRET[::-1]})
    stranger.joining = ["--peer", f"127.0.0.1:{first.cluster_port}"]
    stranger.spawn()
    stranger.wait_logged("HAMSTER_CLUSTER_SECRET differs")
    assert len(first.status()["members"]) == 2
    stranger.kill()
    stranger.extra_env["HAMSTER_CLUSTER_SECRET"] = "short"
    stranger.spawn()
    assert stranger.process.wait(10) == 2


def test_surviving_drives_are_readmitted_and_never_taken_for_a_new_cluster(lab):
    nodes, objects = formed(lab, 3)
    nodes[0].kill()
    shutil.rmtree(nodes[0].data_dir)
    nodes[1].wait_down(nodes[0])
    lab.leader()
    nodes[0].spawn()
    command = until(lambda: re.search(r"run `hamster (join --readmit .*) TOKEN`", nodes[0].log()))[1]
    nodes[0].stop()
    nodes[0].cli(*command.split(), nodes[1].cli("token", "--data-dir", nodes[1].data_dir).split()[-1])
    nodes[0].start()
    lab.settle()
    lab.healed()
    assert nodes[0].status()["number"] == 1 and nodes[0].job("repair")["done_blobs"] == 0
    nodes[0].check(objects)
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data_dir)
    for node in nodes:
        node.spawn()
    until(lambda: nodes[0].log_tail(1).count("hamster recover") == 3)
    assert not any(map(has_identity, nodes))


def test_a_namesake_at_another_address_evicts_nobody_and_pauses_between_attempts(lab):
    (first, second, third), objects = formed(lab, 3)
    third.kill()
    first.wait_down(third)
    lab.leader()
    namesake = lab.node(first=None, name=third.name, extra_env={"HAMSTER_CLUSTER_SECRET": SECRET})
    namesake.founded, namesake.joining = True, [*namesake.labels(), "--peer", f"127.0.0.1:{first.cluster_port}"]
    namesake.spawn()
    namesake.wait_logged(f"another member is called {third.name}")
    # The metrics are up to a second old, and could miss the writes above.
    before = first.status()["raft"]["committed"]
    time.sleep(6)
    # An attempt takes one entry, and so may the nodes' own work.
    assert first.status()["raft"]["committed"] - before <= 5
    namesake.kill()
    third.start()
    third.check(objects)


@pytest.mark.ci
def test_a_node_whose_drives_are_mounted_but_not_its_data_directory_waits(lab):
    """Regression: it was readmitted with its metadata in the bare mount point, and its intact volume was then
    refused."""
    (first, _, third), objects = formed(lab, 3, drives=1)
    volume = third.data_dir.with_name("volume")
    # A member keeps its id when it is readmitted, so this would be consent for every later start.
    third.extra_env["HAMSTER_REPLACES"] = first.member(third)["node_id"]
    third.stop()
    first.wait_down(third)
    third.data_dir.rename(volume)
    third.spawn()
    until(lambda: has_identity(third) or f"mount {third.data_dir} and start the node again" in third.log())
    third.stop()
    assert not has_identity(third)
    shutil.rmtree(third.data_dir)
    volume.rename(third.data_dir)
    third.start()
    third.check(objects)


@pytest.mark.ci
def test_an_empty_node_with_another_name_at_the_address_of_a_member_waits(lab):
    """Regression: a container with a new host name joined as a further member, and stored shards in the bare mount
    point."""
    (first, _, third), objects = formed(lab, 3, drives=0)
    member = first.member(third)["node_id"]
    third.stop()
    first.wait_down(third)
    shutil.rmtree(third.data_dir)
    third.name = "renamed"
    third.joining[third.joining.index("--node") + 1] = third.name
    third.spawn()
    until(lambda: has_identity(third) or f"add --replaces {member}" in third.log())
    third.stop()
    assert not has_identity(third)

    third.extra_env["HAMSTER_REPLACES"] = member
    third.start()
    assert [each["name"] for each in third.status()["members"]] == ["node1", "node2", "renamed"]
    third.check(objects)


def test_a_readmission_names_the_drive_that_was_left_out_and_can_be_repeated_for_it(lab):
    nodes = lab.cluster(3)
    objects = nodes[0].fill("k", 6, 300_000)
    node = lab.follower()
    leader = lab.leader()
    node.kill()
    shutil.rmtree(node.data_dir)
    leader.wait_down(node)

    def readmit(drive):
        token = leader.cli("token", "--data-dir", leader.data_dir).split()[-1]
        return node.does(
            "join", "--readmit", "--token", token, "--listen", f"{node.host}:{node.cluster_port}", "--drive", drive
        )

    assert f"({node.drives[1]}) was not given" in readmit(node.drives[0])
    assert "was not given" not in readmit(node.drives[1])
    node.founded, node.joining = True, []
    node.start()
    lab.settle()
    lab.healed()
    assert leader.job("repair")["done_blobs"] == 0
    node.check(objects)


@pytest.mark.ci
@pytest.mark.shape(cores=1, drives=0)
def test_a_removed_node_names_the_claims_to_delete_and_then_joins_again(lab):
    """Kubernetes gives the volumes of a pod that was scaled away to the next pod of its name."""
    (first, _, _, fourth), objects = formed(lab, 4)
    fourth.extra_env["HAMSTER_VOLUME_CLAIM"] = "data-hamster-3,drive-1-hamster-3"
    first.does("drain", "--node", fourth.name, "--yes")
    first.does("remove", "--node", fourth.name, "--yes")
    fourth.process.wait(60)

    assert "kubectl delete --wait=false pvc/data-hamster-3 pvc/drive-1-hamster-3 pod/" in fourth.refusal()

    fourth.erase()
    fourth.start()
    lab.settle()
    fourth.check(objects)


@pytest.mark.ci
@pytest.mark.shape(cores=1, drives=0)
def test_a_zone_that_is_given_after_the_join_is_not_ignored_silently(lab):
    (node,) = peers(lab, 1)
    node.start()
    node.joining += ["--zone", "east"]
    node.restart()

    node.shows(lambda _: "--zone is east" in node.checks().get("node_warning", ""))
    assert f"hamster tune --node {node.name} --zone" in " ".join(node.screen().split())
    node.does("tune", "--node", node.name, "--zone", "east")
    until(lambda: "--zone" not in node.checks().get("node_warning", ""))
