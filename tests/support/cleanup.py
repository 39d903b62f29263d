"""Ends the processes, and removes the mounts and directories, that tests leave behind."""

import atexit
import contextlib

_pending = []


def add_cleanup(function, *arguments):
    """Registers a call for the end of the current `cleanup_scope`, or else for `clean_up`, which runs when the process
    exits."""
    _pending.append((function, arguments))


@atexit.register
def clean_up(keep=0):
    """Makes all registered calls but the oldest `keep`, the newest first. A call that fails does not prevent the
    others."""
    with contextlib.ExitStack() as stack:
        for function, arguments in _pending[keep:]:
            stack.callback(function, *arguments)
        del _pending[keep:]


@contextlib.contextmanager
def cleanup_scope():
    """Ends by making the calls that were registered inside it."""
    earlier = len(_pending)
    try:
        yield
    finally:
        clean_up(keep=earlier)
