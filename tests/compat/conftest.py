"""Fixtures of the S3 compatibility tests: one cluster per file and a new bucket per test.

The cluster has one node in the quick tier, and otherwise three. Each has two cores and two drives. `server` is the last
node, so another one leads. `server` and `raw` have the root credentials; `user` and `s3` have a key that may only use
S3."""

import contextlib
import itertools
import os
import shutil

import pytest
from botocore.exceptions import ClientError

from support.clients.access import new_key
from support.clients.wire import RawClient
from support.nodes import variants
from support.nodes.lab import Member
from support.nodes.server import Server, temp_dir

_numbers = itertools.count(1)


# The files that move object bytes in every way. Only they are repeated with other builds and ways of I/O.
DATA_PATH = {"test_checksums", "test_connections", "test_copy", "test_multipart", "test_objects", "test_reads"}


def pytest_generate_tests(metafunc):
    """Puts each test into its tiers. Those of real clients name their own."""
    path = metafunc.definition.path
    if path.parent.name == "clients":
        return
    is_slow = metafunc.definition.get_closest_marker("slow")
    tiers = {}
    if not is_slow:
        tiers["one_node"] = "quick"
    if is_slow or "servers" in metafunc.fixturenames:
        tiers["default"] = "ci"
    if path.stem in DATA_PATH:
        tiers.update(dict.fromkeys(("four_cores", "encrypted", "sandbox", "own_executor", "release"), "full"))
    variants.parametrize(metafunc, tiers)


@pytest.fixture(scope="module")
def servers(variant):
    """All nodes."""
    nodes, serve_args = [], []
    if variant.encrypts:
        key = temp_dir("keys") / "key"
        key.write_bytes(os.urandom(32))
        serve_args = ["--master-key-file", key]
    for number in range(variant.nodes):
        first = nodes[0] if nodes else None
        nodes.append(Member(name=f"node{number}", first=first, cores=variant.cores, drives=2, serve_args=serve_args))
        nodes[-1].start()
    if variant.encrypts:
        nodes[-1].cli("encrypt", "--data-dir", nodes[-1].data_dir)
    yield nodes
    for node in reversed(nodes):
        assert node.alive(), f"the server died during the tests:\n{node.log_tail()}"
        assert node.stop() == 0, f"SIGTERM must end with 0:\n{node.log_tail()}"


@pytest.fixture(scope="module")
def server(servers):
    return servers[-1]


@pytest.fixture(scope="module")
def user(server):
    """`server` with the credentials of a key that is no administrator, and whose policy allows the S3 actions."""
    return new_key(server, {"Effect": "Allow", "Action": "s3:*", "Resource": "*"})


@pytest.fixture(scope="module")
def s3(user):
    return user.boto3()


@pytest.fixture
def raw(server):
    return RawClient(server)


@pytest.fixture
def bucket(s3):
    name = f"test-bucket-{next(_numbers)}"
    s3.create_bucket(Bucket=name)
    return name


@pytest.fixture
def tmp_path_disk():
    """A directory for large files, on the same disk as the data. Removed right after the test."""
    path = temp_dir("client")
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def own_server():
    """A function that starts servers private to the test. They are stopped when the test ends."""
    started = []

    def start(**settings):
        node = Server(**settings)
        node.start()
        started.append(node)
        return node

    yield start
    for node in started:
        node.kill()


@contextlib.contextmanager
def _refused(status, *codes, message=None):
    with pytest.raises(ClientError) as caught:
        yield caught
    answer = caught.value.response
    got = (answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"]["Code"])
    assert got[0] == status and (not codes or got[1] in codes), (
        f"{got} {answer['Error'].get('Message')!r}, expected {status} {codes}"
    )
    if message:
        assert message.lower() in answer["Error"]["Message"].lower()


@pytest.fixture
def refused():
    """`with refused(404, "NoSuchKey"):` the call inside must be refused with that status and one of the codes."""
    return _refused
