"""Signature Version 2 in the Authorization header, and the setting that turns version 2 off."""

import base64
import email.utils
import hmac
import time

import urllib3

from support.clients.access import caller, fetch, new_key, outcome, session, statement
from support.clients.wire import RawClient


def version_2(user):
    return user.boto3(signature_version="s3")


def signed(user, method, resource, headers):
    """Returns `headers` and their signature."""
    lines = [method, *(headers.get(name, "") for name in ("content-md5", "content-type"))]
    lines.append("" if "x-amz-date" in headers else headers.get("date", ""))
    lines += [f"{name}:{headers[name]}" for name in sorted(headers) if name.startswith("x-amz-")]
    digest = hmac.digest(user.secret_key.encode(), "\n".join([*lines, resource]).encode(), "sha1")
    return {**headers, "authorization": f"AWS {user.access_key}:{base64.b64encode(digest).decode()}"}


def date(offset_s=0):
    return email.utils.formatdate(time.time() + offset_s, usegmt=True)


def test_boto3_works_with_version_2(user):
    s3, name = version_2(user), {"Bucket": "version-2", "Key": "a b/ü+?"}
    s3.create_bucket(Bucket="version-2")
    s3.put_bucket_versioning(Bucket="version-2", VersioningConfiguration={"Status": "Enabled"})
    upload = s3.create_multipart_upload(**name, Metadata={"a": "1"}, ContentType="text/x")["UploadId"]
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**name, UploadId=upload, PartNumber=1, Body=b"text")["ETag"]}]
    version = s3.complete_multipart_upload(**name, UploadId=upload, MultipartUpload={"Parts": parts})["VersionId"]
    assert s3.get_object(**name, VersionId=version)["Body"].read() == b"text"
    assert s3.list_objects_v2(Bucket="version-2")["KeyCount"] == 1
    assert s3.delete_objects(Bucket="version-2", Delete={"Objects": [{"Key": name["Key"]}]})["Deleted"]
    assert outcome(version_2(caller(user, user.access_key, "wrong")).list_buckets) == "SignatureDoesNotMatch"


def test_the_time_is_in_either_header_and_must_be_recent(user, raw, bucket):
    path = f"/{bucket}/k"
    for headers, code in (
        ({"date": date()}, None),
        # As libs3 and s3-benchmark send it.
        ({"x-amz-date": date()}, None),
        ({"x-amz-date": time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())}, None),
        ({"date": date(-1000)}, "RequestTimeTooSkewed"),
        ({"date": date(1000)}, "RequestTimeTooSkewed"),
        ({"x-amz-date": date(-1000), "date": date()}, "RequestTimeTooSkewed"),
        ({"x-amz-date": "", "date": date()}, "AccessDenied"),
        ({}, "AccessDenied"),
    ):
        reply = raw.plain("PUT", path, signed(user, "PUT", path, headers))
        assert reply.code == code if code else reply.status == 200, (headers, reply)


def test_a_signed_request_cannot_be_turned_into_another(user, raw, bucket):
    path = f"/{bucket}/k"
    put = signed(user, "PUT", path, {"date": date(), "content-md5": "HLJR7A1WjeapKbUgxK7Y0Q=="})
    for target, added, code in (
        (path, {"x-amz-copy-source": f"{bucket}/other"}, "SignatureDoesNotMatch"),
        (path, {"x-amz-date": date()}, "SignatureDoesNotMatch"),
        (f"{path}/", {}, "SignatureDoesNotMatch"),
        (f"{path}?acl", {}, "SignatureDoesNotMatch"),
        (f"{path}?legal-hold", {}, "AccessDenied"),
        (f"{path}?uploadId=1%26versionId=2&partNumber=1", {}, "AccessDenied"),
    ):
        assert raw.plain("PUT", target, {**put, **added}, b"text").code == code, (target, added)
    assert raw.plain("PUT", path, put, b"other").code == "BadDigest"
    assert raw.plain("PUT", path, put, b"text").status == 200

    query = "list-type=2&metadata=true"
    listing = signed(user, "GET", f"/{bucket}", {"date": date()})
    assert raw.plain("GET", f"/{bucket}?{query}", listing).code == "AccessDenied"
    assert raw.plain("GET", RawClient(user).signer.presign_v2("GET", f"/{bucket}") + f"&{query}").code == "AccessDenied"


def test_policies_and_sessions_apply(server, bucket):
    is_fresh_header = {
        "StringEquals": {"s3:signatureversion": "AWS", "s3:authType": "REST-HEADER"},
        "NumericLessThan": {"s3:signatureAge": "300000"},
    }
    key = new_key(server, statement("PutObject", f"{bucket}/k", Condition=is_fresh_header))
    temporary = session(server, key.boto3("sts").get_session_token())
    for user in (key, temporary):
        assert outcome(version_2(user).put_object, Bucket=bucket, Key="k") == "ok"
        assert outcome(version_2(user).put_object, Bucket=bucket, Key="other") == "AccessDenied"
        assert outcome(user.boto3().put_object, Bucket=bucket, Key="k") == "AccessDenied"
    old = signed(key, "PUT", f"/{bucket}/k", {"date": date(-600)})
    assert RawClient(key).plain("PUT", f"/{bucket}/k", old).code == "AccessDenied"


def test_sts_and_the_admin_api_need_version_4(server, raw):
    form = {"date": date(), "content-type": "application/x-www-form-urlencoded"}
    reply = raw.plain("POST", "/", signed(server, "POST", "/", form), b"Action=GetSessionToken&Version=2011-06-15")
    assert reply.status == 400 and b"AWS4-HMAC-SHA256" in reply.body, reply
    path = "/api/v1/get-status"
    headers = signed(server, "POST", path, {"date": date(), "content-type": "application/json"})
    reply = urllib3.request("POST", f"http://{server.host}:{server.admin_port}{path}", headers=headers, body=b"{}")
    assert reply.status in (400, 401, 403) and b"AWS4-HMAC-SHA256" in reply.data, reply.data


def test_a_setting_turns_off_headers_urls_and_forms(server, user, s3, bucket):
    old, name = version_2(user), {"Bucket": bucket, "Key": "k"}
    url = old.generate_presigned_url("get_object", name)
    form = old.generate_presigned_post(**name)

    def results():
        posted = urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("k", b"text")})
        return outcome(old.put_object, **name), fetch(url), posted.status

    assert "signature-v2 off" in server.cli("tune", "--data-dir", server.data_dir, "--signature-v2", "off")
    assert results() == ("InvalidRequest", 400, 400)
    assert outcome(s3.put_object, **name) == "ok"
    assert "signature-v2 on" in server.cli("tune", "--data-dir", server.data_dir, "--signature-v2", "on")
    assert results() == ("ok", 200, 204)
