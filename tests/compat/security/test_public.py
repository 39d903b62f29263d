"""Anonymous callers and browsers: public policies, ACLs, the public access block, CORS and POST forms."""

import os
import urllib.parse

import pytest

from support.clients.access import fetch, key_command, new_key, outcome, policy, statement

ORIGIN = "https://app.example"


def test_a_policy_makes_a_prefix_public_and_the_block_overrides_it(server, s3, bucket):
    def block(**settings):
        s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration=settings)

    for key in ("open/k", "k"):
        s3.put_object(Bucket=bucket, Key=key)
    url, public = f"{server.endpoint}/{bucket}", policy(statement("GetObject", f"{bucket}/open/*", Principal="*"))
    block(BlockPublicPolicy=True)
    assert outcome(s3.put_bucket_policy, Bucket=bucket, Policy=public) == "AccessDenied"
    s3.delete_public_access_block(Bucket=bucket)
    s3.put_bucket_policy(Bucket=bucket, Policy=public)
    assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"]
    assert [fetch(url + path) for path in ("/open/k", "/k", "/open/none", "", "/open/k?versionId=null")] == [
        200,
        403,
        403,
        403,
        403,
    ]
    assert fetch(url + "/open/k?response-content-type=text/html") == 400
    block(RestrictPublicBuckets=True)
    assert fetch(url + "/open/k") == 403


def test_canned_acls_need_an_ownership_that_enables_them(server, s3, bucket, refused):
    name, url = {"Bucket": bucket, "Key": "k"}, f"{server.endpoint}/{bucket}/k"

    def own(ownership):
        s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls={"Rules": [{"ObjectOwnership": ownership}]})

    with refused(400, "AccessControlListNotSupported"):
        s3.put_object(**name, ACL="public-read")
    own("BucketOwnerPreferred")
    assert outcome(new_key(server, "--write", bucket).boto3().put_object, **name, ACL="public-read") == "AccessDenied"
    user = new_key(server, "--read", bucket, "--write", bucket).boto3()
    user.put_object(**name, ACL="public-read")
    assert fetch(url) == 200 and [grant["Permission"] for grant in user.get_object_acl(**name)["Grants"]] == [
        "FULL_CONTROL",
        "READ",
    ]
    user.copy_object(Bucket=bucket, Key="k2", CopySource=name)
    assert fetch(url + "2") == 403
    for acl, status in [("private", 403), ("authenticated-read", 403), ("public-read", 200)]:
        user.put_object_acl(**name, ACL=acl)
        assert fetch(url) == status
    with refused(400, "AccessControlListNotSupported"):
        s3.put_object_acl(**name, GrantRead="id=another-account")
    s3.put_public_access_block(
        Bucket=bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": True, "IgnorePublicAcls": True}
    )
    assert fetch(url) == 403 and outcome(s3.put_object, **name, ACL="public-read") == "AccessDenied"
    s3.delete_public_access_block(Bucket=bucket)
    own("BucketOwnerEnforced")
    assert fetch(url) == 403


