"""Every header and parameter of botocore and minio-go is in the table of s3/request/inputs.rs, and what it refuses is
refused."""

import fnmatch
import pathlib
import re
import urllib.parse

import pytest
import urllib3

from compat.api.test_documented import OPERATIONS, members
from support.nodes.server import ROOT

SOURCE = (ROOT / "s3/request/inputs.rs").read_text()
SELECTORS = " ".join(re.findall(r'\[("[^]]*")\] "s3', (ROOT / "s3/operation.rs").read_text()))
MINIO_GO = pathlib.Path(__file__).with_name("minio_go_inputs.txt").read_text().splitlines()[1:]


def rows(table):
    """Returns the treatment of each name or pattern in a table."""
    text = SOURCE.split(f"const {table}: ")[1].split("\n];")[0]
    return {
        name: treatment
        for treatment, names in re.findall(r"^    \((\w+).*?, &\[(.*?)\]\),", text, re.DOTALL | re.MULTILINE)
        for name in re.findall(r'"(.*?)"', names)
    }


HEADERS = rows("HEADERS")
PARAMETERS = rows("PARAMETERS")


def without_row(headers, parameters):
    known_parameters = [*PARAMETERS, *re.findall(r'"([\w-]+)', SELECTORS)]
    return [
        name
        for names, patterns in ((headers, HEADERS), (parameters, known_parameters))
        for name in names
        if not any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)
    ]


def test_everything_that_botocore_sends_has_a_row():
    headers, parameters = set(), set()
    for operation in OPERATIONS:
        headers.update(name.lower() for name in members(operation.input_shape, "header", "headers").values())
        parameters.update(members(operation.input_shape, "querystring").values())
        query = operation.http["requestUri"].partition("?")[2]
        parameters.update(urllib.parse.parse_qs(query, keep_blank_values=True))
    assert without_row(headers, parameters) == []
    assert without_row(["x-amz-new"], ["new"]) == ["x-amz-new", "new"]


def test_everything_that_minio_go_sends_has_a_row():
    headers = [name for name in MINIO_GO if not name.startswith("?")]
    parameters = [name[1:] for name in MINIO_GO if name.startswith("?")]
    assert without_row(headers, parameters) == []


def named(table, treatment):
    names = [name.replace("*", "x") for name in table if table[name] == treatment]
    assert names
    return names


def test_a_refused_header_or_parameter_is_named_and_changes_nothing(s3, raw, bucket):
    for name in named(HEADERS, "Refused"):
        reply = raw.request("PUT", f"/{bucket}/k", headers={name: "1"})
        assert reply.status == 501 and name in reply.message, (name, reply)
    # MinIO's request to delete a report's configuration once deleted the bucket.
    for name in named(PARAMETERS, "Refused"):
        reply = raw.request("DELETE", f"/{bucket}", [(name, "")])
        assert reply.status == 501 and name in reply.message, (name, reply)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


def test_harmless_headers_and_parameters_are_accepted(raw, bucket):
    headers = dict.fromkeys(named(HEADERS, "Harmless"), "1")
    query = [(name, "1") for name in named(PARAMETERS, "Harmless")]
    assert raw.request("PUT", f"/{bucket}/k", query, headers).status == 200


def test_a_snowball_upload_is_refused(s3, bucket, refused):
    with refused(501, "NotImplemented", message="snowball"):
        s3.put_object(Bucket=bucket, Key="a.tar", Metadata={"Snowball-Auto-Extract": "true"})
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


def test_a_forced_delete_succeeds_only_if_nothing_is_left(s3, raw, bucket):
    force = {"x-minio-force-delete": "true"}
    s3.put_object(Bucket=bucket, Key="folder/file")
    assert raw.request("DELETE", f"/{bucket}/folder/", headers=force).status == 501
    assert raw.request("DELETE", f"/{bucket}", headers=force).code == "BucketNotEmpty"
    s3.delete_object(Bucket=bucket, Key="folder/file")
    assert raw.request("DELETE", f"/{bucket}", headers=force).status == 204


def test_a_form_that_fans_out_is_refused(user, bucket):
    fields = {"x-minio-fanout-list": '{"key": "other"}'}
    form = user.boto3(signature_version="s3v4").generate_presigned_post(bucket, "k", dict(fields), [fields])
    assert urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("k", b"text")}).status == 501


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_an_empty_acl_is_no_acl(raw, bucket, method):
    assert raw.request(method, f"/{bucket}/k", headers={"x-amz-acl": ""}).status in (200, 204)
