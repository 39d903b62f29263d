"""A node serves while its drives open, opening needs few seeks, and the index counts against the memory.

With `-s`, the tests on the model of a hard drive print the figures of docs/explanation/scaling.md."""

import concurrent.futures
import contextlib
import os

import pytest

from support.clients.session import Session
from support.faults import disk
from support.faults.hard_drive import HardDrive
from support.nodes.lab import BUCKET, KIB, MIB, UNHEALTHY, until

# A store leaves fewer logs than this without a summary.
UNSUMMARISED_LOGS = 8
# What a start may seek for whatever the drive holds: directories, markers, the copy of the metadata and the newest
# logs.
FIXED_SEEKS = 60


def held(drive):
    """Keeps a drive from opening."""
    return disk.unopenable(*drive.glob("core-*/*.seg"))


def store(node, count, size, prefix="k"):
    """Stores objects with the same bytes, which it returns, from several clients."""
    body, clients = os.urandom(size), 16

    def run(client):
        with contextlib.closing(Session(node.user)) as session:
            for number in range(client, count, clients):
                until(lambda key=f"{prefix}{number}": session.put(BUCKET, key, body).status == 200)

    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        list(pool.map(run, range(clients)))
    return body


def causes(status):
    """Returns the names of the checks that `status` gives as the causes of its problems."""
    health = status["health"]
    problems = [finding for finding in health["findings"] if finding["status"] != "OK"]
    return {health["checks"][position]["name"] for finding in problems for position in finding["causes"]}


@pytest.mark.ci
@pytest.mark.parametrize("drives", [0, 1])
def test_a_node_serves_while_its_only_drive_opens(lab, drives):
    node = lab.add(drives=drives)
    objects = node.fill("small", 5, 4 * KIB) | node.fill("large", 5, MIB)
    drive = (node.drives or [node.data_dir])[0]
    assert node.stop() == 0
    with held(drive):
        node.start()
        assert node.stop() == 0
        node.start()
        session = Session(node.user)
        assert sorted(session.list_keys(BUCKET)) == sorted(objects)
        for reply in (session.get(BUCKET, "small0"), session.get(BUCKET, "large0"), session.put(BUCKET, "new", b"x")):
            assert reply.status == 503, reply
        assert session.delete(BUCKET, "large0").status == 204
        del objects["large0"]

        status = node.shows(lambda status: status["data"]["unavailable"]["blobs"] == len(objects))
        assert causes(status) == {"drive_opening"}
        assert "% done" in node.checks()["drive_opening"]
        assert node.blobs("lost") == 0
        assert node.is_ready() and node.admin("/health/settled")[0] == 503
    lab.healed()
    until(lambda: node.admin("/health/settled")[0] == 200)
    node.check(objects)
    node.wait_for_metric("hamster_index_entries", len(objects))


@pytest.mark.ci
def test_a_drive_that_opens_for_longer_than_the_out_delay_is_not_repaired(lab):
    first, second, _, last = lab.cluster(4, cores=1, drives=1)
    objects = first.fill("small", 20, 4 * KIB) | first.fill("large", 20, 512 * KIB)
    lab.healed()
    shards = first.shards(last)
    assert shards and last.stop() == 0
    with held(last.drives[0]):
        last.start()
        first.shows(lambda status: causes(status) == {"drive_opening"})
        first.does("tune", "--out-delay", "3s")
        for node in (first, last):
            node.check(objects)
        assert first.run_command("can-stop", "--node", second.name)[0] != 0

        began_ms = first.status()["uptime_ms"]
        status = first.shows(lambda status: status["uptime_ms"] > began_ms + 8000)
        assert causes(status) == {"drive_opening"} and status["health"]["status"] == "WARN"
        assert first.drive(last.drives[0], last)["state"] == "active"
        assert first.blobs(*UNHEALTHY) == 0
        objects |= last.fill("new", 10, 512 * KIB)
        assert first.shards(last) == shards
    lab.healed()
    last.check(objects)


