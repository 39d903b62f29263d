//! The status report that `hamster status` prints. The same types are the wire format (protobuf)
//! and the JSON output.

mod data;
#[doc(hidden)]
pub mod examples;
mod metadata;

pub use data::{
    Class, ClassUse, Count, Data, Drive, DriveCounts, DriveState, HeldSweep, HistoryTotals, Job,
    Pending, Tolerates, WritePath,
};
pub use metadata::MetadataStatus;
use raft::Role;
use raft::state::record::EncryptionRecord;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Check, Health, Need, Warning, count_badly_linked};
pub use crate::changes::report::{
    FailedCopy, Outage, Replication, Rule, RuleState, ScanProgress, TargetLoad, Verification,
};
use crate::config::master_keys::format_fingerprint;
use crate::json::by_name;

/// A member's role in the Raft group. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum MemberRole {
    /// Receives the log, and does not vote.
    Learner = 0,
    /// Votes.
    Voter = 1,
    /// Votes, and leads.
    Leader = 2,
}

/// A member's committed state. [`Member::reachable`] says whether the member is up now. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum MemberState {
    /// The reporting node has not read its own metadata yet.
    Unknown = 0,
    /// The member was admitted, but has not started serving yet.
    Joining = 1,
    /// Holds shards and receives new ones.
    Active = 2,
    /// The member has been down for so long that its shards are rebuilt on other nodes.
    Out = 3,
    /// The member's shards are moving to other nodes.
    Draining = 4,
    /// The member will be removed once it is no longer a voter.
    Leaving = 5,
}

/// The reason why a disk accepts no writes. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum DiskFault {
    /// Writes return errors.
    Failing = 0,
    /// Writes do not complete.
    Hung = 1,
    /// The disk is absent or unmounted, or a different disk is in its place.
    Missing = 2,
}

/// The kind of condition that keeps a node from being ready, the most serious first. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Wait {
    /// The node has a problem of its own.
    Fault = 0,
    /// The node has no contact with a quorum.
    Quorum = 1,
    /// The node is starting, or catching up with the leader.
    Start = 2,
}

/// The executor of a node's cores, and the kernel interface that they use for I/O. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[repr(i32)]
pub enum IoBackend {
    /// Hamster's own executor on io_uring.
    IoUring = 0,
    /// Hamster's own executor on epoll, with a thread pool for files.
    Epoll = 1,
    /// glommio on io_uring.
    Glommio = 2,
}

/// Returns the name that an enum has in the JSON output.
pub fn json_name(value: impl Serialize) -> String {
    let json = serde_json::json!(value);
    debug_assert!(json.is_string(), "{json} is not a plain variant");
    json.as_str().unwrap_or_default().to_owned()
}

