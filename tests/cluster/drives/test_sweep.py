"""The orphan sweep deletes nothing that the metadata names, and stops when its findings look like a mistake."""

import re

from support.nodes.lab import BUCKET, until


def swept(node):
    """Counts the orphans that a node has ever swept. Unlike the metric, the log does not lag."""
    return sum(map(int, re.findall(r"orphan collection finished.*blobs=(\d+)", node.log())))


def mixed(node, prefix="k"):
    return node.fill(f"{prefix}-small", 8, 5000) | node.fill(f"{prefix}-large", 4, 300_000)


def start_and_take_inventory(node):
    """Starts a node, and waits until its drives have been swept."""
    earlier = node.log().count("inventory finished")
    node.start()
    node.shows(lambda status: all(drive["verified"] for drive in status["members"][0]["drives"]))
    until(lambda: node.log().count("inventory finished") > earlier)


def swap_stores(drive):
    """Swaps the two stores of a drive. A log whose header is erased takes the number of the store that opens it."""
    first, second = sorted(drive.glob("core-*"))
    aside = first.rename(drive / "aside")
    second.rename(first)
    aside.rename(second)
    for log in drive.glob("core-*/log-*.seg"):
        with log.open("r+b") as file:
            file.write(bytes(4096))


def test_shards_in_the_wrong_store_are_neither_swept_nor_counted_by_a_confirmation(lab):
    node = lab.add(drives=1)
    objects = mixed(node)
    node.stop()
    swap_stores(node.drives[0])
    start_and_take_inventory(node)
    assert node.blobs("lost") == len(objects) and swept(node) == 0

    node.stop()
    node.does("recover", "--force")
    start_and_take_inventory(node)
    assert "deletes" not in node.does("recover", "--confirm")

    node.stop()
    swap_stores(node.drives[0])
    node.start()
    lab.healed()
    node.check(objects)


def test_shards_in_the_wrong_store_are_swept_once_their_objects_are_deleted(lab):
    node = lab.add(drives=1)
    objects = mixed(node)
    node.stop()
    swap_stores(node.drives[0])
    start_and_take_inventory(node)
    assert swept(node) == 0

    for key in objects:
        node.s3(6).delete_object(Bucket=BUCKET, Key=key)
    until(lambda: swept(node) == len(objects), 60)
