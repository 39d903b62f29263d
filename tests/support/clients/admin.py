"""Clients of the admin API: signed requests, console sessions, and commands with `--endpoint`."""

import http.client
import json
import subprocess

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from support.nodes.server import binary


def url(node):
    return f"http://{node.host}:{node.admin_port}"


def send(node, method, path, body=b"", headers=(), source=""):
    """Sends a request to the admin port. Returns the status, the body (parsed if it is JSON) and the headers."""
    connection = http.client.HTTPConnection(node.host, node.admin_port, timeout=60, source_address=(source, 0))
    try:
        connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, dict(headers))
        reply = connection.getresponse()
        data = reply.read()
        return (
            reply.status,
            json.loads(data) if data and reply.headers["content-type"] == "application/json" else data,
            reply.headers,
        )
    finally:
        connection.close()


def signature(caller, path, body, service="hamster"):
    request = AWSRequest("POST", url(caller) + path, data=json.dumps(body))
    SigV4Auth(Credentials(caller.access_key, caller.secret_key, caller.session_token), service, "any").add_auth(request)
    return request.headers


def call(caller, operation, **request):
    """Runs an admin operation with a signature. Returns the status and the response."""
    path = f"/api/v1/{operation}"
    return send(caller, "POST", path, request, signature(caller, path, request))[:2]


def sign_in(caller, headers=(), **options):
    pair = {"access_key_id": caller.access_key, "secret_access_key": caller.secret_key}
    headers = {"content-type": "application/json", **dict(headers)}
    return send(caller, "POST", "/api/console/sign-in", pair, headers, **options)[:2]


def bearer(caller):
    """Signs in, and returns the header of the session."""
    status, session = sign_in(caller)
    assert status == 200, session
    return {"authorization": f"Bearer {session['token']}"}


def remote_command(caller, *words, endpoint=None):
    return [binary(), *map(str, words), "--endpoint", endpoint or url(caller)]


def remote(caller, *words, endpoint=None):
    """Runs a command with `--endpoint`, in a directory without a node. Returns the exit code and the output."""
    done = subprocess.run(
        remote_command(caller, *words, endpoint=endpoint),
        env=caller.env(),
        cwd="/",
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=180,
    )
    return done.returncode, done.stdout + done.stderr
