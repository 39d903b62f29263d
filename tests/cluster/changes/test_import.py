"""`hamster import` from a real MinIO and from another Hamster, into a follower of three nodes."""

import contextlib
import copy
import datetime
import hashlib
import os
import pty
import re
import shutil
import socket
import subprocess
import termios
import threading
import time

import pytest
import urllib3

from support.clients.access import fetch, new_key, outcome, policy, statement
from support.clients.wire import RawClient
from support.nodes.lab import BUCKET, MIB, Lab, until
from support.nodes.server import Server, binary, free_port
from support.services.minio import run_import, start_import, start_minio

LATER = datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(days=30)
BUCKETS = ("history", "locked", "plain")
FIELDS = (
    "ETag",
    "ContentLength",
    "ContentType",
    "ContentEncoding",
    "ContentDisposition",
    "CacheControl",
    "Metadata",
    "ObjectLockMode",
    "ObjectLockRetainUntilDate",
)


@pytest.fixture(params=[pytest.param("hamster", marks=pytest.mark.ci), "minio"])
def source(request):
    if request.param == "hamster":
        other = Lab()
        node = other.add()
        node.s3().delete_bucket(Bucket=BUCKET)
        yield node
        return other.close()
    server = start_minio()
    yield server
    server.kill()


class Relay:
    """Relays connections to a server. After `limit` bytes of responses it stalls, or with `corrupts` flips a bit in
    each later large read. It waits `pause_s` seconds after each read."""

    def __init__(self, server, limit, corrupts=False, pause_s=0):
        self.pause_s = pause_s
        self.server, self.left, self.corrupts, self.reached = server, limit, corrupts, threading.Event()
        self.listener = socket.create_server(("127.0.0.1", free_port()))
        self.source = copy.copy(server)
        self.source.s3_port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            near, far = self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.server.s3_port))
            for ends in ((near, far, False), (far, near, True)):
                threading.Thread(target=self.pump, args=ends, daemon=True).start()

    def pump(self, reader, writer, is_response):
        try:
            while data := bytearray(reader.recv(1 << 16)):
                self.left -= len(data) * is_response
                if is_response and self.left < 0:
                    self.reached.set()
                    if not self.corrupts:
                        return
                    data[-1] ^= len(data) > 8000
                writer.sendall(data)
                time.sleep(self.pause_s)
            writer.shutdown(socket.SHUT_WR)
        except OSError:
            pass


def multipart(s3, sizes, **name):
    upload = {"Bucket": name["Bucket"], "Key": name["Key"], "UploadId": s3.create_multipart_upload(**name)["UploadId"]}
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=os.urandom(size))["ETag"]}
        for number, size in enumerate(sizes, 1)
    ]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})


