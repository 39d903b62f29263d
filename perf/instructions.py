"""Prints the instructions and allocations of one request. tests/support/nodes/callgrind.py explains the method."""

import argparse
import pathlib

from support.nodes.builds import use_build
from support.nodes.callgrind import COLUMNS, ROWS, Callgrind
from support.nodes.lab import Lab


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("--nodes", "--cores", "--drives"):
        parser.add_argument(name, type=int, default=1)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), help="a read needs its put row first")
    parser.add_argument("--keep", type=pathlib.Path, metavar="DIRECTORY", help="save callgrind's profiles there")
    options = parser.parse_args()
    use_build("dist")
    lab = Lab(cores=options.cores, drives=options.drives)
    lab.cluster(options.nodes)
    callgrind = Callgrind(lab)
    print(" " * 9 + "".join(f"{column:>14}" for column in COLUMNS))
    for row in options.rows:
        counts = callgrind.measure(row, options.keep)
        print(f"{row:9}" + "".join(f"{count:14,.0f}" for count in counts.values()), flush=True)


if __name__ == "__main__":
    main()