/// A node's response to the status call. Field numbers are frozen.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct Status {
    /// The verdict on everything else in this report.
    #[prost(message, required, tag = "13")]
    pub health: Health,
    /// The stored data of the whole cluster.
    #[prost(message, required, tag = "14")]
    pub data: Data,
    /// The background jobs of this node and of the members that responded.
    #[prost(message, repeated, tag = "15")]
    pub jobs: Vec<Job>,
    /// The running version.
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(string, tag = "2")]
    pub cluster_id: String,
    #[prost(string, tag = "3")]
    pub cluster_name: String,
    /// Milliseconds since the node started.
    #[prost(uint64, tag = "4")]
    pub uptime_ms: u64,
    /// The conditions that keep the node from being ready.
    #[prost(string, repeated, tag = "5")]
    pub waits_for: Vec<String>,
    /// The most serious kind among those conditions.
    #[prost(enumeration = "Wait", tag = "33")]
    #[serde(skip)]
    pub wait: i32,
    /// The members of the cluster.
    #[prost(message, repeated, tag = "6")]
    pub members: Vec<Member>,
    /// The cores of this node.
    #[prost(message, repeated, tag = "7")]
    pub cores: Vec<Core>,
    /// The Raft group as this node sees it.
    #[prost(message, optional, tag = "8")]
    pub raft: Option<Raft>,
    /// This node's number in the cluster.
    #[prost(uint32, tag = "9")]
    pub number: u32,
    /// The cluster's encryption settings; absent if encryption is off.
    #[prost(message, optional, tag = "10")]
    pub encryption: Option<Encryption>,
    /// The fingerprints of the master keys that this node has.
    #[prost(string, repeated, tag = "11")]
    pub master_keys: Vec<String>,
    /// The I/O backend in use.
    #[prost(enumeration = "IoBackend", tag = "12")]
    #[serde(serialize_with = "by_name::<IoBackend, _, _>")]
    #[schemars(with = "Option<IoBackend>")]
    pub io: i32,
    /// Problems that do not keep the node from serving.
    #[prost(string, repeated, tag = "20")]
    pub warnings: Vec<String>,
    /// The same warnings as checks, without the node's name.
    #[prost(message, repeated, tag = "29")]
    #[serde(skip)]
    pub warning_checks: Vec<Check>,
    /// Whether the disk of the node's data directory has used up most of its reserve, so that the node's drives accept
    /// no new objects.
    #[prost(bool, tag = "28")]
    pub lacks_metadata_space: bool,
    // Tag 21 is reserved: it listed the warnings about slower ways of doing I/O.
    /// A sentence for each disk that several of this node's drives share.
    #[prost(string, repeated, tag = "24")]
    #[serde(skip)]
    pub drive_notes: Vec<String>,
    /// The number of shards that reads could not use, and that this node has not verified yet.
    #[prost(uint64, tag = "22")]
    pub suspect_shards: u64,
    /// Whether the other members were queried for their own reports.
    #[prost(bool, tag = "23")]
    #[serde(skip)]
    pub asked_peers: bool,
    /// The cluster's generation: the version of commands, records and peer messages that all
    /// members support.
    #[prost(uint32, tag = "25")]
    pub generation: u32,
    /// Whether the cluster was recovered, and the operator has not confirmed the recovery yet.
    #[prost(bool, tag = "26")]
    pub is_recovering: bool,
    /// The certificate authority.
    #[prost(message, required, tag = "27")]
    pub ca: CaStatus,
    /// The targets that notifications or replication use.
    #[prost(message, repeated, tag = "30")]
    pub targets: Vec<TargetLoad>,
    /// The rules of notifications and replication, by bucket. If there are more than 100, only the 100 that are
    /// furthest behind are listed.
    #[prost(message, repeated, tag = "31")]
    pub rules: Vec<Rule>,
    /// The copies and the checks of this node's metadata; absent during startup.
    #[prost(message, optional, tag = "32")]
    pub metadata: Option<MetadataStatus>,
    /// Whether `hamster can-stop --reserve` has recently been run at this node, whatever its answer was.
    #[prost(bool, tag = "34")]
    pub wants_to_stop: bool,
    /// Whether `hamster can-stop --reserve` answered yes, so that no other node may stop.
    #[prost(bool, tag = "35")]
    pub has_reserved_stop: bool,
}

/// The CA in a status report. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct CaStatus {
    /// The SHA-256 fingerprints of the CAs that this node trusts. The first CA issued this node's
    /// certificate.
    #[prost(string, repeated, tag = "1")]
    pub trusted: Vec<String>,
    /// What the running rotation waits for; absent if no rotation is running.
    #[prost(string, optional, tag = "2")]
    pub rotation: Option<String>,
    /// Whether a node that was removed may hold the CA's key.
    #[prost(bool, tag = "3")]
    pub is_exposed: bool,
}

/// The cluster's encryption settings. Master keys are identified by their fingerprints.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Encryption {
    /// The master key for new blobs.
    #[prost(string, tag = "1")]
    pub master_key: String,
    /// The previous master key, while blobs may still need it.
    #[prost(string, tag = "2")]
    pub retiring_key: String,
    /// The number of blobs that still needed the previous key at the last scan. Only the leader
    /// reports it.
    #[prost(uint64, tag = "3")]
    pub pending_blobs: u64,
}