def test_a_drive_whose_opening_stalls_is_rebuilt_elsewhere_and_returns_when_it_has_opened(lab):
    node = lab.add(cores=1, drives=4)
    node.does("tune", "--out-delay", "3s")
    objects = node.fill("small", 8, 4 * KIB) | node.fill("large", 8, 600 * KIB)
    lab.healed()
    stalled = node.drives[0]
    assert node.drive(stalled)["shards"] and node.stop() == 0
    with held(stalled):
        node.start()
        until(lambda: node.drive(stalled)["fault"] == "hung", 120, "the opening to be overdue")
        until(lambda: node.drive(stalled)["shards"] == 0, what="the shards to be rebuilt")
        assert node.drive(stalled)["opening"] and node.blobs(*UNHEALTHY) == 0
        assert "opens too slowly" in node.checks()["drive_fault"]
        until(lambda: node.admin("/health/settled")[0] == 200)
        node.check(objects)
    until(lambda: node.drive(stalled)["state"] == "active", 120, "the drive to return")
    lab.healed()
    node.check(objects)


def test_the_index_displaces_the_object_cache_and_health_warns_before_it_does_not_fit(lab):
    node = lab.add(cores=1, drives=1, serve_args=["--memory", "90MiB"])
    limit_bytes = 4 * MIB
    hot = node.fill("hot", 1, 4 * KIB)

    def is_cached():
        before = node.metric("hamster_blob_cache_hits_total")
        began_ms = node.status()["uptime_ms"]
        # The metrics are up to five seconds old.
        node.shows(lambda status: node.check(hot) or status["uptime_ms"] > began_ms + 6000)
        return node.metric("hamster_blob_cache_hits_total") > before

    assert is_cached() and "index_memory" not in node.checks()
    store(node, 80_000, 1)
    until(lambda: "over two thirds of the 4.0 MiB" in node.checks().get("index_memory", ""))
    assert node.metric("hamster_index_bytes") < limit_bytes
    store(node, 40_000, 1, "more")
    until(lambda: "more than the 4.0 MiB" in node.checks()["index_memory"])
    until(lambda: not is_cached())


def count_start(node, drive):
    """Kills a node, and counts what its next start costs the drive."""
    node.kill()
    drive.forget_cache()
    with drive.counting() as counts:
        node.start()
        until(lambda: not node.drive(drive.point)["opening"])
    return counts


def count_unsummarised(node):
    spans = [[int(log, 16) for log in path.stem.split("-")[1:]] for path in node.stored("*/summary-*")]
    logs = [int(path.stem.split("-")[1], 16) for path in node.stored("*/log-*")]
    return sum(not any(first <= log <= last for first, last in spans) for log in logs)


@pytest.mark.root
@pytest.mark.parametrize(
    ("size", "count", "shard_bytes"),
    [(64 * KIB, 800, 48), (64 * KIB, 8000, 48), (512 * KIB, 100, 160), (512 * KIB, 1000, 160)],
)
def test_a_start_after_a_crash_needs_no_seek_for_each_segment(lab, size, count, shard_bytes):
    # Its segments have an eighth of their full length.
    drive = HardDrive(1024)
    node = lab.node(cores=1, drives=0)
    node.drives = [drive.point]
    node.start()
    node.set_up()
    empty_bytes = 64 * 16 * 32
    body = store(node, count, size)
    # The active log and the next one have no footer.
    until(lambda: count_unsummarised(node) < UNSUMMARISED_LOGS + 2, 60)
    segments = len(node.stored("*/*.seg"))

    counts = count_start(node, drive)
    node.check({f"k{number}": body for number in range(0, count, 50)})
    node.wait_for_metric("hamster_index_entries", count)
    index_bytes = node.metric("hamster_index_bytes")

    node.kill()
    summaries = node.stored("*/summary-*")
    for path in summaries:
        path.unlink()
    without = count_start(node, drive)
    node.wait_for_metric("hamster_index_entries", count)

    gb = count * size / 1e9
    print(
        f"\n{count} objects of {size // KIB} KiB in {segments} segments: {counts.read_seeks} seeks for reads "
        f"({counts.read_seeks / gb:.0f} per GB), {without.read_seeks} without summaries "
        f"({without.read_seeks / gb:.0f} per GB); {index_bytes / count:.0f} bytes of memory per shard; {counts}"
    )
    assert counts.read_seeks <= FIXED_SEEKS
    if segments > FIXED_SEEKS:
        assert without.read_seeks > segments
    assert index_bytes <= empty_bytes + count * shard_bytes + segments * 400
