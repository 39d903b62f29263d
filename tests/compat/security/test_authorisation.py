"""Access keys and policies: every operation is checked, and so is each further action that a request implies."""

import base64
import datetime
import hashlib
import re
import time

import pytest

from support.clients.access import ACCOUNT, at, key_command, new_key, outcome, policy, session, statement
from support.clients.wire import RawClient
from support.nodes.server import ROOT

ROW = re.compile(r'^ +(\w+) (Service|Bucket|Control|Object|Any) (\w+) \[(.*?)\] "(.+?)" \w+ \[', re.MULTILINE)
TABLE = (ROOT / "s3/operation.rs").read_text()
# Listed by hand, so that a wrong action in the table shows.
READS = {
    "GetBucketLocation",
    "GetBucketVersioning",
    "GetObjectLockConfiguration",
    "HeadBucket",
    "ListObjects",
    "ListObjectsV2",
    "ListObjectVersions",
    "GetObject",
    "HeadObject",
    "GetObjectAttributes",
    "GetObjectTagging",
    "GetPart",
    "SelectObjectContent",
    "ListenBucketNotification",
}
DENIED = "AccessDenied"


def request_of(row, bucket):
    """Returns the method, the path, the query, the headers and the body of a request that selects a row of the
    table."""
    name, target, method, selectors, _ = row
    query, headers, body = [], {}, b""
    for selector in re.findall(r'"(.+?)"', selectors):
        if selector.startswith("x-amz-"):
            headers[selector] = f"/{bucket}/k"
        else:
            query.append(
                tuple(selector.split("=")) if "=" in selector else (selector, "1" if selector == "partNumber" else "")
            )
    if name == "PostObject":
        headers["content-type"] = "multipart/form-data; boundary=x"
        part = b'--x\r\nContent-Disposition: form-data; name="%s"\r\n\r\nk\r\n'
        body = part % b"key" + part % b"file" + b"--x--\r\n"
    if name == "SecurityTokenService":
        body = f"Action=AssumeRole&RoleArn={ACCOUNT}:root".encode()
    if name == "DeleteObjects":
        body = b"<Delete><Object><Key>k</Key></Object></Delete>"
        headers["content-md5"] = base64.b64encode(hashlib.md5(body).digest()).decode()
    if name == "PreflightRequest":
        headers = {"origin": "http://a.example", "access-control-request-method": "GET"}
    if target == "Control":
        headers["x-amz-account-id"] = ACCOUNT.split(":")[-1]

    paths = {"Service": "/", "Object": f"/{bucket}/k", "Control": f"/v20180820/tags/arn%3Aaws%3As3%3A%3A%3A{bucket}"}
    return method.upper(), paths.get(target, f"/{bucket}"), query, headers, body


@pytest.mark.parametrize("who", ["anonymous", "without rights", "read-only", "for another bucket"])
def test_every_operation_is_denied_without_its_action(server, s3, bucket, who):
    rows = ROW.findall(TABLE)
    assert len(rows) == len(re.findall(r"\] \w+(?:::\w+)+;", TABLE)) > 100
    s3.put_object(Bucket=bucket, Key="k", Body=b"untouched")
    grants = {"read-only": ["--read", bucket], "for another bucket": [statement("*", f"{bucket}0", f"{bucket}0/*")]}
    client, passed = RawClient(new_key(server, *grants.get(who, []))), set()
    for row in rows:
        method, path, query, headers, body = request_of(row, bucket)
        if who == "anonymous":
            reply = client.plain(method, path + "?" + "&".join(map("=".join, query)), headers, body)
        elif row[0] == "SecurityTokenService":
            assert (
                outcome(client.server.boto3("sts").assume_role, RoleArn=f"{ACCOUNT}:root", RoleSessionName="test")
                == DENIED
            )
            continue
        else:
            reply = client.request(method, path, query, headers, body)
        if row[0] == "ListBuckets" and who != "anonymous":
            assert reply.status == 200 and reply.body.count(b"<Name>") == (who == "read-only"), reply
            continue
        # DeleteObjects may report the denial for each entry.
        if reply.status != 403 and reply.code != DENIED:
            passed.add(row[0])
        elif row[4] != "in the handler":
            assert reply.code == (None if method == "HEAD" else DENIED), (row, reply)
    assert passed == (READS if who == "read-only" else set())
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"untouched"


