"""Versioning, through boto3: versions, delete markers and version ids."""

import hashlib

import pytest

ENABLED, SUSPENDED = {"Status": "Enabled"}, {"Status": "Suspended"}


@pytest.fixture
def versioned(s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration=ENABLED)
    return bucket


def put(s3, bucket, body, key="k", **more):
    return s3.put_object(Bucket=bucket, Key=key, Body=body, **more).get("VersionId")


def body(s3, bucket, key="k", **more):
    return s3.get_object(Bucket=bucket, Key=key, **more)["Body"].read()


def listed(s3, bucket, **more):
    """The versions and markers of all keys, newest first, as (key, id, whether it is the latest, whether it is a
    marker)."""
    page = s3.list_object_versions(Bucket=bucket, **more)
    rows = [(row, False) for row in page.get("Versions", [])] + [(row, True) for row in page.get("DeleteMarkers", [])]
    rows.sort(key=lambda row: (row[0]["Key"], not row[0]["IsLatest"], -row[0]["LastModified"].timestamp()))
    return [(row["Key"], row["VersionId"], row["IsLatest"], marker) for row, marker in rows]


def test_the_state_is_set_and_read(s3, bucket):
    def state():
        return s3.get_bucket_versioning(Bucket=bucket).get("Status")

    assert state() is None
    for configuration in (SUSPENDED, ENABLED, ENABLED, SUSPENDED):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration=configuration)
        assert state() == configuration["Status"]


def test_a_configuration_that_says_nothing_or_too_much_is_refused(s3, raw, bucket, refused):
    with refused(400, "IllegalVersioningConfigurationException"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={})
    with refused(400, "MalformedXML"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Off"})
    with refused(501, "NotImplemented", message="multi-factor"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"MFADelete": "Enabled", **ENABLED})
    with refused(404, "NoSuchBucket"):
        s3.put_bucket_versioning(Bucket="there-is-no-such-bucket", VersioningConfiguration=ENABLED)
    reply = raw.request("PUT", f"/{bucket}", [("versioning", "")], body=b"<Versioning")
    assert (reply.status, reply.code) == (400, "MalformedXML")
    assert "Status" not in s3.get_bucket_versioning(Bucket=bucket)
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"MFADelete": "Disabled", **ENABLED})


def test_every_write_is_kept_under_its_id(s3, versioned):
    ids = [put(s3, versioned, b"%d" % number) for number in range(3)]
    assert len(set(ids)) == 3
    for number, version in enumerate(ids):
        reply = s3.get_object(Bucket=versioned, Key="k", VersionId=version)
        assert (reply["Body"].read(), reply["VersionId"]) == (b"%d" % number, version)
        assert s3.head_object(Bucket=versioned, Key="k", VersionId=version)["VersionId"] == version
    newest = s3.get_object(Bucket=versioned, Key="k")
    assert (newest["Body"].read(), newest["VersionId"]) == (b"2", ids[2])
    assert [row[1] for row in listed(s3, versioned)][0] == ids[2]
    assert [row["Key"] for row in s3.list_objects_v2(Bucket=versioned)["Contents"]] == ["k"]


def test_what_was_there_before_is_the_null_version(s3, bucket):
    put(s3, bucket, b"before")
    assert "VersionId" not in s3.get_object(Bucket=bucket, Key="k")
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration=ENABLED)
    assert s3.get_object(Bucket=bucket, Key="k")["VersionId"] == "null"
    newer = put(s3, bucket, b"after")
    assert body(s3, bucket, VersionId="null") == b"before"
    assert listed(s3, bucket) == [("k", newer, True, False), ("k", "null", False, False)]


def test_a_suspended_bucket_replaces_the_null_version_alone(s3, versioned):
    kept = put(s3, versioned, b"kept")
    s3.put_bucket_versioning(Bucket=versioned, VersioningConfiguration=SUSPENDED)
    assert put(s3, versioned, b"first") is None
    assert put(s3, versioned, b"second") is None
    newest = s3.head_object(Bucket=versioned, Key="k")
    assert newest["VersionId"] == "null"
    assert body(s3, versioned) == b"second" and body(s3, versioned, VersionId=kept) == b"kept"
    assert listed(s3, versioned) == [("k", "null", True, False), ("k", kept, False, False)]
    reply = s3.delete_object(Bucket=versioned, Key="k")
    assert (reply["DeleteMarker"], reply["VersionId"]) == (True, "null")
    assert listed(s3, versioned) == [("k", "null", True, True), ("k", kept, False, False)]


