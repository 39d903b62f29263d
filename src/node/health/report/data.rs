//! The parts of the status report that describe the stored data, the drives and the jobs. Field
//! numbers are frozen.

use std::fmt;

use engine::drives::Mismatch;
use engine::placement::group::BlobCount;
use engine::placement::plan::Reason;
use engine::placement::redundancy::Tolerance;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DiskFault;
use crate::json::by_name;
use crate::text::{bytes, counted};

/// A number of blobs, and their size as clients sent them.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Count {
    /// The number of blobs.
    #[prost(uint64, tag = "1")]
    pub blobs: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

impl From<BlobCount> for Count {
    fn from(BlobCount { blobs, bytes }: BlobCount) -> Count {
        Count { blobs, bytes }
    }
}

impl fmt::Display for Count {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A multipart object has one blob for each part, so "objects" alone would be wrong.
        let noun = if self.blobs == 1 {
            "object or part"
        } else {
            "objects or parts"
        };
        write!(out, "{} {noun} ({})", self.blobs, bytes(self.bytes))
    }
}

/// How many further failures of one kind leave every object readable, in the worst case.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
pub struct Tolerates {
    /// Drives. Drives that share a disk count as one. The disk of a data directory also counts as a drive.
    #[prost(uint32, tag = "1")]
    pub drives: u32,
    /// Nodes. The counts of nodes, hosts and zones also require that the remaining nodes form a quorum.
    #[prost(uint32, tag = "2")]
    pub nodes: u32,
    /// Hosts.
    #[prost(uint32, tag = "3")]
    pub hosts: u32,
    /// Zones.
    #[prost(uint32, tag = "4")]
    pub zones: u32,
}

impl From<Tolerance> for Tolerates {
    fn from(
        Tolerance {
            drives,
            nodes,
            hosts,
            zones,
        }: Tolerance,
    ) -> Tolerates {
        Tolerates {
            drives,
            nodes,
            hosts,
            zones,
        }
    }
}

impl Tolerates {
    /// Returns each kind of failure with its count.
    pub fn by_domain(self) -> [(&'static str, u32); 4] {
        [
            ("drive", self.drives),
            ("node", self.nodes),
            ("host", self.hosts),
            ("zone", self.zones),
        ]
    }

    /// Returns the failures that are still tolerated after any `count` nodes have failed.
    pub fn after_losing(self, count: u32) -> Tolerates {
        let nodes = self.nodes.saturating_sub(count);
        Tolerates {
            // Losing a drive is never worse than losing its whole node.
            drives: nodes,
            nodes,
            hosts: self.hosts.saturating_sub(count),
            zones: self.zones.saturating_sub(count),
        }
    }

    /// Whether `self` tolerates fewer failures than `other` in at least one kind of failure domain.
    pub fn falls_short_of(self, other: Tolerates) -> bool {
        self.by_domain()
            .into_iter()
            .zip(other.by_domain())
            .any(|((_, count), (_, other))| count < other)
    }
}

impl fmt::Display for Tolerates {
    /// Completes the sentence "it tolerates ...".
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Tolerates::default() {
            return out.write_str("no failure");
        }
        let [drives, nodes, hosts, zones] = self
            .by_domain()
            .map(|(domain, count)| counted(count, domain));
        write!(out, "the loss of {drives}, {nodes}, {hosts} or {zones}")
    }
}

/// The blobs that can be repaired, moved or re-encoded now, by reason.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Pending {
    /// A shard is missing, or the profile has less parity than the cluster's.
    #[prost(message, required, tag = "1")]
    pub repair: Count,
    /// A shard is on a draining drive, or the remaining drives cannot hold the blob's profile as safely as the
    /// cluster's profile.
    #[prost(message, required, tag = "2")]
    pub drain: Count,
    /// The shards share more failure domains than necessary.
    #[prost(message, required, tag = "3")]
    pub spread: Count,
    /// `hamster optimize` has requested that the blobs be re-encoded with the cluster's profile.
    #[prost(message, required, tag = "4")]
    pub optimize: Count,
    /// A shard moves to even out the usage of the drives.
    #[prost(message, required, tag = "5")]
    pub rebalance: Count,
    /// A shard moves to the class of drives on which its blob belongs.
    #[prost(message, required, tag = "6")]
    pub transition: Count,
}

impl Pending {
    /// Returns each reason's name with its blobs.
    pub fn by_reason(self) -> impl Iterator<Item = (&'static str, Count)> {
        let counts = [
            self.repair,
            self.drain,
            self.spread,
            self.transition,
            self.optimize,
            self.rebalance,
        ];
        Reason::ALL.map(Reason::name).into_iter().zip(counts)
    }
}

