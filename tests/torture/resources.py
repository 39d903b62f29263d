"""Checks that memory, descriptors, threads and disk use stay flat while the live data does."""

import collections
import contextlib
import dataclasses
import pathlib
import statistics

from support.faults.disk import MIB

from .client import Violation


@dataclasses.dataclass
class Sample:
    """The first four belong to the node that is never restarted, and the others to the whole cluster."""

    memory_mib: float
    descriptors: float
    # Without those of the pools, which come and go with the load, and are checked against their limits instead.
    threads: float
    # Without the Raft log, which takes an hour to reach its limit, and is checked against that instead.
    system_disk_mib: float
    # The space of shards that no object needs. Only the first 1,000 objects of the archive are listed, so a larger
    # archive adds a constant amount.
    surplus_shard_mib: float
    # The files of an average drive. They include dead records, and the space that is kept for reuse. The log of the
    # drive's copy of the metadata is left out, and is checked like the Raft log.
    drive_mib: float


# By how much each may grow from the first third of the samples to the last.
ALLOWED_GROWTH = Sample(
    memory_mib=48, descriptors=24, threads=4, system_disk_mib=96, surplus_shard_mib=32, drive_mib=96
)
LEAST_SAMPLES = 6

# The limits of the pools, by the first 15 bytes of their threads' names. See engine/io/host/isolation.rs and
# src/outbound/replica/mod.rs.
THREADS_OF_A_DISK = {"file-read": 16, "file-commit": 32, "file-write": 16, "file-change": 4}
THREADS_OF_A_TARGET = {"replicate": 48, "replicate-large": 8, "replicate-probe": 4}
# The kernel starts and ends these for io_uring.
KERNEL_WORKER = "iou-wrk-"
# A node purges its log when more than four segments of 64 MiB are in use (raft/consensus/compaction.rs). It also has
# spare ones.
RAFT_LOG_MAX_BYTES = 8 * 64 * MIB
# The next two figures are from "The size of the data directory" in docs/explanation/scaling.md. A large store writes
# checkpoints less often, so its log is longer.
RAFT_LOG_BYTES_PER_OBJECT = 920
# The space that the store's largest merge and a new checkpoint take for a while.
TEMPORARY_BYTES_PER_OBJECT = 180 + 96


def thread_names(node):
    names = collections.Counter()
    for path in pathlib.Path(f"/proc/{node.pid}/task").glob("*/comm"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            names[path.read_text().strip()] += 1
    return names


def threads_outside_pools(names, drives):
    """Counts them. Raises Violation if a pool is over its limit."""
    # The Raft log has threads of its own, and so has the rest of the data directory.
    disks = drives + 2
    limits = {name: limit * disks for name, limit in THREADS_OF_A_DISK.items()} | THREADS_OF_A_TARGET
    for name, limit in limits.items():
        if names[name] > limit:
            raise Violation(f"{names[name]} threads are named {name}, whose pools allow {limit}")
    return sum(count for name, count in names.items() if name not in limits and not name.startswith(KERNEL_WORKER))


def raft_log_bytes(directory, objects):
    """Returns the size of the log in a directory. Raises Violation if that is too much for this many objects."""
    total = 0
    for path in directory.glob("*.wal"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    if total > RAFT_LOG_MAX_BYTES + objects * RAFT_LOG_BYTES_PER_OBJECT + MIB:
        raise Violation(f"the log in {directory} takes {total // MIB} MiB")
    return total


def drive_bytes(disk, objects):
    """Returns the space that a drive uses, without the logs of its copies of the metadata."""
    copies = [path for path in disk.point.glob("metadata/*") if path.is_dir()]
    return disk.used_bytes() - sum(raft_log_bytes(copy, objects) for copy in copies)


def take_sample(cluster, witness, needed_bytes, objects):
    disks = [disk for node in cluster.nodes for disk in node.disks]
    return Sample(
        memory_mib=witness.memory_bytes("RssAnon") / MIB,
        descriptors=witness.descriptors(),
        threads=threads_outside_pools(thread_names(witness), len(witness.disks)),
        system_disk_mib=(witness.system_disk.used_bytes() - raft_log_bytes(witness.data_dir / "raft", objects)) / MIB,
        surplus_shard_mib=(witness.status()["data"]["used_bytes"] - needed_bytes) / MIB,
        drive_mib=statistics.mean(drive_bytes(disk, objects) for disk in disks) / MIB,
    )


def check_flat(samples, objects=0):
    """Compares the medians of the first and the last third. Returns them as text, or raises Violation."""
    temporary_mib = objects * TEMPORARY_BYTES_PER_OBJECT // MIB
    allowed_growth = dataclasses.replace(
        ALLOWED_GROWTH,
        system_disk_mib=ALLOWED_GROWTH.system_disk_mib + temporary_mib,
        drive_mib=ALLOWED_GROWTH.drive_mib + temporary_mib,
    )

    third = len(samples) // 3
    changes = []
    for field in dataclasses.fields(Sample):
        early = statistics.median(getattr(sample, field.name) for sample in samples[:third])
        late = statistics.median(getattr(sample, field.name) for sample in samples[-third:])
        changes.append(f"{field.name} {early:.0f} to {late:.0f}")
        allowed = getattr(allowed_growth, field.name)
        if late - early > allowed:
            raise Violation(f"{changes[-1]}: that is more growth than {allowed}")
    return ", ".join(changes)
