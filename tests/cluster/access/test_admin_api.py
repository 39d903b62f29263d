"""The admin API and the console's routes, at a follower of three nodes."""

import concurrent.futures
import json
import os
import pty
import re
import subprocess
import termios
import urllib.parse

import pytest

from support.clients.access import at, caller, fetch, key_command, new_key, outcome, policy, session, statement
from support.clients.admin import bearer, call, remote, remote_command, send, sign_in, signature, url
from support.nodes.lab import BUCKET, MIB, Lab, until
from support.nodes.server import free_port
from support.tools import require


@pytest.fixture(scope="module")
def cluster():
    lab = Lab()
    lab.cluster(3)
    yield lab
    lab.close()


@pytest.fixture
def node(cluster):
    return cluster.follower()


def s3(node, token, method, body=b"", headers=(), **parameters):
    return send(
        node,
        method,
        "/api/console/s3?" + urllib.parse.urlencode({"bucket": BUCKET, **parameters}),
        body,
        {**token, **dict(headers)},
    )


@pytest.mark.ci
def test_every_route_refuses_a_caller_without_the_right(node):
    status, document, _ = send(node, "GET", "/api/openapi.json")
    sign_on = {f"/api/console/sso{step}" for step in ("", "/start", "/finish", "/choose")}
    routes = [
        (method.upper(), path)
        for path, methods in document["paths"].items()
        for method in methods
        if path not in sign_on
    ]
    assert [send(node, "POST", f"/api/console/sso/{step}", {})[0] for step in ("start", "finish", "choose")] == [
        404
    ] * 3
    operations = [path for _, path in routes if path.startswith("/api/v1/")]
    assert status == 200 and len(operations) >= 30
    for name in json.dumps(document).split('"$ref": "#/components/schemas/')[1:]:
        assert name.split('"')[0] in document["components"]["schemas"]

    revoked = new_key(node, "--admin")
    ended = bearer(revoked)
    key_command(node, "revoke", revoked.key_name)
    signed_out = bearer(node)
    assert send(node, "POST", "/api/console/sign-out", headers=signed_out)[0] == 204
    for method, path in sorted(routes, key=lambda route: "sign-out" in route[1]):
        for headers in (
            {},
            {"authorization": "Bearer " + "0" * 64},
            signed_out,
            {"cookie": bearer(node)["authorization"]},
        ):
            assert send(node, method, path, headers=headers)[0] in ((400,) if "sign-in" in path else (401,)), (
                method,
                path,
            )
        if "sign-" not in path:
            assert send(node, method, f"{path}?bucket={BUCKET}", headers=ended)[0] == 401, (method, path)

    admin = new_key(node, "--admin")
    temporary = [
        session(node, owner.boto3("sts").assume_role(RoleArn="arn:xxx:xxx:xxx:xxxx", RoleSessionName="test"))
        for owner in (node, admin)
    ]
    restricted = [
        new_key(node),
        new_key(node, "--read", "*", "--write", "*"),
        new_key(node, statement("*", "*")),
        new_key(node, "--admin", statement("DeleteObject", "*", effect="Deny")),
    ]
    tokens = [bearer(key) for key in restricted]
    for path in operations:
        for key in restricted + temporary:
            assert send(node, "POST", path, {}, signature(key, path, {}))[0] == 403, (path, key.access_key)
        assert {send(node, "POST", path, {}, token)[0] for token in tokens} == {403}, path
        # Only after the right is checked is the request read.
        assert call(admin, path.rsplit("/")[-1], no_such_field=1)[0] == 400, path


