"""The space of deleted objects on btrfs, which frees the blocks of an allocation only together."""

import itertools
import os
import subprocess

import pytest
from botocore.exceptions import ClientError

from support.faults import disk
from support.nodes.lab import BUCKET, MIB, until

pytestmark = pytest.mark.root

BODY = os.urandom(MIB)


@pytest.fixture
def node(lab):
    node = lab.node(cores=1, drives=0)
    node.drives.append(disk.mounted(700, kind="btrfs"))
    node.start()
    node.set_up()
    return node


def put(s3, key):
    """Returns whether the object fits."""
    try:
        s3.put_object(Bucket=BUCKET, Key=key, Body=BODY)
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 507
        return False
    return True


def fill(s3):
    keys = list(itertools.takewhile(lambda key: put(s3, key), map(str, range(700))))
    assert len(keys) > 100
    return keys


def delete(s3, keys):
    s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": key} for key in keys]})


def free_bytes(node):
    subprocess.run(["sync", "--file-system", node.drives[0]], check=True)
    return disk.free_bytes(node.drives[0])


def test_the_space_between_objects_is_reused_and_that_of_all_returns(node):
    """Regression: the holes freed nothing, and filling them needed new space."""
    s3 = node.s3()
    keys = fill(s3)
    deleted = [key for key in keys if int(key) % 4]
    for restarts in (False, True):
        delete(s3, deleted)
        until(lambda: node.metric("hamster_extent_free_bytes") > 0.8 * len(deleted) * MIB)
        if restarts:
            node.restart()
        for key in deleted[:-10]:
            until(lambda key=key: put(s3, key), what=f"room for object {key} of {len(keys)}")
    node.check(dict.fromkeys(keys[:40], BODY))
    when_full = free_bytes(node)
    delete(s3, keys)
    until(lambda: free_bytes(node) > when_full + 32 * MIB)


def test_a_file_with_copy_on_write_is_read_and_emptied_but_not_written(node):
    """Version 0.3 created such files."""
    objects = node.fill("old", 20, MIB)
    assert node.stop() == 0
    (old_file,) = node.stored("*/extent-*")
    contents = old_file.read_bytes()
    old_file.unlink()
    old_file.write_bytes(contents)
    node.start()
    new_objects = node.fill("new", 5, MIB)
    node.check(objects)
    assert len(node.stored("*/extent-*")) == 2
    delete(node.s3(), objects)
    until(lambda: old_file.stat().st_blocks * 512 <= len(contents) - 20 * MIB)
    node.check(new_objects)


def test_small_shards_use_the_space_of_deleted_extents_if_the_log_has_none(lab):
    """Regression: objects of 256 KiB were refused while larger ones fitted."""
    node = lab.node(cores=1, drives=0)
    node.drives += [disk.mounted(200, kind="btrfs") for _ in range(3)]
    node.start()
    node.set_up()
    s3 = node.s3()
    keys = []
    with pytest.raises(ClientError):
        for key in map(str, range(700)):
            s3.put_object(Bucket=BUCKET, Key=key, Body=BODY)
            keys.append(key)
    delete(s3, keys[:-6:2])
    until(lambda: all(drive["room_bytes"] > 15 * MIB for drive in node.member(node)["drives"]))
    objects = {f"small{number}": os.urandom(MIB // 4) for number in range(60)}
    retrying = node.s3(8)
    for key, body in objects.items():
        retrying.put_object(Bucket=BUCKET, Key=key, Body=body)
    node.check(objects)
