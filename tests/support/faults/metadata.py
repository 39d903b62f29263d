"""Ages a node's metadata, and finds its files."""

import time

# A node looks for entries to purge at this interval: see raft/consensus/compaction.rs.
PURGE_SECONDS = 1


def age(node):
    """Writes objects before, between and after two checkpoints, which purge the log. Returns them by key."""
    objects = {}
    for number in range(2):
        objects |= node.fill(f"aged{number}-", 10, 5000) | node.fill("aged-large", 1, 300_000)
        node.does("scrub")
    time.sleep(3 * PURGE_SECONDS)
    return objects | node.fill("aged0-", 3, 100) | node.fill("fresh", 3, 100)


def tables(node):
    """Returns the paths of the tables of a node's metadata store."""
    return sorted((node.data_dir / "meta").rglob("tables/*"))
