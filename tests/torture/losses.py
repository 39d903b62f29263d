"""Takes `hamster status` at its word, and takes away as many drives, nodes or zones as it says are tolerated."""

import contextlib
import dataclasses

from support.nodes.lab import until

from .cluster import Cluster, cut_power, power_on

KINDS = ("drives", "nodes", "zones")
PROMISE_SECONDS = 400


@dataclasses.dataclass
class Loss:
    """`drives` has pairs of a node and its disk. A permanent loss is mended with empty disks."""

    cluster: Cluster
    kind: str
    description: str
    nodes: list
    drives: list
    is_permanent: bool

    @contextlib.contextmanager
    def inflicted(self):
        """Yields the nodes that still run."""
        cut_power(self.nodes)
        for _, disk in self.drives:
            disk.pull()
        yield self.cluster.running()
        if self.is_permanent:
            for node in self.nodes:
                self.cluster.replace_node(node)
            for node, disk in self.drives:
                self.cluster.replace_drive(node, disk)
        else:
            power_on(self.nodes)
            for _, disk in self.drives:
                disk.reconnect()


def first_promise(node):
    """Returns the tolerated failures as soon as there are any, which is when the promise is most likely to be wrong."""

    def promise():
        tolerates = node.status()["data"]["tolerates"]
        return any(tolerates[kind] for kind in KINDS) and tolerates

    return until(promise, PROMISE_SECONDS + node.cluster.extra_job_seconds, f"{node.name} to tolerate a failure again")


def choose(cluster, rng, spared, may_be_permanent):
    """Asks a random node for its status, and chooses the greatest loss of one kind that it promises to survive."""
    asked = rng.choice(cluster.nodes)
    tolerates = first_promise(asked)
    promise = (
        f"{asked.name} tolerates {tolerates['drives']} drives, {tolerates['nodes']} nodes or {tolerates['zones']} zones"
    )
    kinds = [kind for kind in KINDS if tolerates[kind]]
    kind = rng.choice(kinds)
    nodes = []
    drives = []
    if kind == "drives":
        drives = rng.sample([(node, disk) for node in cluster.nodes for disk in node.disks], tolerates[kind])
    elif kind == "nodes":
        nodes = rng.sample([node for node in cluster.nodes if node is not spared], tolerates[kind])
    else:
        zones = sorted({node.zone for node in cluster.nodes if not spared or node.zone != spared.zone})
        lost_zones = rng.sample(zones, tolerates[kind])
        nodes = [node for node in cluster.nodes if node.zone in lost_zones]
    is_permanent = rng.random() < 0.3 and may_be_permanent
    names = [node.name for node in nodes] + [
        f"disk {node.disks.index(disk) + 1} of {node.name}" for node, disk in drives
    ]
    description = f"{promise}: lose {' and '.join(names)}{' for good' * is_permanent}"
    return Loss(cluster, f"losses of {kind}", description, nodes, drives, is_permanent)
