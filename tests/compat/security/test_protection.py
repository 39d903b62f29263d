"""Protective input is enforced, or its request is refused: signed fields, conditions, locks, denies, filters and
quotas."""

import datetime
import hashlib
import itertools
import json
import urllib.parse

import pytest

from support.clients.access import ACCOUNT, new_key, outcome, policy, statement
from support.clients.sigv4 import checksum

LONG_AGO = "Sun, 06 Nov 1994 08:49:37 GMT"


def content(s3, bucket, key="k"):
    return s3.get_object(Bucket=bucket, Key=key)["Body"].read()


def version_2_url(server, operation, **parameters):
    """Returns the path and the parameters of a URL that boto3 has signed with version 2."""
    url = urllib.parse.urlsplit(server.boto3(signature_version="s3").generate_presigned_url(operation, parameters))
    return url.path, dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))


def target(path, query):
    return f"{path}?{urllib.parse.urlencode(query, quote_via=urllib.parse.quote)}"


def test_a_header_in_a_version_2_url_cannot_swallow_the_retention(server, s3, raw, bucket):
    bucket = f"locked-{bucket}"
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    path, query = version_2_url(
        server,
        "put_object",
        Bucket=bucket,
        Key="k",
        Metadata={"a": "1"},
        ObjectLockMode="COMPLIANCE",
        ObjectLockRetainUntilDate=until,
    )
    folded = dict(query)
    for name in ("x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date"):
        folded["x-amz-meta-a"] += f"\n{name}:{folded.pop(name)}"
    assert raw.plain("PUT", target(path, folded), body=b"1").code == "InvalidArgument"
    assert raw.plain("PUT", target(path, query), body=b"1").status == 200
    assert s3.head_object(Bucket=bucket, Key="k")["ObjectLockMode"] == "COMPLIANCE"


def test_a_parameter_of_a_version_2_url_cannot_swallow_the_version_id(server, s3, raw, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    shared = s3.put_object(Bucket=bucket, Key="k", Body=b"shared")["VersionId"]
    s3.put_object(Bucket=bucket, Key="k", Body=b"secret")
    path, query = version_2_url(
        server,
        "get_object",
        Bucket=bucket,
        Key="k",
        VersionId=shared,
        ResponseContentDisposition="attachment; filename=Q&A.txt",
    )
    assert raw.plain("GET", target(path, query)).body == b"shared"
    query["response-content-disposition"] += "&versionId=" + query.pop("versionId")
    assert raw.plain("GET", target(path, query)).code == "AccessDenied"


def test_a_checksum_in_a_url_binds_its_holder(server, raw, bucket):
    digests = {
        "x-amz-checksum-sha256": checksum("sha256", b"right"),
        "Content-MD5": checksum("md5", b"right"),
        "x-amz-content-sha256": hashlib.sha256(b"right").hexdigest(),
    }
    urls = [
        target(
            *version_2_url(
                server, "put_object", Bucket=bucket, Key="k", ChecksumSHA256=digests["x-amz-checksum-sha256"]
            )
        )
    ]
    urls += [raw.signer.presign("PUT", raw.host, f"/{bucket}/k", [(name, digests[name])]) for name in list(digests)[:2]]
    for url in urls:
        assert [raw.plain("PUT", url, body=body).code for body in (b"wrong", b"right")] == ["BadDigest", None], url

    client = server.boto3(signature_version="s3")
    client.meta.events.register(
        "before-sign.s3.PutObject", lambda request, **_: request.headers.add_header(*list(digests.items())[2])
    )
    url = client.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k"}).removeprefix(server.endpoint)
    assert [raw.plain("PUT", url, body=body).code for body in (b"wrong", b"right")] == [
        "XAmzContentSHA256Mismatch",
        None,
    ]

    # SDKs put the checksum of an empty body into every URL.
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k", [("x-amz-checksum-crc32", checksum("crc32", b""))])
    assert raw.plain("PUT", url, body=b"any").status == 200


@pytest.mark.parametrize(
    "method, name, value",
    [
        ("PUT", "If-None-Match", "*"),
        ("PUT", "If-Match", "0" * 32),
        ("DELETE", "if-match", "0" * 32),
        ("GET", "If-Match", "0" * 32),
        ("GET", "If-Unmodified-Since", LONG_AGO),
    ],
)
def test_a_condition_in_a_url_binds_its_holder(s3, raw, bucket, method, name, value):
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"original")["ETag"]
    url = raw.signer.presign(method, raw.host, f"/{bucket}/k", [(name, value)])
    assert raw.plain(method, url).status == 412
    # The holder repeats the condition, and adds another that would widen or override it.
    assert raw.plain(method, url, {name.lower(): value, "IF-MATCH": etag}).status in (400, 403, 412)
    assert raw.plain(method, url, {name.lower(): value}).status == 412
    assert raw.plain(method, url, {name.lower(): value, name.upper(): value}).code == "InvalidArgument"
    assert content(s3, bucket) == b"original"


