"""Finds the tools that a test needs, or skips it."""

import os
import pathlib
import shutil
import subprocess
import tempfile

import pytest

from support.nodes.server import target_dir

# Tools that Debian 12 does not package.
CRATE_VERSIONS = {"cargo-deny": "0.22.3", "lychee": "0.25.1", "mdbook": "0.5.4"}
CONDA_VERSIONS = {"opentofu": "1.11.5", "terraform-provider-aws": "6.46.0"}


def require(*tools, root=False):
    """Skips the test unless the tools are installed."""
    if root and os.geteuid() != 0:
        pytest.skip("needs root")
    for tool in tools:
        if not shutil.which(tool):
            pytest.skip(f"no {tool}")


def prometheus_program(name):
    # Debian 12 has promtool in the package of the server, and later releases have a package of its own.
    return debian_program(name, (name, "prometheus"))


def debian_program(name, packages):
    """Returns the path of a program. Unless it is on the PATH, unpacks it under target/ from the first of the packages
    that Debian has, because installing that package would start a server."""
    if found := shutil.which(name):
        return found
    program = target_dir() / "tools/bin" / name
    if program.exists():
        return program

    program.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=program.parent) as folder:
        for package in packages if shutil.which("apt-get") else ():
            if subprocess.run(["apt-get", "download", package], cwd=folder, capture_output=True).returncode == 0:
                subprocess.run(["dpkg-deb", "--extract", *pathlib.Path(folder).glob("*.deb"), folder], check=True)
                pathlib.Path(folder, "usr/bin", name).rename(program)
                return program
    pytest.skip(f"no {name}")


def conda_package(name):
    """Returns the directory of a package of conda-forge, which it installs under target/ the first time."""
    prefix = target_dir().resolve() / "tools" / f"{name}-{CONDA_VERSIONS[name]}"
    finished = prefix / ".installed"
    if not finished.exists():
        require("micromamba")
        shutil.rmtree(prefix, ignore_errors=True)
        package = f"{name}={CONDA_VERSIONS[name]}"
        subprocess.run(["micromamba", "create", "--yes", "-p", prefix, "-c", "conda-forge", package], check=True)
        finished.touch()
    return prefix


def crate(name):
    """Returns the path of a Rust program. Builds it under target/, unless it is on the PATH."""
    if found := shutil.which(name):
        return found
    root = target_dir() / "tools"
    subprocess.run(
        ["cargo", "install", "--quiet", "--locked", "--root", root, f"{name}@{CRATE_VERSIONS[name]}"], check=True
    )
    return root / "bin" / name
