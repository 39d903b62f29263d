"""Commands that root runs on the directories of a service user. Regression: they left files that the service could not
open."""

import os
import pathlib
import shutil
import subprocess
import tempfile

import pytest

from support.nodes.lab import Member
from support.nodes.server import binary

pytestmark = pytest.mark.root
SERVICE = 54321


class ServiceNode(Member):
    """A node whose `serve` runs as the service user, in directories that were made for that user. Other commands run as
    root."""

    def __init__(self, place, name, first=None):
        super().__init__(data_dir=place / name, name=name, first=first)
        self.binary = place / "hamster"
        self.data_dir.mkdir()
        for path in (self.data_dir, *self.drives):
            os.chown(path, SERVICE, SERVICE)

    def command(self):
        return ["setpriv", f"--reuid={SERVICE}", f"--regid={SERVICE}", "--clear-groups", *super().command()]

    def foreign_files(self):
        paths = [path for top in (self.data_dir, *self.drives) if top.exists() for path in (top, *top.rglob("*"))]
        return [path for path in paths if (path.lstat().st_uid, path.lstat().st_gid) != (SERVICE, SERVICE)]

    def run_as_root(self, command, *flags):
        """Runs `serve` or `quickstart` as root with this node's flags. It must end by itself."""
        return subprocess.run(
            [binary(), command, *Member.command(self)[2:], *flags],
            env=self.env(),
            capture_output=True,
            text=True,
            timeout=30,
        )


@pytest.fixture
def place():
    """A directory with the binary that the service user can enter but not write. The checkout may be closed to that
    user."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as path:
        os.chmod(path, 0o755)
        shutil.copy(binary(), pathlib.Path(path) / "hamster")
        yield pathlib.Path(path)


def write_token(member, place):
    """Returns a file with a token that only root can read."""
    file = place / "token"
    file.touch(0o600)
    file.write_text(member.cli("token", "--data-dir", member.data_dir))
    return file


def test_init_join_and_recover_leave_only_files_of_the_service_user(place, lab):
    first = ServiceNode(place, "node1")
    second = ServiceNode(place, "node2")
    lab.nodes += [first, second]
    first.start()
    second.does(
        "join",
        "--token-file",
        write_token(first, place),
        "--listen",
        f"127.0.0.1:{second.cluster_port}",
        *second.labels(),
    )
    second.start()
    lab.settle()
    first.set_up()
    objects, backup = first.fill("k", 3, 300_000), place / "backup"
    first.does("backup", backup)
    for node in lab.nodes:
        node.kill()

    for flags, code in (([], 2), (["--force"], 0)):
        assert first.run_command("recover", *flags)[0] == code and not first.foreign_files()
    first.start()
    second.does("join", "--readmit", "--force", "--token-file", write_token(first, place))
    assert not second.foreign_files()
    second.start()
    second.check(objects)

    # Now only the drives tell whose nodes these are.
    for node in lab.nodes:
        node.kill()
        shutil.rmtree(node.data_dir)
    first.does("recover", "--force", "--from", backup, *first.drive_flags())
    first.start()
    readmit = [
        "--readmit",
        "--token-file",
        write_token(first, place),
        *second.drive_flags(),
        "--listen",
        f"127.0.0.1:{second.cluster_port}",
    ]
    second.data_dir.mkdir()
    assert f"run `chown {SERVICE} {second.data_dir}`" in second.run_command("join", *readmit)[1]
    second.data_dir.rmdir()
    second.does("join", *readmit)
    assert not second.foreign_files()
    second.start()
    second.check(objects)


def test_a_node_of_the_service_user_refuses_to_run_as_root(place, lab):
    node = ServiceNode(place, "node1")
    lab.nodes.append(node)

    def refuses(command, *flags):
        done = node.run_as_root(command, *flags)
        assert done.returncode == 3 and f"belongs to the user {SERVICE}" in done.stderr and not node.foreign_files(), (
            done
        )

    refuses("quickstart")
    node.start()
    node.stop()
    refuses("serve")
    shutil.rmtree(node.data_dir)
    node.extra_env["HAMSTER_CLUSTER_SECRET"] = "s" * 32
    refuses("serve", "--peer", f"127.0.0.1:{node.cluster_port}")
    refuses("quickstart")


def test_init_says_that_a_new_directory_in_that_of_the_service_user_belongs_to_root(place):
    os.chown(place, SERVICE, SERVICE)
    done = subprocess.run(
        [binary(), "init", "--data-dir", place / "data"], capture_output=True, text=True, timeout=30, check=True
    )
    assert f"run `chown -R {SERVICE} {place / 'data'}`" in done.stderr


def test_a_node_that_has_always_run_as_root_starts_in_the_directory_of_another_user(lab):
    node = lab.add()
    os.chown(node.data_dir, SERVICE, SERVICE)
    node.restart()


def test_files_that_root_has_left_are_taken_neither_for_a_bad_disk_nor_for_lost_metadata(place, lab):
    """Regression: `recover` advised to check the disk, and `join --readmit` gave the metadata up without comparing
    it."""
    node = ServiceNode(place, "node1")
    lab.nodes.append(node)
    node.start()
    token = write_token(node, place)
    node.stop()
    files = [path for path in (node.data_dir / "meta").rglob("*") if path.is_file()]
    for path in (node.data_dir / "raft", max(files, key=lambda path: len(path.parts))):
        os.chown(path, 0, 0)
        said = [
            node.run_command("recover")[1],
            node.run_command("join", "--readmit", "--token-file", token)[1],
            node.refusal(),
        ]
        assert all(f"run `chown -R {SERVICE} {node.data_dir}`" in each for each in said), said
        os.chown(path, SERVICE, SERVICE)
    os.chown(node.data_dir / "identity", 0, 0)
    assert f"run `chown -R {SERVICE} {node.data_dir}`" in node.refusal()
    os.chown(node.data_dir / "identity", SERVICE, SERVICE)
    node.start()
