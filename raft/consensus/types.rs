//! openraft's type configuration, and aliases for the types derived from it. These types stay inside this crate.

use openraft::vote::RaftLeaderId;

use super::proposal::Proposal;

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub TypeConfig:
        D = Proposal,
        R = (),
        NodeId = u64,
        Node = openraft::BasicNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_adv::LeaderId<Self::Term, Self::NodeId>,
        Vote = openraft::impls::Vote<Self::LeaderId>,
        Payload = openraft::EntryPayload<Self::D, Membership>,
        Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>,
        AsyncRuntime = super::runtime::Runtime,
);

/// Identifies a log entry: its leader's term and node, and its index.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// Identifies a leader by its term and node.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// A vote.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// A log entry.
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// The payload of a log entry: blank, a proposal, or a membership.
pub type Payload = openraft::EntryPayload<Proposal, Membership>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, openraft::BasicNode>;
/// Voters and learners, and the entry that set them.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// The result of an append request: the last entry that the member has accepted, or why it rejected the request.
pub type AppendResult = openraft::raft::AppendResult<TypeConfig>;

/// Returns the id of the entry at `index`, written by leader `node` in `term`.
pub fn log_id(term: u64, node: u64, index: u64) -> LogId {
    LogId::new(
        LeaderId {
            term,
            node_id: node,
        },
        index,
    )
}
