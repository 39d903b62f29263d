"""Builds earlier releases from this repository's history, for the tests of an upgrade.

To save a build, name a binary of that release in a variable such as HAMSTER_BINARY_0_4.
"""

import dataclasses
import os
import pathlib
import shutil
import subprocess

from support.nodes.server import ROOT, target_dir


@dataclasses.dataclass(frozen=True)
class Release:
    version: str
    commit: str
    # The newest generation that this release knows.
    generation: int

    def is_available(self):
        if self._ready_binary():
            return True
        if not shutil.which("git"):
            return False
        lookup = subprocess.run(["git", "cat-file", "-e", f"{self.commit}^{{commit}}"], cwd=ROOT, capture_output=True)
        return lookup.returncode == 0

    def build(self):
        """Returns the path of the binary. It is built once, with its own dependencies and with assertions."""
        if ready := self._ready_binary():
            return pathlib.Path(ready).resolve()
        program = target_dir().resolve() / f"hamster-{self.version}-{self.commit}"
        if program.exists():
            return program

        sources = target_dir().resolve() / f"release-{self.version}"
        shutil.rmtree(sources, ignore_errors=True)
        sources.mkdir(parents=True)
        archive = subprocess.run(["git", "archive", self.commit], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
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

    def _ready_binary(self):
        major, minor, _ = self.version.split(".")
        return os.environ.get(f"HAMSTER_BINARY_{major}_{minor}")


RELEASE_0_3 = Release("0.3.0", "840af1f64eb8", generation=8)
RELEASE_0_4 = Release("0.4.0", "8a3fa6349727", generation=9)
# The release from which a cluster is upgraded to these sources.
PREVIOUS = RELEASE_0_4
