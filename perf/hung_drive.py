"""Measures the latency of clients before one of twelve drives hangs, and from ten seconds after. Needs root.

    perf/run hung-drive [--rounds 3] [--seconds 10] [--rate 50] [--size-kib 300]

Three nodes have four loop-mounted drives each. The file system that holds the image of one drive is frozen, so that its
block device completes no write. Requests are due at a fixed rate, and go to the node of that drive.
"""

import argparse
import time

from support.clients.generator import load
from support.faults import disk
from support.nodes.builds import use_dist_build
from support.nodes.lab import BUCKET, Lab

DRIVE_MIB = 2000
SETTLE_SECONDS = 10


def start_cluster(lab):
    """Returns the last node, and the file system that stands for the hardware of one of its drives."""
    hardware = disk.mounted(DRIVE_MIB + 200)
    for number in range(3):
        node = lab.node(drives=0, cores=1)
        node.drives = [disk.mounted(DRIVE_MIB) for _ in range(3)]
        node.drives.append(disk.mounted(DRIVE_MIB, hardware if number == 2 else None))
        node.start()
        if number == 0:
            node.set_up()
    lab.settle()
    return node, hardware


def run(node, args, operation, seconds):
    return load(
        node.user,
        operation,
        may_fail=True,
        bucket=BUCKET,
        size=args.size_kib << 10,
        keys=200,
        rate=args.rate,
        seconds=seconds,
    )


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=10)
    options.add_argument("--rate", type=int, default=50, help="requests per second")
    options.add_argument("--size-kib", type=int, default=300)
    args = options.parse_args()
    use_dist_build()
    lab = Lab()
    node, hardware = start_cluster(lab)
    load(node.user, "put", bucket=BUCKET, size=args.size_kib << 10, keys=200, requests=200)
    for _ in range(args.rounds):
        # The reads come first, so that they meet objects with a shard on the hung drive.
        before = {operation: run(node, args, operation, args.seconds) for operation in ("get", "put")}
        with disk.frozen(hardware):
            run(node, args, "get", SETTLE_SECONDS)
            after = {operation: run(node, args, operation, args.seconds) for operation in ("get", "put")}
        for operation in before:
            old, new = before[operation]["p99_ms"], after[operation]["p99_ms"]
            print(
                f"{operation}: p99 {old:.1f} ms, then {new:.1f} ms: {new / old:.2f} times; "
                f"failed: {after[operation]['errors']}",
                flush=True,
            )
        node.shows(lambda status: status["health"]["status"] == "OK", 600)
        time.sleep(2)
    for member in lab.nodes:
        member.kill()


if __name__ == "__main__":
    main()
