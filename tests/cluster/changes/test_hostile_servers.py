"""Every outgoing client against servers that send malformed, endless and slow replies.

Each call must end and fail, and the node must go on within its memory. The servers of one test attack at the same
time."""

import concurrent.futures
import contextlib
import itertools
import json
import pathlib
import struct
import subprocess

import pytest

from support.clients import admin
from support.clients.changes import root, rules, versioned
from support.nodes.lab import BUCKET, MIB, until
from support.nodes.server import binary
from support.services import hostile
from support.services.hostile import BROKEN, HTTP, KAFKA, Hostile, broker_until, forward, response
from support.services.minio import start_import
from support.services.receiver import notify
from support.services.tokens import public_key


@pytest.fixture
def servers():
    """Returns a function that starts a server for each of some replies."""
    started = []

    def start(replies, *script):
        made = {name: Hostile(reply, *script) for name, reply in replies.items()}
        started.extend(made.values())
        return made

    yield start
    for server in started:
        server.stop()


@pytest.fixture
def node(lab):
    node = lab.add(serve_args=["--memory", "160MiB"])
    before = node.memory_bytes("VmHWM")
    yield node
    assert node.alive(), node.log_tail()
    node.check(node.fill("afterwards", 1, 10))
    assert node.memory_bytes("VmHWM") - before < 100 * MIB


@pytest.fixture
def secret(tmp_path):
    (tmp_path / "secret").write_text("a-secret\n")
    return ["--secret-file", tmp_path / "secret"]


def wait_for_ends(attackers):
    try:
        until(lambda: all(server.ended for server in attackers.values()), 150)
    except AssertionError:
        pytest.fail(f"no call has ended at {[name for name, server in attackers.items() if not server.ended]}")


def at_once(call, attackers, threads=32):
    with concurrent.futures.ThreadPoolExecutor(threads) as pool:
        return dict(zip(attackers, pool.map(call, attackers.values())))


def send_event(node, attackers, flags_of):
    """Sends an event to each server. Returns a function that gives their rules by name."""
    added = [node.report("target", "add", f"t{server.port}", *flags_of(server)) for server in attackers.values()]
    notify(root(node), BUCKET, *(target["arn"] for target in added))
    node.fill("k", 1, 10)
    wait_for_ends(attackers)
    names = {f"t{server.port}": name for name, server in attackers.items()}
    return lambda: {names[rule["target"]]: rule for rule in rules(node)}


def test_webhook(node, servers):
    current = send_event(node, servers(HTTP), lambda server: ["--webhook", server.endpoint])
    until(lambda: all(rule["done"] or rule["refused"] for rule in current().values()), 90)
    assert not [name for name in BROKEN if current()[name]["done"]]
    assert node.metric("hamster_panics_total") == 0


@pytest.mark.parametrize("stage", ["VERSIONS", "HANDSHAKE", "AUTHENTICATE", "METADATA", "PRODUCE"])
def test_kafka(node, servers, secret, stage):
    has_sasl = stage in ("HANDSHAKE", "AUTHENTICATE")
    flags = ["--topic", "events", *(["--sasl", "scram-sha-256", "--user", "u", *secret] if has_sasl else [])]
    attackers = servers(KAFKA, broker_until(getattr(hostile, stage)))
    current = send_event(node, attackers, lambda server: ["--kafka", server.address, *flags])
    until(lambda: all(rule["state"] == "failing" and not rule["done"] for rule in current().values()), 60)


@pytest.mark.ci
def test_a_panic_in_the_kafka_client_fails_its_call_and_is_logged_and_counted(node, servers, secret):
    """Regression: four bytes from a broker aborted one node after another."""
    (server,) = servers({"": KAFKA["short challenge"]}, broker_until(hostile.AUTHENTICATE)).values()
    sasl = ["--sasl", "scram-sha-256", "--user", "u", *secret]
    node.does("target", "add", "queue", "--kafka", server.address, "--topic", "events", *sasl)
    for count in (1, 2):
        assert "panicked" in node.refuses("target", "test", "queue")
        assert node.metric("hamster_panics_total") == count
    node.wait_logged("a bug made one call fail")


