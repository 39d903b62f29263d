"""Ends the processes, and removes the mounts and directories, that tests leave behind."""

import atexit
import contextlib

_pending = contextlib.ExitStack()


def at_exit(function, *arguments):
    """Registers a call for `clean_up`, which runs when the process exits at the latest."""
    _pending.callback(function, *arguments)


@atexit.register
def clean_up():
    """Makes the registered calls, the newest first."""
    _pending.close()
