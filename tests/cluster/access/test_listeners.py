"""All ports treat proxies, forwarded addresses and floods of connections alike."""

import contextlib
import json
import shutil
import socket
import subprocess

import pytest

from support.clients.access import caller, new_key, policy, statement
from support.clients.admin import bearer, send
from support.clients.wire import RawClient, Wire, head_bytes
from support.nodes.lab import BUCKET, Lab, until
from support.nodes.server import HOST, free_port
from support.tools import require

PROXY, OFFICE, OUTSIDE = "127.0.0.99", "127.0.0.5", "127.0.0.6"
INTERNAL = {"aws:SourceIp": "127.0.0.0/8"}
CONSOLE_READ = f"/api/console/s3?bucket={BUCKET}&key=payroll"


@pytest.fixture(scope="module")
def node():
    lab, metrics, website = Lab(), free_port(), free_port()
    try:
        ports = ["--metrics", f"{HOST}:{metrics}", "--website", f"{HOST}:{website}"]
        node = lab.add(serve_args=["--trust-proxy", PROXY, *ports])
        node.metrics_port, node.website_port = metrics, website
        node.s3().put_object(Bucket=BUCKET, Key="payroll", Body=b"secret")
        node.office = new_key(
            node, statement("GetObject", f"{BUCKET}/*", Condition={"IpAddress": {"aws:SourceIp": OFFICE}})
        )
        yield node
    finally:
        lab.close()


def status(port, target, headers=(), source=HOST, prefix=b"", method="GET", body=b""):
    with Wire(port, source=(source, 0)) as wire:
        wire.send(prefix + head_bytes(method, target, {"host": f"{HOST}:{port}", **dict(headers)}) + body)
        return wire.final().status


def proxy_line(client):
    return f"PROXY TCP4 {client} {PROXY} 4000 443\r\n".encode()


@pytest.mark.ci
def test_the_admin_and_metrics_ports_take_the_proxy_header_of_a_trusted_proxy_only(node):
    """Regression: they refused it, and without it a client of a TCP proxy could choose its address."""
    token = bearer(node.office)
    for client, forged, expected in [
        (OFFICE, {}, 200),
        (OUTSIDE, {}, 403),
        (OUTSIDE, {"x-forwarded-for": OFFICE}, 403),
    ]:
        assert status(node.admin_port, CONSOLE_READ, token | forged, PROXY, proxy_line(client)) == expected
    for port in (node.admin_port, node.metrics_port):
        assert status(port, "/health/live", source=PROXY, prefix=proxy_line(OUTSIDE)) == 200
        assert status(port, "/health/live", source=PROXY) == 200
        assert status(port, "/health/live", source=OUTSIDE, prefix=proxy_line(OFFICE)) == 400
        with Wire(port, source=(PROXY, 0)) as wire:
            wire.send(b"PROXY TCP4 there 192.0.2.1 1 2\r\n")
            assert wire.closed_within(20)


