"""A short torture run. `tests/run torture` makes longer ones."""

import subprocess
import sys

import pytest


@pytest.mark.root
@pytest.mark.timeout(3600)
def test_three_nodes_keep_their_promises_for_five_minutes():
    subprocess.run([sys.executable, "-m", "torture.main", "--minutes=5"], check=True)