def set_versioning(s3, bucket, status):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def populate(s3):
    for bucket in BUCKETS:
        s3.create_bucket(Bucket=bucket, **({"ObjectLockEnabledForBucket": True} if bucket == "locked" else {}))
    for key in ("a b+c%20&<ü>", "folder/", "empty", "gone"):
        s3.put_object(Bucket="plain", Key=key, Body=b"" if key in ("folder/", "empty") else key.encode())
    s3.put_object(
        Bucket="plain",
        Key="described",
        Body=b"not gzip",
        ContentType="text/x-test",
        ContentEncoding="gzip",
        CacheControl="no-cache",
        ContentDisposition='inline; filename="Müller.pdf"',
        Metadata={"colour": "dark  blue", "tab": "a\tb"},
        Tagging="a=1&b%20c=d%2Be",
    )
    multipart(s3, [100], Bucket="plain", Key="one-part")

    s3.put_object(Bucket="history", Key="k", Body=b"before versioning")
    set_versioning(s3, "history", "Enabled")
    for number in range(14):
        s3.put_object(Bucket="history", Key="k", Body=b"%d" % (number // 2), Tagging=f"n={number}")
        if number % 5 == 0:
            s3.delete_object(Bucket="history", Key="k")
    s3.put_object(Bucket="history", Key="deleted", Body=b"x")
    s3.delete_object(Bucket="history", Key="deleted")
    multipart(
        s3, [5 * MIB + 1, 6 * MIB, 5 * MIB, 7], Bucket="history", Key="large", Tagging="kind=large", Metadata={"a": "b"}
    )
    s3.put_object(Bucket="history", Key="large", Body=os.urandom(MIB))
    set_versioning(s3, "history", "Suspended")
    s3.put_object(Bucket="history", Key="deleted", Body=b"null again")

    s3.put_object(Bucket="locked", Key="free", Body=b"written before the default")
    s3.put_object(Bucket="locked", Key="held", Body=b"h", ObjectLockLegalHoldStatus="ON")
    multipart(
        s3, [5 * MIB, 1], Bucket="locked", Key="kept", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=LATER
    )
    s3.put_object(Bucket="locked", Key="kept", Body=b"g", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=LATER)
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 3}}
    s3.put_object_lock_configuration(
        Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
    )
    s3.put_bucket_tagging(Bucket="plain", Tagging={"TagSet": [{"Key": "team", "Value": "a"}]})
    s3.put_bucket_policy(Bucket="plain", Policy=policy(statement("GetObject", "plain/empty", Principal={"AWS": ["*"]})))
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 9}}
    s3.put_bucket_lifecycle_configuration(Bucket="plain", LifecycleConfiguration={"Rules": [rule]})


def contents(server):
    """Describes every version and setting of the buckets, without the version ids."""
    s3, found = server.boto3(), {}
    for bucket in BUCKETS:
        listing = s3.list_object_versions(Bucket=bucket)
        for kind in ("Versions", "DeleteMarkers"):
            for version in listing.get(kind, []):
                name, facts = {"Bucket": bucket, "Key": version["Key"], "VersionId": version["VersionId"]}, {}
                if kind == "Versions":
                    got = s3.get_object(**name)
                    facts = {
                        "md5": hashlib.md5(got["Body"].read()).hexdigest(),
                        "held": got.get("ObjectLockLegalHoldStatus") == "ON",
                        "tags": sorted(map(str, s3.get_object_tagging(**name)["TagSet"])),
                        **{field: got.get(field) for field in FIELDS},
                    }
                found.setdefault((bucket, version["Key"], kind), []).append(
                    (
                        version["LastModified"].replace(microsecond=0),
                        version["IsLatest"],
                        version["VersionId"] == "null",
                        facts,
                    )
                )
        for read, field in [
            (s3.get_bucket_versioning, "Status"),
            (s3.get_object_lock_configuration, "ObjectLockConfiguration"),
            (s3.get_bucket_tagging, "TagSet"),
            (s3.get_bucket_lifecycle_configuration, "Rules"),
        ]:
            found[bucket, field] = read(Bucket=bucket).get(field) if outcome(read, Bucket=bucket) == "ok" else None
    return found


def beside_public_access(findings):
    """Leaves out the finding that every public bucket of MinIO gets, and that of its outdated count after a delete."""
    return [it for it in findings if "what everyone may do" not in it["reason"] and "MinIO counts" not in it["reason"]]


