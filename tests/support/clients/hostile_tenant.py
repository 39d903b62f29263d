"""A tenant that sends every S3 operation in its most expensive form.

`HostileTenant` first stores what makes requests expensive: versions and uploads with the longest headers, keys that XML
must escape, delete markers, uploads with many parts, and buckets with the largest settings. Its key may use all buckets
`mallory-*`.
"""

import asyncio
import base64
import collections
import concurrent.futures
import contextlib
import dataclasses
import hashlib
import itertools
import multiprocessing
import re
import socket
import time
import urllib.parse

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from support.clients.access import ACCOUNT, new_key, policy, statement
from support.clients.history import moment, view_of
from support.clients.sigv4 import quote_path
from support.clients.wire import RawClient, head_bytes
from support.nodes.lab import MIB
from support.nodes.server import ROOT

PATTERN = "mallory-*"
DATA, LOCKED, SETTINGS, DOOMED = "mallory-data", "mallory-locked", "mallory-settings", "mallory-doomed"
EMPTY_ETAG = hashlib.md5(b"").hexdigest()
# XML writes a quote as six bytes.
QUOTES = '"' * 1000
TAGS = {f"{number}" + "k" * 120: "v" * 250 for number in range(10)}
LONGEST_HEADERS = {
    "cache-control": "c" * 8000,
    "x-amz-tagging": urllib.parse.urlencode(TAGS),
    **{f"x-amz-meta-{number}": "m" * 20 for number in range(80)},
}
# The status of a request whose connection has ended.
LOST = 0


@dataclasses.dataclass(frozen=True)
class Row:
    """A row of the table in s3/operation.rs."""

    operation: str
    target: str
    method: str
    selectors: list[str]
    handler: str


def operation_rows():
    table = (ROOT / "s3" / "operation.rs").read_text().split("$then! {")[1].split("}")[0]
    rows = []
    for line in filter(str.strip, table.splitlines()):
        name, target, method, selectors, handler = re.fullmatch(
            r" *(\w+) (\w+) (\w+) \[(.*?)\].* (\S+);", line
        ).groups()
        rows.append(Row(name, target, method.upper(), re.findall(r'"(.*?)"', selectors), handler))
    return rows


@dataclasses.dataclass(frozen=True)
class Form:
    """One way to send an operation. `status` is that of its first reply, which shows that the request gets as far as
    intended."""

    operation: str
    message: bytes
    status: int


def element(name, *children):
    return f"<{name}>{''.join(children)}</{name}>"


def tagging(tags):
    pairs = [element("Tag", element("Key", key), element("Value", value)) for key, value in tags.items()]
    return element("Tagging", element("TagSet", *pairs))


def completion(parts):
    listed = [f"<Part><PartNumber>{n}</PartNumber><ETag>{EMPTY_ETAG}</ETag></Part>" for n in range(1, parts + 1)]
    return element("CompleteMultipartUpload", *listed)


def deletion(keys):
    return element("Delete", *(element("Object", element("Key", key)) for key in keys))


def largest_settings(bucket):
    """Returns the documents of the settings that can be long, by subresource."""
    never = {"StringEquals": {"aws:UserAgent": "z"}}
    denial = statement("*", f"{bucket}/*", effect="Deny", Principal="*", Condition=never)

    expiry = "<Status>Enabled</Status><Expiration><Days>9999</Days></Expiration>"
    rules = [
        element("Rule", element("ID", f"{n:0100}"), f"<Filter><Prefix>{n}</Prefix></Filter>", expiry)
        for n in range(1000)
    ]

    allowed = [element("AllowedHeader", f"h{n}") for n in range(1700)]
    cors = element("CORSRule", "<AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod>", *allowed)

    condition = element("Condition", element("KeyPrefixEquals", "p" * 1000))
    routing = element("RoutingRule", condition, element("Redirect", element("ReplaceKeyWith", "k" * 1000)))
    index = "<IndexDocument><Suffix>i</Suffix></IndexDocument>"

    return {
        "policy": policy(*[denial] * 100),
        "lifecycle": element("LifecycleConfiguration", *rules),
        "cors": element("CORSConfiguration", cors),
        "website": element("WebsiteConfiguration", index, element("RoutingRules", routing * 50)),
        "tagging": tagging({f"{n:0128}": "v" * 256 for n in range(50)}),
    }


