"""Reading a setting that was never configured returns the same as AWS: an empty document or a specific error. Clients
rely on this: `aws s3 cp` between buckets reads tags, Terraform reads every setting, and fsspec lists the versions of a
bucket that it removes."""

import pytest

EMPTY = {
    "GetBucketVersioning": {},
    "GetBucketAbac": {"AbacStatus": {"Status": "Disabled"}},
    "GetBucketLogging": {},
    "GetBucketAccelerateConfiguration": {},
    "GetBucketNotificationConfiguration": {},
    "GetBucketRequestPayment": {"Payer": "BucketOwner"},
    "GetBucketOwnershipControls": {"OwnershipControls": {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}},
    "ListBucketInventoryConfigurations": {"IsTruncated": False},
    "ListBucketMetricsConfigurations": {"IsTruncated": False},
    "ListBucketAnalyticsConfigurations": {"IsTruncated": False},
    "ListBucketIntelligentTieringConfigurations": {"IsTruncated": False},
}
MISSING = {
    "GetBucketTagging": "NoSuchTagSet",
    "GetBucketWebsite": "NoSuchWebsiteConfiguration",
    "GetBucketCors": "NoSuchCORSConfiguration",
    "GetBucketReplication": "ReplicationConfigurationNotFoundError",
    "GetBucketLifecycleConfiguration": "NoSuchLifecycleConfiguration",
    "GetBucketPolicy": "NoSuchBucketPolicy",
    "GetBucketPolicyStatus": "NoSuchBucketPolicy",
    "GetObjectLockConfiguration": "ObjectLockConfigurationNotFoundError",
    "GetPublicAccessBlock": "NoSuchPublicAccessBlockConfiguration",
}
# For each feature that is never on: the arguments that turn it off, and what is then read back.
TURNED_OFF = {
    "BucketAbac": ({"AbacStatus": {"Status": "Disabled"}}, {"AbacStatus": {"Status": "Disabled"}}),
    "BucketAccelerateConfiguration": ({"AccelerateConfiguration": {"Status": "Suspended"}}, {"Status": "Suspended"}),
    "BucketLogging": ({"BucketLoggingStatus": {}}, {}),
    "BucketRequestPayment": ({"RequestPaymentConfiguration": {"Payer": "BucketOwner"}}, {"Payer": "BucketOwner"}),
    "BucketVersioning": (
        {"VersioningConfiguration": {"Status": "Enabled", "MFADelete": "Disabled"}},
        {"Status": "Enabled", "MFADelete": "Disabled"},
    ),
}


def call(s3, name, **args):
    from botocore import xform_name

    reply = getattr(s3, xform_name(name))(**args)
    reply.pop("ResponseMetadata")
    return reply


@pytest.mark.parametrize("name", EMPTY)
def test_a_setting_that_a_bucket_lacks_is_an_empty_document(s3, bucket, name):
    assert call(s3, name, Bucket=bucket) == EMPTY[name]


@pytest.mark.parametrize("name", MISSING)
def test_a_setting_that_a_bucket_lacks_is_an_error_of_its_own(s3, bucket, refused, name):
    with refused(404, MISSING[name]):
        call(s3, name, Bucket=bucket)


@pytest.mark.parametrize("name", [*EMPTY, *MISSING, "GetBucketAcl", "GetBucketEncryption"])
def test_a_missing_bucket_has_no_settings(s3, refused, name):
    with refused(404, "NoSuchBucket"):
        call(s3, name, Bucket="there-is-no-such-bucket")


@pytest.mark.parametrize("name", TURNED_OFF)
def test_a_feature_that_is_never_on_can_be_turned_off(s3, bucket, refused, name):
    arguments, read_back = TURNED_OFF[name]
    call(s3, f"Put{name}", Bucket=bucket, **arguments)
    assert call(s3, f"Get{name}", Bucket=bucket) == read_back

    with refused(404, "NoSuchBucket"):
        call(s3, f"Put{name}", Bucket="there-is-no-such-bucket", **arguments)


@pytest.mark.parametrize("kind", ["Analytics", "IntelligentTiering", "Inventory", "Metrics"])
def test_a_configuration_that_cannot_exist_is_missing_when_it_is_deleted(s3, bucket, refused, kind):
    with refused(404, "NoSuchConfiguration"):
        call(s3, f"DeleteBucket{kind}Configuration", Bucket=bucket, Id="report")


def test_access_control_lists_name_the_owner(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    owner = s3.list_buckets()["Owner"]
    for acl in (call(s3, "GetBucketAcl", Bucket=bucket), call(s3, "GetObjectAcl", Bucket=bucket, Key="k")):
        assert acl["Owner"]["ID"] == owner["ID"]
        (grant,) = acl["Grants"]
        assert (grant["Permission"], grant["Grantee"]["ID"], grant["Grantee"]["Type"]) == (
            "FULL_CONTROL",
            owner["ID"],
            "CanonicalUser",
        )


def test_only_the_list_that_is_there_can_be_set(s3, bucket, refused):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    for put, get, named in (
        (s3.put_bucket_acl, s3.get_bucket_acl, {"Bucket": bucket}),
        (s3.put_object_acl, s3.get_object_acl, {"Bucket": bucket, "Key": "k"}),
    ):
        put(**named, ACL="private")
        there = {name: value for name, value in get(**named).items() if name in ("Owner", "Grants")}
        put(**named, AccessControlPolicy=there)
        there["Grants"] *= 2
        with refused(400, "AccessControlListNotSupported"):
            put(**named, AccessControlPolicy=there)
        with refused(400, "AccessControlListNotSupported"):
            put(**named, ACL="public-read")


def test_an_object_has_no_tags_and_no_lock(s3, bucket, refused):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    assert call(s3, "GetObjectTagging", Bucket=bucket, Key="k") == {"TagSet": []}
    for name in ("GetObjectRetention", "GetObjectLegalHold"):
        with refused(400, "InvalidRequest", message="Object Lock"):
            call(s3, name, Bucket=bucket, Key="k")
    for name in ("GetObjectTagging", "GetObjectAcl", "GetObjectRetention", "GetObjectLegalHold"):
        with refused(404, "NoSuchKey"):
            call(s3, name, Bucket=bucket, Key="none")
