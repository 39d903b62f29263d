"""The model of a hard drive tells sequential reads from scattered ones."""

import mmap
import os

from support.faults.disk import MIB
from support.faults.hard_drive import HardDrive


def test_the_model_counts_a_seek_for_each_jump_and_none_for_reading_on():
    drive = HardDrive(64)
    path = drive.point / "file"
    with open(path, "wb") as file:
        os.posix_fallocate(file.fileno(), 0, 16 * MIB)
        file.write(os.urandom(16 * MIB))
    drive.forget_cache()

    def read(offsets):
        with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb") as file, drive.counting() as counts:
            for offset in offsets:
                os.preadv(file.fileno(), [mmap.mmap(-1, MIB)], offset)
        assert counts.read_bytes >= 16 * MIB
        return counts

    offsets = range(0, 16 * MIB, MIB)
    assert read(offsets).read_seeks <= 4
    assert read(reversed(offsets)).read_seeks >= 16
