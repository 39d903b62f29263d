"""Deterministic object contents, generated from a seed and a size, so that a checker need not keep a copy."""

import hashlib
import random
import struct

_POOL_BYTES = (16 << 20) + 4099  # Not a multiple of the block size, so repeats in a value are never block-aligned.
_pool = memoryview(random.Random(20_240_601).randbytes(_POOL_BYTES))
_HEADER = struct.Struct(">8sQQ")
_MAGIC = b"hamster1"


def value(seed, size):
    """Returns `size` bytes generated from `seed`. Values of 24 bytes or more are unique to their seed."""
    if size < _HEADER.size:
        return hashlib.sha256(b"%d" % seed).digest()[:size]
    out = bytearray(_HEADER.pack(_MAGIC, seed, size))
    left = size - len(out)
    start = (seed * 7919) % _POOL_BYTES
    while left:
        piece = _pool[start : start + left]
        out += piece
        left -= len(piece)
        start = 0
    return bytes(out)


def describe(data):
    """Describes a value for a failure message."""
    if len(data) >= _HEADER.size and data[:8] == _MAGIC:
        _, seed, size = _HEADER.unpack(data[: _HEADER.size])
        return f"value of seed {seed}, {size} bytes announced, {len(data)} there"
    return f"{len(data)} bytes: {data[:24].hex()}"


def first_difference(a, b):
    """The first offset at which two values differ."""
    for offset, (x, y) in enumerate(zip(a, b)):
        if x != y:
            return offset
    return min(len(a), len(b))
