//! The drives of a cluster with their failure domains, and the choice of drives for a blob's shards. Does no I/O.
//!
//! The drives of a partition are ordered by weighted rendezvous hashing (Thaler and Ravishankar 1998; with weights:
//! Schindelhauer and Schomaker 2005): each drive has a pseudo-random distance from the partition, and a drive of twice
//! the weight is nearest twice as often. So a new drive takes its share from all others, and nothing else changes. Only
//! integer arithmetic is used, so every node computes the same order.
//!
//! Shards are spread over zones first, then over hosts, then over nodes. Two shards never share a drive. With several
//! nodes, no node gets more shards than the profile can lose.

use std::cell::OnceCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::{DriveId, DriveIds, PARTITIONS, Partition, Profile};
use crate::ids::mix64;

/// The committed state of a drive, which includes that of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It holds shards and gets new ones.
    Active,
    /// It has been down for so long that its shards are rebuilt elsewhere. It still counts for the profile.
    Out,
    /// Its shards move elsewhere, and it does not count for the profile.
    Draining,
}

/// A drive that can hold shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutDrive {
    /// The drive.
    pub id: DriveId,
    /// Its share of the shards, relative to that of others: its capacity in bytes.
    pub weight: u64,
    /// Its node's zone, the widest failure domain.
    pub zone: String,
    /// Its node's machine, a failure domain within the zone.
    pub host: String,
    /// Its state.
    pub role: Role,
}

/// The failure domains of a drive, widest first: zone, host and node. Equal numbers mean the same domain.
pub type Domains = [u16; 3];

/// The drives that have not been removed, and the profile for new blobs.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Ordered by id.
    drives: Vec<LayoutDrive>,
    domains: Vec<Domains>,
    /// The weights for rendezvous hashing; see [`Layout::corrected_weights`].
    weights: Vec<u64>,
    /// The number of nodes that have a drive which is not draining.
    nodes: usize,
    profile: Profile,
    is_optimizing: bool,
    /// See [`Layout::keeping_all_that_fits`].
    keeps_all_that_fits: bool,
    /// For each partition, the positions in `drives`, nearest first. Computed at first use.
    orders: OnceCell<Box<[Order]>>,
}

type Order = OnceCell<Box<[u32]>>;

impl Default for Layout {
    fn default() -> Layout {
        Layout::new(Vec::new(), None, None)
    }
}

impl Layout {
    /// Creates a layout. The `pinned` profile applies if the drives can hold it. Blobs are re-encoded merely to save
    /// space only if the resulting profile is `optimize_to`.
    pub fn new(
        mut drives: Vec<LayoutDrive>,
        pinned: Option<Profile>,
        optimize_to: Option<Profile>,
    ) -> Layout {
        drives.sort_unstable_by_key(|drive| drive.id);
        let first = |same: &dyn Fn(&LayoutDrive) -> bool| drives.iter().position(same).unwrap_or(0) as u16;
        let domains_of = |drive: &LayoutDrive| {
            let host = first(&|other| other.zone == drive.zone && other.host == drive.host);
            [first(&|other| other.zone == drive.zone), host, drive.id.node()]
        };
        let domains = drives.iter().map(domains_of).collect();
        let (profile, orders) = (Profile::for_nodes(1), OnceCell::new());
        let mut layout = Layout {
            drives,
            domains,
            weights: Vec::new(),
            nodes: 0,
            profile,
            is_optimizing: false,
            keeps_all_that_fits: false,
            orders,
        };
        let stays = |drive: &LayoutDrive| drive.role != Role::Draining;
        let nodes = layout.drives_per_node(stays).count();
        layout.nodes = nodes;
        layout.profile = pinned.filter(|pinned| layout.allows(*pinned)).unwrap_or(layout.ladder(stays));
        layout.is_optimizing = optimize_to == Some(layout.profile);
        layout.weights = layout
            .corrected_weights()
            .unwrap_or_else(|| layout.drives.iter().map(|drive| drive.weight).collect());
        layout
    }

