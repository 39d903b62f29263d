"""The cluster knows its redundancy exactly, restores it without help, and answers `can-stop` and `--replaces` from
it."""

import os
import pathlib
import re
import shutil

import pytest

from support.clients.traffic import Load
from support.faults import disk
from support.nodes.lab import BUCKET, KIB, MIB, until

BLOCK = 64 * KIB
SLOW = {"serve_args": ["--repair-rate", "1MiB"]}
# The name of a thread; see raft/consensus/reader_pool.rs.
JOB_READER = "job-scan-0"


def extents(node):
    return node.stored("core-*/extent-*")


def rot(node, offsets):
    """Corrupts these offsets in every extent segment, since a shard may be at any core and on any drive."""
    for path in extents(node):
        disk.rot(path, offsets)


def grown(lab):
    """Three nodes, of which the first holds the only shards of an object and of an open upload's part. Repair is
    slow."""
    first = lab.add(**SLOW)
    objects, s3, at = first.fill("k", 1, 64 * MIB), first.s3(6), {"Bucket": BUCKET, "Key": "open"}
    s3.upload_part(**at, UploadId=s3.create_multipart_upload(**at)["UploadId"], PartNumber=1, Body=bytes(64 * MIB))
    return [first, *lab.cluster(2, **SLOW)], objects


def test_can_stop_waits_for_repair_after_growth(lab):
    (first, second, third), objects = grown(lab)
    said = second.refuses("can-stop", "--node", first.name)
    assert "2 objects or parts" in said and "lab/open" in said and "lab/k0" in said, said
    until(lambda: third.run_command("can-stop")[0] == 0, what="a yes for a node without shards")
    third.does("tune", "--repair-rate", "400MiB")
    until(lambda: first.run_command("can-stop")[0] == 0, 180, "repair")
    with lab.without(first):
        second.check(objects)


@pytest.mark.ci
def test_a_replacement_that_loses_data_needs_force(lab):
    first, second, third = lab.cluster(3, **SLOW)
    first.fill("k", 1, 96 * MIB)

    def successor(old):
        old.kill()
        first.wait_down(old)
        first.fill("small", 1, 0)
        new = lab.node(**SLOW)
        new.joining = ["--replaces", first.member(old)["node_id"]]
        return new

    successor(third).start()
    lab.settle()
    new = successor(second)
    with pytest.raises(RuntimeError, match=r"loses 1 object or part.*lab/k0.*--force"):
        new.start()
    assert first.member(second)["state"] != "removed"
    new.joining.append("--force")
    new.start()
    first.shows(lambda status: status["data"]["lost"]["blobs"] == 1 and status["health"]["status"] == "ERROR")


def test_a_node_whose_replacement_was_refused_brings_its_objects_back(lab):
    first, second, third = lab.cluster(3, **SLOW)
    objects = first.fill("k", 1, 96 * MIB)
    third.kill()
    lab.replace(third, **SLOW)
    lab.settle()
    second.stop()
    with pytest.raises(RuntimeError, match="--force"):
        lab.replace(second)
    second.start()
    lab.settle()
    first.check(objects)


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_every_member_of_an_idle_cluster_sees_a_killed_node(lab, victim):
    nodes = lab.cluster(3)
    nodes[0].fill("k", 10, 200_000)
    until(lambda: all(node.run_command("can-stop")[0] == 0 for node in nodes), what="a yes everywhere")
    dead = getattr(lab, victim)()
    dead.kill()
    for node in lab.running():
        node.shows(lambda status: status["data"]["critical"]["blobs"] == 10)
        assert not node.member(dead)["reachable"] and node.status()["health"]["status"] != "OK"
    for node in lab.running():
        assert dead.name in node.refuses("can-stop")
        assert set(node.status()["data"]["tolerates"].values()) == {0}
    assert dead.run_command("can-stop")[0] == 3
    dead.start()
    until(lambda: all(node.run_command("can-stop")[0] == 0 for node in nodes), what="a yes everywhere")


