"""What an orchestrator relies on: once all nodes pass /health/settled, any one of them may stop."""

import concurrent.futures
import shutil

import pytest

from support.faults.disk import fill, mounted
from support.nodes.lab import MIB, start_together, until


def probe(node):
    """Returns None if the node has settled, and otherwise the reason."""
    status, text = node.admin("/health/settled")
    assert status != 404
    return None if status == 200 else text or "no response"


def wait_settled(*nodes):
    until(lambda: not any(map(probe, nodes)), 120, "the nodes to settle")


def wait_unsettled(node, reason):
    until(lambda: reason in (probe(node) or ""), 60, f"{node.name} to wait for {reason}")


def replace_slowly(lab, lost):
    """Replaces a node, whose shards are then rebuilt so slowly that the repair does not finish."""
    lab.running()[0].does("tune", "--repair-rate", "1MiB")
    lost.kill()
    new = lab.replace(lost)
    wait_unsettled(new, "rebuilt")
    return new


@pytest.mark.parametrize("count", [pytest.param(3, marks=pytest.mark.ci), 4])
@pytest.mark.shape(cores=1, drives=0)
def test_a_replacement_settles_only_once_another_node_may_stop(lab, count):
    """Regression: all pods were ready during the repair, and the next eviction made half of the objects unreadable."""
    first, second, *_, lost = lab.cluster(count)
    objects = first.fill("k", 60, 2 * MIB)
    new = replace_slowly(lab, lost)

    # The others go on serving, and the new node keeps them from being stopped.
    wait_settled(first, second)
    assert "cannot be read without" in second.refuses("can-stop")
    assert new.is_ready() and probe(new)
    assert new.admin("/health/opened")[0] == 503

    first.does("tune", "--repair-rate", "100MiB")
    wait_settled(*lab.running())
    assert second.stop() == 0
    first.check(objects)


@pytest.mark.ci
@pytest.mark.shape(cores=1, drives=1)
def test_only_the_node_with_a_dead_drive_is_unsettled_and_nobody_waits_for_a_dead_node(lab):
    first, second, third = lab.cluster(3)
    first.fill("k", 4, MIB)
    wait_settled(first, second, third)

    third.kill()
    first.wait_down(third)
    first.shows(lambda status: status["data"]["critical"]["blobs"])
    wait_settled(first, second)
    third.start()
    wait_settled(first, second, third)

    assert third.stop() == 0
    shutil.move(third.drives[0], third.drives[0].with_name("unmounted"))
    third.start()
    wait_unsettled(third, "a working drive")
    wait_settled(first, second)
    third.wait_logged("fails /health/settled")


@pytest.mark.root
@pytest.mark.shape(cores=1, drives=0)
def test_a_node_without_room_is_unsettled_while_writes_depend_on_both_others(lab):
    first, second = lab.cluster(2)
    disk = mounted(1024)
    third = lab.node()
    third.drives = [disk]
    third.start()
    wait_settled(first, second, third)

    ballast = fill(disk, MIB)
    wait_unsettled(third, "room")
    until(lambda: "too few drives with room" in first.run_command("can-stop")[1])
    wait_settled(first, second)

    ballast.unlink()
    wait_settled(third)


@pytest.mark.shape(cores=1, drives=1)
def test_one_node_serves_even_if_every_node_has_a_dead_drive(lab):
    nodes = lab.cluster(3, drives=2)
    nodes[0].fill("k", 4, MIB)
    for node in nodes:
        assert node.stop() == 0
        shutil.move(node.drives[0], node.drives[0].with_name("unmounted"))
    start_together(nodes)

    wait_settled(nodes[0])
    wait_unsettled(nodes[2], "rebuilt")


