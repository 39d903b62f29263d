"""Runs a cross-compiled arm64 binary under qemu-user, which has no io_uring."""

import base64
import hashlib
import os
import shlex

import pytest
from awscrt import checksums

from support.nodes.lab import BUCKET, Lab
from support.programs import build_deb, run
from support.tools import require

CHECKSUMS = {
    "CRC32": lambda body: checksums.crc32(body).to_bytes(4, "big"),
    "CRC32C": lambda body: checksums.crc32c(body).to_bytes(4, "big"),
    "CRC64NVME": lambda body: checksums.crc64nvme(body).to_bytes(8, "big"),
    "SHA1": lambda body: hashlib.sha1(body).digest(),
    "SHA256": lambda body: hashlib.sha256(body).digest(),
}


pytestmark = pytest.mark.long


@pytest.fixture
def emulated(arm64, folder):
    script = folder / "hamster"
    script.write_text(
        f'#!/bin/sh\nHAMSTER_IO=epoll exec qemu-aarch64 -L /usr/aarch64-linux-gnu {shlex.quote(arm64)} "$@"\n'
    )
    script.chmod(0o755)
    return script


@pytest.fixture
def lab():
    lab = Lab()
    yield lab
    lab.close()


def test_objects_have_the_right_checksums_and_this_machines_binary_reads_them(lab, emulated):
    node = lab.node()
    native, node.binary = node.binary, emulated
    node.start(300)
    node.set_up()
    s3, objects = node.s3(6), {}
    for algorithm, digest in CHECKSUMS.items():
        for size in (1000, 9_000_001):
            key, body = f"{algorithm}-{size}", os.urandom(size)
            objects[key] = body
            s3.put_object(Bucket=BUCKET, Key=key, Body=body, ChecksumAlgorithm=algorithm)
            got = s3.get_object(Bucket=BUCKET, Key=key, ChecksumMode="ENABLED")
            assert got["Body"].read() == body
            assert base64.b64decode(got[f"Checksum{algorithm}"]) == digest(body)
            assert got["ETag"].strip('"') == hashlib.md5(body).hexdigest()
    node.binary = native
    node.restart()
    node.check(objects)


def test_shards_that_one_architecture_has_encoded_are_decoded_by_the_other(lab, emulated):
    first, second = lab.add(), lab.add()
    arm = lab.node()
    arm.binary = emulated
    arm.start(300)
    lab.settle()
    from_arm, from_native = arm.fill("arm", 8, 400_000), first.fill("native", 8, 400_000)
    lab.healed()
    with lab.without(second):
        first.check(from_arm)
        arm.check(from_native)


def test_the_debian_package_is_built_for_arm64(arm64, folder):
    require("dpkg-deb", "aarch64-linux-gnu-strip")
    package = build_deb(arm64, folder, "--arch", "arm64")
    assert run("dpkg-deb", "--field", package, "Architecture") == "arm64"
    assert "man1/hamster-serve.1.gz" in run("dpkg-deb", "--contents", package)
