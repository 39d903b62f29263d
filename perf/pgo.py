"""Builds Hamster with profile-guided optimisation, and prints the path of the binary.

It builds the profile `dist` with counters, loads one node and a cluster, and builds again with their counts. It needs
the llvm-profdata of Rust's LLVM version: run `rustup component add llvm-tools`, or name the program in LLVM_PROFDATA.
"""

import argparse
import os
import pathlib
import shutil
import subprocess
import sys

from support.clients.generator import load
from support.nodes.builds import use_dist_build
from support.nodes.server import ROOT, target_dir

from servers import hamster_nodes

DIRECTORY = target_dir() / "pgo"
# The number of objects of each size, in bytes.
TRAINING = {4096: 10_000, 256 << 10: 1000, 16 << 20: 16}


def ask_rustc(what):
    return subprocess.run(["rustc", "--print", what], capture_output=True, text=True, check=True).stdout.strip()


def build(flag):
    """Builds the server with a flag of rustc. With an explicit target, build scripts do not get the flag."""
    target = ask_rustc("host-tuple")
    command = [
        "cargo",
        "build",
        "--quiet",
        "--profile",
        "dist",
        "--bin",
        "hamster",
        "--target",
        target,
        "--target-dir",
        DIRECTORY,
    ]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"CARGO_ENCODED_RUSTFLAGS": flag}, check=True)
    return DIRECTORY / target / "dist/hamster"


def train(node_count):
    with hamster_nodes(node_count) as nodes:
        for size, objects in TRAINING.items():
            flags = {"size": size, "keys": objects, "requests": objects, "connections": min(32, objects // 4)}
            for operation in ("put", "get", "put", "get", "delete"):
                load(nodes[-1], operation, **flags)
        # Only a process that exits by itself writes its counts.
        for node in reversed(nodes):
            assert node.stop() == 0


def main():
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    profdata = os.environ.get("LLVM_PROFDATA") or pathlib.Path(ask_rustc("target-libdir")).parent / "bin/llvm-profdata"
    if not shutil.which(profdata):
        sys.exit(f"{profdata} is missing: run `rustup component add llvm-tools`, or set LLVM_PROFDATA")
    counts = DIRECTORY / "counts"
    shutil.rmtree(counts, ignore_errors=True)
    os.environ["HAMSTER_BINARY"] = str(build(f"-Cprofile-generate={counts}"))
    use_dist_build()
    for node_count in (1, 3):
        train(node_count)
    profile = DIRECTORY / "hamster.profdata"
    subprocess.run([profdata, "merge", "--output", profile, counts], check=True)
    print(build(f"-Cprofile-use={profile}"))


if __name__ == "__main__":
    main()
