"""Shard reads and writes with many concurrent clients, slow peers, and disks that hang or fail."""

import contextlib
import os
import resource
import select
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.clients.wire import RawClient
from support.faults import disk
from support.faults.disk import frozen
from support.nodes.lab import BUCKET, KIB, MIB, until

# More than `LINK_CALLS` in engine/limits.rs.
CROWD = 300


@pytest.fixture
def follower(lab):
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    # The channels are limited per core, so the whole crowd must meet at one.
    nodes = lab.cluster(3, cores=1)
    leader = lab.leader()
    return next(node for node in nodes if node is not leader)


@contextlib.contextmanager
def connections(raw, count):
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(raw.connect(timeout=60)) for _ in range(count)]


@contextlib.contextmanager
def paused(node):
    node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


@pytest.mark.ci
def test_more_range_reads_than_link_channels_do_not_deadlock(follower):
    """Regression: each read held one of 256 channels and waited for ever for a second."""
    body, raw = follower.fill("big", 1, 4 * MIB)["big0"], RawClient(follower.user)
    starts = [n * 64 * KIB % len(body) for n in range(2 * CROWD)]
    requests = [raw.prepare("GET", f"/{BUCKET}/big0", headers={"range": f"bytes={at}-{at + 4095}"}) for at in starts]
    with connections(raw, len(starts)) as wires:
        with paused(follower):
            for wire, request in zip(wires, requests):
                wire.send(request)
        replies = [wire.final() for wire in wires]
    assert all(reply.status == 503 or reply.body == body[at : at + 4096] for reply, at in zip(replies, starts))
    follower.check(follower.fill("after", 2, 200_000))


def test_stalled_downloads_block_nobody_and_survive_a_delete(follower):
    """Regression: a download of an erasure-coded object held 2 MiB however slow it was, and was evicted for that."""
    body, raw = follower.fill("big", 1, 2 * MIB)["big0"], RawClient(follower.user)
    with connections(raw, CROWD) as wires:
        for wire in wires:
            wire.send(raw.prepare("GET", f"/{BUCKET}/big0"))
            assert wire.socket.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 200"
        follower.s3(6).delete_object(Bucket=BUCKET, Key="big0")
        follower.check(follower.fill("beside", 2, 2 * MIB))
        assert all(wire.final().body == body for wire in wires)


