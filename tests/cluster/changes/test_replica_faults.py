"""Replicas that act on what they get, lose it, store it in plain text, or stand behind a faulty proxy. And the cost of
`verify`."""

import io
import json
import os
import tarfile
import time

import pytest

from support.clients.access import caller, key_command
from support.clients.changes import caught_up, history, root, versioned
from support.clients.replication import (
    BOX,
    add_target,
    connect,
    contents,
    current_keys,
    guide_policy,
    in_days,
    key_flags,
    replica_key,
    replicate,
    status_of,
    verify,
)
from support.nodes.lab import MIB, until
from support.nodes.server import temp_dir
from support.services.minio import start_minio
from support.services.proxy import Proxy

KINDS = [pytest.param("hamster", marks=pytest.mark.ci), "minio"]


@pytest.fixture(params=KINDS)
def proxied(request, lab, remote):
    """Yields the source, the proxy in front of a replica of each kind, and clients of BOX at both."""
    node = lab.add()
    site = remote.add() if request.param == "hamster" else request.getfixturevalue("minio")
    for s3 in (root(node), site.boto3()):
        versioned(s3, BOX)
    with Proxy(replica_key(site, BOX, "s3:DeleteObjectVersion") if request.param == "hamster" else site) as proxy:
        add_target(node, proxy.site)
        yield node, proxy, node.s3(6), site.boto3()


def encrypting(lab):
    key_file = temp_dir("master-key") / "key"
    key_file.touch(0o600)
    key_file.write_text(os.urandom(32).hex())
    node = lab.add(serve_args=["--master-key-file", key_file])
    node.does("encrypt")
    return node


def test_neither_metadata_nor_a_key_makes_minio_overwrite_another_object(lab, minio):
    """Regression: MinIO unpacked an archive with `snowball-auto-extract`, with the rights of replication's key."""
    node, replica = lab.add(), minio.boto3()
    source = node.s3(6)
    for s3 in (source, replica):
        versioned(s3, BOX)
    add_target(node, minio)
    replicate(node)
    source.put_object(Bucket=BOX, Key="victim", Body=b"genuine")
    caught_up(node)
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("victim"))
    metadata = {"snowball-auto-extract": "true", "minio-snowball-prefix": "/", "x-amz-key-v2": "of a client"}
    # PutObject refuses this metadata, but a copy takes it.
    source.put_object(Bucket=BOX, Key="archive", Body=archive.getvalue())
    source.copy_object(
        Bucket=BOX, Key="inbox/a", CopySource=f"{BOX}/archive", Metadata=metadata, MetadataDirective="REPLACE"
    )
    source.put_object(Bucket=BOX, Key="inbox/../victim", Body=b"forged")
    source.put_object(Bucket=BOX, Key="folder__XLDIR__")
    keys = ("inbox/a", "inbox/../victim", "folder__XLDIR__")
    until(lambda: [status_of(source, key) for key in keys] == ["COMPLETED", "FAILED", "FAILED"])
    assert replica.get_object(Bucket=BOX, Key="victim")["Body"].read() == b"genuine"
    copy = replica.get_object(Bucket=BOX, Key="inbox/a")
    assert copy["Body"].read() == archive.getvalue() and copy["Metadata"]["x-amz-key-v2"] == "of a client"
    assert copy["Metadata"]["hamster-escaped-snowball-auto-extract"] == "true"
    assert "may take it for another key" in node.does("replication", "status", BOX)


