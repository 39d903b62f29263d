"""`hamster import` from a real MinIO and from another Hamster, into a follower of three nodes."""

import copy
import datetime
import hashlib
import json
import os
import shutil
import socket
import subprocess
import threading
import zipfile

import pytest
import urllib3

from support.access import caller, fetch, key_verb, new_key, outcome, policy, statement
from support.lab import BUCKET, MIB, Lab, until
from support.server import Server, binary, clean_env, free_port, temp_dir

LATER = datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0) + datetime.timedelta(days=30)
BUCKETS = ("history", "locked", "plain")
FIELDS = ("ETag", "ContentLength", "ContentType", "ContentEncoding", "ContentDisposition", "CacheControl", "Metadata",
          "ObjectLockMode", "ObjectLockRetainUntilDate")


@pytest.fixture(params=[pytest.param("hamster", marks=pytest.mark.short), "minio"])
def source(request):
    if request.param == "hamster":
        other = Lab()
        node = other.add()
        node.s3().delete_bucket(Bucket=BUCKET)
        yield node
        return other.close()
    if not shutil.which("minio"):
        pytest.skip("no minio")
    server, directory = Server(name="minio"), temp_dir("minio")
    settings = clean_env(MINIO_ROOT_USER=server.access_key, MINIO_ROOT_PASSWORD=server.secret_key, MINIO_CI_CD="on", MINIO_BROWSER="off", MINIO_UPDATE="off")
    server.process = subprocess.Popen(["minio", "server", "--quiet", "--address", f"127.0.0.1:{server.s3_port}", directory], env=settings)

    def is_up():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", server.s3_port)) == 0 and fetch(f"{server.endpoint}/minio/health/cluster") == 200

    until(is_up)
    yield server
    server.kill()


class Relay:
    """Relays connections to a server. After `limit` bytes of responses it stalls, or with `corrupts` flips a bit in each later large read."""

    def __init__(self, server, limit, corrupts=False):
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
            writer.shutdown(socket.SHUT_WR)
        except OSError:
            pass


def start(source, target, *flags):
    env = {**target.env(), "HAMSTER_SOURCE_ACCESS_KEY_ID": source.access_key, "HAMSTER_SOURCE_SECRET_ACCESS_KEY": source.secret_key}
    command = [binary(), "import", "--json", "--from", source.endpoint, "--to", target.endpoint, *flags]
    return subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True)


def run(source, target, *flags, code=0):
    """Runs an import. Returns its totals and its findings."""
    process = start(source, target, *flags)
    *findings, last = map(json.loads, process.communicate(timeout=400)[0].splitlines())
    assert process.returncode == code, (findings, last)
    return last["totals"], findings


def multipart(s3, sizes, **name):
    upload = {"Bucket": name["Bucket"], "Key": name["Key"], "UploadId": s3.create_multipart_upload(**name)["UploadId"]}
    parts = [{"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=os.urandom(size))["ETag"]}
             for number, size in enumerate(sizes, 1)]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})


def set_versioning(s3, bucket, status):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def populate(s3):
    for bucket in BUCKETS:
        s3.create_bucket(Bucket=bucket, **({"ObjectLockEnabledForBucket": True} if bucket == "locked" else {}))
    for key in ("a b+c%20&<ü>", "folder/", "empty", "gone"):
        s3.put_object(Bucket="plain", Key=key, Body=b"" if key in ("folder/", "empty") else key.encode())
    s3.put_object(Bucket="plain", Key="described", Body=b"not gzip", ContentType="text/x-test", ContentEncoding="gzip", CacheControl="no-cache",
                  ContentDisposition='inline; filename="Müller.pdf"', Metadata={"colour": "dark  blue", "tab": "a\tb"}, Tagging="a=1&b%20c=d%2Be")
    multipart(s3, [100], Bucket="plain", Key="one-part")

    s3.put_object(Bucket="history", Key="k", Body=b"before versioning")
    set_versioning(s3, "history", "Enabled")
    for number in range(14):
        s3.put_object(Bucket="history", Key="k", Body=b"%d" % (number // 2), Tagging=f"n={number}")
        if number % 5 == 0:
            s3.delete_object(Bucket="history", Key="k")
    s3.put_object(Bucket="history", Key="deleted", Body=b"x")
    s3.delete_object(Bucket="history", Key="deleted")
    multipart(s3, [5 * MIB + 1, 6 * MIB, 5 * MIB, 7], Bucket="history", Key="large", Tagging="kind=large", Metadata={"a": "b"})
    s3.put_object(Bucket="history", Key="large", Body=os.urandom(MIB))
    set_versioning(s3, "history", "Suspended")
    s3.put_object(Bucket="history", Key="deleted", Body=b"null again")

    s3.put_object(Bucket="locked", Key="free", Body=b"written before the default")
    s3.put_object(Bucket="locked", Key="held", Body=b"h", ObjectLockLegalHoldStatus="ON")
    multipart(s3, [5 * MIB, 1], Bucket="locked", Key="kept", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=LATER)
    s3.put_object(Bucket="locked", Key="kept", Body=b"g", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=LATER)
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 3}}
    s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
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
                    facts = {"md5": hashlib.md5(got["Body"].read()).hexdigest(), "held": got.get("ObjectLockLegalHoldStatus") == "ON",
                             "tags": sorted(map(str, s3.get_object_tagging(**name)["TagSet"])), **{field: got.get(field) for field in FIELDS}}
                found.setdefault((bucket, version["Key"], kind), []).append((version["LastModified"].replace(microsecond=0), version["IsLatest"], version["VersionId"] == "null", facts))
        for read, field in [(s3.get_bucket_versioning, "Status"), (s3.get_object_lock_configuration, "ObjectLockConfiguration"),
                            (s3.get_bucket_tagging, "TagSet"), (s3.get_bucket_lifecycle_configuration, "Rules")]:
            found[bucket, field] = read(Bucket=bucket).get(field) if outcome(read, Bucket=bucket) == "ok" else None
    return found