/// The stored data of the whole cluster.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Data {
    /// Whether the node is in contact with a quorum. If not, the counts may be stale.
    #[prost(bool, tag = "1")]
    pub is_current: bool,
    /// Whether enough drives work and have room for a new blob.
    #[prost(bool, tag = "2")]
    pub accepts_writes: bool,
    /// The profile that new large blobs without a storage class get while all drives work, as `K+M`.
    #[prost(string, tag = "3")]
    pub profile: String,
    /// The profile that an operator has pinned. It differs from `cluster_profile` if the drives
    /// cannot hold it.
    #[prost(string, optional, tag = "4")]
    pub pinned_profile: Option<String>,
    /// The number of buckets.
    #[prost(uint64, tag = "5")]
    pub buckets: u64,
    /// The number of object versions, excluding delete markers and open uploads.
    #[prost(uint64, tag = "6")]
    pub objects: u64,
    /// The total size of those versions, bytes.
    #[prost(uint64, tag = "7")]
    pub object_bytes: u64,
    /// The space that all shards take, bytes.
    #[prost(uint64, tag = "8")]
    pub used_bytes: u64,
    /// The free space of the active drives whose nodes have reported it, bytes. A file system
    /// counts once.
    #[prost(uint64, tag = "9")]
    pub free_bytes: u64,
    /// The blobs whose shards are all available, and are spread as well as the drives allow.
    #[prost(message, required, tag = "10")]
    pub healthy: Count,
    /// The blobs whose shards are all available, but share a failure domain needlessly or are on a draining drive.
    #[prost(message, required, tag = "11")]
    pub misplaced: Count,
    /// The blobs that are not fully redundant, but can lose another shard.
    #[prost(message, required, tag = "12")]
    pub degraded: Count,
    /// The blobs that are not fully redundant, and cannot lose another shard.
    #[prost(message, required, tag = "13")]
    pub critical: Count,
    /// The blobs that cannot be read until drives return.
    #[prost(message, required, tag = "14")]
    pub unavailable: Count,
    /// The blobs that have too few intact shards. Repair still succeeds if every stripe has enough intact blocks.
    #[prost(message, required, tag = "15")]
    pub lost: Count,
    /// The blobs, in any state, whose profile differs from the cluster's.
    #[prost(message, required, tag = "16")]
    pub other_profile: Count,
    /// The misplaced, degraded and critical blobs that cannot be repaired or moved now.
    #[prost(message, required, tag = "17")]
    pub stuck: Count,
    /// The failures that all objects tolerate now. If there are no objects, the failures that a new
    /// object would tolerate.
    #[prost(message, required, tag = "18")]
    pub tolerates: Tolerates,
    /// The work that can be done now.
    #[prost(message, required, tag = "19")]
    pub pending: Pending,
    /// How long a node or drive must be down before its shards are rebuilt elsewhere, milliseconds.
    #[prost(uint64, tag = "20")]
    pub out_delay_ms: u64,
    /// Whether the links from this node to some drives keep failing. Their shards count as
    /// unavailable, although reads and writes try them as a last resort.
    #[prost(bool, tag = "21")]
    pub skips_drives: bool,
    /// The stuck blobs that can be repaired or moved once the out delay has passed.
    #[prost(message, required, tag = "22")]
    pub awaiting_out_delay: Count,
    /// The default profile, if the cluster keeps an earlier profile that tolerates more
    /// failures.
    #[prost(string, optional, tag = "23")]
    pub weaker_default: Option<String>,
    /// The estimated size of the large objects that still fit on the active drives, after parity and reserves, bytes.
    /// If the capacity of the hard drives is estimated separately, this is the sum over `classes`.
    #[prost(uint64, tag = "24")]
    pub usable_bytes: u64,
    /// The blobs of `other_profile` that repair re-encodes by itself, such as those that were written while drives were
    /// down.
    #[prost(message, required, tag = "25")]
    pub too_narrow: Count,
    /// The SSDs and the hard drives; empty unless objects are placed by class.
    #[prost(message, repeated, tag = "26")]
    pub classes: Vec<Class>,
    /// Whether objects are placed by class, or why not.
    #[prost(enumeration = "ClassUse", tag = "27")]
    #[serde(serialize_with = "by_name::<ClassUse, _, _>")]
    #[schemars(with = "Option<ClassUse>")]
    pub class_use: i32,
    /// The totals of all buckets' histories; absent if no bucket has a history.
    #[prost(message, optional, tag = "28")]
    pub history: Option<HistoryTotals>,
    /// The profile that `hamster profile` sets. A class with too few drives for this profile uses fewer data shards.
    #[prost(string, tag = "29")]
    pub cluster_profile: String,
}

