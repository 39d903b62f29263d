"""The operator's commands that the torture test draws.

Those in DURING_FAULTS run while something is broken. They may then be refused, or wait for the repair. The function
that each returns is called once the fault is mended, and its commands must succeed."""

import random
import subprocess

from support.nodes.lab import until
from support.nodes.server import binary

from .client import Connections, Violation
from .cluster import PLAIN, VAULT

# A command that takes longer is interrupted, as by Ctrl-C.
WATCH_SECONDS = 15
# Success, a refusal, and no response from the node.
ORDERLY_EXIT_CODES = (0, 1, 3)


def attempt(node, *words):
    command = [binary(), *words, "--data-dir", node.data_dir]
    try:
        done = subprocess.run(
            command, env=node.env(), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=WATCH_SECONDS
        )
    except subprocess.TimeoutExpired:
        return
    if done.returncode not in ORDERLY_EXIT_CODES:
        raise Violation(f"`hamster {' '.join(map(str, words))}` ended with {done.returncode}: {done.stderr}")


def insist(node, *words):
    """Repeats a command until it succeeds. Returns its output."""
    said = []

    def succeeds():
        code, text = node.run_command(*words)
        said.append(text)
        return code == 0

    try:
        until(succeeds, node.command_seconds)
    except AssertionError:
        raise Violation(f"`hamster {' '.join(map(str, words))}` keeps failing at {node.name}: {said[-1]}") from None
    return said[-1]


def scrub(cluster, node):
    attempt(node, "scrub")
    return lambda: attempt(node, "scrub", "--cancel")


def back_up(cluster, node):
    path = cluster.folder / "metadata.backup"
    attempt(node, "backup", path)
    return lambda: insist(node, "backup", path)


def rotate_ca(cluster, node):
    attempt(node, "rotate-ca")
    return lambda: insist(node, "rotate-ca")


def verify_replica(cluster, node):
    attempt(node, "replication", "verify", VAULT)
    return lambda: insist(node, "replication", "verify", VAULT)


def scan_for_expiry(cluster, node):
    cluster.apply_lifecycle_rules(node)
    return lambda: None


def change_profile(cluster, node):
    """Re-encodes every object, and back. Both profiles have two parity shards."""
    attempt(node, "profile", "3+2" if len(cluster.nodes) > 3 else "2+2", "--yes")
    attempt(node, "optimize", "--yes", "--no-wait")

    def undo():
        insist(node, "profile", "auto", "--yes")
        insist(node, "optimize", "--yes", "--no-wait")

    return undo


def drain(cluster, node):
    """Drains a drive, or a whole node if enough others remain."""
    owner = random.choice(cluster.nodes)
    place = ["--node", owner.name]
    if len(cluster.nodes) < 6 or random.random() < 0.5:
        place += ["--drive", random.choice(owner.disks).point]
    attempt(node, "drain", *place, "--yes", "--no-wait")

    def undo():
        insist(node, "undrain", *place, "--yes")
        insist(node, "optimize", "--yes", "--no-wait")

    return undo


def revoke_key(cluster, node):
    """Revokes a key that every node has cached. No node may accept it afterwards, not even one that is cut off."""
    key = cluster.spare_key
    insist(node, "key", "disable", key.key_name)
    connections = Connections(key)
    for other in cluster.nodes:
        _, reply = connections.send(other, "GET", f"/{PLAIN}")
        if reply and reply.status == 200:
            raise Violation(f"{other.name} accepts a key that was disabled")

    def undo():
        insist(node, "key", "enable", key.key_name)
        for other in cluster.nodes:
            assert connections.insist([other], "GET", f"/{PLAIN}").status == 200
        connections.close()

    return undo


DURING_FAULTS = [scrub, back_up, rotate_ca, verify_replica, scan_for_expiry, change_profile, drain, revoke_key]


def restart_one_by_one(cluster):
    for node in random.sample(cluster.nodes, len(cluster.nodes)):
        if len(cluster.nodes) > 1:
            insist(node, "can-stop")
        code = node.stop(node.command_seconds)
        if code != 0:
            raise Violation(f"{node.name} exited with {code} after SIGTERM")
        node.start()


def rotate_master_key(cluster):
    new_master_key = cluster.create_master_key()
    cluster.key_flags = ["--master-key-file", cluster.master_key, "--new-master-key-file", new_master_key]
    restart_one_by_one(cluster)
    insist(random.choice(cluster.nodes), "rotate-key")
    cluster.master_key = new_master_key
    cluster.key_flags = ["--master-key-file", new_master_key]
    restart_one_by_one(cluster)
