"""Fixtures of the cluster scenarios (test_*.py)."""

import pathlib
import sys

import pytest


from support.cleanup import cleanup_scope
from support.fixtures import cleanup  # noqa: E402, F401
from support.nodes.lab import Lab
from support.skips import pytest_sessionfinish  # noqa: E402, F401


def pytest_configure(config):
    # kafka-python calls deprecated functions of importlib when it is imported.
    config.addinivalue_line("filterwarnings", "ignore:(read|open)_text is deprecated:DeprecationWarning")
    config.addinivalue_line("markers", "short: also runs in the short tier; needs no root and no system package")
    config.addinivalue_line("markers", "shape(cores, drives): the nodes of `lab` differ from two cores and two drives")


@pytest.fixture(autouse=True)
def cleanup_after_test():
    """Frees the disk space of each test. The fixtures of a module are set up before this one, so what they create stays."""
    with cleanup_scope():
        yield


@pytest.fixture
def lab(request):
    shape = request.node.get_closest_marker("shape")
    lab = Lab(**shape.kwargs) if shape else Lab()
    yield lab
    lab.close()
