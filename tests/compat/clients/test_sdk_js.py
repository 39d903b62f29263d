"""The AWS SDK for JavaScript v3, over http and TLS: the program of tests/compat/sdk/js."""

import pytest

from support.clients import sdk
from support.tools import require

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def command():
    require("node", "npm")
    place = sdk.sources("js")
    sdk.build(["npm", "ci", "--no-audit", "--no-fund", "--silent"], place)
    return ["node", place / "main.mjs"]


@pytest.mark.parametrize("scheme", ("http", "https"))
def test_all_steps_of_the_js_sdk_go_well(own_server, tmp_path, command, scheme):
    sdk.run(own_server, tmp_path, scheme, command)