@pytest.mark.root
@pytest.mark.shape(cores=1, drives=0)
def test_a_missing_link_between_two_followers_unsettles_one_of_them(network):
    nodes = network.cluster(3)
    wait_settled(*nodes)
    leader = network.leader()
    older, newer = (node for node in nodes if node is not leader)

    network.drop(older, [newer])
    wait_unsettled(newer, f"link to {older.name}")
    assert not probe(leader) and not probe(older)

    # A node that starts waits for every link, whichever end it is.
    older.restart()
    wait_unsettled(older, f"link to {newer.name}")
    network.reconnect()
    wait_settled(*nodes)


@pytest.mark.ci
@pytest.mark.shape(cores=2, drives=0)
def test_two_nodes_whose_names_do_not_resolve_find_each_other_through_the_third(lab):
    """Regression: two restarted pods dialled each other's old address, and writes failed once the third had stopped."""
    first, second, third = lab.cluster(3)
    for node in (second, third):
        assert node.stop() == 0
        node.serve_args += ["--advertise", f"{node.name}.invalid:{node.cluster_port}"]
        node.start()
    until(lambda: all(first.member(node)["listen"].startswith(node.name) for node in (second, third)))

    for node in (second, third):
        assert node.stop() == 0
    start_together([second, third])
    until(lambda: second.member(third)["reachable"], what="a link between the two")
    wait_settled(first, second, third)
    first.does("can-stop", "--wait", "60s")

    assert first.stop() == 0
    third.check(second.fill("k", 4, MIB))


@pytest.mark.ci
@pytest.mark.shape(cores=1, drives=0)
def test_can_stop_waits_for_a_yes_and_logs_why(lab):
    first, second, third = lab.cluster(3)
    third.kill()
    first.wait_down(third)
    assert f"{third.name} is down" in first.refuses("can-stop", "--wait", "1s")

    with concurrent.futures.ThreadPoolExecutor() as pool:
        answer = pool.submit(first.does, "can-stop", "--wait", "2m")
        first.wait_logged(f"delays the stop of {first.name}: {third.name} is down")
        assert not answer.done()
        third.start()
        assert "YES" in answer.result()


@pytest.mark.ci
@pytest.mark.shape(cores=1, drives=0)
def test_of_two_nodes_that_reserve_at_once_one_waits_until_all_are_to_stop(lab):
    """Regression: two pods that were deleted together both got a yes."""
    first, second, third = lab.cluster(3)
    first.does("can-stop", "--wait", "60s")

    with concurrent.futures.ThreadPoolExecutor() as pool:
        answers = {
            pool.submit(node.run_command, "can-stop", "--reserve", "--wait", "2m"): node for node in (first, second)
        }
        until(lambda: any("is about to stop" in node.log() for node in (first, second)), what="a node to wait")
        (granted,), (waiting,) = concurrent.futures.wait(answers, return_when="FIRST_COMPLETED")
        assert granted.result()[0] == 0
        assert f"{answers[granted].name} is about to stop" in third.refuses("can-stop")

        third.refuses("can-stop", "--reserve", "--wait", "2m")
        assert waiting.result()[0] == 1


@pytest.mark.shape(cores=1, drives=0)
def test_two_nodes_that_are_to_stop_wait_for_a_third_that_restarts(lab):
    """Regression: all running nodes wanted to stop, so both waits ended at once."""
    first, second, third = lab.cluster(3)
    assert third.stop() == 0

    with concurrent.futures.ThreadPoolExecutor() as pool:
        answers = [pool.submit(node.run_command, "can-stop", "--reserve", "--wait", "40s") for node in (first, second)]
        for node in (first, second):
            node.wait_logged("delays the stop")
        assert not any(answer.done() for answer in answers)

        third.start()
        assert sorted(answer.result()[0] for answer in answers) == [0, 1]


@pytest.mark.shape(cores=1, drives=0)
def test_can_stop_does_not_wait_in_vain(lab):
    """Neither answer can change, and the limit of the test's commands is far below the hour."""
    first = lab.add()
    assert "it is the only node" in first.refuses("can-stop", "--wait", "1h")

    second, third = lab.cluster(2)
    second.kill()
    third.kill()
    assert "not a quorum" in first.refuses("can-stop", "--wait", "1h")
