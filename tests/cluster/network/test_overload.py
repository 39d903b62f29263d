"""More requests than the nodes can serve, and a drive that is slow."""

import asyncio
import base64
import collections
import concurrent.futures
import contextlib
import hashlib
import resource
import select
import signal
import socket
import threading
import time
import urllib.parse

import pytest

from support.clients.access import new_key
from support.clients.wire import RawClient
from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until

# The number of requests of one class that a core works on.
WORKING = 256


def request(caller, operation, key, body=b""):
    """Returns the bytes of a presigned request."""
    url = caller.boto3(signature_version="s3v4").generate_presigned_url(
        f"{operation}_object", {"Bucket": BUCKET, "Key": key}
    )
    url = urllib.parse.urlsplit(url)
    head = f"{operation.upper()} {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


@contextlib.contextmanager
def flood(clients):
    """Repeats each (node, request) on a connection of its own, without a pause. Yields the counts of the statuses."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    statuses, stop = collections.Counter(), threading.Event()

    async def repeat(node, message):
        reader, writer = await asyncio.open_connection(node.host, node.s3_port)
        while not stop.is_set():
            writer.write(message)
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            await reader.readexactly(int((head + b"content-length: 0\r").split(b"content-length: ")[1].split(b"\r")[0]))
            assert head[9:12] != b"503" or b"retry-after: 1\r" in head
            statuses[int(head[9:12])] += 1
        writer.close()

    async def run():
        await asyncio.gather(*(repeat(*client) for client in clients))

    with concurrent.futures.ThreadPoolExecutor() as pool:
        running = pool.submit(asyncio.run, run())
        try:
            yield statuses
        finally:
            stop.set()
            running.result(120)


def shed(node, **labels):
    return node.metric("hamster_requests_shed_total", **labels)


def test_a_flood_causes_no_election_and_marks_nobody_down(lab):
    nodes = lab.cluster(3)
    nodes[0].fill("large", 1, MIB)

    def put(node):
        return (node, request(node.user, "put", "small", bytes(4096)))

    with flood([put(nodes[1])] * WORKING) as statuses:
        time.sleep(5)
    assert set(statuses) == {200} and shed(nodes[1]) == 0

    term, logs = nodes[0].status()["raft"]["term"], [len(node.log()) for node in nodes]
    with flood(
        [
            client
            for node in nodes
            for client in [put(node)] * 3000 + [(node, request(node.user, "get", "large0"))] * 300
        ]
    ) as statuses:
        # On a busy machine, the clients need longer than the checks below to connect.
        until(lambda: statuses[200], 60, "the flood to begin")
        for _ in range(10):
            time.sleep(1)
            for status in (node.status() for node in nodes):
                assert status["raft"]["term"] == term and all(member["reachable"] for member in status["members"])
    assert statuses[200] and set(statuses) <= {200, 503}, statuses
    assert not any(" is down" in node.log()[start:] for node, start in zip(nodes, logs))


@pytest.mark.ci
def test_requests_that_queue_for_a_second_are_shed_by_class_and_retried_by_the_sdk(lab):
    # The flood and the SDKs must share one queue. They use the root credentials, because without a quorum any other key
    # is refused at the read barrier, before it queues.
    lab.cluster(2, cores=1)[0].fill("k", 1, 1000)
    leader, follower = lab.leader(), lab.follower()
    clients = [
        leader.boto3(retries={"mode": mode, "total_max_attempts": 10}) for mode in ("legacy", "standard", "adaptive")
    ]
    refused = set()
    for s3 in clients:
        s3.meta.events.register(
            "needs-retry.s3",
            lambda response, s3=s3, **_: refused.add(s3) if response and response[0].status_code == 503 else None,
        )
    with (
        flood([(leader, request(leader, "delete", "absent"))] * (WORKING + 1)),
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):
        # Without a quorum the deletes stay at work, and the next ones queue.
        follower.process.send_signal(signal.SIGSTOP)
        until(lambda: shed(leader, **{"class": "delete"}))
        replies = [pool.submit(s3.delete_object, Bucket=BUCKET, Key="k0") for s3 in clients]
        until(lambda: len(refused) == len(clients))
        follower.process.send_signal(signal.SIGCONT)
        assert all(reply.result()["ResponseMetadata"]["RetryAttempts"] for reply in replies)

    # The counters may still rise between the two readings.
    until(lambda: shed(leader) == shed(leader, **{"class": "delete"}))


def test_a_flood_from_one_key_is_shed_and_another_key_is_served(lab):
    lab.cluster(3)
    node = lab.follower()
    flooder, other = new_key(node, "--write", BUCKET), new_key(node, "--write", BUCKET)
    body = b"<Delete><Quiet>true</Quiet>" + b"<Object><Key>absent</Key></Object>" * 100 + b"</Delete>"
    headers = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
    message = RawClient(flooder).prepare("POST", f"/{BUCKET}", [("delete", "")], headers, body)
    with flood([(node, message)] * 8 * WORKING) as statuses:
        until(lambda: statuses[503], 60)
        # These are of the same class as the flood, and are not retried.
        replies = [RawClient(other).request("DELETE", f"/{BUCKET}/k{number}") for number in range(5)]
    assert [reply.status for reply in replies] == [204] * 5
    assert set(statuses) == {200, 503} and flooder.key_name in node.log()


def read_from(point):
    """The sectors that were read from the loop device at a mount point."""
    device = disk.quiet("findmnt", "--noheadings", "--output", "SOURCE", point).stdout.strip()
    with open(f"/sys/class/block/{device.split('/')[-1]}/stat") as stat:
        return int(stat.read().split()[2])


def test_a_slow_drive_shows_in_health_and_reads_avoid_it(lab):
    owner, other = lab.add(), lab.add()
    slow = lab.node(drives=0)
    slow.drives.append(point := disk.mounted(2048))
    slow.start()
    lab.settle()
    # A small drive would get only parity shards, which no read needs.
    for node in lab.nodes:
        owner.does("tune", "--node", node.name, "--capacity", "1GiB")
    objects, stop = owner.fill("k", 12, MIB), threading.Event()

    def hold_writes():
        while not stop.is_set():
            # Each probe begins two seconds after the last, and then waits for a second.
            with disk.frozen(point):
                time.sleep(3)

    def sectors():
        before = read_from(point)
        other.check(objects)
        slow.check(objects)
        return read_from(point) - before

    usual = sectors()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        holding = pool.submit(hold_writes)
        try:
            until(lambda: slow.name in other.checks().get("drive_slow", ""), 60)
            time.sleep(1)
            assert other.drive(point, slow)["slow"]
            # On a busy machine other drives are sometimes late too, and a hedged read then rightly goes to the slow
            # one.
            assert any(sectors() < usual / 10 for _ in range(5))
        finally:
            stop.set()
            holding.result()
    other.shows(lambda status: status["health"]["status"] == "OK")


def test_replies_that_nobody_reads_take_only_their_keys_share_and_delay_no_short_one(lab):
    node = lab.add(cores=1)
    raw = RawClient(node.user)

    def delete(version_id):
        body = f"<Delete><Object><Key>k</Key><VersionId>{version_id}</VersionId></Object></Delete>".encode()
        headers = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        return raw.prepare("POST", f"/{BUCKET}", [("delete", "")], headers, body)

    with contextlib.ExitStack() as stack:
        # Each reply echoes the invalid id, and a quote takes six bytes there.
        wires = [stack.enter_context(raw.connect()) for _ in range(8)]
        for wire in wires:
            wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            wire.send(delete('"' * 690_000))

        def answered():
            return len(select.select([wire.socket for wire in wires], [], [], 0)[0])

        until(answered)
        assert raw.exchange(delete("null")).status == 200
        # Had the short request queued behind the others, they would have been answered, or refused, by now.
        assert answered() < len(wires)
