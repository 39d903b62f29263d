"""A node starts in a default container: without io_uring, without privileges, on any file system, and configured by its
environment."""

import itertools
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError

from support.cleanup import add_cleanup
from support.faults import disk, sandbox
from support.nodes.lab import BUCKET, until
from support.nodes.server import binary, temp_dir

EVERYTHING = "io_uring,direct_io,fallocate,pinning"
NOBODY = 65534


def sandboxed(node, denied):
    node.command = lambda command=node.command: [sys.executable, sandbox.__file__, denied, *command()]
    return node


def tmpfs():
    folder = tempfile.mkdtemp(dir="/dev/shm")
    add_cleanup(shutil.rmtree, folder, True)
    return pathlib.Path(folder)


def as_ordinary_user(lab, user, *limits, **settings):
    """Returns a node that runs as `user` under the options of prlimit(1). The kernel counts locked memory by user, so
    each test takes a user of its own."""
    folder = tmpfs()
    os.chown(folder, user, user)
    program = shutil.copy(binary(), folder)
    node = lab.node(data_dir=folder / "data", drives=0, **settings)
    prefix = ["prlimit", *limits, "setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", program]
    subprocess.run([*prefix, "init", "--data-dir", node.data_dir, "--node", node.name], check=True, capture_output=True)
    node.founded = True
    node.command = lambda command=node.command: [*prefix, *command()[1:]]
    return node


def check_serves(node):
    node.set_up()
    node.check({**node.fill("small", 5, 1000), **node.fill("large", 2, 3 << 20)})


def overlayfs():
    if os.geteuid() != 0:
        pytest.skip("mounting a file system needs root")
    layers, point = temp_dir("overlay"), tmpfs()
    for name in ("lower", "upper", "work"):
        (layers / name).mkdir()
    options = f"lowerdir={layers}/lower,upperdir={layers}/upper,workdir={layers}/work"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", point], check=True)
    add_cleanup(subprocess.run, ["umount", "-l", point])
    return point


@pytest.mark.parametrize("file_system", [pytest.param(tmpfs, marks=pytest.mark.ci), overlayfs])
def test_quickstart_works_in_a_container_from_its_environment(lab, file_system):
    folder = file_system()
    # Another user may not be able to reach the build directory.
    program, user = shutil.copy(binary(), folder), []
    if os.geteuid() == 0:
        os.chown(folder, NOBODY, NOBODY)
        user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    node = lab.node(data_dir=folder / "data", drives=0)
    node.founded, node.command = True, lambda: [*user, program, "quickstart"]
    node.extra_env = {
        "HAMSTER_DATA_DIR": str(node.data_dir),
        "HAMSTER_BUCKET": f"{BUCKET},second",
        "HAMSTER_CORES": "2",
        "HAMSTER_S3": f"{node.host}:{node.s3_port}",
        "HAMSTER_LISTEN": f"{node.host}:{node.cluster_port}",
        "HAMSTER_ADMIN": f"{node.host}:{node.admin_port}",
        "HAMSTER_ZONE": "rack",
        "HAMSTER_NO_S3": "false",
        "HAMSTER_TLS_CERT": "",
    }
    sandboxed(node, "io_uring").start()
    node.import_user()
    assert [bucket["Name"] for bucket in node.boto3().list_buckets()["Buckets"]] == [BUCKET, "second"]
    objects = {**node.fill("small", 3, 1000), **node.fill("large", 2, 3 << 20)}
    assert "io_uring is forbidden here" in node.cli("status")
    node.wait_logged("I/O uses epoll")
    assert node.log().count("instead of glommio") == 1
    assert "on epoll with its own executor" in node.cli("status") and node.status()["io"] == "epoll"
    assert node.secret_key not in node.log() and node.status()["members"][0]["zone"] == "rack"
    node.kill()
    node.start()
    node.check(objects)
    node.stop()
    if user:
        os.chown(next((node.data_dir / "raft").glob("*.wal")), 0, 0)
        assert f"chown -R {NOBODY}" in node.refusal()
    node.extra_env["HAMSTER_TOKEN"] = "meant-for-serve"
    done = subprocess.run(node.command(), env=node.env(), capture_output=True, text=True, timeout=30)
    assert done.returncode == 2 and "`hamster serve` to join" in done.stderr


@pytest.mark.root
def test_a_file_system_that_is_too_small_is_refused_with_the_size_needed(lab):
    """On Docker's /dev/shm, a node waited for ever, and blamed a missing quorum."""
    point = tmpfs()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "none", point], check=True)
    add_cleanup(subprocess.run, ["umount", "-l", point])
    node = lab.node(data_dir=point / "data", drives=0)
    assert "needs 40 MiB" in node.refusal()
    subprocess.run(["mount", "-o", "remount,size=128m", point], check=True)
    node.start()
    node.set_up()
    node.check({**node.fill("small", 1, 20), **node.fill("large", 1, 3 << 20)})


