"""Reports the system calls, syncs, messages and Raft entries of a request. Needs root and perf.

These counts depend on how requests fall into batches, and so on the machine. Compare them only with those of another
build on the same machine. Requests go to a follower, and are signed with a restricted key."""

import argparse
import itertools
import statistics
import time

from support.clients.generator import load
from support.nodes.builds import use_dist_build
from support.nodes.counters import cluster, kernel_counts, wait_until_quiet

# Nodes publish their metrics once a second.
PUBLISH_SECONDS = 2.5


def small_requests(count):
    """Returns the name, the operation and the flags of each workload with objects of 4 KiB, in the order in which they
    run."""
    flags = {"keys": count, "requests": count, "signing": "unsigned"}
    return [("PUT", "put", flags), ("GET", "get", flags), ("overwrite", "put", flags), ("DELETE", "delete", flags)]


def shapes():
    for node_count, cores, drives in itertools.product((1, 3), (1, 16), (1, 12)):
        with cluster(node_count, cores=cores, drives=drives) as nodes:
            client = nodes[-1].user
            load(client, "put", bucket="warm-up", keys=1000, requests=1000, connections=4)
            for name, operation, flags in small_requests(6000):
                wait_until_quiet(nodes)
                counts = kernel_counts(nodes, client, operation, **flags)
                # One send answers the client. Each other one carries messages to another node.
                counts["messages"] = max(0, counts.pop("sends") - 1)
                cells = ", ".join(f"{count:.3g} {what}" for what, count in counts.items())
                print(f"nodes={node_count} cores={cores} drives={drives} {name}: {cells}", flush=True)


def entries():
    """The size of a batch depends on the machine's speed, which drifts. So the two nodes take turns."""

    def last_indexes(nodes):
        time.sleep(PUBLISH_SECONDS)
        return [node.metric("hamster_raft_last_log_index") for node in nodes]

    ratios = {"put": [], "delete": []}
    with cluster(1, cores=1, drives=1) as [one_core], cluster(1, cores=64, drives=1) as [many_cores]:
        nodes = [one_core, many_cores]
        for node in nodes:
            load(node.user, "put", bucket="warm-up", keys=1000, requests=1000, connections=4)
        wait_until_quiet(nodes)
        before = last_indexes(nodes)
        for operation in ("put", "delete") * 7:
            for node in nodes:
                load(node.user, operation, keys=10_000, requests=10_000, signing="unsigned")
            after = last_indexes(nodes)
            ratios[operation].append((after[1] - before[1]) / (after[0] - before[0]))
            before = after
    for operation, found in ratios.items():
        print(f"Raft entries per {operation.upper()} with 64 cores, against one core: {statistics.median(found):.2f}")


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    use_dist_build()
    shapes()
    entries()
