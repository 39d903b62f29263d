"""The image's default command, its health check and the seccomp profile."""

import json
import pathlib
import socket

import pytest

from support.nodes.lab import until
from support.nodes.server import ACCESS_KEY, ROOT, SECRET_KEY
from support.programs import run
from support.tools import require

from containers import CLUSTER_SECRET, SECCOMP, check, documented_example, fill

CREDENTIAL = {"HAMSTER_ACCESS_KEY_ID": ACCESS_KEY, "HAMSTER_SECRET_ACCESS_KEY": SECRET_KEY}


@pytest.mark.parametrize("runtime", ["crun", "runc"])
@pytest.mark.parametrize("no_new_privileges", [True, False])
def test_the_image_serves_with_io_uring_and_without_privileges(network, runtime, no_new_privileges):
    require(runtime)
    node = (
        network.container("node", env=CREDENTIAL, runtime=runtime, no_new_privileges=no_new_privileges)
        .start()
        .wait_healthy()
    )
    process = dict(line.split(":\t", 1) for line in pathlib.Path(f"/proc/{node.pid}/status").read_text().splitlines())
    assert (set(process["Uid"].split()), int(process["CapEff"], 16), process["Seccomp"]) == ({"10001"}, 0, "2")
    assert node.status()["io"] == "glommio"
    assert " WARN " not in node.log() and SECRET_KEY not in node.log()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((node.address, 9001), timeout=10)
    objects = fill(node.s3(), "first-bucket")
    assert node.kill("TERM") == 0
    check(node.start().wait_healthy().s3(), "first-bucket", objects)


def test_the_documented_example_publishes_the_console(network):
    env, published, args = documented_example("hamster")
    assert published == ["127.0.0.1:9000:9000", "127.0.0.1:9001:9001"]
    network.container("node", args=args, env={**CREDENTIAL, **env}).start().wait_healthy().check_console(9001)


def test_a_volume_of_another_user_is_reported_with_the_user_and_the_cure(network):
    node = network.container("node", env=CREDENTIAL, user=(1234, 1234))
    assert node.start().wait() == 3
    assert "the user 1234 may not enter /var/lib/hamster, which belongs to the user 10001" in node.log()
    node.run_cure()
    node.start().wait_healthy()


def test_a_profile_without_io_uring_makes_the_node_use_epoll(network, folder):
    profile = json.loads(SECCOMP.read_text())
    profile["syscalls"] = [rule for rule in profile["syscalls"] if "io_uring_setup" not in rule["names"]]
    (folder / "profile.json").write_text(json.dumps(profile))
    node = network.container("node", env=CREDENTIAL, seccomp=folder / "profile.json").start().wait_healthy()
    assert node.status()["io"] == "epoll"
    check(node.s3(), "first-bucket", fill(node.s3(), "first-bucket"))


def test_the_profile_denies_namespaces_but_allows_a_key_command_and_a_backup(network):
    env = {**CREDENTIAL, "HAMSTER_MASTER_KEY_COMMAND": "echo " + "5a" * 32}
    node = network.container("node", env=env).start().wait_healthy()
    assert "Function not implemented" in node.execute("unshare", "--user", "sh", "-c", ":").stderr
    for words in (["encrypt"], ["backup", "/var/lib/hamster/metadata.backup"], ["rotate-ca"]):
        done = node.execute("hamster", *words)
        assert done.returncode == 0, done.stdout + done.stderr
    check(node.s3(), "first-bucket", fill(node.s3(), "first-bucket"))


def test_the_health_check_fails_while_a_running_node_is_not_ready(network):
    env = {
        **CREDENTIAL,
        "HAMSTER_CLUSTER_SECRET": CLUSTER_SECRET,
        "HAMSTER_LISTEN": "0.0.0.0:7946",
        "HAMSTER_PEER": "a:7946,b:7946",
        "HAMSTER_ADMIN": "[::]:9101",
    }
    first, second = (network.container(name, args=["serve"], env=env).start() for name in "ab")
    first.wait_healthy()
    second.wait_healthy()
    # With two voters, neither has a quorum alone.
    until(lambda: [member["role"] != "learner" for member in first.status()["members"]] == [True, True], 60)
    second.kill()
    until(lambda: not first.is_healthy(), 60, "the health check to fail")
    assert first.execute("bash", "-c", ": </dev/tcp/127.0.0.1/9101").returncode == 0


def test_the_build_context_has_the_whole_workspace_and_no_build_output(image, folder):
    require("cargo")
    (folder / "Containerfile").write_text("FROM scratch\nCOPY . /\n")
    run(*image.buildah, "build", "--isolation", "chroot", "--tag", "context", "--file", folder / "Containerfile", ROOT)
    context = pathlib.Path(run(*image.buildah, "mount", run(*image.buildah, "from", "--pull-never", "context")))
    assert (context / "Cargo.lock").exists() and not any((context / name).exists() for name in ("target", ".git"))
    # The binary contains the runbooks, and no other page of the book.
    assert [page.name for page in (context / "docs").rglob("*.md")] == ["alerts.md"]
    # This fails if a member of the workspace, or the source of a benchmark, is missing.
    run("cargo", "metadata", "--no-deps", "--offline", "--format-version", "1", cwd=context)
    run(context / "packaging" / "collect-licences", folder / "licences")


def test_the_container_is_healthy_once_its_file_is_applied(network, folder):
    (folder / "setup").mkdir()
    (folder / "setup" / "hamster.toml").write_text("[buckets.photos]\nversioning = true\n")
    env = {**CREDENTIAL, "HAMSTER_APPLY": "/setup/hamster.toml"}
    node = network.container("node", env=env, files={"/setup": folder / "setup"})
    assert node.start().wait_healthy().s3().get_bucket_versioning(Bucket="photos")["Status"] == "Enabled"
