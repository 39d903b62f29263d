"""Runs a cluster on one machine, each node in its own network namespace, with clients that fail over between nodes.

The namespaces belong to the test's processes, so they disappear when the test ends. Needs root.
"""

import atexit
import os
import random
import signal
import subprocess
import sys
import threading
import time

from .lab import Member, flaws
from .load import Worker
from .server import binary, clean_env
from .session import FAULTS, Session

# HTTP statuses that SDKs retry.
RETRYABLE = (500, 502, 503, 504)
# Deadline for retrying an operation on other nodes.
PATIENCE_SECONDS = 30


def enter_network():
    """Re-executes this script in a new network namespace and creates a bridge for the nodes."""
    if "HAMSTER_TEST_NETWORK" not in os.environ:
        os.environ["HAMSTER_TEST_NETWORK"] = "own"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    create_bridge()


def create_bridge():
    """Creates the bridge that connects the nodes to each other and to this process."""
    for command in ("link set lo up", "link add nodes type bridge", "address add 10.77.0.254/16 dev nodes", "link set nodes up"):
        ip(command)


def ip(command, *inside):
    subprocess.run([*inside, "ip", *command.split()], check=True)


class Node(Member):
    """A node that listens at 10.77.0.NUMBER. The first one founds the cluster."""

    def __init__(self, number, first=None, **settings):
        quiet = dict(stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"], **quiet)
        atexit.register(self.holder.kill)
        self.inside = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net"]
        super().__init__(host=f"10.77.0.{number}", name=f"node{number}", first=first, **settings)
        self.take_cpus(number)
        while not self._has_own_network():
            time.sleep(0.01)
        ip(f"link add {self.name} type veth peer name eth0 netns {self.holder.pid}")
        ip(f"link set {self.name} master nodes up")
        for command in ("link set lo up", f"address add {self.host}/16 dev eth0", "link set eth0 up"):
            ip(command, *self.inside)

    def _has_own_network(self):
        own, ours = (os.readlink(f"/proc/{pid}/ns/net") for pid in (self.holder.pid, "thread-self"))
        return own != ours

    def command(self):
        return [*self.inside, *super().command()]

    def wipe(self):
        """Erases the node. At its next start the node joins as a new member that replaces the old one."""
        self.erase()
        members = self.first.status()["members"]
        self.joining = ["--replaces", next(member["node_id"] for member in members if member["name"] == self.name)]
        self.founded = False

    def move(self):
        """Changes the node's IP address. The node must be stopped; it listens on the new address at its next start."""
        # The kernel closes an io_uring's sockets some time after its process has exited.
        time.sleep(1)
        self.host = f"10.77.1.{self.host.split('.')[-1]}"
        ip("address flush dev eth0", *self.inside)
        ip(f"address add {self.host}/16 dev eth0", *self.inside)

    def shape(self, *queue):
        """Replaces the queueing discipline (tc qdisc) for packets sent to the node."""
        subprocess.run(["tc", "qdisc", "replace", "dev", self.name, "root", *queue], check=True)

    def cut(self):
        """Partitions the node: drops all packets to and from the other nodes and the clients."""
        ip(f"link set {self.name} down")

    def heal(self):
        ip(f"link set {self.name} up")

    def remove(self):
        """Stops the node and deletes its network and data."""
        self.stop()
        ip(f"link delete {self.name}")
        self.holder.kill()
        self.delete()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def is_leader(self):
        return 'hamster_raft_state{state="leader"} 1' in self.admin("/metrics")[1]


class Cluster:
    """A running cluster of `count` nodes, with the restricted key and one bucket."""

    def __init__(self, count, **settings):
        self.settings, self.nodes, self.away = settings, [], set()
        self.bucket = "cluster"
        for _ in range(count):
            self.grow()
        self.nodes[0].import_user()
        Session(self.nodes[0].user).create_bucket(self.bucket)

    def grow(self):
        node = Node(len(self.nodes) + 1, self.nodes[0] if self.nodes else None, **self.settings)
        node.start()
        self.nodes.append(node)
        return node

    def leader(self):
        while True:
            for node in self.nodes:
                if node not in self.away and node.is_leader():
                    return node
            time.sleep(0.1)

    def wait_healed(self, seconds):
        """Waits until every node reports full redundancy and no pending work. Returns the seconds waited."""
        began = time.monotonic()
        while found := [flaw for node in self.nodes for flaw in flaws(node.status())]:
            assert time.monotonic() - began < seconds, f"not healed: {found}"
            time.sleep(0.5)
        return time.monotonic() - began


class ClusterSession:
    """A client that sends each request to a random node, signed with the restricted key, and retries it if it fails."""

    def __init__(self, cluster, timeout=10):
        self.cluster, self.timeout, self.sessions = cluster, timeout, {}
        self.rng = random.Random()
        self.slowest = (0, "")

    def close(self):
        for session in self.sessions.values():
            session.close()

    def _pick(self):
        node = self.rng.choice(self.cluster.nodes)
        if node.endpoint not in self.sessions:
            self.sessions[node.endpoint] = Session(node.user, self.timeout)
        return self.sessions[node.endpoint]

    def __getattr__(self, name):
        """Wraps the `Session` method `name` in SDK-style retries."""

        def call(*args, **more):
            began = time.monotonic()
            while True:
                session = self._pick()
                late = time.monotonic() - began > PATIENCE_SECONDS
                pause = self.rng.uniform(0.05, 0.3)
                try:
                    result = getattr(session, name)(*args, **more)
                except FAULTS:
                    if late:
                        raise
                    pause = 0.01
                else:
                    reply = result[0] if isinstance(result, tuple) else result
                    assert getattr(reply, "status", 200) != 507, f"the disks of other nodes have room: {reply}"
                    if late or getattr(reply, "status", 200) not in RETRYABLE:
                        self.slowest = max(self.slowest, (time.monotonic() - began, name))
                        return result
                time.sleep(pause)

        return call


class ClusterWorker(Worker):
    """A load `Worker` that spreads its requests over all nodes."""

    def __init__(self, number, cluster, seeds, stop, before=None, **settings):
        super().__init__(number, cluster.nodes[0], cluster.bucket, seeds, stop, before=before, **settings)
        self.session = ClusterSession(cluster)


def run_workers(cluster, workers, seeds):
    """Starts new workers that take over the state of `workers`. Returns them and their stop event."""
    stop = threading.Event()
    workers = [ClusterWorker(worker.number, cluster, seeds, stop, before=worker) for worker in workers]
    for worker in workers:
        worker.start()
    return workers, stop


def version():
    return subprocess.run([binary(), "--version"], env=clean_env(), capture_output=True, text=True, check=True).stdout.strip()
