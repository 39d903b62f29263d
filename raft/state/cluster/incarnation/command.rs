//! The commands that begin a node's incarnation and that use up a command id.

use crate::state::record::MemberRecord;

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

/// A command without effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Noop {}
