"""Single sign-on against a real OpenID provider, at the followers of three nodes. test_console.py does it in a
browser."""

import concurrent.futures
import http.server
import itertools
import json
import shutil
import signal
import threading
import time
import urllib.parse

import pytest

from support.clients.access import ACCOUNT, fetch, key_command, new_key, outcome, policy, session, statement
from support.clients.admin import bearer, call, send
from support.nodes.lab import BUCKET, Lab, until
from support.services.provider import TOOLS, Provider, add_node, role_flags
from support.services.tokens import held_issuer

pytestmark = pytest.mark.skipif(not all(map(shutil.which, TOOLS)), reason="no node, npm or openssl")
PEOPLE = {
    "u-ann": {"email": "ann@example.com", "email_verified": True, "preferred_username": "ann", "groups": ["staff"]},
    "u-bob": {"email": "bob@example.com", "email_verified": True, "preferred_username": "bob", "groups": ["staff"]},
    "u-ann/x": {
        "email": "ann@example.com",
        "email_verified": False,
        "preferred_username": "ann/x",
        "groups": ["staff"],
    },
    "u-nameless": {"groups": ["staff"]},
    "u-eve": {"preferred_username": "eve", "groups": ["guests"]},
    "u-olga": {"email": "olga@example.com", "email_verified": True, "groups": ["ops", "staff"]},
    "u-max": {"preferred_username": "max", "groups": ["auditors"]},
}
HOMES = ("id/${aws:userid}", "mail/${jwt:email}", "name/${jwt:preferred_username}")
_addresses = (f"127.9.0.{number}" for number in itertools.count(1))


@pytest.fixture(scope="module")
def cluster():
    lab, provider = Lab(), Provider(PEOPLE)
    for _ in range(3):
        add_node(lab, provider, serve_args=["--access-log", "json"])
    provider.start()
    lab.settle()
    lab.provider, node = provider, lab.follower()
    homes = statement("GetObject PutObject", *(f"{BUCKET}/{home}/*" for home in HOMES))
    lab.staff = new_key(node, *role_flags(provider, "groups=staff"), homes).key_name
    key_command(node, "create", "operators", "--admin", *role_flags(provider, "groups=ops"))
    key_command(node, "create", "auditors", "--read-only-admin", *role_flags(provider, "groups=auditors"))
    key_command(node, "create", "other-application", "--admin", *role_flags(provider, "groups=*", client_id="wiki"))
    yield lab
    provider.kill()
    lab.close()


class Visitor:
    """A browser's tab, with an address of its own so that its failures throttle no other."""

    def __init__(self, node, provider):
        self.node, self.provider, self.address = node, provider, next(_addresses)
        self.headers = {"content-type": "application/json"}

    def post(self, path, body):
        status, reply, _ = send(self.node, "POST", f"/api/{path}", body, self.headers, self.address)
        if status == 200 and "token" in reply:
            self.headers["authorization"] = f"Bearer {reply['token']}"
        return status, reply

    def authorise(self, subject):
        """Returns the provider's response, with the flow that it belongs to."""
        status, start = self.post("console/sso/start", {})
        assert status == 200, start
        return {"flow": start["flow"], **self.provider.log_in(start["url"], subject)}

    def finish(self, response):
        return self.post("console/sso/finish", response)

    def sign_in(self, subject):
        return self.finish(self.authorise(subject))

    def s3(self, method, key):
        return send(
            self.node,
            method,
            "/api/console/s3?" + urllib.parse.urlencode({"bucket": BUCKET, "key": key}),
            b"",
            self.headers,
        )[0]


@pytest.fixture
def visit(cluster):
    cluster.provider.tamper()
    return lambda node=None: Visitor(node or cluster.follower(), cluster.provider)


def test_a_group_selects_the_role_and_each_person_has_a_home_folder(cluster, visit):
    ann, bob, impostor = visit(), visit(), visit()
    status, report = ann.sign_in("u-ann")
    assert (status, report["name"], report["person"], report["level"]) == (200, cluster.staff, "ann@example.com", None)
    assert bob.sign_in("u-bob")[0] == impostor.sign_in("u-ann/x")[0] == 200
    for folder in (f"id/{cluster.staff}:u-ann", "mail/ann@example.com", "name/ann"):
        assert [person.s3("PUT", f"{folder}/x/file") for person in (ann, bob, impostor)] == [200, 403, 403], folder
    assert impostor.s3("PUT", f"id/{cluster.staff}:u-ann%2Fx/file") == 200
    assert ann.post("v1/get-status", {})[0] == 403

    def logged_people():
        return {
            json.loads(line)["person"]
            for line in ann.node.log().splitlines()
            if line.startswith("{") and "mail/ann" in line
        }

    until(lambda: logged_people() == {"ann@example.com", "bob@example.com", "u-ann/x"})
    link = {"bucket": BUCKET, "key": "name/ann/x/file", "endpoint": ann.node.endpoint}
    assert fetch(ann.post("console/share", {**link, "seconds": 3600})[1]["url"]) == 200
    assert "cannot outlast" in ann.post("console/share", {**link, "seconds": 86400})[1]["message"]


