"""Runs the deterministic simulator, and checks that the planted bugs are found. See tests/sim/README.md."""

import os
import shutil
import subprocess

import pytest

from support.nodes.server import ROOT, target_dir

pytestmark = pytest.mark.serial


@pytest.mark.ci
def test_fixed_seeds(succeeds):
    """The script .ci/run leaves this test out, and runs the same command in the background."""
    succeeds("tests/sim/run", "--from=1", "--seeds=200")


@pytest.mark.parametrize("seeds", [200, pytest.param(2000, marks=pytest.mark.long)])
def test_fresh_seeds(succeeds, seeds):
    """In a clone, the first seed comes from the commit, so that a run can be repeated."""
    flags = [f"--seeds={seeds}"]
    if (ROOT / ".git").exists():
        commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True)
        flags.append(f"--from={int(commit[:12], 16)}")
    succeeds("tests/sim/run", *flags)


def test_a_seed_has_the_same_trace_twice(succeeds):
    succeeds("tests/sim/run", "--determinism")


@pytest.mark.long
def test_the_simulator_finds_its_planted_bugs(succeeds):
    # The limit only ends a hunt that hangs: each bug may take a tenth of it.
    succeeds("tests/sim/run", "--canaries", "--seeds=5000", "--from=7000", "--minutes=240")


def bugs_left_to_unit_tests():
    lines = (ROOT / "tests/sim/bugs/seeds.txt").read_text().splitlines()
    rows = [line.split() for line in lines if not line.startswith("#")]
    return [pytest.param(bug, finder, id=bug) for bug, finder in rows if not finder.isdigit()]


@pytest.mark.parametrize("bug, test", bugs_left_to_unit_tests())
def test_a_unit_test_finds_its_planted_bug(bug, test):
    copy = target_dir() / "sim-bugs"
    subprocess.run([ROOT / "tests/sim/plant", copy], check=True)

    def run(planted):
        # Cargo keeps the artefacts of the workspace's crates apart by the path of this wrapper.
        env = {**os.environ, "RUSTC_WORKSPACE_WRAPPER": shutil.which("env"), "PLANTED_BUG": planted}
        return subprocess.run(
            ["cargo", "test", "--lib", test], cwd=copy, env=env, stdout=subprocess.PIPE, text=True
        ).stdout

    assert f"{test} ... ok" in run("none")
    assert f"{test} ... FAILED" in run(bug)
