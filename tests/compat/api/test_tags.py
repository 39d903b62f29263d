"""Object and bucket tags, through boto3."""

import pytest

TAGS = [{"Key": "colour", "Value": "blue"}, {"Key": "größe + x", "Value": ""}]


def tags(s3, bucket, key="k", **more):
    return s3.get_object_tagging(Bucket=bucket, Key=key, **more)["TagSet"]


def test_an_object_has_the_tags_that_it_was_given_last(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    assert tags(s3, bucket) == []
    s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": TAGS})
    assert tags(s3, bucket) == TAGS
    assert s3.get_object(Bucket=bucket, Key="k")["TagCount"] == 2
    s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": TAGS[:1]})
    assert tags(s3, bucket) == TAGS[:1]
    s3.delete_object_tagging(Bucket=bucket, Key="k")
    assert tags(s3, bucket) == [] and "TagCount" not in s3.get_object(Bucket=bucket, Key="k")


def test_new_objects_bring_their_tags(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", Tagging="colour=blue&gr%C3%B6%C3%9Fe+%2B+x=")
    upload = {
        "Bucket": bucket,
        "Key": "m",
        "UploadId": s3.create_multipart_upload(Bucket=bucket, Key="m", Tagging="a=b")["UploadId"],
    }
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert (tags(s3, bucket), tags(s3, bucket, "m")) == (TAGS, [{"Key": "a", "Value": "b"}])


def test_a_copy_keeps_tags_or_gets_others(s3, bucket, refused):
    source = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**source, Body=b"x", Tagging="a=b")
    s3.copy_object(Bucket=bucket, Key="kept", CopySource=source, MetadataDirective="REPLACE")
    s3.copy_object(Bucket=bucket, Key="other", CopySource=source, TaggingDirective="REPLACE", Tagging="c=d")
    s3.copy_object(Bucket=bucket, Key="none", CopySource=source, TaggingDirective="REPLACE")
    assert [tags(s3, bucket, key) for key in ("kept", "other", "none")] == [
        [{"Key": "a", "Value": "b"}],
        [{"Key": "c", "Value": "d"}],
        [],
    ]
    with refused(400, "InvalidArgument"):
        s3.copy_object(Bucket=bucket, Key="x", CopySource=source, TaggingDirective="MERGE")


def test_each_version_has_its_own(s3, bucket, refused):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old, new = (s3.put_object(Bucket=bucket, Key="k", Body=b"x")["VersionId"] for _ in range(2))
    reply = s3.put_object_tagging(Bucket=bucket, Key="k", VersionId=old, Tagging={"TagSet": TAGS})
    assert reply["VersionId"] == old
    assert (tags(s3, bucket), tags(s3, bucket, VersionId=old)) == ([], TAGS)
    assert s3.get_object_tagging(Bucket=bucket, Key="k")["VersionId"] == new
    marker = s3.delete_object(Bucket=bucket, Key="k")["VersionId"]
    for call in (s3.get_object_tagging, s3.delete_object_tagging):
        with refused(405, "MethodNotAllowed"):
            call(Bucket=bucket, Key="k", VersionId=marker)


@pytest.mark.parametrize(
    "given,code",
    [
        ([{"Key": f"k{number}", "Value": "v"} for number in range(11)], "BadRequest"),
        ([{"Key": "a", "Value": "1"}, {"Key": "a", "Value": "2"}], "InvalidTag"),
        ([{"Key": "k" * 129, "Value": "v"}], "InvalidTag"),
        ([{"Key": "k", "Value": "v" * 257}], "InvalidTag"),
        ([{"Key": "aws:k", "Value": "v"}], "InvalidTag"),
        ([{"Key": "<", "Value": "v"}], "InvalidTag"),
    ],
)
def test_tags_beyond_the_rules_change_nothing(s3, bucket, refused, given, code):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", Tagging="a=b")
    with refused(400, code):
        s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": given})
    assert tags(s3, bucket) == [{"Key": "a", "Value": "b"}]


def test_a_bucket_has_up_to_fifty(s3, bucket, refused):
    many = [{"Key": f"k{number:02}", "Value": "v"} for number in range(51)]
    with refused(400, "BadRequest"):
        s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": many})
    s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": many[:50]})
    assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == many[:50]
    s3.delete_bucket_tagging(Bucket=bucket)
    with refused(404, "NoSuchTagSet"):
        s3.get_bucket_tagging(Bucket=bucket)


def test_a_new_bucket_brings_its_tags(s3, refused):
    tagged = {"Tags": TAGS}
    s3.create_bucket(Bucket="tagged-bucket", CreateBucketConfiguration=tagged)
    assert s3.get_bucket_tagging(Bucket="tagged-bucket")["TagSet"] == TAGS
    s3.create_bucket(Bucket="tagged-bucket")
    with refused(409, "BucketAlreadyOwnedByYou"):
        s3.create_bucket(Bucket="tagged-bucket", CreateBucketConfiguration=tagged)


def test_the_tags_of_a_lifecycle_filter_keep_their_order(s3, bucket):
    """Regression: they were sorted, and Terraform waited in vain to read back what it had sent."""
    rule = {"ID": "r", "Status": "Enabled", "Filter": {"And": {"Tags": TAGS[::-1]}}, "Expiration": {"Days": 1}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == [rule]
