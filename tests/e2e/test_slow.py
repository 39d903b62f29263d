"""Measures how slow clients affect the latency of 64 well-behaved clients, and the server's memory and disk usage.

A slow upload sends 80 KiB (more than a block) and then 16 KiB every 15 s; a slow reader reads at the same rate; a slow
head sends a header line every 5 s. These rates are just high enough to avoid the server's timeouts. A disconnected
client reconnects. The good clients PUT and GET 4 KiB (a few of them 4 MiB) at a modest rate, first alone and then
alongside each kind of slow client. None of their requests may fail. The server's memory and disk usage and the kernel's
TCP memory must stay below the sum of their limits. With -s, the test shows the latencies.
"""

import heapq
import multiprocessing
import pathlib
import random
import resource
import selectors
import socket
import threading
import time

import pytest

from support.clients.session import FAULTS, Session
from support.clients.sigv4 import Signer
from support.clients.values import value
from support.clients.wire import RawClient, head_bytes
from support.nodes.lab import server_under_test
from support.nodes.server import HOST

# The tests read the TCP memory of the whole machine.
pytestmark = pytest.mark.serial

BUCKET = "slow"
KIB, MIB = 1 << 10, 1 << 20
PIECE, PAUSE_SECONDS = 16 * KIB, 15
ARRIVALS_PER_SECOND = 1000
# Minimum and maximum delay before a disconnected client reconnects. Retry-After asks for one second.
RETRY_SECONDS = (1, 3)
SLOW_BODY = 64 * MIB
# Long enough to cost the server memory if it buffers partial heads.
SLOW_HEAD = b"GET / HTTP/1.1\r\nhost: x\r\nx-filler: " + b"y" * 30 * KIB + b"\r\n"
KINDS = ("uploads", "readers", "heads")
# The 64 good clients: (count, object size, seconds between requests).
GOOD = {"4 KiB": (56, 4 * KIB, 0.1), "4 MiB": (8, 4 * MIB, 0.5)}
# Memory per core: request buffers (`BODY_BUDGET_BYTES`, `INPUT_BUDGET_BYTES`), the read cache (`CACHE_BYTES_PER_CORE`)
# and buffer pools. Then the fixed memory per connection.
CORE_BYTES = (96 + 16 + 32 + 64) * MIB
CONNECTION_BYTES = 24 * KIB
# Kernel memory per slow connection (`UNSENT_BYTES` plus overhead), and for all good clients together.
KERNEL_BYTES, KERNEL_GOOD_BYTES = 200 * KIB, 16 * MIB
# Disk space that a core may reserve for uploads in progress (`SPACE_BUDGET_BYTES`), and for the good clients' objects.
RESERVED_BYTES, WRITTEN_BYTES = 8 << 30, 3 << 30
# The good clients all start together, so their latencies are ignored for this long in every measurement.
WARM_UP_SECONDS = 3


class Slow:
    """One slow client. `next` is the time of its next action."""

    def __init__(self, kind, host, signer, number):
        self.kind, self.host, self.signer, self.number = kind, host, signer, number
        self.rng, self.socket, self.next = random.Random(number), None, 0

    def begin(self, now):
        """Connects and sends the first bytes; the socket doesn't block."""
        self.socket = socket.socket()
        if self.kind == "readers":
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE)
        self.socket.connect((HOST, int(self.host.split(":")[1])))
        self.socket.setblocking(False)
        self.next = now + self.rng.uniform(0, PAUSE_SECONDS)
        path = f"/{BUCKET}/slow-{self.number}"
        if self.kind == "uploads":
            headers = self.signer.headers("PUT", self.host, path, (), {"content-length": str(SLOW_BODY)})
            self.send(head_bytes("PUT", path, headers) + bytes(5 * PIECE))
        elif self.kind == "readers":
            self.send(head_bytes("GET", f"/{BUCKET}/large", self.signer.headers("GET", self.host, f"/{BUCKET}/large")))
        else:
            self.send(SLOW_HEAD)

    def send(self, data):
        """Drops bytes that do not fit in the socket buffer. The server then refuses the request, which is
        acceptable."""
        self.socket.send(data)

    def step(self, now):
        self.next = now + (PAUSE_SECONDS if self.kind != "heads" else 5)
        if self.kind == "uploads":
            self.send(bytes(PIECE))
        elif self.kind == "heads":
            self.send(b"x-%d: y\r\n" % self.rng.randrange(1 << 30))
        elif not self.socket.recv(PIECE):
            raise ConnectionResetError


