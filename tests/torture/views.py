"""A bucket whose objects are replaced in each round, so that its views depend on blobs that only the history owns."""

import itertools

from support.clients.changes import root
from support.clients.history import moment, view_of
from support.clients.values import describe, value

from .client import Connections, Violation

BUCKET = "past"
SIZES = (100, 20_000, 140_000)


class Views:
    def __init__(self, cluster):
        self.cluster = cluster
        self.seeds = itertools.count(1)
        # The seed and the size of each object, by its path in a view.
        self.objects = {}
        root(cluster.nodes[0]).create_bucket(Bucket=BUCKET)
        cluster.nodes[0].does("history", BUCKET, "--window", "30d")

    def add(self):
        """Replaces all objects, and remembers the next view. The cluster must be healthy."""
        connections = Connections(self.cluster.nodes[0])
        pieces = [(next(self.seeds), size) for size in SIZES]
        for seed, size in pieces:
            connections.insist(self.cluster.nodes, "PUT", f"/{BUCKET}/{size}", body=value(seed, size))
        connections.close()
        view = view_of(moment(), BUCKET)
        self.objects |= {f"/{view}/{size}": (seed, size) for seed, size in pieces}

    def verify(self, nodes):
        connections = Connections(self.cluster.nodes[0])
        for path, piece in self.objects.items():
            reply = connections.insist(nodes, "GET", path)
            if reply.body != value(*piece):
                raise Violation(f"a read of {path} got {reply.status} with {describe(reply.body)}")
        connections.close()