def test_a_delete_hides_the_key_and_its_removal_shows_it_again(s3, versioned, refused):
    version = put(s3, versioned, b"x")
    reply = s3.delete_object(Bucket=versioned, Key="k")
    marker = reply["VersionId"]
    assert reply["DeleteMarker"] and marker != version
    with refused(404, "NoSuchKey") as caught:
        s3.get_object(Bucket=versioned, Key="k")
    headers = caught.value.response["ResponseMetadata"]["HTTPHeaders"]
    assert (headers["x-amz-delete-marker"], headers["x-amz-version-id"]) == ("true", marker)
    with refused(404):
        s3.head_object(Bucket=versioned, Key="k")
    assert "Contents" not in s3.list_objects_v2(Bucket=versioned)
    assert body(s3, versioned, VersionId=version) == b"x"
    reply = s3.delete_object(Bucket=versioned, Key="k", VersionId=marker)
    assert (reply["DeleteMarker"], reply["VersionId"]) == (True, marker)
    assert body(s3, versioned) == b"x"


def test_a_marker_can_only_be_deleted(s3, versioned, refused):
    marker = s3.delete_object(Bucket=versioned, Key="never-there")["VersionId"]
    for read in (s3.get_object, s3.head_object):
        with refused(405) as caught:
            read(Bucket=versioned, Key="never-there", VersionId=marker)
        headers = caught.value.response["ResponseMetadata"]["HTTPHeaders"]
        assert (headers["allow"], headers["x-amz-delete-marker"]) == ("DELETE", "true")
    with refused(400, "InvalidRequest"):
        s3.copy_object(
            Bucket=versioned, Key="c", CopySource={"Bucket": versioned, "Key": "never-there", "VersionId": marker}
        )


def test_a_deleted_version_uncovers_the_one_before(s3, versioned, refused):
    ids = [put(s3, versioned, b"%d" % number) for number in range(3)]
    reply = s3.delete_object(Bucket=versioned, Key="k", VersionId=ids[2])
    assert reply["VersionId"] == ids[2] and "DeleteMarker" not in reply
    assert body(s3, versioned) == b"1"
    s3.delete_object(Bucket=versioned, Key="k", VersionId=ids[0])
    assert body(s3, versioned) == b"1"
    with refused(404, "NoSuchVersion"):
        s3.get_object(Bucket=versioned, Key="k", VersionId=ids[0])
    s3.delete_object(Bucket=versioned, Key="k", VersionId=ids[0])
    s3.delete_object(Bucket=versioned, Key="k", VersionId=ids[1])
    with refused(404, "NoSuchKey"):
        s3.get_object(Bucket=versioned, Key="k")
    s3.delete_bucket(Bucket=versioned)


def test_a_list_of_deletes_names_versions_and_markers(s3, versioned):
    first, second = put(s3, versioned, b"1"), put(s3, versioned, b"2", key="other")
    (hidden,) = s3.delete_objects(Bucket=versioned, Delete={"Objects": [{"Key": "k"}]})["Deleted"]
    assert hidden["DeleteMarker"] and hidden["Key"] == "k" and "VersionId" not in hidden
    marker = hidden["DeleteMarkerVersionId"]
    objects = [
        {"Key": "k", "VersionId": marker},
        {"Key": "k", "VersionId": first},
        {"Key": "other", "VersionId": second},
    ]
    reply = s3.delete_objects(Bucket=versioned, Delete={"Objects": objects})
    assert "Errors" not in reply
    by_version = {row["VersionId"]: row for row in reply["Deleted"]}
    assert by_version[marker]["DeleteMarker"] and by_version[marker]["DeleteMarkerVersionId"] == marker
    assert "DeleteMarker" not in by_version[first] and by_version[second]["Key"] == "other"
    assert listed(s3, versioned) == []


def test_a_bucket_with_versions_or_markers_is_not_empty(s3, versioned, refused):
    version = put(s3, versioned, b"x")
    marker = s3.delete_object(Bucket=versioned, Key="k")["VersionId"]
    for left in (marker, version):
        with refused(409, "BucketNotEmpty"):
            s3.delete_bucket(Bucket=versioned)
        s3.delete_object(Bucket=versioned, Key="k", VersionId=left)
    s3.delete_bucket(Bucket=versioned)


