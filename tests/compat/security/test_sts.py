"""Temporary credentials, from a key and from an OpenID Connect token."""

import base64
import http.server
import json
import threading
import time

import pytest

from support.clients.access import ACCOUNT, at, caller, fetch, key_command, new_key, outcome, policy, session, statement
from support.services.tokens import encode, public_key, token

DENIED = "AccessDenied"


def assume(user, name=None, **arguments):
    role = f"{ACCOUNT}:role/{name or user.key_name}"
    return session(user, user.boto3("sts").assume_role(RoleArn=role, RoleSessionName="test", **arguments))


def test_a_session_has_what_its_key_and_its_policy_allow_and_ends_with_the_key(servers, server, s3, bucket):
    user = new_key(server, "--read", bucket)
    for key in ("a", "b"):
        s3.put_object(Bucket=bucket, Key=key)
    limited = assume(user, Policy=policy(statement("*", f"{bucket}/a")))
    client = at(servers[0], limited).boto3()
    assert [outcome(client.get_object, Bucket=bucket, Key=key) for key in ("a", "b")] == ["ok", DENIED]
    assert outcome(client.put_object, Bucket=bucket, Key="a") == DENIED
    assert (
        outcome(assume, user=limited, name=user.key_name) == outcome(limited.boto3("sts").get_session_token) == DENIED
    )
    url = limited.boto3(signature_version="s3v4").generate_presigned_url("get_object", {"Bucket": bucket, "Key": "a"})
    assert fetch(url) == 200
    for wrong in (None, assume(user).session_token, limited.session_token[:-4] + "AAAA"):
        assert (
            outcome(
                caller(server, limited.access_key, limited.secret_key, wrong).boto3().get_object, Bucket=bucket, Key="b"
            )
            != "ok"
        )
    key_command(server, "revoke", user.key_name)
    assert outcome(client.get_object, Bucket=bucket, Key="a") == "InvalidAccessKeyId" and fetch(url) == 403


def test_another_key_is_assumed_only_with_the_permission(server, bucket):
    role = new_key(server, "--read", bucket)
    user = new_key(
        server, {"Effect": "Allow", "Action": "sts:AssumeRole", "Resource": f"{ACCOUNT}:role/{role.key_name}"}
    )
    assert outcome(assume, user=role, name=user.key_name) == outcome(assume, user=user, name="root") == DENIED
    assert outcome(assume, user=user, Policy='{"Statement": []}') == "MalformedPolicyDocument"
    assert outcome(assume, user=user, DurationSeconds=43201) == "ValidationError"
    client = assume(user, role.key_name).boto3()
    client.list_objects_v2(Bucket=bucket)
    key_command(server, "revoke", user.key_name)
    assert outcome(client.list_objects_v2, Bucket=bucket) == "InvalidAccessKeyId"


@pytest.mark.parametrize(
    "grant",
    [
        "--admin",
        {"Effect": "Allow", "Action": "*", "Resource": "*"},
        {"Effect": "Allow", "NotAction": "s3:Delete*", "Resource": "*"},
    ],
    ids=["admin", "wildcard", "negation"],
)
def test_only_a_statement_that_names_sts_lets_a_key_assume_another(server, grant):
    assert outcome(assume, user=new_key(server, grant), name=new_key(server, "--admin").key_name) == DENIED


def test_a_session_escapes_no_deny_of_its_key_and_its_token_cannot_be_changed(server, s3, bucket):
    user = new_key(server, "--read", bucket)
    temporary = session(server, user.boto3("sts").get_session_token())
    assert outcome(temporary.boto3().list_objects_v2, Bucket=bucket) == "ok"
    changed = encode(base64.urlsafe_b64decode(temporary.session_token + "==").replace(b"session", b"Session"))
    forged = caller(server, temporary.access_key, temporary.secret_key, changed)
    assert outcome(forged.boto3().list_objects_v2, Bucket=bucket) == "InvalidToken"
    for condition in ({"aws:userid": user.key_name}, {"aws:PrincipalType": "User"}):
        deny = statement("ListBucket", bucket, effect="Deny", Principal="*", Condition={"StringEquals": condition})
        s3.put_bucket_policy(Bucket=bucket, Policy=policy(deny))
        assert outcome(temporary.boto3().list_objects_v2, Bucket=bucket) == DENIED