def producers(node):
    """Returns the folders in /proc of a node's children, including those that it has not reaped."""
    found = []
    for status in pathlib.Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if f"\nPPid:\t{node.pid}\n" in status.read_text():
                found.append(status.parent)
    return found


def add_broker(node, name, server, *flags):
    return node.report("target", "add", name, "--kafka", server.address, "--topic", "events", *flags)["arn"]


def test_unfinished_frames_of_many_partitions_stay_within_the_memory(node):
    """Regression: each connection had a limit of its own."""
    proper = broker_until(None, partitions=250)

    class Broker(Hostile):
        def serve_kafka(self, connection, stream):
            while size := stream.read(4):
                request = stream.read(int.from_bytes(size, "big"))
                kind, version, number = struct.unpack(">hhi", request[:8])
                connection.sendall(hostile.frame(number, proper(self, kind, version, request)))
                if kind == hostile.METADATA and b"events" in request and connection is not self.first:
                    return self.attack(connection, hostile.endless(struct.pack(">i", MIB) + bytes(MIB - 1), b"", 0.5))
                if kind == hostile.METADATA:
                    self.first = self.first or connection

    with contextlib.ExitStack() as stack:
        server = Broker(None)
        server.first = None
        stack.callback(server.stop)
        add_broker(node, "queue", server)
        assert "raise --memory" in node.refuses("target", "test", "queue")
    assert not producers(node)


@pytest.mark.parametrize("end", ["deadline", "removal", "kill"])
def test_endless_rounds_of_scram_end_with_their_call(lab, servers, secret, end):
    """Regression: a thread computed for an hour."""
    node, proper, challenges = lab.add(), broker_until(None), []

    def script(server, kind, version, request):
        if kind != hostile.AUTHENTICATE:
            return proper(server, kind, version, request)
        challenges.append(b"r=" + request.split(b",r=")[1] + b"x,s=c2FsdA==,i=4294967295")
        return struct.pack(">hhi", 0, -1, len(challenges[-1])) + challenges[-1]

    (server,) = servers({"": None}, script).values()
    arn = add_broker(node, "queue", server, "--sasl", "scram-sha-256", "--user", "u", *secret)
    if end == "deadline":
        assert "within 15 s" in node.refuses("target", "test", "queue")
        assert challenges and not producers(node)
        return
    notify(root(node), BUCKET, arn)
    node.fill("k", 1, 10)
    until(lambda: challenges)
    (child,) = producers(node)
    shown = (child / "cmdline").read_text() + (child / "environ").read_text()
    assert "a-secret" not in shown and node.secret_key not in shown
    assert not [link for link in (child / "fd").iterdir() if str(link.readlink()).startswith("/")]
    if end == "removal":
        root(node).put_bucket_notification_configuration(Bucket=BUCKET, NotificationConfiguration={})
        node.does("target", "discard", "queue", "--yes")
        until(lambda: not rules(node))
        node.does("target", "remove", "queue")
        until(lambda: not producers(node), 10)
    else:
        node.kill()
        until(lambda: has_ended(child), 10)


def has_ended(process):
    try:
        return "\nState:\tZ" in (process / "status").read_text()
    except OSError:
        return True


def test_silent_brokers_leave_memory_for_a_healthy_one(lab, servers):
    """Regression: each call reserved an eighth of the memory for replies, however large that was."""
    node, asked = lab.add(serve_args=["--memory", "2GiB"]), set()
    silent = servers(dict.fromkeys(range(7), KAFKA["silence"]), lambda server, *_: asked.add(server))
    add_broker(node, "good", servers({"": None}, broker_until(None))[""])
    notify(root(node), BUCKET, *(add_broker(node, f"t{name}", server) for name, server in silent.items()))
    node.fill("k", 1, 10)
    until(lambda: len(asked) == 7)
    node.does("target", "test", "good")