def test_a_deny_that_names_the_role_still_covers_its_people(cluster, visit):
    ann, s3 = visit(), cluster.leader().s3(6)
    ann.sign_in("u-ann")
    for condition, expected in [
        ({"StringEquals": {"aws:userid": cluster.staff}}, 403),
        ({"StringEquals": {"aws:userid": f"{cluster.staff}:u-ann"}}, 403),
        ({"StringNotLike": {"aws:userid": f"{cluster.staff}:*"}}, 200),
        ({"StringNotEquals": {"aws:userid": cluster.staff}}, 200),
    ]:
        deny = statement("PutObject", f"{BUCKET}/*", effect="Deny", Principal="*", Condition=condition)
        s3.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps({"Statement": deny}))
        assert ann.s3("PUT", "name/ann/file") == expected, condition
    s3.delete_bucket_policy(Bucket=BUCKET)


@pytest.mark.parametrize("subject", ["u-ann/x", "u-nameless"])
def test_a_name_that_cannot_be_used_escapes_no_deny(cluster, visit, subject):
    """Regression: a resource with such a variable matched nothing, in a Deny too."""
    impostor, s3 = visit(), cluster.leader().s3(6)
    impostor.sign_in(subject)
    everything = statement("PutObject", f"{BUCKET}/*", Principal={"AWS": f"{ACCOUNT}:role/{cluster.staff}"})
    own_files = f"{BUCKET}/hr/${{jwt:email}}/*"
    all_but_own = {
        key.replace("Resource", "NotResource"): value
        for key, value in {**everything, **statement("PutObject", own_files)}.items()
    }
    own_name = {"StringEquals": {"aws:PrincipalArn": "${jwt:preferred_username}"}}
    for statements, elsewhere in [
        ([everything, statement("PutObject", own_files, effect="Deny", Principal="*")], 200),
        ([all_but_own], 200),
        ([everything, statement("PutObject", f"{BUCKET}/*", effect="Deny", Principal="*", Condition=own_name)], 403),
    ]:
        s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(*statements))
        assert [impostor.s3("PUT", key) for key in ("hr/ann@example.com/file", "elsewhere")] == [403, elsewhere], (
            statements
        )
    if subject == "u-ann/x":
        s3.put_bucket_policy(
            Bucket=BUCKET,
            Policy=policy({**everything, **statement("PutObject", f"{BUCKET}/hr/${{jwt:email, 'guest'}}/*")}),
        )
        assert impostor.s3("PUT", "hr/guest/file") == 403
    either_name = {"StringLike": {"aws:PrincipalArn": ["${jwt:email}", "arn:*"]}}
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy({**everything, "Condition": either_name}))
    assert impostor.s3("PUT", "elsewhere") == 200
    s3.delete_bucket_policy(Bucket=BUCKET)


def test_a_person_chooses_among_their_own_roles_once(cluster, visit):
    olga = visit()
    status, offer = olga.sign_in("u-olga")
    assert (status, offer["roles"]) == (200, [cluster.staff, "operators"]) and "token" not in offer
    assert olga.post("console/sso/choose", {"choice": offer["choice"], "role": "auditors"})[0] == 403
    choice = {"choice": olga.sign_in("u-olga")[1]["choice"], "role": "operators"}
    assert olga.post("console/sso/choose", choice)[1]["level"] == "operate"
    assert visit().post("console/sso/choose", choice)[0] == 401
    assert olga.post("v1/create-key", {"name": "made-by-olga"})[0] == 200
    olga.node.wait_logged("olga@example.com (subject u-olga) as the role operators")
    [record] = olga.node.report("audit", "--about", "made-by-olga")["records"]
    assert (record["person"], record["route"]) == ("olga@example.com (subject u-olga)", "console")

    # The same token gives a program the role's rights in S3, and no admin operation.
    assumed = olga.node.boto3("sts").assume_role_with_web_identity(
        RoleArn=f"{ACCOUNT}:role/operators", RoleSessionName="cli", WebIdentityToken=cluster.provider.tamper()
    )
    program = session(olga.node, assumed)
    assert outcome(program.boto3().list_objects_v2, Bucket=BUCKET) == "ok" and call(program, "get-status")[0] == 403
    assert (
        outcome(
            olga.node.boto3("sts").assume_role_with_web_identity,
            RoleArn=f"{ACCOUNT}:role/auditors",
            RoleSessionName="cli",
            WebIdentityToken=cluster.provider.tamper(),
        )
        == "AccessDenied"
    )