def test_a_dead_node_is_rebuilt_on_the_others_under_load(lab):
    *others, dead = lab.cluster(4)
    others[0].does("tune", "--out-delay", "5s")
    with Load(lab).running():
        dead.kill()
        others[0].shows(lambda status: status["members"][3]["state"] == "out")
        lab.healed()
        assert others[0].shards(dead) == 0
        dead.start()
        until(lambda: others[0].shards(dead), 60, "shards to return")
        lab.healed()


@pytest.mark.parametrize("lost", [pytest.param("core-*/extent-*", marks=pytest.mark.ci), "core-*"])
def test_lost_files_are_rebuilt_and_no_other_node_can_stop_meanwhile(lab, lost):
    first, second, third = lab.cluster(3)
    objects = {**first.fill("k", 10, 300_000), **first.fill("large", 1, 24 * MIB)}
    first.does("tune", "--repair-rate", "1MiB")
    second.stop()
    for path in second.stored(lost):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    second.start()
    assert third.refuses("can-stop")
    third.shows(lambda status: status["data"]["critical"]["blobs"])
    assert "be read without node3" in third.refuses("can-stop")
    first.does("tune", "--repair-rate", "400MiB")
    until(lambda: third.run_command("can-stop")[0] == 0, 60, "repair")
    third.kill()
    first.check(objects)


def test_a_read_that_meets_corruption_gets_the_shard_rebuilt(lab):
    nodes = lab.cluster(2)
    objects = nodes[0].fill("k", 1, 3 * MIB)
    rot(nodes[0], [5 * BLOCK + 20_000])
    nodes[0].check(objects)
    until(lambda: nodes[0].job("repair")["done_blobs"] == 1, what="repair")
    lab.healed()
    disk.overwrite(extents(nodes[1]))
    nodes[1].check(objects)


@pytest.mark.parametrize("is_known", [False, True], ids=["unnoticed", "scrubbed"])
def test_a_shard_is_rebuilt_while_every_stripe_has_k_good_blocks(lab, is_known):
    """Regression: a rebuild of 3+2 gave up when two other shards had a bad block each."""
    nodes = lab.cluster(5)
    objects = nodes[0].fill("k", 1, 3 * MIB)
    lab.healed()
    nodes[4].kill()
    for node, stripe in ((nodes[1], 5), (nodes[2], 12)):
        rot(node, [stripe * BLOCK + 20_000])
    if is_known:
        assert "2 damaged shards" in nodes[0].refuses("scrub")
        until(lambda: nodes[0].job("repair")["done_blobs"] == 2, 60, "repair")
    new = lab.replace(nodes[4])
    until(lambda: new.metric("hamster_index_entries"), 60, "the rebuild")
    until(lambda: nodes[0].run_command("scrub")[0] == 0, 60, "a scrub that finds no damage")
    lab.settle()
    lab.healed()
    with lab.without(nodes[0], nodes[3]):
        new.check(objects)


def test_a_download_survives_the_repair_of_its_object(lab):
    """Regression: the parts that the download had not reached were deleted when repair re-encoded them."""
    first, _, third = lab.cluster(3)
    first.does("tune", "--repair-rate", "400MiB")
    with lab.without(third):
        s3, at, parts = first.s3(6), {"Bucket": BUCKET, "Key": "k"}, [os.urandom(5 * MIB) for _ in range(12)]
        upload = {**at, "UploadId": s3.create_multipart_upload(**at)["UploadId"]}
        etags = [s3.upload_part(**upload, PartNumber=n, Body=part)["ETag"] for n, part in enumerate(parts, 1)]
        s3.complete_multipart_upload(
            **upload, MultipartUpload={"Parts": [{"PartNumber": n, "ETag": tag} for n, tag in enumerate(etags, 1)]}
        )
        first.shows(lambda status: status["data"]["other_profile"]["blobs"] == 12)
        stream = first.s3().get_object(**at)["Body"]
        received = [stream.read(BLOCK)]

    def is_replaced():
        # A client that reads nothing is disconnected.
        received.append(stream.read(BLOCK))
        return sum(node.metric("hamster_index_entries") for node in lab.nodes) == 12 * 6 and not first.blobs(
            "other_profile"
        )

    until(is_replaced, 60, "the old shards to be deleted")
    assert b"".join(received) + stream.read() == b"".join(parts)


