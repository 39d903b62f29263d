"""Clients that store objects and versions, and know every byte that the cluster has acknowledged.

No write is ever repeated, and each has contents of its own. So whatever a bucket holds can be traced to one request,
and that request's response says whether it must be there, may be there, or must not be there."""

import base64
import dataclasses
import datetime
import enum
import hashlib
import itertools
import random
import re
import time
import xml.etree.ElementTree

from support.clients.values import describe, value

from .client import Connections, Outcome, Violation
from .cluster import EXPIRING, PLAIN, REGISTERS, VAULT

PART_BYTES = 5 << 20
SIZES = {(24, 4096): 35, (4096, 131_072): 30, (131_072, 1 << 20): 30, (1 << 20, 4 << 20): 5}
# A client deletes when it has more objects than this, so the live data stays level.
OBJECTS = 60
VERSIONED_KEYS = 6
RETENTION_SECONDS = 90
# A deletion is tried only if the retention outlasts the longest request.
RETENTION_MARGIN_SECONDS = 50
NAMESPACE = "{http://s3.amazonaws.com/doc/2006-03-01/}"
CUSTOMER_KEY = bytes(range(32))


def md5_base64(data):
    return base64.b64encode(hashlib.md5(data).digest()).decode()


SSE_C = {
    "x-amz-server-side-encryption-customer-algorithm": "AES256",
    "x-amz-server-side-encryption-customer-key": base64.b64encode(CUSTOMER_KEY).decode(),
    "x-amz-server-side-encryption-customer-key-md5": md5_base64(CUSTOMER_KEY),
}


class State(enum.Enum):
    PRESENT = "must exist"
    DOUBTFUL = "may exist"
    GONE = "must not exist"


@dataclasses.dataclass(eq=False)
class Entry:
    """An object or a version. `pieces` has the seed and the size of each part, and is None for a delete marker."""

    key: str
    pieces: list | None
    state: State = State.DOUBTFUL
    version: str | None = None
    has_customer_key: bool = False
    retained_until: float = 0
    may_be_held: bool = False
    is_held: bool = False
    # A request without a response can take effect at any time, so its entry stays doubtful until it is seen.
    may_appear: bool = False
    # A deletion without a response may arrive after the lock has ended.
    may_go_with_its_lock: bool = False

    def is_locked(self):
        """Returns whether the lock outlasts any request that is sent now."""
        return self.is_held or self.retained_until > time.time() + RETENTION_MARGIN_SECONDS

    def body(self):
        return b"".join(value(seed, size) for seed, size in self.pieces)

    def query(self):
        return [("versionId", self.version)] if self.version else []

    def headers(self):
        return dict(SSE_C) if self.has_customer_key else {}


def rows(reply, name):
    """Returns the elements of a listing with this name, as dictionaries."""
    if reply.status != 200:
        raise Violation(f"a listing has failed with {reply}")
    document = xml.etree.ElementTree.fromstring(reply.body)
    assert document.findtext(NAMESPACE + "IsTruncated") == "false", "a client has more objects than one page holds"
    return [
        {field.tag.removeprefix(NAMESPACE): field.text for field in row} for row in document.iterfind(NAMESPACE + name)
    ]


