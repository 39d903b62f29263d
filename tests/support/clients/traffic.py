"""Clients for the scenarios that change a cluster's nodes and drives: a load in the background, and a data set at
rest."""

import contextlib
import datetime
import random
import threading

import pytest
from botocore.exceptions import ClientError

from support.clients.admin import call
from support.clients.failover import ClusterWorker
from support.clients.load import verify_all
from support.clients.values import value
from support.nodes.lab import KIB, MIB, until

# Blobs up to this size are stored as copies.
SMALL_BYTES = 128 * KIB
# The load ends only after this many more writes have been acknowledged.
WRITES_AFTERWARDS = 10


class Load:
    """Clients that write, read, list and delete at all nodes of a `Lab`, with an SDK's retries, and verify every
    response."""

    def __init__(self, lab, clients=2, has_disk_faults=False):
        self.has_disk_faults = has_disk_faults
        self.lab, self.seeds, self.workers = lab, random.Random(), [None] * clients

    @contextlib.contextmanager
    def running(self, others=()):
        """Runs the clients. Afterwards, all that they have ever written must be intact. The bucket may also hold the
        keys `others`."""
        stop = threading.Event()
        self.workers = [
            ClusterWorker(
                number,
                self.lab,
                self.seeds,
                stop,
                before=old,
                has_disk_faults=self.has_disk_faults,
                keys=8,
                pause_seconds=0.05,
            )
            for number, old in enumerate(self.workers)
        ]
        before = self.writes()
        for worker in self.workers:
            worker.start()
        try:
            until(lambda: self.writes() > before, what="the first write")
            yield
            enough = self.writes() + WRITES_AFTERWARDS
            until(
                lambda: self.writes() >= enough or not all(worker.is_alive() for worker in self.workers),
                90,
                "further writes",
            )
        finally:
            stop.set()
            for worker in self.workers:
                worker.join(90)
        errors = [worker.error or worker.fault for worker in self.workers]
        assert errors == [None] * len(self.workers), f"the load has failed: {errors}"
        failures = verify_all(self.lab.running()[0].user, self.lab.bucket, self.workers, others)
        assert not failures, failures

    def writes(self):
        return sum(worker.writes for worker in self.workers)