@pytest.mark.parametrize(
    "value, status",
    [
        ('"*"', 412),
        ("*,*", 412),
        ('"a", *', 412),
        ("W/*", 412),
        ("", 400),
        ('""', 400),
        (", W/", 400),
    ],
)
def test_no_spelling_of_if_none_match_lets_a_write_replace_the_object(s3, raw, bucket, value, status):
    s3.put_object(Bucket=bucket, Key="k", Body=b"original")
    for method in ("PUT", "DELETE"):
        assert raw.request(method, f"/{bucket}/k", headers={"if-none-match": value}).status == status
    copy = {"x-amz-copy-source": f"{bucket}/k", "x-amz-copy-source-if-none-match": value}
    assert raw.request("PUT", f"/{bucket}/copy", headers=copy).status == status
    assert content(s3, bucket) == b"original"


def test_a_signed_header_cannot_be_cut_at_a_comma(s3, raw, bucket):
    disposition = "attachment; filename=a,b"
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k", headers={"content-disposition": disposition})
    assert (
        raw.plain("PUT", url, dict(zip(("content-disposition", "Content-Disposition"), disposition.split(",")))).status
        == 200
    )
    assert s3.head_object(Bucket=bucket, Key="k")["ContentDisposition"] == disposition

    for key in ("private", "private,shared"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k", headers={"x-amz-copy-source": f"{bucket}/private,shared"})
    assert (
        raw.plain("PUT", url, {"x-amz-copy-source": f"{bucket}/private", "X-Amz-Copy-Source": "shared"}).code
        == "InvalidArgument"
    )


@pytest.mark.parametrize(
    "method, key, query, headers, status",
    [
        ("PUT", "/k", [], {"if-unmodified-since": LONG_AGO}, 501),
        ("DELETE", "/k", [], {"if-unmodified-since": LONG_AGO}, 501),
        ("DELETE", "/k", [("tagging", "")], {"if-match": "other"}, 501),
        ("DELETE", "", [("policy", "")], {"if-match": "other"}, 501),
        ("PUT", "/k", [], {"x-amz-copy-source-if-match": "other"}, 501),
        ("PUT", "/c", [], {"x-amz-copy-source": "BUCKET/k", "x-amz-copy-source-range": "bytes=0-1"}, 501),
        (
            "PUT",
            "/c",
            [],
            {"x-amz-copy-source": "BUCKET/k", "x-amz-copy-source-if-unmodified-since": "1994-11-06"},
            400,
        ),
        ("GET", "/k", [("attributes", "")], {"x-amz-object-attributes": "ETag", "if-match": "other"}, 412),
        ("POST", "/k", [("uploads", "")], {"if-none-match": "*"}, 412),
        ("PUT", "/k", [], {"x-amz-bucket-object-lock-enabled": "true"}, 501),
        ("PUT", "", [], {"x-amz-object-lock-mode": "COMPLIANCE"}, 501),
        ("PUT", "/k", [], {"x-amz-object-lock-legalhold": "ON"}, 400),
        ("PUT", "/k", [("If-None-Match", "*")], {}, 400),
        ("PUT", "/k", [("x-amz-object-lock-legal-hold", "ON")], {}, 400),
        ("PUT", "/k", [("versionId", "0" * 32)], {}, 400),
        ("DELETE", "/k", [("VersionId", "0" * 32)], {}, 400),
        ("DELETE", "/k", [("version-id", "0" * 32)], {}, 400),
        ("DELETE", "/k", [("uploadid", "0" * 32)], {}, 400),
        ("DELETE", "/k", [("Tagging", "")], {}, 400),
        ("PUT", "/k", [("PartNumber", "1"), ("UploadId", "0" * 32)], {}, 400),
    ],
)
def test_protective_input_is_never_ignored(s3, raw, bucket, method, key, query, headers, status):
    s3.put_object(Bucket=bucket, Key="k", Body=b"original")
    headers = {name: value.replace("BUCKET", bucket) for name, value in headers.items()}
    assert raw.request(method, f"/{bucket}{key}", query, headers).status == status
    assert content(s3, bucket) == b"original"


def test_an_empty_version_id_deletes_only_where_no_other_version_can_be_meant(s3, bucket):
    def delete():
        s3.put_object(Bucket=bucket, Key="k")
        reply = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k", "VersionId": ""}]})
        return [error["Code"] for error in reply.get("Errors", [])], outcome(s3.head_object, Bucket=bucket, Key="k")

    assert delete() == ([], "404")
    for status in ("Enabled", "Suspended"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})
        assert delete() == (["NoSuchVersion"], "ok")