    /// A blob takes at most one shard from each of the widest failure domains, so with plain weights the small domains get more
    /// than their share. A domain of weight w is among the nearest with a probability of about 1 - e^(-tw) (Rosén 1997,
    /// "Asymptotic theory for order sampling"); this solves that for w. `None` if every blob needs all of these domains.
    fn corrected_weights(&self) -> Option<Vec<u64>> {
        let domain =
            |level: usize, at: usize| self.domains[at].get(level).map_or(at, |number| usize::from(*number));
        let sums_at = |level: usize| {
            let mut sums: BTreeMap<usize, u128> = BTreeMap::new();
            for (at, drive) in self.drives.iter().enumerate().filter(|(_, drive)| drive.role == Role::Active)
            {
                *sums.entry(domain(level, at)).or_default() += u128::from(drive.weight.max(1));
            }
            (level, sums)
        };
        let (level, sums) = (0..4).map(sums_at).find(|(_, sums)| sums.len() > 1)?;
        let (shards, total) = (self.profile.shards(), sums.values().sum::<u128>());
        let corrected = |(at, drive): (usize, &LayoutDrive)| {
            let Some(sum) = sums.get(&domain(level, at)) else { return 1 };
            // As a fraction of 2^32. No domain can get more than one shard of every blob.
            let share = ((sum * shards as u128) << 32) / total;
            let left_out = (1u128 << 32).saturating_sub(share).clamp(1 << 24, (1 << 32) - 1);
            let weight = u128::from(minus_log2((left_out << 32) as u64)) << 16;
            u64::try_from(weight * u128::from(drive.weight) / sum).unwrap_or(u64::MAX)
        };
        (2..sums.len()).contains(&shards).then(|| self.drives.iter().enumerate().map(corrected).collect())
    }

    /// The drives, ordered by id.
    pub fn drives(&self) -> &[LayoutDrive] {
        &self.drives
    }

    /// Returns a drive's position in [`Layout::drives`]; `None` if it was removed or never existed.
    pub fn position(&self, id: DriveId) -> Option<usize> {
        self.drives.binary_search_by_key(&id, |drive| drive.id).ok()
    }

    /// Returns a drive; `None` if it was removed or never existed.
    pub fn drive(&self, id: DriveId) -> Option<&LayoutDrive> {
        self.position(id).map(|at| &self.drives[at])
    }

    /// Returns the failure domains of the drive at a position.
    pub fn domains(&self, position: usize) -> Domains {
        self.domains[position]
    }

    /// The profile of large blobs while all drives work.
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// Whether blobs are re-encoded even if that only saves space.
    pub fn is_optimizing(&self) -> bool {
        self.is_optimizing
    }

    /// Whether shards are spread over several nodes, so that every blob must survive the loss of one.
    pub fn has_several_nodes(&self) -> bool {
        self.nodes > 1
    }

    /// Whether an operator may pin this profile: the drives that stay can hold it, and with several nodes it has parity.
    pub fn allows(&self, profile: Profile) -> bool {
        profile.is_supported()
            && (profile.m > 0 || !self.has_several_nodes())
            && self.fits(profile, |drive| drive.role != Role::Draining)
    }

    /// Whether the `usable` drives can hold all shards of a profile.
    pub fn fits(&self, profile: Profile, usable: impl Fn(&LayoutDrive) -> bool) -> bool {
        let most = self.shards_per_node(profile);
        self.drives_per_node(usable).map(|drives| drives.min(most)).sum::<usize>() >= profile.shards()
    }

    /// Makes [`Layout::may_keep`] ask only whether a profile fits, as earlier versions do. All nodes must plan alike, because
    /// each leaves a step to the node that its own plan names.
    pub fn keeping_all_that_fits(self) -> Layout {
        Layout { keeps_all_that_fits: true, ..self }
    }