impl Encryption {
    /// Builds the report from the stored record and the number of blobs that still need the
    /// previous key.
    pub fn new(record: EncryptionRecord, pending_blobs: u64) -> Encryption {
        let retiring = record.retiring.map(format_fingerprint).unwrap_or_default();
        Encryption {
            master_key: format_fingerprint(record.master),
            retiring_key: retiring,
            pending_blobs,
        }
    }
}

/// A member of the cluster. Tags 7, 10 and 13 are reserved.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct Member {
    #[prost(string, tag = "1")]
    pub node_id: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// The member's cluster port.
    #[prost(string, tag = "3")]
    pub listen: String,
    /// The member's machine.
    #[prost(string, tag = "4")]
    pub host: String,
    #[prost(string, tag = "5")]
    pub zone: String,
    /// The member's weight in placement, bytes: the size of its drives, unless an operator has set
    /// it.
    #[prost(uint64, tag = "6")]
    pub capacity_bytes: u64,
    /// The member's role in the Raft group: leader, voter or learner.
    #[prost(enumeration = "MemberRole", tag = "14")]
    #[serde(serialize_with = "by_name::<MemberRole, _, _>")]
    #[schemars(with = "Option<MemberRole>")]
    pub role: i32,
    #[prost(uint32, tag = "8")]
    pub number: u32,
    /// The version that the member last started with.
    #[prost(string, tag = "9")]
    pub version: String,
    /// The member's state: joining, active, out, draining or leaving.
    #[prost(enumeration = "MemberState", tag = "15")]
    #[serde(serialize_with = "by_name::<MemberState, _, _>")]
    #[schemars(with = "Option<MemberState>")]
    pub state: i32,
    /// Whether the reporting node can reach the member.
    #[prost(bool, tag = "11")]
    pub reachable: bool,
    /// `hung` or `failing` while the disk of the member's data directory accepts no writes.
    #[prost(enumeration = "DiskFault", optional, tag = "16")]
    #[serde(serialize_with = "by_name::<DiskFault, _, _>")]
    #[schemars(with = "Option<DiskFault>")]
    pub disk_fault: Option<i32>,
    /// The member's own status report; absent if it was not requested, or did not arrive in time.
    /// It lists no drives of other members.
    #[prost(message, optional, boxed, tag = "12")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<Box<Status>>,
    /// The member's pinned public key, in hex.
    #[prost(string, tag = "20")]
    pub public_key: String,
    /// Milliseconds since the reporting node could last reach the member; absent if it has not reached the member since
    /// startup.
    #[prost(uint64, optional, tag = "21")]
    pub last_contact_ms: Option<u64>,
    #[prost(message, repeated, tag = "22")]
    pub drives: Vec<Drive>,
    /// The latest generation that the member supported when it last started.
    #[prost(uint32, tag = "23")]
    pub generation: u32,
    /// Whether the cluster was recovered without the member, and the member has not been readmitted.
    #[prost(bool, tag = "24")]
    pub detached: bool,
    /// `unstable` or `slow` while the reporting node's links to the member keep failing.
    #[prost(enumeration = "LinkFault", optional, tag = "25")]
    #[serde(serialize_with = "by_name::<LinkFault, _, _>")]
    #[schemars(with = "Option<LinkFault>")]
    pub link_fault: Option<i32>,
}

/// How the links between two nodes keep failing. Numbers are frozen.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration, Serialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[repr(i32)]
pub enum LinkFault {
    /// Connections break or time out, although new ones can be opened.
    Unstable = 0,
    /// Data moves much more slowly than to other nodes.
    Slow = 1,
}

impl Member {
    /// Whether the member has finished joining, and is not being removed.
    pub fn is_counted(&self) -> bool {
        matches!(
            self.state(),
            MemberState::Active | MemberState::Out | MemberState::Draining
        )
    }

