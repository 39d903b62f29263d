"""Stores a million objects, lists them and restarts. With -s, it shows how long that takes."""

import multiprocessing
import time

import pytest

from support.clients.session import Session
from support.clients.values import value
from support.nodes.server import Server

BUCKET = "million"
OBJECTS = 1_000_000
SIZE = 100


def key(n):
    return f"dir{n % 1000:03}/object-{n:09}"


class Address:
    """The server attributes that a Session needs, in a form that can be sent to another process."""

    def __init__(self, server):
        self.host = server.host
        self.trusted_certificate = server.trusted_certificate
        self.s3_port, self.access_key, self.secret_key, self.region = (
            server.s3_port,
            server.access_key,
            server.secret_key,
            server.region,
        )


def write(address, start, end, step):
    import threading

    def run(first):
        session = Session(address)
        for n in range(first, end, step):
            reply = session.put(BUCKET, key(n), value(n, SIZE))
            assert reply.status == 200, reply

    threads = [threading.Thread(target=run, args=(start + t,)) for t in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def fill(server, objects):
    began = time.monotonic()
    processes = [multiprocessing.Process(target=write, args=(Address(server), p * 16, objects, 64)) for p in range(4)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        assert process.exitcode == 0, "a writer failed"
    print(f"  {objects} objects written in {time.monotonic() - began:.0f} s", flush=True)


@pytest.mark.long
def test_a_million_objects_are_listed_and_survive_restarts():
    server = Server()
    server.start()
    Session(server).create_bucket(BUCKET)
    fill(server, OBJECTS)
    want = sorted(key(n) for n in range(OBJECTS))
    rates = []
    for _ in range(3):
        cpu = server.cpu_seconds()
        assert Session(server).list_keys(BUCKET) == want, "the list differs"
        rates.append(OBJECTS / max(0.01, server.cpu_seconds() - cpu))
    print(f"  listed in pages of 1,000: {', '.join(f'{r:,.0f}' for r in rates)} keys per server-CPU-second", flush=True)
    assert server.stop(300) == 0
    after_stop = server.start()
    server.kill()
    after_kill = server.start()
    session = Session(server)
    for n in range(0, OBJECTS, max(1, OBJECTS // 1000)):
        assert session.get(BUCKET, key(n)).body == value(n, SIZE), key(n)
    cpu, began = server.cpu_seconds(), time.monotonic()
    time.sleep(10)
    idle = (server.cpu_seconds() - cpu) / (time.monotonic() - began)
    memory = server.memory_bytes() / (1 << 20)
    assert server.stop() == 0
    print(
        f"million: start {after_stop:.2f} s after SIGTERM, {after_kill:.2f} s after kill -9; "
        f"{max(rates):,.0f} keys listed per CPU-second; "
        f"idle {idle:.2%} of a core; {memory:.0f} MiB resident"
    )
