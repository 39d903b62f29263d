"""Kills a node with SIGKILL at random moments under load, and restarts it.

After every restart the test checks each key byte for byte (deleted keys must be absent), the bucket's listing and
sizes, and the acknowledged parts of unfinished uploads, by completing and reading them."""

import random
import shutil

import pytest

from support.faults.crash import CrashTest
from support.nodes.server import Server

# Subdirectories to remove from the data directory, and the text expected in the start-up error.
ACCIDENTS = {
    "raft": "the log is missing",
    "raft meta": "the cores hold",
    "identity": "identity directory is missing",
    "core-00": "core-00 is missing",
}


def refuse_without(server, folders, words):
    """Checks that a start without these directories fails with a one-line error, then restores them."""
    away = server.data_dir.parent / "away"
    away.mkdir()
    for name in folders:
        (server.data_dir / name).rename(away / name)
    server.spawn()
    code, line = server.process.wait(30), server.log_tail(1)
    assert code == 3 and words in line and ("restore" in line or "hamster recover" in line), (
        f"without {folders}: {code}, {line}"
    )
    for name in folders:
        shutil.rmtree(server.data_dir / name, True)
        (away / name).rename(server.data_dir / name)
    away.rmdir()


def crash_repeatedly(clients, rounds):
    """`rounds` has the number of acknowledged writes before each crash."""
    server = Server()
    server.start()
    test = CrashTest(server, clients, random.Random())
    for writes in rounds:
        test.kill_after(writes)
        test.restart_and_verify()
    assert server.stop() == 0
    return test


@pytest.mark.variants(default="quick", sandbox="ci", own_executor="ci", release="full")
def test_acknowledged_writes_survive_three_crashes():
    crash_repeatedly(clients=8, rounds=[100, 5, 200])


@pytest.mark.parametrize("count", [8, pytest.param(100, marks=pytest.mark.long)])
def test_acknowledged_writes_survive_many_crashes(count):
    crash_repeatedly(clients=16, rounds=[5, 100, 400, 800] * (count // 4))


@pytest.mark.ci
def test_a_start_without_a_directory_is_refused_and_loses_nothing():
    test = crash_repeatedly(clients=8, rounds=[200])
    for folders, words in ACCIDENTS.items():
        refuse_without(test.server, folders.split(), words)
    test.restart_and_verify()