class Ledger:
    """One client, which owns the keys under `prefix`. Subclasses say what it does.

    One that `is_balanced` avoids the nodes with a fault, as behind a load balancer. The others soon all wait for a node
    that hangs."""

    bucket = None
    steps = {}

    def __init__(self, cluster, number, is_balanced):
        self.cluster = cluster
        self.is_balanced = is_balanced
        self.prefix = f"client-{number}/"
        self.connections = Connections(cluster.keys[self.bucket])
        self.seeds = itertools.count(number * 10**9)
        self.entries = []
        self.acknowledged_bytes = 0
        self.verified_bytes = 0

    def step(self):
        name = random.choices(list(self.steps), list(self.steps.values()))[0]
        if name == "delete" and len(self.present()) < OBJECTS // 2:
            name = "put"
        elif name in ("put", "copy", "upload_parts") and len(self.present()) > OBJECTS:
            name = "delete"
        getattr(self, name)()

    def note_ended_locks(self):
        for entry in self.entries:
            if entry.state is State.PRESENT and entry.may_go_with_its_lock and not entry.is_locked():
                entry.state = State.DOUBTFUL

    def present(self):
        self.note_ended_locks()
        return [entry for entry in self.entries if entry.state is State.PRESENT]

    def readable(self):
        return [entry for entry in self.present() if entry.pieces]

    def path(self, key):
        return f"/{self.bucket}/{key}"

    def choose_node(self):
        sound = [node for node in self.cluster.nodes if not node.has_fault()]
        return random.choice(sound if self.is_balanced and sound else self.cluster.nodes)

    def send(self, method, key, query=(), body=b"", headers=None):
        return self.connections.send(self.choose_node(), method, self.path(key), query, body, headers)

    def new_piece(self, size=None):
        size = size or random.randrange(*random.choices(list(SIZES), list(SIZES.values()))[0])
        return next(self.seeds), size

    def create(self, entry, method, query=(), body=b"", headers=None):
        """Sends the request that creates an entry, and records what its response promises."""
        self.entries.append(entry)
        outcome, reply = self.send(method, entry.key, query, body, headers)
        if outcome is Outcome.DONE:
            if reply.status >= 300:
                raise Violation(f"{method} of {entry.key} got {reply}")
            entry.state = State.PRESENT
            entry.version = reply.headers.get("x-amz-version-id")
            self.acknowledged_bytes += sum(size for _, size in entry.pieces or ())
        elif outcome is Outcome.REFUSED:
            entry.state = State.GONE
        elif outcome is Outcome.UNANSWERED:
            entry.may_appear = True

    def remove(self, entry):
        """Reads the entry first, because the deletion of something that is lost would succeed and hide the loss."""
        outcome, reply = self.send("GET", entry.key, entry.query(), headers=entry.headers())
        if outcome is not Outcome.DONE:
            return
        if entry.pieces:
            self.compare(entry, reply, entry.body())
        elif reply.code != "MethodNotAllowed":
            raise Violation(f"the delete marker {entry} was acknowledged, but a read got {reply}")
        outcome, reply = self.send("DELETE", entry.key, entry.query())
        if outcome is Outcome.DONE:
            if reply.status != 204:
                raise Violation(f"the deletion of {entry} got {reply}")
            entry.state = State.GONE
        elif outcome is not Outcome.REFUSED:
            entry.state = State.DOUBTFUL

    def upload_parts(self):
        """Leaves the upload open if a request fails. The next audit aborts it."""
        entry = Entry(self.new_key(), [self.new_piece(PART_BYTES + random.randrange(5000)), self.new_piece()])
        outcome, reply = self.send("POST", entry.key, [("uploads", "")])
        if outcome is not Outcome.DONE:
            return
        upload = ("uploadId", re.search(rb"<UploadId>([^<]+)<", reply.body)[1].decode())
        parts = ""
        for number, piece in enumerate(entry.pieces, 1):
            outcome, reply = self.send("PUT", entry.key, [("partNumber", str(number)), upload], value(*piece))
            if outcome is not Outcome.DONE:
                return
            if reply.status != 200:
                raise Violation(f"a part of {entry.key} got {reply}")
            parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{reply.headers['etag']}</ETag></Part>"
        self.create(entry, "POST", [upload], f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode())

    def read(self):
        """Reads an object or a range of it. The read may fail, but it may not be wrong."""
        if not self.readable():
            return
        entry = random.choice(self.readable())
        wanted = entry.body()
        headers = entry.headers()
        if random.random() < 0.5:
            start = random.randrange(len(wanted))
            end = random.randrange(start, len(wanted))
            headers["range"] = f"bytes={start}-{end}"
            wanted = wanted[start : end + 1]
        outcome, reply = self.send("GET", entry.key, entry.query(), headers=headers)
        if outcome is Outcome.DONE:
            self.compare(entry, reply, wanted)

    def trespass(self):
        outcome, reply = self.connections.send(self.choose_node(), "PUT", f"/{REGISTERS}/trespass")
        if outcome is Outcome.DONE and reply.code != "AccessDenied":
            raise Violation(f"a write to a bucket that the key may not use got {reply}")

    def compare(self, entry, reply, wanted):
        if reply.status not in (200, 206):
            raise Violation(f"{entry} was acknowledged, but a read got {reply}")
        if reply.body != wanted:
            raise Violation(f"a read of {entry} returned other bytes: {describe(reply.body)}")
        if entry.is_held and reply.headers.get("x-amz-object-lock-legal-hold") != "ON":
            raise Violation(f"{entry} has lost its legal hold")
        if entry.retained_until > time.time() + RETENTION_MARGIN_SECONDS:
            date = reply.headers.get("x-amz-object-lock-retain-until-date")
            if not date or datetime.datetime.fromisoformat(date).timestamp() != entry.retained_until:
                raise Violation(f"{entry} is retained until {date}")
        self.verified_bytes += len(wanted)

    def verify(self, nodes, connections=None):
        """Reads every byte that must exist."""
        connections = connections or self.connections
        for entry in self.readable():
            reply = connections.insist(nodes, "GET", self.path(entry.key), entry.query(), headers=entry.headers())
            self.compare(entry, reply, entry.body())

    def audit(self, nodes):
        """Compares the listing with the ledger, deletes what is doubtful, and aborts open uploads."""
        listed = self.listed_entries(nodes)
        self.note_ended_locks()
        for entry in self.entries:
            if entry.state is State.PRESENT and entry not in listed:
                raise Violation(f"{entry} was acknowledged, but is not listed")
            if entry.state is State.GONE and entry in listed:
                raise Violation(f"{entry} was deleted or refused, but is listed")
        for entry in self.entries:
            if entry.state is State.DOUBTFUL and entry in listed:
                self.settle_doubt(nodes, entry)
        # What is listed later, and is not in the ledger, is a violation too.
        self.entries = [
            entry for entry in self.entries if entry.state is not State.GONE and (entry in listed or entry.may_appear)
        ]
        self.abort_uploads(nodes)

    def settle_doubt(self, nodes, entry):
        """Deletes an entry that exists. It cannot count as present, because an unanswered deletion may yet take
        effect."""
        entry.may_appear = False
        if entry.retained_until + RETENTION_MARGIN_SECONDS > time.time():
            return
        if entry.pieces:
            reply = self.connections.insist(nodes, "GET", self.path(entry.key), entry.query(), headers=entry.headers())
            if reply.status != 404:
                self.compare(entry, reply, entry.body())
        if entry.may_be_held:
            self.connections.insist(nodes, "PUT", *self.legal_hold_request(entry, "OFF"))
        reply = self.connections.insist(nodes, "DELETE", self.path(entry.key), entry.query())
        if reply.status != 204:
            raise Violation(f"the deletion of {entry} got {reply}")
        entry.state = State.GONE

    def legal_hold_request(self, entry, status):
        body = f"<LegalHold><Status>{status}</Status></LegalHold>".encode()
        return self.path(entry.key), [("legal-hold", ""), *entry.query()], body, {"content-md5": md5_base64(body)}

    def abort_uploads(self, nodes):
        reply = self.connections.insist(nodes, "GET", f"/{self.bucket}", [("uploads", ""), ("prefix", self.prefix)])
        for upload in rows(reply, "Upload"):
            self.connections.insist(nodes, "DELETE", self.path(upload["Key"]), [("uploadId", upload["UploadId"])])


