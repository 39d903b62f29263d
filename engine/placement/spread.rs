//! Spreads the shards of a blob over failure domains, so that the blob tolerates as many failures as the drives allow.
//! Does no I/O.
//!
//! The *levels* of failure domains are, in order of priority: zones, hosts, nodes and file systems. A level on which no
//! failure can be tolerated is ignored, so that it harms neither the tolerance of a narrower level nor the balance of
//! the drives.
//!
//! Each level has a *threshold*: the number of shards that one of its domains holds before it is *crowded*. The
//! *excess* is the number of a blob's shards beyond the threshold, summed over the domains of the level. With a
//! threshold of θ and an excess of e, any t domains hold at most tθ + e shards, and for some θ that bound is exact.
//! `best_thresholds` tries the possible thresholds, once for all partitions.
//!
//! For given thresholds, choosing the least crowded drive for each shard in turn minimises the excess, because the
//! domains *nest*: each lies within one domain of the next wider level. Any other placement can reach that minimum by
//! moving single shards, and each such move lowers the excess.
//!
//! The result is optimal for up to four parity shards, unless a host has nodes in several zones. In the other cases, a
//! narrower level may tolerate fewer failures than it could. The tolerance of a stored blob is always computed from its
//! actual drives ([`super::redundancy`]).

use smallvec::SmallVec;

use super::Profile;

/// The number of kinds of failure domains.
pub const LEVELS: usize = 4;
/// The index of zones in [`Domains`].
pub const ZONE: usize = 0;
/// The index of hosts.
pub const HOST: usize = 1;
/// The index of nodes.
pub const NODE: usize = 2;
/// The index of file systems. Drives that share one fail together.
pub const FILE_SYSTEM: usize = 3;

/// The failure domains of a drive, widest first. Equal numbers on one level mean the same domain.
pub type Domains = [u16; LEVELS];

/// For each level, the number of shards that one domain holds before it is crowded; `None` if the level is ignored.
pub(super) type Thresholds = [Option<u8>; LEVELS];

/// For each level, the number of domains that may fail.
pub(super) type Tolerated = [u8; LEVELS];

/// Indexes into a layout's list of drives.
pub(super) type Positions = SmallVec<usize, 8>;

/// The cost of placing one more shard on a drive. Less is better, and the fields are compared from first to last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// The shard would exceed the [`Limit`].
    exceeds_limit: bool,
    /// For each level, whether the shard would exceed the threshold.
    is_crowded: [bool; LEVELS],
    /// For each level, the number of shards beyond the threshold. Comparing this evens out an excess that cannot be
    /// avoided.
    excess: [u8; LEVELS],
}

/// The most shards of a blob that one domain of a level may hold.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    pub(super) level: usize,
    pub(super) shards: usize,
}

/// The rule by which the shards of one profile are spread.
#[derive(Clone, Copy)]
pub(super) struct Spread<'a> {
    /// The domains of each drive of the layout.
    pub(super) domains: &'a [Domains],
    pub(super) limit: Limit,
    pub(super) thresholds: Thresholds,
}

