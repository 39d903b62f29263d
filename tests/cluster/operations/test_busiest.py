"""The traffic by bucket and by key, in the metrics and in `hamster status --busiest`."""

import http.client
import re
import signal

import pytest

from support.clients.access import ACCOUNT, at, caller, fetch, key_command, new_key, outcome, policy, session, statement
from support.clients.admin import bearer, call, send
from support.clients.history import moment, view_of
from support.clients.wire import RawClient
from support.nodes.lab import BUCKET, MIB, USER_NAME, until
from support.nodes.server import free_port

OTHER = "(other)"
SERIES_MAX = 1000


def series(node, label, counter="requests"):
    """Returns the values of a counter by bucket or by key."""
    pattern = rf'^hamster_{label}_{counter}_total{{{label}="([^"]*)"}} (\d+)$'
    return {name: int(value) for name, value in re.findall(pattern, node.admin("/metrics")[1], re.MULTILINE)}


def settle(node):
    """Waits until the metrics have every earlier request. Each core hands in its counts once a second."""
    start = node.metric("hamster_uptime_seconds")
    until(lambda: node.metric("hamster_uptime_seconds") > start + 2)
    until(lambda: sum(series(node, "key").values()) == node.metric("hamster_requests_total"))


def names(rates):
    return [entry["name"] for entry in rates]


@pytest.mark.ci
def test_requests_errors_and_bytes_count_for_existing_buckets_and_verified_keys(lab):
    node = lab.add()
    # Nobody can hide behind the name of the remainder.
    node.boto3().create_bucket(Bucket="other")
    key = new_key(node, "--read", "*", "--write", "other")
    s3 = key.boto3()

    s3.put_object(Bucket="other", Key="object", Body=bytes(MIB))
    for _ in range(3):
        s3.get_object(Bucket="other", Key="object")["Body"].read()
    assert outcome(s3.get_object, Bucket="other", Key="absent") == "NoSuchKey"
    assert outcome(s3.get_object, Bucket="invented", Key="object") == "NoSuchBucket"
    assert outcome(caller(node, key.access_key, "wrong").boto3().list_buckets) == "SignatureDoesNotMatch"
    assert outcome(caller(node, "INVENTED", "wrong").boto3().list_buckets) == "InvalidAccessKeyId"
    assert fetch(f"{node.endpoint}/other/object") == 403
    settle(node)

    assert series(node, "bucket") == {BUCKET: 1, "other": 7, OTHER: 0}
    assert series(node, "bucket", "client_errors") == {BUCKET: 0, "other": 2, OTHER: 0}
    assert series(node, "key") == {USER_NAME: 1, "root": 1, key.key_name: 6, "anonymous": 3, OTHER: 0}
    assert series(node, "key", "client_errors") == {USER_NAME: 0, "root": 0, key.key_name: 2, "anonymous": 3, OTHER: 0}
    for label, name in (("bucket", "other"), ("key", key.key_name)):
        assert series(node, label, "received_bytes")[name] // MIB == 1
        assert series(node, label, "sent_bytes")[name] // MIB == 3
        assert set(series(node, label, "server_errors").values()) == {0}
    assert key.access_key not in node.admin("/metrics")[1]


@pytest.mark.ci
def test_sessions_views_websites_and_the_console_count_for_their_key_and_bucket(lab):
    website_port = free_port()
    node = lab.add(serve_args=["--website", f"127.0.0.1:{website_port}"])
    node.does("history", BUCKET, "--window", "1h")
    s3 = node.s3()
    s3.put_object(Bucket=BUCKET, Key="index.html", Body=b"page")
    s3.put_bucket_website(Bucket=BUCKET, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("GetObject", f"{BUCKET}/*", Principal="*")))
    parent = new_key(node, "--read", BUCKET)
    assumed = parent.boto3("sts").assume_role(RoleArn=f"{ACCOUNT}:role/{parent.key_name}", RoleSessionName="job")
    person = new_key(node, "--read", BUCKET)
    token = bearer(person)
    view = view_of(moment())
    settle(node)
    buckets_before, keys_before = series(node, "bucket"), series(node, "key")

    session(node, assumed).boto3().head_object(Bucket=BUCKET, Key="index.html")
    node.boto3().head_object(Bucket=view, Key="index.html")
    assert send(node, "GET", f"/api/console/s3?bucket={BUCKET}&key=index.html", headers=token)[0] == 200
    for host, status in ((BUCKET, 200), ("invented", 404)):
        visitor = http.client.HTTPConnection(node.host, website_port, timeout=60)
        visitor.request("GET", "/", headers={"Host": host})
        assert visitor.getresponse().status == status
        visitor.close()
    settle(node)

    def increases(label, before):
        now = series(node, label).items()
        return {name: count - before.get(name, 0) for name, count in now if count != before.get(name)}

    assert increases("bucket", buckets_before) == {BUCKET: 4}
    assert increases("key", keys_before) == {parent.key_name: 1, "root": 1, person.key_name: 1, "anonymous": 2}


