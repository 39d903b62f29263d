"""Uploads a 5 GiB object as 16 parallel parts and as one PUT, and verifies ranged reads. Peak server memory must stay
under 512 MiB.

Needs about 6 GiB of disk.
"""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.clients.session import Session
from support.clients.values import value
from support.clients.wire import head_bytes
from support.nodes.server import Server

BUCKET = "big"
MIB = 1 << 20
PART = 64 * MIB
PIECE = 4 * MIB


def piece(n):
    """Returns piece `n` of the object's content. Both uploads hold the same bytes."""
    return value(n + 1, PIECE)


def content(start, end):
    out = b"".join(piece(n) for n in range(start // PIECE, (end - 1) // PIECE + 1))
    return out[start % PIECE : start % PIECE + end - start]


def by_parts(server, size):
    session = Session(server)
    _, upload = session.create_upload(BUCKET, "parts")
    local, etags = threading.local(), {}

    def part(number):
        if not hasattr(local, "session"):
            local.session = Session(server, timeout=600)
        start = (number - 1) * PART
        reply = local.session.upload_part(BUCKET, "parts", upload, number, content(start, min(size, start + PART)))
        assert reply.status == 200, reply
        etags[number] = reply.headers["etag"]

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(part, range(1, (size + PART - 1) // PART + 1)))
    assert session.complete_upload(BUCKET, "parts", upload, etags).status == 200


def by_one_put(server, size):
    session = Session(server, timeout=600)
    path = f"/{BUCKET}/whole"
    head = session.signer.headers("PUT", session.host, path, (), {"content-length": str(size)})
    from support.clients.wire import Wire

    with Wire(server.s3_port, 600) as wire:
        wire.send(head_bytes("PUT", path, head))
        for start in range(0, size, PIECE):
            wire.send(content(start, min(size, start + PIECE)))
        reply = wire.final()
        assert reply.status == 200, reply


def ranges_are_right(server, key, size):
    session, rng = Session(server, timeout=600), random.Random(3)
    spots = [(0, 1), (size - 1, size), (PART - 1, PART + 1), (size - 3 * MIB, size)]
    spots += [
        (s, min(size, s + rng.choice([1, 4096, 65504, 5 * MIB]))) for s in (rng.randrange(size) for _ in range(100))
    ]
    for start, end in spots:
        reply = session.get(BUCKET, key, (start, end))
        assert reply.status == 206 and reply.body == content(start, end), f"{key} {start}-{end}: {reply.status}"
    for start in range(0, size, 256 * MIB):
        reply = session.get(BUCKET, key, (start, min(size, start + 256 * MIB)))
        assert reply.body == content(start, min(size, start + 256 * MIB)), f"{key} from {start}"


@pytest.mark.long
@pytest.mark.parametrize("upload, key", [(by_parts, "parts"), (by_one_put, "whole")])
def test_an_object_of_five_gib_needs_little_memory(upload, key):
    size = 5 << 30
    server = Server()
    server.start()
    Session(server).create_bucket(BUCKET)
    upload(server, size)
    ranges_are_right(server, key, size)
    assert server.memory_bytes("VmHWM") < 512 * MIB
    assert server.stop() == 0