class HostileTenant:
    """`scale` is 1 for the limits of S3, or a fraction of them for a shorter test."""

    def __init__(self, node, scale):
        self.node = node
        self.key = new_key(node, statement("* ReplicateObject ReplicateDelete", PATTERN, f"{PATTERN}/*"))
        self.raw = RawClient(self.key)
        self.rows = {row.operation: row for row in operation_rows()}

        self.entries = int(1000 * scale)
        self.parts = int(10_000 * scale)
        self.large_buckets = int(40 * scale)

    def message(self, operation, path="", query=(), headers=None, body=b""):
        """Returns a signed request with the method and the subresource of an operation."""
        row, query, headers = self.rows[operation], dict(query), dict(headers or {})
        for selector in row.selectors:
            name, _, value = selector.partition("=")
            (headers if name.startswith("x-amz-") else query).setdefault(name, value)

        if row.target == "Control":
            path = f"v20180820/tags/arn:aws:s3:::{path}"
            headers["x-amz-account-id"] = ACCOUNT.split(":")[-1]

        body = body.encode() if isinstance(body, str) else body
        if body:
            headers["content-md5"] = base64.b64encode(hashlib.md5(body).digest()).decode()
        return self.raw.prepare(row.method, "/" + quote_path(path), list(query.items()), headers, body)

    def form(self, operation, status, *request, **parts):
        return Form(operation, self.message(operation, *request, **parts), status)

    def send(self, messages):
        """Sends requests on several connections. Each must succeed. Returns the replies."""

        def send_some(some):
            with self.raw.connect(timeout=120) as wire:
                return [self.raw.exchange(message, wire=wire) for message in some]

        with concurrent.futures.ThreadPoolExecutor(16) as pool:
            shares = pool.map(send_some, [messages[start::16] for start in range(min(16, len(messages)))])
            replies = list(itertools.chain(*shares))
        assert all(reply.status < 300 for reply in replies), [reply for reply in replies if reply.status >= 300][:3]
        return replies

    def upload(self, path, parts):
        """Starts an upload with empty parts, and returns the query that names it."""
        [reply] = self.send([self.message("CreateMultipartUpload", path, headers=LONGEST_HEADERS)])
        query = {"uploadId": re.search(rb"<UploadId>(.*?)<", reply.body)[1].decode()}
        self.send([self.message("UploadPart", path, {**query, "partNumber": str(n + 1)}) for n in range(parts)])
        return query

    def store(self):
        """Stores what the forms need."""
        large = [DATA, SETTINGS, *(f"mallory-{number}" for number in range(self.large_buckets))]
        self.send([self.message("CreateBucket", bucket) for bucket in [*large, DOOMED]])
        self.send([self.message("CreateBucket", LOCKED, headers={"x-amz-bucket-object-lock-enabled": "true"})])
        self.key.boto3().put_bucket_versioning(Bucket=DATA, VersioningConfiguration={"Status": "Enabled"})
        self.node.does("history", DATA, "--window", "1d")

        numbers = range(self.entries)
        self.send([self.message("PutObject", f"{DATA}/deep", headers=LONGEST_HEADERS)] * (self.entries + 10))
        self.send([self.message("PutObject", f"{DATA}/long/{n}{QUOTES}", headers=LONGEST_HEADERS) for n in numbers])
        self.send(
            [self.message("CreateMultipartUpload", f"{DATA}/{n}{QUOTES}", headers=LONGEST_HEADERS) for n in numbers]
        )
        self.send([self.message("PutObject", f"{LOCKED}/locked", headers=LONGEST_HEADERS)])
        self.send([self.message("PutObject", f"{DATA}/large", body=bytes(8 * MIB))])
        for batch in range(10):
            self.send([self.message("DeleteObjects", DATA, body=deletion(f"gone/{batch}/{n}" for n in numbers))])

        self.open_upload = self.upload(f"{DATA}/deep", self.entries)
        self.upload_to_abort = self.upload(f"{DATA}/aborted", self.parts)
        self.upload_to_complete = self.upload(f"{DATA}/completed", self.parts)
        self.upload(f"{DOOMED}/upload", self.parts)

        for name, document in largest_settings("BUCKET").items():
            put = next(
                row
                for row in self.rows.values()
                if (row.method, row.target, row.selectors) == ("PUT", "Bucket", [name])
            )
            self.send(
                [self.message(put.operation, bucket, body=document.replace("BUCKET", bucket)) for bucket in large]
            )
        self.view = view_of(moment(), DATA)

    def forms(self):
        """Returns the requests that can be repeated. They have their statuses if they are first sent in this order."""
        return [*self.setting_forms(), *self.listing_forms(), *self.object_forms(), *self.other_forms()]

    def setting_forms(self):
        large = largest_settings(SETTINGS)
        padding = " " * 60_000
        destination = "<Destination><Bucket>arn:aws:s3:::none</Bucket></Destination>"
        replication_rule = element("Rule", "<Status>Enabled</Status><Prefix/>", destination)
        queue = element("QueueConfiguration", "<Queue>arn:aws:sqs:::none</Queue><Event>s3:ObjectCreated:*</Event>")
        algorithm = element("ApplyServerSideEncryptionByDefault", "<SSEAlgorithm>AES256</SSEAlgorithm>")

        # Each change rewrites all settings of its bucket. Targets and encryption need an operator, so those are
        # refused.
        changes = [
            ("PutBucketPolicy", 204, large["policy"]),
            ("PutBucketLifecycleConfiguration", 200, large["lifecycle"]),
            ("PutBucketCors", 200, large["cors"]),
            ("PutBucketWebsite", 200, large["website"]),
            ("PutBucketTagging", 204, large["tagging"]),
            (
                "TagResource",
                204,
                large["tagging"].replace("Tagging>", "TagResourceRequest>").replace("TagSet>", "Tags>"),
            ),
            ("PutBucketAbac", 200, element("AbacStatus", "<Status>Disabled</Status>", padding)),
            (
                "PutBucketAccelerateConfiguration",
                200,
                element("AccelerateConfiguration", "<Status>Suspended</Status>", padding),
            ),
            ("PutBucketLogging", 200, element("BucketLoggingStatus", padding)),
            (
                "PutBucketRequestPayment",
                200,
                element("RequestPaymentConfiguration", "<Payer>BucketOwner</Payer>", padding),
            ),
            ("PutBucketVersioning", 200, element("VersioningConfiguration", "<Status>Enabled</Status>", padding)),
            (
                "PutObjectLockConfiguration",
                200,
                element("ObjectLockConfiguration", "<ObjectLockEnabled>Enabled</ObjectLockEnabled>", padding),
            ),
            (
                "PutPublicAccessBlock",
                200,
                element("PublicAccessBlockConfiguration", "<BlockPublicAcls>true</BlockPublicAcls>", padding),
            ),
            (
                "PutBucketOwnershipControls",
                200,
                element("OwnershipControls", "<Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule>", padding),
            ),
            (
                "PutBucketDefaultStorageClass",
                200,
                element("DefaultStorageClassConfiguration", element("DefaultStorageClass", "STANDARD"), padding),
            ),
            ("PutBucketNotificationConfiguration", 400, element("NotificationConfiguration", queue * 100)),
            ("PutBucketReplication", 403, element("ReplicationConfiguration", "<Role/>", replication_rule * 100)),
            (
                "PutBucketEncryption",
                501,
                element("ServerSideEncryptionConfiguration", element("Rule", algorithm), padding),
            ),
        ]  # fmt: skip
        forms = [self.form(operation, status, SETTINGS, body=body) for operation, status, body in changes]
        forms.append(self.form("PutBucketAcl", 200, SETTINGS, headers={"x-amz-acl": "private"}))
        forms.append(self.form("UntagResource", 204, SETTINGS, {"tagKeys": f"{0:0128}"}))
        forms.append(self.form("ListTagsForResource", 200, SETTINGS))

        # The other operations on a setting have no input, so the size of their bucket's record is all that can vary.
        for row in self.rows.values():
            is_setting = row.target == "Bucket" and row.handler.startswith(("bucket::", "acl::")) and row.selectors
            if is_setting and row.method == "GET" and row.operation != "ListenBucketNotification":
                is_absent = row.handler.endswith(("by_id", "encryption::get", "replication::get"))
                forms.append(self.form(row.operation, 404 if is_absent else 200, SETTINGS))
        for row in self.rows.values():
            if row.method == "DELETE" and row.handler.startswith("bucket::") and row.selectors:
                status = 404 if row.handler.endswith("by_id") else 403 if row.selectors == ["replication"] else 204
                forms.append(self.form(row.operation, status, SETTINGS))
        return forms

    def listing_forms(self):
        return [
            self.form("ListBuckets", 200),
            self.form("ListObjects", 200, DATA, {"prefix": "long/"}),
            self.form("ListObjects", 200, DATA, {"prefix": "gone/", "delimiter": "/"}),
            self.form("ListObjectsV2", 200, DATA, {"metadata": "true", "fetch-owner": "true"}),
            self.form("ListObjectsV2", 200, self.view),
            self.form("ListObjectVersions", 200, DATA),
            self.form("ListObjectVersions", 200, DATA, {"prefix": "long/", "metadata": "true"}),
            self.form("ListMultipartUploads", 200, DATA),
            self.form("ListParts", 200, f"{DATA}/deep", self.open_upload),
        ]

    def object_forms(self):
        deep, locked = f"{DATA}/deep", f"{LOCKED}/locked"
        source = {"x-amz-copy-source": f"/{DATA}/large"}
        part = {**self.open_upload, "partNumber": "10000"}
        ended = {"uploadId": "1" * 32}
        retention = "<Mode>GOVERNANCE</Mode><RetainUntilDate>2099-01-01T00:00:00Z</RetainUntilDate>"

        def replica(number):
            return {"x-amz-hamster-replica": f"modified=1&id={number:032x}"}

        return [
            self.form("PutObject", 200, deep, headers=LONGEST_HEADERS),
            self.form("PutObject", 200, deep, headers={**LONGEST_HEADERS, **replica(2)}),
            self.form("DeleteObject", 204, deep, headers=replica(1)),
            # The precondition refuses this replica only after its place has been found.
            self.form("PutObject", 412, deep, headers={**replica(3), "if-match": '"other"'}),
            self.form("DeleteObject", 204, f"{DATA}/marked{QUOTES}"),
            self.form(
                "DeleteObjects", 200, DATA, body=deletion(f"marked/{n}{QUOTES[:640]}" for n in range(self.entries))
            ),
            self.form("DeleteObjects", 200, DOOMED, body=deletion("k" * 500)),
            self.form("GetObject", 200, f"{DATA}/large"),
            self.form("GetObject", 200, f"{self.view}/deep"),
            self.form("HeadObject", 200, deep),
            self.form("GetObjectAttributes", 200, deep, headers={"x-amz-object-attributes": "ETag,ObjectParts"}),
            self.form("CopyObject", 200, f"{DATA}/copy", headers=source),
            self.form("PutObjectTagging", 200, deep, body=tagging(TAGS)),
            self.form("GetObjectTagging", 200, deep),
            self.form("DeleteObjectTagging", 204, deep),
            self.form("PutObjectAcl", 200, deep, headers={"x-amz-acl": "bucket-owner-full-control"}),
            self.form("GetObjectAcl", 200, deep),
            self.form("PutObjectRetention", 200, locked, body=element("Retention", retention)),
            self.form("GetObjectRetention", 200, locked),
            self.form("PutObjectLegalHold", 200, locked, body="<LegalHold><Status>ON</Status></LegalHold>"),
            self.form("GetObjectLegalHold", 200, locked),
            self.form("RestoreObject", 403, deep, body=element("RestoreRequest", "<Days>1</Days>", " " * 60_000)),
            self.form("CreateMultipartUpload", 200, f"{DATA}/{QUOTES}", headers=LONGEST_HEADERS),
            self.form("UploadPart", 200, deep, part, body=bytes(MIB)),
            self.form("UploadPartCopy", 200, deep, part, source),
            self.form("CompleteMultipartUpload", 400, deep, self.open_upload, body=completion(10_000)),
            self.form("CompleteMultipartUpload", 404, deep, ended, body=completion(1)),
            self.form("AbortMultipartUpload", 404, deep, ended),
        ]

    def other_forms(self):
        announced = ",".join(f"h{n}" for n in range(1600, 1700))
        preflight = {
            "origin": "o" * 1000,
            "access-control-request-method": "GET",
            "access-control-request-headers": announced,
        }
        forms = [
            self.form("CreateBucket", 200, "mallory-again"),
            self.form("HeadBucket", 200, DATA),
            self.form("DeleteBucket", 409, DATA),
            self.form("DeleteBucket", 204, "mallory-again"),
            self.form("PreflightRequest", 200, f"{DATA}/deep", headers=preflight),
            Form("PostObject", self.posted_form(), 204),
            Form("SecurityTokenService", self.assume_role(), 200),
        ]

        paths = {"Service": "", "Bucket": DATA, "Object": f"{DATA}/deep"}
        for row in self.rows.values():
            if row.handler.startswith("not_implemented"):
                # The key has no rights on the service, and only those whose names begin with `s3:`.
                is_denied = row.target == "Service" or row.operation in ("CreateSession", "RenameObject")
                forms.append(self.form(row.operation, 403 if is_denied else 501, paths[row.target]))
        return forms

    def final_forms(self):
        """Returns the requests that are expensive only once: each deletes all parts of an upload."""
        return [
            self.form("AbortMultipartUpload", 204, f"{DATA}/aborted", self.upload_to_abort),
            self.form("CompleteMultipartUpload", 200, f"{DATA}/completed", self.upload_to_complete, body=completion(1)),
            self.form("DeleteBucket", 204, DOOMED),
        ]

    def unread_forms(self):
        """Returns the requests whose long replies the tenant does not read."""
        return [
            self.form("ListenBucketNotification", 200, DATA, {"events": "s3:ObjectCreated:*"}),
            self.form("ListObjects", 200, DATA, {"prefix": "long/"}),
            self.form("GetBucketLifecycleConfiguration", 200, DATA),
            self.form("GetObject", 200, f"{DATA}/large"),
        ]

    def posted_form(self):
        fields = {f"x-amz-meta-{n}": "m" * 20 for n in range(60)}
        conditions = [{name: value} for name, value in fields.items()]
        signed = self.key.boto3(signature_version="s3v4").generate_presigned_post(DATA, "posted", fields, conditions)

        pieces = [f'name="{name}"\r\n\r\n{value}' for name, value in signed["fields"].items()]
        pieces.append('name="file"; filename="f"\r\n\r\n' + "\r\n--boundar" * 5000)
        body = (
            "".join(f"--boundary\r\nContent-Disposition: form-data; {piece}\r\n" for piece in pieces)
            + "--boundary--\r\n"
        )

        headers = {
            "host": self.raw.host,
            "content-type": "multipart/form-data; boundary=boundary",
            "content-length": len(body),
        }
        return head_bytes("POST", f"/{DATA}", headers) + body.encode()

    def assume_role(self):
        session_policy = policy(*[statement("GetObject", f"{DATA}/*")] * 18)
        body = urllib.parse.urlencode({"Action": "AssumeRole", "Policy": session_policy}) + "&" * 25_000

        request = AWSRequest("POST", self.key.endpoint + "/", {"host": self.raw.host}, body)
        SigV4Auth(Credentials(self.key.access_key, self.key.secret_key), "sts", self.key.region).add_auth(request)
        return head_bytes("POST", "/", {**request.headers, "content-length": len(body)}) + body.encode()


