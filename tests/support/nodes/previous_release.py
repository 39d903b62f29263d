"""Builds the previous release from this repository's history, for the test of an upgrade.

HAMSTER_PREVIOUS_BINARY can name a binary of that release instead.
"""

import os
import pathlib
import shutil
import subprocess

from support.nodes.server import ROOT, target_dir

VERSION = "0.3.0"
COMMIT = "840af1f64eb8"
READY_BINARY = os.environ.get("HAMSTER_PREVIOUS_BINARY")


def is_available():
    if READY_BINARY:
        return True
    if not shutil.which("git"):
        return False
    return (
        subprocess.run(["git", "cat-file", "-e", f"{COMMIT}^{{commit}}"], cwd=ROOT, capture_output=True).returncode == 0
    )


def build():
    """Returns the path of the binary. It is built once, with its own dependencies and with assertions."""
    if READY_BINARY:
        return pathlib.Path(READY_BINARY).resolve()
    program = target_dir().resolve() / f"hamster-{VERSION}-{COMMIT}"
    if program.exists():
        return program
    sources = target_dir().resolve() / "previous-release"
    shutil.rmtree(sources, ignore_errors=True)
    sources.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", COMMIT], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "--extract", "--directory", sources], input=archive, check=True)
    settings = {
        "CARGO_TARGET_DIR": str(sources / "target"),
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DEV_OPT_LEVEL": "1",
        "CARGO_PROFILE_DEV_DEBUG": "0",
    }
    subprocess.run(
        ["cargo", "build", "--quiet", "--locked", "--bin", "hamster"],
        cwd=sources,
        env={**os.environ, **settings},
        check=True,
    )
    (sources / "target/debug/hamster").rename(program)
    shutil.rmtree(sources)
    return program
