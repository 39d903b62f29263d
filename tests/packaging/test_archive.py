"""Builds the release archive and unpacks it."""

import platform

from support.nodes.server import ROOT, binary
from support.programs import run, unpacked_archive


def test_the_archive_has_one_directory_with_a_binary_that_runs(folder):
    tree = unpacked_archive(binary(), folder)
    version = run(binary(), "version")
    assert tree.name == f"hamster-{version.split()[1]}-linux-{platform.machine()}"
    assert run(tree / "hamster", "version") == version
    for name in ("LICENSE", "README.md", "docs/how-to/install.md", "packaging/hamster.service"):
        assert (tree / name).read_bytes() == (ROOT / name).read_bytes(), name
