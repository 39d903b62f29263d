#!/usr/bin/env python3
"""Pastes the README's cluster example into a shell: starts three nodes, kills one, reads an object and cleans up.

    tests/cluster/readme.py

Needs the aws CLI, and root for a network namespace.
"""

import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from support.network import enter_network  # noqa: E402
from support.server import binary, clean_env, temp_dir  # noqa: E402

ROOT = pathlib.Path(__file__).resolve().parents[2]


def blocks(heading, document="README.md"):
    """Returns the command blocks of a section."""
    text = (ROOT / document).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    parts = [[line[4:] for line in part.splitlines()] for part in text.split("\n\n") if part.startswith("    ")]
    return ["\n".join(part) + "\n" for part in parts]


def active_voters(data_dir, env):
    command = [binary(), "status", "--json", "--data-dir", data_dir]
    shown = subprocess.run(command, env=env, capture_output=True, text=True)
    members = json.loads(shown.stdout)["members"] if shown.returncode == 0 else []
    return sum(member["state"] == "active" and member["role"] != "learner" for member in members)


def main():
    enter_network()
    folder = temp_dir("readme")
    release, demo = folder / "target" / "release", folder / "target" / "demo"
    release.mkdir(parents=True)
    (release / "hamster").symlink_to(pathlib.Path(binary()).resolve())
    env = clean_env(HOME=str(folder))
    start, use, clean_up = blocks("A three-node cluster")
    settings = dict(cwd=folder, env=env, text=True, start_new_session=True)
    shell = subprocess.Popen(["bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **settings)
    try:
        shell.stdin.write(start)
        shell.stdin.flush()
        began = time.monotonic()
        while active_voters(demo / "n1", env) < 3:
            assert time.monotonic() - began < 60, "the cluster did not reach three active voters"
            time.sleep(0.2)
        shell.stdin.write(use + clean_up)
        output, _ = shell.communicate(timeout=120)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    wanted = pathlib.Path("/etc/os-release").read_text().strip()
    assert output.count(wanted) == 1, output
    assert not demo.exists(), f"the example did not delete its data: {output}"
    shutil.rmtree(folder)
    print("readme: passed")


if __name__ == "__main__":
    main()
