"""Checks that a proxy which is set up as how-to/proxy.md says passes everything that clients need."""

import json
import shlex

from support.nodes.lab import until

from servers import ADDRESSES, NODES

# A retry would hide a request that the proxy has broken.
CLIENT = "export AWS_PROFILE=hamster AWS_MAX_ATTEMPTS=1\n"
CURL = "curl --silent --show-error --fail-with-body"
CONSOLE = "https://console.example.com"
ODD_KEYS = ("odd//two slashes", "/odd/a+b c", "odd/a%2Fb?c#d&e=ü", "odd/./a/../b/")


def check_multipart_and_trailing_checksums(client):
    """Over HTTPS, the aws CLI sends a body in chunks, and its checksum in a trailer."""
    client.run(
        CLIENT + "aws s3 cp - s3://proxied/streamed <large.bin; aws s3 cp s3://proxied/streamed - | cmp - large.bin"
    )
    put = (
        "aws --debug s3api put-object --bucket proxied --key trailer --body large.bin "
        "--checksum-algorithm SHA256 2>debug"
    )
    stored = json.loads(client.run(CLIENT + put))
    assert stored["ChecksumSHA256"] == client.run("openssl dgst -sha256 -binary large.bin | base64")
    client.run("grep -q STREAMING-UNSIGNED-PAYLOAD-TRAILER debug; grep -q \"Transfer-Encoding': b'chunked\" debug")
    head = json.loads(client.run(CLIENT + "aws s3api head-object --bucket proxied --key streamed"))
    assert head["ContentLength"] == 50 << 20 and head["ETag"].endswith('-7"')


def check_odd_keys_and_presigned_urls(client):
    client.run("seq 1000 >small")
    for key in ODD_KEYS:
        client.run(CLIENT + f"aws s3api put-object --bucket proxied --key {shlex.quote(key)} --body small")
        url = client.run(CLIENT + f"aws s3 presign {shlex.quote('s3://proxied/' + key)}")
        client.run(f"{CURL} --path-as-is {shlex.quote(url)} | cmp - small")
    listed = json.loads(client.run(CLIENT + "aws s3api list-objects-v2 --bucket proxied --query Contents[].Key"))
    assert set(ODD_KEYS) <= set(listed)


def check_headers_and_encodings(client, name):
    """Neither proxy may drop metadata, compress a page, or unpack a compressed object."""
    metadata = {"my_name": "x" * 1900}
    client.run(
        CLIENT + f"aws s3 cp small s3://proxied/page --content-type text/html --metadata '{json.dumps(metadata)}'"
    )
    head = json.loads(client.run(CLIENT + "aws s3api head-object --bucket proxied --key page"))
    # The page warns that Caddy changes the case of names.
    assert head["Metadata"] == {"My_name" if name == "Caddy" else "my_name": metadata["my_name"]}
    client.run(CLIENT + f'{CURL} --header "Accept-Encoding: gzip" "$(aws s3 presign s3://proxied/page)" | cmp - small')
    client.run(CLIENT + "gzip <small >packed; aws s3 cp packed s3://proxied/packed --content-encoding gzip")
    client.run(CLIENT + f'{CURL} "$(aws s3 presign s3://proxied/packed)" | cmp - packed')


def check_access_log(servers, name):
    """Requests reach all nodes, which log the client's address even if the client claims another."""
    client = servers["workstation"]
    url = client.run(CLIENT + "aws s3 presign s3://proxied/page")

    def logged(node):
        client.run(f"{CURL} --user-agent via-{name} --header 'X-Forwarded-For: 203.0.113.9' {shlex.quote(url)}")
        return servers[node].attempt(f"grep via-{name} /var/log/hamster/access.log").stdout.splitlines()

    for node in NODES:
        lines = until(lambda: logged(node), 120, f"a request at {node}")
        assert {json.loads(line)["remote"].split(":")[0] for line in lines} == {ADDRESSES["workstation"]}


def check_console(client):
    assert "<html" in client.run(f"{CURL} {CONSOLE}/")
    for path in ("/metrics", "//metrics", "/%6detrics"):
        assert "hamster_ready" not in client.run(f"curl --silent --path-as-is {CONSOLE}{path}")
    names = ("access_key_id", "secret_access_key")
    credentials = {name: client.run(CLIENT + f"aws configure get aws_{name}") for name in names}
    token = json.loads(client.run(f"{CURL} --json '{json.dumps(credentials)}' {CONSOLE}/api/console/sign-in"))["token"]
    signed_in = f"{CURL} --header 'Authorization: Bearer {token}'"
    client.run(f"for _ in $(seq 10); do {signed_in} {CONSOLE}/api/console/session; done")
    url = f"'{CONSOLE}/api/console/s3?bucket=proxied&key=console'"
    client.run(
        f"head -c 5M large.bin >medium; {signed_in} --upload-file medium {url}; {signed_in} {url} | cmp - medium"
    )


def check_unreachable_node(servers):
    """A node whose packets vanish is harder on a proxy than one that refuses connections."""
    client = servers["workstation"]
    servers["node-2"].run(f"systemctl stop hamster; ip route add blackhole {ADDRESSES['proxy']}")
    client.run("for _ in 1 2 3 4; do aws --profile hamster s3 cp small s3://proxied/without-node-2; done")
    until(lambda: client.succeeds(f"{CURL} {CONSOLE}/"), 60, "the console")
    servers["node-2"].run(f"ip route delete blackhole {ADDRESSES['proxy']}; systemctl start hamster")
    servers.wait_healthy()


def check_proxy(servers, name):
    client = servers["workstation"]
    client.run(CLIENT + "aws s3 mb s3://proxied")
    check_multipart_and_trailing_checksums(client)
    check_odd_keys_and_presigned_urls(client)
    check_headers_and_encodings(client, name)
    check_access_log(servers, name)
    check_console(client)
    check_unreachable_node(servers)
    client.run("aws --profile hamster s3 rb --force s3://proxied")
