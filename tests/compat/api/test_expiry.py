"""Lifecycle rules that need no waiting, and quotas. tests/cluster/s3/test_clocks.py lets days pass."""

import concurrent.futures
import datetime
import email.utils
import json
import re

import pytest

from support.clients.access import outcome
from support.nodes.lab import until

PAST = {"Date": datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)}
TAG = {"Key": "temporary", "Value": "yes"}


def set_rules(s3, bucket, *rules):
    rules = [
        {"ID": str(number), "Status": "Enabled", "Filter": {"Prefix": ""}, **rule} for number, rule in enumerate(rules)
    ]
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
    return rules


def test_objects_expire_if_they_match_the_whole_filter(s3, bucket):
    objects = [
        ("a/kept-small", 1, "temporary=yes"),
        ("a/kept-tag", 5, "temporary=no"),
        ("b/kept", 5, "temporary=yes"),
        ("a/z", 5, "temporary=yes"),
    ]
    for key, size, tagging in objects:
        s3.put_object(Bucket=bucket, Key=key, Body=bytes(size), Tagging=tagging)
    matching = {"And": {"Prefix": "a/", "Tags": [TAG], "ObjectSizeGreaterThan": 1, "ObjectSizeLessThan": 6}}
    rules = set_rules(s3, bucket, {"Filter": matching, "Expiration": PAST}, {"Status": "Disabled", "Expiration": PAST})
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == rules
    until(lambda: outcome(s3.head_object, Bucket=bucket, Key="a/z") == "404")
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 3
    s3.delete_bucket_lifecycle(Bucket=bucket)
    assert outcome(s3.get_bucket_lifecycle_configuration, Bucket=bucket) == "NoSuchLifecycleConfiguration"


def test_a_current_version_gets_a_marker_and_only_a_lone_marker_is_removed(s3, bucket):
    def markers():
        return [marker["Key"] for marker in s3.list_object_versions(Bucket=bucket).get("DeleteMarkers", [])]

    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    version = s3.put_object(Bucket=bucket, Key="k", Body=b"1")["VersionId"]
    s3.delete_object(Bucket=bucket, Key="lone")
    set_rules(s3, bucket, {"Expiration": PAST}, {"Expiration": {"ExpiredObjectDeleteMarker": True}})
    until(lambda: markers() == ["k"])
    assert s3.get_object(Bucket=bucket, Key="k", VersionId=version)["Body"].read() == b"1"


def test_replies_say_when_an_object_or_an_upload_ends(s3, bucket):
    set_rules(
        s3,
        bucket,
        {"Expiration": {"Days": 9}},
        {"Expiration": {"Days": 3}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}},
    )
    written, read = s3.put_object(Bucket=bucket, Key="k"), s3.head_object(Bucket=bucket, Key="k")
    date = email.utils.parsedate_to_datetime(
        re.fullmatch(r'expiry-date="(.+ 00:00:00 GMT)", rule-id="1"', read["Expiration"])[1]
    )
    assert written["Expiration"] == read["Expiration"] and (date - read["LastModified"]).days == 3
    assert s3.create_multipart_upload(Bucket=bucket, Key="k")["AbortRuleId"] == "1"


def test_small_objects_transition_unless_the_client_asks_for_a_minimum_size(s3, bucket):
    field = "TransitionDefaultMinimumObjectSize"
    for key, size in (("a-small", 1), ("b-large", 128 << 10)):
        s3.put_object(Bucket=bucket, Key=key, Body=bytes(size))

    def storage_class(key):
        return s3.head_object(Bucket=bucket, Key=key).get("StorageClass")

    rule = {"ID": "cool", "Status": "Enabled", "Filter": {"Prefix": ""}}
    rule["Transitions"] = [{**PAST, "StorageClass": "STANDARD_IA"}]
    rule["NoncurrentVersionTransitions"] = [
        {"NoncurrentDays": 0, "NewerNoncurrentVersions": 2, "StorageClass": "GLACIER"}
    ]
    request = {"Bucket": bucket, "LifecycleConfiguration": {"Rules": [rule]}}
    s3.put_bucket_lifecycle_configuration(**request, **{field: "all_storage_classes_128K"})
    stored = s3.get_bucket_lifecycle_configuration(Bucket=bucket)
    assert (stored["Rules"], stored[field]) == ([rule], "all_storage_classes_128K")
    until(lambda: storage_class("b-large") == "STANDARD_IA")
    assert storage_class("a-small") is None
    assert field not in s3.put_bucket_lifecycle_configuration(**request)
    until(lambda: storage_class("a-small") == "STANDARD_IA")


@pytest.mark.parametrize(
    "rule,code",
    [
        ({"Transitions": [{"Days": 2, "StorageClass": "GLACIER"}], "Expiration": {"Days": 2}}, "InvalidArgument"),
        ({"Transitions": [{"Days": 1, "StorageClass": "WARM-TIER"}]}, "InvalidStorageClass"),
        ({"Transitions": [{"Days": 1, "StorageClass": "STANDARD"}]}, "InvalidStorageClass"),
        ({"Transitions": [{"Days": days, "StorageClass": "GLACIER"} for days in (1, 2)]}, "InvalidRequest"),
        ({"Transitions": [{"StorageClass": "GLACIER"}]}, "MalformedXML"),
        ({"Expiration": {"Days": 0}}, "InvalidArgument"),
        ({"Expiration": {"Days": 1, **PAST}}, "MalformedXML"),
        ({"Filter": {"Prefix": "a", "Tag": TAG}, "Expiration": PAST}, "MalformedXML"),
        ({}, "InvalidRequest"),
    ],
)
def test_a_rule_that_is_not_understood_is_refused(s3, bucket, rule, code):
    assert outcome(lambda: set_rules(s3, bucket, rule)) == code
    assert outcome(s3.get_bucket_lifecycle_configuration, Bucket=bucket) == "NoSuchLifecycleConfiguration"


def test_a_quota_is_exact_for_writers_at_all_nodes(servers, server, s3, bucket):
    def quota(*flags):
        report = json.loads(server.cli("quota", bucket, "--json", "--data-dir", server.data_dir, *flags))
        return report["objects"], report["bytes"], report["upload_bytes"]

    def put(number):
        return outcome(clients[number % len(clients)].put_object, Bucket=bucket, Key=str(number), Body=bytes(100))

    clients = [node.boto3() for node in servers]
    assert quota("--objects", "7", "--bytes", "1000") == (0, 0, 0)
    with concurrent.futures.ThreadPoolExecutor(12) as pool:
        outcomes = list(pool.map(put, range(24)))
    assert sorted(outcomes) == ["QuotaExceeded"] * 17 + ["ok"] * 7 and put(outcomes.index("ok")) == "ok"
    assert quota("--objects", "none") == (7, 700, 0)
    upload = {
        "Bucket": bucket,
        "Key": "big",
        "UploadId": s3.create_multipart_upload(Bucket=bucket, Key="big")["UploadId"],
    }
    etag = s3.upload_part(**upload, PartNumber=1, Body=bytes(250))["ETag"]
    assert outcome(s3.upload_part, **upload, PartNumber=2, Body=bytes(51)) == "QuotaExceeded" and quota() == (
        7,
        700,
        250,
    )
    assert (
        outcome(s3.copy_object, Bucket=bucket, Key="copy", CopySource=f"{bucket}/{outcomes.index('ok')}")
        == "QuotaExceeded"
    )
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert quota() == (8, 950, 0)
    server.wait_for_metric("hamster_bucket_bytes", 950, seconds=30, bucket=bucket)
    assert server.metric("hamster_bucket_quota_bytes", bucket=bucket) == 1000
