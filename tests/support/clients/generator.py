"""Runs the load generator and the relay of perf/load."""

import json
import os
import pathlib
import subprocess

from support.cleanup import add_cleanup
from support.nodes.server import free_port, target_dir


def program():
    """Returns HAMSTER_LOAD, or else the debug build, which `cargo test` makes."""
    return pathlib.Path(os.environ.get("HAMSTER_LOAD") or target_dir() / "debug/examples/load")


def command_for(server, operation, port=None, **flags):
    """Returns the command line of a workload. It needs the environment of `server.client_env()`."""
    options = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
    return [program(), operation, f"{server.host}:{port or server.s3_port}", *options]


def load(server, operation, may_fail=False, port=None, **flags):
    """Runs an operation, such as `put`, at a server. Each keyword is a flag. Returns the report."""
    command = command_for(server, operation, port, **flags)
    done = subprocess.run(command, env=server.client_env(), capture_output=True, text=True)
    assert done.returncode == 0 or may_fail and done.returncode == 1, done.stdout + done.stderr
    return json.loads(done.stdout)


def relay(host, port, round_trip_ms):
    """Starts a relay to a port, which runs until the cleanup kills it. Returns the relay's port."""
    own = free_port()
    command = [program(), "relay", f"{host}:{own}", f"{host}:{port}", f"--delay-us={round(round_trip_ms * 500)}"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    add_cleanup(process.kill)
    assert process.stdout.readline(), "the relay has not started"
    return own