def test_a_version_can_be_copied_back(s3, versioned):
    old = put(s3, versioned, b"old", Metadata={"a": "1"})
    put(s3, versioned, b"new")
    reply = s3.copy_object(Bucket=versioned, Key="k", CopySource={"Bucket": versioned, "Key": "k", "VersionId": old})
    assert reply["CopySourceVersionId"] == old and reply["VersionId"] not in (None, old)
    restored = s3.get_object(Bucket=versioned, Key="k")
    assert (restored["Body"].read(), restored["Metadata"], restored["VersionId"]) == (
        b"old",
        {"a": "1"},
        reply["VersionId"],
    )
    assert len(listed(s3, versioned)) == 3


def test_an_upload_makes_a_version_and_takes_parts_from_others(s3, versioned):
    old = put(s3, versioned, b"0123456789")
    put(s3, versioned, b"newer")
    upload = s3.create_multipart_upload(Bucket=versioned, Key="k")["UploadId"]
    source = {"Bucket": versioned, "Key": "k", "VersionId": old}
    part = s3.upload_part_copy(
        Bucket=versioned, Key="k", UploadId=upload, PartNumber=1, CopySource=source, CopySourceRange="bytes=2-5"
    )
    assert part["CopySourceVersionId"] == old
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]}
    made = s3.complete_multipart_upload(Bucket=versioned, Key="k", UploadId=upload, MultipartUpload=parts)["VersionId"]
    assert body(s3, versioned, VersionId=made) == body(s3, versioned) == b"2345"
    assert (
        s3.get_object_attributes(Bucket=versioned, Key="k", VersionId=old, ObjectAttributes=["ObjectSize"])[
            "ObjectSize"
        ]
        == 10
    )
    put(s3, versioned, b"newest")
    repeated = s3.complete_multipart_upload(Bucket=versioned, Key="k", UploadId=upload, MultipartUpload=parts)
    assert repeated["VersionId"] == made and body(s3, versioned) == b"newest"


def test_versions_are_listed_in_pages_by_both_markers(s3, versioned):
    expected = []
    for key in ("a", "b/1", "b/2", "c"):
        ids = [put(s3, versioned, b"x", key=key) for _ in range(3)]
        expected += [(key, version) for version in reversed(ids)]
    seen, markers = [], {}
    while True:
        page = s3.list_object_versions(Bucket=versioned, MaxKeys=2, **markers)
        seen += [(row["Key"], row["VersionId"]) for row in page["Versions"]]
        if not page["IsTruncated"]:
            break
        markers = {"KeyMarker": page["NextKeyMarker"], "VersionIdMarker": page["NextVersionIdMarker"]}
    assert seen == expected
    page = s3.list_object_versions(Bucket=versioned, Delimiter="/")
    assert [row["Prefix"] for row in page["CommonPrefixes"]] == ["b/"] and len(page["Versions"]) == 6
    assert len(s3.list_object_versions(Bucket=versioned, Prefix="b/")["Versions"]) == 6


def test_conditions_see_a_marker_as_no_object(s3, versioned, refused):
    etag = s3.put_object(Bucket=versioned, Key="k", Body=b"x")["ETag"]
    with refused(412, "PreconditionFailed"):
        put(s3, versioned, b"y", IfNoneMatch="*")
    s3.delete_object(Bucket=versioned, Key="k")
    with refused(404, "NoSuchKey"):
        put(s3, versioned, b"y", IfMatch=etag)
    assert put(s3, versioned, b"y", IfNoneMatch="*")
    with refused(412, "PreconditionFailed"):
        s3.delete_object(Bucket=versioned, Key="k", IfMatch=etag)
    s3.delete_object(Bucket=versioned, Key="k", IfMatch=f'"{hashlib.md5(b"y").hexdigest()}"')


def test_a_304_names_the_version(s3, versioned, refused):
    reply = s3.put_object(Bucket=versioned, Key="k", Body=b"x")
    with refused(304) as caught:
        s3.get_object(Bucket=versioned, Key="k", IfNoneMatch=reply["ETag"])
    assert caught.value.response["ResponseMetadata"]["HTTPHeaders"]["x-amz-version-id"] == reply["VersionId"]


def test_a_condition_beside_a_version_id_is_refused(s3, versioned, refused):
    reply = s3.put_object(Bucket=versioned, Key="k", Body=b"x")
    named = {"Key": "k", "VersionId": reply["VersionId"]}
    with refused(501, "NotImplemented"):
        s3.delete_object(Bucket=versioned, IfMatch=reply["ETag"], **named)
    (error,) = s3.delete_objects(Bucket=versioned, Delete={"Objects": [{"ETag": reply["ETag"], **named}]})["Errors"]
    assert error["Code"] == "NotImplemented" and error["VersionId"] == reply["VersionId"]
    assert body(s3, versioned) == b"x"