/// The totals of all buckets' histories, which are at most a few seconds old. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
#[schemars(rename = "History")]
pub struct HistoryTotals {
    /// The number of buckets that have a history.
    #[prost(uint64, tag = "1")]
    pub buckets: u64,
    /// The total size of the histories, without redundancy, bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The first few buckets whose history has reached its limit.
    #[prost(string, repeated, tag = "3")]
    pub full: Vec<String>,
    /// The first few buckets whose history has timestamps that are far ahead of the clock.
    #[prost(string, repeated, tag = "4")]
    pub misdated: Vec<String>,
    /// The first few buckets whose rewind has stopped before it was complete, and still keeps its view from expiring.
    #[prost(string, repeated, tag = "5")]
    pub incomplete_rewinds: Vec<String>,
}

/// Whether a cluster places objects by the class of its drives. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[repr(i32)]
pub enum ClassUse {
    /// The cluster does not have both SSDs and hard drives.
    OneClass = 0,
    /// The cluster has both classes, and places objects by class.
    On = 1,
    /// Placement by class is turned off.
    Off = 2,
    /// A host has nodes in several zones, so placement by class could reduce the fault tolerance.
    HostInSeveralZones = 3,
}

/// The drives of one class, and the blobs that belong on them.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Class {
    /// `ssd` or `hdd`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The number of drives.
    #[prost(uint32, tag = "2")]
    pub drives: u32,
    /// The space that the shards on these drives take, bytes.
    #[prost(uint64, tag = "3")]
    pub used_bytes: u64,
    /// The free space of the class's active drives whose nodes have reported it, bytes.
    #[prost(uint64, tag = "4")]
    pub free_bytes: u64,
    /// The estimated size of the large objects that still fit on these drives, bytes; absent if these drives alone
    /// cannot hold any, because too few of them exist or work.
    #[prost(uint64, optional, tag = "5")]
    pub usable_bytes: Option<u64>,
    /// The profile of the class's new large blobs while all drives work, as `K+M`. Version 0.4 omits it for a class
    /// that is too small.
    #[prost(string, optional, tag = "6")]
    pub profile: Option<String>,
    /// The blobs that belong on this class, wherever they are stored now.
    #[prost(message, required, tag = "7")]
    pub blobs: Count,
    /// The class's blobs that are stored on the other class, and cannot move now because drives are full or down.
    #[prost(message, required, tag = "8")]
    pub spilled: Count,
    /// The failures that all of the class's blobs tolerate now.
    #[prost(message, required, tag = "9")]
    pub tolerates: Tolerates,
    /// The profile that new large blobs get instead, because drives are full or down; absent if they get `profile`.
    #[prost(string, optional, tag = "10")]
    pub narrowed_profile: Option<String>,
    /// The profile of the class's small blobs, of which each shard is a whole copy; absent in version 0.4.
    #[prost(string, optional, tag = "11")]
    pub small_profile: Option<String>,
    /// Whether these drives alone would tolerate fewer failures than the cluster does. The class's large blobs then
    /// use all drives.
    #[prost(bool, tag = "12")]
    pub is_too_small: bool,
}

/// A drive's committed state, which includes its node's state. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum DriveState {
    /// Holds shards and receives new ones.
    Active = 0,
    /// The drive has been down for so long that its shards are rebuilt elsewhere.
    Out = 1,
    /// The drive's shards are moving elsewhere.
    Draining = 2,
}