class PlainLedger(Ledger):
    """Writes each object under a new key, some of them with a key of the client (SSE-C)."""

    bucket = PLAIN
    steps = {"put": 30, "copy": 5, "upload_parts": 1, "read": 25, "delete": 30, "put_expiring": 2, "trespass": 1}

    def new_key(self):
        return f"{self.prefix}{next(self.seeds)}"

    def put(self):
        entry = Entry(self.new_key(), [self.new_piece()], has_customer_key=random.random() < 0.2)
        self.create(entry, "PUT", body=entry.body(), headers=entry.headers())

    def put_expiring(self):
        self.send("PUT", EXPIRING + self.new_key(), body=value(*self.new_piece()))

    def copy(self):
        sources = [entry for entry in self.readable() if not entry.has_customer_key]
        if sources:
            source = random.choice(sources)
            self.create(
                Entry(self.new_key(), source.pieces), "PUT", headers={"x-amz-copy-source": self.path(source.key)}
            )

    def delete(self):
        self.remove(random.choice(self.present()))

    def listed_entries(self, nodes):
        reply = self.connections.insist(nodes, "GET", f"/{self.bucket}", [("list-type", "2"), ("prefix", self.prefix)])
        known = {entry.key: entry for entry in self.entries}
        keys = [row["Key"] for row in rows(reply, "Contents")]
        if strays := [key for key in keys if key not in known]:
            raise Violation(f"{strays} had been deleted or had failed, but are listed again")
        return {known[key] for key in keys}


