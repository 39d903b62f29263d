"""The tests that cargo runs."""

import json
import subprocess
import sys

import pytest

from support.faults import sandbox
from support.nodes.server import ROOT

pytestmark = pytest.mark.serial
CARGO_TEST = ("cargo", "test", "--no-fail-fast")
TESTS_OF_IO = ("io::", "transport::link", "segment::")


@pytest.mark.quick
def test_the_unit_tests_pass(succeeds):
    # Many tests wait, and each may need hundreds of MB of disk. So the number of CPUs is the wrong default.
    succeeds(*CARGO_TEST, "--", "--quiet", "--test-threads=4")


def libraries(*command):
    """Returns the files of the libraries that a command of cargo uses."""
    output = subprocess.check_output(["cargo", *command, "--message-format=json"], cwd=ROOT, text=True)
    files = [file for line in output.splitlines() for file in json.loads(line).get("filenames", [])]
    return {file for file in files if file.endswith(".rmeta")}


@pytest.mark.quick
def test_the_unit_tests_reuse_the_libraries_of_cargo_run():
    """A dev-dependency that enables a feature of a shared crate would double the time of the first build."""
    of_the_server = libraries("build", "--bin=hamster")
    assert of_the_server
    assert of_the_server - libraries("test", "--no-run") == set()


@pytest.mark.ci
def test_the_unit_tests_of_io_pass_without_io_uring(succeeds):
    succeeds(sys.executable, sandbox.__file__, "io_uring", *CARGO_TEST, "--lib", "--", "--quiet", *TESTS_OF_IO)


@pytest.mark.ci
def test_the_unit_tests_of_io_pass_on_our_own_executor(succeeds):
    succeeds("env", "HAMSTER_TEST_IO=uring", *CARGO_TEST, "--lib", "--", "--quiet", *TESTS_OF_IO)


@pytest.mark.long
def test_the_slow_unit_tests_pass(succeeds):
    succeeds(*CARGO_TEST, "--profile=checked", "--package=hamster-engine", "--lib", "--", "--ignored")


@pytest.mark.parametrize("seconds", [60, pytest.param(600, marks=pytest.mark.long)])
def test_fresh_requests_stay_within_their_cost(succeeds, seconds):
    succeeds(*CARGO_TEST, "--test=cost", COST_SECONDS=str(seconds))


@pytest.mark.parametrize("seconds", [10, pytest.param(300, marks=pytest.mark.long)])
def test_the_fuzzers_find_nothing(succeeds, seconds):
    succeeds("tests/fuzz/run", "--seconds", str(seconds))


@pytest.mark.long
def test_nine_tenths_of_the_lines_are_covered(succeeds):
    succeeds("tests/coverage", "--at-least=90")
