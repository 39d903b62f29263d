//! The operation mix: the kinds of client operations and their weights.

use engine::io::sim::Random;

/// The kinds of operations.
#[derive(Clone, Copy, Debug)]
pub enum Op {
    Pipeline,
    Put,
    Create,
    Replace,
    Get,
    GetRange,
    GetOrHead,
    GetAttributes,
    Delete,
    DeleteIfMatch,
    DeleteMany,
    List,
    Copy,
    Multipart,
    UseBucket,
    UseVersions,
}

/// Each kind with its weight.
const MIX: [(Op, u64); 16] = [
    (Op::Pipeline, 9),
    (Op::Put, 26),
    (Op::Create, 6),
    (Op::Replace, 6),
    (Op::Get, 16),
    (Op::GetRange, 6),
    (Op::GetOrHead, 6),
    (Op::GetAttributes, 2),
    (Op::Delete, 5),
    (Op::DeleteIfMatch, 3),
    (Op::DeleteMany, 3),
    (Op::List, 9),
    (Op::Copy, 3),
    (Op::Multipart, 9),
    (Op::UseBucket, 2),
    (Op::UseVersions, 3),
];

impl Op {
    /// Draws an operation by weight.
    pub fn draw(random: &mut Random) -> Op {
        let mut left = random.below(MIX.iter().map(|(_, weight)| weight).sum());
        for (kind, weight) in MIX {
            if left < weight {
                return kind;
            }
            left -= weight;
        }
        Op::Put
    }

    /// Draws an operation uniformly.
    pub fn any(random: &mut Random) -> Op {
        MIX[random.index(MIX.len())].0
    }
}
