"""Object Lock, through boto3: retention, legal holds, and attempts to get round them."""

import datetime
import itertools
import time

import pytest

_numbers = itertools.count(1)
LOCKED = ("AccessDenied",)


def later(**delta):
    return datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(**delta)


@pytest.fixture
def locking(s3):
    name = f"locking-bucket-{next(_numbers)}"
    s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    return name


def put(s3, bucket, **more):
    return s3.put_object(Bucket=bucket, Key="k", Body=b"x", **more)["VersionId"]


def copy(s3, bucket, **more):
    s3.put_object(Bucket=bucket, Key="source", Body=b"x")
    return s3.copy_object(Bucket=bucket, Key="k", CopySource=f"{bucket}/source", **more)["VersionId"]


def upload(s3, bucket, **more):
    named = {
        "Bucket": bucket,
        "Key": "k",
        "UploadId": s3.create_multipart_upload(Bucket=bucket, Key="k", **more)["UploadId"],
    }
    etag = s3.upload_part(**named, PartNumber=1, Body=b"x")["ETag"]
    return s3.complete_multipart_upload(**named, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})[
        "VersionId"
    ]


def test_a_bucket_with_object_lock_keeps_versions_for_ever(s3, locking, refused):
    assert s3.get_bucket_versioning(Bucket=locking)["Status"] == "Enabled"
    assert s3.get_object_lock_configuration(Bucket=locking)["ObjectLockConfiguration"] == {
        "ObjectLockEnabled": "Enabled"
    }
    with refused(409, "InvalidBucketState"):
        s3.put_bucket_versioning(Bucket=locking, VersioningConfiguration={"Status": "Suspended"})


def test_a_bucket_gets_object_lock_later_if_it_keeps_versions(s3, bucket, refused):
    rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
    for state in (None, "Suspended"):
        if state:
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": state})
        with refused(409, "InvalidBucketState"):
            s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=rule)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=rule)
    assert s3.get_object_lock_configuration(Bucket=bucket)["ObjectLockConfiguration"] == rule


def test_a_bucket_that_exists_is_not_taken_for_a_locked_one(s3, bucket, refused):
    with refused(409, "BucketAlreadyOwnedByYou"):
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)


@pytest.mark.parametrize(
    "rule,code",
    [
        ({"Mode": "GOVERNANCE", "Days": 0}, "InvalidArgument"),
        ({"Mode": "GOVERNANCE", "Years": 101}, "InvalidArgument"),
        ({"Mode": "GOVERNANCE", "Days": 1, "Years": 1}, "MalformedXML"),
        ({"Mode": "governance", "Days": 1}, "MalformedXML"),
    ],
)
def test_a_default_retention_has_a_mode_and_one_length(s3, locking, refused, rule, code):
    with refused(400, code):
        s3.put_object_lock_configuration(
            Bucket=locking, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": rule}}
        )


