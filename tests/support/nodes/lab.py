"""Clusters of real processes on loopback, for the scenarios in tests/cluster. Needs no root.

Unless a test asks for another shape, each node has two cores and two drives, and S3 requests are signed with a
restricted key."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import time

from support.clients.access import caller, policy
from support.faults.disk import rot_extents
from support.nodes.server import Server

BUCKET = "lab"
# The restricted key. It is imported, so its credentials are the same in every cluster.
USER_NAME = "user"
USER_CREDENTIALS = ("TESTUSERAAAAAAAAAAAA", "test-secret-of-the-key-that-only-uses-s3")
KIB, MIB = 1 << 10, 1 << 20
# The width of a terminal that `hamster status` must fit.
COLUMNS = 100
# A node takes this many corrupt shards for a burst.
BURST_SHARDS = 10
UNHEALTHY = ("misplaced", "degraded", "critical", "unavailable", "lost")


def until(condition, seconds=30, what=None):
    """Polls `condition` until it returns a true value, and returns that value. Fails after `seconds`."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out after {seconds} s waiting for {what or condition}"
        time.sleep(0.1)
    return value


def flaws(status):
    """Lists what keeps a status from showing full redundancy with no work left."""
    data = status["data"]
    counts = {**{state: data[state] for state in UNHEALTHY}, **data["pending"]}
    found = [f"{name}: {count['blobs']} blobs" for name, count in counts.items() if count["blobs"]]
    for member in status["members"]:
        drives = member["drives"] if member["reachable"] else []
        found += [
            f"{member['name']}: {drive['path']} is not verified"
            for drive in drives
            if not (drive["verified"] or drive["fault"] or drive["corrupting"])
        ]
    return found


def start_together(nodes):
    """Starts nodes that need each other for a quorum."""
    for node in nodes:
        node.spawn()
    for node in nodes:
        node.wait_ready()


