"""Cuts the power of all disks at once, on storage that drops, tears and reorders what was not synced.

Each cut is aimed at a file operation: under load, in a checkpoint, a shutdown, a startup or a restore from the drives.
The nodes must then start without an operator, and have every acknowledged write.
HAMSTER_POWER_ROUNDS=100 makes the test run longer."""

import contextlib
import os
import random
import shutil
import subprocess
import threading
import time

import pytest

from support.clients.load import Worker, verify_all
from support.faults.power import PowerSupply
from support.nodes.lab import BUCKET, start_together, until

pytestmark = pytest.mark.root

ROUNDS = int(os.environ.get("HAMSTER_POWER_ROUNDS", 21))
CLIENT_COUNT, KEYS_PER_CLIENT = 4, 15
WRITES_PER_ROUND = 30
# The power is cut anyway if the operation that was aimed at has not come after this long.
AIM_SECONDS = 5
ANY_OPERATION = "."
# The operations of each phase at which a cut is aimed, and how many of them may pass first.
AIMS = {
    "load": [(r"^write .*\.wal", 30), (r"^write .*\.seg", 30), (r"^sync ", 60), (r"^(create|rename|fallocate) ", 3)],
    "checkpoint": [(r"\.checkpoint|\(unnamed\)", 6), (r"^(link|rename) .*\.checkpoint", 1), (r"^\w+ \S+/meta/", 5)],
    "shutdown": [(ANY_OPERATION, 20)],
    "startup": [(ANY_OPERATION, 80), (r"^(create|rename|unlink) ", 15)],
    # Most operations of a restore build a store in a scratch directory. The delicate ones come afterwards.
    "restore": [(ANY_OPERATION, 200), (r"^(?!.*recovery\.tmp)", 120), (r"^rename (?!.*recovery\.tmp)", 15)],
}


class PowerCuts:
    """Nodes whose disks share one power supply, and clients that record what is acknowledged."""

    def __init__(self, lab, node_count, drive_count):
        self.rng = random.Random()
        disks = [f"node{node}-disk{disk}" for node in range(node_count) for disk in range(drive_count + 1)]
        self.power = PowerSupply(disks)
        paths = iter(self.power.paths.values())

        for _ in range(node_count):
            # Small write buffers let the metadata store write tables.
            node = lab.node(drives=0, serve_args=["--memory", "128MiB"])
            node.data_dir = next(paths) / "data"
            node.drives = [next(paths) for _ in range(drive_count)]
            node.start()
        self.nodes = lab.nodes
        self.nodes[0].set_up()
        lab.settle()

        self.workers = [self.new_worker(number, None, None) for number in range(CLIENT_COUNT)]
        self.lost_count = 0
        # The phases in which a cut has hit the operation that it was aimed at.
        self.hit_phases = set()

    def new_worker(self, number, stop, before):
        node = self.nodes[number % len(self.nodes)]
        return Worker(number, node, BUCKET, self.rng, stop, keys=KEYS_PER_CLIENT, before=before)

    def writes(self):
        return sum(worker.writes for worker in self.workers)

    @contextlib.contextmanager
    def load(self):
        """Enters once enough writes are acknowledged. The clients go on until the power is cut."""
        stop = threading.Event()
        enough = self.writes() + WRITES_PER_ROUND
        self.workers = [self.new_worker(old.number, stop, old) for old in self.workers]
        for worker in self.workers:
            worker.start()
        try:
            until(lambda: self.writes() >= enough or not all(map(Worker.is_alive, self.workers)), 120, "the writes")
            failures = [worker.error or worker.fault for worker in self.workers if not worker.is_alive()]
            assert not failures, f"clients have failed before the cut: {failures}"
            yield
        finally:
            stop.set()
            for worker in self.workers:
                worker.join()
        errors = [worker.error for worker in self.workers if worker.error]
        assert not errors, f"clients have got wrong answers: {errors}"

    def cut_during(self, phase, begin=lambda: None):
        """Aims at an operation of a phase, calls `begin`, waits for the cut, and switches the power on again."""
        pattern, skipped_max = self.rng.choice(AIMS[phase])
        self.power.aim(self.nodes, pattern, self.rng.randint(0, skipped_max))
        begin()

        deadline = time.monotonic() + AIM_SECONDS
        while not (cause := self.power.cause_of_cut()) and time.monotonic() < deadline:
            time.sleep(0.02)
        self.power.cut(self.nodes)
        if cause:
            self.hit_phases.add(phase)

        lost_count = self.power.restore()
        self.lost_count += lost_count
        print(f"{phase}: cut after {cause or 'a timeout'}; {lost_count} unsynced pages and changes are lost")
        for node in self.nodes:
            assert node.process.returncode in (0, -9), f"{node.name} has failed by itself:\n{node.log_tail()}"

    def cut_under_load(self):
        with self.load():
            self.cut_during("load")

    def cut_in_checkpoint(self):
        """A scrub begins with a checkpoint."""
        node, scrubs = self.nodes[0], []
        command = [node.cli_binary, "scrub", "--data-dir", node.data_dir]
        silence = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with self.load():
            self.cut_during("checkpoint", lambda: scrubs.append(subprocess.Popen(command, env=node.env(), **silence)))
        scrubs[0].kill()
        scrubs[0].wait()

    def cut_in_shutdown(self):
        with self.load():
            pass
        self.cut_during("shutdown", lambda: [node.process.terminate() for node in self.nodes])

    def cut_in_startup(self, phase="startup"):
        for node in self.nodes:
            node.spawn()
        self.cut_during(phase)

    def lose_data_dir(self):
        data_dir = self.nodes[0].data_dir
        # A cut early in a restore may have left no directory.
        if data_dir.exists():
            shutil.rmtree(data_dir)
        subprocess.run(["sync", data_dir.parent], check=True)

    def restart_and_verify(self):
        start_together(self.nodes)
        for node in self.nodes:
            node.shows(lambda status: status["data"]["accepts_writes"] and not any(map(is_unusable, drives(status))))
        failures = verify_all(self.nodes[0], BUCKET, self.workers)
        assert not failures, "acknowledged writes are lost:\n" + "\n".join(failures)


