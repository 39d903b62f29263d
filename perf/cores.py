"""Measures how much faster large uploads are on two cores than on one.

    perf/run cores [--rounds 5] [--seconds 15] [--size-mib 64] [--connections 4] [--signing chunks,whole,unsigned]

Chunks are signed one by one, as SDKs do over HTTP; they send unsigned bodies over TLS.
"""

import argparse
import statistics

from support.clients.generator import load
from support.nodes.builds import use_dist_build
from support.nodes.server import Server


def measure(args, signing, cores):
    """Returns the upload throughput, in bytes per second, of a server with `cores` cores."""
    server = Server(cores=cores)
    server.start()
    report = load(
        server, "put", size=args.size_mib << 20, connections=args.connections, seconds=args.seconds, signing=signing
    )
    server.stop()
    return report["bytes"] / report["seconds"]


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--seconds", type=float, default=15)
    options.add_argument("--size-mib", type=int, default=64)
    options.add_argument("--connections", type=int, default=4)
    options.add_argument("--signing", type=lambda text: text.split(","), default=["chunks", "whole", "unsigned"])
    args = options.parse_args()
    use_dist_build()
    for signing in args.signing:
        ratios = []
        for number in range(args.rounds):
            # The order alternates, so that a machine that becomes slower favours neither.
            rates = {cores: measure(args, signing, cores) for cores in ((1, 2) if number % 2 else (2, 1))}
            ratios.append(rates[2] / rates[1])
            print(
                f"{signing:<10}{rates[1] / 1e9:6.2f} and {rates[2] / 1e9:.2f} GB/s: {ratios[-1]:.2f} times", flush=True
            )
        print(f"{signing:<10}median of {args.rounds}: {statistics.median(ratios):.2f} times", flush=True)


if __name__ == "__main__":
    main()
