//! Membership records: the cluster's nodes (`s/member` rows), used join tokens (`s/token` rows), and the agreed
//! fingerprint of the root credentials with the region (`s/signing` row).

use crate::state::record::{Bytes16, Record, StoredDriveClass};

/// The state of a member. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MemberState {
    /// The member holds shards and receives new ones.
    Active = 0,
    /// The member has been down for so long that its shards are rebuilt elsewhere.
    Out = 1,
    /// The member's shards are being moved elsewhere.
    Draining = 2,
    /// The member has left the cluster. Its number is never reused.
    Removed = 3,
    /// The member was admitted but has never served. It follows the log, and counts for neither
    /// quorum nor profile.
    Joining = 4,
    /// An operator has removed the member. Its drives are no longer used, and it becomes `Removed` once it has given up
    /// its vote.
    Leaving = 5,
}

/// The state of a drive. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum DriveState {
    /// The drive holds shards and receives new ones.
    Active = 0,
    /// The drive has been missing or faulty for so long that its shards are rebuilt elsewhere.
    Out = 1,
    /// The drive's shards are being moved elsewhere.
    Draining = 2,
    /// The drive has left the cluster. Its number is never reused.
    Removed = 3,
}

/// A drive of a member.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DriveRecord {
    /// The drive's number on its node.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The drive's directory at the node's last startup.
    #[prost(string, tag = "2")]
    pub path: String,
    /// The size of the drive's file system, in bytes. It determines the drive's share of its node's shards.
    #[prost(uint64, tag = "3")]
    pub capacity_bytes: u64,
    /// The stored [`DriveState`]; read it with `state()`.
    #[prost(enumeration = "DriveState", tag = "4")]
    pub state: i32,
    /// Whether the node has retired this drive in favour of other drives. A retired drive is
    /// drained and then removed automatically.
    #[prost(bool, tag = "5")]
    pub is_retired: bool,
    /// An id that is equal for the drives of one node that share a file system; 0 for a drive with
    /// its own file system. Since generation 8.
    #[prost(uint32, tag = "6")]
    pub file_system: u32,
    /// The saved total of its [`OutageClock`](crate::state::cluster::outage::OutageClock), milliseconds. Since
    /// generation 8.
    #[prost(uint64, tag = "7")]
    pub outage_ms: u64,
    /// The class that the node has detected; see [`DriveRecord::class`]. Since generation 9.
    #[prost(enumeration = "StoredDriveClass", tag = "8")]
    pub detected_class: i32,
    /// The class that an operator has chosen. Since generation 9.
    #[prost(enumeration = "StoredDriveClass", tag = "9")]
    pub chosen_class: i32,
}

/// A node of the cluster. Its number is in the row's key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct MemberRecord {
    /// The member's id, which also appears in its certificate.
    #[prost(message, required, tag = "1")]
    pub node_id: Bytes16,
    /// The member's human-readable name, unique among the members that are not removed.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The address of its cluster port.
    #[prost(string, tag = "3")]
    pub address: String,
    /// Label: the machine.
    #[prost(string, tag = "4")]
    pub host: String,
    /// Label: the zone.
    #[prost(string, tag = "5")]
    pub zone: String,
    /// The member's weight in placement, bytes; 0 for the size of its drives.
    #[prost(uint64, tag = "6")]
    pub capacity_bytes: u64,
    /// The number of cores.
    #[prost(uint32, tag = "7")]
    pub cores: u32,
    /// The member's software version.
    #[prost(string, tag = "8")]
    pub version: String,
    /// The latest format generation that its software supports.
    #[prost(uint32, tag = "9")]
    pub generation: u32,
    /// The stored [`MemberState`]; read it with `state()`.
    #[prost(enumeration = "MemberState", tag = "10")]
    pub state: i32,
    /// When the member joined, milliseconds since 1970. Set by apply.
    #[prost(uint64, tag = "11")]
    pub joined_ms: u64,
    /// The public key (Ed25519, 32 bytes) that the member's certificate must carry. Empty in records of earlier
    /// releases, until the node next starts.
    #[prost(bytes = "vec", tag = "12")]
    pub public_key: Vec<u8>,
    /// The fingerprint of the root credentials, and the region, with which the member last started; `None` if it does
    /// not serve S3.
    #[prost(message, optional, tag = "13")]
    pub signing: Option<SigningRecord>,
    /// The member's drives, including removed ones. Empty until the member first starts.
    #[prost(message, repeated, tag = "14")]
    pub drives: Vec<DriveRecord>,
    /// Whether the member replaces another member and has not served yet. Set by apply.
    #[prost(bool, tag = "15")]
    pub is_replacement: bool,
    /// Whether the cluster was recovered without this member. A detached member is draining, and
    /// cannot connect until an operator readmits it.
    #[prost(bool, tag = "16")]
    pub is_detached: bool,
    /// While `is_replacement` is set, the number of drives that the replaced member had. This member is expected to
    /// bring the same number. Set by apply. Since generation 8.
    #[prost(uint32, tag = "17")]
    pub expected_drives: u32,
    /// The saved total of its [`OutageClock`](crate::state::cluster::outage::OutageClock), milliseconds. Since
    /// generation 8.
    #[prost(uint64, tag = "18")]
    pub outage_ms: u64,
}

impl MemberRecord {
    /// Whether the holder of this public key may act as the member. The key must be the recorded `public_key`, and the
    /// member must not have been removed.
    pub fn admits(&self, public_key: &[u8]) -> bool {
        self.state() != MemberState::Removed && self.public_key == public_key
    }

    /// Whether `key` is the recorded `public_key`, or no key is recorded yet.
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.public_key.is_empty() || self.public_key == key
    }

    /// Returns the capacity of one of the member's drives, bytes. Drives that share a file system
    /// divide its size equally.
    pub fn share_of(&self, drive: &DriveRecord) -> u64 {
        let on_same_file_system = self.drives.iter().filter(|other| {
            drive.file_system != 0
                && other.file_system == drive.file_system
                && other.state() != DriveState::Removed
        });
        drive.capacity_bytes / on_same_file_system.count().max(1) as u64
    }

    /// Whether the member counts for quorum and profile: it has served, and was not removed.
    pub fn is_counted(&self) -> bool {
        !matches!(
            self.state(),
            MemberState::Joining | MemberState::Leaving | MemberState::Removed
        )
    }
}

/// How clients sign their requests. The `s/signing` row holds the last value on which all members agreed.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SigningRecord {
    /// The fingerprint of the root credentials.
    #[prost(fixed64, tag = "1")]
    pub credential: u64,
    /// The region.
    #[prost(string, tag = "2")]
    pub region: String,
    /// Whether the fingerprint was derived from the root secret with Argon2 instead of a single hash. Since generation
    /// 10.
    #[prost(bool, tag = "3")]
    pub is_stretched: bool,
}

impl Record for SigningRecord {
    const NAME: &'static str = "signing record";
}

impl Record for MemberRecord {
    const NAME: &'static str = "member record";

    fn check(&self) -> Result<(), &'static str> {
        MemberState::try_from(self.state)
            .map(drop)
            .map_err(|_| "unknown member state")
    }
}

/// A token with which a node has joined.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct TokenRecord {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub member: u32,
    /// When the token expires, milliseconds since 1970. The row is never deleted, so that a wrong
    /// clock cannot make the token usable again.
    #[prost(uint64, tag = "2")]
    pub expires_ms: u64,
}

impl Record for TokenRecord {
    const NAME: &'static str = "token record";
}

/// A member and its number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's number, which is never reused.
    pub number: u16,
    /// The member's record.
    pub record: MemberRecord,
}