class Connection:
    """A connection of a flood. It discards the bodies of replies, and connects again if it has ended."""

    def __init__(self, address):
        self.address = address
        self.writer = None

    async def status_of(self, message):
        try:
            if not self.writer:
                self.reader, self.writer = await asyncio.open_connection(*self.address, limit=MIB)
            self.writer.write(message)
            head = (await self.reader.readuntil(b"\r\n\r\n")).lower()

            length = re.search(rb"content-length: (\d+)", head)
            left = int(length[1]) if length and not message.startswith(b"HEAD") else 0
            while left:
                left -= len(await self.reader.readexactly(min(left, MIB)))
        except OSError, asyncio.IncompleteReadError:
            self.close()
            return LOST

        if b"connection: close" in head or b"transfer-encoding" in head:
            self.close()
        return int(head[9:12])

    def close(self):
        if self.writer:
            self.writer.transport.abort()
        self.writer = None


@dataclasses.dataclass
class Flood:
    """Half of the connections send `repeated` in turn. The others all send one of `focused`, and change it over the
    time."""

    address: tuple[str, int]
    connections: int
    seconds: float
    repeated: list[Form]
    focused: list[Form]
    # Each of these is sent until it is not refused with 503.
    final: list[Form] = ()
    # These are sent on `connections` further connections, which read nothing.
    unread: list[Form] = ()

    @contextlib.contextmanager
    def running(self):
        """Floods from another process, which leaves the timing of this one alone. Yields the future of the number of
        replies, by operation and status."""
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            yield pool.submit(_run, self)

    async def run(self):
        self.began = time.monotonic()
        self.statuses = collections.Counter()

        with contextlib.ExitStack() as stack:
            for form in itertools.islice(itertools.cycle(self.unread), self.connections):
                unread = stack.enter_context(socket.socket())
                unread.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                unread.connect(self.address)
                unread.sendall(form.message)

            repeating = [asyncio.create_task(self.repeat(number)) for number in range(self.connections)]
            finishing = [asyncio.create_task(self.finish(form)) for form in self.final]
            ended, _ = await asyncio.wait(repeating, timeout=self.seconds)
            for task in repeating:
                task.cancel()

        await asyncio.gather(*ended, *finishing)
        return self.statuses

    async def repeat(self, number):
        with contextlib.closing(Connection(self.address)) as connection:
            for turn in itertools.count(number * len(self.repeated) // self.connections):
                if number % 2:
                    form = self.repeated[turn % len(self.repeated)]
                else:
                    progress = (time.monotonic() - self.began) / self.seconds
                    form = self.focused[int(progress * len(self.focused)) % len(self.focused)]
                self.statuses[form.operation, await connection.status_of(form.message)] += 1

    async def finish(self, form):
        await asyncio.sleep(self.seconds / 4)
        with contextlib.closing(Connection(self.address)) as connection:
            while (status := await connection.status_of(form.message)) in (503, LOST):
                pass
        assert status == form.status, f"{form.operation} got {status}"


def _run(flood):
    return asyncio.run(flood.run())