/// A drive of a member.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Drive {
    /// The drive's number on its node; 0 for the data directory.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The drive's directory.
    #[prost(string, tag = "2")]
    pub path: String,
    /// The drive's state: active, out or draining.
    #[prost(enumeration = "DriveState", tag = "3")]
    #[serde(serialize_with = "by_name::<DriveState, _, _>")]
    #[schemars(with = "Option<DriveState>")]
    pub state: i32,
    /// Why the drive accepts no writes; absent if it works or its node is down.
    #[prost(enumeration = "DiskFault", optional, tag = "4")]
    #[serde(serialize_with = "by_name::<DiskFault, _, _>")]
    #[schemars(with = "Option<DiskFault>")]
    pub fault: Option<i32>,
    /// What the drive's node knows about the fault.
    #[prost(string, optional, tag = "5")]
    pub cause: Option<String>,
    /// Whether the drive works, and has compared its contents with the placement index since its
    /// node started.
    #[prost(bool, tag = "6")]
    pub verified: bool,
    /// Whether the drive has no room for new objects.
    #[prost(bool, tag = "7")]
    pub full: bool,
    /// The size of the drive's file system, bytes.
    #[prost(uint64, tag = "8")]
    pub capacity_bytes: u64,
    /// The space that the drive's shards take, with checksums and padding, bytes; a lower bound
    /// unless its node has reported it.
    #[prost(uint64, tag = "9")]
    pub used_bytes: u64,
    /// The free space of the drive's file system, bytes; absent unless its node has reported it.
    #[prost(uint64, optional, tag = "10")]
    pub free_bytes: Option<u64>,
    /// The number of shards that the metadata places on the drive.
    #[prost(uint64, tag = "11")]
    pub shards: u64,
    /// Whether the drive takes half a second or more to write one page, or takes a second for every write.
    #[prost(bool, tag = "12")]
    pub slow: bool,
    /// Whether the drive has hung or failed repeatedly, and has not yet worked for long enough since.
    #[prost(bool, tag = "13")]
    pub unstable: bool,
    /// Whether the drive keeps corrupting shards, so that it gets no new ones.
    #[prost(bool, tag = "14")]
    pub corrupting: bool,
    /// The room for the shards of new objects, bytes; absent unless the drive's node has reported
    /// it.
    #[prost(uint64, optional, tag = "15")]
    pub room_bytes: Option<u64>,
    /// The name of the drive's block device, if the system reports it.
    #[prost(string, optional, tag = "16")]
    pub device: Option<String>,
    /// The serial number of the drive's disk, if the system reports it.
    #[prost(string, optional, tag = "17")]
    pub serial: Option<String>,
    /// Equal for all drives on one file system; 0 if unknown.
    #[prost(fixed64, tag = "18")]
    #[serde(skip)]
    pub file_system_id: u64,
    /// The drive's faults and its latency; absent unless its node has reported them.
    #[prost(message, optional, tag = "19")]
    pub counts: Option<DriveCounts>,
    /// Equal for the drives of a node that share a disk; 0 for a drive that shares none.
    #[prost(uint32, tag = "20")]
    #[serde(skip)]
    pub disk_group: u32,
    /// How writes and syncs reach the drive; absent unless its node has reported it.
    #[prost(enumeration = "WritePath", optional, tag = "21")]
    #[serde(serialize_with = "by_name::<WritePath, _, _>")]
    #[schemars(with = "Option<WritePath>")]
    pub write_path: Option<i32>,
    /// `ssd` or `hdd`; absent in a cluster of one class, unless an operator has set it.
    #[prost(string, optional, tag = "22")]
    pub class: Option<String>,
    /// Whether the drive is still loading its index. Its shards cannot be read until then.
    #[prost(bool, tag = "30")]
    pub opening: bool,
    /// How much of its index an opening drive has loaded, percent; absent unless its node has
    /// reported it.
    #[prost(uint32, optional, tag = "31")]
    pub opened_percent: Option<u32>,
    /// Why the drive keeps the shards that the metadata does not refer to; absent unless its node has reported that its
    /// orphan sweep is held.
    #[prost(message, optional, tag = "32")]
    pub held_sweep: Option<HeldSweep>,
    /// Whether another drive has replaced this one, which is removed once it holds no shards.
    #[prost(bool, tag = "33")]
    pub replaced: bool,
    /// What the operator should do; absent unless the drive has a fault or keeps corrupting shards.
    #[prost(string, optional, tag = "34")]
    pub next_step: Option<String>,
}

/// The mismatch between a drive and the metadata that has suspended the drive's orphan sweep. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct HeldSweep {
    /// The number of shards that the metadata refers to, but that the drive cannot provide.
    #[prost(uint64, tag = "1")]
    pub missing_shards: u64,
    /// The number of shards on the drive that the metadata does not refer to.
    #[prost(uint64, tag = "2")]
    pub unnamed_shards: u64,
    /// The total size of the shards that `unnamed_shards` counts, bytes.
    #[prost(uint64, tag = "3")]
    pub unnamed_bytes: u64,
}

impl HeldSweep {
    /// Describes the mismatch, as the rest of a sentence whose subject is the drive.
    pub fn describe(&self) -> String {
        format!(
            "is missing {}, and holds {} ({}) that the metadata does not refer to",
            counted(self.missing_shards, "shard"),
            counted(self.unnamed_shards, "shard"),
            bytes(self.unnamed_bytes)
        )
    }
}

