"""The tools of the tests must be able to fail."""

import shlex
import signal
import subprocess
import sys

import pytest

from support.cleanup import cleanup_scope
from support.nodes.server import ROOT, temp_dir

pytestmark = pytest.mark.short

PRELUDE = """
set -euo pipefail
source tests/support/tools.sh
source tests/support/parts.sh
"""
TIER = """
define broken '' 'false; true'
define dependent broken true
define sound '' true
run_parts broken dependent sound
"""
SKIPPING_TIER = """
export CI="$1"
export REASON="$2"
export PYTHONPATH="$PWD/tests"
define skipping '' "$3"
define dependent skipping true
run_parts dependent
"""
SKIPPED_SCRIPT = """
import os
from support.skips import skip

skip("script", os.environ["REASON"])
"""
SKIPPED_TEST = """
import os
import pytest

@pytest.mark.parametrize("number", [1, 2])
def test_skipped(number):
    pytest.skip(os.environ["REASON"])

def test_sound():
    pass
"""
# The two ends of a named pipe meet only if their parts run at the same time.
CONCURRENT_TIER = """
mkfifo "$1/pipe"
cd "$1"
define background '' 'timeout 20 cat pipe; sleep 1; touch ended; false; true'
define concurrent '' 'echo greeting | tr a-z A-Z | timeout 20 cp /dev/stdin pipe'
define exclusive '' 'test -e ended'
BACKGROUND_PART=background
CONCURRENT_PARTS=(concurrent)
run_parts "${@:2}"
"""
# The background part signals the runner once the next part has begun, and again before it reports.
INTERRUPTED_TIER = """
mkfifo "$1/pipe"
cd "$1"
PROGRAM="
import os, signal, time
try:
    os.kill($$, $2)
    time.sleep(30)
except KeyboardInterrupt:
    os.kill($$, signal.SIGINT)
    time.sleep(1)
    print('summary')
"
define background '' 'timeout 20 cat pipe; python3 -c "$PROGRAM"'
define concurrent '' 'timeout 20 cp /dev/null pipe'
BACKGROUND_PART=background
CONCURRENT_PARTS=(concurrent)
run_parts background concurrent
"""
# The background part is ready for an interrupt once the runner waits for it. It blocks the signal, because Python
# can lose a KeyboardInterrupt while it discards a file.
WAITING_TIER = """
mkfifo "$1/pipe"
cd "$1"
export TMPDIR="$1"
PROGRAM="
import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
open('pipe').read()
if signal.sigtimedwait([signal.SIGINT], 30):
    time.sleep(1)
    os.remove('pipe')
    print('summary')
"
define background '' 'python3 -c "$PROGRAM"'
define concurrent '' 'timeout 20 cp /dev/null pipe'
BACKGROUND_PART=background
CONCURRENT_PARTS=(concurrent)
run_parts background concurrent
"""


def run_tier(script, *arguments):
    """Returns the finished process, and the result of each part in its table."""
    command = ["bash", "-c", PRELUDE + script, "tier", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    table = done.stdout.split("seconds  result\n")[1]
    rows = [line.split(maxsplit=2) for line in table.splitlines() if not line.startswith("tier:")]
    return done, {name: result for name, _seconds, result in rows}


@pytest.mark.parametrize("others", [["concurrent"], ["concurrent", "exclusive"]])
def test_a_part_in_the_background_is_awaited_and_fails_its_tier(tmp_path, others):
    done, results = run_tier(CONCURRENT_TIER, tmp_path, "background", *others)
    assert results == {"background": "FAILED (exit code 1)", **dict.fromkeys(others, "passed")}
    assert "GREETING" in done.stdout
    assert done.returncode == 1


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["INT", "TERM"])
def test_an_interrupted_tier_stops_its_background_part_and_prints_its_summary(tmp_path, number):
    command = ["env", "--default-signal", "bash", "-c", PRELUDE + INTERRUPTED_TIER, "tier", tmp_path, str(number.value)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=90)
    assert "summary" in done.stdout
    assert done.returncode != 0