# For each level above observe, requests that need it. Every other request with no fields needs only observe.
OPERATE = [
    *(
        (name, {})
        for name in (
            "add-target",
            "update-target",
            "remove-target",
            "test-target",
            "acknowledge-gaps",
            "discard-notifications",
            "verify-replicas",
            "read-changes",
            "create-bucket",
            "change-bucket",
            "delete-bucket",
            "reconcile-key",
            "reconcile-target",
            "put-minio-user",
            "add-minio-service-account",
            "change-minio-policy",
            "attach-minio-policies",
            "set-minio-user-status",
            "edit-minio-service-account",
            "create-iam-user",
            "delete-iam-user",
            "create-iam-access-key",
            "change-iam-access-key",
            "change-iam-policy",
            "set-drive-class",
            "preview-rewind",
            "start-rewind",
            "cancel-rewind",
            "list-history",
            "change-prefix-quota",
            "remove-prefix-quota",
        )
    ),
    ("tune", {"change_log_limit": 2000}),
    ("tune", {"repair_rate": 0}),
    ("tune", {"default_acls": False}),
    ("tune", {"signature_v2": True}),
    ("tune", {"node": "absent", "capacity_bytes": 1}),
    ("can-stop", {"node": "absent", "reserves": True}),
    ("drain", {}),
    ("undrain", {}),
    ("optimize", {"action": "start"}),
    ("scrub", {"action": "cancel"}),
    ("rotate-ca", {"action": "start"}),
    ("create-key", {}),
    ("update-key", {}),
    ("rotate-access-key", {}),
    ("revoke-key", {}),
    ("change-quota", {"bucket": BUCKET, "bytes": 0}),
    ("change-history", {"bucket": BUCKET, "limit_bytes": 0}),
]
LOCAL = [
    ("remove", {}),
    ("remove", {"node": "node3", "force": True, "confirmed": True, "accepted_loss": 1000}),
    ("drain", {"node": "node3", "confirmed": True}),
    ("undrain", {"node": "node3", "confirmed": True}),
    ("change-profile", {"profile": "1+1"}),
    ("change-profile", {"profile": "auto"}),
    ("optimize", {"action": "start", "confirmed": True}),
    ("add-drive", {}),
    ("add-drive", {"path": "/absent", "confirmed": True}),
    ("create-token", {}),
    ("create-token", {"ttl_ms": 60000}),
    ("read-backup", {}),
    ("preview-confirmation", {}),
    ("confirm-recovery", {}),
    ("release-sweep", {}),
    ("change-encryption", {}),
    ("purge-history", {}),
    ("drop-history", {}),
    ("cancel-rewind", {"name": BUCKET, "gives_up": True}),
    ("change-history", {"bucket": BUCKET, "window_s": 0, "confirmed": True}),
    ("tune", {"node": "node3", "zone": "a"}),
    ("tune", {"node": "node3", "host": "a"}),
    ("tune", {"backup_interval_ms": 1000}),
    ("tune", {"audit_limit_bytes": 0}),
    ("tune", {"trust_clock": True, "repair_rate": 0}),
]


def documented_operations(node):
    paths = send(node, "GET", "/api/openapi.json")[1]["paths"]
    return {
        path.removeprefix("/api/v1/"): methods["post"] for path, methods in paths.items() if path.startswith("/api/v1/")
    }


@pytest.mark.ci
def test_no_s3_credential_can_destroy_data_or_obtain_the_keys_of_the_cluster(node):
    """Regression: the root credential removed two of three nodes by force, and with them versions under COMPLIANCE
    retention."""
    admin = new_key(node, "--admin")
    for operation, request in LOCAL:
        for status, error in (
            call(node, operation, **request),
            call(admin, operation, **request),
            send(node, "POST", f"/api/v1/{operation}", request, bearer(node))[:2],
        ):
            assert status == 403 and "needs the level local" in error["message"], (operation, request, error)
    # Without the confirmation, a drain that lowers the profile only states that.
    assert call(admin, "drain", node="node3")[1]["applied"] is False
    status = node.status()
    assert status["data"]["profile"] == "4+2" and [member["state"] for member in status["members"]] == ["active"] * 3


@pytest.mark.ci
def test_the_openapi_document_states_the_levels(node):
    for operation, route in documented_operations(node).items():
        needs = [
            (level, request)
            for level, cases in (("operate", OPERATE), ("local", LOCAL))
            for name, request in cases
            if name == operation
        ]
        least = next((level for level, request in needs if not request), "observe")
        assert route["x-level"] == least and f"the level {least}" in route["description"], operation
        assert {higher["level"] for higher in route["x-higher-levels"]} == {level for level, _ in needs} - {least}, (
            operation
        )
        assert ("2XX" in route["responses"]) == (least != "local"), operation


