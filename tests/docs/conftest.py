"""Fixtures of the tests that run the commands of the book in docs/."""

import pathlib
import sys

import pytest


from support.fixtures import cleanup  # noqa: E402, F401
from support.nodes.lab import Lab
from support.skips import pytest_sessionfinish  # noqa: E402, F401


@pytest.fixture
def lab():
    lab = Lab()
    yield lab
    lab.close()
