"""Starts, monitors and stops one `hamster serve` process. Processes are killed only by pid, never by name."""

import fcntl
import functools
import http.client
import json
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time

from support.cleanup import add_cleanup
from support.faults import sandbox

ROOT = pathlib.Path(__file__).resolve().parents[3]
ACCESS_KEY = "TESTKEYAAAAAAAAAAAAA"
SECRET_KEY = "test-secret-key-that-is-forty-chars-long"
REGION = "us-east-1"
HOST = "127.0.0.1"
# How long a metric may be absent. Cores publish theirs once a second, so a node that has just started lacks them.
PUBLISH_SECONDS = 10


def target_dir():
    return pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))


def binary():
    """Returns the binary under test: HAMSTER_BINARY, else the debug build."""
    if "HAMSTER_BINARY" in os.environ:
        return pathlib.Path(os.environ["HAMSTER_BINARY"])
    path = target_dir() / "debug" / "hamster"
    if not path.exists():
        raise SystemExit("no hamster binary: run `cargo build`, or name one by HAMSTER_BINARY=")
    return path


def data_root():
    """Returns the test data directory. It must be on a real disk: tmpfs may lack direct I/O, and its syncs are free."""
    root = pathlib.Path(os.environ.get("HAMSTER_TEST_DIR", target_dir() / "test-data"))
    root.mkdir(parents=True, exist_ok=True)
    return root


def temp_dir(name):
    """Creates a directory that the cleanup removes (kept with HAMSTER_TEST_KEEP=1)."""
    path = pathlib.Path(tempfile.mkdtemp(prefix=name + "-", dir=data_root()))
    add_cleanup(_remove, path)
    return path


def _remove(path):
    if not os.environ.get("HAMSTER_TEST_KEEP"):
        shutil.rmtree(path, True)


_given_ports = set()


@functools.cache
def _port_locks():
    """Opens the file in which test processes reserve ports. Closing it would release this process's locks."""
    target_dir().mkdir(exist_ok=True)
    return os.open(target_dir() / "ports.lock", os.O_RDWR | os.O_CREAT, 0o666)


def free_port():
    """Returns a free port below the ephemeral range, so that no outgoing connection of a test can occupy it.

    A lock on the byte at the port's offset reserves it until this process exits. Otherwise another worker could take it
    before its server has started, or while that server is down."""
    locks = _port_locks()
    for _ in range(1000):
        port = random.SystemRandom().randrange(15000, 32000)
        if port in _given_ports:
            continue
        with socket.socket() as probe:
            try:
                fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                probe.bind((HOST, port))
            except OSError:
                continue
        _given_ports.add(port)
        return port
    raise RuntimeError("no free port found on loopback")


def clean_env(**extra):
    """Returns the environment without the variables that configure a client or the server."""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("AWS_", "HAMSTER_", "RCLONE_", "RESTIC_"))}
    env.update(extra)
    return env