@pytest.mark.ci
def test_a_read_only_administrator_sees_everything_and_changes_nothing(node):
    name = "observer"
    created = call(node, "create-key", name=name, permissions={"is_read_only_admin": True})[1]
    observer = caller(node, created["access_key_id"], created["secret_access_key"])
    assert (created["read_only_admin"], created["admin"]) == (True, False)
    assert [sign_in(key)[1]["level"] for key in (node, observer, new_key(node))] == ["operate", "observe", None]
    for level, cases in (("operate", OPERATE), ("local", LOCAL)):
        for operation, request in cases:
            status, error = call(observer, operation, **request)
            assert status == 403 and f"needs the level {level}" in error["message"], (operation, request, error)
    for operation, route in documented_operations(node).items():
        assert (call(observer, operation)[0] == 403) == (route["x-level"] != "observe"), operation
    for words in [
        "status",
        "jobs",
        "metrics",
        "damaged",
        f"quota {BUCKET}",
        "tune --node node1",
        "profile",
        "key list",
        f"key show {name}",
    ]:
        code, said = remote(observer, *words.split())
        assert code == 0, (words, said)
    code, said = remote(observer, "key", "update", name, "--admin")
    assert code == 1 and "read-only" in said, said

    assert outcome(observer.boto3().list_objects_v2, Bucket=BUCKET) == "AccessDenied"
    temporary = session(node, observer.boto3("sts").assume_role(RoleArn="arn:xxx:xxx:xxx:xxxx", RoleSessionName="test"))
    assert call(temporary, "get-status")[0] == 403
    for more in ({"is_admin": True}, {"policy": policy(statement("*", "*", effect="Deny"))}):
        assert call(node, "update-key", name=name, permissions={"is_read_only_admin": True, **more})[0] == 400
    token = bearer(observer)
    key_command(node, "update", name, "--no-permissions")
    assert send(node, "POST", "/api/v1/get-status", {}, token)[0] == 403
    assert key_command(node, "update", name, "--read-only-admin")["read_only_admin"]


def test_a_signature_covers_the_operation_the_body_and_the_service(node):
    path, body = "/api/v1/show-key", {"name": "a"}
    for sent_path, sent_body, service in [
        ("/api/v1/revoke-key", body, "hamster"),
        (path, {"name": "b"}, "hamster"),
        (path, body, "sts"),
    ]:
        assert (
            send(node, "POST", sent_path, sent_body, signature(node, path, body, service), source="127.0.0.9")[0] == 401
        )
    assert call(node, "show-key", name="a") == (
        404,
        {"code": "NotFound", "message": 'no key has the name "a": `hamster key list` shows the keys'},
    )
    assert call(node, "scrub", action="show")[1]["progress"]["state"] != "running"
    assert call(node, "get-status")[1].keys() == node.status().keys()


def test_guessing_is_slow_but_blocks_neither_the_key_nor_open_sessions(node):
    token, wrong = bearer(node), caller(node, node.access_key, "wrong-secret")
    with concurrent.futures.ThreadPoolExecutor(30) as pool:
        statuses = list(pool.map(lambda _: sign_in(wrong, source="127.0.0.7")[0], range(30)))
    assert statuses.count(401) <= 13 and statuses.count(429) >= 17, statuses
    assert sign_in(node, source="127.0.0.7")[0] == sign_in(node)[0] == 200
    assert send(node, "POST", "/api/v1/get-status", headers=token, source="127.0.0.7")[0] == 200
    assert sign_in(wrong, source="127.0.0.8") == sign_in(caller(node, "UNKNOWN", "wrong-secret"), source="127.0.0.8")
    assert "refused a credential" in node.log() and "wrong-secret" not in node.log()


