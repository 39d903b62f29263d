"""Finds and runs the programs that the tests of the packages need."""

import pathlib
import shutil
import subprocess

import pytest

from support.nodes.server import ROOT, clean_env

PACKAGING = ROOT / "packaging"


def attempt(*command, env=(), **settings):
    return subprocess.run(
        list(map(str, command)),
        env=clean_env(**dict(env)),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=1800,
        **settings,
    )


def run(*command, **settings):
    """Runs a command that must succeed, and returns its standard output."""
    done = attempt(*command, **settings)
    assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    return done.stdout.strip()


def parse_compose(file, env=()):
    """Runs `docker compose config`, which prints the file as JSON."""
    for compose in (["docker", "compose"], ["docker-compose"]):
        # Version 1 does not know this flag, and cannot read the files.
        if shutil.which(compose[0]) and attempt(*compose, "version", "--format", "json").returncode == 0:
            return attempt(*compose, "--file", file, "config", "--format", "json", env=env)
    pytest.skip("no docker compose")


def build_deb(binary, folder, *flags):
    """Returns the path of a new Debian package, which is compressed for speed."""
    command = [PACKAGING / "deb" / "build", "--binary", binary, "--out", folder, *flags]
    return pathlib.Path(run(*command, env={"DPKG_DEB_COMPRESSOR_LEVEL": "1"}))


def unpacked_archive(binary, folder):
    """Builds the release archive, unpacks it, and returns the only directory in it."""
    archive = run(PACKAGING / "build-archive", "--binary", binary, "--out", folder)
    (folder / "unpacked").mkdir()
    run("tar", "--extract", "--file", archive, "--directory", folder / "unpacked")
    (tree,) = (folder / "unpacked").iterdir()
    return tree
