"""Counts what the drives store, and writes and reads whole buckets, for the tests of copies and rewinds."""

import os

from support.clients.changes import root
from support.nodes.lab import BUCKET, MIB, until

PROBE = {"Bucket": "probe", "Key": "probe"}


def wait_for_blobs(lab, count):
    """Waits until the drives hold the shards of exactly `count` blobs, of the cluster's full profile.

    The nodes publish their counts with a delay. So a probe is written and deleted, which an outdated count cannot
    follow."""
    node = lab.running()[0]
    width = sum(map(int, node.status()["data"]["profile"].split("+")))
    s3 = root(node)
    if PROBE["Bucket"] not in [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]:
        s3.create_bucket(Bucket=PROBE["Bucket"])

    def shards():
        return sum(member.metric("hamster_index_entries") for member in lab.running())

    def wait_for(blobs):
        try:
            until(lambda: shards() == blobs * width, 60, f"{blobs * width} shards")
        except AssertionError as error:
            raise AssertionError(f"{error}; the drives have {shards()}") from None

    s3.put_object(**PROBE, Body=bytes(MIB))
    wait_for(count + 1)
    s3.delete_object(**PROBE)
    wait_for(count)


def put_in_parts(s3, key, sizes, bucket=BUCKET, **settings):
    """Uploads random parts of these sizes, and returns the object's bytes."""
    name = {"Bucket": bucket, "Key": key, **settings}
    name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]

    parts = [os.urandom(size) for size in sizes]
    listed = [
        {"PartNumber": number, "ETag": s3.upload_part(**name, PartNumber=number, Body=part)["ETag"]}
        for number, part in enumerate(parts, 1)
    ]
    s3.complete_multipart_upload(**name, MultipartUpload={"Parts": listed})
    return b"".join(parts)


def copy_parts(s3, source, key, ranges):
    """Copies these ranges of an object to the parts of a new upload. Returns the arguments that complete the upload."""
    name = {"Bucket": BUCKET, "Key": key}
    name["UploadId"] = s3.create_multipart_upload(**name)["UploadId"]

    parts = []
    for number, (start, end) in enumerate(ranges, 1):
        reply = s3.upload_part_copy(
            **name, PartNumber=number, CopySource=f"{BUCKET}/{source}", CopySourceRange=f"bytes={start}-{end - 1}"
        )
        parts.append({"PartNumber": number, "ETag": reply["CopyPartResult"]["ETag"]})
    return {**name, "MultipartUpload": {"Parts": parts}}


def bodies(s3, bucket=BUCKET):
    """Returns the bytes of each current object by key."""
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    keys = [entry["Key"] for page in pages for entry in page.get("Contents", [])]
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}


def delete(s3, keys, bucket=BUCKET):
    """Deletes up to 1,000 keys with one request."""
    reply = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys]})
    assert "Errors" not in reply, reply["Errors"]


def delete_versions(s3, bucket=BUCKET):
    """Deletes all versions and delete markers."""
    for page in list(s3.get_paginator("list_object_versions").paginate(Bucket=bucket)):
        for entry in page.get("Versions", []) + page.get("DeleteMarkers", []):
            s3.delete_object(Bucket=bucket, Key=entry["Key"], VersionId=entry["VersionId"])
