"""Builds the images and runs them with an OCI runtime, without a container engine or a registry. Needs root.

Buildah builds the Containerfile's final stages. The binary under test, its licences and this machine's mc take the
place of the stages that compile, and a few of this machine's programs take the place of the base image and of its
packages. Each container has its own namespaces, a seccomp profile, no capabilities and, by default, a read-only root.
The containers find each other through DNS, and get a new address at every start.
"""

import contextlib
import ctypes
import http.client
import itertools
import json
import os
import pathlib
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import threading

import boto3
from botocore.config import Config

from support.book import Page
from support.nodes.lab import flaws, until
from support.nodes.server import ACCESS_KEY, REGION, ROOT, SECRET_KEY, binary
from support.programs import PACKAGING, attempt, run
from support.tools import require

SECCOMP = PACKAGING / "container" / "seccomp.json"
CLUSTER_SECRET = "0123456789abcdef" * 2
GATEWAY = "10.78.0.254"
CLONE_NEWNET = 0x40000000
# Debian's smallest image has all of these. Only the tests use `unshare`.
BASE_PROGRAMS = (
    "/bin/sh",
    "/bin/bash",
    *(f"/usr/bin/{name}" for name in ("chmod", "install", "rm", "true", "unshare")),
)
# What the MinIO-compatible image and its tests also need of Debian's smallest image.
MINIO_PROGRAMS = ("getent", "grep", "ln", "mkdir", "rmdir", "chown", "flock", "sleep")


class Image:
    """`root` is the image's file system, and `config` its configuration in Docker's format. `target` is None or
    "minio"."""

    def __init__(self, folder, target=None):
        self.storage_flags = ["--root", folder / "storage", "--runroot", folder / "run", "--storage-driver", "vfs"]
        self.mc = folder / "mc"
        # The namespace discards whatever Buildah leaves mounted.
        self.buildah = ["unshare", "--mount", "buildah", *self.storage_flags]
        containerfile = PACKAGING / "container" / "Containerfile"
        (base,) = re.findall(r"^FROM (\S+) AS common$", containerfile.read_text(), re.M)
        # Each package that this stage installs is one program of the same name.
        (packages,) = re.findall(
            r" AS minio$.*?--no-install-recommends (.*?) &&", containerfile.read_text(), re.M | re.S
        )
        programs = [*MINIO_PROGRAMS, *packages.split()] if target else []
        self._commit_base(folder / "base", base, [f"/usr/bin/{name}" for name in programs])
        (folder / "build").mkdir()
        run("strip", "-o", folder / "build" / "hamster", binary())
        run(PACKAGING / "collect-licences", folder / "build" / "third-party-licences")
        (folder / "mc" / "doc").mkdir(parents=True)
        # Tests that run mc are skipped if it is missing.
        shutil.copy(shutil.which("mc") or "/bin/false", folder / "mc" / "mc")
        run(
            *self.buildah,
            "build",
            "--format",
            "docker",
            "--isolation",
            "chroot",
            "--pull-never",
            "--tag",
            "hamster",
            "--build-context",
            f"build={folder / 'build'}",
            "--build-context",
            f"mc={folder / 'mc'}",
            *(["--target", target] if target else []),
            "--file",
            containerfile,
            ROOT,
        )
        self.config = json.loads(run(*self.buildah, "inspect", "--type", "image", "hamster"))["Docker"]["config"]
        self.root = pathlib.Path(run(*self.buildah, "mount", run(*self.buildah, "from", "--pull-never", "hamster")))

    def _commit_base(self, tree, name, more_programs):
        programs = (*BASE_PROGRAMS, *more_programs)
        libraries = re.findall(r"(/\S+) \(0x", run("ldd", binary(), *programs))
        for path in {*programs, *libraries}:
            # The image has no ld.so.cache, so it would not find the libraries of a compiler in /opt.
            is_found = path in programs or path.startswith(("/lib", "/usr/lib"))
            copy = tree / path[1:] if is_found else tree / "usr/lib" / os.path.basename(path)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)
        (tree / "usr/bin/apt-get").symlink_to("true")
        (tree / "tmp").mkdir()
        (tree / "tmp").chmod(0o1777)
        base = run(*self.buildah, "from", "scratch")
        run(*self.buildah, "copy", base, tree, "/")
        run(*self.buildah, "config", "--env", "PATH=/usr/local/bin:/usr/bin:/bin", base)
        run(*self.buildah, "commit", "--rm", base, name)