def test_policies_see_the_browser_and_objects_arrive_inert(node):
    page = b"<script>alert(1)</script>"
    assert s3(node, bearer(node), "PUT", page, {"content-type": "text/html"}, key="a/../a b+.html")[0] == 200
    assert node.s3().get_object(Bucket=BUCKET, Key="a/../a b+.html")["ContentType"] == "text/html"
    token = bearer(
        new_key(node, statement("GetObject", f"{BUCKET}/*", Condition={"IpAddress": {"aws:SourceIp": "127.0.0.5"}}))
    )
    query = "/api/console/s3?" + urllib.parse.urlencode(
        {"bucket": BUCKET, "key": "a/../a b+.html", "response-content-type": "text/html"}
    )
    assert send(node, "GET", query, headers={**token, "x-forwarded-for": "127.0.0.5"})[0] == 403
    status, body, headers = send(node, "GET", query, headers=token, source="127.0.0.5")
    assert (status, body, headers["content-type"], headers["content-disposition"]) == (
        200,
        page,
        "application/octet-stream",
        "attachment",
    )
    assert headers["content-security-policy"].startswith("sandbox") and "access-control-allow-origin" not in headers
    only_tls = bearer(
        new_key(node, statement("GetObject", f"{BUCKET}/*", Condition={"Bool": {"aws:SecureTransport": "true"}}))
    )
    assert send(node, "GET", query, headers={**only_tls, "x-forwarded-proto": "https"})[0] == 403


def test_cancelling_a_rotation_of_the_ca_is_refused_and_not_ignored(node):
    status, error = call(node, "rotate-ca", action="cancel")
    assert status == 400 and "cannot cancel" in error["message"], error


def test_a_link_that_is_too_long_is_refused(node):
    """Regression: the signer panicked, so any key could stop the node."""
    request, token = {"bucket": "b", "key": "k", "endpoint": "http://h", "seconds": 1}, bearer(new_key(node))
    for long in ({"version_id": "!" * 21800}, {"bucket": "!" * 21800}, {"endpoint": "http://" + "h" * 65400}):
        assert send(node, "POST", "/api/console/share", {**request, **long}, token)[0] == 400


def test_links_end_with_their_key(node):
    objects, key = node.fill("linked", 1, MIB), new_key(node, "--read", BUCKET)
    token, name = bearer(key), {"bucket": BUCKET, "key": "linked0"}
    first, second = [send(node, "POST", "/api/console/download", name, token)[1]["url"] for _ in range(2)]
    shared = send(node, "POST", "/api/console/share", {**name, "endpoint": node.endpoint, "seconds": 60}, token)[1][
        "url"
    ]
    assert (
        send(node, "GET", first)[1] == objects["linked0"]
        and send(node, "GET", first)[0] == 401
        and fetch(shared) == 200
    )
    key_command(node, "revoke", key.key_name)
    assert send(node, "GET", second)[0] == 401 and fetch(shared) == 403


@pytest.mark.ci
def test_commands_work_without_a_data_directory(node, tmp_path):
    admin = new_key(node, "--admin")
    for words in [
        "status",
        "jobs",
        "metrics",
        "damaged",
        "quota",
        "tune",
        "profile",
        "can-stop",
        "key list",
        "key create far",
    ]:
        code, said = remote(admin, *words.split())
        assert code == 0 or "NO: " in said, (words, said)
    for words in [
        "token",
        "recover --confirm",
        f"backup {tmp_path}/backup",
        "profile 1+1 --yes",
        f"drain {node.name} --yes",
        f"remove {node.name}",
    ]:
        code, said = remote(admin, *words.split())
        assert code == 1 and "needs the level local" in said and "--data-dir" in said, (words, said)
    assert not list(tmp_path.iterdir())
    assert f"the key {admin.key_name} from 127.0.0.1" in node.log()
    for key, endpoint, expected in [
        (new_key(node), None, (1, "admin key")),
        (caller(node, "NOBODY", "wrong-secret"), None, (1, "is wrong")),
        (admin, node.endpoint, (3, "admin port")),
        (admin, "http://127.0.0.1:1", (3, "no response")),
    ]:
        code, said = remote(key, "status", endpoint=endpoint)
        assert code == expected[0] and expected[1] in said, said


