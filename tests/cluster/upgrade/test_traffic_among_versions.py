"""`hamster status --busiest` says that it leaves out a node of version 0.4."""

import pytest

from support.nodes.lab import BUCKET, until
from support.nodes.previous_release import RELEASE_0_4
from support.nodes.server import binary

pytestmark = [
    pytest.mark.serial,
    pytest.mark.skipif(
        not RELEASE_0_4.is_available(), reason="no history: the previous release is built from a commit"
    ),
]


def test_a_node_of_0_4_is_missing_from_the_traffic_until_it_is_upgraded(lab):
    old = lab.node()
    old.binary = old.cli_binary = RELEASE_0_4.build()
    old.start()
    old.set_up()
    asked, new = lab.add(), lab.add()
    lab.settle()

    def traffic_after_a_request_at(node):
        s3 = node.s3(6)

        def report():
            s3.head_bucket(Bucket=BUCKET)
            traffic = asked.report("status", "--busiest")["traffic"]
            return traffic["buckets"] and traffic

        return until(report)

    assert traffic_after_a_request_at(new)["missing"] == [f"{old.name}: it has not been upgraded yet"]

    assert old.stop() == 0
    old.binary = old.cli_binary = binary()
    old.start()
    lab.settle()
    until(lambda: asked.report("status", "--busiest")["traffic"] == {"buckets": [], "keys": [], "missing": []})
    assert traffic_after_a_request_at(old)["buckets"][0]["name"] == BUCKET
