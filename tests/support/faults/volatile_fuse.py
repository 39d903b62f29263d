"""A process that mounts the file systems of volatile.py with FUSE, one at each argument. power.py controls it.

Each line of its standard input is a call of a method of `Machine`, as a JSON list, and is answered with a line of JSON.
It handles one request at a time, so a cut hits all disks at the same instant. The layouts are those of linux/fuse.h."""

import contextlib
import ctypes
import errno
import itertools
import json
import os
import random
import re
import select
import signal
import stat
import struct
import sys
import weakref

from support.faults.volatile import PAGE_BYTES, Directory, File, FileSystem

MIB = 1 << 20
# Every disk claims this size, of which nine tenths are free. A small disk gets small segments, which fill up often.
DISK_BYTES = 256 * MIB
ROOT_NUMBER = 1
OPERATIONS = {
    1: "lookup", 3: "getattr", 4: "setattr", 8: "mknod", 9: "mkdir", 10: "unlink", 11: "rmdir", 12: "rename",
    13: "link", 14: "open", 15: "read", 16: "write", 17: "statfs", 18: "release", 20: "fsync", 26: "init",
    27: "opendir", 28: "readdir", 29: "releasedir", 30: "fsyncdir", 35: "create", 43: "fallocate", 51: "tmpfile",
}  # fmt: skip
# FORGET, INTERRUPT and BATCH_FORGET.
UNANSWERED = (2, 36, 42)
REQUEST_HEADER = struct.Struct("4xIQQ16x")
ATOMIC_O_TRUNC, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1 << 3, 1 << 5, 1 << 15, 1 << 22
SETS_MODE, SETS_SIZE, SETS_MODIFIED = 1 << 0, 1 << 3, 1 << 5
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
DIRECT_IO = 1