def test_a_session_ends_with_its_role(cluster, visit):
    person = visit()
    assert "no role accepts" in person.sign_in("u-eve")[1]["message"]
    assert person.sign_in("u-max")[1]["level"] == "observe"
    assert [person.post(f"v1/{operation}", {"name": "auditors"})[0] for operation in ("show-key", "revoke-key")] == [
        200,
        403,
    ]
    key_command(cluster.leader(), "disable", "auditors")
    assert person.post("v1/get-status", {})[0] == 401 and visit().sign_in("u-max")[0] == 403


def test_a_role_that_excludes_people_ends_their_sessions(cluster, visit):
    """Regression: they kept their sessions, and got the rights that the same update gave the role."""
    eve, leader = visit(), cluster.leader()
    key_command(leader, "create", "changing", "--read-only-admin", *role_flags(cluster.provider, "groups=guests"))
    try:
        assert eve.sign_in("u-eve")[0] == 200
        key_command(
            leader,
            "update",
            "changing",
            *role_flags(cluster.provider, "groups=guests"),
            "--oidc-claim",
            "groups=others",
        )
        assert eve.post("v1/get-status", {})[0] == 200
        report = key_command(leader, "update", "changing", "--admin", *role_flags(cluster.provider, "groups=others"))
        assert "sessions of the role have ended" in report["warnings"][0]
        assert eve.post("v1/create-key", {"name": "made-by-eve"})[0] == 401
    finally:
        key_command(leader, "revoke", "changing")


@pytest.mark.parametrize(
    "tampering, reason",
    [
        ({"signer": "foreign"}, "InvalidSignature"),
        ({"signer": "none"}, "not valid"),
        ({"signer": "publicKeyAsSecret"}, "not valid"),
        ({"claims": {"exp": int(time.time()) - 3600}}, "expired"),
        ({"claims": {"nbf": int(time.time()) + 86400}}, "in the future"),
        ({"claims": {"aud": "wiki"}}, "InvalidAudience"),
        ({"claims": {"aud": ["wiki", "console"], "azp": "wiki"}}, "another application"),
        ({"claims": {"iss": "https://evil.example"}}, "InvalidIssuer"),
        ({"claims": {"nonce": None}}, "another sign-in"),
    ],
    ids=lambda value: value if isinstance(value, str) else "".join(value.get("claims", [value.get("signer")])),
)
def test_a_forged_or_expired_token_is_refused(cluster, visit, tampering, reason):
    cluster.provider.tamper(claims={"groups": ["ops"]})
    assert visit().sign_in("u-eve")[0] == 200, "a token that the provider has signed anew is otherwise accepted"
    cluster.provider.tamper(**{**tampering, "claims": {"groups": ["ops"], **tampering.get("claims", {})}})
    status, refusal = visit().sign_in("u-eve")
    assert status == 401 and reason in refusal["message"]


def test_a_response_works_once_and_only_in_its_own_tab(cluster, visit):
    ann, thief = visit(), visit()
    response, own = ann.authorise("u-ann"), thief.authorise("u-eve")
    spare = thief.authorise("u-eve")

    def refusal(visitor, response):
        status, reply = visitor.finish(response)
        assert status == 401
        return reply["message"]

    assert "not begun in this tab" in refusal(thief, {**response, "flow": own["flow"]})
    assert "not begun in this tab" in refusal(visit(cluster.follower(ann.node)), response)
    assert "another provider" in refusal(ann, {**response, "iss": "https://evil.example"})
    # PKCE: the provider does not redeem a stolen code for another flow.
    assert "does not accept its code" in refusal(thief, {**own, "code": ann.authorise("u-ann")["code"]})
    assert ann.finish(response)[0] == 200
    # Even a provider that repeats its answer lets nobody in again.
    cluster.provider.tamper(replays=True)
    assert "used before" in refusal(thief, response)
    assert "used before" in refusal(thief, own), "a refused code uses its flow up"
    assert "another sign-in" in refusal(thief, spare)
    stranger = visit()
    assert [stranger.finish({**own, "code": ""})[0] for _ in range(12)][::11] == [401, 429]
    assert 429 in [thief.finish({**own, "state": "guess"})[0] for _ in range(12)]