class Server:
    """One node on loopback. It founds a cluster, or joins the cluster of the node `first` as `name`. `start` returns
    the seconds that it took to become ready."""

    def __init__(
        self,
        data_dir=None,
        cores=None,
        region=REGION,
        serve_args=(),
        credentials=(ACCESS_KEY, SECRET_KEY),
        open_files=None,
        host=HOST,
        name=None,
        first=None,
    ):
        self.data_dir = pathlib.Path(data_dir) if data_dir else temp_dir("node") / "data"
        self.cores = cores or 2
        self.region = region or REGION
        self.is_given_region = region is not None
        self.serve_args = list(serve_args)
        self.open_files = open_files
        self.host = host
        self.name, self.first = name, first
        self.joining = []
        self.binary = binary()
        # The binary that runs the operator's commands at this node.
        self.cli_binary = binary()
        self.access_key, self.secret_key = credentials
        self.session_token = None
        # The certificate that clients trust, if the S3 port serves HTTPS.
        self.trusted_certificate = None
        self.s3_port, self.cluster_port, self.admin_port = free_port(), free_port(), free_port()
        self.log_path = self.data_dir.parent / (self.data_dir.name + ".log")
        self.process = None
        self.founded = False
        add_cleanup(self.kill)

    @property
    def endpoint(self):
        scheme = "https" if self.trusted_certificate else "http"
        return f"{scheme}://{self.host}:{self.s3_port}"

    @property
    def pid(self):
        return self.process.pid

    def env(self):
        return clean_env(HAMSTER_ACCESS_KEY_ID=self.access_key, HAMSTER_SECRET_ACCESS_KEY=self.secret_key)

    def labels(self):
        return ["--node", self.name, "--host", self.name]

    def init(self):
        if self.founded or (self.data_dir.exists() and any(p.name != "lost+found" for p in self.data_dir.iterdir())):
            self.founded = True
            return
        names = self.labels() if self.name else []
        if self.first:
            token = self.cli("token", "--data-dir", self.first.data_dir).split()[-1]
            self.joining += ["--token", token, *names]
        else:
            self.cli("init", "--data-dir", self.data_dir, "--listen", f"{self.host}:{self.cluster_port}", *names)
        self.founded = True

    def cli(self, *command):
        """Runs a CLI subcommand, which must succeed, and returns its standard output."""
        done = subprocess.run([self.cli_binary, *command], env=self.env(), capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, f"{command[0]} failed: {done.stdout}{done.stderr}"
        return done.stdout

    def status(self):
        return json.loads(self.cli("status", "--json", "--data-dir", self.data_dir))

    def command(self):
        return [
            self.binary,
            "serve",
            "--data-dir",
            self.data_dir,
            "--s3",
            f"{self.host}:{self.s3_port}",
            "--listen",
            f"{self.host}:{self.cluster_port}",
            "--admin",
            f"{self.host}:{self.admin_port}",
            "--cores",
            str(self.cores),
            *["--region", self.region] * self.is_given_region,
            *self.serve_args,
            *self.joining,
        ]

    def spawn(self, wrapper=()):
        """Starts the process without waiting for it. `wrapper` is a command that executes the node."""
        with open(self.log_path, "ab") as log:
            command = [*wrapper, *self.command()]
            if denied := os.environ.get("HAMSTER_TEST_DENIED"):
                command = [sys.executable, sandbox.__file__, denied, *command]
            if self.open_files:
                command = ["prlimit", f"--nofile={self.open_files}:{self.open_files}", *command]
            env = self.env()
            if mode := os.environ.get("HAMSTER_TEST_IO"):
                env.setdefault("HAMSTER_IO", mode)
            self.process = subprocess.Popen(command, env=env, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def start(self, timeout=60):
        self.init()
        began = time.monotonic()
        self.spawn()
        self.wait_ready(timeout)
        return time.monotonic() - began

    def wait_ready(self, timeout=60):
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            if self.process.poll() is not None:
                raise RuntimeError(f"the server ended with {self.process.returncode}:\n{self.log_tail()}")
            if self.admin("/health/ready")[0] == 200:
                return
            time.sleep(0.02)
        raise RuntimeError(f"not ready after {timeout} s:\n{self.log_tail()}")

    def admin(self, path):
        """GETs a path on the admin port. Returns (status, text), with status 0 if the connection fails."""
        connection = http.client.HTTPConnection(self.host, self.admin_port, timeout=10)
        try:
            connection.request("GET", path)
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
        except OSError, http.client.HTTPException:
            return 0, ""
        finally:
            connection.close()

    def find_metric(self, name, **labels):
        """Returns the sum of a metric's series that have the given labels, or None if the node exports no series of
        that name. Fails if the node does not answer."""
        status, text = self.admin("/metrics")
        assert status == 200, f"cannot read {name}: /metrics at port {self.admin_port} gave {status or 'no answer'}"
        lines = [line for line in text.splitlines() if line.split("{")[0].split(" ")[0] == name]
        if not lines:
            return None
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(float(line.split()[-1]) for line in lines if all(label in line for label in wanted))

    def metric(self, name, **labels):
        """Returns the sum of a metric's series that have the given labels. Fails if the node does not answer, or does
        not export the metric."""
        deadline = time.monotonic() + PUBLISH_SECONDS
        while (found := self.find_metric(name, **labels)) is None:
            assert time.monotonic() < deadline, f"the node at port {self.admin_port} does not export {name}"
            time.sleep(0.1)
        return found

    def wait_for_metric(self, name, wanted, seconds=60, **labels):
        """Waits until a metric is exported and equals `wanted`."""
        deadline = time.monotonic() + seconds
        while (found := self.find_metric(name, **labels)) != wanted:
            assert time.monotonic() < deadline, f"{name} is {found}, not {wanted}"
            time.sleep(0.1)

    def alive(self):
        return self.process is not None and self.process.poll() is None

    def kill(self):
        """Kills the process with SIGKILL and reaps it."""
        if self.alive():
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()

    def stop(self, timeout=60):
        """Sends SIGTERM and returns the exit code. On timeout, kills the server and raises an error."""
        self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
            raise RuntimeError(f"SIGTERM did not end the server within {timeout} s:\n{self.log_tail()}") from None

    def log_tail(self, lines=40):
        try:
            return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-lines:])
        except FileNotFoundError:
            return "(no log)"

    def memory_bytes(self, field="VmRSS"):
        """Resident memory now (VmRSS) or at its peak (VmHWM)."""
        for line in pathlib.Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith(field + ":"):
                return int(line.split()[1]) * 1024
        raise KeyError(field)

    def disk_bytes(self):
        """Returns the bytes that the process has read from disk and written to disk."""
        counts = dict(line.split(": ") for line in pathlib.Path(f"/proc/{self.pid}/io").read_text().splitlines())
        return int(counts["read_bytes"]), int(counts["write_bytes"])

    def cpu_seconds(self):
        fields = pathlib.Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def descriptors(self):
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def threads(self):
        return len(os.listdir(f"/proc/{self.pid}/task"))

    def boto3(self, service="s3", **config):
        """A boto3 client with defaults for tests: path style, no retries that hide a failure."""
        import boto3
        from botocore.config import Config

        settings = dict(
            retries={"total_max_attempts": 1, "mode": "standard"},
            s3={"addressing_style": "path"},
            connect_timeout=10,
            read_timeout=120,
            max_pool_connections=32,
        )
        settings.update(config)
        return boto3.client(
            service,
            endpoint_url=self.endpoint,
            region_name=self.region,
            aws_access_key_id=self.access_key,
            aws_secret_access_key=self.secret_key,
            aws_session_token=self.session_token,
            verify=self.trusted_certificate,
            config=Config(**settings),
        )

    def client_env(self, **extra):
        """Returns an environment with only the variables that a user of the aws CLI would export."""
        return clean_env(
            AWS_ACCESS_KEY_ID=self.access_key,
            AWS_SECRET_ACCESS_KEY=self.secret_key,
            AWS_ENDPOINT_URL=self.endpoint,
            AWS_REGION=self.region,
            AWS_DEFAULT_REGION=self.region,
            AWS_CONFIG_FILE="/dev/null",
            AWS_SHARED_CREDENTIALS_FILE="/dev/null",
            AWS_EC2_METADATA_DISABLED="true",
            **extra,
        )
