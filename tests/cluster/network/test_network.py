"""Networks that half work, leaders that stop or are paused, and Raft logs whose end is damaged."""

import base64
import contextlib
import glob
import hashlib
import itertools
import os
import shutil
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.clients.access import key_command, new_key, statement
from support.clients.admin import call
from support.clients.session import FAULTS, Session
from support.clients.sigv4 import UNSIGNED
from support.clients.wire import Wire, head_bytes
from support.nodes.lab import BUCKET, MIB, start_together, until

# The attempts of boto3's default retry mode.
SDK_ATTEMPTS = 5
FAKETIME = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
# A command that is not cancelled is proposed for this long.
COMMAND_DEADLINE_S = 5
HANDOVER = "hands leadership to member"


def leader_first(lab, count):
    """Starts a cluster, and returns its nodes once each has stored the list of members."""
    nodes = lab.cluster(count)
    last = nodes[-1].name.encode()
    until(lambda: all(last in (node.data_dir / "identity/node").read_bytes() for node in nodes))
    leader = lab.leader()
    return [leader, *(node for node in nodes if node is not leader)]


@contextlib.contextmanager
def repeating(step):
    """Calls `step` again and again on another thread. Raises its exception at the end."""
    done = threading.Event()

    def repeat():
        while not done.is_set():
            step()

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        task.result()


def answers(node):
    """Returns whether a read at this node succeeds."""
    with contextlib.closing(Session(node.user, 10)) as session:
        try:
            return session.request("HEAD", f"/{BUCKET}").status == 200
        except FAULTS:
            return False


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_write_that_was_answered_with_an_error_never_takes_effect_later(network, role):
    """Regression: a node that was cut off proposed its failed writes for ever, and they undid later ones when it
    returned."""
    nodes = leader_first(network, 3)
    cut_off = nodes.pop(0 if role == "leader" else 1)
    keys = [f"k{number}" for number in range(12)]
    busy = set()

    def write_until_refused(key):
        # The root credentials pass no read barrier, so each refused write has been proposed.
        with contextlib.closing(Session(cut_off)) as session:
            while True:
                reply = session.put(BUCKET, key, b"old") if keys.index(key) % 2 else session.delete(BUCKET, key)
                busy.add(key)
                if reply.status >= 300:
                    return reply.status

    with ThreadPoolExecutor(len(keys)) as pool:
        statuses = pool.map(write_until_refused, keys)
        until(lambda: len(busy) == len(keys))
        network.drop(cut_off, nodes)
        assert set(statuses) == {503}
    newer = nodes[0].fill("k", len(keys), 100)
    network.reconnect()
    network.settle()
    # The node proposes whatever it has kept as soon as it reaches the leader, and so before these writes.
    cut_off.fill("after", 10, 100)
    for node in network.nodes:
        node.check(newer)


def test_the_failed_deletes_of_a_key_do_not_run_after_it_is_revoked(network):
    """Regression: the node that was cut off proposed them once it returned, and nothing checked the key again."""
    leader, other, cut_off = leader_first(network, 3)
    deleter = new_key(cut_off, statement("DeleteObject", f"{BUCKET}/*"))
    count = 12
    objects = "".join(f"<Object><Key>k{number}</Key></Object>" for number in range(count))
    body = f"<Delete>{objects}</Delete>".encode()
    with contextlib.closing(Session(deleter)) as session:
        extra = {
            "content-length": str(len(body)),
            "content-md5": base64.b64encode(hashlib.md5(body).digest()).decode(),
            "expect": "100-continue",
        }
        head = session.signer.headers("POST", session.host, f"/{BUCKET}", [("delete", "")], extra, UNSIGNED)
        session.wire = Wire(cut_off.s3_port, 60, host=cut_off.host)
        session.wire.send(head_bytes("POST", f"/{BUCKET}?delete=", head))
        # The node asks for the body once it has checked the key, for which it needs the leader.
        assert session.wire.reply(False).status == 100
        network.drop(cut_off, [leader, other])
        session.wire.send(body)
        assert b"<Deleted>" not in session.wire.final(False).body
    key_command(leader, "revoke", deleter.key_name)
    newer = leader.fill("k", count, 100)
    network.reconnect()
    network.settle()
    cut_off.fill("after", 10, 100)
    for node in network.nodes:
        node.check(newer)


