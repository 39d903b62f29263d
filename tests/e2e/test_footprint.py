"""A node's files grow with its use, so that it works on a small file system and restarts without reading much."""

import itertools
import os
import subprocess

import pytest
from botocore.exceptions import ClientError

from support.cleanup import add_cleanup
from support.nodes.counters import wait_until_quiet
from support.nodes.lab import BUCKET, KIB, MIB, until
from support.nodes.server import temp_dir


def allocated(paths):
    return sum(path.stat().st_blocks * 512 for path in paths)


@pytest.mark.ci
def test_one_tiny_object_takes_a_few_megabytes(lab):
    node = lab.add(drives=0)
    node.fill("tiny", 1, 3)
    wait_until_quiet([node])
    assert allocated(node.stored("core-*/*")) <= 4 * MIB
    assert allocated(node.data_dir.rglob("*")) <= 16 * MIB


def test_a_clean_restart_does_not_read_the_unused_space_of_its_logs(lab):
    node = lab.add(cores=16, drives=8)
    objects = node.fill("k", 200, 100 * KIB)
    node.restart()
    logs = node.stored("core-*/log-*")
    bytes_read, _ = node.disk_bytes()
    print(f"read {bytes_read} bytes, with {allocated(logs)} bytes of logs")
    used_bytes = sum(map(len, objects.values()))
    assert bytes_read < used_bytes + allocated(logs) / 4 < allocated(logs)
    node.check(objects)


@pytest.mark.root
@pytest.mark.parametrize("size", [120 * KIB, MIB])
def test_a_node_works_on_a_tmpfs_of_128_mib(lab, size):
    point = temp_dir("tmpfs")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m", "none", point], check=True)
    add_cleanup(subprocess.run, ["umount", "-l", point])
    node = lab.node(data_dir=point / "data", drives=0)
    node.log_path = temp_dir("log") / "server.log"
    node.start()
    node.set_up()
    assert list(node.checks()) == ["single_drive"]
    s3, objects, numbers = node.s3(), {}, itertools.count()

    def put():
        key, body = f"k{next(numbers)}", os.urandom(size)
        try:
            s3.put_object(Bucket=BUCKET, Key=key, Body=body)
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 507
            return False
        objects[key] = body
        return True

    def is_filled_with(least_bytes):
        while put():
            pass
        return len(objects) * size >= least_bytes

    def delete(keys):
        for key in keys:
            s3.delete_object(Bucket=BUCKET, Key=key)
            del objects[key]

    assert is_filled_with(48 * MIB), f"only {len(objects) * size} bytes fit"
    filled_bytes = len(objects) * size
    node.restart()
    delete(list(objects)[::2])
    until(lambda: is_filled_with(0.8 * filled_bytes), 120, "the space of the deleted objects")
    node.kill()
    node.start()
    node.check(objects)
    delete(list(objects))
    until(put, 120, "a write after the restart")
    node.restart()
    node.check(objects)
