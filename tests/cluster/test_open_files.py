"""Segment files that are removed while a node has them open."""

import pytest

from support.lab import MIB


@pytest.mark.parametrize("pattern, size", [("*/extent-*", MIB), ("*/log-*", 4096)])
@pytest.mark.parametrize("is_scrubbed", [True, False])
def test_the_shards_of_a_removed_file_are_reported_and_rebuilt(lab, pattern, size, is_scrubbed):
    """Regression: the scrub read the open file and found no damage. The node then closed the file, and said nothing."""
    first, second, third = lab.cluster(3, cores=1, drives=1)
    objects = first.fill("object", 20, size)
    for path in third.stored(pattern):
        path.unlink()
    if is_scrubbed:
        assert "no damage" not in first.verb("scrub").stdout
    else:
        third.shows(lambda _: "a drive lacks shards" in third.log(), seconds=120)
    lab.healed()
    third.restart()
    second.kill()
    first.check(objects)
