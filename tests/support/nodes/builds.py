"""Builds the server and the load generator."""

import functools
import os
import subprocess

from support.nodes.server import ROOT, target_dir


@functools.cache
def build(profile):
    """Builds a profile of Cargo.toml. Returns the environment variables that select the programs."""
    command = ["cargo", "build", "--profile", profile, "--bin", "hamster", "--example", "load"]
    subprocess.run(command, cwd=ROOT, check=True)
    output = target_dir() / ("debug" if profile == "dev" else profile)
    return {
        "HAMSTER_BINARY": keep(output / "hamster", profile),
        "HAMSTER_LOAD": keep(output / "examples/load", profile),
    }


def keep(program, name):
    """Returns a hard link to a program, which a build with other features would replace."""
    link = target_dir().resolve() / "under-test" / name / program.name
    link.parent.mkdir(parents=True, exist_ok=True)
    if not link.exists() or not link.samefile(program):
        link.unlink(missing_ok=True)
        os.link(program, link)
    return str(link)


def use_build(name):
    """Selects a build, unless the environment names a binary already."""
    if "HAMSTER_BINARY" not in os.environ:
        os.environ.update(build(name))


def use_dist_build():
    """Selects the fully optimised programs for the benchmarks, apart from those that the environment names."""
    for variable in ("HAMSTER_BINARY", "HAMSTER_LOAD"):
        if variable not in os.environ:
            os.environ[variable] = build("dist")[variable]