@pytest.mark.ci
@pytest.mark.parametrize("operation", ["DeleteObject", "DeleteObjects"])
def test_a_write_is_no_longer_proposed_once_its_client_has_disconnected(lab, operation):
    """Regression: DeleteObjects went on to propose its keys for minutes. The client closes only its sending half, so
    that it can see when the node gives up."""
    survivor, *others = reversed(leader_first(lab, 3))
    survivor.fill("k", 1, 100)
    for node in others:
        node.kill()
    until(lambda: "no_quorum" in survivor.checks())
    # An upload would be refused for lack of drives, before it had a command.
    method, path, query, body = "DELETE", f"/{BUCKET}/k0", [], b""
    if operation == "DeleteObjects":
        keys = "".join(f"<Object><Key>k{number}</Key></Object>" for number in range(1000))
        method, path, query, body = "POST", f"/{BUCKET}", [("delete", "")], f"<Delete>{keys}</Delete>".encode()
    with contextlib.closing(Session(survivor)) as session:
        extra = {"content-length": str(len(body)), "content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        head = session.signer.headers(method, session.host, path, query, extra, UNSIGNED)
        session.wire = Wire(survivor.s3_port, 60, host=survivor.host)
        began = time.monotonic()
        session.wire.send(head_bytes(method, path + ("?delete=" if query else ""), head) + body)
        session.wire.socket.shutdown(socket.SHUT_WR)
        assert b"no leader" in session.wire.final(False).body
    assert time.monotonic() - began < COMMAND_DEADLINE_S


@contextlib.contextmanager
def lossy(network, node, others):
    """Loses large packets, as a switch port with a wrong MTU does."""
    network.drop(node, others, "meta length > 1400")
    yield


def flapping(network, node, others):
    """Loses all packets for two seconds out of four."""

    def flap():
        network.drop(node, others)
        time.sleep(2)
        network.reconnect()
        time.sleep(2)

    return repeating(flap)


@contextlib.contextmanager
def slow(network, node, others):
    """Carries a shard of each upload only in several seconds."""
    node.throttle("1mbit")
    yield


@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("fault", [lossy, flapping, slow])
def test_uploads_at_the_other_nodes_survive_a_faulty_link_and_status_names_it(network, fault, role):
    """Regression: pings passed the link, so its node counted as healthy, and large uploads failed everywhere."""
    healthy = leader_first(network, 3)
    faulty = healthy.pop(0 if role == "leader" else 1)
    clients = [node.s3(SDK_ATTEMPTS) for node in healthy]
    body = os.urandom(2 * MIB)
    keys = []

    def upload(client):
        key = os.urandom(8).hex()
        client.put_object(Bucket=BUCKET, Key=key, Body=body)
        keys.append(key)

    def upload_until_named():
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(upload, 2 * clients))
        assert "drive_unverified" not in healthy[0].checks()
        return len(keys) >= 24 and f"network of {faulty.name}" in advice_on_links(healthy[0])

    with fault(network, faulty, healthy):
        until(upload_until_named, 90, f"status to name {faulty.name}")
        healthy[1].check(dict.fromkeys(keys[:4] + keys[-4:], body))
    assert any(" has a faulty link" in node.log() for node in network.nodes)


def test_a_link_that_is_down_between_two_other_nodes_is_counted_in_predictions(network):
    leader, one, other = leader_first(network, 3)
    network.drop(one, [other])
    until(lambda: call(leader, "predict-failure")[1].get("faulty_links") == 1, 30, "a prediction to count the link")
    number = next(member["number"] for member in leader.status()["members"] if member["name"] == one.name)
    assert call(leader, "predict-failure", targets=[{"node": number}])[1]["faulty_links"] == 0


