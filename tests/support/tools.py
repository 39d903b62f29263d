"""Finds the tools that a test needs, or skips it."""

import os
import shutil
import subprocess

import pytest

from support.nodes.server import target_dir

# Tools that Debian 12 does not package.
CRATE_VERSIONS = {"cargo-deny": "0.22.3", "lychee": "0.25.1", "mdbook": "0.5.4"}


def require(*tools, root=False):
    """Skips the test unless the tools are installed."""
    if root and os.geteuid() != 0:
        pytest.skip("needs root")
    for tool in tools:
        if not shutil.which(tool):
            pytest.skip(f"no {tool}")


def crate(name):
    """Returns the path of a Rust program. Builds it under target/, unless it is on the PATH."""
    if found := shutil.which(name):
        return found
    root = target_dir() / "tools"
    subprocess.run(
        ["cargo", "install", "--quiet", "--locked", "--root", root, f"{name}@{CRATE_VERSIONS[name]}"], check=True
    )
    return root / "bin" / name