def test_an_import_that_is_interrupted_twice_matches_the_source_and_catches_up(source, lab):
    lab.cluster(3)[0].does("tune", "--default-cors", "*")
    target, s3 = new_key(lab.follower(), "--admin"), source.boto3()
    populate(s3)
    ours = target.boto3()
    # Each run is killed within the large object, so the second and the third continue its upload.
    for parts in (1, 2):
        relay = Relay(source, 8 * MIB)
        process = start_import(relay.source, target, "--jobs", "1")
        assert relay.reached.wait(120)
        process.kill()
        process.wait()
        (upload,) = ours.list_multipart_uploads(Bucket="history")["Uploads"]
        assert len(ours.list_parts(Bucket="history", Key="large", UploadId=upload["UploadId"])["Parts"]) == parts
    own = ours.create_multipart_upload(Bucket="history", Key="large")["UploadId"]
    down = next(node for node in lab.nodes if node.s3_port != target.s3_port)
    down.kill()
    totals, findings = run_import(source, target)
    assert beside_public_access(findings) == [] and totals["bytes"] < 13 * MIB
    assert contents(target) == contents(source) and fetch(f"{target.endpoint}/plain/empty") == 200
    assert [upload["UploadId"] for upload in ours.list_multipart_uploads(Bucket="history")["Uploads"]] == [own]
    totals, findings = run_import(source, target)
    assert beside_public_access(findings) == [] and totals == {
        **dict.fromkeys(totals, 0),
        "unchanged": 33,
        "differences": len(findings),
    }

    s3.put_object(Bucket="plain", Key="described", Body=b"overwritten")
    s3.put_object_tagging(Bucket="plain", Key="empty", Tagging={"TagSet": [{"Key": "new", "Value": "tag"}]})
    s3.put_object_legal_hold(Bucket="locked", Key="held", LegalHold={"Status": "OFF"})
    s3.put_object_retention(Bucket="locked", Key="free", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": LATER})
    s3.delete_object(Bucket="locked", Key="kept")
    s3.delete_object(Bucket="plain", Key="gone")
    ours.put_object(Bucket="plain", Key="one-part", Body=b"written after the switch")
    totals, findings = run_import(source, target, code=1)
    assert (totals["copied"], totals["updated"], totals["deleted"]) == (2, 2, 0)
    assert sorted((it["key"], it["severity"]) for it in beside_public_access(findings)) == [
        ("gone", "differs"),
        ("held", "differs"),
        ("one-part", "differs"),
        ("one-part", "failed"),
    ]
    assert ours.get_object(Bucket="plain", Key="one-part")["Body"].read() == b"written after the switch"
    _, findings = run_import(source, target, "--delete", "--yes")
    assert {it["severity"] for it in findings if it["key"]} == {"deleted"} and contents(target) == contents(source)


def test_an_import_ends_when_the_source_falls_silent(lab):
    source, target = Lab().add(), lab.add()
    source.fill("k", 40, 30_000)
    assert start_import(Relay(source, 500_000).source, target).wait(150) == 1
    source.kill()


def test_damaged_bytes_are_never_committed(lab):
    source, target = Lab().add(), lab.add()
    source.fill("single", 1, MIB)
    multipart(source.s3(), [5 * MIB, MIB], Bucket=BUCKET, Key="parts")
    _, findings = run_import(Relay(source, 100_000, corrupts=True).source, target, code=1)
    assert sorted(it["key"] for it in findings if it["severity"] == "failed") == ["parts", "single0"]
    assert "Contents" not in target.s3().list_objects_v2(Bucket=BUCKET)
    assert run_import(source, target)[0]["copied"] == 2
    source.kill()


def test_what_cannot_be_carried_over_is_listed(lab):
    source, target = Lab().add(serve_args=["--sse-c-without-tls"]), lab.add()
    s3 = source.s3()
    set_versioning(s3, BUCKET, "Enabled")
    secret = s3.put_object(
        Bucket=BUCKET, Key="k", Body=b"secret", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32
    )["VersionId"]
    s3.put_object(Bucket=BUCKET, Key="k", Body=b"readable")
    s3.put_object(Bucket=BUCKET, Key="a/../dots/./", Body=b"dots")
    for _ in range(2):
        _, findings = run_import(source, target, BUCKET, "missing", code=1)
        assert [(it["bucket"], it["version_id"]) for it in findings] == [(BUCKET, secret), ("missing", None)]
    target.check({"k": b"readable", "a/../dots/./": b"dots"})
    s3.put_object_tagging(Bucket=BUCKET, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    _, findings = run_import(new_key(source, "--admin", statement("Get*Tagging", "*", effect="Deny")), target, code=1)
    assert any(it["key"] == "k" and "Tagging" in it["reason"] for it in findings)
    _, findings = run_import(source, new_key(target, statement("*", "*")), code=1)
    assert "admin key" in findings[0]["reason"]
    source.kill()


def test_pages_of_keys_and_of_versions(lab):
    source, target = Lab().add(), lab.add()
    s3 = source.s3()
    set_versioning(s3, BUCKET, "Enabled")
    for keys in ([f"a{number}" for number in range(990)], ["b"] * 1000, ["b"] * 50, ["c"]):
        s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": key} for key in keys], "Quiet": True})
    assert [run_import(source, target)[0][field] for field in ("copied", "unchanged")] == [2041, 2041]
    source.kill()


@pytest.mark.ci
def test_only_an_administrator_can_backdate(lab):
    node = lab.add()

    def put(key, value):
        s3 = key.boto3()
        s3.meta.events.register(
            "before-sign.s3", lambda request, **_: request.headers.add_header("x-amz-hamster-import", value)
        )
        return outcome(s3.put_object, Bucket=BUCKET, Key="k")

    assert put(new_key(node, statement("*", "*")), "modified=1000&null") == "AccessDenied"
    assert [
        put(node, value)
        for value in ("null", "modified=99999999999999999&null", "modified=1000&null", "modified=1000&null")
    ] == ["InvalidArgument", "InvalidArgument", "ok", "PreconditionFailed"]
    # Regression: the fields of a form become headers later, so a stranger could replace a version and escape the
    # default retention.
    node.s3().put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("PutObject", f"{BUCKET}/*", Principal="*")))
    fields = {
        "key": "k",
        "x-amz-hamster-import": "modified=2000000000000&null&follows=null",
        "file": ("file", b"replaced"),
    }
    assert urllib3.request("POST", f"{node.endpoint}/{BUCKET}", fields=fields).status == 403
    assert node.s3().head_object(Bucket=BUCKET, Key="k")["LastModified"].year == 1970


