"""A `Lab` whose nodes each have a network namespace, so that a test can break the links between them.

The namespaces belong to the test's processes, so they disappear when the test ends. Needs root, ip, tc and nft."""

import contextlib
import ctypes
import os
import signal
import subprocess
import time

from support.cleanup import add_cleanup
from support.nodes.lab import Lab, Member

CLONE_NEWNET = 0x40000000
RULES = "table ip faults {\nchain input {\ntype filter hook input priority 0\n%s\n}\n}\n"


@contextlib.contextmanager
def own_network():
    """Moves this thread, and the threads and processes that it starts, into a new network namespace with a bridge for
    the nodes."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            create_bridge()
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())


def create_bridge():
    """Creates the bridge that connects the nodes to each other and to this process."""
    for command in (
        "link set lo up",
        "link add nodes type bridge",
        "address add 10.77.0.254/16 dev nodes",
        "link set nodes up",
    ):
        ip(command)


def ip(command, *inside):
    subprocess.run([*inside, "ip", *command.split()], check=True)


class NetworkMember(Member):
    """A node that listens at 10.77.0.NUMBER, and whose packets can be delayed and dropped."""

    def __init__(self, number, first=None, **settings):
        quiet = dict(stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"], **quiet)
        add_cleanup(self.holder.kill)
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

    def nft(self, script):
        subprocess.run([*self.inside, "nft", "-f", "-"], input=script, text=True, check=True)

    def throttle(self, rate):
        """Limits the traffic to and from the node to `rate`, such as "1mbit", with a queue of up to a second."""
        queue = ["tbf", "rate", rate, "burst", "16kb", "latency", "1s"]
        self.shape(*queue)
        subprocess.run([*self.inside, "tc", "qdisc", "replace", "dev", "eth0", "root", *queue], check=True)

    def unthrottle(self):
        self.shape("pfifo_fast")
        subprocess.run([*self.inside, "tc", "qdisc", "delete", "dev", "eth0", "root"], check=True)


class NetworkLab(Lab):
    """Use it inside `own_network`. Clients reach every node, whatever is dropped between the nodes."""

    def node(self, **settings):
        first = next(iter(self.running()), None)
        node = NetworkMember(len(self.nodes) + 1, first, **{**self.shape, **settings})
        self.nodes.append(node)
        return node

    def drop(self, node, others, match=""):
        """Drops the packets between `node` and `others` in both directions: all, or those that fit the nftables
        expression `match`."""
        addresses = ", ".join(other.host for other in others)
        node.nft(RULES % f"ip saddr {{ {addresses} }} {match} drop")
        for other in others:
            other.nft(RULES % f"ip saddr {node.host} {match} drop")

    def reconnect(self):
        """Undoes every `drop`."""
        for node in self.nodes:
            node.nft("flush ruleset")

    def close(self):
        super().close()
        for node in self.nodes:
            node.holder.kill()
            node.holder.wait()