impl Spread<'_> {
    /// Returns the cost of a shard on the drive at a position, given the positions of the `others`.
    pub(super) fn crowding(&self, position: usize, others: &[usize]) -> Crowding {
        let mut sharing = [0_u8; LEVELS];
        for other in others {
            for (level, count) in sharing.iter_mut().enumerate() {
                *count += u8::from(self.domains[*other][level] == self.domains[position][level]);
            }
        }

        let excess: [u8; LEVELS] = std::array::from_fn(|level| {
            self.thresholds[level].map_or(0, |threshold| {
                (sharing[level] + 1).saturating_sub(threshold)
            })
        });
        Crowding {
            exceeds_limit: usize::from(sharing[self.limit.level]) >= self.limit.shards,
            is_crowded: excess.map(|excess| excess > 0),
            excess,
        }
    }

    /// Returns the least crowded of the `candidates`, given the positions of the `others`. Ties go to the earlier
    /// candidate.
    pub(super) fn best(
        &self,
        candidates: impl Iterator<Item = usize>,
        others: &[usize],
    ) -> Option<usize> {
        let mut best: Option<(Crowding, usize)> = None;
        for position in candidates.filter(|position| !others.contains(position)) {
            let crowding = self.crowding(position, others);
            if crowding == Crowding::default() {
                return Some(position);
            }
            if !crowding.exceeds_limit
                && best.is_none_or(|(least_crowding, _)| crowding < least_crowding)
            {
                best = Some((crowding, position));
            }
        }
        best.map(|(_, position)| position)
    }

    /// Chooses `count` of the `candidates`, preferring earlier ones. Returns fewer if that many do not fit.
    pub(super) fn choose(
        &self,
        candidates: impl Iterator<Item = usize> + Clone,
        count: usize,
    ) -> Positions {
        let mut chosen = Positions::new();
        while chosen.len() < count {
            let Some(next) = self.best(candidates.clone(), &chosen) else {
                break;
            };
            chosen.push(next);
        }
        chosen
    }

    /// Moves single shards for as long as that reduces their crowding. After [`Spread::choose`], an improvement is
    /// possible only if the domains do not nest.
    pub(super) fn improve(
        &self,
        candidates: impl Iterator<Item = usize> + Clone,
        chosen: &mut Positions,
    ) {
        let mut shard = 0;
        while shard < chosen.len() {
            let mut others = chosen.clone();
            let current = others.remove(shard);
            let best = self.best(candidates.clone(), &others).unwrap_or(current);
            if self.crowding(best, &others) < self.crowding(current, &others) {
                chosen[shard] = best;
                shard = 0;
            } else {
                shard += 1;
            }
        }
    }

    /// Returns how many domain failures on a level a blob is guaranteed to tolerate if this rule places it on the
    /// `usable` drives.
    fn guaranteed(&self, usable: &[usize], profile: Profile, level: usize) -> u8 {
        let Some(threshold) = self.thresholds[level] else {
            return 0;
        };

        let chosen = self.choose(usable.iter().copied(), profile.shards());
        let excess = (0..chosen.len())
            .filter(|&shard| self.crowding(chosen[shard], &chosen[..shard]).is_crowded[level])
            .count() as u8;
        profile.m.saturating_sub(excess) / threshold
    }

    /// Finds the best thresholds of this level and the narrower ones, given the thresholds of the
    /// wider levels.
    fn search(self, usable: &[usize], profile: Profile, level: usize) -> (Tolerated, Thresholds) {
        if level == LEVELS {
            return ([0; LEVELS], self.thresholds);
        }

        // Try each threshold, highest first, and keep those that tolerate the most failures on this level.
        let mut options = Vec::new();
        for threshold in (1..=profile.m).rev() {
            let mut option = self;
            option.thresholds[level] = Some(threshold);
            options.push((option.guaranteed(usable, profile, level), option));
        }

        let max_tolerated = options
            .iter()
            .map(|(tolerated, _)| *tolerated)
            .max()
            .unwrap_or(0);
        if max_tolerated == 0 {
            return self.search(usable, profile, level + 1);
        }

        options.retain(|(tolerated, _)| *tolerated == max_tolerated);
        if max_tolerated == 1 {
            // The highest threshold allows every placement that tolerates one failure, so a lower one cannot help the
            // narrower levels.
            options.truncate(1);
        }

        let results = options
            .into_iter()
            .map(|(_, option)| option.search(usable, profile, level + 1));
        // Among equal results, choose the one with the highest thresholds, which leaves the most freedom to the
        // weights.
        let (mut tolerated, thresholds) = results
            .rev()
            .max_by_key(|(tolerated, _)| *tolerated)
            .unwrap_or_default();
        tolerated[level] = max_tolerated;
        (tolerated, thresholds)
    }
}

/// Returns how many domains of each level may fail in the worst case, if the shards are in these `domains` and `margin`
/// shards may be lost.
pub(super) fn tolerated(domains: &[Domains], margin: usize) -> Tolerated {
    std::array::from_fn(|level| {
        let mut level_domains: SmallVec<u16, 8> =
            domains.iter().map(|domains| domains[level]).collect();
        level_domains.sort_unstable();

        // The worst failures hit the domains with the most shards.
        let mut sizes: SmallVec<usize, 8> =
            level_domains.chunk_by(u16::eq).map(<[u16]>::len).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        (1..=sizes.len())
            .take_while(|count| sizes[..*count].iter().sum::<usize>() <= margin)
            .count() as u8
    })
}

/// Returns the most failures that a blob on the `usable` drives can tolerate, giving priority to wider levels, and the
/// thresholds that achieve this.
pub(super) fn best_thresholds(
    domains: &[Domains],
    limit: Limit,
    usable: &[usize],
    profile: Profile,
) -> (Tolerated, Thresholds) {
    let unconstrained = Spread {
        domains,
        limit,
        thresholds: [None; LEVELS],
    };
    unconstrained.search(usable, profile, 0)
}
