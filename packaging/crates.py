"""Asks cargo which third-party crates are in Hamster's binary. `collect-licences` and `write-sbom` use it."""

import json
import pathlib
import re
import subprocess
import sys

SOURCE = pathlib.Path(__file__).resolve().parents[1]


def output_of(*command):
    done = subprocess.run(command, cwd=SOURCE, stdout=subprocess.PIPE, encoding="utf-8")
    if done.returncode != 0:
        sys.exit(f"{sys.argv[0]}: `{' '.join(command)}` exited with {done.returncode}")
    return done.stdout


def linked_crates(target):
    """Returns cargo's metadata of the third-party crates in the binary, sorted by name."""
    # `cargo metadata` alone would add the crates that only the features of tests and of the simulator bring in.
    tree = output_of(
        "cargo",
        "tree",
        "--locked",
        "--package",
        "hamster",
        "--target",
        target,
        "--color",
        "never",
        "--edges",
        "normal,no-proc-macro",
        "--prefix",
        "none",
    )
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    metadata = json.loads(
        output_of(
            "cargo",
            "metadata",
            "--locked",
            "--format-version",
            "1",
            "--filter-platform",
            target,
        )
    )
    packages = {
        (package["name"], package["version"]): package
        for package in metadata["packages"]
    }
    return [
        packages[key] for key in sorted(linked) if packages[key]["source"] is not None
    ]


def host_target():
    return output_of("rustc", "--print", "host-tuple").strip()
