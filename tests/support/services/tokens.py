"""Signs OpenID Connect tokens without a provider."""

import base64
import hashlib
import hmac
import json

# An RSA key of two Mersenne primes, which needs no library.
P, Q, E = 2**1279 - 1, 2**2281 - 1, 65537
SIZE = ((P * Q).bit_length() + 7) // 8
SHA256_INFO = bytes.fromhex("3031300d060960864801650304020105000420")


def encode(data):
    return (
        base64.urlsafe_b64encode(data if isinstance(data, bytes) else json.dumps(data).encode()).rstrip(b"=").decode()
    )


def token(claims, algorithm="RS256"):
    signed = f"{encode({'alg': algorithm, 'kid': 'one'})}.{encode(claims)}"
    digest = SHA256_INFO + hashlib.sha256(signed.encode()).digest()
    padded = int.from_bytes(b"\1" + b"\xff" * (SIZE - 3 - len(digest)) + b"\0" + digest, "big")
    signatures = {
        "RS256": pow(padded, pow(E, -1, (P - 1) * (Q - 1)), P * Q).to_bytes(SIZE, "big"),
        "none": b"",
        "HS256": hmac.digest((P * Q).to_bytes(SIZE, "big"), signed.encode(), "sha256"),
    }
    return f"{signed}.{encode(signatures[algorithm])}"


def public_key(key_id="one"):
    """Returns the key that verifies the tokens, as a JSON Web Key."""
    return {"kty": "RSA", "kid": key_id, "n": encode((P * Q).to_bytes(SIZE, "big")), "e": "AQAB"}