@pytest.mark.parametrize(
    "field, value, status",
    [
        ("If-None-Match", "a," * 99 + "a", 204),
        ("If-None-Match", "a," * 100 + "a", 400),
        ("If-Match", "a" * 5000, 400),
    ],
    ids=["longest", "too many", "too long"],
)
def test_a_form_has_the_limits_of_a_head(s3, raw, bucket, field, value, status):
    fields = s3.generate_presigned_post(bucket, "k", {field: value}, [{field: value}])["fields"]
    parts = [
        f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{text}\r\n'
        for name, text in [*fields.items(), ("file", "1")]
    ]
    body = "".join([*parts, "--x--\r\n"]).encode()
    assert raw.plain("POST", f"/{bucket}", {"content-type": "multipart/form-data; boundary=x"}, body).status == status


def test_a_condition_at_the_start_of_an_upload_holds_until_its_completion(server, s3, bucket):
    client = server.boto3()
    client.meta.events.register(
        "before-sign.s3.CreateMultipartUpload", lambda request, **_: request.headers.add_header("If-None-Match", "*")
    )
    uploads = []
    for body in (b"first", b"second"):
        where = {
            "Bucket": bucket,
            "Key": "k",
            "UploadId": client.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"],
        }
        etag = s3.upload_part(**where, PartNumber=1, Body=body)["ETag"]
        uploads.append({**where, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}})
    assert [outcome(s3.complete_multipart_upload, **upload) for upload in uploads] == [
        "ok",
        "ConditionalRequestConflict",
    ]
    assert content(s3, bucket) == b"first"


def test_a_deny_that_fits_no_resource_is_refused_in_every_kind_of_policy(server, s3, bucket, refused):
    slip = statement("DeleteObject", bucket, effect="Deny")
    with refused(400, "MalformedPolicy", message="BUCKET/*"):
        s3.put_bucket_policy(Bucket=bucket, Policy=policy({**slip, "Principal": "*"}))
    with refused(400, "MalformedPolicyDocument", message="BUCKET/*"):
        server.boto3("sts").assume_role(RoleArn=f"{ACCOUNT}:root", RoleSessionName="test", Policy=policy(slip))
    with pytest.raises(Exception, match="does not apply to any resource"):
        new_key(server, slip)


def test_a_deny_on_a_bucket_that_cannot_exist_is_refused(server):
    for name in ("Data/*", "my_data*"):
        with pytest.raises(Exception, match="can match no bucket"):
            new_key(server, statement("DeleteObject", name, effect="Deny"))
    for name in ("data/Secret", "*Secret", "${aws:username}/*"):
        new_key(server, statement("DeleteObject", name, effect="Deny"))


REQUEST_KEYS = [
    "prefix",
    "delimiter",
    "max-keys",
    "VersionId",
    "if-match",
    "if-none-match",
    "x-amz-copy-source",
    "x-amz-metadata-directive",
    "x-amz-acl",
    "x-amz-storage-class",
    "x-amz-object-ownership",
    "RequestObjectTag/a",
    "ExistingObjectTag/a",
    "object-lock-mode",
    "object-lock-legal-hold",
]