@pytest.mark.ci
@pytest.mark.parametrize(
    "effect, condition",
    [
        ("Allow", {"IpAddress": INTERNAL}),
        ("Allow", {"IpAddressIfExists": INTERNAL}),
        ("Allow", {"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}),
        ("Allow", {"Null": {"aws:SourceIp": "false"}}),
        ("Deny", {"NotIpAddress": INTERNAL}),
        ("Deny", {"IpAddress": {"aws:SourceIp": "203.0.113.0/24"}}),
        ("Deny", {"IpAddressIfExists": {"aws:SourceIp": "203.0.113.0/24"}}),
        ("Deny", {"Null": {"aws:SourceIp": "true"}}),
    ],
    ids=lambda value: value if isinstance(value, str) else next(iter(value)),
)
def test_an_address_behind_an_undeclared_proxy_decides_against_the_caller(node, effect, condition):
    """Regression: the proxy's own address counted, which opened an internal bucket to everyone."""
    everyone = statement("GetObject", f"{BUCKET}/*", Principal="*")
    conditional = {**everyone, "Effect": effect, "Condition": condition}
    statements = [conditional] if effect == "Allow" else [everyone, conditional]
    root, token = node.boto3(), bearer(node.office)
    root.put_bucket_policy(Bucket=BUCKET, Policy=policy(*statements))
    try:
        for source, headers, expected in [
            (HOST, {}, 200),
            (PROXY, {"x-forwarded-for": OUTSIDE}, 200),
            (HOST, {"x-forwarded-for": "203.0.113.9"}, 403),
            (HOST, {"x-real-ip": "203.0.113.9"}, 403),
            (HOST, {"forwarded": "for=203.0.113.9"}, 403),
            (PROXY, {}, 403),
            (PROXY, {"x-forwarded-for": PROXY}, 403),
            (PROXY, {"x-real-ip": "203.0.113.9"}, 403),
            (PROXY, {"x-forwarded-for": f"203.0.113.9, {OUTSIDE}"}, 403),
        ]:
            assert status(node.s3_port, f"/{BUCKET}/payroll", headers, source) == expected, headers
            assert status(node.admin_port, CONSOLE_READ, token | headers, source) == expected, headers
    finally:
        root.delete_bucket_policy(Bucket=BUCKET)
    node.wait_logged("any client can send such headers")
    node.wait_logged("a trusted proxy did not identify the client")
    node.wait_logged("other addresses besides the client that a trusted proxy identified")


@pytest.mark.ci
def test_forms_and_websites_see_the_same_client_as_other_requests(node):
    """Regression: they saw the proxy's address."""
    root = node.boto3()
    root.put_bucket_website(Bucket=BUCKET, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    form = (
        b'--b\r\nContent-Disposition: form-data; name="key"\r\n\r\nposted\r\n'
        b'--b\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\ntext\r\n--b--\r\n'
    )
    posting = {"content-type": "multipart/form-data; boundary=b", "content-length": len(form)}
    secure = {"x-forwarded-for": OFFICE, "x-forwarded-proto": "https"}
    try:
        for condition, source, headers, expected in [
            ({"IpAddress": {"aws:SourceIp": OFFICE}}, PROXY, {"x-forwarded-for": OFFICE}, (204, 200)),
            ({"IpAddress": {"aws:SourceIp": PROXY}}, PROXY, {"x-forwarded-for": OUTSIDE}, (403, 403)),
            ({"IpAddress": {"aws:SourceIp": OFFICE}}, OFFICE, {"x-forwarded-for": OUTSIDE}, (403, 403)),
            ({"Bool": {"aws:SecureTransport": "true"}}, PROXY, secure, (204, 200)),
            ({"Bool": {"aws:SecureTransport": "true"}}, OFFICE, secure, (403, 403)),
        ]:
            allowed = statement("GetObject PutObject", f"{BUCKET}/*", Principal="*", Condition=condition)
            root.put_bucket_policy(Bucket=BUCKET, Policy=policy(allowed))
            assert (
                status(node.s3_port, f"/{BUCKET}", headers | posting, source, method="POST", body=form),
                status(node.website_port, "/payroll", headers | {"host": BUCKET}, source),
            ) == expected, (condition, source)
    finally:
        root.delete_bucket_policy(Bucket=BUCKET)


@contextlib.contextmanager
def idle_connections(port, source, count):
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(Wire(port, source=(source, 0))) for _ in range(count)]
        assert wires[0].closed_within(20)
        yield


@pytest.mark.ci
@pytest.mark.parametrize("source", [OUTSIDE, HOST], ids=["another address", "the same address"])
def test_a_flood_of_connections_does_not_interrupt_a_sign_in(node, source):
    """Regression: the oldest connection without a credential was closed, whoever had the others."""
    body = json.dumps({"access_key_id": node.access_key, "secret_access_key": node.secret_key}).encode()
    headers = {"host": HOST, "content-type": "application/json", "content-length": len(body), "expect": "100-continue"}
    with Wire(node.admin_port) as wire:
        wire.send(head_bytes("POST", "/api/console/sign-in", headers))
        assert wire.reply().status == 100
        with idle_connections(node.admin_port, source, 250):
            wire.send(body)
            assert wire.final().status == 200


@pytest.mark.ci
def test_a_flood_of_connections_leaves_those_of_other_addresses_on_the_cluster_and_metrics_ports(node):
    for port in (node.cluster_port, node.metrics_port):
        with Wire(port) as wire, idle_connections(port, OUTSIDE, 100):
            assert not wire.has_ended()


def test_a_full_s3_port_takes_new_clients_and_keeps_those_with_a_key(lab):
    """Regression: it refused every new connection."""
    client = RawClient(lab.add(cores=1, open_files=1024))
    with client.connect() as wire:
        assert client.request("GET", "/", wire=wire).status == 200
        with idle_connections(client.port, HOST, 700):
            assert client.request("GET", "/").status == client.request("GET", "/", wire=wire).status == 200


def test_the_holders_of_a_link_displace_neither_an_upload_nor_the_owner_of_its_key(lab):
    """Regression: their connections counted as the key's own, and the oldest was closed even if it was busy."""
    client = RawClient(lab.add(cores=1, open_files=1024))
    link = client.signer.presign("GET", client.host, "/")
    target = client.signer.presign("PUT", client.host, f"/{BUCKET}/slow")
    with client.connect() as owner, client.connect() as upload, contextlib.ExitStack() as stack:
        assert client.request("GET", "/", wire=owner).status == 200
        upload.send(head_bytes("PUT", target, {"host": client.host, "content-length": 1, "expect": "100-continue"}))
        assert upload.reply().status == 100
        wires = []
        for _ in range(600):
            wires.append(stack.enter_context(client.connect()))
            assert client.exchange(head_bytes("GET", link, {"host": client.host}), wire=wires[-1]).status == 200
        assert wires[0].closed_within(20)
        upload.send(b"x")
        assert upload.final().status == client.request("GET", "/", wire=owner).status == 200


HAPROXY = """
listen port{front}
    mode {mode}
    timeout client 60s
    timeout connect 60s
    timeout server 60s
    bind {host}:{front}
    {option}
    server node {host}:{back} source {source} {header}
"""
NGINX = """
server {{
    listen {host}:{front};
    location / {{
        proxy_pass http://{host}:{back};
        proxy_bind {source};
        proxy_set_header Host $http_host;
        proxy_set_header X-Real-IP $remote_addr;
        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
    }}
}}
"""
HAPROXY_STYLES = {
    "haproxy-proxy-v1": {"mode": "tcp", "option": "", "header": "send-proxy"},
    "haproxy-proxy-v2": {"mode": "tcp", "option": "", "header": "send-proxy-v2"},
    "haproxy-forwarded-for": {"mode": "http", "option": "option forwardfor", "header": ""},
    "haproxy-both": {"mode": "http", "option": "option forwardfor", "header": "send-proxy-v2"},
}


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextlib.contextmanager
def real_proxy(node, style, source, folder):
    """Runs a proxy that connects from `source`. Yields a function that gives a caller the proxy's ports."""
    program, file = style.split("-")[0], folder / "proxy.conf"
    require(program)
    fronts = {node.s3_port: free_port(), node.admin_port: free_port()}
    routes = [{"host": HOST, "front": front, "back": back, "source": source} for back, front in fronts.items()]
    if program == "haproxy":
        file.write_text("".join(HAPROXY.format(**route, **HAPROXY_STYLES[style]) for route in routes))
        command = ["-db", "-f", file]
    else:
        paths = "".join(f"{kind}_temp_path {folder};" for kind in "client_body proxy fastcgi uwsgi scgi".split())
        servers = "".join(NGINX.format(**route) for route in routes)
        main = f"daemon off; master_process off; pid {folder}/pid; events {{}}"
        file.write_text(f"{main} http {{ access_log off; {paths} {servers} }}")
        command = ["-e", "stderr", "-c", file]

    def through(owner):
        made = caller(node, owner.access_key, owner.secret_key)
        made.s3_port, made.admin_port = fronts.values()
        return made

    with subprocess.Popen([shutil.which(program), *command]) as process:
        try:
            until(lambda: all(map(is_listening, fronts.values())))
            yield through
        finally:
            process.kill()


def reads(reader, source, headers):
    """Returns the statuses of a read through the S3 port and of one through the console."""
    client = RawClient(reader)
    link = client.signer.presign("GET", client.host, f"/{BUCKET}/payroll")
    return [
        status(reader.s3_port, link, headers, source),
        send(reader, "GET", CONSOLE_READ, headers=bearer(reader) | headers, source=source)[0],
    ]


@pytest.mark.parametrize("style", [*HAPROXY_STYLES, "nginx"])
def test_both_ports_know_the_client_of_a_real_proxy(node, style, tmp_path):
    with real_proxy(node, style, PROXY, tmp_path) as through:
        office = through(node.office)
        assert reads(office, OFFICE, {}) == [200, 200]
        assert reads(office, OUTSIDE, {}) == reads(office, OUTSIDE, {"x-forwarded-for": OFFICE}) == [403, 403]

        def guess(source, number):
            body = b'{"access_key_id": "UNKNOWN", "secret_access_key": "wrong"}'
            headers = {"content-type": "application/json", "x-forwarded-for": f"198.51.100.{number}"}
            return send(office, "POST", "/api/console/sign-in", body, headers, source)[0]

        # Forged addresses buy no guesses, and the guesser's failures count for nobody else.
        guesser = f"127.0.1.{[*HAPROXY_STYLES, 'nginx'].index(style) + 1}"
        assert any(guess(guesser, number) == 429 for number in range(30))
        assert guess(OFFICE, 0) == 401


@pytest.mark.parametrize("style", ["haproxy-forwarded-for", "nginx"])
def test_a_real_proxy_that_was_not_declared_lends_nobody_its_address(node, style, tmp_path):
    with real_proxy(node, style, OFFICE, tmp_path) as through:
        assert reads(through(node.office), OUTSIDE, {}) == [403, 403]
