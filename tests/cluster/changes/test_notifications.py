"""Notifications to real webhooks and to a real Kafka, and watchers."""

import datetime
import itertools
import json
import os
import socket
import ssl
import subprocess
import time

import pytest
import urllib3

from support.book import Page
from support.clients import admin, sdk
from support.clients.access import new_key, outcome, statement
from support.clients.changes import Writers, caught_up, history, overflow, owner, root, rules, versioned
from support.clients.wire import RawClient
from support.faults.discarded_drives import plain_contents
from support.nodes.lab import BUCKET, MIB, start_together, until
from support.nodes.server import binary, clean_env, free_port
from support.services.broker import PASSWORD, USER, Broker
from support.services.hostile import Hostile, broker_until
from support.services.minio import mc, needs_mc
from support.services.receiver import Receiver, first_arrivals, key_of, notify, sequencer
from support.terminal import Terminal, field

ALL_EVENTS = [
    f"s3:{name}"
    for name in (
        "ObjectCreated:*",
        "ObjectRemoved:*",
        "LifecycleExpiration:*",
        "ObjectTagging:*",
        "ObjectRetention:Put",
        "ObjectLegalHold:Put",
    )
]


@pytest.fixture
def receiver():
    receiver = Receiver()
    yield receiver
    receiver.stop()


@pytest.fixture(scope="module")
def broker():
    broker = Broker()
    yield broker
    broker.kill()


def versions_in(events):
    return [(key_of(record), record["s3"]["object"]["versionId"]) for record in events]


def assert_complete(events, s3, writers):
    """Checks that the events are exactly the bucket's history, and that the last event of each key names its newest
    version."""
    stored = history(s3, writers.bucket)
    assert sorted(versions_in(events)) == sorted(stored) and set(writers.acknowledged) <= set(stored)
    assert set(dict(versions_in(events)).items()) == {name for name, facts in stored.items() if facts["IsLatest"]}


