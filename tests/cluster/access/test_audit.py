"""The audit log: every change has a record whatever its route, and neither a stranger nor a key can displace one."""

import contextlib
import fcntl
import json
import os
import signal
import socket

import pytest

from support.clients.access import fetch, new_key, outcome, policy, session, statement
from support.clients.admin import bearer, call, remote, send
from support.nodes.lab import BUCKET, until

EXPIRY = {"Rules": [{"ID": "all", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}


def public(bucket, padding=""):
    return policy(statement("GetObject", f"{bucket}/{padding}*", Principal="*"))


def records(node, *flags):
    return node.report("audit", *flags)["records"]


def audit_lines(node, *words):
    lines = [line for line in node.log().splitlines() if "hamster::audit" in line]
    return [line for line in lines if all(word in line for word in words)]


@pytest.mark.ci
def test_every_route_leaves_the_same_record_on_every_node(lab, tmp_path):
    """Regression: a bucket that was made public, set to expire or deleted through S3 or the console left no trace."""
    lab.cluster(3)
    node, other, _ = lab.nodes
    thief = new_key(node, "--admin")
    s3 = thief.boto3()
    for route in ("s3", "console", "admin-api", "node"):
        s3.create_bucket(Bucket=f"by-{route}")

    s3.put_bucket_policy(Bucket="by-s3", Policy=public("by-s3"))
    path = "/api/console/s3?bucket=by-console&policy="
    assert send(node, "PUT", path, public("by-console"), bearer(thief))[0] == 204
    assert (
        call(thief, "change-bucket", bucket="by-admin-api", setting="policy", document=public("by-admin-api"))[0] == 200
    )
    (tmp_path / "file.toml").write_text("[buckets.by-node]\npublic = true\n")
    node.does("apply", tmp_path / "file.toml")

    for route in ("s3", "console", "admin-api", "node"):
        created, opened = records(other, "--about", f"by-{route}")
        assert created["action"] == f"create the bucket by-{route}"
        assert opened["action"] == f"change the policy of the bucket by-{route}"
        assert (opened["route"], opened["node"], opened["result"]) == (route, node.name, "ok")
        assert opened["key"] == ("" if route == "node" else thief.key_name) and opened["address"].startswith("127.")
        assert json.loads(opened["details"])["policy"]["Statement"][0]["Principal"] == "*"
        for member in lab.nodes:
            until(lambda: audit_lines(member, opened["action"], str(opened["id"]), '"Principal":"*"'))

    s3.put_bucket_lifecycle_configuration(Bucket="by-s3", LifecycleConfiguration=EXPIRY)
    s3.delete_bucket(Bucket="by-s3")
    expiring, deleted = records(other, "--key", thief.key_name, "--limit", "2")
    assert json.loads(expiring["details"])["expiry_days_min"] == 1 and deleted["action"] == "delete the bucket by-s3"

    # A backup changes no metadata, but reveals all of it.
    node.does("backup", tmp_path / "backup")
    node.does("tune", "--out-delay", "1h")
    everything = other.does("audit")
    for text in (
        "run the operation ReadBackup",
        '"out_delay_ms":3600000',
        f"admit the node {other.name}",
        '"is_admin":true',
    ):
        assert text in everything
    assert thief.secret_key not in everything + node.log()
    assert remote(new_key(node, "--read", BUCKET), "audit")[0] == 1
    assert records(node, "--until", "1h ago") == [] and records(node, "--since", "1h ago") == records(other)


@pytest.mark.ci
def test_a_change_is_on_record_although_its_node_has_crashed(lab):
    lab.cluster(3)
    node = lab.follower()
    node.s3().put_bucket_policy(Bucket=BUCKET, Policy=public(BUCKET))
    node.kill()
    last = records(lab.leader(), "--about", BUCKET)[-1]
    assert (last["action"], last["node"]) == (f"change the policy of the bucket {BUCKET}", node.name)


@pytest.mark.ci
def test_a_key_that_floods_changes_slows_only_itself(lab):
    node = lab.add()
    node.does("tune", "--audit-limit", "1MiB")
    assert "at least 1MiB" in node.refuses("tune", "--audit-limit", "1KiB")
    tenant = new_key(node, statement("*", BUCKET, f"{BUCKET}/*"))
    s3 = tenant.boto3()
    s3.put_bucket_policy(Bucket=BUCKET, Policy=public(BUCKET))

    policies = [public(BUCKET, f"{number:0900}") for number in range(80)]
    results = [outcome(s3.put_bucket_policy, Bucket=BUCKET, Policy=text) for text in policies]
    assert set(results) == {"ok", "SlowDown"} and results[-1] == "SlowDown"
    kept = records(node, "--key", tenant.key_name)
    assert records(node, "--key", tenant.access_key, "--about", f"{BUCKET[:2]}*") == kept
    assert len(kept) == 1 + results.count("ok") and f"{BUCKET}/*" in kept[0]["details"]

    s3.put_object(Bucket=BUCKET, Key="k")
    node.s3().delete_bucket_policy(Bucket=BUCKET)
    assert call(node, "revoke-key", name=tenant.key_name)[0] == 200


@pytest.mark.ci
def test_a_session_that_floods_changes_does_not_slow_the_key_that_has_issued_it(lab):
    node = lab.add()
    node.does("tune", "--audit-limit", "1MiB")
    assumed = node.boto3("sts").assume_role(RoleArn="arn:xxx:xxx:xxx:xxxx", RoleSessionName="guest")
    s3 = session(node, assumed).boto3()

    policies = [public(BUCKET, f"{number:0900}") for number in range(80)]
    results = [outcome(s3.put_bucket_policy, Bucket=BUCKET, Policy=text) for text in policies]
    assert results[-1] == "SlowDown"
    assert "(session guest)" in records(node)[-1]["caller"]
    node.boto3().put_bucket_policy(Bucket=BUCKET, Policy=policies[-1])


def test_a_key_that_creates_and_deletes_buckets_in_a_loop_does_not_flood_the_event_log(lab):
    node = lab.add()
    s3 = node.s3()
    for _ in range(400):
        s3.create_bucket(Bucket="churn")
        s3.delete_bucket(Bucket="churn")
    s3.put_bucket_policy(Bucket=BUCKET, Policy=public(BUCKET))

    until(lambda: audit_lines(node, "change the policy"))
    assert 500 < len(audit_lines(node, "churn")) <= 600
    assert len(records(node, "--about", "churn", "--limit", "1000")) == 800


@pytest.mark.ci
def test_refused_requests_are_summarised_on_every_port(lab):
    """Regression: each malformed credential on the admin port wrote a line of 2 KiB, and so did each denial of a
    key."""
    node = lab.add()
    tenant = new_key(node, "--read", BUCKET)
    session = bearer(tenant)
    before = len(node.log())

    for number in range(100):
        credential = f"nobody/20270101/us-east-1/{number:02000}/aws4_request"
        signature = f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders=host, Signature={'0' * 64}"
        headers = {"authorization": signature, "x-amz-date": "20270101T000000Z"}
        assert send(node, "POST", "/api/v1/get-status", headers=headers)[0] == 401
        assert send(node, "POST", "/api/v1/create-token", headers=session)[0] == 403
        assert fetch(f"{node.endpoint}/{BUCKET}/{number}") == 403
        with socket.create_connection((node.host, node.cluster_port)) as stranger:
            stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
            with contextlib.suppress(ConnectionResetError):
                while stranger.recv(100):
                    pass
    node.stop()

    assert len(node.log()) - before < 20_000
    assert audit_lines(node, "denied an admin operation", f"the key {tenant.key_name} from 127.", "CreateToken")
    for message in ("refused a credential", "denied an admin operation", "refused an S3 request", "refused a peer"):
        assert sum(int(line.split(" count=")[1].split()[0]) for line in audit_lines(node, "summary", message)) == 100


@pytest.mark.ci
def test_a_blocked_log_stops_nothing_and_later_gets_every_change(lab):
    """Regression: all lines shared one queue, so that a flood pushed out the lines of new admin keys."""
    node = lab.add()
    node.stop()

    # The node logs into a pipe that nobody reads yet.
    file, node.log_path = node.log_path, node.log_path.with_suffix(".pipe")
    os.mkfifo(node.log_path)
    reader = os.open(node.log_path, os.O_RDONLY | os.O_NONBLOCK)
    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 1 << 14)
    node.spawn()
    node.log_path = file
    node.wait_ready()

    observer = bearer(new_key(node, "--read-only-admin"))
    for _ in range(1200):
        assert send(node, "POST", "/api/v1/show-key", {"name": "x" * 200}, observer)[0] >= 400
    for number in range(20):
        assert call(node, "create-key", name=f"backdoor-{number}", permissions={"is_admin": True})[0] == 200
    assert call(node, "revoke-key", name="backdoor-0")[0] == 200
    node.s3().put_object(Bucket=BUCKET, Key="k", Body=b"1")
    assert node.s3().get_object(Bucket=BUCKET, Key="k")["Body"].read() == b"1"

    os.set_blocking(reader, True)
    node.process.send_signal(signal.SIGTERM)
    with open(reader) as pipe:
        log = pipe.read()
    assert log.count("create the access key backdoor-") == 20 and "revoke the access key backdoor-0" in log