def test_a_download_of_many_parts_survives_a_delete(lab, follower):
    """Regression: only the part being read was pinned, unless all parts were on the local node."""
    s3, at, parts = (
        follower.s3(6),
        {"Bucket": BUCKET, "Key": "parts"},
        [os.urandom(5 * MIB) for _ in range(6)] + [b"end"],
    )
    upload = {**at, "UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    etags = [s3.upload_part(**upload, PartNumber=n, Body=part)["ETag"] for n, part in enumerate(parts, 1)]
    s3.complete_multipart_upload(
        **upload, MultipartUpload={"Parts": [{"PartNumber": n, "ETag": tag} for n, tag in enumerate(etags, 1)]}
    )
    until(lambda: all(node.metric("hamster_index_entries") for node in lab.nodes), what="the metrics")
    body = s3.get_object(**at)["Body"]
    s3.delete_object(**at)
    until(lambda: not any(node.metric("hamster_index_entries") for node in lab.nodes), what="the shards to be deleted")
    assert body.read() == b"".join(parts)


def test_stalled_uploads_block_nobody_and_complete(follower):
    """Regression: each upload held a channel to every peer, and the stripes that it had received."""
    body, raw = os.urandom(200 * KIB), RawClient(follower.user)
    with connections(raw, CROWD + 100) as wires:
        for n, wire in enumerate(wires):
            wire.send(raw.prepare("PUT", f"/{BUCKET}/up{n}", body=body)[: -60 * KIB])
            if n % 10 == 0:
                follower.fill("beside", 1, 200 * KIB)
        for wire in wires:
            wire.send(body[-60 * KIB :])
            assert wire.final().status == 200
    follower.check({f"up{n}": body for n in range(0, CROWD, 10)})


@pytest.mark.ci
def test_a_read_waits_for_the_last_copy_when_it_is_late(lab):
    """Regression: the hedged read went to a node that was down, and the read of the live copy was dropped."""
    nodes = lab.cluster(4)
    reader = lab.leader()
    # The dead node has no vote, so a quorum confirms each read while the late one is paused, and only a shard has to
    # wait.
    dead = next(node for node in nodes if reader.member(node)["role"] == "learner")
    late = lab.follower(dead)
    objects = reader.fill("small", 24, 40_000) | reader.fill("large", 12, 300_000)
    raw = RawClient(reader.user)
    # Creating a client can be slow, and a node that is paused for too long counts as down.
    s3 = reader.s3()
    dead.kill()
    reader.wait_down(dead)
    waited = 0
    for key, body in objects.items():
        with raw.connect() as wire:
            with paused(late):
                began = time.monotonic()
                s3.head_object(Bucket=BUCKET, Key=key)
                head_seconds = time.monotonic() - began
                wire.send(raw.prepare("GET", f"/{BUCKET}/{key}"))
                waited += not select.select([wire.socket], [], [], 0.1)[0]
            reply = wire.final()
            assert reply.status == 200 and reply.body == body, f"{key}, whose HEAD took {head_seconds:.1f} s"
    assert waited > 0


def hung(node):
    return frozen(node.data_dir.parent)


@contextlib.contextmanager
def failing(node):
    """Writes of shards and of the probe fail. The Raft log stays writable, since an error there ends the process."""
    paths = [node.data_dir / "probe", *node.stored("core-*")]
    until(paths[0].exists, what="the first probe")
    subprocess.run(["chattr", "-R", "+i", *paths], check=True)
    try:
        yield
    finally:
        subprocess.run(["chattr", "-R", "-i", *paths], check=True)


def add_node_with_own_disk(lab):
    point = disk.mounted(2048)
    node = lab.node(data_dir=point / "data", drives=0)
    node.log_path = point.parent / "node.log"
    if node.first:
        capacity = node.first.status()["members"][0]["capacity_bytes"]
        node.joining += ["--capacity", f"{capacity // MIB}MiB"]
    node.start()
    return node


def make_leader(lab, node):
    while (leader := lab.leader()) is not node:
        with paused(leader):
            time.sleep(3)
        lab.settle()
    # New voters are shown as soon as a change of the membership begins. Until it ends, the founder is needed for a
    # quorum.
    time.sleep(2)


def put_statuses(node):
    """The statuses of some concurrent small and large PUTs, without retries."""

    def put(size):
        return RawClient(node.user).request("PUT", f"/{BUCKET}/{os.urandom(8).hex()}", body=bytes(size)).status

    with ThreadPoolExecutor(12) as pool:
        return set(pool.map(put, [5000, 300_000, 3 * MIB] * 4))


@pytest.mark.root
@pytest.mark.parametrize("fault", [hung, failing])
def test_writes_avoid_a_faulty_disk_until_it_recovers(lab, fault):
    """Regression: one hung disk blocked the PUTs on all nodes for ever."""
    _, writer = lab.cluster(2)
    sick = add_node_with_own_disk(lab)
    lab.settle()
    objects = {**writer.fill("small", 8, 40_000), **writer.fill("large", 8, 300_000)}

    def seen():
        return writer.member(sick).get("disk_fault")

    def is_noticed():
        assert put_statuses(writer) <= {200, 503}
        return seen() == fault.__name__

    with fault(sick):
        until(is_noticed, what="the fault to be noticed")
        assert put_statuses(writer) == {200}
        until(
            lambda: sick.metric("hamster_disk_fault") and writer.metric("hamster_peer_disk_fault"), what="the metrics"
        )
        writer.check(objects)
    until(lambda: not seen(), what="the disk to recover")
    stored = sick.metric("hamster_index_entries")
    sick.check(writer.fill("after", 4, 300_000))
    until(lambda: sick.metric("hamster_index_entries") > stored, what="new shards on the disk")


@pytest.mark.root
@pytest.mark.parametrize("fault", [hung, failing])
def test_a_leader_with_a_faulty_disk_gives_up_leadership(lab, fault):
    sick = add_node_with_own_disk(lab)
    sick.set_up()
    writer, _ = lab.cluster(2)
    make_leader(lab, sick)
    with fault(sick):
        until(lambda: put_statuses(writer) == {200} and writer.member(sick)["role"] == "voter", what="another leader")
        sick.wait_unready("disk")
    sick.wait_ready()
    sick.check(writer.fill("after", 2, 300_000))


@pytest.mark.root
def test_a_leader_whose_metadata_store_hangs_gives_up_leadership(lab):
    """Regression: only segments and the log were monitored, so the leader stayed and its peers' proposal slots ran
    out."""
    sick, point = lab.node(), disk.mounted(1024)
    sick.init()
    (point / "meta").mkdir()
    (sick.data_dir / "meta").symlink_to(point / "meta")
    sick.start()
    sick.set_up()
    writer, _ = lab.cluster(2)
    make_leader(lab, sick)
    with frozen(point):
        until(lambda: writer.fill("k", 1, 1) and writer.member(sick)["role"] == "voter", what="another leader")
        writer.fill("k", 100, 1)
        sick.wait_unready("disk")
    sick.wait_ready()


@pytest.mark.root
def test_a_follower_whose_log_hangs_is_marked_out(lab):
    """Raft answers a heartbeat without waiting for the log, so the node itself must refuse it."""
    sick = add_node_with_own_disk(lab)
    sick.set_up()
    leader, _ = lab.cluster(2)
    make_leader(lab, leader)
    leader.does("tune", "--out-delay", "5s")

    with hung(sick):
        leader.does("tune", "--out-delay", "6s")
        until(lambda: leader.member(sick)["state"] == "out", 90, "the node to be marked out")

    until(lambda: leader.member(sick)["state"] == "active", what="the node to return")


@pytest.mark.root
def test_a_busy_disk_keeps_its_leadership_and_its_writes(lab):
    busy = add_node_with_own_disk(lab)
    busy.set_up()
    writer, _ = lab.cluster(2)
    make_leader(lab, busy)
    with ThreadPoolExecutor(1) as pool:
        writes = pool.submit(writer.fill, "k", 60, 300_000)
        for _ in range(8):
            with hung(busy):
                time.sleep(2)
        writer.check(writes.result())
    assert "down for writes" not in busy.log() + writer.log() and "hands leadership" not in busy.log()


@pytest.mark.root
def test_a_node_with_a_hung_disk_aborts_its_shutdown(lab):
    node = add_node_with_own_disk(lab)
    node.set_up()
    with hung(node):
        assert put_statuses(node) == {503}
        node.process.terminate()
        node.wait_logged("cannot close the data directory")
    assert node.process.wait(30) == 1


@pytest.mark.root
def test_a_single_node_refuses_writes_and_serves_reads_while_its_disk_is_frozen(lab):
    node = add_node_with_own_disk(lab)
    node.set_up()
    objects = node.fill("before", 2, 300_000)
    with hung(node):
        assert put_statuses(node) == {503}
        node.check(objects)
    until(lambda: put_statuses(node) == {200}, what="the disk to recover")
