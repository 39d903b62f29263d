"""Fixtures of the tests of packaging/. docs/reference/packages.md says what they run and what they cannot."""

import pathlib
import shutil
import sys

import pytest


from containers import Image, Network
from support.nodes.server import temp_dir
from support.skips import pytest_sessionfinish  # noqa: E402, F401
from support.tools import require


@pytest.fixture
def folder():
    path = temp_dir("packaging")
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="session")
def image():
    require("buildah", "crun", "ip", "nsenter", "unshare", root=True)
    return Image(temp_dir("image"))


@pytest.fixture(scope="session")
def minio_image():
    require("buildah", "crun", "curl", "ip", "nsenter", "unshare", root=True)
    return Image(temp_dir("minio-image"), "minio")


@pytest.fixture
def minio_network(minio_image, folder):
    with Network(minio_image, folder) as network:
        yield network


@pytest.fixture
def network(image, folder):
    with Network(image, folder) as network:
        yield network
