"""The tools of the tests must be able to fail."""

import subprocess

import pytest

from support.server import ROOT

pytestmark = pytest.mark.short

TIER = """
set -euo pipefail
source tests/support/tools.sh
source tests/support/parts.sh
define broken '' 'false; true'
define dependent broken true
define sound '' true
run_parts broken dependent sound
"""


def test_a_tier_goes_on_after_a_failure_and_then_fails():
    done = subprocess.run(["bash", "-c", TIER], cwd=ROOT, capture_output=True, text=True, timeout=60)
    rows = [line.split(maxsplit=2) for line in done.stdout.splitlines()[-3:]]
    results = {name: result for name, _seconds, result in rows}
    assert results == {"broken": "FAILED (exit code 1)", "dependent": "not run (needs broken)", "sound": "passed"}
    assert done.returncode == 1


def test_a_dead_node_has_no_metrics(lab):
    """Regression: every metric of a dead node was 0, so a check that no error was counted always passed."""
    [node] = lab.cluster(1)
    assert node.metric("hamster_raft_state", state="leader") == 1
    node.kill()
    with pytest.raises(AssertionError):
        node.metric("hamster_raft_state", state="leader")
