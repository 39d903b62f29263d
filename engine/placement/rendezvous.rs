//! Orders the drives for each partition by weighted rendezvous hashing (Thaler and Ravishankar 1998; with weights:
//! Schindelhauer and Schomaker 2005). Does no I/O.
//!
//! Each drive has a pseudo-random distance from the partition, and a drive of twice the weight is nearest twice as
//! often. So a new drive takes its share from all others, and nothing else changes. Only integer arithmetic and the
//! basic operations of IEEE 754 are used, so every node computes the same order.
//!
//! A blob takes several drives, but only a limited number from one failure domain. With plain weights the small drives
//! and domains would therefore get more than their share. The weights are adjusted to remove this bias. For some
//! constant t, a drive or domain whose weight is w is among the nearest with a probability of about 1 - e^(-tw) (Rosén
//! 1997, "Asymptotic theory for order sampling"), which can be solved for w.
//!
//! Here, a *unit* is a drive or a failure domain from which a blob takes at most one shard. A *group* is a wider
//! failure domain, from which a blob takes a limited number of shards. It has nothing to do with placement groups.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::{DriveId, PARTITIONS, Partition};
use crate::ids::mix64;

/// The highest probability with which a unit is among the nearest. Certainty would need an infinite weight.
const PROBABILITY_MAX: f64 = 255.0 / 256.0;
/// The number of bisection steps used to solve an equation.
const BISECTIONS: u32 = 48;
/// Dividing a probability by this makes it so small that the correction of the weights is negligible.
const NO_CORRECTION_DIVISOR: f64 = 1024.0;

/// The positions of the drives, nearest first.
type Order = Box<[u16]>;

/// The properties of a drive that determine its rank.
#[derive(Clone, Copy, Debug)]
pub(super) struct RankedDrive {
    pub(super) id: DriveId,
    /// The corrected weight.
    pub(super) weight: u64,
    /// Whether the drive has the blob's class. Such drives come before all others.
    pub(super) is_preferred: bool,
}

/// The order of the drives for each partition, computed on first use.
#[derive(Clone, Debug)]
pub(super) struct Orders {
    drives: Vec<RankedDrive>,
    by_partition: Box<[OnceCell<Order>]>,
}

impl Orders {
    pub(super) fn new(drives: Vec<RankedDrive>) -> Orders {
        Orders {
            drives,
            by_partition: vec![OnceCell::new(); PARTITIONS.into()].into(),
        }
    }

    /// Returns the positions of the drives, nearest first.
    pub(super) fn of(&self, partition: Partition) -> &[u16] {
        self.by_partition[usize::from(partition % PARTITIONS)].get_or_init(|| {
            let mut order = Vec::with_capacity(self.drives.len());
            for (position, drive) in (0_u16..).zip(&self.drives) {
                order.push((
                    u128::from(distance(partition, drive.id)),
                    u128::from(drive.weight).max(1),
                    position,
                ));
            }

            // By distance divided by weight. The sort is stable, so equal drives stay ordered by id.
            order.sort_by(|(a_distance, a_weight, _), (b_distance, b_weight, _)| {
                (a_distance * b_weight).cmp(&(b_distance * a_weight))
            });
            order.sort_by_key(|(_, _, position)| !self.drives[usize::from(*position)].is_preferred);
            order.into_iter().map(|(_, _, position)| position).collect()
        })
    }
}

/// A drive that gets shards, as input to [`correct_weights`].
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    /// The position of the drive in the layout.
    pub(super) position: usize,
    /// The drive's uncorrected weight, at least 1.
    pub(super) weight: u64,
    /// The domain, or the drive itself, from which a blob takes at most one shard.
    pub(super) unit: u16,
    /// The wider domain from which a blob takes a limited number of shards.
    pub(super) group: u16,
}

