"""Fixtures of the tests of packaging/. docs/reference/packages.md says what they run and what they cannot."""

import os
import shutil
import subprocess

import pytest

from support.nodes.server import temp_dir
from support.programs import PACKAGING
from support.tools import require

from containers import Image, Network


@pytest.fixture
def folder():
    path = temp_dir("packaging")
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="module")
def image():
    require("buildah", "crun", "ip", "nsenter", "unshare", root=True)
    return Image(temp_dir("image"))


@pytest.fixture(scope="module")
def minio_image():
    require("buildah", "crun", "curl", "wget", "ip", "nsenter", "unshare", root=True)
    return Image(temp_dir("minio-image"), "minio")


@pytest.fixture
def minio_network(minio_image, folder):
    with Network(minio_image, folder) as network:
        yield network


@pytest.fixture
def network(image, folder):
    with Network(image, folder) as network:
        yield network


@pytest.fixture(scope="session")
def arm64():
    """The path of a cross-compiled binary."""
    require("aarch64-linux-gnu-gcc", "qemu-aarch64")
    return subprocess.check_output(
        [PACKAGING / "build-arm64", "--dev"], text=True, env={**os.environ, "CARGO_PROFILE_DEV_OPT_LEVEL": "1"}
    ).strip()
