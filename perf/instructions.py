"""Prints the instructions and allocations of one request. tests/support/nodes/callgrind.py explains the method."""

import argparse
import pathlib

import stages
from support.nodes.builds import use_build
from support.nodes.callgrind import COLUMNS, ROWS, Callgrind
from support.nodes.lab import Lab


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("--nodes", "--cores"):
        parser.add_argument(name, type=int, default=1)
    parser.add_argument("--drives", type=int, default=0, help="besides the data directory; they hold copies of its log")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), help="a read needs its put row first")
    parser.add_argument("--keep", type=pathlib.Path, metavar="DIRECTORY", help="save callgrind's profiles there")
    parser.add_argument("--stages", action="store_true", help="also divide the instructions among the stages")
    parser.add_argument("--functions", type=int, default=0, metavar="N", help="also list N functions of each stage")
    options = parser.parse_args()
    use_build("dist")
    lab = Lab(cores=options.cores, drives=options.drives)
    lab.cluster(options.nodes)
    callgrind = Callgrind(lab)
    print(" " * 9 + "".join(f"{column:>14}" for column in COLUMNS))
    divided = {}
    for row in options.rows:
        sample = callgrind.sample(row, options.keep)
        print(f"{row:9}" + "".join(f"{count:14,.0f}" for count in sample.counts().values()), flush=True)
        divided[row] = stages.divide(sample.paths, sample.requests)
    if options.stages:
        print()
        stages.print_table(divided)
    if options.functions:
        for row, stages_of_row in divided.items():
            print(f"\n{row}")
            stages.print_functions(stages_of_row, options.functions)


if __name__ == "__main__":
    main()