class Mount:
    """One mounted file system. Each of `OPERATIONS` is a method that takes the inode and the body of the request.

    The kernel is told to cache nothing, so that it shows the state after a cut without being mounted again."""

    def __init__(self, path, machine):
        self.files, self.machine = FileSystem(os.path.basename(path)), machine
        self.inodes = weakref.WeakValueDictionary({ROOT_NUMBER: self.files.root})
        # An open file, which may have no name, or the entries of an open directory, by handle.
        self.opened, self.handles = {}, itertools.count(1)

        self.device = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        options = f"fd={self.device},rootmode=40000,user_id=0,group_id=0,allow_other"
        if ctypes.CDLL(None, use_errno=True).mount(b"volatile", path.encode(), b"fuse", 0, options.encode()):
            raise OSError(ctypes.get_errno(), f"cannot mount {path}")

    def serve(self, buffer):
        """Answers one request."""
        try:
            length = os.readv(self.device, [buffer])
        except BlockingIOError:
            return  # Its process was killed meanwhile.
        code, unique, number = REQUEST_HEADER.unpack_from(buffer)
        if code in UNANSWERED:
            return

        try:
            error, reply = 0, self.answer(OPERATIONS.get(code), number, buffer[REQUEST_HEADER.size : length]) or b""
        except OSError as refusal:
            error, reply = refusal.errno, b""
        with contextlib.suppress(FileNotFoundError):
            os.writev(self.device, [struct.pack("IiQ", 16 + len(reply), -error, unique), reply])

    def answer(self, operation, number, body):
        if operation is None:
            raise failure(errno.ENOSYS)
        if operation in ("init", "statfs", "release", "releasedir"):
            return getattr(self, operation)(None, body)
        if not self.machine.has_power:
            raise failure(errno.EIO)
        if number not in self.inodes:
            raise failure(errno.ENOENT)
        return getattr(self, operation)(self.inodes[number], body)

    def init(self, _, body):
        # Without ASYNC_DIO, a node's direct reads through io_uring go wrong at the end of a file.
        flags = ATOMIC_O_TRUNC | BIG_WRITES | ASYNC_DIO | MAX_PAGES
        return struct.pack("IIIIHHIIH34x", 7, 31, 0, flags, 16, 12, MIB, 1, MIB // PAGE_BYTES)

    def statfs(self, _, body):
        blocks = DISK_BYTES // PAGE_BYTES
        return struct.pack("3Q16x3I28x", blocks, blocks * 9 // 10, blocks * 9 // 10, PAGE_BYTES, 255, PAGE_BYTES)

    def lookup(self, directory, body):
        return self.entry(child(directory, names(body)[0]))

    def getattr(self, inode, body):
        return bytes(16) + attributes(inode)

    def setattr(self, inode, body):
        valid, size, seconds, nanoseconds, mode = struct.unpack_from("I12xQ16xQ12xI4xI", body)
        if valid & SETS_SIZE:
            inode.resize(size)
        if valid & SETS_MODE:
            inode.mode = stat.S_IFMT(inode.mode) | stat.S_IMODE(mode)
        if valid & SETS_MODIFIED:
            inode.modified_ns = seconds * 10**9 + nanoseconds
        return self.getattr(inode, body)

    def mknod(self, directory, body):
        (mode,) = struct.unpack_from("I", body)
        return self.add("create", directory, names(body[16:])[0], File(mode))

    def mkdir(self, directory, body):
        (mode,) = struct.unpack_from("I", body)
        return self.add("mkdir", directory, names(body[8:])[0], Directory(mode))

    def create(self, directory, body):
        file = File(*struct.unpack_from("4xI", body))
        return self.add("create", directory, names(body[16:])[0], file) + self.handle(file, DIRECT_IO)

    def tmpfile(self, directory, body):
        file = File(*struct.unpack_from("4xI", body))
        file.parent = directory
        return self.entry(file) + self.handle(file, DIRECT_IO)

    def link(self, directory, body):
        (number,) = struct.unpack_from("Q", body)
        return self.add("link", directory, names(body[8:])[0], self.inodes[number])

    def unlink(self, directory, body):
        name = names(body)[0]
        require_no_entries(child(directory, name))
        self.files.change((directory, name, None))
        self.machine.observe("unlink", directory, name)

    rmdir = unlink

    def rename(self, directory, body):
        target = self.inodes[struct.unpack_from("Q", body)[0]]
        old_name, new_name = names(body[8:])
        require_no_entries(target.entries.get(new_name))
        self.files.change((directory, old_name, None), (target, new_name, child(directory, old_name)))
        self.machine.observe("rename", target, new_name)

    def open(self, file, body):
        if struct.unpack_from("I", body)[0] & os.O_TRUNC:
            file.resize(0)
        return self.handle(file, DIRECT_IO)

    def read(self, file, body):
        return file.read(*struct.unpack_from("8xQI", body))

    def write(self, file, body):
        offset, length = struct.unpack_from("8xQI", body)
        file.write(offset, body[40:])
        self.machine.observe("write", file)
        return struct.pack("I4x", length)

    def fallocate(self, file, body):
        offset, length, mode = struct.unpack_from("8xQQI", body)
        if mode & (PUNCH_HOLE | ZERO_RANGE):
            file.zero(offset, offset + length)
        if not mode & KEEP_SIZE:
            file.resize(max(file.size, offset + length))
        self.machine.observe("fallocate", file)

    def fsync(self, file, body):
        if not self.machine.ignores_syncs:
            file.sync()
        self.machine.observe("sync", file)

    def fsyncdir(self, directory, body):
        if not self.machine.ignores_syncs:
            self.files.sync_directory(directory)
        self.machine.observe("sync", directory)

    def opendir(self, directory, body):
        return self.handle(list(directory.entries.items()), 0)

    def readdir(self, directory, body):
        handle, offset, length = struct.unpack_from("QQI", body)
        reply = b""
        for position, (name, inode) in enumerate(self.opened[handle][offset:], offset + 1):
            encoded = os.fsencode(name)
            record = struct.pack("QQII", inode.number, position, len(encoded), inode.mode >> 12) + encoded
            record += bytes(-len(record) % 8)
            if len(reply) + len(record) > length:
                break
            reply += record
        return reply

    def release(self, _, body):
        del self.opened[struct.unpack_from("Q", body)[0]]

    releasedir = release

    def add(self, operation, directory, name, inode):
        self.files.change((directory, name, inode))
        self.machine.observe(operation, directory, name)
        return self.entry(inode)

    def entry(self, inode):
        self.inodes[inode.number] = inode
        return struct.pack("Q32x", inode.number) + attributes(inode)

    def handle(self, opened, flags):
        handle = next(self.handles)
        self.opened[handle] = opened
        return struct.pack("QI4x", handle, flags)


class Machine:
    """The power supply of all disks."""

    def __init__(self, paths):
        self.mounts = [Mount(path, self) for path in paths]
        self.has_power, self.ignores_syncs = True, False
        self.pids, self.pattern, self.skipped_count = [], None, 0
        self.cause = None

    def ignore_syncs(self):
        self.ignores_syncs = True

    def aim(self, pids, pattern, skipped_count):
        self.pids, self.pattern, self.skipped_count = pids, re.compile(pattern), skipped_count

    def observe(self, operation, inode, name=None):
        """Cuts the power if this operation, which has just been carried out, is the one that was aimed at."""
        if self.pattern is None:
            return
        description = f"{operation} {inode.path()}" + (f"/{name}" if name else "")
        if self.pattern.search(description):
            self.skipped_count -= 1
            if self.skipped_count < 0:
                self.cut(self.pids, description)

    def cut(self, pids, cause):
        if self.has_power:
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            self.has_power, self.pattern, self.cause = False, None, cause

    def cause_of_cut(self):
        return self.cause

    def restore(self, kept_shares):
        rng = random.Random()
        lost_count = sum(mount.files.lose_power(rng, rng.choice(kept_shares)) for mount in self.mounts)
        self.has_power, self.cause = True, None
        return lost_count


def failure(number):
    return OSError(number, os.strerror(number))


def names(body):
    return os.fsdecode(bytes(body)).split("\0")[:-1]


def child(directory, name):
    if name not in directory.entries:
        raise failure(errno.ENOENT)
    return directory.entries[name]


def require_no_entries(inode):
    if isinstance(inode, Directory) and inode.entries:
        raise failure(errno.ENOTEMPTY)


def attributes(inode):
    seconds, nanoseconds = divmod(inode.modified_ns, 10**9)
    sizes = struct.pack("3Q", inode.number, inode.size, -(-inode.size // 512))
    return sizes + struct.pack("8xQ12xI4x2I12xI4x", seconds, nanoseconds, inode.mode, 1, PAGE_BYTES)


def main():
    machine = Machine(sys.argv[1:])
    mounts = {mount.device: mount for mount in machine.mounts}
    buffer = memoryview(bytearray(2 * MIB))
    print(json.dumps("mounted"), flush=True)

    while True:
        for ready in select.select([sys.stdin, *mounts], [], [])[0]:
            if ready in mounts:
                mounts[ready].serve(buffer)
            elif line := sys.stdin.readline():
                method, *arguments = json.loads(line)
                print(json.dumps(getattr(machine, method)(*arguments)), flush=True)
            else:
                return


if __name__ == "__main__":
    main()
