"""Direct I/O bypasses the page cache, so the node caches the objects that are downloaded again and again."""

import pytest

from support.nodes.lab import BUCKET, MIB

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("drives", [0, 3])
def test_hot_objects_are_not_read_from_disk_even_after_a_scan(lab, drives):
    node = lab.add(drives=drives, serve_args=["--memory", "256MiB"])
    hot = {**node.fill("small", 1, 100_000), **node.fill("large", 1, 1_500_000)}
    cold = node.fill("cold", 30, MIB)
    for _ in range(3):
        node.check(hot)
    for _ in range(2):
        node.check(cold)
    before, _ = node.disk_bytes()
    node.check(hot)
    part = node.s3().get_object(Bucket=BUCKET, Key="large0", Range="bytes=70001-1400000")["Body"].read()
    assert part == hot["large0"][70001:1400001]
    after, _ = node.disk_bytes()
    # The checks of the files read a few pages.
    assert after - before < 100_000
