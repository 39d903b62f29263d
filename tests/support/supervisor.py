"""Runs a command so that none of the processes that it starts outlives it."""

import contextlib
import ctypes
import os
import pathlib
import signal
import subprocess

# See linux/prctl.h.
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# After an interrupt, the tests have this long to thaw and unmount their file systems.
GRACE_SECONDS = 30


def prctl(option, value):
    if ctypes.CDLL(None, use_errno=True).prctl(option, ctypes.c_ulong(value)):
        raise OSError(ctypes.get_errno(), f"cannot set option {option} of prctl")


def children():
    found = []
    for stat in pathlib.Path("/proc").glob("[0-9]*/stat"):
        # The process may have ended, or be hidden from this user.
        with contextlib.suppress(OSError):
            parent = int(stat.read_bytes().rsplit(b")", 1)[1].split()[1])
            if parent == os.getpid():
                found.append(int(stat.parent.name))
    return found


def kill_descendants():
    """A subreaper inherits the children of each process that it kills."""
    while pids := children():
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        os.wait()


def supervise(command):
    """Returns the exit code of the command. After SIGINT, SIGTERM or SIGHUP, interrupts it and exits with 130."""
    interrupts = []

    def send(number):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)

    def interrupt(number, _frame):
        # A second interrupt would abort the cleanup.
        if not interrupts:
            interrupts.append(number)
            signal.alarm(GRACE_SECONDS)
            send(signal.SIGINT)

    def prepare_child():
        # A shell makes its background jobs ignore SIGINT.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTS)
        prctl(PR_SET_PDEATHSIG, signal.SIGINT)

    prctl(PR_SET_CHILD_SUBREAPER, 1)
    signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTS)
    process = subprocess.Popen(command, start_new_session=True, preexec_fn=prepare_child)
    signal.signal(signal.SIGALRM, lambda *_: send(signal.SIGKILL))
    for number in INTERRUPTS:
        # nohup ignores SIGHUP.
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTS)
    while process.returncode is None:
        pid, status = os.wait()
        if pid == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
    signal.alarm(0)
    kill_descendants()
    if interrupts:
        raise SystemExit(130)
    return process.returncode
