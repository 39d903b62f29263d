"""Small loop-mounted file systems that tests can fill or freeze, and damage to stored shards."""

import contextlib
import ctypes
import errno
import fcntl
import os
import pathlib
import signal
import struct
import subprocess
import threading

import pytest

from support.cleanup import add_cleanup
from support.nodes.server import temp_dir
from support.tools import require

MIB = 1 << 20
CLONE_NEWNS = 0x20000
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_LOGFLUSH = 1
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


def quiet(*command):
    return subprocess.run(command, capture_output=True, text=True)


def enter_mount_namespace():
    """Hides the further mounts of this thread and its children from the rest of the machine. They end with the last of
    them.

    A container that starts meanwhile would copy them, and keep a disk mounted that its test has unmounted."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    subprocess.run(["mount", "--make-rslave", "/"], check=True)


def mounted(mib, on=None, kind="ext4"):
    """Mounts a new file system of `mib` MiB and returns its mount point. The cleanup unmounts it.

    Its image lies in the directory `on`, if that is given."""
    require(f"mkfs.{kind}", "mount", root=True)
    folder = temp_dir("loop")
    image, point = (on or folder) / "image", folder / "mnt"
    point.mkdir()
    with open(image, "wb") as out:
        out.truncate(mib * MIB)
    options = ["-F", "-m", "0"] if kind == "ext4" else []
    for command in ([f"mkfs.{kind}", "-q", *options, str(image)], ["mount", "-o", "loop", str(image), str(point)]):
        done = quiet(*command)
        if done.returncode != 0:
            pytest.skip(f"{command[0]} is not possible here: {done.stderr.strip()}")
    add_cleanup(quiet, "umount", "-l", str(point))
    return point


def with_sectors(mib, sector_bytes, block_bytes):
    """Mounts ext4 with this block size on a new disk with this logical sector size, and returns the mount point."""
    require("mkfs.ext4", "mount", "losetup", root=True)
    folder = temp_dir("sectors")
    image, point = folder / "image", folder / "mnt"
    with open(image, "wb") as out:
        out.truncate(mib * MIB)
    attached = quiet("losetup", "--find", "--show", "--sector-size", str(sector_bytes), image)
    if attached.returncode != 0:
        pytest.skip(f"no large blocks: {attached.stderr.strip()}")

    device = attached.stdout.strip()
    try:
        subprocess.run(["mkfs.ext4", "-q", "-F", "-m", "0", "-b", str(block_bytes), device], check=True)
        done = quiet("mount", "--mkdir", device, point)
        if done.returncode != 0:
            pytest.skip(f"no large blocks: {done.stderr.strip()}")
        add_cleanup(quiet, "umount", "-l", str(point))
    finally:
        # This takes effect with the unmount.
        subprocess.run(["losetup", "--detach", device], check=True)
    return point


def partitions(count, mib):
    """Mounts an ext4 file system on each of `count` partitions of a new disk, and returns the mount points."""
    require("mkfs.ext4", "mount", "losetup", "addpart", root=True)
    folder = temp_dir("partitions")
    with open(folder / "image", "wb") as out:
        out.truncate((count * mib + 1) * MIB)
    device = subprocess.check_output(["losetup", "--find", "--show", "--partscan", folder / "image"], text=True).strip()
    points = [folder / str(number) for number in range(1, count + 1)]
    try:
        for index, point in enumerate(points):
            sectors = [str(size * MIB // 512) for size in (1 + index * mib, mib)]
            subprocess.run(["addpart", device, point.name, *sectors], check=True)
            subprocess.run(["mkfs.ext4", "-q", "-m", "0", f"{device}p{point.name}"], check=True)
            subprocess.run(["mount", "--mkdir", f"{device}p{point.name}", point], check=True)
            add_cleanup(quiet, "umount", "-l", str(point))
    finally:
        # This takes effect with the last unmount.
        subprocess.run(["losetup", "--detach", device], check=True)
    return points


def release(point):
    """Unmounts a file system of `mounted` now, and frees its space."""
    quiet("umount", "-l", str(point))
    (point.parent / "image").unlink(missing_ok=True)


def set_rotational(point, is_rotational):
    """Makes the loop device of a file system claim to be a hard drive, or an SSD, until the cleanup."""
    device = os.stat(point).st_dev
    flag = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/queue/rotational")
    add_cleanup(flag.write_text, flag.read_text())
    flag.write_text(str(int(is_rotational)))


def free_bytes(point):
    stat = os.statvfs(point)
    return stat.f_bavail * stat.f_frsize


def fill(point, left):
    """Fills a file system until `left` bytes are free. Returns the ballast file."""
    ballast = point / "ballast"
    with open(ballast, "wb") as file:
        os.posix_fallocate(file.fileno(), 0, max(1, free_bytes(point) - left))
    return ballast


def take_last_bytes(point):
    """Leaves no block free, which `fill` cannot promise. It does not trust statfs, which understates on btrfs."""
    subprocess.run(["sync", "--file-system", point], check=True)
    step_bytes = 64 * MIB
    with open(point / "ballast", "ab") as file:
        while step_bytes >= 4096:
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step_bytes)
            except OSError as error:
                assert error.errno == errno.ENOSPC
                step_bytes //= 2


@contextlib.contextmanager
def frozen(point):
    """Makes all writes to a file system hang."""
    subprocess.run(["fsfreeze", "-f", point], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "-u", point], check=True)


@contextlib.contextmanager
def unopenable(*paths):
    """Makes attempts to open these files wait, each for at most 45 s (fs.lease-break-time). Nothing may have them
    open."""
    with contextlib.ExitStack() as stack:
        for path in paths:
            file = stack.enter_context(open(path, "rb"))
            # The holder of a lease gets a signal for each attempt. This one is ignored.
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield


@contextlib.contextmanager
def immutable(*paths):
    """Makes all writes under these paths fail, also to open files, as ext4 does after errors."""
    subprocess.run(["chattr", "-R", "+i", *paths], check=True)
    try:
        yield
    finally:
        subprocess.run(["chattr", "-R", "-i", *paths], check=True)


@contextlib.contextmanager
def intermittent(fault, pause_seconds, fault_seconds):
    """Enters the context `fault()` again and again, in a thread. The other two functions give the length of each pause
    and fault."""
    stop = threading.Event()

    def repeat():
        while not stop.wait(pause_seconds()):
            with fault():
                stop.wait(fault_seconds())

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def limping(point):
    """Makes each write to a file system wait for up to three seconds, which is too short for a hang."""
    return intermittent(lambda: frozen(point), lambda: 0.3, lambda: 3.2)


def rot_extents(drive):
    """Corrupts every block of the large shards in the first 64 MiB of each of a drive's extent segments."""
    for path in drive.glob("core-*/extent-*.seg"):
        rot(path, range(1000, min(path.stat().st_size, 64 * MIB), 32 << 10))


def rot(path, offsets):
    """Corrupts four bytes of a file at each offset."""
    with open(path, "r+b") as file:
        for offset in offsets:
            file.seek(offset)
            file.write(b"rot!")
        file.flush()
        os.fsync(file.fileno())


def flip_bit(path, offset=None):
    """Flips one bit of a file, by default in its middle."""
    offset = path.stat().st_size // 2 if offset is None else offset
    with open(path, "r+b") as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)


def overwrite(paths):
    """Overwrites files in place with random bytes."""
    noise = os.urandom(MIB)
    for path in paths:
        with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path, "r+b") as file:
            size = os.fstat(file.fileno()).st_size
            for offset in range(0, size, MIB):
                file.write(noise[: size - offset])
            file.flush()
            os.fsync(file.fileno())


def shut_down(point, flushes_journal=True):
    """Makes every operation on an ext4 file system fail until it is mounted again, as a pulled cable does."""
    flags = EXT4_GOING_FLAGS_LOGFLUSH if flushes_journal else EXT4_GOING_FLAGS_NOLOGFLUSH
    descriptor = os.open(point, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", flags))
    finally:
        os.close(descriptor)