class Member(Server):
    """A node in a `Lab`. `extra_env` is added to its environment at its next start, and each of `drives` is a
    `--drive`."""

    # The time limit of `run_command`.
    command_seconds = 180

    def __init__(self, extra_env=(), cores=2, drives=2, zone=None, machine=None, **settings):
        super().__init__(cores=cores, **settings)
        self.extra_env, self.drives = dict(extra_env), []
        self.zone, self.machine = zone, machine
        for _ in range(drives):
            self.add_drive()

    def add_drive(self):
        """Adds a directory beside the data directory to `drives`, and returns it."""
        self.drives.append(pathlib.Path(tempfile.mkdtemp(prefix="drive-", dir=self.data_dir.parent)))
        return self.drives[-1]

    def labels(self):
        return ["--node", self.name, "--host", self.machine or self.name, *(["--zone", self.zone] if self.zone else [])]

    def drive_flags(self):
        return [flag for path in self.drives for flag in ("--drive", path)]

    def command(self):
        return [*super().command(), *self.drive_flags()]

    def take_cpus(self, number):
        """Gives the node with this number its share of the CPUs. Otherwise all nodes would share the first ones."""
        cpus = sorted(os.sched_getaffinity(0))
        if self.cores < len(cpus):
            own = {cpus[(number * self.cores + core) % len(cpus)] for core in range(self.cores)}
            self.serve_args += ["--cpus", ",".join(map(str, own))]

    def stored(self, pattern):
        """Returns the paths that match a glob pattern on any of the node's drives."""
        return sorted(path for drive in self.drives or [self.data_dir] for path in drive.glob(pattern))

    def contents(self):
        """Returns the size and the time of the last change of each of the node's files."""
        paths = [*self.data_dir.rglob("*"), *self.stored("**/*")]
        return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in paths}

    def delete(self):
        for path in (self.data_dir, *self.drives):
            shutil.rmtree(path, True)

    def erase(self):
        """Deletes the data directory and empties the drives."""
        self.delete()
        for path in self.drives:
            path.mkdir()

    def restart(self):
        assert self.stop() == 0
        self.start()

    def env(self):
        return {**super().env(), **self.extra_env}

    def run_command(self, name, *flags):
        """Runs a CLI subcommand on this node's data directory. Returns (exit code, output)."""
        command = [self.cli_binary, name, "--data-dir", self.data_dir, *flags]
        done = subprocess.run(
            command,
            env=self.env(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=self.command_seconds,
        )
        return done.returncode, done.stdout + done.stderr

    def does(self, name, *flags):
        """Runs a command that must succeed. Returns its output."""
        code, said = self.run_command(name, *flags)
        assert code == 0, f"{name} exited with {code}: {said}"
        return said

    def refuses(self, name, *flags):
        """Runs a command that must be refused. Returns its output."""
        code, said = self.run_command(name, *flags)
        assert code == 1, f"{name} exited with {code}: {said}"
        return said

    def report(self, name, *flags):
        return json.loads(self.cli(name, "--json", "--data-dir", self.data_dir, *flags))

    def screen(self):
        """Returns the text of `hamster status`, which must fit a terminal."""
        text = self.cli("status", "--data-dir", self.data_dir)
        assert max(map(len, text.splitlines())) <= COLUMNS, text
        return text

    def shows(self, condition, seconds=60):
        """Waits until `condition` holds for this node's status, and returns that status. Checks the text meanwhile."""
        deadline = time.monotonic() + seconds
        while True:
            status, text = self.status(), self.screen()
            if condition(status):
                return status
            assert time.monotonic() < deadline, f"timed out after {seconds} s at {self.name}: {flaws(status)}\n{text}"
            time.sleep(0.25)

    def blobs(self, *states):
        """Counts the cluster's blobs in these states."""
        data = self.status()["data"]
        return sum(data[state]["blobs"] for state in states)

    def drive(self, path, owner=None):
        """Returns the entry for the newest drive at `path` of `owner`, or of this node, in this node's status."""
        return [drive for drive in self.member(owner or self)["drives"] if drive["path"] == str(path)][-1]

    def shards(self, owner):
        """Counts the shards on the drives of `owner`, by this node's status."""
        return sum(drive["shards"] for drive in self.member(owner)["drives"])

    def job(self, name):
        """Returns the entry for a job in this node's status. It is the sum over the nodes that are up."""
        return next(job for job in self.status()["jobs"] if job["name"] == name)

    def wait_down(self, other):
        until(lambda: not self.member(other)["reachable"], what=f"{other.name} to be down")

    def member(self, other):
        """Returns the entry for `other` in this node's status."""
        return next(member for member in self.status()["members"] if member["name"] == other.name)

    def checks(self):
        """Returns the messages of this node's health checks by name."""
        return {check["name"]: check["message"] for check in self.status()["health"]["checks"]}

    def readmit(self, through, *flags):
        """Readmits this stopped node with a token of another, and starts it."""
        token = self.cli("token", "--data-dir", through.data_dir).split()[-1]
        self.does("join", "--readmit", "--token", token, "--listen", f"{self.host}:{self.cluster_port}", *flags)
        self.founded, self.joining = True, []
        self.start()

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

    def import_user(self):
        """Gives a new cluster the restricted key: it is a non-admin key, and its policy allows the S3 actions."""
        access_key, secret_key = USER_CREDENTIALS
        with tempfile.TemporaryDirectory() as folder:
            secret_file = pathlib.Path(folder, "secret")
            secret_file.write_text(secret_key)
            policy_file = pathlib.Path(folder, "policy")
            policy_file.write_text(policy({"Effect": "Allow", "Action": "s3:*", "Resource": "*"}))
            self.cli(
                "key",
                "import",
                USER_NAME,
                "--access-key-id",
                access_key,
                "--secret-file",
                secret_file,
                "--policy",
                policy_file,
                "--data-dir",
                self.data_dir,
            )

    def set_up(self):
        """Gives a new cluster the restricted key and BUCKET."""
        self.import_user()
        self.s3(6).create_bucket(Bucket=BUCKET)

    @property
    def user(self):
        """This node with the credentials of the restricted key. The node itself has the root credentials."""
        return caller(self, *USER_CREDENTIALS)

    def s3(self, attempts=1):
        return self.user.boto3(retries={"total_max_attempts": attempts, "mode": "standard"}, read_timeout=40)

    def corrupt_again(self, drive):
        """Corrupts a drive that has just been repaired, scrubs, and waits until the node has counted the damage.

        The scrub itself may find none: the node reads back the repaired shards, and may find and repair the damage
        first."""
        before = self.drive(drive)["counts"]["corrupt_shards"]
        rot_extents(drive)
        code, output = self.run_command("scrub")
        report = re.search(rf"^{self.name}: .* (\d+) damaged, 0 skipped", output, re.MULTILINE)
        assert report, output
        assert code == (1 if int(report[1]) else 0), output
        until(
            lambda: self.drive(drive)["counts"]["corrupt_shards"] >= before + BURST_SHARDS,
            what="the damage to be found",
        )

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
    """The nodes of one test. `shape` has the settings of `Member` that all of them get."""

    bucket = BUCKET

    def __init__(self, **shape):
        self.nodes = []
        self.shape = shape

    def running(self):
        return [node for node in self.nodes if node.alive()]

    def node(self, **settings):
        """Creates a node without starting it. It will join the first running node, or found a cluster if none runs."""
        first = next((node for node in self.nodes if node.alive()), None)
        node = Member(**{"name": f"node{len(self.nodes) + 1}", "first": first, **self.shape, **settings})
        node.take_cpus(len(self.nodes))
        self.nodes.append(node)
        return node

    def add(self, **settings):
        """Starts a new node. The first node also creates the restricted key and BUCKET."""
        node = self.node(**settings)
        node.start()
        if len(self.nodes) == 1:
            node.set_up()
        return node

    def replace(self, lost, **settings):
        """Starts a new node that replaces the stopped node `lost`."""
        node = self.node(**settings)
        until(lambda: node.first.is_ready() and not node.first.member(lost)["reachable"])
        # This write waits for a quorum, and leaves no object.
        node.first.s3(6).delete_bucket_tagging(Bucket=BUCKET)
        node.joining = ["--replaces", lost.name]
        node.start()
        return node

    def cluster(self, count, **settings):
        nodes = [self.add(**settings) for _ in range(count)]
        self.settle()
        return nodes

    def settle(self):
        """Waits until the running nodes reach each other and all voters are chosen."""
        running = self.running()
        seats = 3 if len(running) == 4 else min(len(running), 5)

        def is_settled(node):
            members = [member for member in node.status()["members"] if member["reachable"]]
            return len(members) == len(running) and sum(member["role"] != "learner" for member in members) >= seats

        until(lambda: all(node.is_ready() and is_settled(node) for node in running), 60, "the cluster to settle")

    def leader(self):
        def leads(node):
            # A node that is starting, frozen or exiting does not answer, and `metric` would fail.
            return node.alive() and 'hamster_raft_state{state="leader"} 1' in node.admin("/metrics")[1]

        return until(lambda: next(filter(leads, self.nodes), None), what="a leader")

    def follower(self, *but):
        leader = self.leader()
        return next(node for node in self.running() if node is not leader and node not in but)

    def healed(self, seconds=120):
        """Waits until every running node reports full redundancy and no pending work. Returns the last one's `data`."""
        return [node.shows(lambda status: not flaws(status), seconds) for node in self.running()][-1]["data"]

    def retire(self, node, *flags):
        """Drains and removes a node, by commands at another one. If it runs, it must exit by itself."""
        asked = next(other for other in reversed(self.running()) if other is not node)
        asked.does("drain", "--node", node.name, *flags)
        asked.does("remove", "--node", node.name, *flags)
        node.process.wait(60)
        node.delete()

    @contextlib.contextmanager
    def without(self, *nodes):
        """Kills these nodes, and starts them again afterwards. Yields another node, once it serves."""
        for node in nodes:
            node.kill()
        survivor = self.running()[0]
        for node in nodes:
            survivor.wait_down(node)
        self.leader()
        survivor.wait_ready()
        yield survivor
        start_together(nodes)
        self.settle()

    def close(self):
        for node in self.nodes:
            node.kill()
            print(f"--- log of {node.name}\n{node.log_tail()}")
            if not os.environ.get("HAMSTER_TEST_KEEP"):
                node.delete()


def server_under_test(nodes, **settings):
    """Starts `nodes` nodes and returns the only one, or a follower with the restricted key."""
    if nodes == 1:
        server = Server(**settings)
        server.start()
        return server
    lab = Lab()
    lab.cluster(nodes, **settings)
    return lab.follower().user
