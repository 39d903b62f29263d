"""The access log tells which objects a key has read or destroyed, and which key id a refused request has tried."""

import datetime
import json
import urllib.parse

from support.clients.access import caller, outcome
from support.clients.wire import RawClient
from support.nodes.lab import until


def test_the_log_names_every_object_and_every_claimed_key(own_server, tmp_path):
    node = own_server(cores=1, serve_args=["--access-log", "json", "--access-log-file", tmp_path / "log"])
    s3 = node.boto3()
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    lock = {
        "ObjectLockMode": "GOVERNANCE",
        "ObjectLockRetainUntilDate": datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1),
    }
    ids = {key: s3.put_object(Bucket="vault", Key=key, **lock)["VersionId"] for key in ("a", "b", "c")}
    s3.get_object(Bucket="vault", Key="a")
    copy = s3.copy_object(Bucket="vault", Key="copy", CopySource="vault/a")["VersionId"]
    objects = [{"Key": "b", "VersionId": ids["b"]}, {"Key": "c", "VersionId": "invalid"}, {"Key": "a"}]
    reply = s3.delete_objects(Bucket="vault", Delete={"Objects": objects}, BypassGovernanceRetention=True)
    marker = reply["Deleted"][1]["DeleteMarkerVersionId"]
    assert RawClient(node).request("DELETE", "/vault/c", [("a", "a" * 3000), ("versionId", ids["c"])]).status == 403

    stranger = caller(node, node.access_key, "wrong-secret")
    assert outcome(stranger.boto3().get_object, Bucket="vault", Key="a") == "SignatureDoesNotMatch"
    raw = RawClient(stranger)
    for url in (raw.signer.presign("GET", raw.host, "/vault/a"), raw.signer.presign_v2("GET", "/vault/a", expires=-1)):
        assert raw.plain("GET", url).status == 403
    form = stranger.boto3(signature_version="s3v4").generate_presigned_post("vault", "a")
    part = '--e\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
    body = "".join(part.format(*field) for field in [*form["fields"].items(), ("file", "")]) + "--e--\r\n"
    assert (
        raw.plain(
            "POST",
            urllib.parse.urlsplit(form["url"]).path,
            {"content-type": "multipart/form-data; boundary=e"},
            body.encode(),
        ).status
        == 403
    )

    until(lambda: "PostObject" in (text := (tmp_path / "log").read_text()) and text.endswith("\n"))
    lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]

    def logged(operation, *fields):
        return [
            tuple(line[field] for field in fields)
            for line in lines
            if line["operation"] == operation and line["access_key_id"]
        ]

    assert logged("PutObject", "key", "version_id") == list(ids.items())
    assert logged("GetObject", "version_id") == [(ids["a"],)]
    assert logged("CopyObject", "version_id", "copy_source", "copy_source_version_id") == [(copy, "vault/a", ids["a"])]
    assert logged("DeleteObjects.Object", "key", "version_id", "error", "bypass_governance") == [
        ("b", ids["b"], None, True),
        ("c", "invalid", "InvalidArgument", True),
        ("a", marker, None, True),
    ]
    assert set(logged("DeleteObjects.Object", "request_id")) == set(logged("DeleteObjects", "request_id"))
    assert logged("DeleteObject", "version_id", "bypass_governance") == [(ids["c"], False)]
    assert [
        (line["access_key_id"], line["claimed_access_key_id"]) for line in lines if line["claimed_access_key_id"]
    ] == [(None, node.access_key)] * 4
