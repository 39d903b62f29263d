"""Certificates for the HTTPS ports of servers under load."""

import subprocess


def make_certificate(directory, *addresses):
    """Writes a self-signed certificate for loopback and `addresses`. Returns its path and that of its key."""
    certificate = directory / "public.crt"
    key = directory / "private.key"
    names = ",".join(f"IP:{address}" for address in ("127.0.0.1", *addresses))
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            "/CN=perf",
            "-keyout",
            key,
            "-out",
            certificate,
            "-addext",
            f"subjectAltName={names}",
            "-addext",
            "basicConstraints=CA:FALSE",
        ],
        check=True,
        capture_output=True,
    )
    return certificate, key
