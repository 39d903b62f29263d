"""Skips a test if the machine lacks what it needs."""

import os
import shutil

import pytest


def require(*tools, root=False):
    """Skips the test unless the tools are installed."""
    if root and os.geteuid() != 0:
        pytest.skip("needs root")
    for tool in tools:
        if not shutil.which(tool):
            pytest.skip(f"no {tool}")
