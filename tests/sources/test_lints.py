"""Formatters and linters of the code, its dependencies, the workflows and the alert rules."""

import os
import re
import shutil
import subprocess

import pytest

from support.nodes.server import ROOT, target_dir
from support.tools import crate, prometheus_program, require

pytestmark = pytest.mark.serial
PYTHON_SOURCES = ("tests", "perf", "tests/run", "tests/coverage", "tests/sim/plant")
ACTIONLINT = "github.com/rhysd/actionlint/cmd/actionlint@v1.7.12"


@pytest.fixture
def linted_rust():
    """Each release of Rust adds lints and changes the format a little."""
    version = re.search(r'rust-version = "(.*)"', (ROOT / "Cargo.toml").read_text())[1]
    if not subprocess.check_output(["rustc", "--version"], text=True).startswith(f"rustc {version}."):
        pytest.skip(f"the lints need RUSTUP_TOOLCHAIN={version}")


@pytest.mark.ci
def test_ruff(succeeds):
    succeeds("ruff", "check", "--no-cache", *PYTHON_SOURCES)
    succeeds("ruff", "format", "--no-cache", "--check", *PYTHON_SOURCES)


@pytest.mark.ci
def test_rustfmt(succeeds, linted_rust):
    succeeds("cargo", "fmt", "--all", "--check")
    succeeds("cargo", "fmt", "--manifest-path=tests/fuzz/Cargo.toml", "--check")


@pytest.mark.ci
def test_clippy(succeeds, linted_rust):
    succeeds("cargo", "clippy", "--workspace", "--all-targets", "--", "-Dwarnings")


@pytest.mark.ci
def test_clippy_on_the_simulator(succeeds, linted_rust):
    succeeds("cargo", "clippy", "-p=hamster", "-p=hamster-sim", "--bin=hamster-sim", "--", "-Dwarnings", "--cfg=sim")


@pytest.mark.ci
def test_the_fuzz_targets_compile(succeeds):
    """They are a workspace of their own, which nothing else in this tier builds."""
    command = ["cargo", "check", "--manifest-path=tests/fuzz/Cargo.toml", f"--target-dir={target_dir() / 'fuzz'}"]
    # A check links nothing, so this path only keeps libFuzzer from being compiled.
    succeeds(*command, RUSTFLAGS="--cfg=fuzzing", CUSTOM_LIBFUZZER_PATH="/absent/libfuzzer.a")


def test_rustdoc(succeeds):
    succeeds("cargo", "doc", "--no-deps", "--document-private-items", RUSTDOCFLAGS="-Dwarnings")


def test_the_dependencies_follow_the_policy(succeeds):
    succeeds(crate("cargo-deny"), "--locked", "check", "licenses", "bans", "sources")


def test_the_dependencies_have_no_known_vulnerability(succeeds):
    """Git tells whether the database can be reached, so that no error of cargo-deny is mistaken for a missing
    network."""
    require("git")
    probe = ["timeout", "60", "git", "ls-remote", "https://github.com/RustSec/advisory-db", "HEAD"]
    if subprocess.run(probe, env={**os.environ, "GIT_TERMINAL_PROMPT": "0"}).returncode:
        pytest.skip("no advisory database: RustSec's repository cannot be reached")
    succeeds(crate("cargo-deny"), "--locked", "check", "advisories")


def test_the_workflows(succeeds):
    require("shellcheck")
    program = shutil.which("actionlint")
    if not program:
        # Only Go 1.21 and newer know this variable, and can fetch the toolchain that actionlint asks for.
        if not subprocess.getoutput("go env GOTOOLCHAIN 2>/dev/null"):
            pytest.skip("no actionlint, and no recent Go to build it")
        program = target_dir() / "tools/bin/actionlint"
        succeeds("go", "install", ACTIONLINT, GOBIN=str(program.parent))
    succeeds(program, *ROOT.glob(".github/workflows/*.yml"))


def test_the_script_that_runs_docker_and_kubernetes(succeeds):
    require("shellcheck")
    succeeds("shellcheck", "tests/support/engines")


def test_the_alert_rules(succeeds):
    promtool = prometheus_program("promtool")
    succeeds(promtool, "check", "rules", "packaging/prometheus-alerts.yml")
    succeeds(promtool, "test", "rules", "packaging/prometheus-alerts-test.yml")
