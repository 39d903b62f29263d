"""Starts the servers that perf/run benchmark compares, each on empty directories, with its default settings unless a
comment says why."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import time

from support.certificates import make_certificate
from support.nodes.server import ACCESS_KEY, SECRET_KEY, Server, clean_env, free_port, temp_dir

from warp_client import Endpoint

# An address of the benchmark's network namespace. The nodes of a MinIO cluster refuse loopback addresses in a
# container.
ADDRESS = "10.99.0.1"
BUCKET = "bench"
# The credentials and the policy of the restricted key.
USER = ("BENCHMARKUSERAAAAAAA", "benchmark-user-secret-0123456789abcdefgh")
POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {"Effect": "Allow", "Action": ["s3:*"], "Resource": [f"arn:aws:s3:::{BUCKET}-*", f"arn:aws:s3:::{BUCKET}-*/*"]}
    ],
}


def eventually(what, check, seconds=120):
    """Waits until `check` returns a true value, and returns it."""
    deadline = time.monotonic() + seconds
    while not (found := check()):
        if time.monotonic() > deadline:
            raise RuntimeError(f"{what} took more than {seconds} s")
        time.sleep(0.1)
    return found


def add_node(nodes, program=None, advertise=None, **settings):
    """Starts a node of Hamster and appends it to its cluster. `advertise` maps its cluster port to the port that others
    dial."""
    node = Server(name=f"node{len(nodes)}", first=nodes[0] if nodes else None, **{"cores": os.cpu_count(), **settings})
    node.binary = program or node.binary
    node.cli = lambda *command: (
        subprocess.run([node.binary, *command], env=node.env(), capture_output=True, text=True, check=True).stdout
    )
    if advertise:
        node.serve_args += ["--advertise", f"{node.host}:{advertise(node.cluster_port)}"]
    nodes.append(node)
    node.start(timeout=3600)
    return node


@contextlib.contextmanager
def hamster_nodes(count, **settings):
    """Runs a cluster of Hamster, whose first node is the leader."""
    nodes = []
    try:
        for _ in range(count):
            add_node(nodes, **settings)
        eventually(
            "forming the cluster", lambda: all(member["state"] == "active" for member in nodes[-1].status()["members"])
        )
        yield nodes
    finally:
        for node in nodes:
            node.kill()
            shutil.rmtree(node.data_dir)


def endpoint(port, processes, key=ACCESS_KEY, secret=SECRET_KEY):
    return Endpoint(
        f"server=http://127.0.0.1:{port},{key},{secret},pid={'+'.join(str(process.pid) for process in processes)}"
    )


@contextlib.contextmanager
def hamster(program, count, *flags):
    """Clients use the last node, so that another node is the leader."""
    with hamster_nodes(count, program=program, serve_args=flags) as nodes:
        yield endpoint(nodes[-1].s3_port, nodes)


@contextlib.contextmanager
def secured_hamster(program, count, profile=None):
    """Like `hamster`, with HTTPS. Yields the endpoint of the restricted key, and the certificate."""
    directory = temp_dir("keys")
    certificate, key = make_certificate(directory)
    access_key, secret_key = USER
    (directory / "secret").write_text(secret_key)
    (directory / "policy").write_text(json.dumps(POLICY))
    with hamster_nodes(count, program=program, serve_args=["--tls-cert", certificate, "--tls-key", key]) as nodes:
        nodes[0].cli(
            "key",
            "import",
            "user",
            "--access-key-id",
            access_key,
            "--secret-file",
            directory / "secret",
            "--policy",
            directory / "policy",
            "--data-dir",
            nodes[0].data_dir,
        )
        if profile:
            nodes[0].cli("profile", profile, "--yes", "--data-dir", nodes[0].data_dir)
        yield endpoint(nodes[-1].s3_port, nodes, *USER), certificate


@contextlib.contextmanager
def running(directory, commands, **environment):
    """Runs commands, and removes their directory afterwards."""
    with open(directory / "log", "wb") as log:
        settings = dict(env=clean_env(**environment), stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=directory)
        processes = [subprocess.Popen(command, **settings) for command in commands]
    try:
        yield processes
    except RuntimeError as error:
        raise RuntimeError(f"{error}\n{(directory / 'log').read_text(errors='replace')[-1000:]}") from None
    finally:
        for process in processes:
            process.kill()
            process.wait()
        shutil.rmtree(directory)


def status_of(port, path):
    """Returns the status of a GET; 0 if the port is closed."""
    with contextlib.suppress(OSError, IndexError), socket.create_connection(("127.0.0.1", port), 5) as connection:
        connection.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        return int(connection.recv(100).split()[1])
    return 0


@contextlib.contextmanager
def minio_nodes(program, count, scheme, *flags):
    """Starts MinIO. Yields the ports and the processes."""
    directory = temp_dir("minio")
    ports = [free_port() for _ in range(count)]
    drives = [f"{scheme}://{ADDRESS}:{port}{directory}/{port}" for port in ports] if count > 1 else [directory / "data"]
    commands = [[program, "server", "--quiet", "--address", f":{port}", *flags, *drives] for port in ports]
    # MINIO_CI_CD allows drives on the root file system. EC:1 tolerates one failure, as Hamster's 2+1 does.
    parity = {"MINIO_STORAGE_CLASS_STANDARD": "EC:1"} if count > 1 else {}
    with running(
        directory,
        commands,
        MINIO_ROOT_USER=ACCESS_KEY,
        MINIO_ROOT_PASSWORD=SECRET_KEY,
        MINIO_CI_CD="on",
        MINIO_BROWSER="off",
        MINIO_UPDATE="off",
        **parity,
    ) as processes:
        yield ports, processes


@contextlib.contextmanager
def minio(program, count):
    with minio_nodes(program, count, "http") as (ports, processes):
        eventually("starting MinIO", lambda: all(status_of(port, "/minio/health/cluster") == 200 for port in ports))
        yield endpoint(ports[-1], processes)


@contextlib.contextmanager
def secured_minio(program, count):
    """Like `secured_hamster`. Needs `mc` beside the program."""
    directory = temp_dir("keys")
    certificate, _ = make_certificate(directory, ADDRESS)
    (directory / "policy").write_text(json.dumps(POLICY))
    with minio_nodes(program, count, "https", "--certs-dir", directory) as (ports, processes):

        def administer(*words):
            command = [
                os.path.join(os.path.dirname(program), "mc"),
                "--insecure",
                "--config-dir",
                directory / "mc",
                "admin",
                *words,
            ]
            environment = clean_env(MC_HOST_it=f"https://{ACCESS_KEY}:{SECRET_KEY}@127.0.0.1:{ports[-1]}")
            eventually(
                f"mc admin {words[0]} {words[1]}",
                lambda: subprocess.run(command, env=environment, capture_output=True).returncode == 0,
            )

        administer("user", "add", "it", *USER)
        administer("policy", "create", "it", "user", directory / "policy")
        administer("policy", "attach", "it", "user", "--user", USER[0])
        yield endpoint(ports[-1], processes, *USER), certificate


@contextlib.contextmanager
def rustfs(program, count):
    directory = temp_dir("rustfs")
    ports = [free_port() for _ in range(count)]
    for port in ports:
        (directory / str(port)).mkdir()
    drives = (
        [f"http://{ADDRESS}:{port}{directory}/{port}" for port in ports] if count > 1 else [directory / str(ports[0])]
    )
    commands = [[program, "server", "--address", f"0.0.0.0:{port}", *drives] for port in ports]
    # As with MinIO, the drives share one disk, and the cluster tolerates one failure.
    cluster = {"RUSTFS_STORAGE_CLASS_STANDARD": "EC:1", "RUSTFS_UNSAFE_BYPASS_DISK_CHECK": "true"} if count > 1 else {}
    with running(
        directory,
        commands,
        RUSTFS_ACCESS_KEY=ACCESS_KEY,
        RUSTFS_SECRET_KEY=SECRET_KEY,
        RUSTFS_CONSOLE_ENABLE="false",
        **cluster,
    ) as processes:
        eventually("starting RustFS", lambda: all(status_of(port, "/health/ready") == 200 for port in ports))
        yield endpoint(ports[-1], processes)


@contextlib.contextmanager
def seaweedfs(program):
    directory, port = temp_dir("seaweedfs"), 8333
    # With volumes of the default 30 GB, a small disk has too few for a bucket.
    command = [
        program,
        "server",
        f"-dir={directory}",
        f"-ip={ADDRESS}",
        "-ip.bind=0.0.0.0",
        "-s3",
        f"-s3.port={port}",
        "-master.volumeSizeLimitMB=1024",
        "-volume.max=64",
        "-master.telemetry=false",
    ]
    with running(directory, [command], AWS_ACCESS_KEY_ID=ACCESS_KEY, AWS_SECRET_ACCESS_KEY=SECRET_KEY) as processes:
        eventually("starting SeaweedFS", lambda: status_of(port, "/status") == 200)
        yield endpoint(port, processes)


@contextlib.contextmanager
def garage(program):
    directory, port, key, secret = temp_dir("garage"), free_port(), "GK" + "a" * 24, "b" * 64
    (directory / "garage.toml").write_text(f"""
metadata_dir = "{directory}/meta"
data_dir = "{directory}/data"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:{free_port()}"
rpc_secret = "{"c" * 64}"
[s3_api]
s3_region = "us-east-1"
api_bind_addr = "127.0.0.1:{port}"
""")
    command = [program, "-c", directory / "garage.toml"]
    # Its default log has a line for each request.
    with running(directory, [[*command, "server"]], RUST_LOG="garage=warn") as processes:
        eventually("starting Garage", lambda: status_of(port, "/"))

        def run(*words):
            return subprocess.run([*command, *words], capture_output=True, text=True, check=True).stdout

        run("layout", "assign", "-z", "a", "-c", "100G", run("node", "id", "-q")[:16])
        run("layout", "apply", "--version", "1")
        run("key", "import", "--yes", key, secret)
        run("key", "allow", "--create-bucket", key)
        yield endpoint(port, processes, key, secret)
