"""Builds and runs the load generator and the relay of perf/load."""

import atexit
import functools
import json
import os
import subprocess

from .server import ROOT, free_port, target_dir


@functools.cache
def program():
    """Returns HAMSTER_LOAD, or else builds the release binary."""
    if "HAMSTER_LOAD" not in os.environ:
        subprocess.run(["cargo", "build", "--quiet", "--release", "--example", "load"], cwd=ROOT, check=True)
    return os.environ.get("HAMSTER_LOAD") or target_dir() / "release/examples/load"


def load(server, operation, may_fail=False, port=None, **flags):
    """Runs `put`, `get` or `list` at a server. Each keyword is a flag. Returns the report."""
    command = [program(), operation, f"{server.host}:{port or server.s3_port}", *(f"--{name}={value}" for name, value in flags.items())]
    done = subprocess.run(command, env=server.client_env(), capture_output=True, text=True)
    assert done.returncode == 0 or may_fail and done.returncode == 1, done.stdout + done.stderr
    return json.loads(done.stdout)


def relay(host, port, round_trip_ms):
    """Starts a relay to a port, which runs until this process exits. Returns the relay's port."""
    own = free_port()
    command = [program(), "relay", f"{host}:{own}", f"{host}:{port}", f"--delay-us={round(round_trip_ms * 500)}"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    atexit.register(process.kill)
    assert process.stdout.readline(), "the relay has not started"
    return own
