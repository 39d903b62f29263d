"""`hamster history --changes` says who has changed what and when, and which rewind undoes it."""

import json
import shlex
import time

import pytest
import urllib3

from support.clients.access import ACCOUNT, new_key, outcome, policy, session, statement
from support.clients.admin import remote
from support.clients.blobs import bodies, delete
from support.clients.changes import caught_up, versioned
from support.clients.history import moment, stamp
from support.clients.replication import BOX, connect, replicate
from support.nodes.lab import BUCKET, KIB, Lab, until
from support.services.tokens import public_key, token


def changes(node, *flags, bucket=BUCKET):
    """Returns the key, the kind and the caller of each change."""
    listed = node.report("history", bucket, "--changes", *flags)["changes"]
    return [(change["key"], change["change"], change["caller"]) for change in listed]


@pytest.mark.ci
def test_the_changes_are_listed_with_their_time_and_caller_and_can_be_filtered(lab):
    node = lab.add()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    other = new_key(node, "--write", BUCKET)
    keys = ("a", "a/1", "b")
    for key in keys:
        s3.put_object(Bucket=BUCKET, Key=key)

    second = moment()
    other.boto3().put_object(Bucket=BUCKET, Key="a", Body=b"other")
    s3.put_object_tagging(Bucket=BUCKET, Key="a/1", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    delete(node.boto3(), ["b"])
    end = moment()

    early = [(key, "created", "key user") for key in keys]
    late = [("a", "overwritten", f"key {other.key_name}"), ("a/1", "tags", "key user"), ("b", "deleted", "key root")]
    assert changes(node) == early + late
    assert changes(node, "--prefix", "a") == early[:2] + late[:2]
    assert changes(node, "--key", "a") == [early[0], late[0]]
    assert changes(node, "--caller", other.key_name) == late[:1]
    assert changes(node, "--caller", f"key {other.key_name}") == late[:1]
    assert changes(node, "--since", stamp(second)) == late
    assert changes(node, "--until", stamp(second - 1)) == early
    assert "no such change" in node.does("history", BUCKET, "--changes", "--since", stamp(end))

    at_s = node.report("history", BUCKET, "--changes")["changes"][-1]["at_s"]
    lines = [line.split() for line in node.does("history", BUCKET, "--changes").splitlines()]
    assert second <= at_s < end and [stamp(at_s), "deleted", '"b"', "by", "key", "root"] in lines


def test_the_summary_ends_with_the_rewind_to_the_moment_before_the_damage(lab):
    """The list has several pages, and the damage takes several seconds."""
    lab.cluster(3)
    node = lab.follower()
    node.does("history", BUCKET, "--window", "1h")
    thief = new_key(node, "--write", BUCKET)
    objects = node.fill("it's/", 300, 100)
    moment()
    delete(node.s3(6), [objects.popitem()[0]])
    for keys in (list(objects)[:10], list(objects)[10:]):
        moment()
        delete(thief.boto3(), keys)

    report = node.report("history", BUCKET, "--changes")
    assert len(report["changes"]) == 600 and all(row["from_s"] % 60 == 0 for row in report["summary"])
    for caller, counts in (("key user", [300, 1]), (f"key {thief.key_name}", [0, 299])):
        rows = [row for row in report["summary"] if row["caller"] == caller]
        assert [sum(row[kind] for row in rows) for kind in ("created", "deleted")] == counts
    assert node.report("history", BUCKET, "--changes", "--summary") == {**report, "changes": []}

    said = node.does("history", BUCKET, "--changes", "--summary", "--prefix", "it's/")
    assert f"by key {thief.key_name}, which deleted 299 objects" in said
    program, *words = shlex.split(said.splitlines()[-1])
    assert program == "hamster" and words[-2:] == ["--prefix", "it's/"]
    node.does(*words, "--yes")
    assert bodies(node.s3(6)) == objects


def test_sessions_anonymous_callers_rules_rewinds_and_replication_are_named(request, lab):
    node = lab.add()
    s3 = node.boto3()
    node.does("history", BUCKET, "--window", "1h")
    owner = new_key(node, "--write", BUCKET)
    assumed = owner.boto3("sts").assume_role(RoleArn=f"{ACCOUNT}:role/{owner.key_name}", RoleSessionName="test")
    session(node, assumed).boto3().put_object(Bucket=BUCKET, Key="temporary")
    s3.put_bucket_policy(Bucket=BUCKET, Policy=policy(statement("PutObject", f"{BUCKET}/*", Principal="*")))
    assert urllib3.request("PUT", f"{node.endpoint}/{BUCKET}/anonymous", body=b"1").status == 200

    second = moment()
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "t"}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
    s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": [rule]})
    until(lambda: outcome(s3.head_object, Bucket=BUCKET, Key="temporary") == "404", 60, "the object to expire")
    s3.delete_bucket_lifecycle(Bucket=BUCKET)
    node.does("rewind", BUCKET, "--to", stamp(second), "--yes")

    assert changes(node, "--key", "anonymous") == [("anonymous", "created", "an anonymous caller")]
    assert [change[1:] for change in changes(node, "--key", "temporary")] == [
        ("created", f"key {owner.key_name}"),
        ("deleted", 'lifecycle rule "old"'),
        ("created", "a rewind on a node"),
    ]

    far = Lab()
    request.addfinalizer(far.close)
    replica = far.add()
    connect(node, replica)
    replica.does("history", BOX, "--window", "1h")
    replicate(node)
    s3.put_object(Bucket=BOX, Key="k")
    caught_up(node)
    ((_, _, caller),) = changes(replica, bucket=BOX)
    assert caller.startswith("replication with key replica-")


