"""One bad sector in a log segment costs only the shards that lie in it. The node has one drive, so no repair hides a
loss."""

import os

import pytest

from support.faults import disk
from support.nodes.lab import BUCKET

pytestmark = pytest.mark.ci

PAGE = 4096
RECORD_MAGIC = b"HMRC"


def stop_and_read_log(node):
    """Returns the path and the contents of the only log that has records."""
    assert node.stop() == 0
    (path,) = (path for path in node.stored("*/log-*") if RECORD_MAGIC in path.read_bytes())
    return path, path.read_bytes()


@pytest.mark.parametrize("offsets", [[33], range(0, PAGE, 4)], ids=["field", "page"])
def test_a_damaged_header_costs_no_object(lab, offsets):
    """Regression: all objects of the log were lost, also the large ones."""
    node = lab.add(cores=1, drives=1)
    objects = node.fill("small", 10, 5000) | node.fill("large", 5, 300_000)
    log, _ = stop_and_read_log(node)
    disk.rot(log, offsets)
    node.start()
    node.check(objects)
    assert "recovery found a damaged segment" in node.log()


def test_damage_beside_the_last_record_costs_no_object(lab):
    """Regression: the whole batch was discarded as a torn write."""
    node = lab.add(cores=1, drives=1)
    objects = node.fill("small", 3, 100)
    log, contents = stop_and_read_log(node)
    disk.rot(log, [contents.rindex(RECORD_MAGIC) + 2000])
    node.start()
    objects |= node.fill("later", 3, 100)
    node.restart()
    node.check(objects)


def test_the_first_record_of_a_batch_takes_no_other_with_it(lab):
    node = lab.add(cores=1, drives=1)
    objects = node.fill("small", 10, 100)
    # The copies of a removed log's records share a batch.
    node.stored("*/log-*")[0].unlink()
    node.restart()
    node.s3().put_object(Bucket=BUCKET, Key="later", Body=os.urandom(100))
    log, contents = stop_and_read_log(node)
    batch = next(at for at in range(0, len(contents), PAGE) if contents.count(RECORD_MAGIC, at, at + PAGE) > 1)
    first_record = contents[batch : contents.index(RECORD_MAGIC, batch + 1)]
    disk.rot(log, [batch])
    node.start()
    node.check({key: body for key, body in objects.items() if body not in first_record})
