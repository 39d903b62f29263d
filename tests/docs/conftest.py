"""Fixtures of the tests that run the commands of the book in docs/."""

import pytest

from support.faults.network import own_network
from support.tools import require

from reader import Desk


@pytest.fixture
def desk():
    require("ip", "curl", root=True)
    with own_network(), Desk() as desk:
        yield desk
