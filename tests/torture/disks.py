"""Disks that can lose power, hang and be pulled. Needs root.

Each disk is an ext4 file system on a loop device. Its image lies on a second file system, which stands for the
hardware: the page cache of that one is the disk's volatile write cache, and only a flush of the disk writes it back."""

import contextlib
import os
import subprocess

from support.cleanup import add_cleanup
from support.faults.disk import MIB, fill, shut_down
from support.nodes.lab import until
from support.nodes.server import temp_dir

# The space for the journal and the tables of the outer file system.
HARDWARE_OVERHEAD_MIB = 256


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, f"{command} failed: {done.stderr}"


def create_image(path, mib):
    path.unlink(missing_ok=True)
    with open(path, "wb") as image:
        image.truncate(mib * MIB)
    run(
        "mkfs.ext4",
        "-q",
        "-F",
        "-m",
        "0",
        "-b",
        "4096",
        "-N",
        "20000",
        "-J",
        "size=16",
        "-E",
        "lazy_journal_init",
        path,
    )


class Disk:
    """An empty disk of `mib` MiB, mounted at `point`. One that `ignores_flushes` lies about them, which the test must
    notice."""

    def __init__(self, mib, ignores_flushes=False):
        self.mib = mib
        self.folder = temp_dir("disk")
        self.hardware = self.folder / "hardware"
        self.point = self.folder / "mnt"
        self.hardware.mkdir()
        self.point.mkdir()
        self.options = "loop,discard,nobarrier" if ignores_flushes else "loop,discard"
        add_cleanup(self.discard)
        self._create()

    def _create(self):
        create_image(self.folder / "image", self.mib + HARDWARE_OVERHEAD_MIB)
        self._mount_hardware()
        create_image(self.hardware / "image", self.mib)
        run("mount", "-o", self.options, self.hardware / "image", self.point)

    def _mount_hardware(self):
        # The page cache of the real machine is the medium, which no fault touches. So it needs no flush.
        run("mount", "-o", "loop,discard,nobarrier", self.folder / "image", self.hardware)

    @contextlib.contextmanager
    def filled(self, left):
        """Leaves only `left` bytes free. Afterwards the space stays free, even if the power fails at once."""
        ballast = fill(self.point, left)
        yield
        ballast.unlink()
        run("sync", self.point)

    def cut_power(self):
        """Loses all writes that were not flushed. No process may run on the disk, because its errors would be unlike a
        power cut."""
        shut_down(self.hardware, flushes_journal=False)
        shut_down(self.point, flushes_journal=False)

    def pull(self):
        """Makes every operation of a running node fail, as a pulled cable does."""
        shut_down(self.point, flushes_journal=False)
        shut_down(self.hardware, flushes_journal=False)

    def reconnect(self):
        """Mounts the disk again after `cut_power` or `pull`. Both file systems replay their journals."""
        self._unmount()
        self._mount_hardware()
        run("mount", "-o", self.options, self.hardware / "image", self.point)

    def swap(self):
        """Mounts a new, empty disk in place of this one."""
        self._unmount()
        self._create()

    def _unmount(self):
        # The hardware is busy until the node has noticed that its drive is missing, and has closed it.
        run("umount", "--lazy", self.point)
        until(
            lambda: subprocess.run(["umount", self.hardware], capture_output=True).returncode == 0,
            120,
            f"{self.point} to be closed",
        )

    def discard(self):
        for point in (self.hardware, self.point):
            if point.is_mount():
                subprocess.run(["fsfreeze", "--unfreeze", point], capture_output=True)
        for point in (self.point, self.hardware):
            subprocess.run(["umount", "--lazy", point], capture_output=True)

    def used_bytes(self):
        stat = os.statvfs(self.point)
        return (stat.f_blocks - stat.f_bfree) * stat.f_frsize
