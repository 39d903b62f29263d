"""The S3 port over TLS, where SDKs send checksums as trailers."""

import ssl
import subprocess
import time

import pytest

from compat.api.test_multipart import check_locations
from support.clients.access import policy, statement
from support.clients.values import value
from support.clients.wire import RawClient
from support.nodes.server import HOST
from support.tools import require


def certificate(folder, name):
    require("openssl")
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-days",
            "2",
            "-subj",
            f"/CN={name}",
            "-addext",
            f"subjectAltName=IP:{HOST},DNS:localhost",
            "-keyout",
            folder / "key.pem",
            "-out",
            folder / "cert.pem",
        ],
        check=True,
        capture_output=True,
    )


def client(node, folder):
    import boto3
    from botocore.config import Config

    return boto3.client(
        "s3",
        endpoint_url=node.endpoint.replace("http:", "https:"),
        region_name=node.region,
        verify=str(folder / "cert.pem"),
        aws_access_key_id=node.access_key,
        aws_secret_access_key=node.secret_key,
        config=Config(s3={"addressing_style": "path"}, retries={"total_max_attempts": 1}),
    )


class TlsClient(RawClient):
    def __init__(self, node, folder):
        super().__init__(node)
        self.context = ssl.create_default_context(cafile=folder / "cert.pem")

    def connect(self, **options):
        wire = super().connect(**options)
        wire.socket = self.context.wrap_socket(wire.socket, server_hostname=HOST)
        return wire


@pytest.fixture
def folder(tmp_path):
    certificate(tmp_path, "first")
    return tmp_path


def test_objects_go_both_ways_over_tls_with_trailers(own_server, folder):
    node = own_server(serve_args=["--tls-cert", str(folder / "cert.pem"), "--tls-key", str(folder / "key.pem")])
    s3 = client(node, folder)
    s3.create_bucket(Bucket="secure")
    for size in (0, 1, 100_000, 9 << 20):
        body = value(size, size)
        for algorithm in ("CRC32", "CRC64NVME", "SHA256"):
            s3.put_object(Bucket="secure", Key="k", Body=body, ChecksumAlgorithm=algorithm)
            reply = s3.get_object(Bucket="secure", Key="k", ChecksumMode="ENABLED")
            assert reply["Body"].read() == body and reply["Checksum" + algorithm]
    (folder / "up").write_bytes(value(3, 30 << 20))
    s3.upload_file(str(folder / "up"), "secure", "large")
    s3.download_file("secure", "large", str(folder / "down"))
    assert (folder / "down").read_bytes() == (folder / "up").read_bytes()


def test_the_location_of_a_completed_upload_is_an_https_url(own_server, folder):
    tls = ["--tls-cert", str(folder / "cert.pem"), "--tls-key", str(folder / "key.pem")]
    node = own_server(serve_args=[*tls, "--domain", "s3.test.local"], cores=1)
    check_locations(TlsClient(node, folder), "https")


@pytest.mark.slow
def test_a_new_certificate_is_taken_without_restart(own_server, folder):
    node = own_server(serve_args=["--tls-cert", str(folder / "cert.pem"), "--tls-key", str(folder / "key.pem")])
    client(node, folder).list_buckets()
    certificate(folder, "second")

    def served_name():
        command = ["openssl", "s_client", "-connect", f"{HOST}:{node.s3_port}"]
        shown = subprocess.run(command, input=b"", capture_output=True, timeout=20).stdout
        return b"CN = second" in shown or b"CN=second" in shown

    deadline = time.monotonic() + 60
    while not served_name():
        assert time.monotonic() < deadline, "the new certificate is still not served after 60 s"
        time.sleep(0.5)
    client(node, folder).list_buckets()


def test_a_policy_can_demand_a_version_of_tls(own_server, folder):
    node = own_server(
        serve_args=["--tls-cert", str(folder / "cert.pem"), "--tls-key", str(folder / "key.pem"), "--trust-proxy", HOST]
    )
    s3 = client(node, folder)
    s3.create_bucket(Bucket="secure")
    old = statement(
        "ListBucket", "secure", effect="Deny", Principal="*", Condition={"NumericLessThan": {"s3:TlsVersion": 1.3}}
    )
    s3.put_bucket_policy(Bucket="secure", Policy=policy(old))
    raw = TlsClient(node, folder)
    assert raw.request("GET", "/secure").status == 200
    # A proxy does not say which version its client uses.
    assert raw.request("GET", "/secure", headers={"x-forwarded-proto": "https"}).status == 403
    raw.context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert raw.request("GET", "/secure").status == 403
