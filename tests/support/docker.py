"""Builds the images with a real Docker, and runs the compose files there.

Everything gets a name of its own, and is removed by the cleanup. Only the base image and the build cache stay.
"""

import json
import platform
import secrets
import shutil
import time

import pytest

from support.cleanup import add_cleanup
from support.nodes.lab import until
from support.nodes.server import ROOT, binary, free_port, temp_dir
from support.programs import PACKAGING, attempt, run

CONTAINERFILE = PACKAGING / "container" / "Containerfile"
BASE_IMAGE = "debian:bookworm-slim"
BASE_GLIBC = (2, 36)
NEWER_BASE_IMAGE = "debian:trixie-slim"
# A change of the cluster takes a minute or two. This only ends a wait that would never succeed.
SECONDS = 600


def require_docker():
    """Skips the test unless Docker runs on this machine. skips.txt does not list these reasons, so CI fails."""
    if not shutil.which("docker") or attempt("docker", "info").returncode != 0:
        pytest.skip("no Docker: `docker info` fails; see tests/README.md")
    if not run("docker", "context", "inspect", "--format", "{{.Endpoints.docker.Host}}").startswith("unix://"):
        pytest.skip("no Docker on this machine: the tests leave a remote one alone")
    for plugin in ("buildx", "compose"):
        if attempt("docker", plugin, "version").returncode != 0:
            pytest.skip(f"no Docker with the plugin {plugin}")


def poll(condition, what, seconds=SECONDS):
    """Like `until`, for a condition that starts a program and so is too costly to check ten times a second."""
    return until(lambda: condition() or time.sleep(1), seconds, what)


def unique_name():
    return f"hamster-test-{secrets.token_hex(4)}"


def base_image():
    """Returns the Containerfile's base, or a newer Debian if a binary from this machine may need a newer C library."""
    glibc = tuple(map(int, platform.libc_ver()[1].split(".")))
    return BASE_IMAGE if glibc <= BASE_GLIBC else NEWER_BASE_IMAGE


def ready_stages():
    """Returns the flags of `docker build` that put the binary under test and this machine's mc in place of the
    stages that compile. The tests with Buildah check the licences."""
    folder = temp_dir("stages")
    (folder / "build" / "third-party-licences").mkdir(parents=True)
    run("strip", "-o", folder / "build" / "hamster", binary())
    (folder / "mc" / "doc").mkdir(parents=True)
    shutil.copy(shutil.which("mc") or "/bin/false", folder / "mc" / "mc")

    contexts = {"build": folder / "build", "mc": folder / "mc"}
    if base_image() != BASE_IMAGE:
        contexts[BASE_IMAGE] = f"docker-image://{base_image()}"
    return [f"--build-context={stage}={source}" for stage, source in contexts.items()]


def build_image(*flags):
    """Returns the name of a new image, with its tag."""
    name = f"{unique_name()}:local"
    run("docker", "build", *ready_stages(), "--file", CONTAINERFILE, "--tag", name, *flags, ROOT)
    add_cleanup(run, "docker", "image", "rm", name)
    return name


def remove_container(name):
    """Prints the end of the log, which pytest shows if the test has failed."""
    log = attempt("docker", "logs", "--tail=60", name)
    print(f"--- {name}\n{log.stdout}{log.stderr}")
    run("docker", "rm", "--force", "--volumes", name)


class Compose:
    """A compose file with a ready image, a project name of its own, and free ports in place of the published ones."""

    def __init__(self, file, image, variables):
        self.project = unique_name()
        self.variables = variables
        self.command = ["docker", "compose", "--project-name", self.project, "--file", file]
        self.services = json.loads(self.run("config", "--format", "json"))["services"]
        self.ports = {}

        # Only YAML has the tag that replaces a list instead of extending it.
        lines = ["services:"]
        for name, service in self.services.items():
            self.ports[name] = {port["target"]: free_port() for port in service["ports"]}
            ports = [{**port, "published": str(self.ports[name][port["target"]])} for port in service["ports"]]
            lines += [f"  {name}:", f"    image: {image}", f"    ports: !override {json.dumps(ports)}"]
        override = temp_dir("compose") / "override.yaml"
        override.write_text("\n".join(lines))
        self.command += ["--file", override]
        add_cleanup(self._remove)

    def _remove(self):
        print(self.attempt("logs", "--no-color", "--tail=60").stdout)
        self.run("down", "--volumes", "--timeout=0")

    def run(self, *words, **variables):
        return run(*self.command, *words, env={**self.variables, **variables})

    def attempt(self, *words):
        return attempt(*self.command, *words, env=self.variables)

    def up(self, *services, **variables):
        """Starts the services, or all of them, and waits until Docker calls them healthy."""
        self.run("up", "--detach", "--no-build", "--wait", f"--wait-timeout={SECONDS}", *services, **variables)

    def hamster(self, service, *words):
        return self.attempt("exec", "--no-TTY", service, "hamster", *words)

    def endpoint(self, service):
        return f"http://127.0.0.1:{self.ports[service][9000]}"
