#!/usr/bin/env python3
"""Runs a command under a seccomp filter that denies the named features, as a container or limited file system would.

tests/support/faults/sandbox.py io_uring,direct_io,fallocate,pinning COMMAND...
"""

import ctypes
import errno
import os
import platform
import struct
import sys

# System call numbers of io_uring_setup, fallocate, sched_setaffinity, openat and open (aarch64 has no open).
SYSCALLS = {"x86_64": (425, 285, 203, 257, 2), "aarch64": (425, 47, 122, 56, None)}
# The same on both architectures.
IO_URING_REGISTER = 427
# See linux/filter.h and linux/seccomp.h.
LOAD, JUMP_IF_EQUAL, JUMP_IF_SET, RETURN, ALLOW, FAIL = 0x20, 0x15, 0x45, 0x06, 0x7FFF0000, 0x00050000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2


def fail(number, error):
    return [(LOAD, 0, 0, 0), (JUMP_IF_EQUAL, 0, 1, number), (RETURN, 0, 0, FAIL | error)]


def fail_direct(number, flags_argument):
    return [
        (LOAD, 0, 0, 0),
        (JUMP_IF_EQUAL, 0, 3, number),
        (LOAD, 0, 0, 16 + 8 * flags_argument),
        (JUMP_IF_SET, 0, 1, os.O_DIRECT),
        (RETURN, 0, 0, FAIL | errno.EINVAL),
    ]


def deny(features):
    """Installs the filter in this process and its future children."""
    io_uring_setup, fallocate, sched_setaffinity, openat, open_ = SYSCALLS[platform.machine()]
    rules = {
        "io_uring": fail(io_uring_setup, errno.EPERM),
        "io_uring_register": fail(IO_URING_REGISTER, errno.EPERM),
        "fallocate": fail(fallocate, errno.EOPNOTSUPP),
        "pinning": fail(sched_setaffinity, errno.EPERM),
        "direct_io": fail_direct(openat, 2) + (fail_direct(open_, 1) if open_ else []),
    }
    steps = [step for feature in features for step in rules[feature]] + [(RETURN, 0, 0, ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    prctl, word = ctypes.CDLL(None, use_errno=True).prctl, ctypes.c_ulong
    if prctl(PR_SET_NO_NEW_PRIVS, word(1), word(0), word(0), word(0)) or prctl(
        PR_SET_SECCOMP, word(SECCOMP_MODE_FILTER), program
    ):
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


if __name__ == "__main__":
    deny(sys.argv[1].split(","))
    os.execvp(sys.argv[2], sys.argv[2:])