def test_a_long_upload_survives_a_link_that_flaps_more_often_than_it_lasts(network):
    """Regression: the back-off was over whenever a retry began, so each retry used the link again, and failed."""
    leader, other, faulty = leader_first(network, 3)
    piece = os.urandom(100 << 10)

    def flap():
        time.sleep(4)
        network.drop(faulty, [leader, other])
        time.sleep(1.6)
        network.reconnect()

    def attempt(key):
        with contextlib.closing(Session(other)) as session:
            path = f"/{BUCKET}/{key}"
            head = session.signer.headers(
                "PUT", session.host, path, [], {"content-length": str(40 * len(piece))}, UNSIGNED
            )
            session.wire = Wire(other.s3_port, 60, host=other.host)
            try:
                session.wire.send(head_bytes("PUT", path, head))
                for _ in range(40):
                    session.wire.send(piece)
                    time.sleep(0.2)
                return session.wire.final(False).status == 200
            except OSError:
                return False

    def upload(number):
        time.sleep(number)
        return any(attempt(number) for _ in range(SDK_ATTEMPTS))

    with repeating(flap), ThreadPoolExecutor(6) as pool:
        assert all(pool.map(upload, range(6)))


def advice_on_links(node):
    """Returns the text of the node's `link_faulty` checks."""
    return str([check for check in node.status()["health"]["checks"] if check["name"] == "link_faulty"])


def test_a_node_that_stays_down_is_not_blamed_on_its_links(lab):
    """Its second broken connection within two minutes looks like flapping, but only until the node fails to return."""
    leader, other, stopped = leader_first(lab, 3)
    stopped.process.send_signal(signal.SIGSTOP)
    leader.wait_down(stopped)
    stopped.process.send_signal(signal.SIGCONT)
    lab.settle()
    # A blob has a shard on every node only once the breaker allows that again.
    stored = stopped.metric("hamster_peer_received_bytes_total", link="data")
    until(
        lambda: (
            leader.fill("k", 1, 2 * MIB)
            and stopped.metric("hamster_peer_received_bytes_total", link="data") > stored + 2 * MIB
        )
    )
    stopped.kill()
    until(lambda: (leader.member(stopped)["last_contact_ms"] or 0) > 5000)
    until(lambda: "link_faulty" not in other.checks(), 30, "status to stop blaming the links")


def test_a_leader_that_reaches_one_of_four_voters_does_not_block_the_election(network):
    """Regression: its heartbeats kept that voter from voting, and the other two were no quorum without it."""
    leader, bridge, first, second, down = leader_first(network, 5)
    down.kill()
    network.drop(leader, [first, second])
    until(lambda: answers(first), 60, "the three connected voters to serve")
    bridge.check(second.fill("k", 3, 100))


@pytest.mark.skipif(not FAKETIME, reason="libfaketime is not installed")
@pytest.mark.parametrize("caller", ["root", "user"])
def test_a_leader_whose_clock_stood_still_serves_no_stale_read(lab, tmp_path, caller):
    """Regression: after a pause of its virtual machine, the leader's read lease seemed to be valid still.

    A key passes the read barrier when it is authenticated, and the root credential only in the operation.
    """
    clocks = {}
    for number in range(3):
        clock = tmp_path / f"clock{number}"
        clock.write_text("+0\n")
        env = {
            "LD_PRELOAD": FAKETIME[0],
            "FAKETIME_TIMESTAMP_FILE": str(clock),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "0",
            "NO_FAKE_STAT": "1",
        }
        clocks[lab.add(extra_env=env)] = clock
    lab.settle()
    leader = lab.leader()
    other = lab.follower()
    leader.fill("k", 1, 3)
    with contextlib.closing(Session(leader if caller == "root" else leader.user)) as session:
        path = f"/{BUCKET}/k0"
        assert session.request("HEAD", path).status == 200
        leader.process.send_signal(signal.SIGSTOP)
        paused_at = time.monotonic()
        other.wait_down(leader)
        other.fill("k", 1, 5)
        # The read waits in the leader's socket, so it is the first thing that the leader sees.
        session.wire.send(
            head_bytes("HEAD", path, session.signer.headers("HEAD", session.host, path, (), {}, UNSIGNED))
        )
        clocks[leader].write_text(f"-{time.monotonic() - paused_at - 0.05:.3f}\n")
        leader.process.send_signal(signal.SIGCONT)
        reply = session.wire.final(True)
    assert reply.status == 503 or reply.headers["content-length"] == "5"


