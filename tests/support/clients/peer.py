"""Speaks the cluster port's protocol, to play a faulty or hostile peer. See src/node/cluster/mod.rs and
engine/transport/link/frame.rs."""

import base64
import json
import socket
import ssl
import struct
import subprocess
import threading
import uuid

from awscrt.checksums import crc32c

VERSION = 3
HELLO, STATUS, STATUS_REPLY, JOIN, JOINED, PROPOSE, LINK_GREETING = 1, 3, 4, 7, 8, 39, 64
JSON_CALL, JSON_REPLY = 205, 206
CONTROL, RAFT = 1, 2
LAST_SEEN = 8
MESSAGE, PING, PONG = 1, 5, 6
FRAME = struct.Struct("<BBHIQII")


class Refused(Exception):
    """The node refused the request."""


def protobuf(fields):
    """Encodes a protobuf message, given as a dictionary from field numbers to integers, text, bytes or messages."""

    def varint(number):
        return bytes([number]) if number < 0x80 else bytes([0x80 | number & 0x7F]) + varint(number >> 7)

    out = b""
    for number, value in fields.items():
        if isinstance(value, int):
            out += varint(number << 3) + varint(value)
            continue
        value = protobuf(value) if isinstance(value, dict) else value.encode() if isinstance(value, str) else value
        out += varint(number << 3 | 2) + varint(len(value)) + value
    return out


def openssl(*arguments):
    return subprocess.run(["openssl", *map(str, arguments)], capture_output=True, check=True).stdout


def key_file(node, name):
    """Converts a node's identity key to a PKCS #8 version 1 file, since OpenSSL does not read version 2."""
    begin, *body, end = (node.data_dir / "identity" / name).read_text().strip().splitlines()
    der = bytes.fromhex("302e020100300506032b657004220420") + base64.b64decode("".join(body))[16:48]
    path = node.data_dir.parent / name
    path.write_text(f"{begin}\n{base64.b64encode(der).decode()}\n{end}\n")
    return path


def credentials(node):
    """Returns the paths of a member's certificate and key."""
    return node.data_dir / "identity" / "node.pem", key_file(node, "node.key")


def forge(node, node_id):
    """Creates a key and a certificate for `node_id`, signed with the CA key of `node`. Returns their paths."""
    certificate, key = node.data_dir.parent / "forged.pem", node.data_dir.parent / "forged.key"
    # Nodes check certificates at a fixed date, so the validity has to begin before it.
    command = [
        "faketime",
        "2025-01-01",
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ed25519",
        "-nodes",
        "-keyout",
        key,
        "-out",
        certificate,
        "-subj",
        "/CN=forged",
        "-CA",
        node.data_dir / "identity" / "ca.pem",
        "-CAkey",
        key_file(node, "ca.key"),
        "-days",
        "36500",
        "-addext",
        f"subjectAltName=DNS:{node_id}",
        "-addext",
        "basicConstraints=CA:FALSE",
    ]
    subprocess.run(command, capture_output=True, check=True)
    return certificate, key


class Peer:
    """A connection to a node's cluster port: as a member if `credentials` are given, otherwise as a joining node."""

    def __init__(self, node, credentials=None):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if credentials:
            context.load_cert_chain(*credentials)
        else:
            context.set_alpn_protocols(["hamster-join"])
        self.cluster = uuid.UUID(node.status()["cluster_id"]).bytes
        self.socket = context.wrap_socket(socket.create_connection((node.host, node.cluster_port), 30))
        self.reader = self.socket.makefile("rb")

    def _send(self, head, body, bulk=b""):
        self.socket.sendall(head + struct.pack("<I", crc32c(head + body)) + body + bulk)

    def call(self, kind, fields, expected):
        return self._exchange(kind, protobuf(fields), expected)

    def run_operation(self, name, request):
        """Runs an admin operation in JSON, and returns its response."""
        return json.loads(self._exchange(JSON_CALL, f"{name}\n{json.dumps(request)}".encode(), JSON_REPLY))

    def _exchange(self, kind, body, expected):
        self._send(b"HMCP" + struct.pack("<HHI", VERSION, kind, len(body)), body)
        kind, length = struct.unpack("<6xHI4x", self.reader.read(16))
        body = self.reader.read(length)
        if kind != expected:
            raise Refused(body.decode(errors="replace"))
        return body

    def hello(self, node_id, number, purpose, last_seen=None):
        fields = {1: self.cluster, 2: uuid.UUID(node_id).bytes, 3: purpose, 5: number}
        self.call(HELLO, {**fields, LAST_SEEN: last_seen} if last_seen else fields, HELLO)
        return self

    def link(self, command=None):
        """Starts a link, forwards a command, and answers pings. The returned thread ends when the node closes the
        link."""
        self.call(LINK_GREETING, {}, LINK_GREETING)
        if command:
            entry = b"\2" + protobuf({2: 9, 3: {1: b"", **command}})
            self._send(FRAME.pack(MESSAGE, 3, PROPOSE, 0, 3, len(entry), len(entry)), b"", entry)
        thread = threading.Thread(target=self._answer_pings, daemon=True)
        thread.start()
        return thread

    def _answer_pings(self):
        try:
            while True:
                frame, _, _, body, _, _, part = FRAME.unpack_from(self.reader.read(FRAME.size + 4))
                self.reader.read(body + part)
                if frame == PING:
                    self._send(FRAME.pack(PONG, 0, 0, 0, 0, 0, 0), b"")
        except OSError, struct.error:
            pass