def test_many_healthy_brokers_get_their_records_with_the_least_memory(lab, servers):
    node = lab.add(serve_args=["--memory", "128MiB"])
    brokers = servers(dict.fromkeys(range(8)), broker_until(None))
    notify(root(node), BUCKET, *(add_broker(node, f"t{name}", server) for name, server in brokers.items()))
    node.fill("k", 300, 10)
    until(lambda: [rule["done"] for rule in rules(node)] == [300] * 8, 120)
    assert 1 <= len(producers(node)) <= 6


def replicate_to(node, attackers, secret, prepare):
    """Replicates the bucket `box` to each server."""
    s3, entries = root(node), []
    versioned(s3, "box")
    versioned(s3, "replica")
    prepare(s3)
    secret[1].write_text(node.secret_key)
    for number, server in enumerate(attackers.values()):
        name = f"t{server.port}"
        node.does("target", "add", name, "--s3", server.endpoint, "--access-key-id", node.access_key, *secret)
        entries.append(
            {
                "ID": name,
                "Status": "Enabled",
                "Priority": number,
                "Filter": {"Prefix": ""},
                "DeleteMarkerReplication": {"Status": "Disabled"},
                "Destination": {"Bucket": "arn:aws:s3:::replica", "Account": name},
            }
        )
    s3.put_bucket_replication(Bucket="box", ReplicationConfiguration={"Role": name, "Rules": entries})


def other_server(_, method, target, head):
    """Answers the probe as a server that is no Hamster."""
    if target == "/replica":
        return response()
    if target.startswith(("/replica?versioning", "/replica?object-lock")):
        return response("<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")


@pytest.mark.parametrize("kind", ["hamster", "other", "listing"])
def test_replica(node, servers, secret, kind):
    def script(server, method, target, head):
        if kind == "hamster":
            return target == "/replica" and forward(node, head)
        # The replicator lists a key that it does not find.
        if kind == "listing" and target.startswith("/replica/"):
            return response(status=404)
        return other_server(server, method, target, head)

    attackers = servers(HTTP, script)
    replicate_to(node, attackers, secret, lambda s3: s3.put_object(Bucket="box", Key="k", Body=b"x"))
    wait_for_ends(attackers)
    until(lambda: all(rule["replication"]["failed"] or rule["last_error"] for rule in rules(node)), 240)
    assert not any(rule["done"] for rule in rules(node)) and node.metric("hamster_panics_total") == 0


def test_the_probe_of_a_replica(node, servers, secret):
    def probe(server):
        node.does("target", "add", f"t{server.port}", "--s3", server.endpoint, "--access-key-id", "id", *secret)
        return node.refuses("target", "test", f"t{server.port}")

    attackers = servers(HTTP)
    assert "\x1b" not in "".join(at_once(probe, attackers, 6).values())
    wait_for_ends(attackers)


def test_endless_listings_of_a_replica_stay_within_the_memory(node, servers, secret):
    """Regression: each of 48 threads read up to 32 MiB."""

    def script(server, method, target, head):
        if not target.startswith("/replica/"):
            return other_server(server, method, target, head)
        return response(b"" if method == "HEAD" else b"<Error><Code>NoSuchKey</Code></Error>", status=404)

    attackers = servers({"": HTTP["endless body"]}, script)
    replicate_to(node, attackers, secret, lambda s3: [s3.put_object(Bucket="box", Key=f"k{n}") for n in range(16)])
    until(lambda: [rule["replication"]["failed"] for rule in rules(node)] == [16], 120)
    assert "raise --memory" in node.checks()["replication_failed"]


@pytest.mark.ci
def test_a_copy_without_a_stated_size_is_not_taken_for_an_empty_one(node, servers, secret):
    """Regression: a missing Content-Length was read as 0."""
    head = b'HTTP/1.1 200 OK\r\nconnection: close\r\netag: "d41d8cd98f00b204e9800998ecf8427e"\r\n\r\n'

    def script(server, method, target, lines):
        return response(status=501) if "tagging" in target else other_server(server, method, target, lines)

    replicate_to(node, servers({"": lambda: [head]}, script), secret, lambda s3: s3.put_object(Bucket="box", Key="k"))
    until(lambda: "without a Content-Length" in node.checks().get("replication_failed", ""))


