"""A server that sends malformed, endless and slow replies, in HTTP or in Kafka's protocol."""

import contextlib
import itertools
import socket
import struct
import threading
import time

from support.nodes.server import HOST, free_port

OK, CHUNKED = b"HTTP/1.1 200 OK\r\n", b"transfer-encoding: chunked\r\n\r\n"
PRODUCE, METADATA, HANDSHAKE, VERSIONS, AUTHENTICATE = 0, 3, 17, 18, 36


def response(body=b"", status=200):
    body = body.encode() if isinstance(body, str) else body
    return [b"HTTP/1.1 %d X\r\nconnection: close\r\ncontent-length: %d\r\n\r\n" % (status, len(body)), body]


def endless(head, piece, pause_s=0):
    yield head
    while True:
        time.sleep(pause_s)
        yield piece


# Each returns the pieces of a reply. The first ones never amount to a status of success.
BROKEN = {
    "nothing": lambda: [],
    "garbage": lambda: [bytes(range(256)) * 4],
    "cut head": lambda: [OK + b"content-le"],
    "negative length": lambda: [OK + b"content-length: -1\r\n\r\n"],
    "control characters": lambda: response(b"<Error><Code>\x1b[2J</Code></Error>" + b" " * 1000, 500),
    "endless head": lambda: endless(OK + b"x: ", b"x" * 4096),
    "endless 102": lambda: endless(b"", b"HTTP/1.1 102 Processing\r\n\r\n", 0.02),
    "endless error": lambda: endless(b"HTTP/1.1 500 X\r\n" + CHUNKED, b"10000\r\n" + b"x" * 0x10000 + b"\r\n"),
    "silence": lambda: endless(b"", b"", 0.5),
    "slow head": lambda: endless(OK + b"x: ", b"x", 0.5),
}
HTTP = {
    **BROKEN,
    "no length": lambda: [OK + b"connection: close\r\n\r\n"],
    "huge length": lambda: [OK + b"content-length: 18446744073709551615\r\n\r\nx"],
    "bad chunk": lambda: [OK + CHUNKED + b"ffffffffffffffffff\r\nx"],
    "no UTF-8": lambda: response(b"\xff" * 100),
    "deep XML": lambda: response(b"<a>" * 50_000),
    "deep JSON": lambda: response(b'{"a":' + b"[" * 100_000),
    "endless body": lambda: endless(OK + CHUNKED, b"10000\r\n" + b"<a/>" * 0x4000 + b"\r\n"),
    "slow body": lambda: endless(OK + CHUNKED, b"1\r\n \r\n", 0.5),
}


def frame(number, body):
    return struct.pack(">ii", 4 + len(body), number) + body


def string(text):
    return struct.pack(">h", len(text)) + text.encode()


# Each is given the request's correlation id.
KAFKA = {
    "nothing": lambda _: [],
    "negative size": lambda _: [b"\xff" * 8],
    "empty frame": lambda number: [frame(number, b"")],
    "huge array": lambda number: [frame(number, b"\x7f\xff\xff\xff" * 8)],
    "huge bytes": lambda number: [frame(number, struct.pack(">hhi", 0, -1, 0x7FFFFFFF))],
    "short challenge": lambda number: [frame(number, struct.pack(">hhi", 0, -1, 4) + b"r=x,")],
    "endless frame": lambda _: endless(b"\x7f\xff\xff\xff", bytes(0x10000), 0.01),
    "endless frames": lambda number: endless(b"", frame(number + 1000, b"x"), 0.02),
    "slow frame": lambda _: endless(b"\0\0\x10\0", b"x", 0.5),
    "silence": lambda _: endless(b"", b"", 0.5),
}


class Hostile:
    """Sends `reply()` to each request, unless `script` returns a proper reply for it. `ended` counts the hostile
    replies that were sent whole, or whose client has hung up."""

    def __init__(self, reply, script=lambda *_: None):
        self.reply, self.script, self.ended = reply, script, 0
        self.port = free_port()
        self.address = f"{HOST}:{self.port}"
        self.endpoint = f"http://{self.address}"
        self.access_key = self.secret_key = "hostile-credentials"
        self.listener = socket.create_server((HOST, self.port), backlog=128)
        self.is_running = True
        threading.Thread(target=self.accept, daemon=True).start()

    def stop(self):
        self.is_running = False
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, connection):
        with contextlib.suppress(OSError, struct.error), connection, connection.makefile("rb") as stream:
            # The length of a Kafka request begins with a zero.
            if stream.peek(1)[:1] == b"\0":
                self.serve_kafka(connection, stream)
            elif head := list(itertools.takewhile(bytes.strip, stream)):
                self.serve_http(connection, stream, head)

    def serve_http(self, connection, stream, head):
        stream.read(sum(int(line[15:]) for line in head if line.lower().startswith(b"content-length:")))
        method, target, _ = head[0].decode().split()
        if proper := self.script(self, method, target, head):
            return connection.sendall(b"".join(proper))
        self.attack(connection, self.reply())

    def serve_kafka(self, connection, stream):
        while size := stream.read(4):
            request = stream.read(int.from_bytes(size, "big"))
            kind, version, number = struct.unpack(">hhi", request[:8])
            proper = self.script(self, kind, version, request)
            if proper is None:
                return self.attack(connection, self.reply(number))
            connection.sendall(frame(number, proper))

    def attack(self, connection, pieces):
        with contextlib.suppress(OSError):
            for piece in pieces:
                connection.sendall(piece)
                with contextlib.suppress(BlockingIOError):
                    if not self.is_running or not connection.recv(4096, socket.MSG_DONTWAIT):
                        break
        self.ended += 1


def forward(node, head):
    """Returns a node's reply to a request without a body."""
    with socket.create_connection((node.host, node.s3_port)) as connection:
        connection.sendall(b"".join(head) + b"connection: close\r\n\r\n")
        return list(iter(lambda: connection.recv(1 << 16), b""))


def broker_until(stage, error_of=lambda request: 0, partitions=1):
    """Returns the script of a broker with the topic `events`, which turns hostile at the requests of one kind.
    `error_of` gives the error code for a request to produce."""

    def script(server, kind, version, request):
        if kind == stage:
            return None
        if kind == VERSIONS:
            ranges = [(PRODUCE, 3, 3), (METADATA, 0, 0), (HANDSHAKE, 0, 1), (VERSIONS, 0, 0), (AUTHENTICATE, 0, 0)]
            listed = b"".join(struct.pack(">hhh", *one) for one in ranges)
            return struct.pack(">hi", 35 if version else 0, len(ranges)) + listed
        if kind == HANDSHAKE:
            return struct.pack(">hi", 0, 1) + string("SCRAM-SHA-256")
        if kind == METADATA:
            brokers = struct.pack(">ii", 1, 1) + string(HOST) + struct.pack(">i", server.port)
            listed = b"".join(struct.pack(">hiiiiii", 0, number, 1, 1, 1, 1, 1) for number in range(partitions))
            return brokers + struct.pack(">ih", 1, 0) + string("events") + struct.pack(">i", partitions) + listed
        return struct.pack(">i", 1) + string("events") + struct.pack(">iihqqi", 1, 0, error_of(request), 0, -1, 0)

    return script
