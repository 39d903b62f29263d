"""Protective input is enforced, or its request is refused: signed fields, conditions, locks, denies, filters and quotas."""

import datetime
import hashlib
import urllib.parse

import pytest

from support.sigv4 import checksum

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
    until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=1)
    path, query = version_2_url(server, "put_object", Bucket=bucket, Key="k", Metadata={"a": "1"},
                                ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)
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
    path, query = version_2_url(server, "get_object", Bucket=bucket, Key="k", VersionId=shared,
                                ResponseContentDisposition="attachment; filename=Q&A.txt")
    assert raw.plain("GET", target(path, query)).body == b"shared"
    query["response-content-disposition"] += "&versionId=" + query.pop("versionId")
    assert raw.plain("GET", target(path, query)).code == "AccessDenied"


def test_a_checksum_in_a_url_binds_its_holder(server, raw, bucket):
    digests = {"x-amz-checksum-sha256": checksum("sha256", b"right"), "Content-MD5": checksum("md5", b"right"),
               "x-amz-content-sha256": hashlib.sha256(b"right").hexdigest()}
    urls = [target(*version_2_url(server, "put_object", Bucket=bucket, Key="k", ChecksumSHA256=digests["x-amz-checksum-sha256"]))]
    urls += [raw.signer.presign("PUT", raw.host, f"/{bucket}/k", [(name, digests[name])]) for name in list(digests)[:2]]
    for url in urls:
        assert [raw.plain("PUT", url, body=body).code for body in (b"wrong", b"right")] == ["BadDigest", None], url

    client = server.boto3(signature_version="s3")
    client.meta.events.register("before-sign.s3.PutObject", lambda request, **_: request.headers.add_header(*list(digests.items())[2]))
    url = client.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k"}).removeprefix(server.endpoint)
    assert [raw.plain("PUT", url, body=body).code for body in (b"wrong", b"right")] == ["XAmzContentSHA256Mismatch", None]

    # SDKs put the checksum of an empty body into every URL.
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k", [("x-amz-checksum-crc32", checksum("crc32", b""))])
    assert raw.plain("PUT", url, body=b"any").status == 200


@pytest.mark.parametrize("method, name, value", [
    ("PUT", "If-None-Match", "*"), ("PUT", "If-Match", "0" * 32), ("DELETE", "if-match", "0" * 32),
    ("GET", "If-Match", "0" * 32), ("GET", "If-Unmodified-Since", LONG_AGO),
])
def test_a_condition_in_a_url_binds_its_holder(s3, raw, bucket, method, name, value):
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"original")["ETag"]
    url = raw.signer.presign(method, raw.host, f"/{bucket}/k", [(name, value)])
    assert raw.plain(method, url).status == 412
    # The holder repeats the condition, and adds another that would widen or override it.
    assert raw.plain(method, url, {name.lower(): value, "IF-MATCH": etag}).status in (400, 403, 412)
    assert content(s3, bucket) == b"original"


def test_a_signed_header_cannot_be_cut_at_a_comma(s3, raw, bucket):
    disposition = "attachment; filename=a,b"
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k", headers={"content-disposition": disposition})
    assert raw.plain("PUT", url, dict(zip(("content-disposition", "Content-Disposition"), disposition.split(",")))).status == 200
    assert s3.head_object(Bucket=bucket, Key="k")["ContentDisposition"] == disposition
