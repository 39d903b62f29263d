"""The second site of the tests of replication."""

import pytest

from support.clients.changes import root, versioned
from support.clients.replication import BOX, add_target, connect
from support.nodes.lab import Lab
from support.services.minio import start_minio


@pytest.fixture
def remote():
    """The lab of the second site."""
    remote = Lab()
    yield remote
    remote.close()


@pytest.fixture
def minio():
    server = start_minio()
    yield server
    server.kill()


@pytest.fixture(params=["hamster", "minio"])
def either(request, lab, remote):
    """Yields the source, and clients of BOX there and at a replica of each kind."""
    node = lab.add()
    if request.param == "hamster":
        yield node, *connect(node, remote.add())
        return
    minio = request.getfixturevalue("minio")
    for s3 in (root(node), minio.boto3()):
        versioned(s3, BOX)
    add_target(node, minio)
    yield node, node.s3(6), minio.boto3()