def test_an_import_that_is_interrupted_twice_matches_the_source_and_catches_up(source, lab):
    lab.cluster(3)
    target, s3 = new_key(lab.follower(), "--admin"), source.boto3()
    populate(s3)
    ours = target.boto3()
    # Each run is killed within the large object, so the second and the third continue its upload.
    for parts in (1, 2):
        relay = Relay(source, 8 * MIB)
        process = start(relay.source, target, "--jobs", "1")
        assert relay.reached.wait(120)
        process.kill()
        process.wait()
        (upload,) = ours.list_multipart_uploads(Bucket="history")["Uploads"]
        assert len(ours.list_parts(Bucket="history", Key="large", UploadId=upload["UploadId"])["Parts"]) == parts
    own = ours.create_multipart_upload(Bucket="history", Key="large")["UploadId"]
    down = next(node for node in lab.nodes if node.s3_port != target.s3_port)
    down.kill()
    totals, findings = run(source, target)
    assert findings == [] and totals["bytes"] < 13 * MIB
    assert contents(target) == contents(source) and fetch(f"{target.endpoint}/plain/empty") == 200
    assert [upload["UploadId"] for upload in ours.list_multipart_uploads(Bucket="history")["Uploads"]] == [own]
    totals, findings = run(source, target)
    assert findings == [] and totals == {**dict.fromkeys(totals, 0), "unchanged": 33}

    s3.put_object(Bucket="plain", Key="described", Body=b"overwritten")
    s3.put_object_tagging(Bucket="plain", Key="empty", Tagging={"TagSet": [{"Key": "new", "Value": "tag"}]})
    s3.put_object_legal_hold(Bucket="locked", Key="held", LegalHold={"Status": "OFF"})
    s3.put_object_retention(Bucket="locked", Key="free", Retention={"Mode": "GOVERNANCE", "RetainUntilDate": LATER})
    s3.delete_object(Bucket="locked", Key="kept")
    s3.delete_object(Bucket="plain", Key="gone")
    ours.put_object(Bucket="plain", Key="one-part", Body=b"written after the switch")
    totals, findings = run(source, target, code=1)
    assert (totals["copied"], totals["updated"], totals["deleted"]) == (2, 2, 0)
    assert sorted((it["key"], it["severity"]) for it in findings) == \
        [("gone", "differs"), ("held", "differs"), ("one-part", "differs"), ("one-part", "failed")]
    assert ours.get_object(Bucket="plain", Key="one-part")["Body"].read() == b"written after the switch"
    assert {it["severity"] for it in run(source, target, "--delete")[1]} == {"deleted"} and contents(target) == contents(source)


@pytest.mark.parametrize("source", ["minio"], indirect=True)
def test_an_object_that_the_source_hides_from_listings_is_not_deleted_and_a_stale_policy_is_a_failure(source, lab):
    target, s3 = lab.add(), source.boto3()
    s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="p/child", Body=b"child")
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("GetObject", f"{BUCKET}/*", Principal={"AWS": ["*"]})))
    run(source, target)
    s3.put_object(Bucket=BUCKET, Key="p", Body=b"parent")
    assert [(it["key"], it["severity"]) for it in run(source, target, "--delete")[1]] == [("p/child", "differs")]
    target.check({"p": b"parent", "p/child": b"child"})
    # Hamster refuses this action, and the earlier policy is more generous.
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("ListenBucketNotification", BUCKET, Principal={"AWS": ["*"]})))
    assert "earlier policy setting stays in force" in run(source, target, code=1)[1][-1]["reason"]


def test_an_import_ends_when_the_source_falls_silent(lab):
    source, target = Lab().add(), lab.add()
    source.fill("k", 40, 30_000)
    assert start(Relay(source, 500_000).source, target).wait(150) == 1
    source.kill()


def test_damaged_bytes_are_never_committed(lab):
    source, target = Lab().add(), lab.add()
    source.fill("single", 1, MIB)
    multipart(source.s3(), [5 * MIB, MIB], Bucket=BUCKET, Key="parts")
    _, findings = run(Relay(source, 100_000, corrupts=True).source, target, code=1)
    assert sorted(it["key"] for it in findings if it["severity"] == "failed") == ["parts", "single0"]
    assert "Contents" not in target.s3().list_objects_v2(Bucket=BUCKET)
    assert run(source, target)[0]["copied"] == 2
    source.kill()