def provider_until(stage):
    def script(server, method, target, head):
        paths = {"jwks_uri": "/keys", "authorization_endpoint": "/authorise", "token_endpoint": "/token"}
        discovery = {"issuer": server.endpoint, **{name: server.endpoint + path for name, path in paths.items()}}
        if stage not in target:
            return response(json.dumps({"keys": [public_key()]} if target == "/keys" else discovery))

    return script


@pytest.mark.parametrize("stage", ["openid-configuration", "keys"])
def test_the_keys_of_an_issuer(node, servers, stage):
    def create(server):
        trust = ["--oidc-issuer", server.endpoint, "--oidc-audience", "a", "--oidc-claim", "sub=me"]
        return node.refuses("key", "create", f"role{server.port}", "--read", BUCKET, *trust)

    attackers = servers(HTTP, provider_until(stage))
    assert all("cannot fetch the issuer's keys" in said for said in at_once(create, attackers, 6).values())
    wait_for_ends(attackers)
    assert node.metric("hamster_panics_total") == 0


def test_the_token_endpoint(lab, servers):
    (server,) = servers({"": None}, provider_until("token")).values()
    node = lab.node()
    node.serve_args += ["--sso-issuer", server.endpoint, "--sso-client-id", "c", "--console-url", admin.url(node) + "/"]
    node.start()
    for number, (name, server.reply) in enumerate(HTTP.items()):

        def post(step, body):
            headers = {"content-type": "application/json"}
            return admin.send(node, "POST", f"/api/console/sso/{step}", body, headers, f"127.9.1.{number + 1}")[:2]

        _, start = post("start", {})
        state = start["url"].split("state=")[1].split("&")[0]
        status, reply = post("finish", {"flow": start["flow"], "state": state, "code": "code"})
        assert status >= 500, (name, reply)
        until(lambda: server.ended == number + 1, what=name)
    assert node.metric("hamster_panics_total") == 0


def test_the_cli_with_endpoint(node, servers):
    def status(server):
        command = [binary(), "status", "--endpoint", server.endpoint]
        return subprocess.run(command, env=node.env(), cwd="/", capture_output=True, text=True, timeout=150)

    replies = {**HTTP, "message": lambda: response('{"message": "\\u001b[2J"}', 500)}
    for name, done in at_once(status, servers(replies)).items():
        assert done.returncode in (1, 3) and done.stderr and "\x1b" not in done.stderr, (name, done)


def endless_pages(document):
    numbers = itertools.count()
    return lambda: response(document % next(numbers))


@pytest.mark.parametrize("stage", ["buckets", "listing", "object"])
def test_import(node, servers, stage):
    node.fill("k", 1, 10)
    is_hostile = {
        "buckets": lambda target: True,
        "listing": lambda target: "max-keys=1000" in target,
        "object": lambda target: target.startswith(f"/{BUCKET}/k0"),
    }[stage]
    pages = {
        "buckets": "<R><Buckets/><ContinuationToken>%d</ContinuationToken></R>",
        "listing": "<R><IsTruncated>true</IsTruncated><NextKeyMarker>%d</NextKeyMarker></R>",
        "object": "%d",
    }[stage]

    def run(server):
        server.access_key, server.secret_key = node.access_key, node.secret_key
        flags = [] if stage == "buckets" else [BUCKET, "--to-bucket", f"copy{server.port}"]
        process = start_import(server, node, *flags, stderr=subprocess.STDOUT)
        try:
            return process.communicate(timeout=400)[0], process.returncode
        finally:
            process.kill()

    replies = {**HTTP, "endless pages": endless_pages(pages)}
    attackers = servers(replies, lambda _, method, target, head: not is_hostile(target) and forward(node, head))
    for name, (said, code) in at_once(run, attackers).items():
        assert code in (1, 3) and "\x1b" not in said, (name, code, said)
    wait_for_ends(attackers)
