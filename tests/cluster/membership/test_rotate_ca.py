"""The rotation of the cluster's certificate authority."""

import os
import random
import shutil
import subprocess
import time

import pytest

from support.clients.traffic import DataSet, Load
from support.nodes.lab import start_together, until
from support.nodes.server import binary, temp_dir


def trusted(node):
    return node.status()["ca"]["trusted"]


def rotate(lab, at):
    """Rotates the CA, and checks that all nodes trust only the new one, without a restart."""
    before, pids = trusted(at), [node.pid for node in lab.running()]
    at.does("rotate-ca")
    check_rotated(lab, before)
    assert pids == [node.pid for node in lab.running()]


def check_rotated(lab, before):
    [new] = {tuple(trusted(node)) for node in lab.running()}
    assert len(new) == 1 and new[0] != before[0]
    assert len({(node.data_dir / "identity/ca.key").read_bytes() for node in lab.running()}) == 1


@pytest.mark.ci
def test_a_rotation_locks_out_the_old_certificates_and_tokens(lab):
    first, second = lab.cluster(2)
    old = first.data_dir.with_name("old")
    # The running node may rename a temporary file during the copy.
    shutil.copytree(first.data_dir / "identity", old / "identity", ignore=shutil.ignore_patterns("*.new"))
    shutil.copy(first.data_dir / "addresses", old)
    late = lab.node()
    late.init()

    def with_old_identity():
        return subprocess.run([binary(), "status", "--data-dir", old], capture_output=True).returncode

    assert with_old_identity() == 0
    rotate(lab, lab.follower())
    assert with_old_identity() == 3 and "rotate-ca" in late.refusal()
    second.restart()
    lab.add(first=second).fill("k", 1, 1000)


def test_data_survives_the_rotation_of_the_master_key_and_of_the_ca(lab):
    old, new = (temp_dir("keys") / "key" for _ in range(2))
    for path in (old, new):
        path.write_bytes(os.urandom(32))
    keys = ["--master-key-file", old, "--new-master-key-file", new]
    nodes, kept = lab.cluster(4, serve_args=keys), DataSet(lab.nodes[0])
    kept.add(nodes[0], "plain")
    nodes[1].does("encrypt")
    kept.add(nodes[1], "encrypted")
    lab.follower().does("rotate-key")
    for node in nodes:
        node.stop()
        node.serve_args[:4] = ["--master-key-file", new]
    start_together(nodes)
    kept.check(nodes[2])

    lab.retire(nodes[0])
    lab.nodes.remove(nodes[0])
    until(lambda: "ca_exposed" in nodes[1].checks())
    with Load(lab).running():
        rotate(lab, lab.follower())
    assert "ca_exposed" not in nodes[1].checks()

    before, down = trusted(nodes[1]), lab.leader()
    with lab.without(down) as asked:
        assert f"waiting for {down.name} (down" in asked.refuses("rotate-ca")
        assert down.name in asked.checks()["ca_rotation"]
        kept.check(asked)
    until(lambda: not asked.status()["ca"]["rotation"])
    check_rotated(lab, before)

    for node in lab.nodes:
        node.stop()
        (node.data_dir / "identity/ca.key").unlink()
    start_together(lab.nodes)
    assert "rotate-ca" in nodes[1].run_command("token")[1]
    rotate(lab, nodes[1])
    kept.finish(lab.add(name="new", serve_args=["--master-key-file", new]))


def test_a_node_that_is_removed_during_a_rotation_does_not_have_the_final_key(lab):
    nodes = lab.cluster(5)
    nodes[3].kill()
    nodes[0].does("rotate-ca", "--no-wait")
    next_key = until(lambda: (path := nodes[4].data_dir / "identity/next-ca.key").exists() and path.read_bytes())
    for node in nodes[4], nodes[3]:
        node.kill()
        nodes[1].does("remove", "--node", node.name, "--yes")
    until(lambda: not (ca := nodes[0].status()["ca"])["rotation"] and not ca["is_exposed"])
    check_rotated(lab, [None])
    assert (nodes[0].data_dir / "identity/ca.key").read_bytes() != next_key


def test_a_rotation_converges_when_nodes_crash_and_join_at_any_step(lab):
    nodes = lab.cluster(3)
    objects = nodes[0].fill("k", 3, 200_000)
    for number in range(4):
        before = trusted(nodes[0])
        nodes[0].does("rotate-ca", "--no-wait")
        while nodes[0].status()["ca"]["rotation"]:
            time.sleep(random.uniform(0, 1.5))
            victims = random.sample(nodes, random.choice([1, 3]))
            for node in victims:
                node.kill()
            start_together(victims)
            nodes[0].wait_ready()
        lab.settle()
        check_rotated(lab, before)
    nodes[0].does("rotate-ca", "--no-wait")
    until(lambda: len(trusted(nodes[0])) == 2)
    joiner = lab.node()
    try:
        joiner.start()
    except RuntimeError as error:
        # The issuer has switched to the new CA since it made the token.
        assert "rotate-ca" in str(error)
        joiner = lab.add()
    until(lambda: not any(node.status()["ca"]["rotation"] for node in lab.running()))
    check_rotated(lab, before)
    joiner.check(objects)
