"""The cluster under torture: nodes with their own network, clock and disks, and a second site that holds a replica."""

import glob
import math
import os
import signal
import subprocess
import time

from support.clients.access import new_key, statement
from support.clients.changes import root, versioned
from support.faults.network import NetworkLab, NetworkMember
from support.nodes.lab import MIB, Member, start_together
from support.nodes.server import temp_dir

from .disks import Disk

# Objects that are written once, with lifecycle rules.
PLAIN = "plain"
# Versions and locks, replicated to the second site.
VAULT = "vault"
# The keys whose history is checked for linearizability.
REGISTERS = "registers"
VERSIONED_REGISTERS = "registers-with-versions"
# The objects of PLAIN that a lifecycle rule removes.
EXPIRING = "expiring/"

ZONES = ("a", "b", "c")
SYSTEM_DISK_MIB = 1536
DRIVE_MIB = 1536
# What each disk needs per stored object: for its shard, for the metadata, its checkpoints, backups and mirrors.
DISK_BYTES_PER_OBJECT = 4096
# A job that passes all objects, such as a repair or a scrub, may take this much longer for each.
JOB_SECONDS_PER_OBJECT = 0.001
# The caches are small, so that their filling hides less of a leak.
DEFAULT_MEMORY = "192MiB"
# The test's own address on the bridge.
SECOND_SITE = "10.77.0.254"
START_SECONDS = 180
CLIENT_ACTIONS = (
    "GetObject GetObjectVersion PutObject DeleteObject DeleteObjectVersion ListBucket ListBucketVersions "
    "ListBucketMultipartUploads AbortMultipartUpload PutObjectRetention PutObjectLegalHold GetObjectRetention "
    "GetObjectLegalHold"
)


def create_certificate(folder, nodes):
    addresses = [SECOND_SITE, *(f"10.77.0.{number}" for number in range(1, nodes + 1))]
    names = ",".join(f"IP:{address}" for address in addresses)
    command = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "30",
        "-subj",
        "/CN=torture",
        "-addext",
        f"subjectAltName={names}",
        "-keyout",
        folder / "key.pem",
        "-out",
        folder / "cert.pem",
    ]
    subprocess.run(command, check=True, capture_output=True)


class Node(NetworkMember):
    """A machine with a system disk for the data directory, and further `disks` as drives."""

    def __init__(self, number, first, cluster):
        self.cluster = cluster
        self.system_disk = Disk(SYSTEM_DISK_MIB + cluster.extra_disk_mib)
        self.disks = [
            Disk(DRIVE_MIB + cluster.extra_disk_mib, cluster.drives_ignore_flushes) for _ in range(cluster.drives)
        ]
        self.clock = cluster.folder / f"clock{number}"
        # Until when its wall clock was ahead by more than a retention lasts, on the monotonic clock.
        self.clock_ahead_until = 0
        self.set_clock("+0")
        fake_clock = {
            "LD_PRELOAD": glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")[0],
            "FAKETIME_TIMESTAMP_FILE": str(self.clock),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }
        super().__init__(
            number,
            first,
            data_dir=self.system_disk.point / "data",
            cores=cluster.cores,
            drives=0,
            zone=ZONES[(number - 1) % len(ZONES)],
            extra_env=fake_clock,
        )
        self.command_seconds += cluster.extra_job_seconds
        self.drives = [disk.point for disk in self.disks]
        self.log_path = cluster.evidence / f"{self.name}.log"
        # When its last fault began and ended, on the monotonic clock.
        self.faulty_since = 0
        self.faulty_until = 0
        self.trusted_certificate = str(cluster.folder / "cert.pem")

    def command(self):
        return [*super().command(), *self.cluster.tls_flags(), *self.cluster.key_flags, "--memory", self.cluster.memory]

    def start(self, timeout=START_SECONDS):
        super().start(timeout)
        self.joining = []

    def wait_ready(self, timeout=START_SECONDS):
        """Waits longer for a large store, because a node may have to rebuild its metadata or to fetch it."""
        super().wait_ready(timeout + self.cluster.extra_job_seconds)

    def begin_fault(self):
        self.faulty_since = time.monotonic()
        self.faulty_until = math.inf

    def end_fault(self):
        if self.has_fault():
            self.faulty_until = time.monotonic()

    def has_fault(self):
        return self.faulty_until == math.inf

    def all_disks(self):
        return [self.system_disk, *self.disks]

    def set_clock(self, offset):
        """Sets the error of the wall clock, in libfaketime's form, such as "-3d"."""
        draft = self.clock.with_suffix(".new")
        draft.write_text(offset + "\n")
        draft.rename(self.clock)

    def drive_number(self, disk):
        return str(self.drive(disk.point)["number"])

    def delete(self):
        """Leaves the files alone, because they disappear with their disks."""


def cut_power(nodes):
    """Stops these machines at one moment. They lose all that they have not flushed."""
    for node in nodes:
        node.process.send_signal(signal.SIGKILL)
    for node in nodes:
        node.process.wait()
        for disk in node.all_disks():
            disk.cut_power()


def power_on(nodes):
    for node in nodes:
        for disk in node.all_disks():
            disk.reconnect()
    start_together(nodes)