def test_what_cannot_be_carried_over_is_listed(lab):
    source, target = Lab().add(serve_args=["--sse-c-without-tls"]), lab.add()
    s3 = source.s3()
    set_versioning(s3, BUCKET, "Enabled")
    secret = s3.put_object(Bucket=BUCKET, Key="k", Body=b"secret", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)["VersionId"]
    s3.put_object(Bucket=BUCKET, Key="k", Body=b"readable")
    s3.put_object(Bucket=BUCKET, Key="a/../dots/./", Body=b"dots")
    for _ in range(2):
        _, findings = run(source, target, BUCKET, "missing", code=1)
        assert [(it["bucket"], it["version_id"]) for it in findings] == [(BUCKET, secret), ("missing", None)]
    target.check({"k": b"readable", "a/../dots/./": b"dots"})
    s3.put_object_tagging(Bucket=BUCKET, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    _, findings = run(new_key(source, "--admin", statement("Get*Tagging", "*", effect="Deny")), target, code=1)
    assert any(it["key"] == "k" and "Tagging" in it["reason"] for it in findings)
    _, findings = run(source, new_key(target, statement("*", "*")), code=1)
    assert "admin key" in findings[0]["reason"]
    source.kill()


def test_pages_of_keys_and_of_versions(lab):
    source, target = Lab().add(), lab.add()
    s3 = source.s3()
    set_versioning(s3, BUCKET, "Enabled")
    for keys in ([f"a{number}" for number in range(990)], ["b"] * 1000, ["b"] * 50, ["c"]):
        s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": key} for key in keys], "Quiet": True})
    assert [run(source, target)[0][field] for field in ("copied", "unchanged")] == [2041, 2041]
    source.kill()


@pytest.mark.short
def test_only_an_administrator_can_backdate(lab):
    node = lab.add()

    def put(key, value):
        s3 = key.boto3()
        s3.meta.events.register("before-sign.s3", lambda request, **_: request.headers.add_header("x-amz-hamster-import", value))
        return outcome(s3.put_object, Bucket=BUCKET, Key="k")

    assert put(new_key(node, statement("*", "*")), "modified=1000&null") == "AccessDenied"
    assert [put(node, value) for value in ("null", "modified=99999999999999999&null", "modified=1000&null", "modified=1000&null")] == \
        ["InvalidArgument", "InvalidArgument", "ok", "PreconditionFailed"]
    # Regression: the fields of a form become headers later, so a stranger could replace a version and escape the default retention.
    node.s3().put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("PutObject", f"{BUCKET}/*", Principal="*")))
    fields = {"key": "k", "x-amz-hamster-import": "modified=2000000000000&null&follows=null", "file": ("file", b"replaced")}
    assert urllib3.request("POST", f"{node.endpoint}/{BUCKET}", fields=fields).status == 403
    assert node.s3().head_object(Bucket=BUCKET, Key="k")["LastModified"].year == 1970


@pytest.mark.skipif("MinIO" not in subprocess.getoutput("mc --version"), reason="no mc")
@pytest.mark.parametrize("source", ["minio"], indirect=True)
def test_keys_and_policies_move_as_the_guide_says(source, lab, tmp_path):
    def mc(words):
        subprocess.run(["mc", "--config-dir", "config", *words.split()], cwd=tmp_path, env=clean_env(), check=True)

    (tmp_path / "policy").write_text(policy(statement("GetObject PutObject", f"{BUCKET}/gallery/*")))
    for words in [f"alias set minio {source.endpoint} {source.access_key} {source.secret_key}", "admin user add minio gallery gallery-secret",
                  "admin policy create minio gallery-policy policy", "admin policy attach minio gallery-policy --user gallery",
                  "admin user svcacct add minio gallery --access-key robot", "admin cluster iam export minio"]:
        mc(words)
    with zipfile.ZipFile(tmp_path / "minio-iam-info.zip") as archive:
        users, accounts, mappings, policies = (json.loads(archive.read(f"iam-assets/{name}.json")) for name in ("users", "svcaccts", "user_mappings", "policies"))
    assert mappings["gallery"]["policy"] == "gallery-policy" and accounts["robot"]["secretKey"]
    (tmp_path / "secret").write_text(users["gallery"]["secretKey"] + "\n")
    node, flags = lab.add(), ["--access-key-id", "gallery", "--secret-file", tmp_path / "secret", "--policy", tmp_path / "policy"]
    (tmp_path / "policy").write_text(json.dumps(policies["consoleAdmin"]))
    assert "admin:" in node.refuses("key", "import", "gallery", *flags)
    (tmp_path / "policy").write_text(json.dumps(policies["gallery-policy"]))
    key_verb(node, "import", "gallery", *flags)
    s3 = caller(node, "gallery", "gallery-secret").boto3()
    assert [outcome(s3.put_object, Bucket=BUCKET, Key=key) for key in ("gallery/k", "k")] == ["ok", "AccessDenied"]
