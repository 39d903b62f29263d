"""Builds the binary under test, and has the fixtures that all suites share."""

import contextlib
import os
import subprocess

import pytest

from support.cleanup import clean_up, cleanup_scope
from support.faults.disk import enter_mount_namespace
from support.faults.network import NetworkLab, own_network
from support.nodes import builds, variants
from support.nodes.lab import Lab
from support.nodes.server import ROOT
from support.tools import require


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    """Runs before pytest-xdist starts its workers, which inherit the environment."""
    options = session.config.option
    if options.binary:
        os.environ["HAMSTER_BINARY"] = os.path.abspath(options.binary)
    if not options.collectonly:
        try:
            builds.use_build(options.build or ("dev" if options.tier == "quick" else "checked"))
        except subprocess.CalledProcessError:
            pytest.exit("the build has failed", 1)
    if options.tier not in ("quick", "ci"):
        # A process without this privilege cannot mount anything either.
        with contextlib.suppress(PermissionError):
            enter_mount_namespace()


def pytest_generate_tests(metafunc):
    if marker := metafunc.definition.get_closest_marker("variants"):
        variants.parametrize(metafunc, marker.kwargs)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Keeps the tests of a file and a variant together, so that they share their nodes. The checks of the sources come
    first."""

    def order(item):
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        return item.path.parent.name != "sources", item.path, parameters.get("variant", "")

    items.sort(key=order)


def pytest_runtest_setup(item):
    if item.get_closest_marker("root"):
        require(root=True)
    if item.get_closest_marker("browser"):
        require("chromium", "node", "npm", "openssl")


@pytest.fixture(scope="session", autouse=True)
def cleanup_after_session():
    """Cleans up before the worker exits, because pytest-xdist kills a worker whose exit takes ten seconds."""
    yield
    clean_up()


@pytest.fixture(scope="module", autouse=True)
def variant(request):
    """Applies the test's variant. Afterwards, it removes what the fixtures of the module have created."""
    variant = variants.VARIANTS[getattr(request, "param", "default")]
    with pytest.MonkeyPatch.context() as patch, cleanup_scope():
        patch.setenv("HAMSTER_TEST_DENIED", variant.denied)
        if variant.io:
            patch.setenv("HAMSTER_TEST_IO", variant.io)
        if variant.build:
            with request.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled():
                programs = builds.build(variant.build)
            for name, path in programs.items():
                patch.setenv(name, path)
        yield variant


@pytest.fixture(autouse=True)
def cleanup_after_test():
    """Frees the disk space of each test. The fixtures of a module are set up earlier, so what they create stays."""
    with cleanup_scope():
        yield


def shape(request):
    marker = request.node.get_closest_marker("shape")
    return marker.kwargs if marker else {}


@pytest.fixture
def lab(request):
    with contextlib.closing(Lab(**shape(request))) as lab:
        yield lab


@pytest.fixture
def network(request):
    """A lab whose links can be broken."""
    require("ip", "nft", "unshare", root=True)
    with own_network(), contextlib.closing(NetworkLab(**shape(request))) as lab:
        yield lab


@pytest.fixture
def succeeds(capfd):
    """Runs a command in the repository, and shows its output as it comes. Keywords are environment variables."""

    def run(*command, **variables):
        __tracebackhide__ = True
        line = " ".join(map(str, command))
        with capfd.disabled():
            print(f"\n$ {line}", flush=True)
            code = subprocess.run(command, cwd=ROOT, env={**os.environ, **variables}).returncode
        assert code == 0, f"`{line}` has failed; its output is above"

    return run
