"""Shows that the torture test's instruments work: the checker, the disks, the ledger and the check of the resources."""

import collections
import contextlib
import dataclasses
import mmap
import os

import pytest

from support.faults.network import own_network
from torture import client, registers, resources
from torture.client import Outcome, Violation
from torture.cluster import Cluster, cut_power, power_on
from torture.disks import Disk
from torture.ledger import PlainLedger
from torture.registers import ABSENT, Request

PAGE = 4096


def write(value, began, ended, outcome=Outcome.DONE, expected=None):
    return Request(0, "key", True, value, expected, outcome, began, ended)


def read(value, began, ended):
    return Request(1, "key", False, value, None, Outcome.DONE, began, ended)


ALLOWED = {
    "a read during a write sees either value": [write(1, 0, 10), read(ABSENT, 1, 2), read(1, 3, 4)],
    "a failed write has taken effect": [write(1, 0, 1, Outcome.FAILED), read(1, 2, 3)],
    "a failed write has not taken effect": [write(1, 0, 1, Outcome.FAILED), read(ABSENT, 2, 3)],
    "an unanswered write takes effect late": [write(1, 0, 1, Outcome.UNANSWERED), read(ABSENT, 2, 3), read(1, 4, 5)],
    "one of two conditional writes wins": [
        write(1, 0, 5, expected=ABSENT),
        write(2, 0, 5, Outcome.CONDITION_FAILED, ABSENT),
    ],
}
FORBIDDEN = {
    "a stale read": [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
    "a lost write": [write(1, 0, 1), read(ABSENT, 2, 3)],
    "a failed write takes effect late": [write(1, 0, 1, Outcome.FAILED), read(ABSENT, 2, 3), read(1, 4, 5)],
    "a refused write takes effect": [write(1, 0, 1, Outcome.REFUSED), read(1, 2, 3)],
    "two conditional writes win": [write(1, 0, 5, expected=ABSENT), write(2, 0, 5, expected=ABSENT)],
    "a condition fails although it holds": [write(1, 0, 1), write(2, 2, 3, Outcome.CONDITION_FAILED, 1)],
}


@pytest.fixture(scope="module")
def checker():
    return registers.build_checker()


@pytest.mark.parametrize("name", ALLOWED)
def test_the_checker_accepts(checker, tmp_path, name):
    registers.check(checker, ALLOWED[name], tmp_path)


@pytest.mark.parametrize("name", FORBIDDEN)
def test_the_checker_rejects(checker, tmp_path, name):
    with pytest.raises(Violation):
        registers.check(checker, FORBIDDEN[name], tmp_path)
    assert (tmp_path / "history.html").exists()


@pytest.mark.root
def test_a_power_cut_loses_even_a_direct_write_that_was_not_flushed():
    disk = Disk(64)
    descriptor = os.open(disk.point / "file", os.O_CREAT | os.O_WRONLY | os.O_DIRECT)
    aligned = mmap.mmap(-1, PAGE)
    aligned[:] = b"1" * PAGE
    os.pwrite(descriptor, aligned, 0)
    os.fsync(descriptor)
    aligned[:] = b"2" * PAGE
    os.pwrite(descriptor, aligned, 0)
    os.close(descriptor)
    disk.cut_power()
    disk.reconnect()
    assert (disk.point / "file").read_bytes() == b"1" * PAGE


@pytest.mark.root
def test_the_ledger_notices_drives_that_ignore_flushes(tmp_path, monkeypatch):
    with own_network(), contextlib.closing(Cluster(tmp_path, cores=1, drives=2, drives_ignore_flushes=True)) as cluster:
        cluster.set_up(3)
        control = PlainLedger(cluster, 1, is_balanced=False)
        for _ in range(10):
            control.put()
        # The drives keep these objects, and their identities, so that the nodes start again.
        for _ in ("the drives", "their hardware"):
            os.sync()
        ledger = PlainLedger(cluster, 2, is_balanced=False)
        for _ in range(30):
            ledger.put()
        ledger.verify(cluster.nodes)
        cut_power(cluster.nodes)
        power_on(cluster.nodes)
        control.verify(cluster.nodes)
        monkeypatch.setattr(client, "PATIENCE_SECONDS", 10)
        with pytest.raises(Violation, match=ledger.prefix):
            ledger.verify(cluster.nodes)


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(resources.Sample)])
def test_steady_growth_is_a_leak_and_one_peak_is_not(name):
    level = resources.Sample(100, 100, 100, 100, 100, 100)
    step = getattr(resources.ALLOWED_GROWTH, name) / 4
    resources.check_flat([level] * 8 + [dataclasses.replace(level, **{name: 10_000})])
    with pytest.raises(Violation, match=name):
        resources.check_flat([dataclasses.replace(level, **{name: 100 + step * number}) for number in range(9)])


def test_a_pool_may_fill_up_but_not_overflow():
    names = collections.Counter({"core-0": 1, "leaked": 5, "file-commit": 128, "iou-wrk-7": 3})
    assert resources.threads_outside_pools(names, drives=2) == 6
    with pytest.raises(Violation, match="file-commit"):
        resources.threads_outside_pools(names, drives=1)