def test_a_prediction_is_true(cluster):
    node, victim = cluster.leader(), cluster.follower()
    node.fill("predicted", 2, MIB)
    cluster.healed()
    numbers = {member["name"]: member["number"] for member in node.status()["members"]}
    predicted = call(node, "predict-failure", targets=[{"node": numbers[victim.name]}])[1]
    assert predicted["has_quorum"] and predicted["unreadable"]["blobs"] == 0 and predicted["critical"]["blobs"] >= 2
    worse = call(
        node, "predict-failure", targets=[{"node": number} for name, number in numbers.items() if name != node.name]
    )[1]
    assert not worse["has_quorum"] and worse["unreadable"]["blobs"] >= 2 and worse["examples"]
    assert call(node, "predict-failure", targets=[{"node": 9}])[0] == 404
    with cluster.without(victim):
        assert node.status()["data"]["critical"] == predicted["critical"]
        shards = call(node, "locate-object", bucket=BUCKET, key="predicted0")[1]["blobs"][0]["shards"]
        assert {shard["node"]: shard["state"] for shard in shards} == {
            name: "down" if name == victim.name else "available" for name in numbers
        }


def test_without_a_quorum_only_the_root_credential_works(lab):
    node, *others = lab.cluster(3)
    admin = new_key(node, "--admin")
    for other in others:
        other.kill()
    node.wait_unready("quorum")
    assert call(node, "get-status")[1]["health"]["status"] == "ERROR"
    status, error = call(admin, "get-status")
    assert status == 503 and "only the root credential" in error["message"]


def test_a_node_is_drained_through_the_api_and_removes_itself_only_with_its_own_key(lab):
    first, *_, node = lab.cluster(4)
    admin = at(node, new_key(first, "--admin"))
    code, said = remote(admin, "drain", node.name)
    assert code == 0, said
    code, said = remote(admin, "remove", node.name)
    assert code == 1 and "needs the level local" in said, said
    # A removal is refused until the voters have caught up with the drain.
    lab.settle()
    node.does("remove", node.name)
    assert len(first.status()["members"]) == 3


def test_with_tls_only_metrics_and_health_remain_in_plain_http(lab, tmp_path):
    require("openssl", "curl")
    cert, key = tmp_path / "cert", tmp_path / "key"
    subprocess.run(
        [
            "openssl",
            *"req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1".split(),
            "-addext",
            "basicConstraints=CA:FALSE",
            "-out",
            cert,
            "-keyout",
            key,
        ],
        check=True,
        capture_output=True,
    )
    node = lab.add(serve_args=["--admin-tls-cert", cert, "--admin-tls-key", key])
    secure = url(node).replace("http", "https")
    assert node.admin("/metrics")[0] == 200 and node.admin("/")[0] == 403 and call(node, "get-status")[0] == 403
    assert remote(node, "status", "--ca", cert, endpoint=secure)[0] == 0
    assert remote(node, "status", endpoint=secure)[0] == 3
    curl = [
        "curl",
        "-sf",
        "--noproxy",
        "*",
        "--cacert",
        cert,
        "--aws-sigv4",
        "aws:amz:any:hamster",
        "--user",
        f"{node.access_key}:{node.secret_key}",
    ]
    assert json.loads(subprocess.check_output([*curl, "--json", '{"name": "app"}', f"{secure}/api/v1/create-key"]))[
        "secret_access_key"
    ]


@pytest.mark.ci
def test_the_metrics_port_serves_metrics_and_health_and_nothing_else(lab):
    port = free_port()
    node = lab.add(extra_env={"HAMSTER_METRICS": f"127.0.0.1:{port}"})
    monitor = at(node, node)
    monitor.admin_port = port
    assert [monitor.admin(path)[0] for path in ("/health/live", "/health/ready")] == [200, 200]
    assert "hamster_ready 1" in monitor.admin("/metrics")[1]
    assert {monitor.admin(path)[0] for path in ("/", "/assets/app.js", "/api/openapi.json")} == {404}
    assert call(monitor, "get-status")[0] == sign_in(monitor)[0] == 404
    assert call(node, "get-status")[0] == 200 and node.is_ready()
    code, said = node.run_command("serve", "--admin", f"127.0.0.1:{port}")
    assert code == 2 and "--admin and --metrics both use" in said, said


