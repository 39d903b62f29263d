"""The small shards of an erasure-coded object are records in the logs of their drives."""

import pytest

from support.faults import disk
from support.nodes.lab import BUCKET, KIB, until

PUTS = 20


@pytest.mark.ci
def test_a_lone_put_of_256_kib_takes_at_most_eight_syncs(lab):
    node = lab.add(drives=12)
    assert lab.healed()["profile"] == "4+2"
    raft_syncs = node.metric("hamster_raft_log_syncs_total")
    objects = node.fill("lone", PUTS, 256 * KIB)
    assert not node.stored("*/extent-*"), "an extent takes a sync of its own"
    node.wait_for_metric("hamster_index_entries", 6 * PUTS)
    assert node.metric("hamster_commit_batch_records_count") == 6 * PUTS
    assert node.metric("hamster_raft_log_syncs_total") - raft_syncs <= 2 * PUTS
    node.check(objects)


def test_small_shards_are_read_scrubbed_repaired_and_reclaimed_across_nodes(lab):
    first, second, third = lab.cluster(3, drives=1)
    objects = {**first.fill("plain", 6, 256 * KIB), **second.fill("short", 2, 128 * KIB + 1)}
    assert not any(node.stored("*/extent-*") for node in lab.nodes)
    part = second.s3().get_object(Bucket=BUCKET, Key="plain0", Range="bytes=65000-200000")["Body"].read()
    assert part == objects["plain0"][65000:200001]

    for path in third.stored("*/log-*"):
        # The first and the last page hold the header.
        disk.rot(path, range(5000, path.stat().st_size - 8 * KIB, 32 * KIB))
    third.run_command("scrub")
    until(lambda: third.drive(third.drives[0])["counts"]["corrupt_shards"] == len(objects), what="the damage")
    lab.healed()
    with lab.without(first) as survivor:
        survivor.check(objects)

    lab.healed()
    for key in objects:
        first.s3(6).delete_object(Bucket=BUCKET, Key=key)
    for node in lab.nodes:
        node.wait_for_metric("hamster_index_entries", 0)
