//! Erasure coding: stripes a blob over k data shards and m parity shards, so that any k of them restore it.
//!
//! The payload is cut into blocks ([`crate::frame`]), which are assigned to the data shards round-robin. The blocks
//! with the same index in their shards form a *stripe*. A stripe's parity is computed from its data blocks alone, so a
//! lost block is restored from its own stripe. For k = 2, m = 1 and five blocks:
//!
//! ```text
//!         stripe 0  1  2
//! shard 0        0  2  4
//! shard 1        1  3
//! shard 2        p  p  p
//! ```
//!
//! With k = 1, every shard is a whole copy of the blob.

mod codec;
mod restore;

pub use codec::{REED_SOLOMON, encode, rebuild};
pub use restore::{restore_block, restore_tag};

use crate::frame::{block_count, padded, payload_of_block};
use crate::limits::BLOCK_PAYLOAD_BYTES;
use crate::placement::Profile;

/// The shard and stripe of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The shard index.
    pub shard: u8,
    /// The stripe, which is also the block's index in its shard.
    pub stripe: u64,
}

impl Position {
    /// Returns the position of block `block` of the payload.
    pub fn of_block(profile: Profile, block: u64) -> Position {
        let k = u64::from(profile.k);
        Position {
            shard: (block % k) as u8,
            stripe: block / k,
        }
    }
}

/// How the blocks of one blob are distributed over its shards and stripes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StripeLayout {
    /// The numbers of data and parity shards.
    pub profile: Profile,
    /// Payload bytes of the blob.
    pub size: u64,
}

impl StripeLayout {
    /// Returns the number of stripes, which is also the number of blocks in each parity shard and in the first data
    /// shard.
    pub fn stripes(&self) -> u64 {
        block_count(self.size).div_ceil(self.profile.k.into())
    }

    /// Returns the payload length of the block at `position`, or 0 if there is no such block. A parity payload is as
    /// long as the longest data payload of its stripe, plus padding.
    pub fn payload(&self, position: Position) -> usize {
        let k = self.profile.k;
        let in_stripe = if position.shard < k {
            position.shard
        } else {
            0
        };
        let payload = payload_of_block(
            self.size,
            position.stripe * u64::from(k) + u64::from(in_stripe),
        );

        if position.shard < k || k == 1 {
            payload
        } else {
            padded(payload)
        }
    }

    /// Returns the payload length of a whole shard, in bytes. Only the shard's last block can be short.
    pub fn shard_payload(&self, shard: u8) -> u64 {
        // All blocks before the last stripe are full. This shard may have no block in the last stripe.
        let stripe = self.stripes().saturating_sub(1);
        let last_payload = self.payload(Position { shard, stripe });
        stripe * BLOCK_PAYLOAD_BYTES as u64 + last_payload as u64
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_diagram_in_the_module_comment_is_correct() {
        let layout = StripeLayout {
            profile: Profile { k: 2, m: 1 },
            size: 5 * BLOCK_PAYLOAD_BYTES as u64,
        };
        let positions: Vec<(u8, u64)> = (0..5)
            .map(|block| Position::of_block(layout.profile, block))
            .map(|Position { shard, stripe }| (shard, stripe))
            .collect();
        assert_eq!(positions, [(0, 0), (1, 0), (0, 1), (1, 1), (0, 2)]);
        assert_eq!(layout.stripes(), 3);
        assert_eq!(
            [0, 1, 2].map(|shard| layout.shard_payload(shard) / BLOCK_PAYLOAD_BYTES as u64),
            [3, 2, 3]
        );
    }

    #[test]
    fn parity_is_as_long_as_the_longest_block_of_its_stripe() {
        let payloads = |profile: Profile, size| {
            let layout = StripeLayout { profile, size };
            (0..profile.shards())
                .map(|shard| layout.shard_payload(shard as u8))
                .collect::<Vec<_>>()
        };
        assert_eq!(payloads(Profile { k: 2, m: 1 }, 0), [0, 0, 0]);
        assert_eq!(payloads(Profile { k: 2, m: 1 }, 5), [5, 0, 8]);
        assert_eq!(
            payloads(Profile { k: 2, m: 1 }, 65_504 + 5),
            [65_504, 5, 65_504]
        );
        assert_eq!(payloads(Profile { k: 1, m: 1 }, 5), [5, 5]);
    }

    proptest! {
        #[test]
        fn the_data_shards_hold_the_payload(nodes in 1usize..9, size in 0u64..20_000_000) {
            let layout = StripeLayout { profile: Profile::for_nodes(nodes), size };
            let blocks = (0..block_count(size)).map(|block| {
                let position = Position::of_block(layout.profile, block);
                assert_eq!(layout.payload(position), payload_of_block(size, block));
                assert!(position.stripe < layout.stripes());
                layout.payload(position) as u64
            });
            prop_assert_eq!(blocks.sum::<u64>(), size);
            let shards = (0..layout.profile.k).map(|shard| layout.shard_payload(shard));
            prop_assert_eq!(shards.sum::<u64>(), size);
        }
    }
}