class Network:
    """Moves this thread to a new network namespace, with a bridge and a name server for the containers."""

    def __init__(self, image, folder):
        self.image, self.folder = image, folder
        self.containers, self.addresses = [], {}
        self.numbers = itertools.count(1)

    def __enter__(self):
        self.libc, self.outside = ctypes.CDLL(None), open("/proc/thread-self/ns/net")
        assert self.libc.unshare(CLONE_NEWNET) == 0
        for command in ("link set lo up", "link add nodes type bridge", f"address add {GATEWAY}/24 dev nodes"):
            run("ip", *command.split())
        # Otherwise the bridge's hardware address changes as containers come and go.
        run("ip", "link", "set", "nodes", "address", "02:00:00:00:00:01", "up")
        (self.folder / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
        (self.folder / "hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
        self.dns = socket.socket(type=socket.SOCK_DGRAM)
        self.dns.bind((GATEWAY, 53))
        self.name_server = threading.Thread(target=self._serve_names, daemon=True)
        self.name_server.start()
        return self

    def __exit__(self, *_):
        for container in self.containers:
            container.kill()
            # pytest shows this if the test has failed.
            print(f"--- {container.hostname}\n{container.log()[-4000:]}")
        self.dns.sendto(b"", (GATEWAY, 53))
        self.name_server.join()
        self.dns.close()
        with self.outside:
            assert self.libc.setns(self.outside.fileno(), CLONE_NEWNET) == 0

    def _serve_names(self):
        """Answers queries (RFC 1035, section 4.1) from `addresses`, until an empty datagram arrives."""
        while (received := self.dns.recvfrom(512))[0]:
            query, client = received
            labels, at = [], 12
            while length := query[at]:
                labels.append(query[at + 1 : at + 1 + length].decode())
                at += 1 + length
            address = self.addresses.get(".".join(labels))
            answers = bool(address) and query[at + 1 : at + 3] == b"\0\1"
            head = query[:2] + bytes([0x85, 0x80 if address else 0x83, 0, 1, 0, answers, 0, 0, 0, 0])
            record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(address) if answers else b""
            self.dns.sendto(head + query[12 : at + 5] + record, client)

    def container(self, hostname, **settings):
        self.containers.append(Container(self, hostname, **settings))
        return self.containers[-1]


class Container:
    """`name` is its name in DNS. `volume` is where its volume is mounted. `files` maps mount points to read-only
    directories. `drives` are the mount points of further volumes. With `fs_group`, the volumes are prepared as
    Kubernetes does it, and otherwise as Docker does."""

    def __init__(
        self,
        network,
        hostname,
        name=None,
        args=None,
        env=(),
        volume=None,
        files=(),
        user=None,
        fs_group=None,
        seccomp=SECCOMP,
        memlock=8 << 20,
        runtime="crun",
        no_new_privileges=True,
        entrypoint=None,
        drives=(),
        read_only=True,
        capabilities=(),
    ):
        config = network.image.config
        self.network, self.hostname, self.name = network, hostname, name or hostname
        self.folder = network.folder / hostname
        self.folder.mkdir()
        self.volume, self.fs_group = self.folder / "volume", fs_group
        self.volumes = {
            volume or next(iter(config["Volumes"])): self.volume,
            **{point: self.folder / f"drive-{number}" for number, point in enumerate(drives, 1)},
        }
        for name in ("root", "changes", "work"):
            (self.folder / name).mkdir()
        self.runtime = [
            runtime,
            "--root",
            self.folder / "state",
            *(["--cgroup-manager", "disabled"] * (runtime == "crun")),
        ]
        self.id, self.process, self.address = f"{network.folder.name}-{hostname}", None, None
        # Several nodes share this machine, whatever its size.
        variables = {"HAMSTER_CORES": "1", **dict(entry.split("=", 1) for entry in config["Env"]), **dict(env)}
        uid, gid = user or map(int, (config.get("User") or "0:0").split(":"))
        # An entry point of one's own also discards the image's command.
        command = (
            [*entrypoint, *(args or ())] if entrypoint else [*config["Entrypoint"], *(args or config.get("Cmd") or ())]
        )
        binds = [
            *((point, source, "rw") for point, source in self.volumes.items()),
            *((f"/etc/{name}", network.folder / name, "ro") for name in ("resolv.conf", "hosts")),
            *((point, source, "ro") for point, source in dict(files).items()),
        ]
        (self.folder / "config.json").write_text(
            json.dumps(
                {
                    "ociVersion": "1.0.2",
                    "hostname": hostname,
                    "root": {"path": str(self.folder / "root"), "readonly": read_only},
                    "process": {
                        "args": command,
                        "env": [f"{variable}={value}" for variable, value in variables.items()],
                        "cwd": config.get("WorkingDir") or "/",
                        "user": {"uid": uid, "gid": gid, "additionalGids": [fs_group] if fs_group else []},
                        "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), list(capabilities)),
                        "noNewPrivileges": no_new_privileges,
                        "rlimits": [{"type": "RLIMIT_MEMLOCK", "soft": memlock, "hard": memlock}],
                    },
                    "mounts": [
                        {"destination": "/proc", "type": "proc", "source": "proc"},
                        {"destination": "/dev", "type": "tmpfs", "source": "tmpfs", "options": ["mode=755"]},
                        *(
                            {"destination": point, "type": "bind", "source": str(source), "options": ["bind", mode]}
                            for point, source, mode in binds
                        ),
                    ],
                    "linux": {
                        "seccomp": json.loads(seccomp.read_text()),
                    },
                }
            )
        )

    def set_variable(self, name, value):
        """Sets an environment variable for the next start."""
        config = json.loads((self.folder / "config.json").read_text())
        others = [entry for entry in config["process"]["env"] if not entry.startswith(f"{name}=")]
        config["process"]["env"] = [*others, f"{name}={value}"]
        (self.folder / "config.json").write_text(json.dumps(config))

    def _prepare_volume(self, point, volume):
        if self.fs_group is None:
            if not volume.exists() and (self.network.image.root / point[1:]).exists():
                run("cp", "--archive", self.network.image.root / point[1:], volume)
            volume.mkdir(exist_ok=True)
            return
        (volume / "lost+found").mkdir(parents=True, exist_ok=True)
        found = volume.stat()
        # fsGroupChangePolicy: OnRootMismatch
        if found.st_gid != self.fs_group or found.st_mode & 0o2770 != 0o2770:
            run("chgrp", "--recursive", self.fs_group, volume)
            run("chmod", "--recursive", "g+rwX", volume)
            run("chmod", "g+s", volume)

    def _command(self, *words, before=":"):
        # crun refuses a machine that mounts both versions of cgroups, even if it is to use neither.
        script = f'umount --quiet /sys/fs/cgroup/unified; {before} && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, "sh", *map(str, [*self.runtime, *words])]

    @contextlib.contextmanager
    def _network_namespace(self):
        """Yields the path of a new namespace that is connected to the bridge. A container must have joined it by the
        end."""
        number = next(self.network.numbers)
        self.address = f"10.78.0.{number}"
        with subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as holder:
            holder.stdout.readline()
            run("ip", "link", "add", f"node{number}", "type", "veth", "peer", "name", "eth0", "netns", holder.pid)
            run("ip", "link", "set", f"node{number}", "master", "nodes", "up")
            for command in ("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up"):
                run("nsenter", "--target", holder.pid, "--net", "ip", *command.split())
            yield f"/proc/{holder.pid}/ns/net"

    def start(self):
        for point, volume in self.volumes.items():
            self._prepare_volume(point, volume)
        pid_file, config = self.folder / "pid", json.loads((self.folder / "config.json").read_text())
        pid_file.unlink(missing_ok=True)
        # The overlay keeps the container's changes and mount points out of the image. It ends with the mount namespace.
        layers = f"lowerdir={self.network.image.root},upperdir={self.folder / 'changes'},workdir={self.folder / 'work'}"
        mount = shlex.join(["mount", "-t", "overlay", "-o", layers, "overlay", str(self.folder / "root")])
        with self._network_namespace() as namespace, open(self.folder / "log", "ab") as log:
            config["linux"]["namespaces"] = [
                {"type": "network", "path": namespace},
                *({"type": kind} for kind in ("pid", "ipc", "uts", "mount")),
            ]
            (self.folder / "config.json").write_text(json.dumps(config))
            command = self._command("run", "--bundle", self.folder, "--pid-file", pid_file, self.id, before=mount)
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            self.pid = int(
                until(
                    lambda: pid_file.exists() and pid_file.read_text() or self.assert_alive(),
                    what="the container's process",
                )
            )
        self.network.addresses[self.name] = self.address
        return self

    def wait(self):
        """Returns the exit code of a container that ends by itself."""
        return self.process.wait(120)

    def assert_alive(self):
        assert self.process.poll() is None, f"{self.hostname} exited with {self.process.returncode}:\n{self.log()}"

    def kill(self, signal="KILL"):
        """Returns the container's exit code."""
        if self.process and self.process.poll() is None:
            attempt(*self._command("kill", self.id, signal))
            self.network.addresses.pop(self.name, None)
            return self.process.wait(120)

    def log(self):
        with contextlib.suppress(FileNotFoundError):
            return (self.folder / "log").read_text()
        return ""

    def run_cure(self):
        """Runs the last command that the log names for root, on the directory of the container's first volume."""
        command = re.findall(r"As root, run `(.*?)`", self.log())[-1]
        run("sh", "-c", command.replace(f" {next(iter(self.volumes))}", f" {self.volume}"))

    def execute(self, *command):
        self.assert_alive()
        process = json.loads((self.folder / "config.json").read_text())["process"]
        (self.folder / "process.json").write_text(json.dumps({**process, "args": command}))
        return attempt(*self._command("exec", "--process", self.folder / "process.json", self.id))

    def is_healthy(self):
        kind, *command = self.network.image.config["Healthcheck"]["Test"]
        assert kind == "CMD"
        return self.execute(*command).returncode == 0

    def wait_healthy(self):
        until(self.is_healthy, 120, f"{self.hostname} to be healthy")
        return self

    def status(self):
        done = self.execute("hamster", "status", "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def s3(self, port=9000, key=(ACCESS_KEY, SECRET_KEY), region=REGION, ca=None):
        """`key` is an access key id, its secret and, optionally, a session token. With the certificate `ca`, it uses
        HTTPS."""
        config = Config(
            retries={"max_attempts": 6, "mode": "standard"},
            s3={"addressing_style": "path"},
            proxies={},
            signature_version="s3v4",
        )
        return boto3.client(
            "s3",
            endpoint_url=f"{'https' if ca else 'http'}://{self.address}:{port}",
            region_name=region,
            config=config,
            verify=ca and str(ca),
            **dict(zip(("aws_access_key_id", "aws_secret_access_key", "aws_session_token"), key)),
        )

    def request(self, port, path, method="GET", body=None, headers=(), ca=None):
        """Sends an unsigned request, and returns the response with its `body`."""
        if ca:
            connection = http.client.HTTPSConnection(
                self.address, port, timeout=30, context=ssl.create_default_context(cafile=ca)
            )
        else:
            connection = http.client.HTTPConnection(self.address, port, timeout=30)
        with contextlib.closing(connection):
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            response.body = response.read()
            return response

    def check_console(self, port, key=(ACCESS_KEY, SECRET_KEY), host="127.0.0.1:9001", ca=None):
        """Loads the console and signs in, as a browser does that reaches it under the name `host`."""
        page = self.request(port, "/", headers={"Host": host}, ca=ca)
        assert page.status == 200 and page.getheader("Content-Type").startswith("text/html")
        headers = {"Host": host, "Origin": f"{'https' if ca else 'http'}://{host}", "Content-Type": "application/json"}
        pair = json.dumps({"access_key_id": key[0], "secret_access_key": key[1]})
        session = self.request(port, "/api/console/sign-in", "POST", pair, headers, ca)
        assert session.status == 200, session.body


def certificate(chain, key):
    """Writes a self-signed certificate for the first addresses that containers get."""
    require("openssl")
    names = ",".join(f"IP:10.78.0.{number}" for number in range(1, 10))
    run(
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "2",
        "-subj",
        "/CN=hamster",
        "-addext",
        f"subjectAltName={names}",
        "-keyout",
        key,
        "-out",
        chain,
    )


def like_docker(network):
    """Returns the settings of a container as Docker runs it by default: with a writable root, and without io_uring."""
    profile = network.folder / "no-io-uring.json"
    profile.write_text(
        json.dumps(
            {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["io_uring_setup"], "action": "SCMP_ACT_ERRNO"}]}
        )
    )
    return {"read_only": False, "seccomp": profile}


def documented_example(image):
    """Returns the variables with a value, the published ports and the command of this image's `docker run` in
    how-to/containers.md."""
    text = "".join(block.text for block in Page("how-to/containers.md").all).replace("\\\n", "")
    (words,) = (line.split() for line in re.findall(r"^docker run .*", text, re.M) if image in line.split())
    pairs = list(itertools.pairwise(words))
    env = dict(value.split("=") for flag, value in pairs if flag == "--env" and "=" in value)
    return env, [value for flag, value in pairs if flag == "--publish"], words[len(words) - words[::-1].index(image) :]


def bucket_names(s3):
    return [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]


def fill(s3, bucket):
    objects = {f"object-{size}": os.urandom(size) for size in (100, 200_000, 3_000_000)}
    for key, body in objects.items():
        s3.put_object(Bucket=bucket, Key=key, Body=body)
    return objects


def check(s3, bucket, objects):
    for key, body in objects.items():
        assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == body, key


def one_cluster(nodes):
    """Waits until the nodes are the only members of one cluster without work left, and returns its id."""

    def is_settled(node):
        status = node.status()
        seated = [member["name"] for member in status["members"] if member["reachable"] and member["role"] != "learner"]
        is_whole = len(status["members"]) == len(nodes) and sorted(seated) == sorted(node.hostname for node in nodes)
        return is_whole and status["health"]["status"] == "OK" and not flaws(status)

    for node in nodes:
        node.wait_healthy()
    until(lambda: all(map(is_settled, nodes)), 180, "the cluster to settle")
    (cluster,) = {node.status()["cluster_id"] for node in nodes}
    return cluster


def form_and_lose_the_first_disk(nodes):
    """The three nodes form one cluster. All are killed, and the first returns alone with an empty volume."""
    first, second, third = nodes
    for node in nodes:
        node.start()
    cluster = one_cluster(nodes)
    second.s3().create_bucket(Bucket="kept")
    objects = fill(second.s3(), "kept")
    one_cluster(nodes)

    for node in nodes:
        node.kill()
    shutil.rmtree(first.volume)
    (first.folder / "log").unlink()
    first.start()
    # Only a node that has reached itself, and so knows that it is the first, could found a cluster.
    until(lambda: f"waits for {second.name}:7946" in first.log(), 60, "the first node to wait for the others")
    assert not first.is_healthy()
    second.start()
    third.start()
    lost = until(lambda: re.search(r"--replaces ([0-9a-f-]+)", first.log()), 60, "the first node to ask for consent")[1]
    first.kill()
    first.set_variable("HAMSTER_REPLACES", lost)
    first.start()
    assert one_cluster(nodes) == cluster
    assert "founds it" not in first.log()

    until(lambda: second.execute("hamster", "can-stop").returncode == 0, 120, "can-stop")
    assert second.kill("TERM") == 0
    check(first.s3(), "kept", objects)
