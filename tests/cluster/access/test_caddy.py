"""Requests keep their signatures through a real Caddy, which drops some headers."""

import socket
import subprocess

import pytest

from support.clients.wire import RawClient
from support.nodes.lab import BUCKET, until
from support.nodes.server import HOST, free_port, temp_dir
from support.tools import debian_program

CADDYFILE = """
{{
    admin off
    auto_https off
}}
http://{host}:{port} {{
    bind {host}
    reverse_proxy {host}:{node_port} {{
        header_up Host {{hostport}}
        header_up -X-Trace
        # Caddy adds a second line, which our strict client refuses.
        header_down -Server
    }}
}}
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@pytest.fixture
def through_caddy(lab):
    """A client of a node behind Caddy."""
    program = debian_program("caddy", ["caddy"])
    node = lab.add()
    node.s3().put_object(Bucket=BUCKET, Key="k", Body=b"data")
    client = RawClient(node)
    client.port = free_port()
    client.host = f"{HOST}:{client.port}"

    home = temp_dir("caddy")
    (home / "Caddyfile").write_text(CADDYFILE.format(host=HOST, port=client.port, node_port=node.s3_port))
    with subprocess.Popen([program, "run"], cwd=home, env={"HOME": str(home)}) as caddy:
        try:
            until(lambda: is_listening(client.port), 60, "Caddy")
            yield client
        finally:
            caddy.kill()


def test_a_signed_empty_length_passes_and_a_removed_header_is_named(through_caddy):
    """Veeam, rust-s3 and Mountpoint for S3 sign `Content-Length: 0`."""
    path = f"/{BUCKET}/k"
    methods = ("GET", "HEAD", "PUT", "DELETE")
    replies = [through_caddy.request(method, path, headers={"content-length": "0"}) for method in methods]
    assert [reply.status for reply in replies] == [200, 200, 200, 204], replies

    refused = through_caddy.request("GET", path, headers={"x-trace": "1"})
    assert refused.code == "SignatureDoesNotMatch" and "'x-trace'" in refused.message, refused
