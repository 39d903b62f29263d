"""MinIO's `metadata=true`: a listing gives headers and tags to those who may read them."""

import xml.etree.ElementTree as ET

import pytest

from support.clients.access import new_key, statement
from support.clients.wire import RawClient

LISTINGS = pytest.mark.parametrize("kind", [("list-type", "2"), ("versions", "")], ids=["objects", "versions"])


def listing(caller, bucket, *query):
    return RawClient(caller).request("GET", f"/{bucket}", [("metadata", "true"), *query])


def entries(reply):
    """Returns the key, the headers and the tags of each listed object."""
    assert reply.status == 200, reply
    return [
        (
            entry.findtext("{*}Key"),
            {header.tag.split("}")[1]: header.text for header in entry.findall("{*}UserMetadata/*")},
            entry.findtext("{*}UserTags"),
        )
        for entry in ET.fromstring(reply.body)
        if entry.tag.endswith(("}Contents", "}Version"))
    ]


def lister(server, bucket, *statements):
    return new_key(server, statement("ListBucket ListBucketVersions", bucket), *statements)


@LISTINGS
def test_headers_and_tags_are_listed_as_by_minio(user, s3, raw, bucket, kind):
    metadata = {"first-author": "<ann>", "no!element": "1"}
    s3.put_object(Bucket=bucket, Key="a", Tagging="keep=a%20b&n=1", Metadata=metadata, ContentType="text/x")
    s3.put_object(Bucket=bucket, Key="b")
    assert entries(listing(user, bucket, kind)) == [
        ("a", {"content-type": "text/x", "X-Amz-Meta-First-Author": "<ann>"}, "keep=a%20b&n=1"),
        ("b", {"content-type": "binary/octet-stream"}, None),
    ]
    assert entries(raw.request("GET", f"/{bucket}", [kind])) == [("a", {}, None), ("b", {}, None)]
    assert listing(user, bucket).status == 501, "ListObjects has no metadata"


@LISTINGS
def test_tags_that_the_caller_may_not_read_are_left_out(server, s3, bucket, kind):
    is_secret = {"StringEquals": {"s3:ExistingObjectTag/class": "secret"}}
    caller = lister(
        server,
        bucket,
        statement("GetObjectTagging", f"{bucket}/open", f"{bucket}/secret"),
        statement("GetObjectTagging", f"{bucket}/*", effect="Deny", Condition=is_secret),
    )
    for key in ("open", "other", "secret"):
        s3.put_object(Bucket=bucket, Key=key, Tagging=f"class={key}")
    s3.put_object(Bucket=bucket, Key="untagged")
    assert [tags for _, _, tags in entries(listing(caller, bucket, kind))] == ["class=open", None, None, None]


@LISTINGS
def test_unreadable_metadata_is_left_out(server, s3, bucket, kind):
    for key in ("closed", "open"):
        s3.put_object(Bucket=bucket, Key=key, Metadata={"keep": "yes"})
    reads = statement("GetObject", f"{bucket}/open")
    listed = entries(listing(lister(server, bucket, reads), bucket, kind))
    assert [headers.get("X-Amz-Meta-Keep") for _, headers, _ in listed] == [None, "yes"]


def test_an_older_version_needs_the_rights_for_versions(server, s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="k", Tagging="age=old")
    s3.delete_object(Bucket=bucket, Key="k")
    for action, tags in (("GetObjectTagging", None), ("GetObjectVersionTagging", "age=old")):
        caller = lister(server, bucket, statement(action, f"{bucket}/*"))
        assert entries(listing(caller, bucket, ("versions", ""))) == [("k", {}, tags)]


def test_a_page_of_long_headers_ends_early_and_the_next_continues_it(user, s3, bucket):
    keys = [f"{number:03}" for number in range(140)]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, CacheControl="x" * 8000)
    for kind, markers in (
        (("list-type", "2"), {"continuation-token": "NextContinuationToken"}),
        (("versions", ""), {"key-marker": "NextKeyMarker", "version-id-marker": "NextVersionIdMarker"}),
    ):
        first = listing(user, bucket, kind)
        page = ET.fromstring(first.body)
        assert page.findtext("{*}IsTruncated") == "true"
        second = listing(user, bucket, kind, *((name, page.findtext("{*}" + tag)) for name, tag in markers.items()))
        assert [key for key, _, _ in entries(first) + entries(second)] == keys