def test_a_change_of_tags_does_not_hide_a_delete_in_the_same_second(lab):
    node = lab.add()
    s3 = node.s3()
    node.does("history", BUCKET, "--window", "1h")
    keys = node.fill("k", 10, 1)
    second = moment()

    for key in keys:
        s3.delete_object_tagging(Bucket=BUCKET, Key=key)
        s3.delete_object(Bucket=BUCKET, Key=key)

    listed = changes(node, "--since", stamp(second))
    assert {key for key, change, _ in listed if change == "deleted"} == set(keys)


def test_a_person_who_has_signed_in_with_a_provider_is_named(lab, tmp_path):
    node = lab.add()
    node.does("history", BUCKET, "--window", "1h")
    issuer = "https://provider.example"
    keys = tmp_path / "keys.json"
    keys.write_text(json.dumps({"keys": [public_key()]}))
    trust = ["--oidc-issuer", issuer, "--oidc-audience", "hamster", "--oidc-subject", "ann", "--oidc-keys", str(keys)]
    role = new_key(node, *trust, "--write", BUCKET).key_name

    identity = token({"iss": issuer, "aud": "hamster", "sub": "ann", "exp": int(time.time()) + 3600})
    assumed = node.boto3("sts").assume_role_with_web_identity(
        RoleArn=f"{ACCOUNT}:role/{role}", RoleSessionName="someone-else", WebIdentityToken=identity
    )
    session(node, assumed).boto3().put_object(Bucket=BUCKET, Key="by ann")
    node.s3().put_object(Bucket=BUCKET, Key="by the user")

    assert changes(node, "--caller", "ann") == [("by ann", "created", f'key {role} for "ann"')]


@pytest.mark.parametrize("damage", ["delete marker", "deleted version", "copy"])
def test_the_suggested_rewind_undoes_the_damage_in_a_versioned_bucket(lab, damage):
    node = lab.add()
    s3 = node.s3()
    versioned(s3, BOX)
    node.does("history", BOX, "--window", "1h")
    node.fill("junk", 1, 200 * KIB)
    version = s3.put_object(Bucket=BOX, Key="k", Body=b"good")["VersionId"]
    thief = node.boto3()

    moment()
    if damage == "delete marker":
        thief.delete_object(Bucket=BOX, Key="k")
    elif damage == "deleted version":
        thief.delete_object(Bucket=BOX, Key="k", VersionId=version)
    else:
        thief.copy_object(Bucket=BOX, Key="k", CopySource=f"{BUCKET}/junk0")
    assert changes(node, bucket=BOX)[-1] == ("k", "overwritten" if damage == "copy" else "deleted", "key root")

    last_line = node.does("history", BOX, "--changes").splitlines()[-1]
    node.does(*shlex.split(last_line)[1:], "--yes")
    assert bodies(s3, BOX) == {"k": b"good"}


@pytest.mark.ci
def test_only_administrators_read_the_changes_and_only_a_purge_erases_them(lab):
    node = lab.add()
    assert "keeps no history" in node.refuses("history", BUCKET, "--changes")
    node.does("history", BUCKET, "--window", "1h")
    objects = node.fill("k", 2, KIB)
    moment()
    delete(node.s3(), objects)

    assert remote(new_key(node, "--admin"), "history", BUCKET, "--changes")[0] == 0
    for key in (node.user, new_key(node, "--read-only-admin")):
        code, said = remote(key, "history", BUCKET, "--changes")
        assert code == 1 and '"k0"' not in said, said

    node.kill()
    node.start()
    assert len(changes(node)) == 4
    node.does("history", BUCKET, "--purge", "k0", "--yes")
    assert changes(node) == [("k1", "created", "key user"), ("k1", "deleted", "key user")]
