"""Which certificates and keys a node serves, and the reason that it gives for refusing the others."""

import socket
import ssl
import subprocess

import pytest

from support.nodes.lab import until
from support.nodes.server import free_port
from support.tools import require

pytestmark = pytest.mark.ci


@pytest.fixture
def shell(tmp_path):
    """Runs a command in a directory that has `key.pem`, and its self-signed certificate of version 1 in `chain.pem`."""
    require("openssl")

    def shell(command):
        return subprocess.run(command, shell=True, cwd=tmp_path, check=True, capture_output=True, text=True).stdout

    shell(self_sign("key.pem", "chain.pem"))
    if "Version: 1 " not in shell("openssl x509 -in chain.pem -noout -text"):
        pytest.skip("this openssl makes no certificates of version 1")
    return shell


def self_sign(key, chain, kind="rsa:2048"):
    request = f"openssl req -new -newkey {kind} -nodes -keyout {key} -subj /CN=localhost"
    return f"{request} -out request.pem && openssl x509 -req -in request.pem -signkey {key} -out {chain}"


def tls_flags(folder, prefix=""):
    return [f"--{prefix}tls-cert", folder / "chain.pem", f"--{prefix}tls-key", folder / "key.pem"]


def serves(node, port, chain):
    """Whether a client that trusts only this certificate completes a handshake."""
    context = ssl.create_default_context(cafile=chain)
    # In this mode, which is Python's default, OpenSSL trusts no certificate of version 1.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    with socket.create_connection((node.host, port), timeout=30) as plain:
        try:
            context.wrap_socket(plain, server_hostname="localhost").close()
        except ssl.SSLCertVerificationError:
            return False
    return True


def test_a_certificate_of_version_1_is_served_on_every_port_and_reloaded(lab, shell, tmp_path):
    chain, website = tmp_path / "chain.pem", free_port()
    node = lab.node()
    node.serve_args += ["--website", f"{node.host}:{website}"]
    node.serve_args += [*tls_flags(tmp_path), *tls_flags(tmp_path, "admin-"), *tls_flags(tmp_path, "website-")]
    node.start()
    ports = (node.s3_port, node.admin_port, website)
    assert all(serves(node, port, chain) for port in ports)

    # Hamster's own commands accept it too, but only for its name.
    node.cli("key", "list", "--endpoint", f"https://localhost:{node.admin_port}", "--ca", chain)
    with pytest.raises(AssertionError, match="NotValidForName"):
        node.cli("key", "list", "--endpoint", f"https://{node.host}:{node.admin_port}", "--ca", chain)

    shell(self_sign("new.key", "new.pem", "ec -pkeyopt ec_paramgen_curve:P-256") + " && mv new.key key.pem")
    node.wait_logged("does not match the key")
    assert all(serves(node, port, chain) for port in ports)
    shell("mv new.pem chain.pem")
    until(lambda: all(serves(node, port, chain) for port in ports), what="the new certificate")


@pytest.mark.parametrize(
    "change, file, reason",
    [
        (self_sign("key.pem", "other.pem"), "chain.pem", "does not match the key in"),
        (
            self_sign("other.key", "other.pem") + " && cat chain.pem >>other.pem && mv other.pem chain.pem",
            "chain.pem",
            "belongs to certificate 2 of the chain",
        ),
        (self_sign("key.pem", "chain.pem", "rsa:1024"), "key.pem", "its type is not supported"),
        (self_sign("key.pem", "chain.pem", "ec -pkeyopt ec_paramgen_curve:P-521"), "key.pem", "is not supported"),
        ("openssl pkey -in key.pem -aes128 -passout pass:word -out new && mv new key.pem", "key.pem", "passphrase"),
        (
            "openssl rsa -in key.pem -traditional -aes128 -passout pass:word -out new && mv new key.pem",
            "key.pem",
            "passphrase",
        ),
        ("truncate --size 500 key.pem", "key.pem", "cut off"),
        ("truncate --size 500 chain.pem", "chain.pem", "cut off"),
        ("sed -i 3,5d chain.pem", "chain.pem", "not valid X.509"),
        ("openssl x509 -in chain.pem -outform der -out new && mv new chain.pem", "chain.pem", "no PEM certificate"),
        ("cp chain.pem key.pem", "key.pem", "no PEM private key"),
    ],
    ids="other-key order short-key curve pkcs8-passphrase old-passphrase cut-key cut-chain damaged der no-key".split(),
)
def test_a_refusal_names_the_file_and_the_true_reason(lab, shell, tmp_path, change, file, reason):
    shell(change)
    said = lab.node(serve_args=tls_flags(tmp_path)).refusal()
    assert f"cannot serve TLS with {tmp_path / file}: " in said and reason in said
