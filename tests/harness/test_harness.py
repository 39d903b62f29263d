"""The tools of the tests must be able to fail."""

import itertools
import os
import random
import signal
import subprocess
import sys

import pytest
from botocore.exceptions import EndpointConnectionError

from support.cleanup import cleanup_scope
from support.clients.session import Session
from support.clients.traffic import Load
from support.clients.wire import Reply
from support.faults.crash import CrashTest
from support.nodes.server import ROOT, Server, temp_dir

pytestmark = pytest.mark.ci


def run_pytest(folder, text, *flags):
    """Runs a file of tests with this project's settings, as CI does."""
    path = folder / "test_example.py"
    path.write_text("import pytest, threading, time\n" + text)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-c",
        ROOT / "tests/pyproject.toml",
        "-p",
        "no:cacheprovider",
        "-v",
        path,
        *flags,
    ]
    return subprocess.run(command, env={**os.environ, "CI": "true"}, capture_output=True, text=True)


@pytest.mark.parametrize(
    "body, flag, code",
    [
        ("pytest.skip('no helm')", "-n0", 0),
        ("pytest.skip('an unlisted reason')", "-n0", 1),
        ("pytest.skip('an unlisted reason')", "-n1", 1),
        ("time.sleep(60)", "--timeout=0.1", 1),
        ("thread = threading.Thread(target=lambda: 1 / 0); thread.start(); thread.join()", "-n0", 1),
    ],
    ids=["listed skip", "unlisted skip", "unlisted skip in a worker", "hang", "exception in a thread"],
)
def test_a_test_that_checks_nothing_fails_unless_its_skip_is_listed(tmp_path, body, flag, code):
    done = run_pytest(tmp_path, f"def test(): {body}", flag)
    assert "test_example.py" in done.stdout
    assert done.returncode == code, done.stdout


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["INT", "TERM"])
def test_an_interrupt_leaves_no_process(number):
    """Regression: six servers outlived a Ctrl-C. This process is in another session, which no signal reaches."""
    shell = ["sh", "-c", "setsid -f sh -c 'echo $$; exec sleep 600'; exec sleep 600"]
    script = f"from support.supervisor import supervise; supervise({shell!r})"
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as runner:
        orphan = int(runner.stdout.readline())
        runner.send_signal(number)
    assert runner.returncode == 130
    assert not os.path.exists(f"/proc/{orphan}")


def test_the_boto3_client_does_not_retry():
    """Regression: `max_attempts: 1` means one retry, which hid any single 500."""
    s3 = Server().boto3()
    attempts = []
    s3.meta.events.register("before-send.s3", lambda request, **_: attempts.append(request))
    with pytest.raises(EndpointConnectionError):
        s3.list_buckets()
    assert len(attempts) == 1


@pytest.fixture
def one_internal_error(monkeypatch):
    """Answers the tenth PUT of all sessions with 500."""
    send = Session.request
    puts = itertools.count(1)

    def request(session, method, *arguments, **named):
        if method == "PUT" and next(puts) == 10:
            return Reply(500, {}, b"<Error><Code>InternalError</Code></Error>")
        return send(session, method, *arguments, **named)

    monkeypatch.setattr(Session, "request", request)


def test_the_crash_test_fails_on_one_internal_error(lab, one_internal_error):
    """Regression: it passed with 296 of 300 writes answered with 500."""
    with pytest.raises(AssertionError, match="InternalError"):
        CrashTest(lab.add(), 2, random.Random(1)).kill_after(50)


def test_the_load_of_the_scenarios_fails_on_one_internal_error(lab, one_internal_error):
    lab.add()
    with pytest.raises(AssertionError, match="InternalError"), Load(lab).running():
        pass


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