def test_a_deny_with_a_condition_is_stored_only_if_it_can_refuse_a_request(s3, raw, bucket):
    bucket = f"locked-{bucket}"
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True, ObjectOwnership="ObjectWriter")
    version = [("versionId", s3.put_object(Bucket=bucket, Key="k", Tagging="a=b")["VersionId"])]
    listing = [("prefix", "a"), ("delimiter", "/"), ("max-keys", "1")]
    acl = {"x-amz-acl": "public-read"}
    copy = {
        "x-amz-copy-source": f"{bucket}/k",
        "x-amz-metadata-directive": "REPLACE",
        "x-amz-storage-class": "GLACIER",
        **acl,
        "x-amz-object-lock-mode": "GOVERNANCE",
        "x-amz-object-lock-retain-until-date": "2100-01-01T00:00:00Z",
        "x-amz-object-lock-legal-hold": "ON",
    }
    copies = [("PUT", "/k", [], {**copy, "if-match": "*"}), ("PUT", "/new", [], {**copy, "if-none-match": "*"})]
    # For each action, requests that together have every key that the action can have.
    requests = {
        "ListBucket": [("GET", "", listing, {})],
        "ListBucketVersions": [("GET", "", [("versions", ""), *listing], {})],
        "ListBucketMultipartUploads": [("GET", "", [("uploads", ""), *listing], {})],
        "GetObject": [("GET", "/k", [], {}), copies[0]],
        "GetObjectVersionTagging": [("GET", "/k", [("tagging", ""), *version], {})],
        "PutObject": copies,
        "PutObjectAcl": [("PUT", "/k", [("acl", "")], acl), *copies],
        "PutObjectVersionAcl": [("PUT", "/k", [("acl", ""), *version], acl)],
        "PutBucketAcl": [("PUT", "", [("acl", "")], acl)],
        "DeleteObject": [("DELETE", "/new", [], {"if-match": "*"})],
        "DeleteObjectVersion": [("DELETE", "/k", version, {})],
        "ListMultipartUploadParts": [],
        "PutBucketObjectLockConfiguration": [],
        "PutBucketPolicy": [],
        "PutBucketTagging": [],
    }
    stored = 0
    for action, key in itertools.product(requests, REQUEST_KEYS):
        deny = statement(
            action, bucket, f"{bucket}/*", effect="Deny", Principal="*", Condition={"Null": {f"s3:{key}": "false"}}
        )
        result = outcome(s3.put_bucket_policy, Bucket=bucket, Policy=policy(deny))
        if result != "MalformedPolicy":
            stored += 1
            replies = (
                raw.request(method, f"/{bucket}{path}", query, headers)
                for method, path, query, headers in requests[action]
            )
            assert any(reply.code == "AccessDenied" for reply in replies), (action, key)
    assert stored == 38


def test_a_deny_of_the_attributes_is_enforced(server, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    user = new_key(server, "--read", bucket, statement("GetObjectAttributes", f"{bucket}/*", effect="Deny")).boto3()
    assert outcome(user.get_object_attributes, Bucket=bucket, Key="k", ObjectAttributes=["ETag"]) == "AccessDenied"


def test_a_lifecycle_rule_for_the_whole_bucket_must_say_so(s3, bucket):
    def put(**scope):
        rule = {"Status": "Enabled", "Expiration": {"Days": 1}, **scope}
        return outcome(s3.put_bucket_lifecycle_configuration, Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})

    assert [put(), put(Filter={"And": {}})] == ["MalformedXML"] * 2
    assert [put(Filter={}), put(Prefix="")] == ["ok"] * 2


def test_a_tenant_cannot_shed_its_quota_with_its_bucket(server, bucket):
    tenant = new_key(server, statement("*", bucket, f"{bucket}/*")).boto3()
    server.cli("quota", bucket, "--bytes", "1KiB", "--data-dir", server.data_dir)
    tenant.delete_bucket(Bucket=bucket)
    tenant.create_bucket(Bucket=bucket)
    assert outcome(tenant.put_object, Bucket=bucket, Key="k", Body=bytes(1025)) == "QuotaExceeded"
    server.cli("quota", bucket, "--bytes", "none", "--data-dir", server.data_dir)
    tenant.put_object(Bucket=bucket, Key="k", Body=bytes(1025))


def test_the_quota_of_a_name_without_a_bucket_is_listed_and_can_be_changed(server, s3, bucket):
    """Regression: such a quota was invisible, and could be neither removed nor set beforehand."""

    def quota(*words):
        return json.loads(server.cli("quota", *words, "--json", "--data-dir", server.data_dir))

    def listed():
        return [(each["is_absent"], each["quota_bytes"]) for each in quota()["buckets"] if each["bucket"] == bucket]

    quota(bucket, "--bytes", "1KiB")
    s3.delete_bucket(Bucket=bucket)
    assert listed() == [(True, 1024)] and quota(bucket)["quota_bytes"] == 1024
    assert "has no bucket now" in server.cli("quota", bucket, "--data-dir", server.data_dir)
    quota(bucket, "--bytes", "none")
    assert listed() == []
    quota(bucket, "--bytes", "2KiB")
    s3.create_bucket(Bucket=bucket)
    assert listed() == [(False, 2048)]
    assert outcome(s3.put_object, Bucket=bucket, Key="k", Body=bytes(2049)) == "QuotaExceeded"
