//! The members that this node knows, each with its *pinned key*: the public key in its member record. Decides whether a
//! peer is a member, without I/O.
//!
//! Every member holds the CA key, and keeps it after its removal. A valid certificate therefore does not prove
//! membership.

use std::collections::BTreeMap;

use engine::ids::NodeId;
use raft::state::record::{MemberRecord, MemberState};

/// The error message for a removed node.
pub const REMOVED: &str = "this node was removed from the cluster: join with a new data directory";

/// The identity that a peer has proven in the handshake, and the number that it claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerId {
    pub node: NodeId,
    pub key: Vec<u8>,
    pub number: u16,
}

/// Whether a peer is a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Member,
    /// The peer may have joined after the last entry that this node has applied.
    Unknown,
    /// The peer has a member's id, but a different key. It may have been readmitted after the last entry that this node
    /// has applied.
    OtherKey,
    /// The peer was a member.
    Removed,
    /// The peer contradicts the known members, for this reason.
    Refused(&'static str),
}

/// The members by number, including removed ones.
#[derive(Default)]
pub struct KnownMembers(BTreeMap<u16, MemberRecord>);

impl KnownMembers {
    /// Updates a member's record. A removed member stays removed, even while a replay of the log shows it as active
    /// again.
    pub fn update(&mut self, number: u16, record: &MemberRecord) {
        if self
            .0
            .get(&number)
            .is_none_or(|current| current.state() != MemberState::Removed)
        {
            self.0.insert(number, record.clone());
        }
    }

    /// All members.
    pub fn members(&self) -> &BTreeMap<u16, MemberRecord> {
        &self.0
    }

    /// Whether any member has been removed. A removed node still holds the CA key.
    pub fn has_removed(&self) -> bool {
        self.0
            .values()
            .any(|record| record.state() == MemberState::Removed)
    }

    /// Checks a peer's id, key and number against the known members.
    pub fn verdict(&self, peer: &PeerId) -> Verdict {
        match self
            .0
            .iter()
            .find(|(_, record)| record.node_id.to_bytes() == peer.node.0)
        {
            Some((_, record)) if record.state() == MemberState::Removed => Verdict::Removed,
            Some((number, record)) if *number == peer.number && !record.has_key(&peer.key) => {
                Verdict::OtherKey
            }
            Some((number, _)) if *number == peer.number => Verdict::Member,
            // Member numbers begin at 1, so a peer that claims 0 cannot be a new member.
            None if peer.number > 0 && !self.0.contains_key(&peer.number) => Verdict::Unknown,
            _ => Verdict::Refused("the member number does not match the node id"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_or_a_wrong_number_or_key_is_refused() {
        let mut known_members = KnownMembers::default();
        for (byte, state) in [
            (1, MemberState::Active),
            (2, MemberState::Removed),
            (2, MemberState::Active),
        ] {
            let node_id = [byte; 16].into();
            let public_key = vec![byte];
            known_members.update(
                byte.into(),
                &MemberRecord {
                    node_id,
                    public_key,
                    state: state.into(),
                    ..MemberRecord::default()
                },
            );
        }
        let verdict = |(node, key, number)| {
            known_members.verdict(&PeerId {
                node: NodeId([node; 16]),
                key: vec![key],
                number,
            })
        };
        assert_eq!(
            [(1, 1, 1), (4, 4, 4), (1, 9, 1)].map(verdict),
            [Verdict::Member, Verdict::Unknown, Verdict::OtherKey]
        );
        assert_eq!(verdict((2, 2, 2)), Verdict::Removed);
        for peer in [(1, 1, 4), (4, 4, 1), (4, 4, 2), (4, 4, 0)] {
            assert!(matches!(verdict(peer), Verdict::Refused(_)), "{peer:?}");
        }
    }
}
