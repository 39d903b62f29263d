//! The commands that admit members and update their records.

use crate::state::record::{Bytes16, DriveRecord, MemberRecord, MemberState};

/// Adds a node to the cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Join {
    /// The id of the single-use join token.
    #[prost(message, required, tag = "1")]
    pub token_id: Bytes16,
    /// When the token expires, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub expires_ms: u64,
    /// The node.
    #[prost(message, optional, tag = "3")]
    pub member: Option<MemberRecord>,
    /// The id of the permanently lost member that the node replaces.
    #[prost(message, optional, tag = "4")]
    pub replaces: Option<Bytes16>,
    /// The public key of the member that signed the token. Empty in logs of earlier releases.
    #[prost(bytes = "vec", tag = "5")]
    pub issuer: Vec<u8>,
    /// The drives whose shards the proposer could not rely on, because the drives were down or unverified.
    #[prost(uint32, repeated, tag = "6")]
    pub unavailable_drives: Vec<u32>,
    /// Replace the member even if blobs cannot be rebuilt without it.
    #[prost(bool, tag = "7")]
    pub force: bool,
    /// Whether the node is an existing member that has lost its metadata or its key, or is detached. A readmitted
    /// member keeps its number and its drives.
    #[prost(bool, tag = "8")]
    pub readmit: bool,
}

impl Join {
    pub(crate) fn describe(&self) -> Option<String> {
        let name = &self.member.as_ref()?.name;
        Some(format!("admit the node {name}"))
    }
}

/// Changes a member's state if it still has the expected state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeMember {
    /// The member's number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The expected state.
    #[prost(enumeration = "MemberState", tag = "2")]
    pub from: i32,
    /// The new state.
    #[prost(enumeration = "MemberState", tag = "3")]
    pub to: i32,
}

/// Records the drives of a running node, in the same way as the node's startup does. Since generation 8.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReportDrives {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The node's drives. Their states are ignored, and a recorded drive that is not listed is kept.
    #[prost(message, repeated, tag = "2")]
    pub drives: Vec<DriveRecord>,
}
