#!/usr/bin/env python3
"""What the README says about several nodes, pasted into a shell: three of them, an object for all, and one that is killed.

    tests/cluster/readme.py

Needs root, for a network of its own, and the aws CLI.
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

from support.cluster import enter_network  # noqa: E402
from support.server import binary, clean_env, temp_dir  # noqa: E402

ROOT = pathlib.Path(__file__).resolve().parents[2]


def blocks(heading):
    """The commands below a heading of the README, block by block."""
    text = (ROOT / "README.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    parts = [[line[4:] for line in part.splitlines()] for part in text.split("\n\n") if part.startswith("    ")]
    return ["\n".join(part) + "\n" for part in parts]


def members(folder, env):
    shown = subprocess.run(["hamster", "status", "--json", "--data-dir", folder / "n1"], env=env, capture_output=True, text=True)
    return json.loads(shown.stdout)["members"] if shown.returncode == 0 else []


def main():
    enter_network()
    folder = temp_dir("readme")
    (folder / "bin").mkdir()
    (folder / "bin" / "hamster").symlink_to(pathlib.Path(binary()).resolve())
    env = clean_env(PATH=f"{folder / 'bin'}:{os.environ['PATH']}", HOME=str(folder))
    start, use, *_ = blocks("Several nodes")
    settings = dict(cwd=folder, env=env, text=True, start_new_session=True)
    shell = subprocess.Popen(["bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **settings)
    try:
        shell.stdin.write(start)
        shell.stdin.flush()
        began = time.monotonic()
        while len([member for member in members(folder, env) if member["state"] == "active"]) < 3:
            assert time.monotonic() - began < 60, "the nodes have not found each other"
            time.sleep(0.2)
        shell.stdin.write(use + "kill $(jobs -p) 2>/dev/null\nwait\n")
        output, _ = shell.communicate(timeout=120)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    wanted = pathlib.Path("/etc/os-release").read_text().strip()
    assert output.count(wanted) == 1, output
    shutil.rmtree(folder)
    print("readme: passed")


if __name__ == "__main__":
    main()