def test_a_master_key_without_encryption_is_a_warning(lab):
    key = temp_dir("keys") / "key"
    key.write_bytes(os.urandom(32))
    node = lab.add(serve_args=["--master-key-file", key])
    until(lambda: "encryption is off" in node.run_command("status")[1])
    assert node.run_command("encrypt")[0] == 0
    until(lambda: "encryption is off" not in node.run_command("status")[1])


def test_io_can_be_forced_and_flags_override_variables(lab):
    assert "io_uring is forbidden" in sandboxed(lab.node(serve_args=["--io", "uring"]), "io_uring").refusal()
    node = lab.node(serve_args=["--io", "epoll"], extra_env={"HAMSTER_IO": "uring", "HAMSTER_NODE": "node2"})
    node.start()
    assert "--io epoll was given" in node.run_command("status")[1]


@pytest.mark.ci
def test_glommio_is_the_default_and_can_be_required(lab):
    node = lab.add()
    assert "on glommio" in node.run_command("status")[1] and node.status()["io"] == "glommio"
    assert "instead of glommio" not in node.log()
    objects = {**node.fill("small", 5, 1000), **node.fill("large", 2, 3 << 20)}
    assert node.stop() == 0

    node.serve_args = ["--io", "uring"]
    node.start()
    assert "on io_uring with its own executor" in node.run_command("status")[1]
    node.check(objects)

    assert "io_uring is forbidden" in sandboxed(lab.node(serve_args=["--io", "glommio"]), "io_uring").refusal()


@pytest.mark.ci
def test_a_node_says_once_why_it_cannot_run_on_glommio(lab):
    node = lab.node(open_files=300, cores=10)
    node.start()
    check_serves(node)

    node.wait_logged("instead of glommio")
    [line] = [line for line in node.log().splitlines() if "instead of glommio" in line]
    assert "ulimit -n" in line
    assert node.status()["io"] == "io_uring" and node.status()["health"]["status"] == "OK"


@pytest.mark.root
@pytest.mark.parametrize(
    "user, cores, locked_kib, io",
    [(61001, 32, 8192, "glommio"), (61002, 2, 256, "io_uring"), (61003, 2, 64, "epoll")],
)
def test_an_ordinary_user_gets_the_best_backend_that_the_locked_memory_allows(lab, user, cores, locked_kib, io):
    node = as_ordinary_user(lab, user, f"--memlock={locked_kib << 10}", cores=cores)
    node.start()
    check_serves(node)

    assert node.status()["io"] == io
    if io != "glommio":
        node.wait_logged("instead of glommio")
    lines = [line for line in node.log().splitlines() if "glommio" in line]
    assert ["ulimit -l" in line for line in lines] == [True] * (io != "glommio")

    # The buffers that glommio has registered with its rings are released.
    assert re.search(r"VmPin:\s+0 kB", pathlib.Path(f"/proc/{node.pid}/status").read_text())


@pytest.mark.root
def test_nodes_that_share_the_locked_memory_of_one_user_all_start(lab):
    """Each passes the check of the limit. If the kernel counts rings, the later ones find out only while they set up
    their cores."""
    nodes = [as_ordinary_user(lab, 61004, f"--memlock={1400 << 10}", cores=8) for _ in range(3)]
    for node in nodes:
        node.start()
        check_serves(node)
    assert nodes[0].status()["io"] == "glommio"


@pytest.mark.ci
def test_a_node_falls_back_if_glommio_fails_only_while_the_cores_are_set_up(lab):
    node = sandboxed(lab.node(), "io_uring_register")
    node.start()
    check_serves(node)

    assert node.status()["io"] == "io_uring"
    node.wait_logged("instead of glommio")
    assert "failed to register a probe" in node.log()


@pytest.mark.ci
def test_a_cluster_runs_without_any_optional_feature_and_warns(lab):
    a = lab.add()
    b, c = (sandboxed(lab.node(), EVERYTHING) for _ in range(2))
    for node in (b, c):
        node.start()
    lab.settle()
    objects = {**b.fill("small", 5, 1000), **b.fill("large", 3, 3 << 20)}
    for words in ("epoll", "page cache", "writing zeros", "not pinned"):
        until(lambda: any(words in warning for warning in b.status()["warnings"]), what=words)
    a.kill()
    c.check({**objects, **c.fill("later", 2, 300_000)})