class VaultLedger(Ledger):
    """Adds versions and delete markers to a few keys, locks some, and tries to delete those too."""

    bucket = VAULT
    steps = {"put": 30, "put_marker": 3, "upload_parts": 1, "read": 25, "delete": 35, "attack_lock": 8, "trespass": 1}

    def new_key(self):
        return f"{self.prefix}{random.randrange(VERSIONED_KEYS)}"

    def put(self):
        entry = Entry(self.new_key(), [self.new_piece()])
        body = entry.body()
        headers = {"content-md5": md5_base64(body)}
        draw = random.random()
        if draw < 0.05:
            entry.retained_until = int(time.time()) + RETENTION_SECONDS
            date = datetime.datetime.fromtimestamp(entry.retained_until, datetime.UTC)
            headers["x-amz-object-lock-mode"] = "COMPLIANCE"
            headers["x-amz-object-lock-retain-until-date"] = date.strftime("%Y-%m-%dT%H:%M:%SZ")
        elif draw < 0.15:
            entry.may_be_held = True
            entry.is_held = True
            headers["x-amz-object-lock-legal-hold"] = "ON"
        self.create(entry, "PUT", body=body, headers=headers)

    def put_marker(self):
        self.create(Entry(self.new_key(), None), "DELETE")

    def delete(self):
        unretained = [
            entry for entry in self.present() if entry.retained_until + RETENTION_MARGIN_SECONDS < time.time()
        ]
        if not unretained:
            return
        entry = random.choice(unretained)
        if not entry.may_be_held:
            self.remove(entry)
            return
        entry.is_held = False
        outcome, reply = self.connections.send(self.choose_node(), "PUT", *self.legal_hold_request(entry, "OFF"))
        if outcome is Outcome.DONE:
            if reply.status != 200:
                raise Violation(f"the release of the hold of {entry} got {reply}")
            entry.may_be_held = False

    def attack_lock(self):
        locked = [entry for entry in self.present() if entry.is_locked()]
        if not locked:
            return
        entry = random.choice(locked)
        outcome, reply = self.send("DELETE", entry.key, entry.query())
        if outcome is Outcome.DONE and reply.code != "AccessDenied":
            raise Violation(f"the deletion of the locked {entry} got {reply}")
        if outcome is Outcome.UNANSWERED:
            entry.may_go_with_its_lock = True

    def listed_entries(self, nodes):
        reply = self.connections.insist(nodes, "GET", f"/{self.bucket}", [("versions", ""), ("prefix", self.prefix)])
        known = {entry.version: entry for entry in self.entries}
        listed = set()
        for row in rows(reply, "Version") + rows(reply, "DeleteMarker"):
            listed.add(known.get(row["VersionId"]) or self._trace(nodes, row))
        return listed

    def _trace(self, nodes, row):
        """Finds the write whose client never learned the id of this version."""
        body = None
        if "Size" in row:
            body = self.connections.insist(nodes, "GET", self.path(row["Key"]), [("versionId", row["VersionId"])]).body
        for entry in self.entries:
            if entry.state is State.DOUBTFUL and entry.version is None and entry.key == row["Key"]:
                if body == (entry.body() if entry.pieces else None):
                    entry.version = row["VersionId"]
                    return entry
        raise Violation(f"{row} is listed, but it was deleted, or the write that made it was refused")
