"""What the finder of a node's drives can read from them, without its data directory and its master key."""

import hashlib
import hmac
import re
import subprocess
from compression import zstd

# The start of a compressed checkpoint or backup.
COMPRESSED = b"HWSN\x02\0\0\0"


def plain_contents(path):
    """Returns the bytes of a file, decompressed if it is a checkpoint or a backup."""
    contents = path.read_bytes()
    if contents.startswith(COMPRESSED):
        return zstd.ZstdDecompressor().decompress(contents.removeprefix(COMPRESSED))
    return contents


def files_with(node, needle):
    """Returns the files on the node's drives that contain these bytes. The node may be running."""
    return [path for path, contents in _read_all(node, "**/*") if needle in contents]


def legacy_fingerprint(node):
    """Returns the bytes of the root fingerprint of versions 0.3 and 0.4: one SHA-256 of the root credential."""
    cluster = bytes.fromhex(node.status()["cluster_id"].replace("-", ""))
    return hashlib.sha256(cluster + f"{node.access_key}:{node.secret_key}".encode()).digest()[:8]


def reveals_secret(node, user):
    """Whether the drives yield the secret of the key of `user` for one HMAC of the root secret, as those of 0.4 do."""
    key = hmac.digest(node.secret_key.encode(), b"hamster access key secrets", "sha256")
    record = re.compile(re.escape(user.access_key.encode()) + rb"\x12\x44(.{12})(.{40})", re.DOTALL)
    ciphertexts = {found for _, contents in _read_all(node, "metadata/**/*") for found in record.findall(contents)}

    def decrypt(nonce, ciphertext):
        # Without its tag, GCM is counter mode that begins at 2.
        command = ["openssl", "enc", "-d", "-aes-256-ctr", "-K", key.hex(), "-iv", nonce.hex() + "00000002"]
        return subprocess.run(command, input=ciphertext, capture_output=True, check=True).stdout

    return any(decrypt(*found) == user.secret_key.encode() for found in ciphertexts)


def _read_all(node, pattern):
    for path in node.stored(pattern):
        try:
            yield path, plain_contents(path)
        except FileNotFoundError, IsADirectoryError:
            continue