/// Returns the position and the corrected weight of each candidate. Each blob has `shards` shards, of which at most
/// `group_limit` may be in the same group.
pub(super) fn correct_weights(
    candidates: &[Candidate],
    shards: usize,
    group_limit: usize,
) -> Vec<(usize, u64)> {
    // The weight of each unit, by group.
    let mut groups: BTreeMap<u16, BTreeMap<u16, f64>> = BTreeMap::new();
    for candidate in candidates {
        let units = groups.entry(candidate.group).or_default();
        *units.entry(candidate.unit).or_default() += candidate.weight as f64;
    }

    // `capacity` is the most shards that a group can take, and `share` is how many it gets when the weights are scaled.
    let capacity = |units: &BTreeMap<u16, f64>| units.len().min(group_limit) as f64;
    let share = |units: &BTreeMap<u16, f64>, scale: f64| {
        capacity(units).min(scale * units.values().sum::<f64>())
    };
    let share_scale = solve(shards as f64, |scale| {
        groups.values().map(|units| share(units, scale)).sum()
    });

    // Find the scale for each group at which its units get the group's share. If every group is used to its limit, or
    // there is only one group, a unit competes only within its group.
    let is_independent =
        groups.len() == 1 || groups.values().map(capacity).sum::<f64>() <= shards as f64;
    let mut scales = BTreeMap::new();
    for (group, units) in &groups {
        let limit = if is_independent {
            units.len()
        } else {
            group_limit
        };
        let target_shards = share(units, share_scale).min(capacity(units) * PROBABILITY_MAX);
        let takes_one_unit = shards == 1 || (is_independent && capacity(units) == 1.0);
        // Where only one unit is chosen, plain weights have no bias. Solve for a tiny probability there, for which the
        // correction leaves the ratios of the weights as they are.
        let target_shards = if takes_one_unit {
            target_shards / NO_CORRECTION_DIVISOR
        } else {
            target_shards
        };
        let scale = solve(target_shards, |scale| {
            expected_shards(units.values(), scale, limit)
        });
        scales.insert(*group, scale);
    }

    // Solve 1 - e^(-tw) = probability for w. Only the ratios of the weights matter, so the base of the logarithm and
    // the shift by 16 bits have no effect on the order. A unit's drives share its weight in proportion to their own.
    let mut weights = Vec::with_capacity(candidates.len());
    for candidate in candidates {
        let unit_weight = groups[&candidate.group][&candidate.unit];
        let left_out = 1.0 - (scales[&candidate.group] * unit_weight).min(PROBABILITY_MAX);
        let corrected = (minus_log2((left_out * u64::MAX as f64) as u64) << 16) as f64;
        let weight = (corrected * candidate.weight as f64 / unit_weight) as u64;
        weights.push((candidate.position, weight));
    }
    weights
}

/// Returns the expected number of units that are among the nearest, counting at most `limit`, if
/// each unit's probability is `scale` times its weight.
fn expected_shards<'a>(
    weights: impl ExactSizeIterator<Item = &'a f64>,
    scale: f64,
    limit: usize,
) -> f64 {
    let is_limited = limit < weights.len();
    let probabilities = weights.map(|weight| (scale * weight).min(PROBABILITY_MAX));
    if !is_limited {
        return probabilities.sum();
    }

    // The probabilities that exactly 0, 1, ... units are among the nearest.
    let mut exactly = vec![0.0; limit];
    exactly[0] = 1.0;
    for probability in probabilities {
        for count in (1..limit).rev() {
            exactly[count] =
                exactly[count] * (1.0 - probability) + exactly[count - 1] * probability;
        }
        exactly[0] *= 1.0 - probability;
    }

    let shortfall: f64 = exactly
        .iter()
        .enumerate()
        .map(|(count, chance)| (limit - count) as f64 * chance)
        .sum();
    limit as f64 - shortfall
}

/// Returns the scale of the weights at which an increasing `function` reaches `target`. If the function never does,
/// returns a scale that saturates every weight.
fn solve(target: f64, function: impl Fn(f64) -> f64) -> f64 {
    // Find an upper bound within a factor of 16 of the solution, and then bisect.
    let mut high = 64.0;
    while high > f64::MIN_POSITIVE && function(high / 16.0) >= target {
        high /= 16.0;
    }

    let mut low = 0.0;
    for _ in 0..BISECTIONS {
        let middle = (low + high) / 2.0;
        if function(middle) >= target {
            high = middle;
        } else {
            low = middle;
        }
    }
    high
}

/// Fractional bits of a fixed-point distance.
const FRACTION_BITS: u32 = 32;

/// The distance of a drive from a partition: -log2 of a hash between 0 and 1, and so exponentially distributed.
fn distance(partition: Partition, drive: DriveId) -> u64 {
    minus_log2(mix64(mix64(u64::from(drive.0)) ^ u64::from(partition)) | 1)
}

/// Returns `-log2(fraction / 2^64)` as a fixed-point number with [`FRACTION_BITS`] fractional bits.
/// `fraction` must not be zero.
fn minus_log2(fraction: u64) -> u64 {
    let whole = fraction.leading_zeros();
    // The mantissa is in [1, 2), with 63 fractional bits. Squaring it doubles its logarithm, and the next bit of the
    // logarithm is 1 if the square reaches 2.
    let mut mantissa = fraction << whole;
    let mut logarithm = 0;
    for _ in 0..FRACTION_BITS {
        let square = u128::from(mantissa) * u128::from(mantissa);
        let carry = (square >> 127) as u32;
        mantissa = (square >> (63 + carry)) as u64;
        logarithm = (logarithm << 1) | u64::from(carry);
    }

    (u64::from(whole + 1) << FRACTION_BITS) - logarithm
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_distance_is_a_logarithm() {
        for (partition, drive) in [(0, 1), (17, 2), (4095, 9), (3, 0x2_0001)] {
            let hash = mix64(mix64(u64::from(drive)) ^ u64::from(partition)) | 1;
            let exact = 64.0 - (hash as f64).log2();
            let found = distance(partition, DriveId(drive)) as f64
                / f64::from(1 << 16)
                / f64::from(1 << 16);
            assert!((found - exact).abs() < 1e-6, "{found} for {exact}");
        }
    }
}