def test_a_missing_key_is_shown_only_to_a_caller_that_may_list(server, s3, bucket):
    reader, lister = new_key(server, statement("GetObject PutObject", f"{bucket}/*")), new_key(server, "--read", bucket)
    for call in ("get_object", "head_object"):
        assert outcome(getattr(reader.boto3(), call), Bucket=bucket, Key="none") in (DENIED, "403")
        assert outcome(getattr(lister.boto3(), call), Bucket=bucket, Key="none") in ("NoSuchKey", "404")
    assert outcome(reader.boto3().copy_object, Bucket=bucket, Key="k", CopySource=f"{bucket}/none") == DENIED


def test_the_source_of_a_copy_is_authorised(server, s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    version = s3.put_object(Bucket=bucket, Key="open", Body=b"1")["VersionId"]
    s3.put_object(Bucket=bucket, Key="secret", Body=b"2")
    user = new_key(server, "--write", bucket, statement("GetObject", f"{bucket}/open")).boto3()
    target = {"Bucket": bucket, "Key": "copy"}
    part = {**target, "UploadId": user.create_multipart_upload(**target)["UploadId"], "PartNumber": 1}
    for source, expected in [
        ({"Key": "open"}, "ok"),
        ({"Key": "secret"}, DENIED),
        ({"Key": "open", "VersionId": version}, DENIED),
    ]:
        assert outcome(user.copy_object, **target, CopySource={"Bucket": bucket, **source}) == expected
        assert outcome(user.upload_part_copy, **part, CopySource={"Bucket": bucket, **source}) == expected


def test_each_entry_of_delete_objects_is_authorised(server, s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    versions = {key: s3.put_object(Bucket=bucket, Key=key)["VersionId"] for key in ("a", "b", "kept")}
    user = new_key(server, "--write", bucket, statement("*", f"{bucket}/kept", effect="Deny")).boto3()
    objects = [{"Key": "a"}, {"Key": "b", "VersionId": versions["b"]}, {"Key": "kept"}]
    reply = user.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    assert [(error["Key"], error["Code"]) for error in reply["Errors"]] == [("b", DENIED), ("kept", DENIED)]
    assert outcome(user.delete_object, Bucket=bucket, Key="b", VersionId=versions["b"]) == DENIED
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["b", "kept"]


def test_the_entries_of_delete_objects_share_only_the_conditions_on_the_request(server, s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    versions = [s3.put_object(Bucket=bucket, Key="k")["VersionId"] for _ in range(3)]
    denies = [
        statement("DeleteObjectVersion", f"{bucket}/*", effect="Deny", Condition={"StringLike": condition})
        for condition in ({"aws:UserAgent": "other"}, {"aws:UserAgent": "*", "s3:VersionId": versions[1]})
    ]
    user = new_key(server, statement("*", f"{bucket}/*"), *denies).boto3()
    reply = user.delete_objects(
        Bucket=bucket, Delete={"Objects": [{"Key": "k", "VersionId": version} for version in versions]}
    )
    assert [error["VersionId"] for error in reply["Errors"]] == [versions[1]]


def test_tags_locks_and_the_governance_bypass_need_their_own_actions(server, s3, bucket):
    bucket = f"locked-{bucket}"
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    plain = new_key(server, statement("PutObject GetObject DeleteObjectVersion", f"{bucket}/*")).boto3()
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    lock, name = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": until}, {"Bucket": bucket, "Key": "k"}
    version = s3.put_object(**name, **lock, Tagging="a=b")["VersionId"]
    for extra in (lock, {"ObjectLockLegalHoldStatus": "ON"}, {"Tagging": "a=b"}):
        assert (
            outcome(plain.put_object, **name, **extra)
            == outcome(plain.create_multipart_upload, **name, **extra)
            == DENIED
        )
    assert not {"ObjectLockMode", "TagCount"} & set(plain.get_object(**name))
    bypass = {**name, "VersionId": version, "BypassGovernanceRetention": True}
    assert outcome(plain.delete_object, **bypass) == DENIED
    new_key(server, statement("DeleteObjectVersion BypassGovernanceRetention", f"{bucket}/*")).boto3().delete_object(
        **bypass
    )


def test_conditions_see_the_request_and_the_object(server, s3, bucket):
    user = new_key(
        server,
        statement("ListBucket", bucket, Condition={"StringLike": {"s3:prefix": "${aws:username}/*"}}),
        statement("GetObject", f"{bucket}/*", Condition={"StringEquals": {"s3:ExistingObjectTag/open": "yes"}}),
        statement("PutObject", f"{bucket}/near", Condition={"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}),
        statement("PutObject", f"{bucket}/secure", Condition={"Bool": {"aws:SecureTransport": "true"}}),
    )
    client = user.boto3()
    assert [outcome(client.list_objects_v2, Bucket=bucket, Prefix=prefix) for prefix in (f"{user.key_name}/", "")] == [
        "ok",
        DENIED,
    ]
    for tagging, expected in [("open=yes", "ok"), ("open=no", DENIED)]:
        s3.put_object(Bucket=bucket, Key="k", Tagging=tagging)
        assert outcome(client.get_object, Bucket=bucket, Key="k") == expected
    assert RawClient(user).request("PUT", f"/{bucket}/near").status == 200
    forged = {"x-forwarded-for": "127.0.0.1", "x-forwarded-proto": "https"}
    assert [
        RawClient(user).request("PUT", f"/{bucket}/{key}", headers=forged).status for key in ("near", "secure")
    ] == [403, 403]


def test_a_tenant_cannot_grant_itself_the_actions_of_replication(server, bucket):
    """Regression: it did so in its bucket's policy, and put a backdated version under a locked one."""
    tenant = new_key(server, statement("*", bucket, f"{bucket}/*"))
    principal = {"AWS": f"{ACCOUNT}:user/{tenant.key_name}"}
    replica = {"x-amz-hamster-replica": f"modified=1550000000000&id={1550000000000:012x}70008{'0' * 15}"}
    tenant.boto3().put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    for action, expected in [("ReplicateObject", "MalformedPolicy"), ("Replicate*", "MalformedPolicy"), ("*", "ok")]:
        grant = policy(statement(action, f"{bucket}/*", Principal=principal))
        assert outcome(tenant.boto3().put_bucket_policy, Bucket=bucket, Policy=grant) == expected
        for method in ("PUT", "DELETE"):
            assert RawClient(tenant).request(method, f"/{bucket}/k", headers=replica).code == DENIED
    assumed = tenant.boto3("sts").assume_role(
        RoleArn="arn:xxx:xxx:xxx:xxxx", RoleSessionName="test", Policy=policy(statement("* Replicate*", f"{bucket}/*"))
    )
    temporary = session(server, assumed)
    headers = {**replica, "x-amz-security-token": temporary.session_token}
    assert RawClient(temporary).request("PUT", f"/{bucket}/k", headers=headers).code == DENIED


def test_a_change_of_a_policy_holds_at_every_node_at_once(servers, server, s3, bucket):
    user = new_key(server)
    grant = statement("ListBucket", bucket, Principal={"AWS": f"{ACCOUNT}:user/{user.key_name}"})
    clients = [at(node, user).boto3() for node in servers]
    for _ in range(5):
        s3.put_bucket_policy(Bucket=bucket, Policy=policy(grant))
        assert {outcome(client.list_objects_v2, Bucket=bucket) for client in clients} == {"ok"}
        s3.delete_bucket_policy(Bucket=bucket)
        assert {outcome(client.list_objects_v2, Bucket=bucket) for client in clients} == {DENIED}
    key_command(server, "update", user.key_name, "--read", bucket)
    assert {outcome(client.list_objects_v2, Bucket=bucket) for client in clients} == {"ok"}


def test_a_deny_binds_the_root_credential_but_cannot_lock_it_out(server, bucket, refused):
    s3 = server.boto3()
    with refused(400, "MalformedPolicy", message="aws:SourceVpc"):
        unknown = statement("*", bucket, Principal="*", Condition={"StringEquals": {"aws:SourceVpc": "a"}})
        s3.put_bucket_policy(Bucket=bucket, Policy=policy(unknown))
    text = policy(statement("*", bucket, f"{bucket}/*", effect="Deny", Principal="*"))
    s3.put_bucket_policy(Bucket=bucket, Policy=text)
    assert outcome(s3.put_object, Bucket=bucket, Key="k") == DENIED
    assert s3.get_bucket_policy(Bucket=bucket)["Policy"] == text
    s3.delete_bucket_policy(Bucket=bucket)
    s3.put_object(Bucket=bucket, Key="k")


def test_a_header_without_effect_meets_no_condition(server, s3, bucket):
    name = {"Bucket": bucket, "Key": "k"}
    etag = s3.put_object(**name, Body=b"1")["ETag"]
    user = new_key(
        server, statement("*", f"{bucket}/*", Condition={"StringEquals": {"s3:x-amz-storage-class": "STANDARD"}})
    )
    header = {"x-amz-storage-class": "STANDARD"}
    assert [RawClient(user).request(method, f"/{bucket}/k", headers=header).status for method in ("GET", "DELETE")] == [
        403,
        403,
    ]
    upload = user.boto3().create_multipart_upload(**name, StorageClass="STANDARD")["UploadId"]
    assert outcome(user.boto3().upload_part, **name, UploadId=upload, PartNumber=1) == "ok"
    assert outcome(user.boto3().upload_part_copy, **name, UploadId=upload, PartNumber=1, CopySource=name) == DENIED

    blind = statement("DeleteObject", f"{bucket}/*", effect="Deny", Condition={"Null": {"s3:if-match": "true"}})
    user = new_key(server, "--read", bucket, "--write", bucket, blind)
    method, path, query, headers, body = request_of(("DeleteObjects", "Bucket", "Post", '"delete"', ""), bucket)
    assert (
        RawClient(user).request(method, path, query, {**headers, "if-match": '"other"'}, body).code == "NotImplemented"
    )
    assert RawClient(user).request(method, path, query, headers, body).code == DENIED
    assert "Deleted" in user.boto3().delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k", "ETag": etag}]})


def test_a_condition_sees_every_line_of_a_grant(server, s3, raw, bucket):
    s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
    public = {"StringLike": {"s3:x-amz-grant-read": "*AllUsers*"}}
    anyone = statement("PutObject PutObjectAcl", f"{bucket}/*", Principal="*")
    s3.put_bucket_policy(Bucket=bucket, Policy=policy(anyone, {**anyone, "Effect": "Deny", "Condition": public}))
    group = "uri=http://acs.amazonaws.com/groups/global/"
    lines = {"x-amz-grant-read": group + "AuthenticatedUsers"}
    assert raw.plain("PUT", f"/{bucket}/k", lines).status == 200
    assert raw.plain("PUT", f"/{bucket}/k", {**lines, "X-Amz-Grant-Read": group + "AllUsers"}).status == 403


@pytest.mark.slow
def test_a_withheld_body_keeps_no_permission(server, s3, bucket):
    user = new_key(server, "--admin")
    client, public = RawClient(user), policy(statement("*", f"{bucket}/*", Principal="*")).encode()
    requests = [
        client.prepare("PUT", f"/{bucket}/k", body=b"12"),
        client.prepare("PUT", f"/{bucket}", [("policy", "")], body=public),
    ]
    with client.connect() as first, client.connect() as second:
        for wire, request in zip((first, second), requests):
            wire.send(request[:-1])
        time.sleep(2)
        key_command(server, "update", user.key_name, "--read", bucket)
        assert [client.exchange(request[-1:], wire=wire).code for wire, request in zip((first, second), requests)] == [
            DENIED
        ] * 2
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


def test_no_policy_is_evaluated_on_a_key_that_is_too_long(server, bucket):
    user = new_key(server, statement("DeleteObject", f"{bucket}/*b")).boto3()
    errors = user.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a" * 100_000}]})["Errors"]
    assert [error["Code"] for error in errors] == ["KeyTooLongError"]
