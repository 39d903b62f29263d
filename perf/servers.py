"""Starts the servers that perf/benchmark compares, each on empty directories, with its default settings unless a comment says why."""

import contextlib
import os
import shutil
import socket
import subprocess
import time

from support.server import ACCESS_KEY, SECRET_KEY, Server, clean_env, free_port, temp_dir
from warp_client import Endpoint

# An address of the benchmark's network namespace. The nodes of a MinIO cluster refuse loopback addresses in a container.
ADDRESS = "10.99.0.1"


def eventually(what, check, seconds=120):
    """Waits until `check` returns a true value, and returns it."""
    deadline = time.monotonic() + seconds
    while not (found := check()):
        if time.monotonic() > deadline:
            raise RuntimeError(f"{what} took more than {seconds} s")
        time.sleep(0.1)
    return found


def add_node(nodes, program=None, advertise=None, **settings):
    """Starts a node of Hamster and appends it to its cluster. `advertise` maps its cluster port to the port that others dial."""
    node = Server(name=f"node{len(nodes)}", first=nodes[0] if nodes else None, **{"cores": os.cpu_count(), **settings})
    node.binary = program or node.binary
    node.cli = lambda *command: subprocess.run([node.binary, *command], env=node.env(), capture_output=True, text=True, check=True).stdout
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
        eventually("forming the cluster", lambda: all(member["state"] == "active" for member in nodes[-1].status()["members"]))
        yield nodes
    finally:
        for node in nodes:
            node.kill()
            shutil.rmtree(node.data_dir)


def endpoint(port, processes, key=ACCESS_KEY, secret=SECRET_KEY):
    return Endpoint(f"server=http://127.0.0.1:{port},{key},{secret},pid={'+'.join(str(process.pid) for process in processes)}")


@contextlib.contextmanager
def hamster(program, count, *flags):
    """Clients use the last node, so that another node is the leader."""
    with hamster_nodes(count, program=program, serve_args=flags) as nodes:
        yield endpoint(nodes[-1].s3_port, nodes)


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
def minio(program, count):
    directory, ports = temp_dir("minio"), [free_port() for _ in range(count)]
    drives = [f"http://{ADDRESS}:{port}{directory}/{port}" for port in ports] if count > 1 else [directory / "data"]
    commands = [[program, "server", "--quiet", "--address", f":{port}", *drives] for port in ports]
    # MINIO_CI_CD allows drives on the root file system. EC:1 tolerates one failure, as Hamster's 2+1 does.
    parity = {"MINIO_STORAGE_CLASS_STANDARD": "EC:1"} if count > 1 else {}
    with running(directory, commands, MINIO_ROOT_USER=ACCESS_KEY, MINIO_ROOT_PASSWORD=SECRET_KEY, MINIO_CI_CD="on", MINIO_BROWSER="off",
                 MINIO_UPDATE="off", **parity) as processes:
        eventually("starting MinIO", lambda: all(status_of(port, "/minio/health/cluster") == 200 for port in ports))
        yield endpoint(ports[-1], processes)


@contextlib.contextmanager
def seaweedfs(program):
    directory, port = temp_dir("seaweedfs"), 8333
    # With volumes of the default 30 GB, a small disk has too few for a bucket.
    command = [program, "server", f"-dir={directory}", f"-ip={ADDRESS}", "-ip.bind=0.0.0.0", "-s3", f"-s3.port={port}",
               "-master.volumeSizeLimitMB=1024", "-volume.max=64", "-master.telemetry=false"]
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
