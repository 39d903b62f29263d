"""docs/reference/s3.md names every operation and header that boto3 knows, and what it calls refused is refused."""

import fnmatch
import re
import urllib.parse

import botocore.session

from support.nodes.server import ROOT

PAGE = (ROOT / "docs" / "reference/s3.md").read_text()
MODEL = botocore.session.get_session().get_service_model("s3")
OPERATIONS = [MODEL.operation_model(name) for name in MODEL.operation_names]
# AWS serves these under other host names.
ELSEWHERE = {"ListDirectoryBuckets", "WriteGetObjectResponse"}


def section(title):
    return PAGE.split(f"\n## {title}\n")[1].split("\n## ")[0]


def members(shape, *locations):
    """The names on the wire of a shape's members in these locations, by their names in boto3."""
    found = shape.members.items() if shape else ()
    return {
        name: member.serialization["name"]
        for name, member in found
        if member.serialization.get("location") in locations
    }


def named_in(title):
    words = re.findall(r"\w+", "".join(line for line in section(title).splitlines() if line.startswith("|")))
    return [operation for operation in OPERATIONS if operation.name in words]


def test_every_operation_is_named():
    named = named_in("What works") + named_in("Settings that are never set") + named_in("Operations that are refused")
    assert [operation.name for operation in OPERATIONS if operation not in named] == []


def test_every_header_is_named():
    patterns = re.findall(r"`([\w*-]+)`", section("Headers").lower())
    shapes = [
        shape for each in OPERATIONS if each.name not in ELSEWHERE for shape in (each.input_shape, each.output_shape)
    ]
    headers = {name.lower() for shape in shapes for name in members(shape, "header", "headers").values()}
    assert [name for name in headers if not any(fnmatch.fnmatch(name, pattern) for pattern in patterns)] == []


def test_no_refused_operation_is_taken_for_another(raw, bucket):
    """PutBucketDefaultStorageClass was once answered as CreateBucket, and GetPart as ListParts."""
    refused = [operation for operation in named_in("Operations that are refused") if operation.name not in ELSEWHERE]
    assert refused
    for operation in refused:
        path, _, query = operation.http["requestUri"].replace("{Bucket}", bucket).replace("{Key+}", "k").partition("?")
        shape = operation.input_shape
        required = [
            (sent, "1") for name, sent in members(shape, "querystring").items() if name in shape.required_members
        ]
        reply = raw.request(
            operation.http["method"], path, urllib.parse.parse_qsl(query, keep_blank_values=True) + required
        )
        assert reply.status == 501 and operation.name in reply.message, (operation.name, reply)
