//! The commands that start and admit members, and that rotate their certificate authority (CA).

use crate::state::record::{Bytes16, CaPhase, MemberRecord};

/// Begins a node's next incarnation. From then on, apply ignores commands from its earlier incarnations.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StartIncarnation {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Chosen randomly by the incarnation. Makes this command idempotent, and distinguishes incarnations.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// The member record that the node reports.
    #[prost(message, optional, tag = "3")]
    pub member: Option<MemberRecord>,
    /// The nonces of the incarnations recorded in the data directory, if `check_known` is set. Earlier releases
    /// recorded none.
    #[prost(fixed64, repeated, tag = "4")]
    pub known_nonces: Vec<u64>,
    /// Refuse the command unless the node's latest incarnation is in `known_nonces`.
    #[prost(bool, tag = "5")]
    pub check_known: bool,
}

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
    /// The drives whose shards the proposer could not count on, because they were down or unverified.
    #[prost(uint32, repeated, tag = "6")]
    pub unavailable_drives: Vec<u32>,
    /// Replace the member even if blobs cannot be rebuilt without it.
    #[prost(bool, tag = "7")]
    pub force: bool,
    /// The node is a member that has lost its metadata or its key, or is detached. It keeps its number and its drives.
    #[prost(bool, tag = "8")]
    pub readmit: bool,
}

/// Advances the rotation of the CA. Repeating it changes nothing.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeCa {
    /// The step.
    #[prost(oneof = "CaStep", tags = "1, 2, 3")]
    pub step: Option<CaStep>,
    /// The round that the step belongs to; see [`CaRecord::round`](crate::state::record::CaRecord::round).
    #[prost(uint32, tag = "4")]
    pub round: u32,
    /// The member that takes the step.
    #[prost(uint32, tag = "5")]
    pub node: u32,
}

/// A step of a rotation.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum CaStep {
    /// An operator requests a rotation.
    #[prost(bool, tag = "1")]
    Request(bool),
    /// Introduces the CA with this certificate (PEM), whose key the member has stored.
    #[prost(string, tag = "2")]
    Introduce(String),
    /// The member has completed this phase.
    #[prost(enumeration = "CaPhase", tag = "3")]
    Complete(i32),
}
