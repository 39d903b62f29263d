"""Selects the fully optimised programs for the benchmarks in perf/. Tests use the debug build instead."""

import os
import subprocess

from support.nodes.server import ROOT, target_dir


def use_dist_build():
    """Builds the server and the load generator with the profile `dist`, unless the environment names them already."""
    for variable, target, path in [("HAMSTER_BINARY", "--bin=hamster", "hamster"), ("HAMSTER_LOAD", "--example=load", "examples/load")]:
        if variable not in os.environ:
            subprocess.run(["cargo", "build", "--quiet", "--profile", "dist", target], cwd=ROOT, check=True)
            os.environ[variable] = str(target_dir() / "dist" / path)