def test_a_leader_hands_over_before_it_stops(lab):
    """Regression: the other nodes had to wait for an election timeout."""
    leader, *others = leader_first(lab, 3)
    until(lambda: all(node.metric("hamster_raft_leader_known") for node in others))
    term = until(lambda: leader.metric("hamster_raft_term"))
    answered = []

    def read():
        if answers(others[0]):
            answered.append(time.monotonic())
        time.sleep(0.005)

    with repeating(read):
        until(lambda: answered)
        assert leader.stop() == 0
        count = len(answered)
        until(lambda: len(answered) > count + 1)
    print(f"the longest stall was {max(later - earlier for earlier, later in itertools.pairwise(answered)):.3f} s")
    assert HANDOVER in leader.log()
    assert "no other member has taken over" not in leader.log()
    until(lambda: all(node.metric("hamster_raft_term") > term for node in others))
    assert [node.metric("hamster_raft_term") for node in others] == [term + 1] * 2
    others[1].check(others[0].fill("k", 3, 100))


def flip_a_byte(log, start):
    log.seek(start.rindex(b"last0"))
    log.write(b"m")


def shorten(log, start):
    log.truncate(start.index(b"last0") // 4096 * 4096)


@pytest.mark.parametrize("damage", [flip_a_byte, shorten])
def test_a_node_whose_log_has_lost_its_end_resynchronises_before_it_votes(lab, damage):
    """Regression: the damage counted as a torn write, and the node elected a leader that lacked an acknowledged
    write."""
    leader, follower, absent = leader_first(lab, 3)
    absent.kill()
    leader.wait_down(absent)
    objects = leader.fill("early", 5, 100) | leader.fill("last", 1, 100)
    leader.kill()
    # A node without a leader is not ready. By then its log is idle, and the sync marker has followed it.
    until(lambda: not follower.is_ready())
    path = min((follower.data_dir / "raft").glob("*.wal"))
    follower.kill()
    with open(path, "r+b") as log:
        damage(log, log.read(8 * MIB))
    follower.spawn()
    absent.spawn()
    follower.wait_logged("gets the metadata from the other members again")
    follower.wait_unready("confirm")
    assert "hamster remove --node " + follower.name not in str(follower.status()["health"])
    leader.start()
    lab.settle()
    for node in lab.nodes:
        node.check(objects)


def test_a_recovery_keeps_the_entries_before_a_lost_end(lab):
    node = lab.add(drives=0)
    store = node.data_dir / "meta"
    synced_store = node.data_dir.with_name("synced-store")
    assert node.stop() == 0
    shutil.copytree(store, synced_store)
    node.start()
    objects = node.fill("early", 20, 100)
    node.fill("last", 1, 100)
    assert node.stop() == 0
    # A power cut takes the store back to its last sync, so only the log has the objects.
    shutil.rmtree(store)
    synced_store.rename(store)
    with open(min((node.data_dir / "raft").glob("*.wal")), "r+b") as log:
        shorten(log, log.read(8 * MIB))
    assert "the end of the log is damaged" in node.refusal()
    node.does("recover", "--force")
    node.start()
    node.check(objects)


@pytest.mark.parametrize("down", ["follower", "leader"])
def test_two_of_three_nodes_serve_again_after_all_were_killed_during_writes(lab, down):
    """A crash must not look like damage: a node that resynchronises needs both other voters."""
    survivors = leader_first(lab, 3)
    writer = survivors[2]
    survivors.pop(0 if down == "leader" else 1)
    objects = {}

    def write():
        key = f"k{len(objects)}"
        with contextlib.closing(Session(writer.user, 10)) as session, contextlib.suppress(*FAULTS):
            if session.put(BUCKET, key, key.encode()).status == 200:
                objects[key] = key.encode()

    with repeating(write):
        until(lambda: len(objects) >= 20)
        for node in lab.nodes:
            node.process.send_signal(signal.SIGKILL)
    for node in lab.nodes:
        node.process.wait()
    start_together(survivors)
    for node in survivors:
        assert "gets the metadata from the other members again" not in node.log()
    survivors[0].check(objects | survivors[1].fill("later", 2, 100))


def test_a_node_warns_if_its_log_has_lost_the_sync_marker(lab):
    node = lab.add()
    node.restart()
    assert "sync marker" not in node.log()
    node.stop()
    (node.data_dir / "raft/synced").unlink()
    node.start()
    assert "no intact sync marker" in node.log()