def requests_served(server):
    """Counts the S3 requests of a Hamster node, once its metrics have caught up."""

    def count():
        lines = server.admin("/metrics")[1].splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("hamster_requests_total"))

    before = server.find_metric("hamster_requests_total", operation="GetBucketLocation") or 0
    server.boto3().get_bucket_location(Bucket=BUCKET)
    until(lambda: (server.find_metric("hamster_requests_total", operation="GetBucketLocation") or 0) > before)
    return count()


@pytest.mark.shape(cores=1)
def test_a_repeated_import_reads_listings_and_quick_says_what_it_skips(source, lab):
    target, s3 = lab.add(), source.boto3()
    s3.create_bucket(Bucket="many")
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    for number in range(120):
        s3.put_object(Bucket="many", Key=f"k{number}", Body=b"x", Tagging="a=b%20c%2B" * (number % 2))
    s3.put_object(Bucket="locked", Key="k", Body=b"x")
    run_import(source, target)
    s3.put_object_tagging(Bucket="many", Key="k0", Tagging={"TagSet": [{"Key": "new", "Value": ""}]})
    s3.delete_object_tagging(Bucket="many", Key="k1")
    s3.put_object_legal_hold(Bucket="locked", Key="k", LegalHold={"Status": "ON"})
    before = requests_served(target)
    totals, _ = run_import(source, target, "many")
    assert (totals["unchanged"], totals["updated"]) == (118, 2)
    assert requests_served(target) - before < 30
    output, notes = start_import(source, target, "--quick", stderr=subprocess.PIPE).communicate(timeout=100)
    assert '"updated":0' in output and "has not compared the retention and the legal hold" in notes
    assert run_import(source, target)[0]["updated"] == 1


@pytest.mark.ci
def test_a_listing_shows_tags_only_to_a_caller_who_may_read_them_all(lab):
    node = lab.add()
    node.s3().put_object(Bucket=BUCKET, Key="k", Tagging="a=b")

    def shows_tags(server):
        return (
            b"<UserTags>a=b<"
            in RawClient(server).request("GET", f"/{BUCKET}", [("versions", ""), ("hamster-tags", "")]).body
        )

    assert shows_tags(node) and not shows_tags(node.user)
    deny = statement("GetObjectTagging", f"{BUCKET}/k", effect="Deny", Principal="*")
    node.s3().put_bucket_policy(Bucket=BUCKET, Policy=policy(deny))
    assert not shows_tags(node)


