"""Access keys and policies for tests. A *caller* is a copy of a `Server` with other credentials, from which clients are
made."""

import copy
import itertools
import json
import tempfile
import urllib.error
import urllib.request

from botocore.exceptions import ClientError

ACCOUNT = "arn:aws:iam::426783700000"
_numbers = itertools.count(1)


def statement(actions, *paths, effect="Allow", **elements):
    """Returns a statement. `actions` are separated by spaces and lack `s3:`; each path is BUCKET or BUCKET/KEY."""
    return {
        "Effect": effect,
        "Action": [f"s3:{action}" for action in actions.split()],
        "Resource": [f"arn:aws:s3:::{path}" for path in paths],
        **elements,
    }


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def caller(server, access_key, secret_key, session_token=None):
    made = copy.copy(server)
    made.access_key, made.secret_key, made.session_token = access_key, secret_key, session_token
    return made


def at(server, other):
    """Returns the caller `other` at another node."""
    return caller(server, other.access_key, other.secret_key, other.session_token)


def session(server, response):
    """Returns the caller with the credentials in a response of STS."""
    return caller(
        server, *(response["Credentials"][name] for name in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
    )


def key_command(server, *words):
    return json.loads(server.cli("key", *words, "--json", "--data-dir", server.data_dir))


def new_key(server, *grants):
    """Creates a key from flags and statements. The caller has the key's name in `key_name`."""
    name, statements = f"key-{next(_numbers)}", [grant for grant in grants if isinstance(grant, dict)]
    with tempfile.NamedTemporaryFile("w") as file:
        print(policy(*statements), file=file, flush=True)
        flags = [grant for grant in grants if not isinstance(grant, dict)] + ["--policy", file.name] * bool(statements)
        key = key_command(server, "create", name, *flags)
    made = caller(server, key["access_key_id"], key.get("secret_access_key"))
    made.key_name = name
    return made


def outcome(call, **arguments):
    """Calls a method of boto3. Returns "ok" or the code of the error."""
    try:
        call(**arguments)
        return "ok"
    except ClientError as error:
        return error.response["Error"]["Code"]


def fetch(url):
    """GETs a URL without credentials. Returns the status."""
    try:
        with urllib.request.urlopen(url, timeout=40) as reply:
            return reply.status
    except urllib.error.HTTPError as error:
        return error.code
