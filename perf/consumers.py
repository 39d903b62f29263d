"""Measures how soon notifications and replicas follow a write, and whether they keep up with the full write rate.

    perf/run consumers [SECONDS]

The source has three nodes, and the replica one. All run on this machine, with the clients and the webhook.
"""

import contextlib
import io
import statistics
import sys
import time

from support.clients.changes import caught_up, root, versioned
from support.clients.generator import load
from support.nodes.builds import use_dist_build
from support.nodes.lab import Lab
from support.services.receiver import Receiver, notify

SAMPLES = 200


def report_delays(what, delays):
    quantiles = statistics.quantiles(delays, n=100)
    print(f"{what}: median {quantiles[49] * 1000:.1f} ms, 99th percentile {quantiles[98] * 1000:.1f} ms", flush=True)


def delays(node, bucket, has_arrived):
    """Returns the times from the start of a PUT of 4 KiB until `has_arrived` holds for its key. They include the
    commit."""
    s3, found = node.s3(), []
    for number in range(SAMPLES):
        key, began = f"sample-{number}", time.monotonic()
        s3.put_object(Bucket=bucket, Key=key, Body=bytes(4096))
        while not has_arrived(key):
            time.sleep(0.001)
        found.append(time.monotonic() - began)
    return found


def full_rate(node, bucket, seconds):
    result = load(node.user, "put", bucket=bucket, keys=10_000_000, seconds=seconds, signing="unsigned")
    ended = time.monotonic()
    caught_up(node, 600)
    print(
        f"{bucket}: {result['requests'] / seconds:.0f} PUTs a second, caught up {time.monotonic() - ended:.1f} s later",
        flush=True,
    )


def measure(source, site, seconds):
    source.cluster(3)
    node, replica, receiver = source.follower(), site.add(), Receiver()
    for bucket in ("plain", "notified", "replicated"):
        versioned(root(node), bucket)
    versioned(root(replica), "replicated")
    notify(root(node), "notified", receiver.add_to(node, "hook", "--batch", "500"))
    (secret := replica.data_dir.with_name("secret")).write_text(replica.secret_key)
    node.does(
        "target",
        "add",
        "site",
        "--s3",
        replica.endpoint,
        "--access-key-id",
        replica.access_key,
        "--secret-file",
        secret,
    )
    rule = {"Status": "Enabled", "Prefix": "", "Destination": {"Bucket": "arn:aws:s3:::replicated"}}
    root(node).put_bucket_replication(Bucket="replicated", ReplicationConfiguration={"Role": "site", "Rules": [rule]})
    time.sleep(3)
    copies = root(replica)
    report_delays("a PUT alone", delays(node, "plain", lambda key: True))
    report_delays("until its notification", delays(node, "notified", lambda key: key in receiver.arrivals))
    report_delays(
        "until its replica",
        delays(node, "replicated", lambda key: copies.list_objects_v2(Bucket="replicated", Prefix=key)["KeyCount"]),
    )
    for bucket in ("plain", "notified", "replicated"):
        full_rate(node, bucket, seconds)


def main():
    use_dist_build()
    labs = [Lab(cores=1, drives=1), Lab(cores=1, drives=1)]
    try:
        measure(*labs, int(sys.argv[1]) if len(sys.argv) > 1 else 10)
    finally:
        with contextlib.redirect_stdout(io.StringIO()):
            for lab in labs:
                lab.close()


if __name__ == "__main__":
    main()
