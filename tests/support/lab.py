"""Clusters of real processes on loopback, for the scenarios in tests/cluster. Needs no root."""

import json
import os
import shutil
import subprocess
import time

from .server import Server, binary

BUCKET = "lab"


def until(condition, seconds=30, what=None):
    """Polls `condition` until it returns a true value, and returns that value. Fails after `seconds`."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out after {seconds} s waiting for {what or condition}"
        time.sleep(0.1)
    return value


def start_together(nodes):
    """Starts nodes that need each other for a quorum."""
    for node in nodes:
        node.spawn()
    for node in nodes:
        node.wait_ready()


class Member(Server):
    """A node in a `Lab`. `extra_env` is added to its environment at its next start."""

    def __init__(self, extra_env=(), **settings):
        super().__init__(**{"cores": 1, **settings})
        self.extra_env = dict(extra_env)

    def env(self):
        return {**super().env(), **self.extra_env}

    def verb(self, name, *flags):
        """Runs a CLI subcommand on this node's data directory. Returns (exit code, output)."""
        command = [binary(), name, "--data-dir", self.data_dir, *flags]
        done = subprocess.run(command, env=self.env(), capture_output=True, text=True, timeout=120)
        return done.returncode, done.stdout + done.stderr

    def status(self):
        return json.loads(self.cli("status", "--json", "--data-dir", self.data_dir))

    def member(self, other):
        """Returns the entry for `other` in this node's status."""
        return next(member for member in self.status()["members"] if member["name"] == other.name)

    def refusal(self):
        """Starts the node, which must exit with an error. Returns the last line of its log."""
        self.init()
        self.spawn()
        assert self.process.wait(40) in (1, 3)
        return self.log_tail(1)

    def wait_unready(self, reason):
        """Waits until the readiness check fails with `reason` in its text."""
        until(lambda: (reply := self.admin("/health/ready"))[0] == 503 and reason in reply[1], what=reason)

    def wait_logged(self, text):
        until(lambda: text in self.log(), what=f"{text!r} in the log of {self.name}")

    def is_ready(self):
        return self.admin("/health/ready")[0] == 200

    def log(self):
        return self.log_path.read_text(errors="replace")

    def s3(self, attempts=1):
        return self.boto3(retries={"total_max_attempts": attempts, "mode": "standard"}, read_timeout=40)

    def fill(self, prefix, count, size):
        """Writes random objects, with the retries of an SDK. Returns their bytes by key."""
        objects, s3 = {f"{prefix}{n}": os.urandom(size) for n in range(count)}, self.s3(6)
        for key, body in objects.items():
            s3.put_object(Bucket=BUCKET, Key=key, Body=body)
        return objects

    def check(self, objects):
        """Reads back and verifies the objects that `fill` returned."""
        s3 = self.s3(6)
        for key, body in objects.items():
            assert s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() == body, f"{key} at {self.name}"


class Lab:
    """The nodes of one test."""

    def __init__(self):
        self.nodes = []

    def node(self, **settings):
        """Creates a node without starting it. It will join the first running node, or found a cluster if none runs."""
        first = next((node for node in self.nodes if node.alive()), None)
        node = Member(**{"name": f"node{len(self.nodes) + 1}", "first": first, **settings})
        cpus = sorted(os.sched_getaffinity(0))
        if node.cores == 1:
            # Otherwise all nodes would share the first CPU.
            node.serve_args += ["--cpus", str(cpus[len(self.nodes) % len(cpus)])]
        self.nodes.append(node)
        return node

    def add(self, **settings):
        """Starts a new node. The first node also creates BUCKET."""
        node = self.node(**settings)
        node.start()
        if len(self.nodes) == 1:
            node.s3(6).create_bucket(Bucket=BUCKET)
        return node

    def replace(self, lost):
        """Starts a new node that replaces the stopped node `lost`."""
        node = self.node()
        until(lambda: node.first.is_ready() and not node.first.member(lost)["reachable"])
        node.first.fill("quorum", 1, 1)
        node.joining = ["--replaces", lost.name]
        node.start()
        return node

    def cluster(self, count, **settings):
        nodes = [self.add(**settings) for _ in range(count)]
        self.settle()
        return nodes

    def settle(self):
        """Waits until the running nodes reach each other and all voters are chosen."""
        running = [node for node in self.nodes if node.alive()]
        seats = 3 if len(running) == 4 else min(len(running), 5)

        def is_settled(node):
            members = [member for member in node.status()["members"] if member["reachable"]]
            return len(members) == len(running) and sum(member["role"] != "learner" for member in members) >= seats

        until(lambda: all(node.is_ready() and is_settled(node) for node in running), 60, "the cluster to settle")

    def leader(self):
        def leads(node):
            return node.alive() and node.metric("hamster_raft_state", state="leader")

        return until(lambda: next(filter(leads, self.nodes), None), what="a leader")

    def close(self):
        for node in self.nodes:
            node.kill()
            print(f"--- log of {node.name}\n{node.log_tail()}")
            if not os.environ.get("HAMSTER_TEST_KEEP"):
                shutil.rmtree(node.data_dir, True)


def server_under_test(nodes, **settings):
    """Starts `nodes` nodes and returns the only one, or a follower. The nodes are killed when this process exits."""
    if nodes == 1:
        server = Server(**settings)
        server.start()
        return server
    lab = Lab()
    members = lab.cluster(nodes, **settings)
    leader = lab.leader()
    return next(member for member in members if member is not leader)
