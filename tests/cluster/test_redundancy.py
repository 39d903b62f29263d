"""`can-stop` and `--replaces` decide from the current records, not from the counts of repair's last scan."""

import pytest

from support.lab import BUCKET, until

MIB = 1 << 20


def grown(lab):
    """Three nodes, of which the first holds the only shards of an object and of an open upload's part. Repair is slow."""
    slow = {"serve_args": ["--repair-rate", "1MiB"]}
    first = lab.add(**slow)
    objects, s3, at = first.fill("k", 1, 64 * MIB), first.s3(6), {"Bucket": BUCKET, "Key": "open"}
    s3.upload_part(**at, UploadId=s3.create_multipart_upload(**at)["UploadId"], PartNumber=1, Body=bytes(64 * MIB))
    return [first, *lab.cluster(2, **slow)], objects


def member(asked, node):
    return next(member for member in asked.status()["members"] if member["name"] == node.name)


def test_can_stop_waits_for_repair_after_growth(lab):
    (first, second, third), objects = grown(lab)
    code, said = second.verb("can-stop", "--node", first.name)
    assert code == 1 and "2 blobs" in said and "lab/open" in said and "lab/k0" in said, said
    until(lambda: third.verb("can-stop")[0] == 0, what="a yes for a node without shards")
    for node in lab.nodes:
        assert node.verb("tune") == (0, "repair-rate 1.0 MiB/s\n")
        assert node.verb("tune", "--repair-rate", "400MiB") == (0, "repair-rate 400.0 MiB/s\n")
    until(lambda: first.verb("can-stop")[0] == 0, 180, "repair")
    first.stop()
    lab.leader()
    second.check(objects)


@pytest.mark.short
def test_a_replacement_that_loses_data_needs_force(lab):
    slow = {"serve_args": ["--repair-rate", "1MiB"]}
    first, second, third = lab.cluster(3, **slow)
    first.fill("k", 1, 96 * MIB)

    def successor(old):
        old.kill()
        until(lambda: not member(first, old)["reachable"], what="the node to be down")
        first.fill("small", 1, 0)
        new = lab.node(**slow)
        new.joining = ["--replaces", member(first, old)["node_id"]]
        return new

    successor(third).start()
    lab.settle()
    new = successor(second)
    with pytest.raises(RuntimeError, match=r"loses 1 blobs .*lab/k0.*--force"):
        new.start()
    assert member(first, second)["state"] != "removed"
    new.joining.append("--force")
    new.start()
