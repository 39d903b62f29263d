"""Segment files that are removed while a node has them open."""

import pytest

from support.nodes.lab import MIB


@pytest.mark.parametrize("is_scrubbed", [True, False])
def test_the_shards_of_a_removed_file_are_reported_and_rebuilt(lab, is_scrubbed):
    """Regression: the scrub read the open file and found no damage. The node then closed the file, and said nothing."""
    first, second, third = lab.cluster(3, cores=1, drives=1)
    objects = first.fill("object", 20, MIB)
    for path in third.stored("*/extent-*"):
        path.unlink()
    if is_scrubbed:
        assert "damaged" in first.refuses("scrub")
    else:
        third.shows(lambda _: "shards are missing from a drive" in third.log(), seconds=120)
    lab.healed()
    third.restart()
    second.kill()
    first.check(objects)


def test_the_records_of_a_removed_log_are_copied(lab):
    """Regression: large objects stayed readable and passed the scrub, but were gone after the next start."""
    node = lab.add(cores=1, drives=1)
    objects = node.fill("small", 20, 4096) | node.fill("large", 5, MIB)
    for path in node.stored("*/log-*"):
        path.unlink()
    node.shows(lambda _: "copying its records" in node.log() and node.metric("hamster_compactions_total") > 0)
    node.restart()
    node.check(objects)


def test_no_node_may_stop_while_another_has_just_lost_a_file(lab):
    """Regression: until the next inventory, a minute later, `can-stop` counted the shards that were known to be
    gone."""
    first, second, third = lab.cluster(3, cores=1, drives=1)
    objects = first.fill("object", 20, MIB)
    for path in third.stored("*/extent-*"):
        path.unlink()
    third.shows(lambda _: "was removed or replaced" in third.log())
    third.shows(lambda _: third.run_command("can-stop", "--node", second.name)[0] == 0, seconds=120)
    second.kill()
    first.check(objects)


def test_a_file_that_is_put_back_ends_the_loss(lab):
    node = lab.add(cores=1, drives=1)
    objects = node.fill("object", 5, MIB)
    moved = [path.rename(path.with_suffix(".moved")) for path in node.stored("*/extent-*")]
    node.shows(lambda status: status["data"]["lost"]["blobs"] == 5)
    for path in moved:
        path.rename(path.with_suffix(".seg"))
    node.shows(lambda status: status["data"]["lost"]["blobs"] == 0)
    node.check(objects)


def test_a_node_whose_raft_log_is_removed_stops_and_resynchronises(lab):
    """Regression: it went on acknowledging entries that no start would find, and `can-stop` counted on it."""
    first, _, third = lab.cluster(3, cores=1, drives=1)
    objects = first.fill("object", 5, 4096)
    for path in third.data_dir.glob("raft/*.wal"):
        path.unlink()
    assert third.process.wait(60) != 0
    assert "of the Raft log was removed or replaced" in third.log()
    third.start()
    third.check(objects)


def test_a_node_that_loses_its_raft_log_copies_its_removed_logs_before_it_exits(lab):
    """Regression: the exit closed the only handles of the removed logs."""
    node = lab.add(cores=2, drives=1)
    objects = node.fill("small", 600, 100_000)
    moved = [path.rename(path.with_suffix(".moved")) for path in node.data_dir.glob("raft/*.wal")]
    for path in node.stored("*/log-*"):
        path.unlink()
    assert node.process.wait(90) != 0
    for path in moved:
        path.rename(path.with_suffix(".wal"))
    node.start()
    node.check(objects)
