"""With encryption at rest, the copies of the metadata on the drives are encrypted too, and still bring a node back."""

import hashlib
import os
import shutil

import pytest

from support.faults import disk
from support.faults.discarded_drives import files_with
from support.faults.mounts import holders, refusal, serve
from support.nodes.lab import until

NAME = "confidential-invoice"


@pytest.fixture
def keys(tmp_path):
    """The files of two master keys."""
    paths = [tmp_path / "first-key", tmp_path / "second-key"]
    for path in paths:
        path.write_text(os.urandom(32).hex())
    return paths


def key_flags(current, following=None):
    return ["--master-key-file", current, *(["--new-master-key-file", following] if following else [])]


def wait_for_renewal(node):
    """Waits until the node has all of its copies, and all of their files are encrypted."""
    holders(node)

    def is_renewed():
        metadata = node.status()["metadata"]
        return metadata.get("master_key") and not metadata.get("outdated_copies")

    until(is_renewed, what="encrypted copies")


def encrypted_server(lab, flags):
    """Starts a single node, and writes objects before and after it encrypts. Returns the node and the objects."""
    node = lab.add(drives=4, serve_args=flags)
    objects = node.fill(f"{NAME}-early", 3, 5000)
    assert files_with(node, NAME.encode())

    node.does("encrypt")
    wait_for_renewal(node)
    return node, objects | node.fill(f"{NAME}-small", 3, 100) | node.fill(f"{NAME}-large", 1, 300_000)


def copies(node):
    """Returns a digest of each file of the copies. The sync marker is left out, because it may catch up at the next
    startup."""
    paths = [path for path in node.stored("metadata/*/*") if path.name != "synced"]
    return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}


@pytest.mark.ci
def test_the_drives_hold_no_name_and_restore_the_node_only_with_its_master_key(lab, keys):
    """Regression: a discarded drive of a cluster that encrypts held the names of all objects."""
    node, objects = encrypted_server(lab, key_flags(keys[0]))
    fingerprint = node.status()["encryption"]["master_key"]
    node.kill()
    assert not files_with(node, NAME.encode())

    shutil.rmtree(node.data_dir)
    before = copies(node)
    for flags in ([], key_flags(keys[1])):
        node.serve_args = flags
        by_recover = node.run_command("recover", "--force", *node.drive_flags(), *flags)[1]
        for said in (refusal(node), by_recover):
            assert f"master key {fingerprint}" in said and "--master-key-file" in said, said
    assert copies(node) == before

    node.serve_args = key_flags(keys[0])
    serve(node)
    node.check(objects)
    assert "with every acknowledged write" in node.log()
    wait_for_renewal(node)
    assert not files_with(node, NAME.encode())


@pytest.mark.ci
def test_a_key_command_that_fails_ends_the_node_with_the_code_for_a_restart(lab, keys):
    """Regression: the exit code was 3, so systemd left the node down after its secret store had returned."""
    node, objects = encrypted_server(lab, ["--master-key-command", f"cat {keys[0]}"])
    node.kill()
    keys[0].rename(keys[1])

    for is_restoring in (False, True):
        if is_restoring:
            shutil.rmtree(node.data_dir)
        node.spawn()
        assert node.process.wait(60) == 1
        assert "the master key command failed" in node.log_tail(1)

    keys[1].rename(keys[0])
    serve(node)
    node.check(objects)


@pytest.mark.ci
def test_a_node_that_runs_without_its_master_key_leaves_the_copies_as_they_are(lab, keys):
    node, objects = encrypted_server(lab, key_flags(keys[0]))
    assert node.stop() == 0
    before = copies(node)

    node.serve_args = key_flags(keys[1])
    node.spawn()
    node.wait_unready("master key")
    node.does("tune", "--backup-interval=7h")
    until(lambda: "which encrypts the copies" in node.run_command("status", "--json")[1], what="the cure")
    assert node.stop() == 0
    assert copies(node) == before

    # The data directory alone needs no key, and the drives alone need the right one.
    assert "This makes" in node.run_command("recover", *node.drive_flags())[1]
    shutil.rmtree(node.data_dir)
    node.serve_args = key_flags(keys[0])
    node.does("recover", "--force", *node.drive_flags(), *node.serve_args)
    serve(node)
    node.check(objects)


@pytest.mark.ci
def test_the_drives_need_only_the_new_master_key_once_its_rotation_has_finished(lab, keys):
    node, objects = encrypted_server(lab, key_flags(*keys))
    node.does("rotate-key")
    node.kill()

    shutil.rmtree(node.data_dir)
    node.serve_args = key_flags(keys[1])
    serve(node)
    node.check(objects)


@pytest.mark.root
def test_a_rotation_fails_while_full_drives_keep_copies_with_the_old_master_key(lab, keys):
    """Regression: the copies stopped, and `rotate-key` said that the old key was no longer needed."""
    points = [disk.mounted(300) for _ in range(2)]
    node = lab.node(drives=0, serve_args=key_flags(*keys))
    node.drives = [point / "drive" for point in points]
    for drive in node.drives:
        drive.mkdir()
    node.start()
    node.set_up()
    node.does("encrypt")
    wait_for_renewal(node)
    objects = node.fill(NAME, 3, 100)

    ballasts = [disk.fill(point, 200_000) for point in points]
    assert "keep that key" in node.refuses("rotate-key")
    node.restart()
    until(lambda: "cannot renew" in node.run_command("status")[1])
    assert node.status()["metadata"]["outdated_copies"] == 2

    for ballast in ballasts:
        ballast.unlink()
    until(lambda: node.run_command("rotate-key")[0] == 0, 120)
    node.kill()

    shutil.rmtree(node.data_dir)
    node.serve_args = key_flags(keys[1])
    serve(node)
    node.check(objects)


def test_a_passphrase_recovers_drives_that_have_lost_their_manifests(lab, tmp_path):
    (tmp_path / "passphrase").write_text("a passphrase that is long enough")
    node, objects = encrypted_server(lab, ["--master-passphrase-file", tmp_path / "passphrase"])
    assert node.stop() == 0

    shutil.rmtree(node.data_dir)
    for path in node.stored("metadata/roster"):
        path.unlink()
    node.does("recover", "--force", *node.drive_flags(), "--master-passphrase-file", tmp_path / "passphrase")
    serve(node)
    node.check(objects)


def test_the_scrub_replaces_a_damaged_encrypted_checkpoint(lab, keys):
    node, objects = encrypted_server(lab, key_flags(keys[0]))
    for path in node.stored("metadata/*/*.checkpoint"):
        with path.open("r+b") as file:
            file.seek(4200)
            file.write(bytes(16))

    node.run_command("scrub")
    until(lambda: node.status()["metadata"]["damaged_copies"] >= 1, what="the damage to be counted")
    node.does("scrub")
    holders(node)

    node.kill()
    shutil.rmtree(node.data_dir)
    serve(node)
    node.check(objects)


def test_every_member_encrypts_its_copies_and_is_readmitted_from_them(lab, keys):
    nodes = lab.cluster(3, serve_args=key_flags(*keys))
    objects = nodes[0].fill(f"{NAME}-early", 3, 5000)
    nodes[0].does("encrypt")
    objects |= nodes[0].fill(f"{NAME}-late", 3, 5000)
    nodes[0].does("rotate-key")
    assert not any(files_with(node, NAME.encode()) for node in nodes)

    lost = nodes[2]
    lost.kill()
    shutil.rmtree(lost.data_dir)
    lost.readmit(nodes[0], *lost.drive_flags(), *key_flags(keys[1]))
    lost.check(objects)
