"""A model of a hard drive, which counts what its one head does: ext4 on a disk of `bad_sector`.

A request *seeks* unless it begins where the last one ended, or so little further on that the head just lets the gap
pass. The model serves requests in the order of their arrival and has no cache, so a real drive seeks no more often. It
takes no time unless it is told to: tests assert counts, and compute times from them."""

import contextlib
import dataclasses
import mmap
import os
import struct
import subprocess
import sys
import time

from support.faults import bad_sector
from support.faults.disk import set_rotational
from support.nodes.server import temp_dir

# A drive of 7,200 rpm: the mean seek with half a rotation, and the mean rate between the outer and the inner tracks.
SEEK_SECONDS = 0.012
BYTES_PER_SECOND = 200e6
LONGEST_GAP_BYTES = 256 << 10
# The file that both processes map holds the fields of `Counts`, and then whether requests take their time.
COUNTS = struct.Struct("7q")
IS_TIMED = COUNTS.size


@dataclasses.dataclass
class Counts:
    """What a drive has done, for the file system's own blocks too."""

    reads: int = 0
    read_seeks: int = 0
    read_bytes: int = 0
    writes: int = 0
    write_seeks: int = 0
    write_bytes: int = 0
    gap_bytes: int = 0

    @property
    def seeks(self):
        return self.read_seeks + self.write_seeks

    @property
    def seconds(self):
        """How long the drive would be busy with this."""
        return self.seeks * SEEK_SECONDS + (self.read_bytes + self.write_bytes + self.gap_bytes) / BYTES_PER_SECOND

    def seeks_per_gb(self, useful_bytes):
        return self.seeks * 1e9 / useful_bytes

    def share_of_sequential_rate(self, useful_bytes):
        """The rate at which the drive would move these bytes, as a fraction of its best."""
        return useful_bytes / BYTES_PER_SECOND / self.seconds


class HardDrive(bad_sector.Disk):
    """A file system of `mib` MiB on the model, mounted at `point` until the cleanup."""

    def __init__(self, mib):
        path = temp_dir("head") / "counts"
        path.write_bytes(bytes(COUNTS.size + 1))
        self._shared = map_file(path)
        super().__init__(mib, server=(__name__, path))
        set_rotational(self.point, True)

    @contextlib.contextmanager
    def counting(self):
        """Yields `Counts`, which hold what the drive did within the block once that has ended."""
        subprocess.run(["sync", "--file-system", self.point], check=True)
        before = COUNTS.unpack_from(self._shared)
        counts = Counts()
        yield counts
        for field, first, last in zip(
            dataclasses.fields(Counts), before, COUNTS.unpack_from(self._shared), strict=True
        ):
            setattr(counts, field.name, last - first)

    def take_time(self, is_timed=True):
        """Makes each request take as long as on a real drive."""
        self._shared[IS_TIMED] = is_timed

    def forget_cache(self):
        """Mounts the file system again, so that inodes and directories come from the drive. Nothing may have it
        open."""
        device = subprocess.check_output(
            ["findmnt", "--noheadings", "--output", "SOURCE", self.point], text=True
        ).strip()
        # The loop device goes away with its last user.
        with open(device, "rb") as held:
            subprocess.run(["umount", self.point], check=True)
            os.posix_fadvise(held.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            subprocess.run(["mount", "-o", "noinit_itable", device, self.point], check=True)


class Head:
    """The model itself, in the process that serves the disk."""

    def __init__(self, shared):
        self.shared = shared
        self.position = 0

    def transfer(self, operation, offset, length):
        gap = offset - self.position
        is_seek = not 0 <= gap <= LONGEST_GAP_BYTES
        self.position = offset + length
        if operation == bad_sector.READ:
            step = Counts(reads=1, read_seeks=is_seek, read_bytes=length)
        else:
            step = Counts(writes=1, write_seeks=is_seek, write_bytes=length)
        step.gap_bytes = 0 if is_seek else gap
        totals = zip(COUNTS.unpack_from(self.shared), vars(step).values(), strict=True)
        # `pack_into` would first fill the fields with zeros, which the other process could see.
        self.shared[: COUNTS.size] = COUNTS.pack(*map(sum, totals))
        if self.shared[IS_TIMED]:
            time.sleep(step.seconds)


def map_file(path):
    with open(path, "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


if __name__ == "__main__":
    bad_sector.serve(*sys.argv[2:], on_transfer=Head(map_file(sys.argv[1])).transfer)
