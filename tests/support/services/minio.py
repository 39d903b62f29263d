"""A real MinIO, and `hamster import` from any source."""

import json
import shutil
import socket
import subprocess

import pytest

from support.clients.access import fetch
from support.nodes.lab import until
from support.nodes.server import Server, binary, clean_env, temp_dir

needs_mc = pytest.mark.skipif("MinIO" not in subprocess.getoutput("mc --version"), reason="no mc")


def start_minio(*flags, **variables):
    """Returns a `Server` whose process is MinIO. Skips the test if that is not installed."""
    if not shutil.which("minio"):
        pytest.skip("no minio")
    server = Server(name="minio")
    settings = clean_env(
        MINIO_ROOT_USER=server.access_key,
        MINIO_ROOT_PASSWORD=server.secret_key,
        MINIO_CI_CD="on",
        MINIO_BROWSER="off",
        MINIO_UPDATE="off",
        **variables,
    )
    command = ["minio", *flags, "server", "--quiet", "--address", f"127.0.0.1:{server.s3_port}", temp_dir("minio")]
    server.settings = settings
    server.process = subprocess.Popen(command, env=settings)

    def is_up():
        with socket.socket() as probe:
            return (
                probe.connect_ex(("127.0.0.1", server.s3_port)) == 0
                and fetch(f"{server.endpoint}/minio/health/cluster") == 200
            )

    until(is_up, 60)
    return server


def mc(server, folder, *words, check=True, **variables):
    """Runs MinIO's client in `folder`, with the alias `store` for `server`. Returns its output."""
    alias = server.endpoint.replace("//", f"//{server.access_key}:{server.secret_key}@")
    done = subprocess.run(
        ["mc", "--config-dir", "config", *words],
        cwd=folder,
        env=clean_env(MC_HOST_store=alias, **variables),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0 or not check, done.stdout + done.stderr
    return done.stdout + done.stderr


def start_import(source, target, *flags, **options):
    env = {
        **target.env(),
        "HAMSTER_SOURCE_ACCESS_KEY_ID": source.access_key,
        "HAMSTER_SOURCE_SECRET_ACCESS_KEY": source.secret_key,
    }
    command = [binary(), "import", "--json", "--from", source.endpoint, "--to", target.endpoint, *flags]
    return subprocess.Popen(
        command, env=env, text=True, **{"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, **options}
    )


def run_import(source, target, *flags, code=0):
    """Runs an import. Returns its totals and its findings."""
    process = start_import(source, target, *flags)
    *findings, last = map(json.loads, process.communicate(timeout=400)[0].splitlines())
    assert process.returncode == code, (findings, last)
    return last["totals"], findings