def test_an_interrupted_tier_cleans_up_when_the_reader_of_its_output_is_gone(tmp_path):
    """Ctrl-C also ends the `tee` of `tests/run full | tee log`."""
    command = ["env", "--default-signal", "bash", "-c", PRELUDE + WAITING_TIER, "tier", tmp_path]
    runner = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert any("waiting for its output" in line for line in runner.stdout)
    runner.stdout.close()
    runner.send_signal(signal.SIGINT)
    assert runner.wait(90) == 130
    assert list(tmp_path.iterdir()) == []


def test_a_tier_goes_on_after_a_failure_and_then_fails():
    done, results = run_tier(TIER)
    assert results == {"broken": "FAILED (exit code 1)", "dependent": "not run (needs broken)", "sound": "passed"}
    assert done.returncode == 1


@pytest.fixture(params=["shell", "script", "pytest", "xdist"])
def skipping_command(request, tmp_path):
    """A shell command that leaves out its check for $REASON, in each of the ways that parts do."""
    if request.param == "shell":
        return 'skip "$REASON"'
    path = tmp_path / "skipped.py"
    if request.param == "script":
        path.write_text(SKIPPED_SCRIPT)
        return shlex.join([sys.executable, str(path)])
    path.write_text(SKIPPED_TEST)
    workers = "1" if request.param == "xdist" else "0"
    return shlex.join([sys.executable, "-m", "pytest", "-n", workers, "-p", "no:cacheprovider", "-p", "support.skips", str(path)])


@pytest.mark.parametrize("ci, reason", [("true", "no advisory database"), ("false", "an unlisted reason")])
@pytest.mark.parametrize(
    "skipping_command, suffix",
    [("shell", ""), ("script", ""), ("pytest", " (2 of 3 tests)"), ("xdist", " (2 of 3 tests)")],
    indirect=["skipping_command"],
)
def test_a_tier_reports_a_check_that_it_left_out(skipping_command, suffix, ci, reason):
    """Regression: without a network, the search for vulnerabilities was listed as passed. skips.txt lists that reason."""
    # The second skip must not overwrite the first.
    done, results = run_tier(SKIPPING_TIER, ci, reason, f"{skipping_command}; {skipping_command}")
    assert results == {"skipping": f"left out: {reason}{suffix}; {reason}{suffix}", "dependent": "passed"}
    assert done.stdout.endswith("these parts left out checks: skipping\n")
    assert done.returncode == 0


def test_a_tier_fails_in_ci_if_it_leaves_out_a_check_for_an_unlisted_reason(skipping_command):
    done, results = run_tier(SKIPPING_TIER, "true", "an unlisted reason", skipping_command)
    assert results == {"skipping": "FAILED (exit code 1)", "dependent": "not run (needs skipping)"}
    assert done.returncode == 1


def test_a_tier_that_leaves_nothing_out_says_that_all_passed():
    done, results = run_tier("define sound '' true; run_parts sound")
    assert results == {"sound": "passed"}
    assert "all passed" in done.stdout
    assert done.returncode == 0


def test_a_cleanup_scope_removes_only_its_own_directories(monkeypatch):
    """Regression: the scenarios kept every disk image until their end, and filled the disk."""
    monkeypatch.delenv("HAMSTER_TEST_KEEP", raising=False)
    outer = temp_dir("outer")
    with cleanup_scope():
        inner = temp_dir("inner")
    assert outer.exists()
    assert not inner.exists()


def test_a_dead_node_has_no_metrics(lab):
    """Regression: every metric of a dead node was 0, so a check that no error was counted always passed."""
    [node] = lab.cluster(1)
    assert node.metric("hamster_raft_state", state="leader") == 1
    node.kill()
    with pytest.raises(AssertionError):
        node.metric("hamster_raft_state", state="leader")