def test_a_dry_run_changes_nothing_and_predicts_the_totals(source, lab):
    target, s3 = lab.add(), source.boto3()
    populate(s3)
    predicted, _ = run_import(source, target, "--dry-run")
    assert [bucket["Name"] for bucket in target.boto3().list_buckets()["Buckets"]] == [BUCKET]
    assert run_import(source, target)[0] == predicted
    s3.delete_object(Bucket="plain", Key="gone")
    s3.put_object(Bucket="plain", Key="described", Body=b"overwritten")
    s3.put_object_legal_hold(Bucket="locked", Key="held", LegalHold={"Status": "OFF"})
    s3.delete_bucket_tagging(Bucket="plain")
    before = contents(target)
    predicted = run_import(source, target, "--dry-run", "--delete")
    assert (predicted[0]["deleted"], predicted[0]["updated"]) == (2, 1)
    assert contents(target) == before
    assert run_import(source, target, "--delete", "--yes") == predicted


@pytest.mark.ci
def test_a_prefix_and_a_new_name_limit_what_is_copied_and_deleted(lab):
    source, target = Lab().add(), lab.add()
    s3, ours = source.s3(), target.s3()
    for key in ("a/1", "a/2", "b/1"):
        s3.put_object(Bucket=BUCKET, Key=key, Body=key.encode())
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("GetObject", f"{BUCKET}/b/*", Principal="*")))
    ours.create_bucket(Bucket="renamed")
    for bucket, key in [("renamed", "a/own"), ("renamed", "c/own"), (BUCKET, "a/own")]:
        ours.put_object(Bucket=bucket, Key=key)

    def keys(bucket):
        return [entry["Key"] for entry in ours.list_objects_v2(Bucket=bucket)["Contents"]]

    assert "objects of its own" in run_import(source, target, BUCKET, "--to-bucket", "renamed", code=1)[1][0]["reason"]
    run_import(source, target, BUCKET, "--to-bucket", "renamed", "--prefix", "a/", "--merge", "--delete", "--yes")
    assert keys("renamed") == ["a/1", "a/2", "c/own"] and keys(BUCKET) == ["a/own"]
    assert outcome(ours.get_bucket_policy, Bucket="renamed") == "NoSuchBucketPolicy"
    # Regression: the source's policy made the bucket's own objects public.
    reasons = [it["reason"] for it in run_import(source, target, BUCKET, "--to-bucket", "renamed")[1]]
    assert "policy setting was not carried over" in reasons[-1] and fetch(f"{target.endpoint}/renamed/b/1") == 403
    ours.put_bucket_policy(
        Bucket="renamed", Policy=policy(statement("PutObject", "renamed/kept", effect="Deny", Principal="*"))
    )
    assert (
        "earlier policy setting stays in force"
        in run_import(source, target, BUCKET, "--to-bucket", "renamed", code=1)[1][-1]["reason"]
    )
    run_import(source, target, BUCKET, "--to-bucket", "renamed", "--delete", "--yes")
    assert [fetch(f"{target.endpoint}/renamed/{key}") for key in ("b/1", "a/1")] == [200, 403]
    assert start_import(source, target, "--to-bucket", "renamed").wait(30) == 2
    s3.create_bucket(Bucket="private")
    assert (
        "policy setting of its own"
        in run_import(source, target, "private", "--to-bucket", "renamed", code=1)[1][0]["reason"]
    )
    # Regression: the import of a prefix gave the whole bucket a retention that cannot be undone.
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 10}}
    s3.put_object_lock_configuration(
        Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
    )
    s3.put_object(Bucket="locked", Key="x/1")
    set_versioning(ours, "renamed", "Enabled")
    ours.delete_bucket_policy(Bucket="renamed")
    assert (
        "object-lock"
        in run_import(source, target, "locked", "--to-bucket", "renamed", "--prefix", "x/", "--merge", code=1)[1][0][
            "reason"
        ]
    )
    assert outcome(ours.get_object_lock_configuration, Bucket="renamed") == "ObjectLockConfigurationNotFoundError"
    for _ in range(2):
        run_import(source, target, "locked", "--prefix", "x/")
    source.kill()


