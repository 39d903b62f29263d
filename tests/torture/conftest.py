"""Lets the tests of this directory import their helpers."""

import pathlib
import sys


from support.skips import pytest_sessionfinish  # noqa: E402, F401