impl From<Mismatch> for HeldSweep {
    fn from(mismatch: Mismatch) -> HeldSweep {
        HeldSweep {
            missing_shards: mismatch.missing,
            unnamed_shards: mismatch.unnamed.blobs,
            unnamed_bytes: mismatch.unnamed.bytes,
        }
    }
}

/// How writes and syncs reach a drive. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[repr(i32)]
pub enum WritePath {
    /// Through each core's io_uring.
    IoUring = 0,
    /// Through the drive's own threads.
    Threads = 1,
}

/// The faults of a drive over its whole life, and its recent latency.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct DriveCounts {
    /// Reads that returned an error.
    #[prost(uint64, tag = "1")]
    pub read_errors: u64,
    /// Writes and syncs that returned an error, other than for lack of space.
    #[prost(uint64, tag = "2")]
    pub write_errors: u64,
    /// Shards that were found corrupt or unreadable.
    #[prost(uint64, tag = "3")]
    pub corrupt_shards: u64,
    /// Operations that took a second or more.
    #[prost(uint64, tag = "4")]
    pub slow_operations: u64,
    /// How often the drive has hung.
    #[prost(uint64, tag = "5")]
    pub hangs: u64,
    /// The mean duration of the drive's recent reads, µs; absent before the first read.
    #[prost(uint64, optional, tag = "6")]
    pub read_latency_us: Option<u64>,
    /// The mean duration of the drive's recent writes and syncs, µs.
    #[prost(uint64, optional, tag = "7")]
    pub write_latency_us: Option<u64>,
    /// Whether the drive has had a burst of corrupt shards, and has not passed a scrub since.
    #[prost(bool, tag = "8")]
    pub recently_corrupt: bool,
}

impl DriveCounts {
    /// Whether any fault was counted. Slow operations do not count as faults.
    pub fn has_faults(&self) -> bool {
        self.read_errors > 0 || self.write_errors > 0 || self.corrupt_shards > 0 || self.hangs > 0
    }
}

/// A background job, summed over the nodes that responded. A node's counters are reset when it restarts.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct Job {
    /// The job's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether the job has work.
    #[prost(bool, tag = "2")]
    pub running: bool,
    /// The number of blobs that the job has completed. For the scrub, the number of shards.
    #[prost(uint64, tag = "3")]
    pub done_blobs: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "4")]
    pub done_bytes: u64,
    /// Bytes of shards that the job has read.
    #[prost(uint64, tag = "5")]
    pub read_bytes: u64,
    /// Bytes of shards that the job has written.
    #[prost(uint64, tag = "6")]
    pub written_bytes: u64,
    /// The recent rate at which `done_bytes` grows, per second.
    #[prost(double, tag = "7")]
    pub bytes_per_second: f64,
    /// The estimated time to finish the job's pending work at that rate, if known.
    #[prost(uint64, optional, tag = "8")]
    pub eta_seconds: Option<u64>,
    /// The completed part of the current pass on the slowest node, from 0 to 1, for a job that
    /// works in passes.
    #[prost(double, optional, tag = "9")]
    pub fraction: Option<f64>,
    /// The number of errors.
    #[prost(uint64, tag = "10")]
    pub errors: u64,
    /// The last error, with the name of the node that reported the error.
    #[prost(string, optional, tag = "11")]
    pub last_error: Option<String>,
    /// Milliseconds since that error.
    #[prost(uint64, optional, tag = "12")]
    pub last_error_age_ms: Option<u64>,
}

impl Job {
    /// Adds the counters of the same job on another node. Keeps the smaller `fraction`, and the more recent error.
    pub(crate) fn add(&mut self, other: &Job) {
        self.running |= other.running;
        self.done_blobs += other.done_blobs;
        self.done_bytes += other.done_bytes;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
        self.bytes_per_second += other.bytes_per_second;
        self.fraction = self
            .fraction
            .into_iter()
            .chain(other.fraction)
            .reduce(f64::min);

        self.errors += other.errors;
        if let Some(age) = other.last_error_age_ms
            && self.last_error_age_ms.is_none_or(|own_age| age < own_age)
        {
            self.last_error = other.last_error.clone();
            self.last_error_age_ms = other.last_error_age_ms;
        }
    }

    /// Returns the last error, if it happened within this time.
    pub fn error_within(&self, time: std::time::Duration) -> Option<&str> {
        let is_recent = self
            .last_error_age_ms
            .is_some_and(|age| u128::from(age) <= time.as_millis());
        if is_recent {
            self.last_error.as_deref()
        } else {
            None
        }
    }
}
