"""A directory that the node cannot write is reported with the id of the node's user, and with a command that cures
it."""

import os
import pathlib
import re
import shutil
import subprocess
import tempfile

import pytest

from support.nodes.lab import until
from support.nodes.server import binary
from support.programs import run

pytestmark = pytest.mark.root
# Neither has an entry in /etc/passwd.
USER, EARLIER_USER = 54322, 54323


@pytest.fixture
def volume():
    """An empty directory of root, with a name that a shell would split."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as path:
        os.chmod(path, 0o755)
        shutil.copy(binary(), pathlib.Path(path, "hamster"))
        pathlib.Path(path, "a volume").mkdir(0o755)
        yield pathlib.Path(path, "a volume")


@pytest.fixture
def node(volume, lab):
    """A node that runs as `uid`, with its data directory in the volume. It runs `quickstart`, unless `verb` is
    changed."""
    node = lab.node(drives=0)
    node.data_dir, node.founded, node.uid, node.verb, node.wrapper = volume / "data", True, USER, "quickstart", []
    flags = node.command
    node.command = lambda: [
        *node.wrapper,
        *("setpriv", f"--reuid={node.uid}", f"--regid={USER}", "--clear-groups"),
        *(volume.with_name("hamster"), node.verb, *flags()[2:]),
    ]
    yield node
    node.kill()


def cure(said):
    """Runs the command that a message names."""
    assert f"the user {USER} may not" in said, said
    subprocess.run(re.findall(r"As root, run `(.*?)`", said)[-1], shell=True, check=True)


def mount_read_only(node, path):
    node.wrapper = ["unshare", "--mount", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"', path]


@pytest.mark.parametrize("volume_mode, has_directory", [(0o755, False), (0o755, True), (0o700, False), (0o700, True)])
def test_a_new_volume_of_root(node, volume, volume_mode, has_directory):
    volume.chmod(volume_mode)
    if has_directory:
        node.data_dir.mkdir(0o755)
    cure(node.refusal())
    node.start()
    assert volume.stat().st_uid == 0


@pytest.mark.parametrize("verb", ["quickstart", "serve"])
@pytest.mark.parametrize("group_access", ["g-rwx", "g+rwX"], ids=["docker", "fs-group"])
def test_the_files_of_an_earlier_user(node, volume, verb, group_access):
    volume.chmod(0o777)
    node.uid = EARLIER_USER
    node.start()
    node.boto3().put_object(Bucket="first-bucket", Key="kept", Body=b"kept")
    node.stop()
    run("chmod", "-R", group_access, node.data_dir)

    node.uid, node.verb = USER, verb
    said = node.refusal()
    assert f"belongs to the user {EARLIER_USER}" in said
    cure(said)
    node.start()
    assert node.boto3().get_object(Bucket="first-bucket", Key="kept")["Body"].read() == b"kept"


def test_a_directory_without_write_permission_for_its_owner(node):
    node.data_dir.mkdir(0o500)
    os.chown(node.data_dir, USER, USER)
    cure(node.refusal())
    node.start()


@pytest.mark.parametrize("is_drive", [False, True], ids=["data-directory", "drive"])
def test_a_read_only_mount_is_not_blamed_on_its_owner(node, volume, is_drive):
    volume.chmod(0o777)
    node.drives = [volume / "drive"] * is_drive
    directory = node.drives[0] if is_drive else node.data_dir
    directory.mkdir()
    mount_read_only(node, directory)
    said = node.refusal()
    assert f"the user {USER} must write there, but the file system is read-only" in said and "chown" not in said


@pytest.mark.parametrize("mode", [0o755, 0o700])
def test_a_new_drive_of_root(node, volume, mode):
    volume.chmod(0o777)
    node.drives = [volume / "drive"]
    node.drives[0].mkdir(mode)
    cure(node.refusal())
    node.start()


@pytest.mark.parametrize("part", [".", "core-00"])
def test_a_drive_of_an_earlier_user_is_not_reported_as_a_failing_disk(node, volume, part):
    volume.chmod(0o777)
    node.drives = [volume / f"drive-{number}" for number in range(3)]
    for drive in node.drives:
        drive.mkdir()
        os.chown(drive, USER, USER)
    node.start()
    until((node.drives[0] / "core-00").exists, what="the drive's store")
    node.stop()
    run("chown", "-R", EARLIER_USER, node.drives[0] / part)

    node.start()
    cure(node.log())
    node.restart()
    assert not any(drive["fault"] for drive in node.status()["members"][0]["drives"])