def slow_process(kinds, count, port, credentials, stop, cuts, ready):
    """Keeps `count` slow clients connected until `stop` is set. Kinds are assigned round-robin."""
    raise_limit()
    host, signer = f"{HOST}:{port}", Signer(*credentials)
    selector = selectors.DefaultSelector()
    clients = [Slow(kinds[number % len(kinds)], host, signer, number) for number in range(count)]
    # Min-heap of (time of the next connect, send or receive, client number).
    due, now = [], time.monotonic()
    for client in clients:
        client.next = now + client.number / ARRIVALS_PER_SECOND
        heapq.heappush(due, (client.next, client.number))
    while not stop.is_set():
        # An upload or head socket becomes readable (response or EOF) only when the server drops the client.
        for key, _ in selector.select(0.05):
            cut(key.data, selector, cuts, due)
        now = time.monotonic()
        while due and due[0][0] <= now:
            at, number = heapq.heappop(due)
            client = clients[number]
            if at != client.next:
                continue  # Stale entry: the client was disconnected.
            try:
                if client.socket:
                    client.step(now)
                else:
                    start(client, selector)
            except BlockingIOError, InterruptedError:
                pass
            except OSError:
                cut(client, selector, cuts, due)
                continue
            heapq.heappush(due, (client.next, number))
        if clients[-1].socket:
            ready.set()


def start(client, selector):
    while True:
        try:
            client.begin(time.monotonic())
            break
        except OSError:
            time.sleep(0.05)
    if client.kind != "readers":
        selector.register(client.socket, selectors.EVENT_READ, client)


def cut(client, selector, cuts, due):
    """Closes a client that the server disconnected, and schedules its reconnection."""
    with cuts.get_lock():
        cuts.value += 1
    if client.kind != "readers":
        selector.unregister(client.socket)
    client.socket.close()
    client.socket, client.next = None, time.monotonic() + client.rng.uniform(*RETRY_SECONDS)
    heapq.heappush(due, (client.next, client.number))


def raise_limit():
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def good_process(server, name, count, size, pause, seconds, results):
    """Runs the good clients of one object size for `seconds`, and puts their latencies and failures in `results`."""
    latencies, faults = {"PUT": [], "GET": []}, []
    warm = time.monotonic() + WARM_UP_SECONDS
    until = warm + seconds

    def run(number):
        # Sign once: signatures are valid for 15 minutes, and signing each request would use more CPU than the server.
        client, body, rng = RawClient(server), value(number, size), random.Random(number)
        path = f"/{BUCKET}/good-{size}-{number}"
        requests = {"PUT": client.prepare("PUT", path, body=body), "GET": client.prepare("GET", path)}
        wire = None
        time.sleep(rng.uniform(0, pause))
        while time.monotonic() < until:
            for method, request in requests.items():
                began = time.monotonic()
                try:
                    wire = wire or client.connect(timeout=60)
                    reply = client.exchange(request, method, wire)
                    if reply.status != 200 or method == "GET" and reply.body != body:
                        faults.append(f"{method} of {name}: {reply}")
                except FAULTS as error:
                    faults.append(f"{method} of {name}: {type(error).__name__} {error}")
                    wire = None
                if began >= warm:
                    latencies[method].append((time.monotonic() - began) * 1000)
                time.sleep(pause * rng.uniform(0.5, 1.5))

    threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    results.put((name, latencies, faults))


class Plain:
    """The server attributes that a client needs, in a form that can be sent to another process."""

    def __init__(self, server):
        self.s3_port, self.region = server.s3_port, server.region
        self.access_key, self.secret_key = server.access_key, server.secret_key


