//! The profile and the weights of versions before generation 8.
//!
//! A cluster uses them until all of its members are upgraded ([`super::Policy::is_legacy`]),
//! because all nodes must plan alike. Their results must never change.

use std::collections::BTreeMap;

use super::Layout;
use crate::placement::Profile;
use crate::placement::rendezvous::minus_log2;
use crate::placement::spread::{FILE_SYSTEM, ZONE};

impl Layout {
    /// Returns the pinned profile if the drives can hold it, and otherwise `basic`.
    pub(super) fn legacy_profile(&self, basic: Profile) -> Profile {
        match self.policy.pinned {
            Some(pinned) if self.allows(pinned) => pinned,
            _ => basic,
        }
    }

    /// Returns the weight of each drive. The weights are corrected only for the cluster's profile,
    /// and only if that profile has fewer shards than there are domains on the widest level.
    pub(super) fn legacy_weights(&self) -> Vec<u64> {
        let shards = self.profile.shards();
        for level in ZONE..=FILE_SYSTEM {
            let mut sums: BTreeMap<u16, u128> = BTreeMap::new();
            for position in (0..self.drives.len()).filter(|position| self.is_active(*position)) {
                let sum = sums.entry(self.legacy_domain(position, level)).or_default();
                *sum += u128::from(self.drives[position].weight.max(1));
            }
            if (2..sums.len()).contains(&shards) {
                let total = sums.values().sum();
                let mut weights = Vec::with_capacity(self.drives.len());
                for (position, drive) in self.drives.iter().enumerate() {
                    weights.push(match sums.get(&self.legacy_domain(position, level)) {
                        Some(sum) => corrected_weight(drive.weight, *sum, total, shards),
                        None => 1,
                    });
                }
                return weights;
            }
            if sums.len() > 1 {
                break;
            }
        }
        self.drives.iter().map(|drive| drive.weight).collect()
    }

    /// Returns the domain of the drive at a position. Each drive counts as its own file system.
    fn legacy_domain(&self, position: usize, level: usize) -> u16 {
        if level == FILE_SYSTEM {
            position as u16
        } else {
            self.domains[position][level]
        }
    }
}

/// Returns the weight of a drive if a blob takes at most one of its `shards` from the drive's
/// domain. `total` is the weight of all domains.
fn corrected_weight(weight: u64, domain_weight: u128, total: u128, shards: usize) -> u64 {
    // As a fraction of 2^32. No domain can get more than one shard of every blob.
    let share = ((domain_weight * shards as u128) << 32) / total;
    let left_out = (1u128 << 32)
        .saturating_sub(share)
        .clamp(1 << 24, (1 << 32) - 1);
    let corrected = u128::from(minus_log2((left_out << 32) as u64)) << 16;
    u64::try_from(corrected * u128::from(weight) / domain_weight).unwrap_or(u64::MAX)
}
