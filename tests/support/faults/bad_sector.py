"""A disk on which one sector cannot be read until it is written: ext4 on a loop device, whose image a FUSE process
serves.

Unlike an injected error, this reaches io_uring and direct I/O, and stays with the file's blocks when it is renamed."""

import ctypes
import errno
import fcntl
import os
import struct
import subprocess
import sys

import pytest

from support.cleanup import add_cleanup
from support.faults.disk import MIB, quiet
from support.nodes.server import ROOT, temp_dir
from support.tools import require

BLOCK_BYTES = 4096
FIBMAP = 1
# The file that tells the FUSE process the offset of the bad sector holds one number.
OFFSET = struct.Struct("q")
NO_SECTOR = OFFSET.pack(-1)
# See linux/fuse.h.
GETATTR, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC, FLUSH, INIT, DESTROY = 3, 14, 15, 16, 17, 18, 20, 25, 26, 38
FORGET, INTERRUPT, BATCH_FORGET = 2, 36, 42
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
HEADER_BYTES, WRITE_HEADER_BYTES = 40, 80


class Disk:
    """A file system of `mib` MiB, mounted at `point` until the cleanup.

    `server` is the module that calls `serve`, followed by any further arguments for it."""

    def __init__(self, mib, server=(__name__,)):
        require("mkfs.ext4", "mount", "losetup", root=True)
        if not os.path.exists("/dev/fuse"):
            pytest.skip("mount is not possible here: there is no /dev/fuse")
        folder = temp_dir("disk")
        image, served, self.sector, self.point = (folder / name for name in ("image", "served", "sector", "mnt"))
        self.point.mkdir()
        self.sector.write_bytes(NO_SECTOR)
        served.touch()
        with open(image, "wb") as file:
            file.truncate(mib * MIB)
        subprocess.run(["mkfs.ext4", "-q", "-F", "-m", "0", "-b", str(BLOCK_BYTES), image], check=True)
        command = [sys.executable, "-m", *server, image, served, self.sector]
        process = subprocess.Popen(command, cwd=ROOT / "tests", stdout=subprocess.PIPE)
        add_cleanup(process.communicate)
        add_cleanup(process.kill)
        assert process.stdout.readline(), "the FUSE process has failed"
        add_cleanup(quiet, "umount", "-l", served)
        device = subprocess.check_output(["losetup", "--find", "--show", "--direct-io=on", served], text=True).strip()
        try:
            subprocess.run(["mount", "-o", "noinit_itable", device, self.point], check=True)
        finally:
            # A device that is mounted goes away with its mount.
            quiet("losetup", "--detach", device)
        add_cleanup(quiet, "umount", "-l", self.point)

    def spoil(self, path, offset):
        """Makes the sector at this offset of a file the bad one."""
        with open(path, "rb") as file:
            os.fsync(file.fileno())
            (block,) = struct.unpack("i", fcntl.ioctl(file, FIBMAP, struct.pack("i", offset // BLOCK_BYTES)))
            self._set(OFFSET.pack(block * BLOCK_BYTES))
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            with pytest.raises(OSError, match="Input/output error"):
                os.pread(file.fileno(), 1, offset)

    def heal(self):
        self._set(NO_SECTOR)

    def _set(self, sector):
        with open(self.sector, "r+b") as file:
            file.write(sector)


def answer(operation, request, image, sector, on_transfer):
    """Returns the error number and the body of the reply to a FUSE request."""
    if operation in (READ, WRITE):
        _, offset, length = struct.unpack_from("QQI", request, HEADER_BYTES)
        on_transfer(operation, offset, length)
        (bad_offset,) = OFFSET.unpack(os.pread(sector, OFFSET.size, 0))
        is_bad = offset <= bad_offset < offset + length
        if operation == READ:
            return (errno.EIO, b"") if is_bad else (0, os.pread(image, length, offset))
        if is_bad:
            os.pwrite(sector, NO_SECTOR, 0)
        return 0, struct.pack("I4x", os.pwrite(image, request[WRITE_HEADER_BYTES:], offset))
    if operation == INIT:
        return 0, struct.pack("IIIIHHIIH34x", 7, 31, 0, BIG_WRITES | MAX_PAGES, 16, 12, MIB, 1, MIB // BLOCK_BYTES)
    if operation == GETATTR:
        size = os.fstat(image).st_size
        return 0, struct.pack("Q8x3Q36x2I12xI4x", 3600, 1, size, size // 512, 0o100600, 1, BLOCK_BYTES)
    if operation == OPEN:
        return 0, struct.pack("8xI4x", DIRECT_IO)
    if operation == STATFS:
        return 0, struct.pack("40x3I28x", BLOCK_BYTES, 255, BLOCK_BYTES)
    return (0 if operation in (RELEASE, FSYNC, FLUSH, DESTROY) else errno.ENOSYS), b""


def serve(image_path, served_path, sector_path, on_transfer=lambda operation, offset, length: None):
    """Mounts the image over the file `served_path`, and serves it until that is unmounted, one request at a time."""
    image, sector, fuse = (os.open(path, os.O_RDWR) for path in (image_path, sector_path, "/dev/fuse"))
    options = f"fd={fuse},rootmode=100000,user_id=0,group_id=0,allow_other"
    if ctypes.CDLL(None, use_errno=True).mount(b"disk", served_path.encode(), b"fuse", 0, options.encode()):
        raise OSError(ctypes.get_errno(), f"cannot mount {served_path}")
    print("mounted", flush=True)
    request = memoryview(bytearray(2 * MIB))
    while True:
        try:
            length = os.readv(fuse, [request])
        except OSError as error:
            if error.errno == errno.ENODEV:
                return
            raise
        operation, unique = struct.unpack_from("4xIQ", request)
        if operation not in (FORGET, INTERRUPT, BATCH_FORGET):
            error, body = answer(operation, request[:length], image, sector, on_transfer)
            os.writev(fuse, [struct.pack("IiQ", 16 + len(body), -error, unique), body])


if __name__ == "__main__":
    serve(*sys.argv[1:])