    /// Whether a drive reports the same fault as the member's data directory. Every drive reports a fault of the data
    /// directory, even if the drive's own disk works.
    pub fn shares_fault_with(&self, drive: &Drive) -> bool {
        self.disk_fault.is_some() && self.disk_fault == drive.fault
    }
}

/// One core. Rates and latencies cover the last 5 to 10 seconds, unless a field says otherwise.
/// Tags 15 to 21 are reserved.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct Core {
    /// The core's number.
    #[prost(uint32, tag = "1")]
    pub core: u32,
    /// Finished requests per second.
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
    /// Bytes of request bodies per second.
    #[prost(double, tag = "3")]
    pub bytes_in_per_second: f64,
    /// Bytes of responses per second, heads included.
    #[prost(double, tag = "4")]
    pub bytes_out_per_second: f64,
    /// Median latency, µs.
    #[prost(uint64, tag = "5")]
    pub p50_us: u64,
    /// 99th percentile of latency, µs.
    #[prost(uint64, tag = "6")]
    pub p99_us: u64,
    /// Share of time in which the core ran tasks.
    #[prost(double, tag = "7")]
    pub utilization: f64,
    /// Open connections.
    #[prost(uint64, tag = "8")]
    pub connections: u64,
    /// Current length of each queue.
    #[prost(message, repeated, tag = "9")]
    pub queues: Vec<NamedCount>,
    /// Current number of segments by class.
    #[prost(message, repeated, tag = "10")]
    pub segments: Vec<NamedCount>,
    /// Bytes of records that are still needed.
    #[prost(uint64, tag = "11")]
    pub live_bytes: u64,
    /// Bytes that wait to be reclaimed.
    #[prost(uint64, tag = "12")]
    pub dead_bytes: u64,
    /// Finished requests since startup.
    #[prost(uint64, tag = "13")]
    pub requests_total: u64,
    /// Latency by class of operation.
    #[prost(message, repeated, tag = "14")]
    pub classes: Vec<ClassLatency>,
}

/// A named number.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct NamedCount {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The number.
    #[prost(uint64, tag = "2")]
    pub count: u64,
}

/// The latency of a class of operations on one core.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct ClassLatency {
    /// The class.
    #[prost(string, tag = "1")]
    pub class: String,
    /// Requests per second.
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
    /// Median latency, µs.
    #[prost(uint64, tag = "3")]
    pub p50_us: u64,
    /// 99th percentile of latency, µs.
    #[prost(uint64, tag = "4")]
    pub p99_us: u64,
}

/// The Raft group. Tag 1 is reserved.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct Raft {
    /// This node's role.
    #[prost(enumeration = "Role", tag = "7")]
    #[serde(serialize_with = "by_name::<Role, _, _>")]
    #[schemars(with = "Option<Role>")]
    pub state: i32,
    /// The term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The last entry in the log.
    #[prost(uint64, tag = "3")]
    pub last_log: u64,
    /// The last committed entry.
    #[prost(uint64, tag = "4")]
    pub committed: u64,
    /// The last applied entry.
    #[prost(uint64, tag = "5")]
    pub applied: u64,
    /// The last entry in a snapshot.
    #[prost(uint64, tag = "6")]
    pub snapshot: u64,
    /// The numbers of the members that vote.
    #[prost(uint32, repeated, tag = "8")]
    pub voters: Vec<u32>,
    /// The numbers of the next voters while the voters change; otherwise empty. During a change, the old and the new
    /// voters must each have a quorum.
    #[prost(uint32, repeated, tag = "9")]
    pub incoming_voters: Vec<u32>,
}

impl Status {
    /// Returns the number of blobs that still needed the old master key at the last scan of a key
    /// rotation.
    pub fn keys_left(&self) -> u64 {
        self.all()
            .filter_map(|status| status.encryption.as_ref())
            .map(|encryption| encryption.pending_blobs)
            .max()
            .unwrap_or(0)
    }