def test_a_stranger_at_the_same_address_does_not_block_sign_on(visit):
    """Regression: ten failures blocked it for everyone behind that address."""
    ann = visit()
    assert any(ann.finish({"flow": "", "state": "", "code": ""})[0] == 429 for _ in range(30))
    assert ann.sign_in("u-ann")[0] == 200


def test_a_flood_of_codes_gets_one_call_for_each_flow_and_one_at_a_time(lab):
    """Regression: one flow could be replayed without end, and took all the calls of its address."""
    codes, released = [], threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self, status, document):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

        def do_GET(self):
            endpoints = dict.fromkeys(["jwks_uri", "authorization_endpoint", "token_endpoint"], f"{issuer}/any")
            self.answer(200, {"issuer": issuer, **endpoints})

        def do_POST(self):
            form = urllib.parse.parse_qs(self.rfile.read(int(self.headers["content-length"])).decode())
            codes.extend(form["code"])
            if form["code"] == ["bogus"]:
                released.wait(60)
            self.answer(400, {"error": "invalid_grant"})

    def response(visitor, code):
        start = visitor.post("console/sso/start", {})[1]
        return {"flow": start["flow"], "state": urllib.parse.parse_qs(start["url"])["state"][0], "code": code}

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as provider:
        issuer = f"http://127.0.0.1:{provider.server_port}"
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        flags = ["--sso-issuer", issuer, "--sso-client-id", "console", "--console-url", "http://127.0.0.1/"]
        node = lab.add(serve_args=flags)
        stranger, ann = Visitor(node, None), Visitor(node, None)
        ann.address, ann.headers["x-hamster-device"] = stranger.address, "1234"
        flood = [response(stranger, "bogus") for _ in range(6)] * 2
        with concurrent.futures.ThreadPoolExecutor(len(flood)) as pool:
            try:
                attempts = [pool.submit(stranger.finish, each) for each in flood]
                until(lambda: codes and sum(attempt.done() for attempt in attempts) >= 6)
                ann.finish(response(ann, "genuine"))
                assert codes == ["bogus", "genuine"]
            finally:
                released.set()
        provider.shutdown()
    assert codes.count("bogus") == 6


def test_an_operation_of_a_person_does_not_outlast_their_session(cluster, visit):
    eve, leader = visit(), cluster.leader()
    key_command(leader, "create", "fleeting", "--admin", *role_flags(cluster.provider, "groups=guests"))

    def create_role(issuer):
        trust = {"issuer": issuer, "audience": "a", "subjects": ["*"]}
        return eve.post("v1/create-key", {"name": "backdoor", "web_identity": trust})

    try:
        assert eve.sign_in("u-eve")[0] == 200
        with held_issuer(create_role) as result:
            key_command(leader, "rotate", "fleeting")
        assert result.result()[0] == 403 and call(leader, "show-key", name="backdoor")[0] == 404
    finally:
        key_command(leader, "revoke", "fleeting")


def test_a_provider_that_hangs_harms_only_sign_on(cluster, visit):
    signed_in, waiting = visit(), [visit() for _ in range(4)]
    signed_in.sign_in("u-ann")
    responses = [visitor.authorise("u-bob") for visitor in waiting]
    cluster.provider.process.send_signal(signal.SIGSTOP)
    try:
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            attempts = pool.map(Visitor.finish, waiting, responses)
            assert signed_in.s3("PUT", "name/ann/file") == 200 and bearer(signed_in.node)
            assert all(status == 503 and "use an access key" in reply["message"] for status, reply in attempts)
    finally:
        cluster.provider.process.send_signal(signal.SIGCONT)
    assert visit().sign_in("u-bob")[0] == 200


def test_a_public_client_needs_no_secret_and_a_new_signing_key_works_at_once(lab):
    provider = Provider(PEOPLE)
    node = add_node(lab, provider, secret=None)
    assert Visitor(node, provider).post("console/sso/start", {})[0] == 503
    provider.start()
    key_command(node, "create", "staff", *role_flags(provider, "email=*@example.com"))
    provider.kill()
    provider.start()
    until(lambda: Visitor(node, provider).post("console/sso/start", {})[0] == 200)
    assert [Visitor(node, provider).sign_in(subject)[0] for subject in ("u-ann", "u-ann/x")] == [200, 403]
    provider.kill()