def test_a_cluster_setting_enables_acls_in_new_buckets(server, s3, bucket):
    server.cli("tune", "--data-dir", server.data_dir, "--default-acls", "on")
    s3.create_bucket(Bucket=f"{bucket}-new")
    server.cli("tune", "--data-dir", server.data_dir, "--default-acls", "off")
    name = {"Bucket": f"{bucket}-new", "Key": "k"}
    upload = s3.create_multipart_upload(**name, ACL="public-read")["UploadId"]
    etag = s3.upload_part(**name, UploadId=upload, PartNumber=1, Body=b"1")["ETag"]
    s3.complete_multipart_upload(**name, UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert fetch(f"{server.endpoint}/{bucket}-new/k") == 200
    assert outcome(s3.put_object, Bucket=bucket, Key="k", ACL="public-read") == "AccessControlListNotSupported"


def test_cors_rules_answer_preflights_and_mark_replies(s3, raw, bucket):
    def preflight(origin, method, names):
        asked = {"origin": origin, "access-control-request-method": method, "access-control-request-headers": names}
        return raw.plain("OPTIONS", f"/{bucket}/k", asked)

    rules = [
        {
            "AllowedOrigins": ["https://*.example"],
            "AllowedMethods": ["GET", "PUT"],
            "AllowedHeaders": ["x-amz-*"],
            "ExposeHeaders": ["ETag"],
            "MaxAgeSeconds": 60,
        }
    ]
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": rules})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == rules
    reply = preflight(ORIGIN, "PUT", "X-Amz-Date")
    assert (reply.status, reply.headers["access-control-allow-origin"], reply.headers["access-control-max-age"]) == (
        200,
        ORIGIN,
        "60",
    )
    for asked in [
        (ORIGIN + ".evil", "PUT", "x-amz-date"),
        (ORIGIN, "DELETE", "x-amz-date"),
        (ORIGIN, "PUT", "x-amz-date, other"),
    ]:
        assert preflight(*asked).status == 403
    reply = raw.plain("GET", f"/{bucket}/k", {"origin": ORIGIN})
    assert (reply.status, reply.headers["access-control-allow-origin"]) == (403, ORIGIN) and "Origin" in reply.headers[
        "vary"
    ]
    s3.delete_bucket_cors(Bucket=bucket)
    assert preflight(ORIGIN, "PUT", "x-amz-date").status == 403


def post(raw, form, content, headers=None, **changes):
    part = '--edge\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
    head = "".join(part.format(*field) for field in {**form["fields"], **changes}.items())
    head += '--edge\r\nContent-Disposition: form-data; name="file"; filename="a.bin"\r\n\r\n'
    headers = {"content-type": "multipart/form-data; boundary=edge", **(headers or {})}
    return raw.plain(
        "POST", urllib.parse.urlsplit(form["url"]).path, headers, head.encode() + content + b"\r\n--edge--\r\n"
    )


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_form_uploads_only_what_its_policy_and_its_key_allow(server, s3, raw, bucket, version):
    user = new_key(server, statement("PutObject", f"{bucket}/in/*"))
    client, content = user.boto3(signature_version=version), os.urandom(300_000) + b"\r\n--edg"
    conditions = [["content-length-range", 1, len(content)], ["starts-with", "$Content-Type", "image/"]]
    form = client.generate_presigned_post(bucket, "in/${filename}", {"Content-Type": "image/png"}, conditions)
    assert post(raw, form, content + b"1").code == "EntityTooLarge" and post(raw, form, b"").code == "EntityTooSmall"
    for changes in (
        {"key": "out"},
        {"Content-Type": "text/html"},
        {"x-amz-meta-extra": "1"},
        {"success_action_redirect": ORIGIN},
    ):
        assert post(raw, form, b"1", **changes).code == "AccessDenied", changes
    other = client.generate_presigned_post(bucket, "out")
    assert post(raw, other, b"1").code == "AccessDenied"
    assert post(raw, form, b"1", policy=other["fields"]["policy"]).code == "SignatureDoesNotMatch"
    assert post(raw, client.generate_presigned_post(bucket, "in/k", ExpiresIn=-1), b"1").code == "AccessDenied"
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0
    assert post(raw, form, content).status == 204
    stored = s3.get_object(Bucket=bucket, Key="in/a.bin")
    assert (stored["ContentType"], stored["Body"].read()) == ("image/png", content)
    key_command(server, "revoke", user.key_name)
    assert post(raw, form, b"1").code == "InvalidAccessKeyId"


def test_the_file_of_a_form_is_streamed_and_its_fields_are_bounded(s3, raw, bucket):
    form = s3.generate_presigned_post(bucket, "k", Conditions=[["content-length-range", 0, 9 << 20]])
    assert post(raw, form, b"1", padding="a" * 40_000).code == "MaxPostPreDataLengthExceededError"
    with raw.connect() as wire:
        part = '--e\r\nContent-Disposition: form-data; name="{}"\r\n\r\n'
        head = "".join(f"{part.format(name)}{value}\r\n" for name, value in form["fields"].items()) + part.format(
            "file"
        )
        wire.send(
            f"POST /{bucket} HTTP/1.1\r\nHost: h\r\nContent-Type: multipart/form-data; boundary=e\r\n"
            f"Content-Length: {1 << 30}\r\n\r\n{head}".encode()
        )
        wire.send(bytes((9 << 20) + 100))
        assert wire.final().code == "EntityTooLarge"
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0
    content = os.urandom(9 << 20)
    assert post(raw, form, content).status == 204 and s3.get_object(Bucket=bucket, Key="k")["Body"].read() == content


def test_a_form_ignores_no_condition_and_no_lock(s3, raw, bucket):
    form = s3.generate_presigned_post(bucket, "k", {"If-None-Match": "*"}, [{"If-None-Match": "*"}])
    assert [post(raw, form, content).status for content in (b"first", b"second")] == [204, 412]
    for header in ({"if-none-match": "*"}, {"x-amz-object-lock-legal-hold": "ON"}):
        assert post(raw, s3.generate_presigned_post(bucket, "k"), b"third", header).status == 501
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"first"


def test_a_preflight_is_not_refused_for_the_query_that_it_announces(s3, raw, bucket):
    s3.put_bucket_cors(
        Bucket=bucket, CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["PUT"]}]}
    )
    url = raw.signer.presign("PUT", raw.host, f"/{bucket}/k", [("x-amz-tagging", "a=b"), ("If-None-Match", "*")])
    assert raw.plain("OPTIONS", url, {"origin": ORIGIN, "access-control-request-method": "PUT"}).status == 200


def test_the_name_of_the_file_is_expanded_in_every_field_before_the_policy_is_checked(s3, raw, bucket):
    fields = {"Content-Disposition": "attachment; filename=${filename}", "x-amz-meta-name": "${filename}"}
    form = s3.generate_presigned_post(
        bucket, "k", fields, [["starts-with", "$Content-Disposition", ""], {"x-amz-meta-name": "a.bin"}]
    )
    assert post(raw, form, b"1").status == 204
    stored = s3.head_object(Bucket=bucket, Key="k")
    assert (stored["ContentDisposition"], stored["Metadata"]) == ("attachment; filename=a.bin", {"name": "a.bin"})