@pytest.mark.parametrize("by_rule", [False, True], ids=["header", "rule"])
@pytest.mark.parametrize("write", [put, copy, upload])
def test_nobody_gets_round_compliance(s3, locking, refused, write, by_rule):
    until = later(days=3)
    if by_rule:
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 3}}
        s3.put_object_lock_configuration(
            Bucket=locking, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
        )
        version = write(s3, locking)
        until = s3.head_object(Bucket=locking, Key="k")["ObjectLockRetainUntilDate"]
        s3.put_object_lock_configuration(Bucket=locking, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    else:
        version = write(s3, locking, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)
    named = {"Bucket": locking, "Key": "k", "VersionId": version}
    for bypass in ({}, {"BypassGovernanceRetention": True}):
        with refused(403, *LOCKED):
            s3.delete_object(**named, **bypass)
        reply = s3.delete_objects(Bucket=locking, Delete={"Objects": [{"Key": "k", "VersionId": version}]}, **bypass)
        assert "Deleted" not in reply and reply["Errors"][0]["Code"] == "AccessDenied"
        for retention in (
            {},
            {"Mode": "COMPLIANCE", "RetainUntilDate": later(days=2)},
            {"Mode": "GOVERNANCE", "RetainUntilDate": later(days=9)},
        ):
            with refused(403, *LOCKED):
                s3.put_object_retention(**named, Retention=retention, **bypass)
    s3.put_object(Bucket=locking, Key="k", Body=b"over it")
    s3.copy_object(Bucket=locking, Key="k", CopySource=named, MetadataDirective="REPLACE")
    s3.delete_object(Bucket=locking, Key="k")
    with refused(409, "BucketNotEmpty"):
        s3.delete_bucket(Bucket=locking)
    assert s3.get_object(**named)["Body"].read() == b"x"
    assert s3.get_object_retention(**named)["Retention"] == {"Mode": "COMPLIANCE", "RetainUntilDate": until}
    s3.put_object_retention(**named, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": later(days=5)})


def test_governance_yields_to_a_bypass(s3, locking, refused):
    version = put(s3, locking)
    named = {"Bucket": locking, "Key": "k", "VersionId": version}
    s3.put_object_retention(**named, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": later(days=2)})
    s3.put_object_retention(**named, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": later(days=3)})
    with refused(403, *LOCKED):
        s3.put_object_retention(**named, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": later(days=1)})
    with refused(403, *LOCKED):
        s3.delete_object(**named)
    s3.put_object_retention(
        **named, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": later(days=1)}, BypassGovernanceRetention=True
    )
    s3.delete_object(**named, BypassGovernanceRetention=True)


def test_a_legal_hold_is_lifted_by_hand_alone(s3, locking, refused):
    version = put(s3, locking, ObjectLockLegalHoldStatus="ON")
    named = {"Bucket": locking, "Key": "k", "VersionId": version}
    with refused(403, *LOCKED):
        s3.delete_object(**named, BypassGovernanceRetention=True)
    assert s3.head_object(**named)["ObjectLockLegalHoldStatus"] == "ON"
    s3.put_object_legal_hold(**named, LegalHold={"Status": "OFF"})
    assert s3.get_object_legal_hold(**named)["LegalHold"] == {"Status": "OFF"}
    s3.delete_object(**named)


@pytest.mark.slow
def test_a_retention_ends(s3, locking, refused):
    version = put(s3, locking, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=later(seconds=3))
    named = {"Bucket": locking, "Key": "k", "VersionId": version}
    with refused(403, *LOCKED):
        s3.delete_object(**named)
    # Another node's clock must confirm that the retention has ended.
    for _ in range(70):
        time.sleep(1)
        try:
            s3.delete_object(**named)
            break
        except s3.exceptions.ClientError as error:
            assert error.response["Error"]["Code"] == "AccessDenied"
    with refused(404, "NoSuchVersion"):
        s3.get_object(**named)


def test_every_way_to_write_gets_the_default_retention(s3, locking, refused):
    rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 1}}}
    s3.put_object_lock_configuration(Bucket=locking, ObjectLockConfiguration=rule)
    versions = [put(s3, locking)]
    versions.append(
        s3.copy_object(Bucket=locking, Key="k", CopySource=f"{locking}/k", MetadataDirective="REPLACE")["VersionId"]
    )
    for lock in ({}, {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": later(days=1)}):
        versions.append(upload(s3, locking, **lock))
    heads = [s3.head_object(Bucket=locking, Key="k", VersionId=version) for version in versions]
    assert [head["ObjectLockMode"] for head in heads] == ["COMPLIANCE"] * 3 + ["GOVERNANCE"]
    assert all(later(days=364) < head["ObjectLockRetainUntilDate"] < later(days=366) for head in heads[:3])
    for version in versions:
        with refused(403, *LOCKED):
            s3.delete_object(Bucket=locking, Key="k", VersionId=version)
    # A delete marker is not locked.
    marker = s3.delete_object(Bucket=locking, Key="k")["VersionId"]
    s3.delete_object(Bucket=locking, Key="k", VersionId=marker)


def test_a_lock_that_makes_no_sense_is_refused(s3, bucket, locking, refused):
    until = later(days=1)
    with refused(400, "InvalidRequest", message="Object Lock"):
        s3.put_object(Bucket=bucket, Key="k", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=until)
    with refused(400, "InvalidRequest", message="Object Lock"):
        s3.create_multipart_upload(Bucket=bucket, Key="k", ObjectLockLegalHoldStatus="ON")
    for lock in (
        {"ObjectLockMode": "GOVERNANCE"},
        {"ObjectLockMode": "x", "ObjectLockRetainUntilDate": until},
        {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": later(days=-1)},
        {"ObjectLockLegalHoldStatus": "on"},
    ):
        with refused(400, "InvalidArgument"):
            s3.put_object(Bucket=locking, Key="k", **lock)
    assert "Versions" not in s3.list_object_versions(Bucket=locking)


def test_what_has_no_lock_says_so(s3, locking, refused):
    put(s3, locking)
    for read in (s3.get_object_retention, s3.get_object_legal_hold):
        with refused(404, "NoSuchObjectLockConfiguration"):
            read(Bucket=locking, Key="k")
    marker = s3.delete_object(Bucket=locking, Key="k")["VersionId"]
    with refused(405, "MethodNotAllowed"):
        s3.put_object_legal_hold(Bucket=locking, Key="k", VersionId=marker, LegalHold={"Status": "ON"})
    with refused(404, "NoSuchKey"):
        s3.put_object_legal_hold(Bucket=locking, Key="k", LegalHold={"Status": "ON"})