@pytest.mark.ci
def test_every_kind_of_change_is_delivered_in_order_and_nothing_else(lab, receiver):
    lab.cluster(3)
    node = lab.follower()
    s3, at = node.s3(), {"Bucket": "box", "Key": "a b/ü+.txt"}
    versioned(s3, "box", ObjectLockEnabledForBucket=True)
    s3.put_object(Bucket="box", Key="before the rule", Body=b"")
    arn = receiver.add_to(node, "hook", "--open-to", "box")
    assert "accepted" in node.does("target", "test", "hook") and receiver.tests[0]["Event"] == "s3:TestEvent"
    notify(s3, "box", arn, events=ALL_EVENTS, prefix="a b/")
    assert s3.get_bucket_notification_configuration(Bucket="box")["QueueConfigurations"][0]["QueueArn"] == arn

    put = s3.put_object(**at, Body=b"hello")
    s3.put_object(Bucket="box", Key="other prefix", Body=b"")
    assert outcome(s3.put_object, **at, Body=b"refused", IfNoneMatch="*") == "PreconditionFailed"
    s3.get_object(**at)["Body"].read()
    s3.copy_object(**at, CopySource="box/before the rule")
    form = s3.generate_presigned_post(**at)
    assert urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("name", b"form")}).status == 204
    upload = {**at, "UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    part = s3.upload_part(**upload, PartNumber=1, Body=os.urandom(MIB))
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    s3.put_object_tagging(**at, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(**at)
    tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    s3.put_object_retention(**at, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": tomorrow})
    s3.put_object_legal_hold(**at, LegalHold={"Status": "ON"})
    marker = s3.delete_object(**at)["VersionId"]
    s3.delete_objects(Bucket="box", Delete={"Objects": [{"Key": at["Key"], "VersionId": marker}] * 2})
    expiry = {"Status": "Enabled", "Filter": {"Prefix": "a b/"}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
    s3.put_bucket_lifecycle_configuration(Bucket="box", LifecycleConfiguration={"Rules": [expiry]})

    names = [
        "ObjectCreated:Put",
        "ObjectCreated:Copy",
        "ObjectCreated:Post",
        "ObjectCreated:CompleteMultipartUpload",
        "ObjectTagging:Put",
        "ObjectTagging:Delete",
        "ObjectRetention:Put",
        "ObjectLegalHold:Put",
        "ObjectRemoved:DeleteMarkerCreated",
        "ObjectRemoved:Delete",
        "LifecycleExpiration:DeleteMarkerCreated",
    ]
    receiver.wait_for(len(names))
    assert caught_up(node)[0]["done"] == len(names)
    assert [record["eventName"] for record in receiver.records] == names and not receiver.faults
    first = receiver.records[0]
    assert first["s3"]["object"] == {
        "key": "a+b/%C3%BC%2B.txt",
        "size": 5,
        "eTag": put["ETag"].strip('"'),
        "versionId": put["VersionId"],
        "sequencer": sequencer(first),
    }
    assert (first["s3"]["configurationId"], first["userIdentity"]["principalId"]) == ("rule0", "user")
    assert first["responseElements"]["x-amz-request-id"] == put["ResponseMetadata"]["RequestId"]
    assert node.status()["health"]["status"] == "OK" and "(notifications)" in node.screen()


def test_a_webhook_misses_nothing_while_nodes_and_the_receiver_are_killed(lab, receiver):
    node = lab.cluster(3)[0]
    versioned(node.s3(), "box")
    notify(root(node), "box", receiver.add_to(node, "hook", "--batch", "3"))
    with Writers(lab, "box").running() as writers:
        writers.survive(receiver.stop, receiver.start, lambda: len(receiver.records))
    caught_up(node)
    assert_complete(receiver.events(), node.s3(6), writers)
    node.shows(lambda status: status["health"]["status"] == "OK")


def test_kafka_misses_nothing_while_nodes_and_the_broker_are_killed(lab, broker):
    node = lab.cluster(3)[0]
    versioned(node.s3(), "box")
    arn = node.report("target", "add", "queue", "--kafka", broker.address, "--topic", "events")["arn"]
    assert "has no topic events" in node.refuses("target", "test", "queue")
    broker.create_topic("events")
    notify(root(node), "box", arn)
    with Writers(lab, "box").running() as writers:
        writers.survive(broker.kill, broker.start, lambda: len(broker.read("events")))
    caught_up(node, 120)
    records = broker.read("events")
    events = [json.loads(record.value)["Records"][0] for record in records]
    assert [record.key.decode() for record in records] == [f"box/{key_of(event)}" for event in events]
    assert len({record.partition for record in records}) == 3
    assert_complete(first_arrivals(events), node.s3(6), writers)


@pytest.mark.parametrize("sasl", ["plain", "scram-sha-256", "scram-sha-512"])
def test_kafka_with_tls_and_sasl(lab, broker, tmp_path, sasl):
    node, secret = lab.add(), tmp_path / "secret"
    broker.create_topic(sasl)
    secret.write_text("wrong\n")
    node.does(
        "target",
        "add",
        "queue",
        "--kafka",
        broker.secure_address,
        "--topic",
        sasl,
        "--tls",
        "on",
        "--sasl",
        sasl,
        "--user",
        USER,
        "--secret-file",
        secret,
    )
    assert "certificate" in node.refuses("target", "test", "queue")
    node.does("target", "update", "queue", "--target-ca", broker.folder / "ca.pem")
    assert "sasl" in node.refuses("target", "test", "queue").lower()
    secret.write_text(PASSWORD + "\n")
    node.does("target", "update", "queue", "--secret-file", secret)
    node.does("target", "test", "queue")
    assert json.loads(broker.read(sasl)[0].value)["Event"] == "s3:TestEvent"


@pytest.mark.parametrize("fault", [{"status": 500}, {"status": 302}, {"delay": 60}])
def test_a_failing_target_is_reported_delays_no_other_and_resumes(lab, receiver, fault):
    node, other = lab.add(), Receiver()
    notify(root(node), BUCKET, receiver.add_to(node, "bad"), other.add_to(node, "good"))
    vars(receiver).update(fault)
    node.fill("k", 20, 10)
    other.wait_for(20)
    node.shows(lambda status: status["health"]["status"] == "WARN")
    until(lambda: "20 changes" in node.checks()["target_failing"], what="the whole backlog")
    node.wait_for_metric("hamster_rule_backlog_changes", 20, target="bad")
    message = node.checks()["target_failing"]
    assert "target bad" in message and str(fault.get("status", "timeout")) in message and "in-the-url" not in message
    assert (
        node.metric("hamster_rule_target_failing", target="bad") == 1
        and node.metric("hamster_rule_lag_seconds", target="bad") > 0
    )
    assert "rules use the target" in node.refuses("target", "remove", "bad")
    # The earlier changes are owed even though the rule is gone.
    notify(root(node), BUCKET)
    node.fill("later", 1, 10)
    node.restart()
    receiver.status, receiver.delay = 200, 0
    receiver.wait_for(20)
    node.shows(lambda status: status["health"]["status"] == "OK" and not status["rules"])
    assert sorted(map(key_of, receiver.events())) == sorted(f"k{number}" for number in range(20))
    node.does("target", "remove", "bad")
    other.stop()


def delete(node, keys, bucket="box"):
    """Causes one event for each key of a versioned bucket, in this order."""
    for start in range(0, len(keys), 500):
        node.s3(6).delete_objects(
            Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys[start : start + 500]]}
        )


def refuse(receiver, status=400):
    receiver.answer = lambda keys: status if any(key.startswith("bad") for key in keys) else None


@pytest.mark.parametrize(
    ("status", "batch"), [pytest.param(400, 1, marks=pytest.mark.ci), (500, 1), (403, 100), (503, 100)]
)
def test_a_refused_event_holds_up_only_its_own_key_and_is_named(lab, receiver, status, batch):
    """Regression: it held up all later events of its bucket."""
    node = lab.add()
    versioned(node.s3(), "box")
    notify(root(node), "box", receiver.add_to(node, "hook", "--batch", str(batch)))
    refuse(receiver, status)
    node.s3().put_object(Bucket="box", Key="bad one")
    good = [f"good{number}" for number in range(30)]
    delete(node, [*good[:10], "bad one", *good[10:]])
    assert sorted(map(key_of, receiver.wait_for(30))) == sorted(good)
    shown = node.shows(lambda status: [(rule["held"], rule["backlog"]) for rule in status["rules"]] == [(2, 2)])
    assert shown["rules"][0]["state"] == "active"
    message = until(lambda: node.checks().get("notification_refused"))
    assert 'ObjectCreated:Put of "bad one" in box' in message and str(status) in message
    assert 'ObjectCreated:Put of "bad one"' in node.does("target", "show", "hook")
    receiver.answer = lambda keys: None
    receiver.wait_for(32, 90)
    assert caught_up(node)[0]["done"] == len(receiver.records) == 32
    node.shows(lambda status: status["health"]["status"] == "OK")


def test_many_refused_events_outlive_the_log_and_their_owner_in_order(lab, receiver):
    node = lab.cluster(3)[0]
    versioned(node.s3(), "box")
    notify(root(node), "box", receiver.add_to(node, "hook", "--batch", "100"))
    refuse(receiver)
    # More than a consumer keeps in memory.
    delete(node, ["bad"] * 2500 + [f"bad{number}" for number in range(100)] + ["good"])
    assert list(map(key_of, receiver.wait_for(1, 120))) == ["good"]
    node.shows(lambda status: [(rule["held"], rule["backlog"]) for rule in status["rules"]] == [(2600, 2600)])
    with lab.without(owner(lab)) as survivor:
        delete(survivor, ["bad", "better"])
        receiver.wait_for(2)
        receiver.answer = lambda keys: None
        # A key that keeps changing returns from its rows to the log.
        sent = itertools.count(2603)
        until(lambda: delete(survivor, ["bad"]) or next(sent) and not rules(survivor)[0]["held"], 150)
        count = next(sent)
        assert len(receiver.wait_for(count)) == count
    assert caught_up(node)[0]["missed"] == 0


@pytest.mark.ci
def test_refused_events_can_be_discarded_after_their_rule_is_gone(lab, receiver):
    node = lab.add()
    versioned(node.s3(), "box")
    notify(root(node), "box", receiver.add_to(node, "hook"))
    refuse(receiver)
    delete(node, ["bad", "bad", "good"])
    receiver.wait_for(1)
    notify(root(node), "box")
    node.shows(lambda status: [(rule["state"], rule["backlog"]) for rule in status["rules"]] == [("removed", 2)])
    until(lambda: "notification_refused" in node.checks())
    assert "never be notified of 2 changes" in node.refuses("target", "discard", "hook")
    node.does("target", "discard", "hook", "--yes")
    until(lambda: node.run_command("target", "remove", "hook")[0] == 0)
    assert len(receiver.records) == 1


@pytest.mark.ci
def test_a_receiver_that_is_down_behind_its_proxy_gets_few_requests(lab, receiver):
    node = lab.add()
    versioned(node.s3(), "box")
    notify(root(node), "box", receiver.add_to(node, "hook"))
    receiver.status = 502
    delete(node, [f"key{number}" for number in range(400)])
    until(lambda: len(receiver.requests) >= 60)
    time.sleep(10)
    assert len(receiver.requests) < 200
    assert not any("discard" in check["next_step"] for check in node.status()["health"]["checks"])
    receiver.status = 200
    receiver.wait_for(400, 90)


def test_a_rare_error_repeats_only_its_own_batch(lab, receiver):
    """Regression: all later events of its page were sent again."""
    node, sizes = lab.add(), []
    versioned(node.s3(), "box")
    notify(root(node), "box", receiver.add_to(node, "hook", "--batch", "20"))
    receiver.answer = lambda keys: sizes.append(len(keys)) or (500 if len(sizes) % 15 == 0 else None)
    delete(node, [f"key{number}" for number in range(1000)])
    receiver.wait_for(1000)
    assert len(receiver.records) == 1000 and len(sizes) < 200


def test_a_record_that_kafka_refuses_holds_up_no_other(lab):
    node, too_large = lab.add(), 10
    broker = Hostile(None, broker_until(None, lambda request: too_large * (b"box/bad" in request)))
    versioned(node.s3(), "box")
    notify(root(node), "box", node.report("target", "add", "q", "--kafka", broker.address, "--topic", "events")["arn"])
    delete(node, ["first", "bad", *(f"key{number}" for number in range(20))])
    node.shows(lambda status: [(rule["done"], rule["held"]) for rule in status["rules"]] == [(21, 1)])
    broker.stop()


@pytest.mark.ci
def test_a_filter_as_at_aws_or_at_minio_matches_or_is_refused(lab, receiver):
    """Regression: such filters were accepted, and matched nothing."""
    node = lab.add()
    s3, arn = root(node), receiver.add_to(node, "hook", "--open-to", BUCKET)
    cases = [
        ({"prefix": "day%3D1/"}, "day=1/a"),
        ({"prefix": "my+files/", "suffix": "%C3%BC"}, "my files/ü"),
        ({"prefix": "c++/*", "suffix": "*.h"}, "c++/a.h"),
        ({"prefix": "100%"}, "100%/a"),
        ({"prefix": "a%2Ab"}, "a*b"),
        ({"prefix": "*", "suffix": "*"}, "other"),
    ]
    for filters, key in cases:
        notify(s3, BUCKET, arn, **filters)
        (rule,) = s3.get_bucket_notification_configuration(Bucket=BUCKET)["QueueConfigurations"]
        assert {part["Name"]: part["Value"] for part in rule["Filter"]["Key"]["FilterRules"]} == filters
        for name in {"other", key}:
            s3.put_object(Bucket=BUCKET, Key=name)
    assert list(map(key_of, receiver.wait_for(len(cases)))) == [key for _, key in cases]
    for filters in ({"prefix": "logs/*/new/"}, {"suffix": ".jp*"}):
        assert outcome(lambda: notify(s3, BUCKET, arn, **filters)) == "InvalidArgument"

    # No way of writing a prefix gets round a policy.
    denial = {"effect": "Deny", "Condition": {"StringEquals": {"s3:prefix": "secret/"}}}
    tenant = new_key(node, statement("*", BUCKET), statement("ListBucket", BUCKET, **denial))
    for prefix, expected in {"open/*": "ok", "secret/*": "AccessDenied", "secret%2F": "AccessDenied"}.items():
        assert outcome(lambda: notify(tenant.boto3(), BUCKET, arn, prefix=prefix)) == expected
    with listen(tenant, prefix="secret/*") as listener:
        assert b" 403 " in listener.recv(100)
    with listen(tenant, prefix="*", suffix="*") as listener:
        assert b" 200 " in listener.recv(4096)
        s3.put_object(Bucket=BUCKET, Key="heard")
        until(lambda: b"heard" in listener.recv(4096))


def listen(caller, **filters):
    """Returns a socket with a small buffer, on which ListenBucketNotification was sent."""
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
    listener.settimeout(60)
    listener.connect((caller.host, caller.s3_port))
    query = [("events", "s3:ObjectRemoved:*"), ("events", "s3:ObjectCreated:*"), *filters.items()]
    listener.sendall(RawClient(caller).prepare("GET", f"/{BUCKET}", query))
    return listener


@pytest.mark.shape(cores=1, drives=1)
def test_listeners_that_stop_reading_stay_within_the_memory_budget(lab):
    """Regression: each held a megabyte that the budget did not know of."""
    node = lab.add(serve_args=["--memory", "128MiB"])
    node.s3().put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    listeners = [listen(node.user) for _ in range(100)]
    assert all(b" 200 " in listener.recv(1000) for listener in listeners)
    before = node.memory_bytes("VmHWM")
    delete(node, [f"{number:03}" + '"' * 1020 for number in range(300)], BUCKET)
    until(lambda: node.metric("hamster_buffers_used_bytes") > MIB, what="the listeners to count")
    node.check(node.fill("large", 1, 4 * MIB))
    assert node.memory_bytes("VmHWM") - before < 48 * MIB
    for listener in listeners:
        listener.close()


def test_a_gap_beyond_the_logs_bound_is_counted_until_it_is_acknowledged(lab, receiver):
    node = lab.cluster(3)[1]
    versioned(node.s3(), "box")
    node.does("tune", "--change-log-limit", "1000")
    notify(root(node), "box", receiver.add_to(node, "hook", "--batch", "100"))
    receiver.stop()
    overflow(node.s3(), "box")
    node.shows(lambda status: [target["missed"] for target in status["targets"]] == [500])
    receiver.start()
    assert caught_up(node)[0]["missed"] == 500 and len(receiver.events()) == 1000
    with lab.without(lab.leader()) as survivor:
        survivor.shows(lambda status: any("of 500 changes" in check["message"] for check in status["health"]["checks"]))
    assert node.report("target", "acknowledge", "hook")["changes"] == 500
    node.shows(lambda status: status["health"]["status"] == "OK")

    receiver.stop()
    node.s3(6).put_object(Bucket="box", Key="unwanted")
    node.s3(6).put_object(Bucket="box", Key="unwanted")
    notify(root(node), "box")
    assert "never be notified of 2 changes" in node.refuses("target", "discard", "hook")
    node.does("target", "discard", "hook", "--yes")
    until(lambda: node.run_command("target", "remove", "hook")[0] == 0)


def test_a_recovery_from_a_backup_is_reported_and_sequencers_still_increase(lab, receiver):
    node = lab.add()
    notify(root(node), BUCKET, receiver.add_to(node, "hook"))
    receiver.stop()
    node.fill("owed", 5, 10)
    cursor = admin.call(node, "read-changes", bucket=BUCKET)[1]["cursor"]
    node.does("backup", backup := node.data_dir.with_name("backup"))
    receiver.start()
    node.fill("lost", 5, 10)
    greatest = sequencer(receiver.wait_for(10)[-1])
    node.kill()
    node.does("recover", "--force", "--from", backup, "--discard-log")
    receiver.records = []
    node.start()
    node.fill("new", 1, 10)
    events = receiver.wait_for(6)
    assert list(map(key_of, events)) == [f"owed{number}" for number in range(5)] + ["new0"]
    assert sequencer(events[-1]) > greatest
    until(lambda: "recovered" in node.checks().get("changes_missed", ""))
    assert "recovered" in node.refuses("watch", BUCKET, "--cursor", cursor)
    node.does("target", "acknowledge", "hook")
    until(lambda: "changes_missed" not in node.checks())


@pytest.mark.ci
def test_a_restricted_key_chooses_no_address_and_learns_of_no_object_that_it_may_not_list(lab, receiver):
    node = lab.add()
    arn = receiver.add_to(node, "hook")
    listing = statement("ListBucket ListBucketVersions", BUCKET, Condition={"StringLike": {"s3:prefix": "mine/*"}})
    tenant = new_key(
        node, statement("PutBucketNotification PutReplicationConfiguration ListenBucketNotification", BUCKET), listing
    )
    s3 = tenant.boto3()

    def attempt(arn, **filters):
        return outcome(lambda: notify(s3, BUCKET, arn, **filters))

    assert (
        attempt(arn, prefix="mine/")
        == attempt(arn + "-absent", prefix="mine/")
        == attempt(receiver.url, prefix="mine/")
        == "InvalidArgument"
    )
    node.does("target", "update", "hook", "--open-to", BUCKET)
    assert attempt(arn) == attempt(arn, prefix="theirs/") == attempt(arn, prefix="mine") == "AccessDenied"
    assert attempt(arn, prefix="mine/") == "ok"
    rule = {"Status": "Enabled", "Prefix": "", "Destination": {"Bucket": "arn:aws:s3:::other"}}
    for client in (s3, node.s3()):
        assert (
            outcome(
                client.put_bucket_replication, Bucket=BUCKET, ReplicationConfiguration={"Role": "hook", "Rules": [rule]}
            )
            == "AccessDenied"
        )
    observer = new_key(node, "--read-only-admin")
    for caller in (tenant, node.user, observer):
        assert admin.call(caller, "add-target", name="mine", webhook={"url": receiver.url})[0] == 403
        assert (
            admin.call(caller, "test-target", name="hook")[0]
            == admin.call(caller, "read-changes", bucket=BUCKET)[0]
            == 403
        )
    assert admin.call(tenant, "list-rules")[0] == 403 and admin.call(observer, "list-rules")[0] == 200
    assert not receiver.requests
    node.fill("theirs/", 1, 1)
    node.fill("mine/", 1, 1)
    receiver.wait_for(1)
    caught_up(node)
    assert list(map(key_of, receiver.records)) == ["mine/0"]


def test_secrets_are_never_shown_or_stored_in_clear_and_survive_a_new_root_credential(lab, tmp_path):
    node = lab.add()
    sdk.authority(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    receiver = Receiver(tls)
    (tmp_path / "token").write_text("the-bearer-token\n")
    notify(root(node), BUCKET, receiver.add_to(node, "hook", "--secret-file", tmp_path / "token"))
    assert "certificate" in node.refuses("target", "test", "hook")
    node.does("target", "update", "hook", "--target-ca", tmp_path / "ca.pem")
    assert "give it again" in node.refuses("target", "update", "hook", "--webhook", "http://127.0.0.1:1/thief")
    node.does("backup", tmp_path / "backup")
    shown = node.does("target", "show", "hook", "--json") + node.does("target", "list") + node.log()
    stored = b"".join(
        plain_contents(path) for path in [tmp_path / "backup", *node.data_dir.glob("raft/*")] if path.is_file()
    )
    for secret in ("the-bearer-token", "in-the-url", receiver.signing_key):
        assert secret not in shown and secret.encode() not in stored

    old = {"HAMSTER_OLD_ACCESS_KEY_ID": node.access_key, "HAMSTER_OLD_SECRET_ACCESS_KEY": node.secret_key}
    node.access_key, node.secret_key = "NEWROOTAAAAAAAAAAAAA", "another-secret-of-the-root-credential-00"
    assert node.stop() == 0
    node.spawn()
    node.wait_unready("previous root credential")
    until(lambda: "target hook" in (node.job("target-secrets")["last_error"] or ""))
    root(node).put_object(Bucket=BUCKET, Key="waits")
    node.extra_env = old
    node.restart()
    receiver.wait_for(1)
    time.sleep(3)
    node.extra_env = {}
    node.restart()
    root(node).put_object(Bucket=BUCKET, Key="later")
    receiver.wait_for(2)
    assert receiver.requests[-1]["authorization"] == "Bearer the-bearer-token" and not receiver.faults
    receiver.stop()


def follow_the_guide_to_a_webhook(page, terminal):
    """Runs the guide's own receiver, and sends it an event."""
    port = free_port()
    terminal.replacements |= {"8000": port, "https://app.example.com/events": f"http://127.0.0.1:{port}/events"}
    add, test, rule = page.blocks("Send changes to a webhook")
    signing_key = field(terminal.run(add), "signing key")
    terminal.save("receiver.py", *page.blocks("Send changes to a webhook", "python"))
    program = terminal.start(f"SIGNING_KEY={signing_key} python3 receiver.py")
    terminal.repeat(test)
    terminal.run(rule)
    program.wait_for("ObjectCreated:Put cat.jpg")
    program.interrupt()


def test_the_guide_works_as_written(lab, broker, tmp_path):
    node = lab.add()
    root(node).create_bucket(Bucket="photos")
    broker.create_topic("s3-events")
    with Page("how-to/notifications.md") as page:
        with Terminal.at(node, page, tmp_path) as terminal:
            follow_the_guide_to_a_webhook(page, terminal)
            terminal.replacements["192.0.2.5:9092"] = broker.address
            terminal.follow("Send changes to Kafka")
            assert len(broker.read("s3-events")) == 1
            assert "photos" in terminal.follow("Let an application set its own rules")

            watcher = terminal.start(*page.blocks("Watch a bucket without a target"))
            watcher.wait_for("from the cursor")
            root(node).put_object(Bucket="photos", Key="dog.jpg")
            assert '"cursor"' in watcher.wait_for("dog.jpg")
            watcher.interrupt()

            terminal.repeat(*page.blocks("If a receiver is down"))
            terminal.follow("If health reports changes_missed")
            discard, remove = page.blocks("Remove a target")
            terminal.run(discard)
            terminal.repeat(remove)
    assert [target["name"] for target in node.report("target", "list")["targets"]] == ["audit"]


def watch(node, *flags):
    return subprocess.Popen(
        [binary(), "watch", "box", "--data-dir", node.data_dir, *flags],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_watch_prints_each_change_once_and_resumes_at_another_node_after_all_were_killed(lab):
    nodes = lab.cluster(3)
    versioned(nodes[0].s3(), "box")
    first = watch(nodes[1], "--count", "40")
    assert "from the cursor" in first.stderr.readline()
    with Writers(lab, "box", sizes=[10]).running() as writers:
        writers.progress(10)
        with lab.without(nodes[1]):
            writers.progress()
        changes = list(map(json.loads, first.communicate(timeout=60)[0].splitlines()))
        for node in nodes:
            node.kill()
        start_together(nodes)
        writers.progress()
    stored = history(nodes[2].s3(6), "box")
    code, said = admin.remote(nodes[2], "watch", "box", "--cursor", changes[-1]["cursor"], "--count", len(stored) - 40)
    changes += map(json.loads, said.splitlines())
    assert code == 0 and sorted((change["key"], change["version_id"]) for change in changes) == sorted(stored)
    assert [change["cursor"] for change in changes] == sorted({change["cursor"] for change in changes})

    assert f"not a cursor of {BUCKET}" in nodes[0].refuses("watch", BUCKET, "--cursor", changes[-1]["cursor"])
    nodes[0].does("tune", "--change-log-limit", "1000")
    overflow(nodes[0].s3(), "box")
    assert "are not known" in nodes[0].refuses("watch", "box", "--cursor", changes[-1]["cursor"])
    assert not rules(nodes[0])


@needs_mc
def test_mc_watches_mirrors_and_manages_events(lab, receiver, tmp_path):
    lab.cluster(3)
    node, s3 = lab.follower(), lab.leader().s3()
    arn = receiver.add_to(node, "hook")
    mc(node, tmp_path, "event", "add", f"store/{BUCKET}", arn, "--suffix", ".txt")
    assert arn in mc(node, tmp_path, "event", "ls", f"store/{BUCKET}")
    s3.put_object(Bucket=BUCKET, Key="old.txt", Body=b"old")
    receiver.wait_for(1)
    mc(node, tmp_path, "event", "rm", f"store/{BUCKET}", arn, "--event", "put,delete,get", "--suffix", ".txt")
    assert arn not in mc(node, tmp_path, "event", "ls", f"store/{BUCKET}")

    user = node.user
    env = clean_env(MC_HOST_store=user.endpoint.replace("//", f"//{user.access_key}:{user.secret_key}@"))
    mirror, lines = tmp_path / "mirror", tmp_path / "lines"
    mirror.mkdir()
    with lines.open("w") as out:
        command = ["mc", "--config-dir", tmp_path / "config"]
        clients = [
            subprocess.Popen([*command, "watch", "--json", f"store/{BUCKET}"], env=env, stdout=out),
            subprocess.Popen(
                [*command, "mirror", "--watch", "--remove", "--overwrite", f"store/{BUCKET}", mirror], env=env
            ),
        ]
    try:
        until(
            lambda: (
                s3.put_object(Bucket=BUCKET, Key="ping")
                and "ping" in lines.read_text()
                and (mirror / "old.txt").exists()
            )
        )
        s3.put_object(Bucket=BUCKET, Key="dir/new ü+%41.txt", Body=b"new")
        s3.delete_object(Bucket=BUCKET, Key="old.txt")
        until(lambda: (mirror / "dir/new ü+%41.txt").exists() and not (mirror / "old.txt").exists())
        until(lambda: "ObjectRemoved" in lines.read_text())
    finally:
        for client in clients:
            client.kill()
            client.wait()
    events = [json.loads(line)["events"] for line in lines.read_text().splitlines()]
    seen = [(event["type"], event["path"].split(f"/{BUCKET}/")[1]) for event in events if "ping" not in event["path"]]
    assert seen == [("s3:ObjectCreated:Put", "dir/new ü+%41.txt"), ("s3:ObjectRemoved:Delete", "old.txt")]
