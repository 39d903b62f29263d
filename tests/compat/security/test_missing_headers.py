"""A signed header that does not arrive: two have an implied value, and a refusal names any other."""

import pytest

from support.clients.wire import head_bytes

CHUNKED = {"transfer-encoding": "chunked"}
CHUNKS = b"4\r\nevil\r\n0\r\n\r\n"


@pytest.fixture(params=["header", "presigned"])
def send(request, raw):
    """A function that signs a request with the headers `signed`, and sends it with `sent` in their place."""

    def send(method, path, signed, sent=None, body=b""):
        if request.param == "presigned":
            path, headers = raw.signer.presign(method, raw.host, path, headers=signed), {"host": raw.host}
        else:
            headers = raw.signer.headers(method, raw.host, path, headers=signed, signs_all=True)
        headers = {name: value for name, value in headers.items() if name not in signed} | (sent or {})
        return raw.exchange(head_bytes(method, path, headers) + body, method)

    return send


def assert_missing(reply, name):
    assert (reply.status, reply.code) == (403, "SignatureDoesNotMatch"), reply
    assert f"'{name}'" in reply.message and "secret" not in reply.message, reply
    assert f"<MissingHeaderName>{name}</MissingHeaderName>".encode() in reply.body


def test_a_missing_content_length_counts_as_zero(s3, send, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    statuses = [send(method, f"/{bucket}/k", {"content-length": "0"}).status for method in ("GET", "HEAD", "DELETE")]
    assert statuses == [200, 200, 204]


def test_a_missing_expect_counts_as_100_continue(s3, send, bucket):
    assert send("PUT", f"/{bucket}/k", {"expect": "100-continue"}, {"content-length": "4"}, b"data").status == 200
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"data"


def test_a_header_with_an_implied_value_may_also_be_signed_as_empty(send, bucket):
    """Regression: `curl --aws-sigv4 ... --header Expect:` was told to check its key."""
    assert send("PUT", f"/{bucket}/k", {"expect": ""}, {"content-length": "4"}, b"data").status == 200
    assert send("GET", f"/{bucket}/k", {"content-length": ""}).body == b"data"


def test_a_signed_length_lets_nobody_attach_replace_or_remove_a_body(s3, send, bucket):
    path = f"/{bucket}/k"
    assert_missing(send("PUT", path, {"content-length": "0"}, CHUNKED, CHUNKS), "content-length")
    assert_missing(send("PUT", path, {"content-length": "4"}, CHUNKED, CHUNKS), "content-length")
    assert send("PUT", path, {"content-length": "0"}, {"content-length": "4"}, b"evil").code == "SignatureDoesNotMatch"
    assert send("PUT", path, {"content-length": "4"}).code == "SignatureDoesNotMatch"
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


@pytest.mark.parametrize(
    "name, value",
    [
        ("x-trace", "1"),
        ("if-none-match", "*"),
        ("if-match", ""),
        ("x-amz-copy-source-if-match", ""),
        ("transfer-encoding", "chunked"),
    ],
)
def test_any_other_missing_header_is_refused_by_name(s3, send, bucket, name, value):
    """Regression: a missing condition counted as empty, so anyone could remove an empty If-Match."""
    assert_missing(send("PUT", f"/{bucket}/k", {name: value}, {"content-length": "4"}, b"data"), name)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


@pytest.mark.parametrize("name", ["content-type", "x-amz-meta-a"])
def test_an_empty_header_may_be_dropped(send, bucket, name):
    """curl and nginx drop empty headers."""
    assert send("PUT", f"/{bucket}/k", {name: ""}, {"content-length": "4"}, b"data").status == 200


def test_a_long_name_is_shortened(send, bucket):
    reply = send("GET", f"/{bucket}", {"x" * 5000: "1"})
    assert_missing(reply, "x" * 128)