def test_status_watch_refreshes_in_place_and_outlives_the_node(lab):
    node, (screen, terminal), seen = lab.add(), pty.openpty(), []
    watch = subprocess.Popen(remote_command(node, "status", "--watch"), env=node.env(), stdout=terminal)

    def shows(text):
        until(lambda: seen.append(os.read(screen, 1 << 16).decode()) or text in "".join(seen), what=text)
        assert "\x1b[H" in "".join(seen)
        seen.clear()

    try:
        shows("leader")
        node.kill()
        shows("no status: no response")
        node.start()
        shows("leader")
    finally:
        watch.kill()
        watch.wait()


def in_terminal(node, *words, until_text, rows=50, columns=120, **environment):
    """Returns what a command prints to a terminal of this size, up to a text."""
    (screen, terminal), seen = pty.openpty(), []
    termios.tcsetwinsize(terminal, (rows, columns))
    process = subprocess.Popen(
        remote_command(node, *words),
        env={**node.env(), "TERM": "xterm", "NO_COLOR": "", **environment},
        stdout=terminal,
    )
    try:
        until(lambda: seen.append(os.read(screen, 1 << 16).decode()) or until_text in "".join(seen), what=until_text)
        return "".join(seen).split(until_text)[0]
    finally:
        process.kill()
        process.wait()


@pytest.mark.ci
def test_status_names_the_cause_first_and_suits_its_terminal(lab):
    lab.cluster(3)[0].fill("sample", 3, 1 << 20)
    lost = lab.follower()
    lost.kill()
    node = lab.follower()
    node.shows(lambda status: {"node_down", "critical"} <= {check["name"] for check in status["health"]["checks"]})
    assert re.search(f"{lost.name} (is|has been) down", node.does("status").splitlines()[1])
    assert "\x1b" not in node.does("status")
    node.shows(lambda status: [finding["status"] for finding in status["health"]["findings"]].count("ERROR") == 1)
    assert f"{node.name}/1 " in node.does("status", "--cores") and f"{node.name}/1 " not in node.does("status")
    assert f"{node.name}/1 " not in node.does("status", "--cores", lab.leader().name)
    assert node.run_command("status", "--cores", "nobody")[0] == 2
    assert "\x1b[1;31mERROR\x1b[0m" in in_terminal(node, "status", until_text="tolerates")
    assert "\x1b" not in in_terminal(node, "status", until_text="tolerates", NO_COLOR="1")
    frame = in_terminal(node, "status", "--watch", until_text="\x1b[J", rows=20, columns=60)
    lines = re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", frame).splitlines()
    assert len(lines) == 19 and max(map(len, lines)) < 60 and lines[-1].endswith("more lines without --watch)")
    said = subprocess.run([node.binary, "status"], cwd="/", env=node.env(), capture_output=True, text=True).stderr
    assert "--data-dir" in said and "init" not in said


@pytest.mark.ci
def test_requests_whose_size_multiplies_their_cost_have_limits(node):
    """Regression: a read-only administrator stalled the core that runs Raft by matching 64 KB against wildcards."""
    observer = new_key(node, "--read-only-admin")
    check = {"name": observer.key_name, "action": "s3:GetObject", "resource": f"arn:aws:s3:::{'b' * 63}/{'k' * 1024}"}
    assert call(observer, "check-key", **check, context=["aws:UserAgent=" + "a" * 1000])[0] == 200
    for more in (
        {"resource": "a" * 64000},
        {"resource": "arn:" + "a" * 64000},
        {"context": ["aws:UserAgent=" + "a" * 60000]},
        {"context": ["aws:UserAgent="] * 100},
    ):
        assert call(observer, "check-key", **{**check, **more})[0] == 400, str(more)[:40]
    status, error = call(observer, "read-trace", id=1, filter={"statuses": [7] * 10000})
    assert status == 400 and "at most 100" in error["message"], error
    # Operations beyond a key's limit wait for their turn.
    with concurrent.futures.ThreadPoolExecutor(24) as pool:
        assert set(pool.map(lambda _: call(observer, "check-key", **check)[0], range(48))) == {200}


def test_the_addresses_of_minios_console_lead_to_the_console(lab):
    node = lab.add()
    for path, location in (("/login", "./"), ("/minio/login", "../"), ("/minio/index.html", "../")):
        status, _, headers = send(node, "GET", path)
        assert (status, headers["Location"]) == (303, location)