class Cluster(NetworkLab):
    """Logs and histories go to the directory `evidence`. `keys` has the caller that may use each bucket.

    The disks and the time limits grow with the number of `objects` that the test is going to store."""

    def __init__(self, evidence, cores, drives, memory=DEFAULT_MEMORY, objects=0, drives_ignore_flushes=False):
        super().__init__()
        self.evidence = evidence
        self.cores = cores
        self.drives = drives
        self.memory = memory
        self.extra_disk_mib = objects * DISK_BYTES_PER_OBJECT // MIB
        self.extra_job_seconds = objects * JOB_SECONDS_PER_OBJECT
        self.drives_ignore_flushes = drives_ignore_flushes
        self.folder = temp_dir("torture")
        self.master_key = self.create_master_key()
        self.key_flags = ["--master-key-file", self.master_key]
        self.keys = {}
        self.spare_key = None
        self.replica = None
        self.lifecycle_changes = 0

    def create_master_key(self):
        path = temp_dir("key") / "master.key"
        path.write_bytes(os.urandom(32))
        return path

    def tls_flags(self):
        return ["--tls-cert", self.folder / "cert.pem", "--tls-key", self.folder / "key.pem"]

    def node(self):
        node = Node(len(self.nodes) + 1, next(iter(self.running()), None), self)
        self.nodes.append(node)
        return node

    def set_up(self, nodes):
        create_certificate(self.folder, nodes)
        first = self.cluster(nodes)[0]
        first.does("tune", "--out-delay", "30s", "--repair-rate", "100MiB", "--backup-interval", "5m")
        s3 = root(first)
        s3.create_bucket(Bucket=PLAIN)
        s3.create_bucket(Bucket=REGISTERS)
        versioned(s3, VAULT, ObjectLockEnabledForBucket=True)
        versioned(s3, VERSIONED_REGISTERS)
        for bucket in (PLAIN, REGISTERS, VAULT):
            self.keys[bucket] = new_key(first, statement(CLIENT_ACTIONS, f"{bucket}*"))
        self.spare_key = new_key(first, "--read", PLAIN)
        self.apply_lifecycle_rules(first)
        self._replicate(first)

    def apply_lifecycle_rules(self, node):
        """Changes the rules' names, which starts a scan. The rules that count days must never act, whatever a clock
        says."""
        self.lifecycle_changes += 1
        at_once = {
            "ID": f"at-once-{self.lifecycle_changes}",
            "Status": "Enabled",
            "Filter": {"Prefix": EXPIRING},
            "Expiration": {"Date": "2020-01-01T00:00:00Z"},
        }
        next_month = {
            "ID": f"next-month-{self.lifecycle_changes}",
            "Status": "Enabled",
            "Filter": {"Prefix": ""},
            "Expiration": {"Days": 30},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 30},
        }
        s3 = root(node)
        s3.put_bucket_lifecycle_configuration(Bucket=PLAIN, LifecycleConfiguration={"Rules": [at_once, next_month]})
        s3.put_bucket_lifecycle_configuration(Bucket=VAULT, LifecycleConfiguration={"Rules": [next_month]})

    def _replicate(self, node):
        self.replica = Member(
            name="replica", host=SECOND_SITE, cores=1, drives=0, serve_args=[*self.tls_flags(), "--memory", self.memory]
        )
        self.replica.trusted_certificate = node.trusted_certificate
        self.replica.faulty_until = 0
        self.replica.clock_ahead_until = 0
        self.replica.log_path = self.evidence / "replica.log"
        self.replica.serve_args += ["--master-key-file", self.create_master_key()]
        self.replica.start(START_SECONDS)
        self.replica.does("encrypt")
        versioned(root(self.replica), VAULT, ObjectLockEnabledForBucket=True)
        key = new_key(self.replica, statement("* ReplicateObject ReplicateDelete", VAULT, f"{VAULT}/*"))
        secret = self.folder / "replica.secret"
        secret.write_text(key.secret_key)
        node.does(
            "target",
            "add",
            "second-site",
            "--s3",
            self.replica.endpoint,
            "--target-ca",
            node.trusted_certificate,
            "--access-key-id",
            key.access_key,
            "--secret-file",
            secret,
        )
        rule = {
            "ID": "all+delete-versions",
            "Status": "Enabled",
            "Priority": 1,
            "Filter": {"Prefix": ""},
            "DeleteMarkerReplication": {"Status": "Enabled"},
            "Destination": {"Bucket": f"arn:aws:s3:::{VAULT}"},
        }
        root(node).put_bucket_replication(
            Bucket=VAULT, ReplicationConfiguration={"Role": "second-site", "Rules": [rule]}
        )

    def replace_drive(self, node, disk):
        """Swaps a pulled disk for an empty one, as the guide says."""
        number = node.drive_number(disk)
        disk.swap()
        node.does("drive", "replace", number, disk.point, "--yes")

    def replace_node(self, node):
        """Gives a machine without power empty disks, and lets it join in place of its former self."""
        helper = self.running()[0]
        helper.wait_down(node)
        for disk in node.all_disks():
            disk.swap()
        node.first = helper
        node.founded = False
        node.joining = ["--replaces", helper.member(node)["node_id"]]
        node.start()

    def close(self):
        for node in [*self.nodes, self.replica]:
            if node:
                node.kill()