def test_an_emptied_replica_is_reported_until_it_is_filled_again(proxied):
    node, _, source, replica = proxied
    replicate(node)
    keys = [f"old {number}" for number in range(5)]
    for key in keys:
        source.put_object(Bucket=BOX, Key=key, Body=key)
    caught_up(node)

    def empty():
        for key, version in history(replica, BOX):
            replica.delete_object(Bucket=BOX, Key=key, VersionId=version)
        source.put_object(Bucket=BOX, Key="new")
        # A node checks its replicas when it starts, and then twice a minute.
        node.restart()
        until(
            lambda: (
                f'lost objects that were copied there, such as "{BOX}/old 0"' in node.checks().get("changes_missed", "")
            ),
            90,
        )
        assert "incomplete" in node.does("replication", "status")
        assert "has lost objects" in node.refuses("replication", "wait", BOX)

    empty()
    assert verify(node)["repaired"] == 5 and current_keys(replica) == ["new", *keys]
    node.shows(lambda status: status["health"]["status"] == "OK")
    empty()
    node.does("target", "acknowledge", "b")
    node.does("replication", "wait", BOX)
    assert current_keys(replica) == ["new"]


def test_a_replica_is_checked_past_deleted_keys_and_past_a_smaller_loss_that_was_accepted(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    replicate(node)
    source.delete_objects(Bucket=BOX, Delete={"Objects": [{"Key": f"deleted {number}"} for number in range(300)]})
    for number in range(8):
        source.put_object(Bucket=BOX, Key=f"live {number}")
    caught_up(node, 300)

    def is_reported():
        return "has lost objects" in node.checks().get("changes_missed", "")

    replica.delete_object(
        Bucket=BOX, Key="live 0", VersionId=replica.head_object(Bucket=BOX, Key="live 0")["VersionId"]
    )
    until(is_reported, 120)
    node.does("target", "acknowledge", "b")
    until(lambda: not is_reported())
    for key in current_keys(replica):
        replica.delete_object(Bucket=BOX, Key=key)
    until(is_reported, 120)


def test_the_report_of_a_loss_outlasts_a_new_write_to_the_key_that_it_names(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    replicate(node)
    for number in range(2):
        source.put_object(Bucket=BOX, Key=f"lost {number}")
    caught_up(node)
    for key, version in history(replica, BOX):
        replica.delete_object(Bucket=BOX, Key=key, VersionId=version)
    until(lambda: "lost 0" in node.checks().get("changes_missed", ""), 120)
    source.put_object(Bucket=BOX, Key="lost 0")
    until(lambda: "lost 1" in node.checks().get("changes_missed", ""), 120)


@pytest.mark.parametrize("kind", KINDS)
def test_an_encrypted_object_is_stored_in_plain_text_only_with_consent(request, lab, remote, kind):
    node = encrypting(lab)
    site = remote.add() if kind == "hamster" else request.getfixturevalue("minio")
    source, replica = node.s3(6), site.boto3()
    for s3 in (source, replica):
        versioned(s3, BOX)
    add_target(node, site)
    replicate(node)
    source.put_object(Bucket=BOX, Key="small", Body=b"secret")
    source.upload_fileobj(io.BytesIO(bytes(9 * MIB)), BOX, "in parts")
    until(lambda: [status_of(source, key) for key in ("small", "in parts")] == ["FAILED", "FAILED"])
    until(lambda: "--allow-unencrypted on" in node.checks().get("replication_failed", ""))
    assert not history(replica, BOX)
    assert "allowed" in node.does("target", "update", "b", "--allow-unencrypted", "on")
    caught_up(node)
    assert current_keys(replica) == ["in parts", "small"]
    # A copy in plain text, such as one of version 0.3, still gets its changes.
    node.does("target", "update", "b", "--allow-unencrypted", "off")
    source.put_object_tagging(Bucket=BOX, Key="small", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    caught_up(node)
    assert replica.get_object_tagging(Bucket=BOX, Key="small")["TagSet"]


@pytest.mark.parametrize("kind", ["hamster", "minio"])
def test_a_replica_with_a_key_encrypts_the_copies(request, lab, remote, kind):
    node = encrypting(lab)
    if kind == "hamster":
        site = encrypting(remote)
    else:
        site = start_minio(MINIO_KMS_SECRET_KEY="key:" + "A" * 43 + "=")
        request.addfinalizer(site.kill)
    source, replica = node.s3(6), site.boto3()
    for s3 in (source, replica):
        versioned(s3, BOX)
    add_target(node, site)
    replicate(node)
    source.put_object(Bucket=BOX, Key="small", Body=b"secret")
    source.put_object(Bucket=BOX, Key="empty")
    source.upload_fileobj(io.BytesIO(bytes(9 * MIB)), BOX, "in parts")
    caught_up(node)
    for key in ("small", "in parts"):
        assert replica.head_object(Bucket=BOX, Key=key)["ServerSideEncryption"] == "AES256"
    assert verify(node)["repaired"] == 0


def test_large_objects_pass_a_proxy(proxied):
    """Regression: the signature covered `Expect`, which nginx drops."""
    node, _, source, replica = proxied
    replicate(node)
    source.put_object(Bucket=BOX, Key="whole", Body=bytes(2 * MIB))
    source.upload_fileobj(io.BytesIO(bytes(9 * MIB)), BOX, "in parts")
    caught_up(node)
    assert current_keys(replica) == ["in parts", "whole"]


@pytest.mark.parametrize("status", [404, 200])
def test_a_deletion_outlasts_a_proxy_that_answers_for_the_replica(proxied, status):
    """Regression: the proxy's answer passed for the absence of the copy, so the deletion counted as done."""
    node, proxy, source, replica = proxied
    replicate(node, name="all+delete-versions")
    doomed = source.put_object(Bucket=BOX, Key="deleted")["VersionId"]
    source.put_object(Bucket=BOX, Key="hidden")
    caught_up(node)
    proxy.requests.clear()
    # Probes of the bucket still pass.
    proxy.status_for = lambda _, path: status if path.startswith(f"/{BOX}/") else None
    source.delete_object(Bucket=BOX, Key="deleted", VersionId=doomed)
    source.delete_object(Bucket=BOX, Key="hidden")
    until(lambda: all(any(key in path for _, path in proxy.requests) for key in ("/deleted", "/hidden")))
    time.sleep(1)
    proxy.status_for = lambda *_: None
    caught_up(node)
    assert current_keys(replica) == []


def test_neither_the_source_itself_nor_a_proxys_200_passes_for_the_replica(lab, remote):
    """Both sites have the same root credentials, so the source accepts its own requests."""
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site)
    with Proxy(site) as proxy:
        node.does("target", "update", "b", "--s3", proxy.site.endpoint, *key_flags(site))
        replicate(node)
        source.put_object(Bucket=BOX, Key="tagged")
        caught_up(node)

        def has_sent(part):
            until(lambda: any(method == "PUT" and part in path for method, path in proxy.requests))
            time.sleep(1)

        proxy.status_for = lambda method, _: 200 if method == "PUT" else None
        source.put_object_tagging(Bucket=BOX, Key="tagged", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        has_sent("tagging")
        proxy.status_for = lambda *_: None
        caught_up(node)

        proxy.upstream = (node.host, node.s3_port)
        source.put_object(Bucket=BOX, Key="new")
        until(lambda: any("/new" in path for _, path in proxy.requests) or "target_failing" in node.checks(), 60)
        time.sleep(1)
        proxy.upstream = (site.host, site.s3_port)
        caught_up(node)
        assert contents(replica) == contents(source)


def test_verify_needs_few_requests_and_still_finds_every_difference(proxied):
    node, proxy, source, replica = proxied
    replicate(node)
    for number in range(150):
        source.put_object(Bucket=BOX, Key=f"key {number % 100:02}", Body=str(number), Tagging=f"n={number}")
    source.delete_objects(Bucket=BOX, Delete={"Objects": [{"Key": f"key {number:03}"} for number in range(1000)]})
    source.delete_object(Bucket=BOX, Key="key 99")
    caught_up(node, 300)
    proxy.requests.clear()
    result = verify(node)
    assert (result["compared"], result["repaired"], result["surplus"]) == (len(history(source, BOX)), 0, 0)
    assert len(proxy.requests) < 20, proxy.requests

    older = replica.list_object_versions(Bucket=BOX, Prefix="key 10")["Versions"][-1]
    replica.delete_object(Bucket=BOX, Key=older["Key"], VersionId=older["VersionId"])
    replica.delete_object_tagging(Bucket=BOX, Key="key 60")
    for key in ("a stranger", "key 60 and a stranger", "the last stranger"):
        replica.put_object(Bucket=BOX, Key=key)
    result = verify(node)
    # At MinIO, the newer version is sent again too, so that it stays current.
    assert result["repaired"] in (2, 3) and result["surplus"] == 3
    assert replica.get_object_tagging(Bucket=BOX, Key="key 60")["TagSet"] == [{"Key": "n", "Value": "60"}]


def test_a_failback_compares_locked_versions_by_listings_and_an_older_key_still_verifies(lab, remote):
    node, site = lab.add(), remote.add()
    source, replica = connect(node, site, ObjectLockEnabledForBucket=True)
    replicate(node)
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": in_days(2), "ObjectLockLegalHoldStatus": "ON"}
    for number in range(50):
        source.put_object(Bucket=BOX, Key=f"key {number}", Body=b"x", **lock)
    caught_up(node)
    root(node).delete_bucket_replication(Bucket=BOX)
    longer = {"Mode": "GOVERNANCE", "RetainUntilDate": in_days(3)}
    replica.put_object_retention(Bucket=BOX, Key="key 7", Retention=longer)
    with Proxy(replica_key(node)) as proxy:
        add_target(site, proxy.site)
        replicate(site)
        caught_up(site)
        assert len(proxy.requests) < 20, proxy.requests
        assert contents(source) == contents(replica)

        policy = guide_policy(BOX)
        policy["Statement"][0]["Action"].remove("s3:ListBucketVersions")
        path = temp_dir("policy") / "older.json"
        path.write_text(json.dumps(policy))
        key = key_command(node, "create", "older", "--policy", path)
        site.does("target", "update", "b", *key_flags(caller(node, key["access_key_id"], key["secret_access_key"])))
        source.put_object_legal_hold(Bucket=BOX, Key="key 9", LegalHold={"Status": "OFF"})
        until(lambda: verify(site)["compared"] == 50 and "s3:ListBucketVersions" in site.log())
        assert contents(source) == contents(replica)


@pytest.mark.ci
def test_a_listing_has_tags_and_locks_only_for_a_replicator_that_may_read_them(lab):
    node = lab.add()
    versioned(root(node), BOX)
    root(node).put_object(Bucket=BOX, Key="key", Tagging="secret=1")

    def has_tags(user):
        s3, documents = user.boto3(), []
        s3.meta.events.register(
            "before-sign.s3", lambda request, **_: setattr(request, "url", request.url + "&hamster-tags=")
        )
        s3.meta.events.register("after-call.s3", lambda http_response, **_: documents.append(http_response.text))
        s3.list_object_versions(Bucket=BOX)
        return "secret=1" in documents[0]

    replicator = replica_key(node)
    assert has_tags(replicator) and not has_tags(node.user)
    deny = {
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:GetObjectVersionTagging",
        "Resource": f"arn:aws:s3:::{BOX}/k*",
    }
    root(node).put_bucket_policy(Bucket=BOX, Policy=json.dumps({"Version": "2012-10-17", "Statement": [deny]}))
    assert not has_tags(replicator)


def test_an_object_with_the_metadata_of_a_snowball_upload_is_replicated(proxied):
    node, _, source, replica = proxied
    replicate(node)
    source.put_object(Bucket=BOX, Key="archive", Body=b"text")
    metadata = {"snowball-auto-extract": "true"}
    source.copy_object(Bucket=BOX, Key="k", CopySource=f"{BOX}/archive", Metadata=metadata, MetadataDirective="REPLACE")
    until(lambda: status_of(source, "k") == "COMPLETED")
    assert replica.get_object(Bucket=BOX, Key="k")["Body"].read() == b"text"
