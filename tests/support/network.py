"""A `Lab` whose nodes each have a network namespace, so that a test can break the links between them. Needs root, ip, tc and nft."""

import contextlib
import ctypes
import os
import subprocess

from .cluster import Node, create_bridge
from .lab import Lab

CLONE_NEWNET = 0x40000000
RULES = "table ip faults {\nchain input {\ntype filter hook input priority 0\n%s\n}\n}\n"


@contextlib.contextmanager
def own_network():
    """Moves this thread, and the threads and processes that it starts, into a new network namespace with a bridge for the nodes."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            create_bridge()
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())


class NetworkMember(Node):
    """A `Node` whose packets can be filtered."""

    def nft(self, script):
        subprocess.run([*self.inside, "nft", "-f", "-"], input=script, text=True, check=True)

    def throttle(self, rate):
        """Limits the traffic to and from the node to `rate`, such as "1mbit", with a queue of up to a second."""
        queue = ["tbf", "rate", rate, "burst", "16kb", "latency", "1s"]
        self.shape(*queue)
        subprocess.run([*self.inside, "tc", "qdisc", "replace", "dev", "eth0", "root", *queue], check=True)


class NetworkLab(Lab):
    """Use it inside `own_network`. Clients reach every node, whatever is dropped between the nodes."""

    def node(self, **settings):
        first = next(iter(self.running()), None)
        node = NetworkMember(len(self.nodes) + 1, first, **{**self.shape, **settings})
        self.nodes.append(node)
        return node

    def drop(self, node, others, match=""):
        """Drops the packets between `node` and `others` in both directions: all, or those that fit the nftables expression `match`."""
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