@pytest.mark.parametrize("domain, event", [("machine", "replacement"), ("machine", "outage"), ("zone", "outage")])
def test_shards_stay_spread_over_hosts_and_zones(lab, domain, event):
    """Regression: repair ignored both, so the tolerance decayed while status stayed clean."""
    b, a1, a2, c = (lab.add(**{domain: name}) for name in "baac")
    lab.settle()
    objects = b.fill("before", 30, 300_000)
    c.kill()
    b.wait_down(c)
    objects.update({**b.fill("during", 30, 300_000), **b.fill("small", 10, 1000)})
    level = {"machine": "hosts", "zone": "zones"}[domain]
    b.shows(lambda status: status["data"]["tolerates"][level] == 0)
    if event == "outage":
        c.start()
    else:
        lab.replace(c, **{domain: "c"})
    lab.settle()
    assert lab.healed()["tolerates"][level] == 1
    until(lambda: "learner" in (b.member(a1)["role"], b.member(a2)["role"]), what="one voter in each domain")
    with lab.without(a1, a2):
        b.check(objects)


def test_repair_needs_no_keys_and_copies_no_corruption(lab, tmp_path):
    (tmp_path / "key").write_bytes(os.urandom(32))
    first, second = lab.cluster(2, serve_args=["--sse-c-without-tls", "--master-key-file", tmp_path / "key"])
    first.does("encrypt")
    s3, keys = first.s3(6), {"server": {}, "client": {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}}
    sizes = (1, 70_000, 131_072, 131_073, 1_000_001)
    objects = {(f"{kind}-{size}-{n}", kind): os.urandom(size) for kind in keys for size in sizes for n in range(4)}
    for (key, kind), body in objects.items():
        s3.put_object(Bucket=BUCKET, Key=key, Body=body, **keys[kind])
    rot(second, range(10_000, 9_000_000, 150_000))

    def join_without_key(*flags):
        node = lab.node()
        node.joining = list(flags)
        node.init()
        node.spawn()
        node.wait_unready("master key")
        until(lambda: first.member(node)["role"] != "learner", what="a vote")
        return node

    third = join_without_key()
    first.does("optimize")
    assert lab.healed()["other_profile"]["blobs"] == 0
    third.wait_logged("repair finished")
    second.kill()
    first.wait_down(second)
    lab.leader()
    fourth = join_without_key("--replaces", second.name)
    fourth.wait_logged("repair finished")
    lab.healed()
    third.kill()
    for (key, kind), body in objects.items():
        assert s3.get_object(Bucket=BUCKET, Key=key, **keys[kind])["Body"].read() == body, key


def index_reads(node):
    """How often the thread that reads the metadata for background jobs has gone back to sleep."""
    threads = pathlib.Path(f"/proc/{node.pid}/task").iterdir()
    (thread,) = (thread for thread in threads if (thread / "comm").read_text().strip() == JOB_READER)
    return int(re.search(r"^voluntary_ctxt_switches:\s+(\d+)", (thread / "status").read_text(), re.MULTILINE)[1])


def test_restarting_a_peer_starts_no_scan_on_the_other_nodes(lab):
    """Regression: every core of every node scanned all records."""
    *others, peer = lab.add(), lab.add(cores=4), lab.add()
    lab.settle()
    peer.does("tune", "--scrub-interval", "365d")
    load = Load(lab)
    with load.running():
        until(lambda: load.writes() > 50, 60, "some objects")
        lab.healed()
        inventories = [node.log().count("inventory started") for node in lab.nodes]
        for stop in (peer.stop, peer.kill):
            stop()
            writes = load.writes()
            until(lambda: load.writes() > writes + 10, what="writes without the peer")
            peer.start()
            lab.settle()
            lab.healed()
    assert [node.log().count("inventory started") for node in others] == inventories[:2]
    assert peer.log().count("inventory started") >= inventories[2] + 2
    # Repair has read the entries of the blobs that the peer missed. Without writes, there is nothing to read at all.
    for node in lab.nodes:
        node.shows(lambda status: not any(job["running"] for job in status["jobs"]))
    before = [index_reads(node) for node in others]
    peer.restart()
    lab.settle()
    lab.healed()
    assert [index_reads(node) for node in others] == before and index_reads(peer) > 1