@pytest.mark.root
def test_a_full_disk_recovers_without_fallocate(lab):
    """Ranges that could not be punched counted as holes, so their reuse needed free space. Sparse growth also ate the
    reserve."""
    point = tmpfs()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=900m", "none", point], check=True)
    add_cleanup(subprocess.run, ["umount", "-l", point])
    # The ring's fallocate bypasses seccomp. Each core has its own file, and the last object can keep only one from
    # shrinking.
    node = sandboxed(lab.node(data_dir=point / "data", cores=1, drives=0), "io_uring,fallocate")
    node.start()
    node.set_up()
    s3, body = node.s3(), os.urandom(16 << 20)

    def put(key):
        try:
            return s3.put_object(Bucket=BUCKET, Key=key, Body=body)
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 507

    def delete(keys):
        s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": key} for key in keys]})

    keys = list(itertools.takewhile(put, (f"old{number}" for number in range(99))))
    assert 10 < len(keys) < 99 and shutil.disk_usage(point).free > 240 << 20
    # The last object keeps the end of the file in use.
    delete(keys[:-1])
    # Once all ranges are free, new objects go to the front of the file.
    until(lambda: node.metric("hamster_extent_free_bytes") >= (len(keys) - 1) * len(body))
    until(lambda: put("reused"), 40)
    assert any("returns to the file system" in warning for warning in node.status()["warnings"])
    node.kill()
    node.start()
    until(lambda: put("after a restart"), 40)
    delete(keys[-1:])
    until(lambda: shutil.disk_usage(point).free > 500 << 20, 40, "the end of the file to be cut off")
    objects = {"reused": body, "after a restart": body, **node.fill("new", 2, 3 << 20)}
    node.kill()
    node.start()
    node.check(objects)


@pytest.mark.root
def test_reads_on_epoll_go_on_while_writes_hang(lab):
    """One pool of threads served reads and writes."""
    point = disk.mounted(2048)
    node = lab.add(data_dir=point / "data", drives=0, serve_args=["--io", "epoll"])
    objects, s3 = node.fill("k", 1, 3 << 20), node.s3()
    node.check(objects)
    with ThreadPoolExecutor(21) as pool:
        subprocess.run(["fsfreeze", "--freeze", point], check=True)
        try:
            for number in range(20):
                pool.submit(node.s3().put_object, Bucket=BUCKET, Key=f"hangs{number}", Body=bytes(2 << 20))
            time.sleep(2)
            read = pool.submit(lambda: s3.get_object(Bucket=BUCKET, Key="k0")["Body"].read())
            assert read.result(20) == objects["k0"]
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", point], check=True)


@pytest.mark.root
def test_a_cgroup_quota_limits_the_cores_and_turns_pinning_off(lab):
    cpus = os.sched_getaffinity(0)
    assert len(cpus) > 1
    # A private tmpfs shows the quota of one CPU in the files of both cgroup versions.
    limit = """mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup &&
        v1=cpu$(sed -n 's/^[0-9]*:cpu\\(,cpuacct\\)\\?://p' /proc/self/cgroup) &&
        v2=.$(sed -n 's/^0:://p' /proc/self/cgroup) &&
        mkdir -p $v1 $v2 && echo 100000 | tee $v1/cpu.cfs_quota_us >$v1/cpu.cfs_period_us &&
        echo 100000 100000 >$v2/cpu.max && touch $v2/cgroup.controllers && exec "$@" """
    # A node with fewer cores would get --cpus.
    node = lab.node(cores=len(cpus))
    node.init()
    command = node.command()
    del command[command.index("--cores") : command.index("--cores") + 2]
    node.command = lambda: ["unshare", "--mount", "sh", "-c", limit, "sh", *command]
    node.start()
    assert len(until(lambda: node.status()["cores"])) == 1
    threads = os.listdir(f"/proc/{node.process.pid}/task")
    assert all(os.sched_getaffinity(int(thread)) == cpus for thread in threads)


@pytest.mark.root
def test_the_kernel_does_not_pick_a_port_of_a_starting_node_again(lab):
    """A node released the port that it got for port 0 until it listened there. With few ports, it got the same one
    twice."""
    few_ports = 'ip link set lo up && echo 40000 40003 >/proc/sys/net/ipv4/ip_local_port_range && exec "$@"'
    node = lab.node()
    node.init()
    command = node.command()
    for flag in ("--s3", "--listen", "--admin"):
        command[command.index(flag) + 1] = "127.0.0.1:0"
    node.command = lambda: ["unshare", "--net", "sh", "-c", few_ports, "sh", *command]
    node.spawn()
    until(lambda: node.process.poll() is not None or "ready: s3" in node.log_path.read_text(), 60, "the start")
    assert node.process.poll() is None, node.log_tail()
    assert node.stop() == 0