class DataSet:
    """Objects of every kind in a bucket with versioning and Object Lock, and all that S3 reports about them."""

    BUCKET = "kept"

    def __init__(self, node):
        node.s3(6).create_bucket(Bucket=self.BUCKET, ObjectLockEnabledForBucket=True)
        # The contents by key and version id, and of the parts of open uploads by key and upload id.
        self.bodies, self.uploads = {}, {}
        self.locked, self.seed, self.facts = [], 0, None

    def add(self, node, prefix):
        """Writes one more set under `prefix`."""
        s3, until_tomorrow = node.s3(6), datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
        for size in (0, 1, 4 * KIB, SMALL_BYTES, SMALL_BYTES + 1, MIB, 3 * MIB + 1):
            self._put(s3, f"{prefix}/size-{size}", size)
        for size in (100, 300_000, 5000):
            self._put(s3, f"{prefix}/versions", size)
        self._put(s3, f"{prefix}/deleted", 300_000)
        s3.delete_object(Bucket=self.BUCKET, Key=f"{prefix}/deleted")
        self.locked.append(
            self._put(
                s3, f"{prefix}/retained", 300_000, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until_tomorrow
            )
        )
        self.locked.append(self._put(s3, f"{prefix}/held", 2000, ObjectLockLegalHoldStatus="ON"))
        source = self._put(s3, f"{prefix}/source", 700_000, Metadata={"kind": "source"})
        copy = s3.copy_object(Bucket=self.BUCKET, Key=f"{prefix}/copy", CopySource=f"{self.BUCKET}/{source[0]}")
        self.bodies[f"{prefix}/copy", copy["VersionId"]] = self.bodies[source]
        self._complete(s3, self._upload(s3, f"{prefix}/parts", (5 * MIB, 6 * MIB + 7, 1000)))
        self._upload(s3, f"{prefix}/open", (5 * MIB + 1, 70_000))
        self.facts = self._read_facts(s3)

    def check(self, node):
        """Checks that every byte, ETag, id, time and lock is as it was."""
        s3 = node.s3(6)
        assert self._read_facts(s3) == self.facts
        for (key, version), body in self.bodies.items():
            assert s3.get_object(Bucket=self.BUCKET, Key=key, VersionId=version)["Body"].read() == body, key
        for key, version in self.locked:
            with pytest.raises(ClientError, match="AccessDenied"):
                s3.delete_object(Bucket=self.BUCKET, Key=key, VersionId=version, BypassGovernanceRetention=True)

    def finish(self, node):
        """Completes the open uploads, so that their bytes can be checked too."""
        self.check(node)
        s3 = node.s3(6)
        for upload in list(self.uploads):
            self._complete(s3, upload)
        self.facts = self._read_facts(s3)
        self.check(node)

    def _fresh(self, size):
        self.seed += 1
        return value(self.seed, size)

    def _put(self, s3, key, size, **more):
        body = self._fresh(size)
        name = key, s3.put_object(Bucket=self.BUCKET, Key=key, Body=body, **more)["VersionId"]
        self.bodies[name] = body
        return name

    def _upload(self, s3, key, sizes):
        name = key, s3.create_multipart_upload(Bucket=self.BUCKET, Key=key)["UploadId"]
        self.uploads[name] = [self._fresh(size) for size in sizes]
        for number, body in enumerate(self.uploads[name], 1):
            s3.upload_part(Bucket=self.BUCKET, Key=key, UploadId=name[1], PartNumber=number, Body=body)
        return name

    def _complete(self, s3, name):
        at = {"Bucket": self.BUCKET, "Key": name[0], "UploadId": name[1]}
        parts = [{"PartNumber": part["PartNumber"], "ETag": part["ETag"]} for part in s3.list_parts(**at)["Parts"]]
        version = s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})["VersionId"]
        self.bodies[name[0], version] = b"".join(self.uploads.pop(name))

    def _read_facts(self, s3):
        replies = [s3.list_object_versions(Bucket=self.BUCKET), s3.list_multipart_uploads(Bucket=self.BUCKET)]
        replies += [s3.head_object(Bucket=self.BUCKET, Key=key, VersionId=version) for key, version in self.bodies]
        replies += [s3.list_parts(Bucket=self.BUCKET, Key=key, UploadId=upload) for key, upload in self.uploads]
        return [{name: fact for name, fact in reply.items() if name != "ResponseMetadata"} for reply in replies]


def needed_bytes(node, profile):
    """Returns the space that all versions and parts need with a profile such as "4+2", computed from S3's listings.

    Bytes that several versions share count once."""
    data_shards, parity_shards = map(int, profile.split("+"))
    s3 = node.s3(6)

    def space(size):
        if size <= SMALL_BYTES:
            return size * (parity_shards + 1)
        return size * (data_shards + parity_shards) / data_shards

    total = 0
    for bucket in (entry["Name"] for entry in s3.list_buckets()["Buckets"]):
        for version in s3.list_object_versions(Bucket=bucket).get("Versions", []):
            total += space(version["Size"])
            for size, owners in shared_blobs(node, bucket, version):
                total -= space(size) * (owners - 1) / owners

        for upload in s3.list_multipart_uploads(Bucket=bucket).get("Uploads", []):
            parts = s3.list_parts(Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"]).get("Parts", [])
            total += sum(space(part["Size"]) for part in parts)
    return total


def shared_blobs(node, bucket, version):
    """Returns the size and the number of owners of each blob that a listed version shares with other versions."""
    if version["Size"] <= SMALL_BYTES:
        return []

    status, location, *_ = call(
        node, "locate-object", bucket=bucket, key=version["Key"], version_id=version["VersionId"]
    )
    if status == 404:
        # A lifecycle rule has expired the version since the listing.
        return []
    assert status == 200, location

    shared = []
    for blob in location["blobs"]:
        others = [owner for owner in blob["shared_with"] if owner["version"]]
        if others:
            shared.append((blob["bytes"], 1 + len(others)))
    return shared