def drives(status):
    return [drive for member in status["members"] for drive in member["drives"]]


def is_unusable(drive):
    return drive["fault"] or drive["opening"]


@pytest.mark.parametrize("node_count, drive_count", [(1, 0), (1, 4), (3, 1)])
def test_acknowledged_writes_survive_power_cuts(lab, node_count, drive_count):
    test = PowerCuts(lab, node_count, drive_count)
    cuts = [test.cut_under_load, test.cut_in_checkpoint, test.cut_in_shutdown]
    for number in range(ROUNDS):
        cuts[number % len(cuts)]()
        for _ in range(number % 2 * 2):
            test.cut_in_startup()
        test.restart_and_verify()

    test.nodes[0].does("scrub")
    assert test.hit_phases == {"load", "checkpoint", "shutdown", "startup"}
    assert test.lost_count > 0, "no cut has lost anything, so the test has shown nothing"


def test_a_restore_from_the_drives_survives_power_cuts(lab):
    test = PowerCuts(lab, 1, 3)
    cuts = [test.cut_under_load, test.cut_in_checkpoint]
    for number in range(ROUNDS):
        cuts[number % len(cuts)]()
        test.lose_data_dir()
        for _ in range(number % 3):
            test.cut_in_startup("restore")
        test.restart_and_verify()

    test.nodes[0].does("scrub")
    assert "restore" in test.hit_phases


def test_the_loss_is_detected_if_the_disks_ignore_syncs(lab):
    """This is the control. If it fails, the tests above may be blind."""
    test = PowerCuts(lab, 1, 0)
    test.power.ignore_syncs()
    with test.load():
        test.power.cut(test.nodes)

    # If nothing unsynced is kept, the disk is consistent, and only the clients' records can show the loss.
    test.power.restore(kept_shares=[0])
    with pytest.raises(AssertionError, match="acknowledged writes are lost"):
        test.restart_and_verify()
