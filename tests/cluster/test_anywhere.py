"""A node starts in a default container: without io_uring, without privileges, on any file system, and configured by its environment."""

import atexit
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

import pytest

from support import sandbox
from support.lab import BUCKET, until
from support.server import binary, temp_dir

EVERYTHING = "io_uring,direct_io,fallocate,pinning"
NOBODY = 65534


def sandboxed(node, denied):
    node.command = lambda command=node.command: [sys.executable, sandbox.__file__, denied, *command()]
    return node


def tmpfs():
    folder = tempfile.mkdtemp(dir="/dev/shm")
    atexit.register(shutil.rmtree, folder, True)
    return pathlib.Path(folder)


def overlayfs():
    if os.geteuid() != 0:
        pytest.skip("mounting a file system needs root")
    layers, point = temp_dir("overlay"), tmpfs()
    for name in ("lower", "upper", "work"):
        (layers / name).mkdir()
    options = f"lowerdir={layers}/lower,upperdir={layers}/upper,workdir={layers}/work"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", point], check=True)
    atexit.register(subprocess.run, ["umount", "-l", point])
    return point


@pytest.mark.parametrize("file_system", [pytest.param(tmpfs, marks=pytest.mark.short), overlayfs])
def test_quickstart_works_in_a_container_from_its_environment(lab, file_system):
    folder = file_system()
    # Another user may not be able to reach the build directory.
    program, user = shutil.copy(binary(), folder), []
    if os.geteuid() == 0:
        os.chown(folder, NOBODY, NOBODY)
        user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    node = lab.node(data_dir=folder / "data")
    node.founded, node.command = True, lambda: [*user, program, "quickstart"]
    node.extra_env = {
        "HAMSTER_DATA_DIR": str(node.data_dir), "HAMSTER_BUCKET": f"{BUCKET},second", "HAMSTER_CORES": "2",
        "HAMSTER_S3": f"{node.host}:{node.s3_port}", "HAMSTER_LISTEN": f"{node.host}:{node.cluster_port}",
        "HAMSTER_ADMIN": f"{node.host}:{node.admin_port}", "HAMSTER_NO_S3": "false", "HAMSTER_TLS_CERT": "",
    }
    sandboxed(node, "io_uring").start()
    assert [bucket["Name"] for bucket in node.s3().list_buckets()["Buckets"]] == [BUCKET, "second"]
    objects = {**node.fill("small", 3, 1000), **node.fill("large", 2, 3 << 20)}
    assert "io_uring is forbidden here" in node.cli("status")
    node.wait_logged("I/O uses epoll")
    assert node.log().count("I/O uses epoll") == 1
    node.kill()
    node.start()
    node.check(objects)


def test_io_can_be_forced_and_flags_override_variables(lab):
    assert "io_uring is forbidden" in sandboxed(lab.node(serve_args=["--io", "uring"]), "io_uring").refusal()
    node = lab.node(serve_args=["--io", "epoll"], extra_env={"HAMSTER_IO": "uring", "HAMSTER_NODE": "node2"})
    node.start()
    assert "--io epoll was given" in node.verb("status")[1]


@pytest.mark.short
def test_a_cluster_runs_without_any_optional_feature_and_warns(lab):
    a = lab.add()
    b, c = (sandboxed(lab.node(cores=2), EVERYTHING) for _ in range(2))
    for node in (b, c):
        node.start()
    lab.settle()
    objects = {**b.fill("small", 5, 1000), **b.fill("large", 3, 3 << 20)}
    for words in ("epoll", "page cache", "not reserved", "not pinned"):
        until(lambda: any(words in warning for warning in b.status()["warnings"]), what=words)
    a.kill()
    c.check({**objects, **c.fill("later", 2, 300_000)})
