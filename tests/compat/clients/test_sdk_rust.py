"""The AWS SDK for Rust, over http and TLS: the program of tests/compat/sdk/rust."""

import pytest

from support.clients import sdk

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def command():
    place = sdk.sources("rust")
    # A separate target directory: sharing the project's would mix two lock files.
    sdk.build(["cargo", "build", "--locked", "--quiet"], place, CARGO_TARGET_DIR=str(place / "target"))
    return [place / "target" / "debug" / "hamster-sdk-rust"]


@pytest.mark.parametrize("scheme", ("http", "https"))
def test_all_steps_of_the_rust_sdk_go_well(own_server, tmp_path, command, scheme):
    sdk.run(own_server, tmp_path, scheme, command)
