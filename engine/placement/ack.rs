//! Decides whether enough shards of a write are durable to acknowledge it. Does no I/O.
//!
//! At least k+1 shards must be durable (all k if there is no parity), so that losing any one shard loses no data. A
//! node may hold several shards, so a write with missing shards must also pass [`survives_node_loss`]. Missing shards
//! are listed in the blob's record, and repaired later.

use crate::placement::{DriveId, Profile};

/// The state of one shard of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// Still being written.
    Pending,
    /// On stable storage.
    Durable,
    /// The shard's node could not store it, or cannot be reached.
    Failed,
}

/// What to do about the write now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Wait for more shards.
    Wait,
    /// Acknowledge the write, although the shards in `missing` failed.
    Acknowledge {
        /// Bit i is shard i.
        missing: u64,
    },
    /// Refuse the write, because it cannot be made durable enough now.
    Refuse,
}

/// Returns the minimum number of durable shards needed to acknowledge a write.
pub const fn write_quorum(profile: Profile) -> usize {
    profile.k as usize + if profile.m == 0 { 0 } else { 1 }
}

/// Whether a blob survives the loss of any one node without the shards in `missing` (bit i is shard i). Returns true if
/// all `drives` are on one node, because a single node makes no such promise.
pub fn survives_node_loss(profile: Profile, drives: &[DriveId], missing: u64) -> bool {
    if drives.iter().all(|drive| drive.node() == drives[0].node()) {
        return true;
    }

    drives.iter().all(|lost| {
        let survivors = drives
            .iter()
            .enumerate()
            .filter(|(shard, drive)| missing & (1 << shard) == 0 && drive.node() != lost.node());
        survivors.count() >= profile.k.into()
    })
}

/// Decides the outcome of a write from the states of its k+m shards.
///
/// # Panics
/// If there is not one state per shard.
pub fn decide(profile: Profile, shards: &[ShardState]) -> Decision {
    assert_eq!(shards.len(), profile.shards(), "one state per shard");

    let failed = shards
        .iter()
        .filter(|state| **state == ShardState::Failed)
        .count();
    let quorum = write_quorum(profile);
    if shards.len() - failed < quorum {
        return Decision::Refuse;
    }
    if shards.contains(&ShardState::Pending) {
        return Decision::Wait;
    }

    let mut missing = 0;
    for (shard, state) in shards.iter().enumerate() {
        if *state == ShardState::Failed {
            missing |= 1 << shard;
        }
    }
    Decision::Acknowledge { missing }
}

#[cfg(test)]
mod tests {
    use super::ShardState::{Durable, Failed, Pending};
    use super::*;

    #[test]
    fn the_table_of_decisions() {
        let one = Profile { k: 1, m: 0 };
        let pair = Profile { k: 1, m: 1 };
        let six = Profile { k: 4, m: 2 };
        let healthy = Decision::Acknowledge { missing: 0 };
        let table: &[(Profile, &[ShardState], Decision)] = &[
            (one, &[Pending], Decision::Wait),
            (one, &[Durable], healthy),
            (one, &[Failed], Decision::Refuse),
            (pair, &[Durable, Durable], healthy),
            (pair, &[Durable, Failed], Decision::Refuse),
            (
                six,
                &[Durable, Durable, Durable, Durable, Durable, Pending],
                Decision::Wait,
            ),
            (six, &[Durable; 6], healthy),
            (
                six,
                &[Durable, Durable, Failed, Durable, Durable, Durable],
                Decision::Acknowledge { missing: 0b100 },
            ),
            (
                six,
                &[Durable, Durable, Failed, Durable, Durable, Pending],
                Decision::Wait,
            ),
            (
                six,
                &[Durable, Durable, Failed, Durable, Failed, Pending],
                Decision::Refuse,
            ),
        ];
        for (profile, shards, decision) in table {
            assert_eq!(
                decide(*profile, shards),
                *decision,
                "{profile:?} {shards:?}"
            );
        }
    }

    #[test]
    fn a_write_with_missing_shards_must_survive_the_loss_of_its_fullest_node() {
        let survives = |nodes: [u16; 6], missing| {
            let drives: Vec<_> = (0..)
                .zip(nodes)
                .map(|(number, node)| DriveId::new(node, number))
                .collect();
            survives_node_loss(Profile { k: 4, m: 2 }, &drives, missing)
        };
        assert!(survives([1, 2, 3, 4, 5, 6], 0b100));
        assert!(!survives([1, 2, 3, 4, 5, 6], 0b101));
        assert!(survives([1, 1, 2, 2, 3, 3], 0));
        assert!(!survives([1, 1, 2, 2, 3, 3], 0b1));
        assert!(
            survives([1, 1, 2, 3, 4, 5], 0b10),
            "the node with two shards got only one"
        );
        assert!(!survives([1, 1, 2, 3, 4, 5], 0b100));
        assert!(
            !survives([1, 1, 1, 1, 1, 2], 0b10_0000),
            "all durable shards are on one of two nodes"
        );
        assert!(
            survives([1; 6], 0b1),
            "a single node promises nothing about its own loss"
        );
    }
}
