"""Signs OpenID Connect tokens without a provider."""

import base64
import concurrent.futures
import contextlib
import hashlib
import hmac
import http.server
import json
import threading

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


@contextlib.contextmanager
def held_issuer(request):
    """Runs `request(URL of an issuer)`, and yields its future once a node has called that issuer. It answers when the
    block ends."""
    asked, released = threading.Event(), threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            asked.set()
            released.wait(60)
            document = {"keys": [public_key()]} if self.path == "/keys" else {"issuer": url, "jwks_uri": url + "/keys"}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        url = f"http://127.0.0.1:{listener.server_port}"
        threading.Thread(target=listener.serve_forever).start()
        try:
            with concurrent.futures.ThreadPoolExecutor(1) as pool:
                result = pool.submit(request, url)
                try:
                    assert asked.wait(30), result.result(0)
                    yield result
                finally:
                    released.set()
        finally:
            listener.shutdown()
