"""Checks docs/how-to/go-version.md: pastes its blocks into shells, runs the Go version's table of operations with
single-dash flags, and looks up the metrics that it names."""

import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import urllib.request

import pytest

from support.book import DOCS, Page
from support.nodes.lab import MIB, until
from support.nodes.server import binary, clean_env, temp_dir


def active_voters(data_dir, env):
    command = [binary(), "status", "--json", "--data-dir", data_dir]
    shown = subprocess.run(command, env=env, capture_output=True, text=True)
    members = json.loads(shown.stdout)["members"] if shown.returncode == 0 else []
    return sum(member["state"] == "active" and member["role"] != "learner" for member in members)


class Terminals(contextlib.ExitStack):
    """Shells in one directory. Leaving the context kills them."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.env = clean_env(HOME=str(folder), PATH=f"{folder}:{os.environ['PATH']}", HAMSTER_CORES="1")

    def start(self, script):
        with open(self.folder / "log", "a") as log:
            shell = subprocess.Popen(
                ["bash", "-ec", script], cwd=self.folder, env=self.env, stdout=log, stderr=log, start_new_session=True
            )
        self.callback(self.kill, shell)
        return shell

    @staticmethod
    def kill(shell):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()

    def run(self, script, code=0):
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.folder,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == code, f"{script} exited with {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def wait_voters(self, directory, count):
        until(lambda: active_voters(self.folder / directory, self.env) == count, 60, f"{count} voters")

    def wait_member(self, name):
        def members():
            return json.loads(self.run("hamster status -data-dir n1 -json"))["members"]

        until(
            lambda: any(it["name"] == name and it["state"] == "active" and it["reachable"] for it in members()),
            60,
            name,
        )


def check_names():
    text = (DOCS / "how-to/go-version.md").read_text()
    with urllib.request.urlopen("http://127.0.0.1:9100/metrics", timeout=30) as response:
        assert "hamster_requests_total{" in response.read().decode()
    # A unit test keeps that page equal to the exported metrics.
    metrics = (DOCS / "reference/metrics.md").read_text()
    missing = [name for name in re.findall(r"`(hamster_\w+)`", text) if f"`{name}`" not in metrics]
    assert not missing, missing


def operations(terminals, credentials, read, shells):
    def join(number, flags=""):
        ports = f"-listen 127.0.0.1:79{number + 3}6 -s3 127.0.0.1:900{number - 1} -admin 127.0.0.1:910{number - 1}"
        shells[number] = terminals.start(
            f"{credentials}hamster serve -data-dir n{number} -node n{number} {ports} "
            f'-token "$(hamster token -data-dir n1)" {flags}'
        )
        terminals.wait_member(f"n{number}")

    run = terminals.run
    run("hamster can-stop -data-dir n2 -node nobody", 2)
    run("hamster can-stop -data-dir nowhere", 3)
    run("hamster drain -data-dir n2", 2)
    run("hamster init -data-dir n1", 3)
    assert "-yes" in run("hamster drain -data-dir n2 n3", 1)
    run("hamster remove -data-dir n2 n3", 1)
    run("hamster encrypt -data-dir n2", 1)
    run("hamster recover -data-dir n2", 3)
    join(4)
    run("hamster optimize -data-dir n2")
    run("hamster drain -data-dir n2 -reencode n4; hamster undrain -data-dir n2 n4")
    terminals.kill(shells[4])
    until(lambda: not json.loads(run("hamster status -data-dir n1 -json"))["members"][3]["reachable"])
    join(5, "-replaces n4")
    run("hamster rotate-ca -data-dir n2")
    for number in (5, 3):
        run(f"hamster drain -data-dir n2 -reencode n{number}; hamster remove -data-dir n2 n{number}")
        shells[number].wait(60)
        read(9001)
    run("hamster can-stop -data-dir n1 -node n2", 1)
    for number in (1, 2):
        terminals.kill(shells[number])
    run("hamster recover -data-dir n1", 2)
    run("hamster recover -data-dir n1 -force")
    terminals.start(f"{credentials}hamster serve -data-dir n1")
    terminals.wait_voters("n1", 1)
    read(9000)


@pytest.mark.usefixtures("network")
def test_the_commands_of_the_go_version_work():
    folder = temp_dir("go-version")
    (folder / "hamster").symlink_to(pathlib.Path(binary()).resolve())
    (folder / "video.mp4").write_bytes(os.urandom(10 * MIB))
    with Page("how-to/go-version.md") as page:
        serve, use = (block.text for block in page.blocks("One node"))
        nodes = [block.text for block in page.blocks("Three nodes on one machine")]
    credentials, client = ("".join(block.splitlines(True)[:2]) for block in (serve, use))
    with Terminals(folder) as terminals:
        terminals.start(serve)
        terminals.wait_voters("data", 1)
        terminals.run(use)
    with Terminals(folder) as terminals:
        shells = {}
        for number, block in enumerate(nodes, 1):
            shells[number] = terminals.start(credentials + block)
            terminals.wait_member(f"n{number}") if number > 1 else terminals.wait_voters("n1", 1)
        terminals.wait_voters("n1", 3)
        terminals.run(use)
        check_names()

        def read(port):
            return terminals.run(
                f"{client}aws --endpoint-url http://127.0.0.1:{port} s3 cp s3://stash/video.mp4 - | cmp - video.mp4"
            )

        operations(terminals, credentials, read, shells)