def measure(server, seconds):
    """Runs the good clients. Returns latency percentiles in ms by (size, method), the failures, and the peaks of server
    memory, disk usage and kernel TCP memory."""
    results, processes = multiprocessing.Queue(), []
    for name, (count, size, pause) in GOOD.items():
        args = (Plain(server), name, count, size, pause, seconds, results)
        processes.append(multiprocessing.Process(target=good_process, args=args, daemon=True))
    for process in processes:
        process.start()
    table, faults, memory, disk, kernel = {}, [], 0, 0, 0
    for _ in processes:
        while results.empty():
            assert server.alive(), (
                f"the server has ended with the code {server.process.returncode}:\n{server.log_tail()}"
            )
            memory, disk = max(memory, server.memory_bytes()), max(disk, disk_bytes(server.data_dir.parent))
            kernel = max(kernel, kernel_bytes())
            time.sleep(0.2)
        name, latencies, failed = results.get()
        faults += failed
        for method, found in latencies.items():
            found.sort()
            table[name, method] = (
                found[len(found) // 2],
                found[min(len(found) - 1, len(found) * 99 // 100)],
                len(found),
            )
    for process in processes:
        process.join()
    return table, faults, memory, disk, kernel


def kernel_bytes():
    """Bytes that the kernel keeps for the TCP connections of the machine."""
    sockets = pathlib.Path("/proc/net/sockstat").read_text().splitlines()
    tcp = next(line.split() for line in sockets if line.startswith("TCP:"))
    return int(tcp[tcp.index("mem") + 1]) * resource.getpagesize()


def disk_bytes(folder):
    """Returns the disk space used by the files in a directory."""
    total = 0
    for path in folder.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            pass  # The server has removed it.
    return total


def report(title, table, faults, memory, disk, kernel, cuts):
    cells = "  ".join(
        f"{size} {method} {p50:7.1f} /{p99:8.1f} ({count})"
        for (size, method), (p50, p99, count) in sorted(table.items())
    )
    print(
        f"{title:>9}: {cells}  {memory / MIB:5.0f} MiB, disk {disk / MIB:5.0f} MiB, kernel {kernel / MIB:4.0f} MiB, "
        f"{len(faults)} failed, {cuts} cut off",
        flush=True,
    )
    for fault in faults[:5]:
        print(f"           {fault}")


@pytest.mark.parametrize(
    "nodes, cores, kinds", [(1, 1, [*KINDS, "mixed"]), (3, 2, ["mixed"])], ids=["one node", "follower"]
)
def test_slow_clients_fail_no_other_request(nodes, cores, kinds):
    check_slow_clients(nodes, cores, kinds)


@pytest.mark.variants(own_executor="full")
def test_slow_clients_fail_no_other_request_on_our_own_executor():
    check_slow_clients(1, 1, ["mixed"])


@pytest.mark.long
def test_five_thousand_slow_clients_fail_no_other_request():
    check_slow_clients(1, 2, [*KINDS, "mixed"], count=5000, seconds=60)


def check_slow_clients(nodes, cores, phases, count=300, seconds=12):
    raise_limit()
    server = server_under_test(nodes, cores=cores, open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    session = Session(server)
    assert session.request("PUT", f"/{BUCKET}").status == 200
    assert session.put(BUCKET, "large", value(7, SLOW_BODY)).status == 200
    print(f"{count} slow clients, {cores} cores; p50 / p99 in ms (requests), memory and disk of the server", flush=True)
    alone, *rest = measure(server, seconds)
    report("alone", alone, *rest, 0)
    wrong = rest[0]
    for kind in phases:
        kinds = KINDS if kind == "mixed" else (kind,)
        stop, ready, cuts = multiprocessing.Event(), multiprocessing.Event(), multiprocessing.Value("l", 0)
        credentials = (server.access_key, server.secret_key, server.region)
        args = (kinds, count, server.s3_port, credentials, stop, cuts, ready)
        slow = multiprocessing.Process(target=slow_process, args=args, daemon=True)
        slow.start()
        ready.wait()
        table, faults, memory, disk, kernel = measure(server, seconds)
        stop.set()
        slow.join()
        report(kind, table, faults, memory, disk, kernel, cuts.value)
        wrong += faults
        most = cores * CORE_BYTES + count * CONNECTION_BYTES + 128 * MIB
        if memory > most:
            wrong.append(f"{kind}: {memory / MIB:.0f} MiB, more than {most / MIB:.0f}")
        if disk > cores * RESERVED_BYTES + WRITTEN_BYTES:
            wrong.append(f"{kind}: {disk / MIB:.0f} MiB of disk")
        if kernel > count * KERNEL_BYTES + KERNEL_GOOD_BYTES:
            wrong.append(f"{kind}: {kernel / MIB:.0f} MiB of the kernel's memory for TCP")
    server.stop()
    assert not wrong