    /// Returns the members whose mirrors of the metadata may need a master key other than the key with this
    /// fingerprint. Each entry has the member's name and report. Members that did not respond are omitted.
    pub fn copies_without_key(&self, master_key: &str) -> Vec<(&str, &MetadataStatus)> {
        let mut found = Vec::new();
        for member in &self.members {
            if let Some(metadata) = self.of(member).and_then(|it| it.metadata.as_ref())
                && metadata.needs_other_key_than(master_key)
            {
                found.push((member.name.as_str(), metadata));
            }
        }
        found
    }

    /// Sets what the reporting node waits for.
    pub fn set_needs(&mut self, needs: &[Need]) {
        self.waits_for = needs.iter().map(Need::to_string).collect();
        if let Some(wait) = needs.iter().map(Need::wait).min() {
            self.set_wait(wait);
        }
    }

    /// Sets the reporting node's warnings: as checks, and as text for JSON.
    pub fn set_warnings(&mut self, warnings: &[Warning]) {
        self.warning_checks = warnings.iter().map(Warning::check).collect();
        self.warnings = warnings.iter().map(Warning::to_string).collect();
    }

    /// Returns the member with this number.
    pub fn member(&self, number: u32) -> Option<&Member> {
        self.members.iter().find(|member| member.number == number)
    }

    /// Returns the members that have finished joining, and are not being removed.
    pub fn counted_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_counted())
    }

    /// Whether a node was admitted, but has not started serving yet.
    pub(crate) fn has_joining_member(&self) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.state() == MemberState::Joining)
    }

    /// Whether an unconfirmed recovery has left out a member that must still be readmitted or removed. No shard is
    /// rebuilt or moved until that is done.
    pub fn awaits_readmission(&self) -> bool {
        self.is_recovering && self.counted_members().any(|member| member.detached)
    }

    /// Returns the reporting node's drive with this number.
    pub fn own_drive(&self, number: u32) -> Option<&Drive> {
        let drives = &self.member(self.number)?.drives;
        drives.iter().find(|drive| drive.number == number)
    }

    /// Returns a member's own report, or `None` if the member was not queried or did not respond.
    pub fn of<'a>(&'a self, member: &'a Member) -> Option<&'a Status> {
        if member.number == self.number {
            Some(self)
        } else {
            member.status.as_deref()
        }
    }

    /// Whether a member can serve requests, as far as this report shows.
    pub fn is_ready(&self, member: &Member) -> bool {
        let reports_ready = self
            .of(member)
            .map_or(!self.asked_peers, |report| report.waits_for.is_empty());
        member.reachable && member.disk_fault.is_none() && reports_ready
    }

    /// Returns the members whose shards the reporting node relies on. These members need not be ready or active.
    pub fn shard_holders(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| {
            member.reachable
                && !matches!(member.state(), MemberState::Joining | MemberState::Leaving)
        })
    }

    /// Returns the voters as each ready node knows them. The sets differ only while the voters
    /// change.
    pub fn voter_sets(&self) -> impl Iterator<Item = &[u32]> {
        let current_reports = self
            .all()
            .filter(|node| node.number == self.number || node.waits_for.is_empty());
        current_reports
            .filter_map(|node| node.raft.as_ref())
            .flat_map(|raft| [&raft.voters[..], &raft.incoming_voters[..]])
            .filter(|voters| !voters.is_empty())
    }

    /// Returns how many of these members can work together: they reach each other, and no link
    /// between them is faulty.
    pub fn count_linked(&self, members: &[&Member]) -> usize {
        members.len() - count_badly_linked(self, members)
    }

    /// Returns the statuses of this node and of all members that responded.
    pub fn all(&self) -> impl Iterator<Item = &Status> {
        [self].into_iter().chain(
            self.members
                .iter()
                .filter_map(|member| member.status.as_deref()),
        )
    }
}