@pytest.fixture
def issuer():
    """The URL of an issuer that publishes the RSA key."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            key = public_key()
            self.send_response(200)
            self.end_headers()
            self.wfile.write(
                json.dumps(
                    {"keys": [key]} if self.path == "/keys" else {"issuer": url, "jwks_uri": url + "/keys"}
                ).encode()
            )

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        url = f"http://127.0.0.1:{listener.server_port}"
        threading.Thread(target=listener.serve_forever).start()
        yield url
        listener.shutdown()


def test_a_web_identity_assumes_a_role_only_with_a_valid_token(servers, server, bucket, issuer):
    trust = ["--oidc-issuer", issuer, "--oidc-audience", "hamster", "--oidc-subject", "team-*"]
    role = new_key(server, *trust, statement("PutObject", f"{bucket}/${{jwt:sub}}/*")).key_name
    claims = {"iss": issuer, "aud": "hamster", "sub": "team-a", "exp": int(time.time()) + 600}

    def assume_with(text, name=role):
        sts = servers[0].boto3("sts")
        return sts.assume_role_with_web_identity(
            RoleArn=f"{ACCOUNT}:role/{name}", RoleSessionName="test", WebIdentityToken=text
        )

    client = session(server, assume_with(token(claims))).boto3()
    assert [outcome(client.put_object, Bucket=bucket, Key=key) for key in ("team-a/k", "team-b/k")] == ["ok", DENIED]
    head, _, signature = token(claims).split(".")
    for text, code in [
        (f"{head}.{encode({**claims, 'sub': 'team-b'})}.{signature}", "InvalidIdentityToken"),
        (token(claims, "none"), "InvalidIdentityToken"),
        (token(claims, "HS256"), "InvalidIdentityToken"),
        (token({**claims, "aud": "other"}), "InvalidIdentityToken"),
        (token({**claims, "aud": ["wiki", "hamster"], "azp": "wiki"}), "InvalidIdentityToken"),
        (token({**claims, "azp": "hamster"}), "ok"),
        (token({**claims, "iss": issuer + "/other"}), "InvalidIdentityToken"),
        (token({**claims, "nbf": claims["exp"]}), "InvalidIdentityToken"),
        (token({**claims, "exp": 1}), "ExpiredTokenException"),
        (token({**claims, "sub": "stranger"}), DENIED),
    ]:
        assert outcome(assume_with, text=text) == code
    assert outcome(assume_with, text=token(claims), name=new_key(server, "--admin").key_name) == DENIED
    for_wiki = new_key(server, *trust, "--oidc-claim", "azp=wiki").key_name
    assert [
        outcome(assume_with, text=token({**claims, "azp": party}), name=for_wiki) for party in ("wiki", "mail")
    ] == ["ok", DENIED]
    key_command(server, "revoke", role)
    assert outcome(client.put_object, Bucket=bucket, Key="team-a/k") == "InvalidAccessKeyId"


def test_removing_a_signing_key_of_a_role_ends_its_sessions(server, bucket, tmp_path):
    def trust(*key_ids):
        keys = [public_key(key_id) for key_id in key_ids]
        (tmp_path / "keys").write_text(json.dumps({"keys": keys}))
        return [
            "--oidc-issuer",
            "https://id.example",
            "--oidc-audience",
            "hamster",
            "--oidc-subject",
            "a",
            "--oidc-keys",
            str(tmp_path / "keys"),
        ]

    role = new_key(server, *trust("one"), "--write", bucket).key_name
    claims = {"iss": "https://id.example", "aud": "hamster", "sub": "a", "exp": int(time.time()) + 600}
    assumed = server.boto3("sts").assume_role_with_web_identity(
        RoleArn=f"{ACCOUNT}:role/{role}", RoleSessionName="test", WebIdentityToken=token(claims)
    )
    client = session(server, assumed).boto3()
    for key_ids, expected in [(["one", "two"], "ok"), (["two"], "InvalidAccessKeyId")]:
        key_command(server, "update", role, *trust(*key_ids))
        assert outcome(client.put_object, Bucket=bucket, Key="k") == expected
