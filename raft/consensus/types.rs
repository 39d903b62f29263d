//! The types of the Raft group. openraft's names stay in this crate.

use openraft::vote::RaftLeaderId;

use super::proposal::Proposal;

openraft::declare_raft_types!(
    /// openraft's configuration of types.
    pub TypeConfig:
        D = Proposal,
        R = (),
        NodeId = u64,
        Node = openraft::BasicNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_adv::LeaderId<Self::Term, Self::NodeId>,
        Vote = openraft::impls::Vote<Self::LeaderId>,
        Payload = openraft::EntryPayload<Self::D, Self::NodeId, Self::Node>,
        Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>,
        AsyncRuntime = super::runtime::Runtime,
);

/// Identifies a log entry: its leader's term and node, and its index.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// A leader: its term and its node.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// A vote.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// A log entry.
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// What an entry carries.
pub type Payload = openraft::EntryPayload<Proposal, u64, openraft::BasicNode>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, openraft::BasicNode>;
/// Voters and learners, and the entry that set them.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;

/// The id of the entry at `index` that the leader of `term` on `node` wrote.
pub fn log_id(term: u64, node: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: node }, index)
}