@pytest.mark.ci
def test_status_adds_up_the_current_rates_of_all_nodes_and_names_a_missing_one(lab):
    lab.cluster(3)
    asked = lab.leader()
    other, down = (node for node in lab.nodes if node is not asked)
    asked.s3(6).create_bucket(Bucket="videos")
    uploader = new_key(asked, "--write", "videos")
    uploads, reads = at(other, uploader).boto3(), down.s3(6)

    # The node that is asked serves none of these requests.
    def report_under_load():
        uploads.put_object(Bucket="videos", Key="film", Body=bytes(MIB))
        assert outcome(reads.get_object, Bucket=BUCKET, Key="absent") == "NoSuchKey"
        traffic = asked.report("status", "--busiest")["traffic"]
        has_errors = any(bucket["client_errors_per_second"] for bucket in traffic["buckets"])
        return has_errors and names(traffic["keys"]) == [uploader.key_name, USER_NAME] and traffic

    traffic = until(report_under_load)
    assert (names(traffic["buckets"]), traffic["missing"]) == (["videos", BUCKET], [])
    busiest_key = traffic["keys"][0]
    assert busiest_key["bytes_in_per_second"] / busiest_key["requests_per_second"] == pytest.approx(MIB, rel=0.01)
    screen = asked.does("status", "--busiest", "1")
    assert re.search(r"^bucket +req/s.*\nvideos .*\n\(other\) ", screen, re.MULTILINE), screen
    assert re.search(rf"^key +req/s.*\n{uploader.key_name} .*\n\(other\) ", screen, re.MULTILINE), screen
    assert "traffic" not in asked.status()
    assert "ask for 1 to 1000" in asked.run_command("status", "--busiest", "0")[1]
    assert call(uploader, "get-traffic")[0] == 403

    down.kill()
    asked.wait_down(down)
    assert f"missing   these rates leave out {down.name}: it is down" in asked.does("status", "--busiest")
    idle = {"buckets": [], "keys": [], "missing": [f"{down.name}: it is down"]}
    until(lambda: asked.report("status", "--busiest")["traffic"] == idle, what="the rates to fall to zero")


def test_a_frozen_node_is_missing_before_it_counts_as_down(lab):
    lab.cluster(3)
    asked, frozen = lab.leader(), lab.follower()
    frozen.process.send_signal(signal.SIGSTOP)
    try:
        status, traffic = call(asked, "get-traffic")
    finally:
        frozen.process.send_signal(signal.SIGCONT)
    assert status == 200 and any(reason.startswith(f"{frozen.name}: ") for reason in traffic["missing"]), traffic


def test_a_key_that_creates_and_deletes_buckets_hides_nobody_and_its_series_are_freed(lab):
    node = lab.add()
    hostile = new_key(node, statement("CreateBucket DeleteBucket", "throwaway-*"))
    client = RawClient(hostile)
    buckets = [f"throwaway-{number}" for number in range(SERIES_MAX + 300)]
    with client.connect() as wire:
        for bucket in buckets:
            assert client.request("PUT", f"/{bucket}", wire=wire).status == 200
        settle(node)
        full = series(node, "bucket")
        assert len(full) == SERIES_MAX + 1 and full[OTHER] > 0

        # A bucket that becomes busy gets a series although all are taken.
        s3 = node.s3()
        s3.create_bucket(Bucket="newcomer")
        until(lambda: s3.head_bucket(Bucket="newcomer") and "newcomer" in series(node, "bucket"))
        assert len(series(node, "bucket")) == SERIES_MAX + 1

        for bucket in buckets:
            assert client.request("DELETE", f"/{bucket}", wire=wire).status == 204
    settle(node)
    assert series(node, "key")[hostile.key_name] == 2 * len(buckets)
    other_before = series(node, "bucket")[OTHER]

    key_command(node, "revoke", hostile.key_name)
    until(lambda: set(series(node, "bucket")) - {BUCKET} == {"newcomer", OTHER}, 120, "the deleted buckets to go")
    until(lambda: set(series(node, "key")) == {USER_NAME, OTHER}, what="the revoked key to go")
    assert series(node, "bucket")[OTHER] == other_before
