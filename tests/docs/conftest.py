"""Fixtures of the tests that run the commands of the book in docs/."""

import pathlib
import sys

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from support.fixtures import cleanup  # noqa: E402, F401
from support.lab import Lab  # noqa: E402
from support.skips import pytest_sessionfinish  # noqa: E402, F401


@pytest.fixture
def lab():
    lab = Lab()
    yield lab
    lab.close()