@pytest.mark.ci
def test_a_bucket_with_a_life_of_its_own_is_not_imported_into_unasked(lab):
    """Regression: its rules expired the copies, its policy published them, and it got a retention that cannot be
    undone."""
    source, target = Lab().add(), lab.add()
    s3, ours = source.s3(), target.s3()
    for bucket in ("expiring", "public", "filled"):
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
        s3.put_object(Bucket=bucket, Key="k")
        ours.create_bucket(Bucket=bucket)
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 90}}
    ours.put_bucket_lifecycle_configuration(Bucket="expiring", LifecycleConfiguration={"Rules": [rule]})
    ours.put_bucket_policy(Bucket="public", Policy=policy(statement("GetObject", "public/*", Principal="*")))
    ours.put_object(Bucket="filled", Key="own")
    totals, _ = run_import(source, target, code=1)
    assert (totals["copied"], totals["failures"]) == (0, 3)
    totals, _ = run_import(source, target, "--merge", "expiring", "public", "filled", code=1)
    assert (totals["copied"], totals["failures"]) == (2, 1)
    assert outcome(ours.get_object_lock_configuration, Bucket="filled") == "ObjectLockConfigurationNotFoundError"
    source.kill()


@pytest.mark.ci
def test_a_later_run_copies_nothing_under_a_public_policy_that_the_source_has_dropped(lab):
    source, target = Lab().add(), lab.add()
    s3, ours = source.s3(), target.s3()

    def publish(prefix):
        s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("GetObject", f"{BUCKET}/{prefix}*", Principal="*")))

    for key in ("open", "gone"):
        s3.put_object(Bucket=BUCKET, Key=key)
    publish("")
    run_import(source, target)
    s3.delete_bucket_policy(Bucket=BUCKET)
    s3.delete_object(Bucket=BUCKET, Key="gone")
    s3.put_object(Bucket=BUCKET, Key="private")
    assert run_import(source, target, code=1)[0]["copied"] == 0
    publish("open")
    assert run_import(source, target, "--prefix", "priv", code=1)[0]["copied"] == 0
    # Regression: the import removed the policy with its Denies, and then could not set the successor.
    stale = ours.get_bucket_policy(Bucket=BUCKET)["Policy"]
    for flags in ([], ["--dry-run"], ["--delete", "--yes"]):
        assert "remove those Allows" in run_import(source, target, *flags, code=1)[1][0]["reason"]
    assert ours.get_bucket_policy(Bucket=BUCKET)["Policy"] == stale
    near = statement(
        "GetObject", f"{BUCKET}/*", Principal="*", Condition={"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}
    )
    ours.put_bucket_policy(Bucket=BUCKET, Policy=policy(near))
    assert run_import(source, target, code=1)[0]["copied"] == 0
    ours.delete_bucket_policy(Bucket=BUCKET)
    assert run_import(source, target)[0]["copied"] == 1
    assert fetch(f"{target.endpoint}/{BUCKET}/private") == 403
    run_import(source, target, "--delete", "--yes")
    assert [fetch(f"{target.endpoint}/{BUCKET}/{key}") for key in ("open", "private")] == [200, 403]
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 90}}
    s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": [rule]})
    run_import(source, target)
    s3.delete_bucket_lifecycle(Bucket=BUCKET)
    assert "lifecycle rules that the source lacks" in run_import(source, target, code=1)[1][0]["reason"]
    ours.put_bucket_lifecycle_configuration(
        Bucket=BUCKET, LifecycleConfiguration={"Rules": [{**rule, "Status": "Disabled"}]}
    )
    run_import(source, target)
    source.kill()


