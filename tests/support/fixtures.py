"""Fixtures that several suites import in their conftest.py."""

import pytest

from support.cleanup import clean_up


@pytest.fixture(scope="session", autouse=True)
def cleanup():
    """Cleans up before the worker exits, because pytest-xdist kills a worker whose exit takes ten seconds."""
    yield
    clean_up()
