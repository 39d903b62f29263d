"""Disks that drop, tear and reorder what was not synced when their power is cut. volatile.py has the rules."""

import json
import os
import subprocess
import sys

import pytest

from support.cleanup import add_cleanup
from support.faults.disk import quiet
from support.nodes.server import ROOT, temp_dir
from support.tools import require


class PowerSupply:
    """Mounts a disk for each name until the cleanup. `paths` has their mount points by name."""

    def __init__(self, names):
        require("umount", root=True)
        if not os.path.exists("/dev/fuse"):
            pytest.skip("mount is not possible here: there is no /dev/fuse")
        folder = temp_dir("power")
        self.paths = {name: folder / name for name in names}
        for path in self.paths.values():
            path.mkdir()
            add_cleanup(quiet, "umount", "-l", path)

        command = [sys.executable, "-m", "support.faults.volatile_fuse", *self.paths.values()]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, cwd=ROOT / "tests", text=True, **pipes)
        add_cleanup(self.process.communicate)
        add_cleanup(self.process.kill)
        self._answer()

    def aim(self, nodes, pattern, skipped_count=0):
        """Arranges a cut just after an operation that matches a regular expression, once so many others have matched.

        An operation reads like `rename drive1/core-00/log-7.seg`. The others are `create`, `mkdir`, `link`, `unlink`,
        `write`, `fallocate` and `sync`."""
        self._call("aim", [node.pid for node in nodes], pattern, skipped_count)

    def cause_of_cut(self):
        """Returns the operation after which the power was cut, or None while it is on."""
        return self._call("cause_of_cut")

    def cut(self, nodes):
        """Cuts the power of all disks and kills the nodes, unless that has happened already."""
        self._call("cut", [node.pid for node in nodes if node.alive()], "no particular operation")
        for node in nodes:
            node.process.wait(60)

    def restore(self, kept_shares=(0, 0.5, 0.5, 0.9)):
        """Switches the power on. Each disk keeps one of these shares of what was not synced.

        Returns the number of pages and of changes to directories that were lost."""
        return self._call("restore", kept_shares)

    def ignore_syncs(self):
        """Makes the disks lie from now on: they answer a sync without making anything durable."""
        self._call("ignore_syncs")

    def _call(self, *call):
        print(json.dumps(call), file=self.process.stdin, flush=True)
        return self._answer()

    def _answer(self):
        line = self.process.stdout.readline()
        assert line, "the FUSE process has failed"
        return json.loads(line)