@pytest.mark.ci
def test_an_import_adds_the_sources_protections_and_revives_no_grants(lab):
    """Regression: it skipped the whole public access block if Hamster's had another flag, and it turned ACLs on for all
    objects."""
    source, target = Lab().add(), lab.add()
    s3, ours = source.s3(), target.s3()
    s3.put_object(Bucket=BUCKET, Key="k")
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("GetObject", f"{BUCKET}/k", Principal="*")))
    s3.put_public_access_block(Bucket=BUCKET, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True})
    ours.put_public_access_block(Bucket=BUCKET, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    run_import(source, target)
    assert ours.get_bucket_policy(Bucket=BUCKET) and fetch(f"{target.endpoint}/{BUCKET}/k") == 403
    ours.delete_public_access_block(Bucket=BUCKET)
    run_import(source, target, "--prefix", "k")
    assert fetch(f"{target.endpoint}/{BUCKET}/k") == 403

    def set_ownership(client, ownership):
        client.put_bucket_ownership_controls(
            Bucket=BUCKET, OwnershipControls={"Rules": [{"ObjectOwnership": ownership}]}
        )

    set_ownership(ours, "ObjectWriter")
    ours.put_object(Bucket=BUCKET, Key="own", ACL="public-read")
    set_ownership(ours, "BucketOwnerEnforced")
    set_ownership(s3, "ObjectWriter")
    assert any("ownershipControls" in it["reason"] for it in run_import(source, target)[1])
    assert fetch(f"{target.endpoint}/{BUCKET}/own") == 403
    s3.put_public_access_block(
        Bucket=BUCKET, PublicAccessBlockConfiguration={"RestrictPublicBuckets": True, "BlockPublicPolicy": True}
    )
    run_import(source, target)
    set_ownership(ours, "ObjectWriter")
    ours.put_bucket_acl(Bucket=BUCKET, ACL="public-read")
    s3.put_bucket_acl(Bucket=BUCKET, ACL="authenticated-read")
    assert "make its ACL private" in run_import(source, target, code=1)[1][0]["reason"]
    s3.put_bucket_acl(Bucket=BUCKET, ACL="public-read")
    ours.delete_bucket_policy(Bucket=BUCKET)
    s3.put_bucket_policy(
        Bucket=BUCKET, Policy=policy(statement("PutObject", f"{BUCKET}/closed/*", effect="Deny", Principal="*"))
    )
    assert "not the source's policy" in run_import(source, target, code=1)[1][0]["reason"]
    source.kill()


def test_an_import_never_publishes_what_only_hamster_has(lab):
    """Regression: it did after the copy of the same key had failed, and by replacing the public access block."""
    source, target = Lab().add(), lab.add()
    s3, ours = source.s3(), target.s3()
    ours.put_object(Bucket=BUCKET, Key="k", Body=b"own")
    s3.put_object(Bucket=BUCKET, Key="k", Body=bytes(5000))
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("GetObject", f"{BUCKET}/*", Principal="*")))
    s3.put_public_access_block(Bucket=BUCKET, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    ours.put_public_access_block(Bucket=BUCKET, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    target.does("quota", BUCKET, "--bytes", "1000")
    reasons = [it["reason"] for it in run_import(source, target, code=1)[1]]
    assert fetch(f"{target.endpoint}/{BUCKET}/k") == 403 and any("never loosens" in reason for reason in reasons)
    assert ours.get_public_access_block(Bucket=BUCKET)["PublicAccessBlockConfiguration"]["IgnorePublicAcls"]
    source.kill()


def in_terminal(source, target, *flags, answer=b""):
    """Runs an import in a terminal. Returns its exit code, and what the terminal has shown."""
    outer, inner = pty.openpty()
    termios.tcsetwinsize(inner, (24, 120))
    process = start_import(source, target, *flags, stdin=inner, stderr=inner)
    os.close(inner)
    os.write(outer, answer)
    shown = b""
    # Reading fails once the process has closed the terminal.
    with contextlib.suppress(OSError):
        while piece := os.read(outer, 4096):
            shown += piece
    os.close(outer)
    return process.wait(30), shown.decode()


@pytest.mark.ci
def test_delete_asks_first_and_a_terminal_shows_a_bar(lab):
    source, target = Lab().add(), lab.add(extra_env={"TERM": "xterm"})
    source.fill("k", 4, MIB)
    target.s3().put_object(Bucket=BUCKET, Key="own")
    assert start_import(source, target, "--delete").wait(30) == 1
    code, shown = in_terminal(source, target, "--delete", answer=b"n\n")
    assert code == 1 and "permanently deletes" in shown
    assert target.s3().list_objects_v2(Bucket=BUCKET)["KeyCount"] == 1
    slow = Relay(source, limit=1 << 40, pause_s=0.03)
    code, shown = in_terminal(slow.source, target, "--delete", "--jobs", "1", answer=b"y\n")
    assert code == 0 and re.search(r"\[[=> ]+\] \d/4 versions, .*/4.0 MiB, ETA ", shown), shown
    assert outcome(target.s3().head_object, Bucket=BUCKET, Key="own") == "404"
    source.kill()


def test_parts_with_gaps_in_their_numbers_are_copied(source, lab):
    target, s3 = lab.add(), source.boto3()
    s3.create_bucket(Bucket=BUCKET)
    objects = {}
    for numbers in ([1, 3, 4], [2, 3], [7], [1, 2, 9]):
        name = {"Bucket": BUCKET, "Key": str(numbers)}
        name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]
        bodies = [os.urandom(5 * MIB + number) for number in numbers]
        parts = [
            {"PartNumber": number, "ETag": s3.upload_part(**name, PartNumber=number, Body=body)["ETag"]}
            for number, body in zip(numbers, bodies)
        ]
        s3.complete_multipart_upload(**name, MultipartUpload={"Parts": parts})
        objects[name["Key"]] = b"".join(bodies)
    assert run_import(source, target)[0]["copied"] == 4
    target.check(objects)
    assert run_import(source, target)[0]["unchanged"] == 4


@pytest.mark.skipif(not shutil.which("openssl"), reason="no openssl")
def test_a_plain_self_signed_certificate_is_trusted_only_if_it_is_given(lab, tmp_path):
    for name in ("own", "other"):
        subprocess.run(
            [
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "rsa:2048",
                "-nodes",
                "-subj",
                "/CN=store",
                "-addext",
                "subjectAltName=IP:127.0.0.1",
                "-keyout",
                f"{name}.key",
                "-out",
                name,
            ],
            cwd=tmp_path,
            check=True,
            capture_output=True,
        )
    certificate, key = tmp_path / "own", tmp_path / "own.key"
    secure = Server(
        serve_args=[
            "--tls-cert",
            certificate,
            "--tls-key",
            key,
            "--admin-tls-cert",
            certificate,
            "--admin-tls-key",
            key,
        ]
    )
    secure.start()
    source = lab.add()
    source.fill("k", 3, MIB)
    env = {
        **secure.env(),
        "HAMSTER_SOURCE_ACCESS_KEY_ID": source.access_key,
        "HAMSTER_SOURCE_SECRET_ACCESS_KEY": source.secret_key,
    }

    def run(*words):
        return subprocess.run([binary(), *words], env=env, capture_output=True, text=True, timeout=100)

    status = ["key", "list", "--endpoint", f"https://127.0.0.1:{secure.admin_port}"]
    assert run(*status, "--ca", certificate).returncode == 0
    assert "certificate" in run(*status, "--ca", tmp_path / "other").stderr
    assert "certificate" in run(*status).stderr
    done = run("import", "--from", source.endpoint, "--to", f"https://127.0.0.1:{secure.s3_port}", "--ca", certificate)
    assert "3 versions copied" in done.stdout, done.stderr
    assert "give --ca" in run("import", "--from", source.endpoint, "--to", f"https://127.0.0.1:{secure.s3_port}").stdout
    secure.kill()