    /// Whether blobs may keep their profile although new ones get `wanted`. The drives that stay must hold it, and `wanted` must
    /// not be safer in every respect: as safe against failures of drives, nodes, hosts and zones, and safer against one kind.
    pub fn may_keep(&self, profile: Profile, wanted: Profile) -> bool {
        if profile == wanted {
            return true;
        }
        if !self.fits(profile, |drive| drive.role != Role::Draining) {
            return false;
        }
        if self.keeps_all_that_fits || wanted.m < profile.m {
            return true;
        }
        let by_level = [0, 1, 2]
            .map(|level| self.best_tolerance(wanted, level).cmp(&self.best_tolerance(profile, level)));
        by_level.contains(&Ordering::Less) || !by_level.contains(&Ordering::Greater)
    }

    /// Returns how many domains of one level of [`Domains`] may fail, if the shards are spread as evenly as possible over the
    /// drives that stay.
    fn best_tolerance(&self, profile: Profile, level: usize) -> usize {
        let mut room_by_domain: BTreeMap<u16, usize> = BTreeMap::new();
        let mut first = 0;
        for node in self.drives.chunk_by(|a, b| a.id.node() == b.id.node()) {
            let staying = node.iter().filter(|drive| drive.role != Role::Draining).count();
            *room_by_domain.entry(self.domains[first][level]).or_default() +=
                staying.min(self.shards_per_node(profile));
            first += node.len();
        }
        // The domains with the least room take their part first, which leaves the fullest ones at the end.
        let mut shards: Vec<usize> = room_by_domain.into_values().collect();
        shards.sort_unstable();
        let mut shards_left = profile.shards();
        let mut domains_left = shards.len();
        for count in &mut shards {
            *count = (*count).min(shards_left / domains_left);
            shards_left -= *count;
            domains_left -= 1;
        }
        let mut lost = 0;
        let is_tolerated = |count: &&usize| {
            lost += **count;
            lost <= profile.m.into()
        };
        shards.iter().rev().take_while(is_tolerated).count()
    }

    /// The maximum number of a blob's shards on one node.
    pub(super) fn shards_per_node(&self, profile: Profile) -> usize {
        if self.has_several_nodes() { usize::from(profile.m.max(1)) } else { usize::MAX }
    }

    /// Returns the number of `usable` drives of each node that has any.
    fn drives_per_node(&self, usable: impl Fn(&LayoutDrive) -> bool) -> impl Iterator<Item = usize> {
        let nodes = self.drives.chunk_by(|a, b| a.id.node() == b.id.node());
        nodes
            .map(move |drives| drives.iter().filter(|drive| usable(drive)).count())
            .filter(|count| *count > 0)
    }

    /// The default profile for the `usable` drives: by their nodes or, on a single node, by their number.
    fn ladder(&self, usable: impl Fn(&LayoutDrive) -> bool) -> Profile {
        let nodes = self.drives_per_node(usable);
        Profile::for_nodes(if self.has_several_nodes() { nodes.count() } else { nodes.sum() })
    }

    /// Chooses the profile and the drives of a new blob among the `writable` drives. The profile is smaller than
    /// [`Layout::profile`] if too few are left, and drives that are draining or out are used only if the write would fail otherwise.
    ///
    /// Returns `None` if no drive is writable, or only those of one node of several.
    pub fn place(
        &self,
        partition: Partition,
        writable: impl Fn(DriveId) -> bool,
    ) -> Option<(Profile, DriveIds)> {
        let writable: SmallVec<[bool; 64]> = self.drives.iter().map(|drive| writable(drive.id)).collect();
        [false, true].into_iter().find_map(|uses_any| {
            let usable_at = |at: usize| writable[at] && (uses_any || self.drives[at].role == Role::Active);
            let mut profile = self.profile;
            let mut drives = self.choose(partition, profile, usable_at);
            if drives.len() < profile.shards() {
                profile = self.ladder(|drive| self.position(drive.id).is_some_and(usable_at));
                drives = self.choose(partition, profile, usable_at);
            }
            let is_safe = profile.m > 0 || !self.has_several_nodes();
            (is_safe && drives.len() == profile.shards()).then_some((profile, drives))
        })
    }

    /// Chooses drives for the shards of a profile, in shard order, among the `usable` positions; fewer if they do not fit.
    pub fn choose(&self, partition: Partition, profile: Profile, usable: impl Fn(usize) -> bool) -> DriveIds {
        let mut chosen: SmallVec<[usize; 8]> = SmallVec::new();
        while chosen.len() < profile.shards() {
            let Some(next) = self.best(partition, profile, &chosen, &usable) else { break };
            chosen.push(next);
        }
        chosen.iter().map(|at| self.drives[*at].id).collect()
    }

    /// Returns the `usable` position that spreads a further shard best, given the positions of the `others`.
    pub(super) fn best(
        &self,
        partition: Partition,
        profile: Profile,
        others: &[usize],
        usable: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut best: Option<(Crowding, usize)> = None;
        let order = self.order(partition).iter().map(|at| *at as usize);
        for at in order.filter(|at| usable(*at) && !others.contains(at)) {
            let crowding = self.crowding(profile, at, others);
            if !crowding.exceeds_node && best.is_none_or(|(least, _)| crowding < least) {
                best = Some((crowding, at));
                if crowding == Crowding::default() {
                    break;
                }
            }
        }
        best.map(|(_, at)| at)
    }

    /// Counts the `others` that share a failure domain with the drive at a position.
    pub(super) fn crowding(&self, profile: Profile, at: usize, others: &[usize]) -> Crowding {
        let own = self.domains[at];
        let sharing =
            |level: usize| others.iter().filter(|other| self.domains[**other][level] == own[level]).count();
        let shared = [sharing(0), sharing(1), sharing(2)];
        Crowding { exceeds_node: shared[2] >= self.shards_per_node(profile), shared }
    }

    fn order(&self, partition: Partition) -> &[u32] {
        let orders = self.orders.get_or_init(|| vec![OnceCell::new(); PARTITIONS.into()].into());
        orders[usize::from(partition % PARTITIONS)].get_or_init(|| {
            let mut order: Vec<(u64, u64, u32)> = self
                .drives
                .iter()
                .zip(&self.weights)
                .zip(0..)
                .map(|((drive, weight), at)| (distance(partition, drive.id), *weight, at))
                .collect();
            // By distance divided by weight. The sort is stable, so equal drives stay ordered by id.
            order.sort_by(|(a_distance, a, _), (b_distance, b, _)| {
                let scaled = |distance: &u64, weight: u64| u128::from(*distance) * u128::from(weight.max(1));
                scaled(a_distance, *b).cmp(&scaled(b_distance, *a))
            });
            order.into_iter().map(|(_, _, at)| at).collect()
        })
    }
}

/// How many other shards of a blob share the failure domains of a drive. Less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// The node would hold more shards than the profile can lose.
    exceeds_node: bool,
    /// By zone, host and node.
    shared: [usize; 3],
}

/// Fractional bits of a fixed-point distance.
const FRACTION_BITS: u32 = 32;

/// The distance of a drive from a partition: -log2 of a hash between 0 and 1, and so exponentially distributed.
fn distance(partition: Partition, drive: DriveId) -> u64 {
    minus_log2(mix64(mix64(u64::from(drive.0)) ^ u64::from(partition)) | 1)
}

/// Returns -log2 of a positive fraction of 2^64, with [`FRACTION_BITS`] fractional bits.
fn minus_log2(fraction: u64) -> u64 {
    let whole = fraction.leading_zeros();
    // In [1, 2), with 63 fractional bits. Squaring doubles the logarithm, whose next bit is 1 if the square reaches 2.
    let mut mantissa = fraction << whole;
    let mut logarithm = 0;
    for _ in 0..FRACTION_BITS {
        let square = u128::from(mantissa) * u128::from(mantissa);
        let carry = (square >> 127) as u32;
        mantissa = (square >> (63 + carry)) as u64;
        logarithm = logarithm << 1 | u64::from(carry);
    }
    (u64::from(whole + 1) << FRACTION_BITS) - logarithm
}

#[cfg(test)]
mod tests;
