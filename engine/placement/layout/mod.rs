//! The *layout*: the drives of a cluster with their roles, classes and failure domains. It determines the cluster's
//! profile, and chooses the drives for a blob's shards. Does no I/O.
//!
//! A *position* is an index into [`Layout::drives`]. A *level* is a kind of failure domain: zone, host, node or file
//! system.
//!
//! Each partition has its own pseudo-random order of the drives (`rendezvous.rs`). A blob gets the earliest drives in
//! that order that let it tolerate the most failures ([`super::spread`]). Two shards never share a drive. In a cluster
//! of several nodes, no node gets more shards than the blob can afford to lose. On a single node with several file
//! systems, the same limit applies to each file system.
//!
//! A profile that the drives cannot hold is *narrowed*: it keeps its parity and gets fewer data shards, so 8+4 becomes
//! 7+4.

mod class;

use std::cell::{OnceCell, Ref, RefCell};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smallvec::SmallVec;

use self::class::ClassView;
pub use self::class::DriveClass;
use super::rendezvous::{Candidate, Orders, RankedDrive, correct_weights};
use super::spread::{
    self, Crowding, Domains, FILE_SYSTEM, HOST, LEVELS, Limit, NODE, Positions, Spread, Thresholds,
    Tolerated, ZONE,
};
use super::{DriveId, DriveIds, Partition, Profile};

/// The number of sets of usable drives whose [`Thresholds`] are cached.
const MAX_CACHED_SETS: usize = 16;
/// A placement that finds more unwritable drives than this falls back to checking all drives.
const REFUSALS_MAX: usize = 16;

/// The profile and the drives of a new blob; `None` if it cannot be placed.
pub type Placed = Option<(Profile, DriveIds)>;

/// The committed state of a drive, which takes the state of its node into account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The drive holds shards and gets new ones.
    #[default]
    Active,
    /// The drive has been down for so long that its shards are rebuilt elsewhere. It still counts when the profile is
    /// chosen.
    Out,
    /// The drive's shards are moving elsewhere. The drive does not count when the profile is chosen.
    Draining,
}

/// A drive that can hold shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct LayoutDrive {
    pub id: DriveId,
    /// The drive's capacity in bytes, which determines its share of the shards.
    pub weight: u64,
    /// The zone of the drive's node. Zones are the widest failure domain.
    pub zone: String,
    /// The machine of the drive's node. Equal names mean the same machine, even in different zones.
    pub host: String,
    /// Identifies the drive's file system within its node; `None` if no other drive shares it.
    pub file_system: Option<u32>,
    /// The drive's state.
    pub role: Role,
    /// The drive's class; `None` if it is not known.
    pub class: Option<DriveClass>,
}

/// The settings that decide the profile and the placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// The profile that an operator has chosen.
    pub pinned: Option<Profile>,
    /// An earlier profile that replaces the default, because the default tolerates fewer failures;
    /// see [`Layout::must_keep`].
    pub kept: Option<Profile>,
    /// The profile that `hamster optimize` asked for. As long as this is the cluster's profile, blobs are re-encoded
    /// even if that only saves space or adds optional parity.
    pub optimize_to: Option<Profile>,
    /// Whether to choose the profile by the rule of generations before 8. The rows that a command writes depend on the
    /// profile, so replaying the Raft log entries of those generations needs the old rule.
    pub is_legacy: bool,
    /// Whether blobs prefer the drives of their class; see [`Layout::for_class`].
    pub uses_classes: bool,
}

/// For each drive of a layout, whether it may get a shard.
type Usable = SmallVec<bool, 64>;

/// How the blobs of one profile are placed while all active drives work.
#[derive(Clone, Debug)]
struct Rule {
    thresholds: Thresholds,
    orders: Orders,
}

/// The drives that have not been removed, and the profile for new blobs.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Ordered by id.
    drives: Vec<LayoutDrive>,
    domains: Vec<Domains>,
    /// Whether every host lies in one zone.
    is_nested: bool,
    /// The number of nodes that have a drive which is not draining.
    nodes: usize,
    /// The level on which every blob with parity must tolerate one failure: nodes if there are several, and otherwise
    /// file systems if there are several. `None` if neither applies.
    required_level: Option<usize>,
    policy: Policy,
    profile: Profile,
    required_parity: u8,
    /// The class whose drives are considered first.
    preferred_class: Option<DriveClass>,
    /// This field and the following ones are computed on first use.
    class_views: OnceCell<Option<Box<[ClassView; 2]>>>,
    min_outside_class: RefCell<BTreeMap<Profile, usize>>,
    rules: RefCell<BTreeMap<Profile, Rule>>,
    usual_placements: RefCell<BTreeMap<(Partition, Profile), Placed>>,
    tolerances: RefCell<BTreeMap<Profile, Tolerated>>,
    /// The thresholds for sets of drives other than the active ones, newest first.
    other_thresholds: RefCell<VecDeque<(Profile, Usable, Thresholds)>>,
}

impl Default for Layout {
    fn default() -> Layout {
        Layout::new(Vec::new(), Policy::default())
    }
}

fn is_staying(drive: &LayoutDrive) -> bool {
    drive.role != Role::Draining
}

/// Numbers each failure domain by the position of its first drive.
fn number_domains(drives: &[LayoutDrive]) -> Vec<Domains> {
    let mut zones = BTreeMap::new();
    let mut hosts = BTreeMap::new();
    let mut nodes = BTreeMap::new();
    let mut file_systems = BTreeMap::new();
    let mut domains = Vec::with_capacity(drives.len());

    for (position, drive) in (0..).zip(drives) {
        let zone = *zones.entry(&drive.zone).or_insert(position);
        let host = *hosts.entry(&drive.host).or_insert(position);
        let node = *nodes.entry(drive.id.node()).or_insert(position);
        let file_system = drive.file_system.map_or(position, |id| {
            *file_systems.entry((node, id)).or_insert(position)
        });
        domains.push([zone, host, node, file_system]);
    }
    domains
}

impl Layout {
    /// Creates a layout.
    pub fn new(mut drives: Vec<LayoutDrive>, policy: Policy) -> Layout {
        drives.sort_unstable_by_key(|drive| drive.id);
        let domains = number_domains(&drives);
        let mut layout = Layout {
            is_nested: domains.iter().all(|drive_domains| {
                drive_domains[ZONE] == domains[usize::from(drive_domains[HOST])][ZONE]
            }),
            drives,
            domains,
            nodes: 0,
            required_level: None,
            policy,
            profile: Profile::for_nodes(1),
            required_parity: 0,
            preferred_class: None,
            class_views: OnceCell::new(),
            min_outside_class: RefCell::default(),
            rules: RefCell::default(),
            usual_placements: RefCell::default(),
            tolerances: RefCell::default(),
            other_thresholds: RefCell::default(),
        };

        layout.nodes = layout.count_domains(NODE);
        if layout.has_several_nodes() {
            layout.required_level = Some(NODE);
        } else if !policy.is_legacy && layout.count_domains(FILE_SYSTEM) > 1 {
            layout.required_level = Some(FILE_SYSTEM);
        }

        layout.choose_profile();
        layout
    }

    fn choose_profile(&mut self) {
        // Count the required failure domains. If all drives share one file system, count the drives instead, because
        // they still protect each other against bad blocks.
        let domains = match self.required_level {
            Some(level) => self.count_domains(level),
            None => self.drives.iter().filter(|drive| is_staying(drive)).count(),
        };
        let basic = Profile::for_nodes(domains);

        let Policy { pinned, kept, .. } = self.policy;
        if self.policy.is_legacy {
            self.profile = pinned
                .filter(|pinned| self.allows(*pinned))
                .unwrap_or(basic);
            self.required_parity = self.profile.m;
        } else if let Some(narrowed) = pinned.and_then(|pinned| self.narrow(pinned, is_staying)) {
            self.profile = narrowed;
            // A narrowed profile can take much more space than the operator has chosen. So do not re-encode existing
            // blobs for more parity than the basic profile has.
            self.required_parity = if pinned == Some(narrowed) {
                narrowed.m
            } else {
                narrowed.m.min(basic.m.max(1))
            };
        } else {
            let kept = kept.and_then(|kept| self.narrow(kept, is_staying));
            self.profile = kept.unwrap_or_else(|| self.widen(basic));
            self.required_parity = self.profile.m.min(basic.m);
        }
    }

    /// Returns the profile with two parity shards that takes the same space as `basic`, if the drives can hold it and
    /// it tolerates no fewer failures of any kind; otherwise `basic`.
    fn widen(&self, basic: Profile) -> Profile {
        let wide = Profile {
            k: 2 * basic.k,
            m: 2,
        };

        if basic.m != 1 || !self.has_several_nodes() || !self.fits(wide, is_staying) {
            return basic;
        }
        if self.compare(wide, basic).contains(&Ordering::Less) {
            basic
        } else {
            wide
        }
    }

    /// Returns `wanted`, or the closest profile that the `usable` drives can hold. The closest profile has fewer data
    /// shards, and has less parity only if not even one data shard fits.
    ///
    /// Returns `None` if the profile would lose all its parity, or if it has no parity although the cluster has several
    /// nodes.
    pub fn narrow(
        &self,
        wanted: Profile,
        usable: impl Fn(&LayoutDrive) -> bool,
    ) -> Option<Profile> {
        let min_parity = u8::from(wanted.m > 0 || self.has_several_nodes());
        (min_parity..=wanted.m).rev().find_map(|m| {
            let k = self
                .room(m, &usable)
                .saturating_sub(m.into())
                .min(wanted.k.into());
            (k > 0).then_some(Profile { k: k as u8, m })
        })
    }

    /// Whether new blobs must keep the profile `earlier` after the layout has changed from `before` to `self`, because
    /// this layout's default profile would tolerate fewer failures.
    ///
    /// Zones, hosts or nodes are ignored if `before` had at most two of them. With two, one of them holds the Raft
    /// quorum, so the cluster cannot tolerate its loss anyway.
    pub fn must_keep(&self, earlier: Profile, before: &Layout) -> bool {
        let Some(kept) = self.narrow(earlier, is_staying) else {
            return false;
        };

        let tolerated_before = before.best_tolerance(before.profile);
        let tolerated_if_kept = self.best_tolerance(kept);
        let tolerated_by_default = self.best_tolerance(self.profile);
        let loses_tolerance = |level: usize| {
            (level == FILE_SYSTEM || before.count_domains(level) > 2)
                && tolerated_by_default[level]
                    < tolerated_before[level].min(tolerated_if_kept[level])
        };

        // Without a required level, all drives shared one file system. Their parity never protected against the loss of
        // a disk, so it need not be kept.
        let loses_parity =
            before.required_level.is_some() && self.profile.m < before.profile.m.min(kept.m);
        loses_parity || (0..LEVELS).any(loses_tolerance)
    }

    /// Counts the domains of a level that have a drive which is not draining.
    fn count_domains(&self, level: usize) -> usize {
        let staying = self
            .drives
            .iter()
            .zip(&self.domains)
            .filter(|(drive, _)| is_staying(drive));
        staying
            .map(|(_, domains)| domains[level])
            .collect::<BTreeSet<_>>()
            .len()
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
        self.position(id).map(|position| &self.drives[position])
    }

    /// Returns the failure domains of the drive at a position.
    pub fn domains(&self, position: usize) -> Domains {
        self.domains[position]
    }

    /// Whether every host lies in one zone.
    pub(super) fn is_nested(&self) -> bool {
        self.is_nested
    }

    /// The settings from which the layout was built.
    pub fn policy(&self) -> Policy {
        self.policy
    }

    /// The profile of large blobs while all drives work.
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// A blob with less parity than this is re-encoded automatically. Any parity that the default profile gains from
    /// additional drives on the same nodes is optional.
    pub fn required_parity(&self) -> u8 {
        self.required_parity
    }

    /// Whether blobs are re-encoded even if that only saves space or adds optional parity.
    pub fn is_optimizing(&self) -> bool {
        self.policy.optimize_to == Some(self.profile)
    }

    /// Whether shards are spread over several nodes, so that every blob must survive the loss of one.
    pub fn has_several_nodes(&self) -> bool {
        self.nodes > 1
    }

    /// Whether an operator may pin this profile. The drives that are not draining must be able to hold it, and it must
    /// have parity if there are several nodes.
    pub fn allows(&self, profile: Profile) -> bool {
        profile.is_supported()
            && (profile.m > 0 || !self.has_several_nodes())
            && self.fits(profile, is_staying)
    }

    /// Whether the `usable` drives can hold all shards of a profile.
    pub fn fits(&self, profile: Profile, usable: impl Fn(&LayoutDrive) -> bool) -> bool {
        self.room(profile.m, usable) >= profile.shards()
    }

    /// Returns how many shards of a blob with this much parity the `usable` drives can hold.
    fn room(&self, parity: u8, usable: impl Fn(&LayoutDrive) -> bool) -> usize {
        let Limit { level, shards } = self.limit(parity);
        let mut counts: SmallVec<u16, 64> = std::iter::repeat_n(0, self.drives.len()).collect();
        for (drive, domains) in self.drives.iter().zip(&self.domains) {
            if usable(drive) {
                counts[usize::from(domains[level])] += 1;
            }
        }

        counts
            .iter()
            .map(|count| usize::from(*count).min(shards))
            .sum()
    }

    /// Whether `placement` tolerates at least as many failures as `other` on every level. Drives
    /// that are not in the layout do not count.
    pub fn is_as_safe(
        &self,
        placement: (Profile, &[DriveId]),
        other: (Profile, &[DriveId]),
    ) -> bool {
        let tolerated = self.tolerated_by(placement);
        let other_tolerated = self.tolerated_by(other);
        (0..LEVELS).all(|level| tolerated[level] >= other_tolerated[level])
    }

    /// Whether the shards on `durable` alone survive every single failure of a zone, a host, a node or a file system
    /// that the shards on `all` would survive.
    pub fn survives_single_failures(
        &self,
        profile: Profile,
        durable: &[DriveId],
        all: &[DriveId],
    ) -> bool {
        let tolerated = self.tolerated_by((profile, durable));
        let tolerated_by_all = self.tolerated_by((profile, all));
        (0..LEVELS).all(|level| tolerated[level] > 0 || tolerated_by_all[level] == 0)
    }

    /// Returns the failures that a blob with this profile tolerates on these drives.
    fn tolerated_by(&self, (profile, drives): (Profile, &[DriveId])) -> Tolerated {
        let positions = drives.iter().filter_map(|id| self.position(*id));
        let domains: SmallVec<Domains, 8> =
            positions.map(|position| self.domains[position]).collect();
        spread::tolerated(&domains, domains.len().saturating_sub(profile.k.into()))
    }

    /// Whether blobs may keep their profile although new ones get `new_profile`. They may not if the
    /// remaining drives cannot hold it, or if `new_profile` has the same parity and is strictly safer
    /// against failures of nodes, hosts or zones.
    pub fn may_keep(&self, profile: Profile, new_profile: Profile) -> bool {
        if profile == new_profile {
            return true;
        }
        if !self.fits(profile, is_staying) {
            return false;
        }
        if new_profile.m != profile.m {
            return true;
        }

        let by_level = self.compare(new_profile, profile);
        by_level.contains(&Ordering::Less) || !by_level.contains(&Ordering::Greater)
    }

    /// Whether blobs of this profile would tolerate fewer failures of some kind with the profile `new_profile`.
    pub fn is_safer(&self, profile: Profile, new_profile: Profile) -> bool {
        profile.m > new_profile.m
            || (self.fits(profile, is_staying)
                && self.compare(new_profile, profile).contains(&Ordering::Less))
    }

    /// Compares the failures of zones, hosts and nodes that two profiles tolerate.
    fn compare(&self, profile: Profile, other: Profile) -> [Ordering; 3] {
        let tolerated = self.best_tolerance(profile);
        let other_tolerated = self.best_tolerance(other);
        [ZONE, HOST, NODE].map(|level| tolerated[level].cmp(&other_tolerated[level]))
    }

    /// Returns the failures that a profile tolerates on the drives that are not draining.
    fn best_tolerance(&self, profile: Profile) -> Tolerated {
        let mut cache = self.tolerances.borrow_mut();
        *cache.entry(profile).or_insert_with(|| {
            let (tolerated, _) =
                self.search(profile, |position| is_staying(&self.drives[position]));
            tolerated
        })
    }

    fn search(&self, profile: Profile, usable: impl Fn(usize) -> bool) -> (Tolerated, Thresholds) {
        let usable: Vec<usize> = (0..self.drives.len())
            .filter(|position| usable(*position))
            .collect();
        spread::best_thresholds(&self.domains, self.limit(profile.m), &usable, profile)
    }

    /// Returns how many shards of a blob with this much parity one domain may hold. On the required level, that is as
    /// many as the blob can lose. Without such a level, there is no limit.
    fn limit(&self, parity: u8) -> Limit {
        match self.required_level {
            Some(level) if level == NODE || parity > 0 => Limit {
                level,
                shards: parity.max(1).into(),
            },
            _ => Limit {
                level: NODE,
                shards: usize::MAX,
            },
        }
    }

    fn is_active(&self, position: usize) -> bool {
        self.drives[position].role == Role::Active
    }

    /// Chooses the profile and the drives of a new blob among the `writable` drives. The profile is `wanted`, narrowed
    /// if too few drives are writable. Drives that are draining or out are used only if the write would fail otherwise.
    ///
    /// Returns `None` if the blob would lose all parity, or would be stored on a single node although there are
    /// several.
    pub fn place(
        &self,
        partition: Partition,
        wanted: Profile,
        writable: impl Fn(DriveId) -> bool,
    ) -> Placed {
        if let Some(placed) = self.place_nearby(partition, wanted, &writable) {
            return Some(placed);
        }
        self.place_among_all(partition, wanted, writable)
    }

    /// The fast path of [`Layout::place`], which calls `writable` only for the drives that it would choose. It starts
    /// from the partition's usual drives, and replaces those that are not writable. Returns `None` if that reduces
    /// fault tolerance, or if too many drives are not writable.
    fn place_nearby(
        &self,
        partition: Partition,
        wanted: Profile,
        writable: impl Fn(DriveId) -> bool,
    ) -> Placed {
        let (profile, usual) = self.usual_placement(partition, wanted)?;
        let mut refused: DriveIds = usual.iter().copied().filter(|id| !writable(*id)).collect();
        if refused.is_empty() {
            return Some((profile, usual));
        }

        // Choose again without the unwritable drives, until all chosen drives are writable.
        let rule = self.rule(profile);
        let mut previous = usual.clone();
        while refused.len() <= REFUSALS_MAX {
            let is_candidate =
                |position| self.is_active(position) && !refused.contains(&self.drives[position].id);
            let chosen = self.choose_by(partition, profile, rule.thresholds, is_candidate);
            let refusals = refused.len();
            refused.extend(
                chosen
                    .iter()
                    .copied()
                    .filter(|id| !previous.contains(id) && !writable(*id)),
            );

            if refused.len() == refusals {
                let is_as_good = chosen.len() == usual.len()
                    && self.is_as_safe((profile, &chosen), (profile, &usual));
                return is_as_good.then_some((profile, chosen));
            }
            previous = chosen;
        }
        None
    }

    /// Returns the placement of a blob while all active drives are writable.
    fn usual_placement(&self, partition: Partition, wanted: Profile) -> Placed {
        let mut cache = self.usual_placements.borrow_mut();
        let compute = || self.place_among(partition, wanted, |position| self.is_active(position));
        cache
            .entry((partition, wanted))
            .or_insert_with(compute)
            .clone()
    }

    /// The slow path of [`Layout::place`], which calls `writable` for every drive. It tries the active drives first,
    /// and then all drives.
    fn place_among_all(
        &self,
        partition: Partition,
        wanted: Profile,
        writable: impl Fn(DriveId) -> bool,
    ) -> Placed {
        let writable: Usable = self.drives.iter().map(|drive| writable(drive.id)).collect();
        self.place_among(partition, wanted, |position| {
            writable[position] && self.is_active(position)
        })
        .or_else(|| self.place_among(partition, wanted, |position| writable[position]))
    }

    /// Chooses the profile and the drives of a new blob among the `usable` positions.
    fn place_among(
        &self,
        partition: Partition,
        wanted: Profile,
        usable: impl Fn(usize) -> bool + Copy,
    ) -> Placed {
        // The first case avoids a lookup of each position while all drives are usable.
        let profile = if (0..self.drives.len()).all(usable) {
            self.narrow(wanted, |_| true)?
        } else {
            self.narrow(wanted, |drive| self.position(drive.id).is_some_and(usable))?
        };
        Some((profile, self.choose(partition, profile, usable)))
    }

    /// Chooses drives for the shards of a profile among the `usable` positions, in shard order. Returns fewer drives if
    /// not all shards fit.
    pub fn choose(
        &self,
        partition: Partition,
        profile: Profile,
        usable: impl Fn(usize) -> bool,
    ) -> DriveIds {
        let usable: Usable = (0..self.drives.len()).map(usable).collect();
        let rule = self.rule(profile);
        let uses_active_drives =
            (0..usable.len()).all(|position| usable[position] == self.is_active(position));
        let thresholds = if uses_active_drives {
            rule.thresholds
        } else {
            self.thresholds_among(profile, &usable)
        };

        self.choose_by(partition, profile, thresholds, |position| usable[position])
    }

    /// Chooses drives for [`Layout::choose`] and [`Layout::place_nearby`], once the thresholds are known.
    fn choose_by(
        &self,
        partition: Partition,
        profile: Profile,
        thresholds: Thresholds,
        usable: impl Fn(usize) -> bool,
    ) -> DriveIds {
        let rule = self.rule(profile);
        let spread = self.spread(profile, thresholds);
        let candidates = rule
            .orders
            .of(partition)
            .iter()
            .map(|position| usize::from(*position))
            .filter(|position| usable(*position));

        let mut chosen = spread.choose(candidates.clone(), profile.shards());
        if !self.is_nested {
            spread.improve(candidates, &mut chosen);
        }

        chosen
            .iter()
            .map(|position| self.drives[*position].id)
            .collect()
    }

    /// Chooses an active, `writable` drive for a further shard of a blob whose other shards are on the drives `others`.
    pub fn place_beside(
        &self,
        partition: Partition,
        profile: Profile,
        others: &[DriveId],
        writable: impl Fn(DriveId) -> bool,
    ) -> Option<DriveId> {
        let others: Positions = others.iter().filter_map(|id| self.position(*id)).collect();
        let position = self.best(partition, profile, &others, |position| {
            self.is_active(position) && writable(self.drives[position].id)
        })?;
        Some(self.drives[position].id)
    }

    /// Returns the `usable` position that spreads a further shard best, given the positions of the `others`.
    pub(super) fn best(
        &self,
        partition: Partition,
        profile: Profile,
        others: &[usize],
        usable: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let rule = self.rule(profile);
        let candidates = rule
            .orders
            .of(partition)
            .iter()
            .map(|position| usize::from(*position))
            .filter(|position| usable(*position));
        self.spread(profile, rule.thresholds)
            .best(candidates, others)
    }

    /// Returns the cost of a shard on the drive at a position, given the positions of the `others`.
    pub(super) fn crowding(&self, profile: Profile, position: usize, others: &[usize]) -> Crowding {
        self.spread(profile, self.rule(profile).thresholds)
            .crowding(position, others)
    }

    fn spread(&self, profile: Profile, thresholds: Thresholds) -> Spread<'_> {
        Spread {
            domains: &self.domains,
            limit: self.limit(profile.m),
            thresholds,
        }
    }

    fn thresholds_among(&self, profile: Profile, usable: &Usable) -> Thresholds {
        let mut cache = self.other_thresholds.borrow_mut();
        if let Some((.., thresholds)) = cache.iter().find(|(cached_profile, cached_set, _)| {
            *cached_profile == profile && cached_set == usable
        }) {
            return *thresholds;
        }

        let (_, thresholds) = self.search(profile, |position| usable[position]);
        cache.truncate(MAX_CACHED_SETS - 1);
        cache.push_front((profile, usable.clone(), thresholds));
        thresholds
    }

    fn rule(&self, profile: Profile) -> Ref<'_, Rule> {
        if let Ok(rule) = Ref::filter_map(self.rules.borrow(), |rules| rules.get(&profile)) {
            return rule;
        }

        let (_, thresholds) = self.search(profile, |position| self.is_active(position));
        let weights = self.weights(profile, thresholds);
        let drives = weights
            .into_iter()
            .enumerate()
            .map(|(position, weight)| RankedDrive {
                id: self.drives[position].id,
                weight,
                is_preferred: self.is_preferred(position),
            });
        let orders = Orders::new(drives.collect());

        self.rules
            .borrow_mut()
            .insert(profile, Rule { thresholds, orders });
        Ref::map(self.rules.borrow(), |rules| &rules[&profile])
    }

    /// Returns the weights with which each active drive gets its share of the shards of a profile.
    ///
    /// A *unit* is a domain of the widest level whose threshold is one shard, or a drive if there is no such level. A
    /// *group* is a domain of the widest level above the units that has a threshold. See [`Candidate`].
    fn weights(&self, profile: Profile, thresholds: Thresholds) -> Vec<u64> {
        let unit_level = (0..LEVELS).find(|level| thresholds[*level] == Some(1));
        let group_level =
            (0..unit_level.unwrap_or(LEVELS)).find(|level| thresholds[*level].is_some());
        let active: Vec<Candidate> = (0..self.drives.len())
            .filter(|position| self.is_active(*position))
            .map(|position| Candidate {
                position,
                weight: self.drives[position].weight.max(1),
                unit: unit_level.map_or(position as u16, |level| self.domains[position][level]),
                group: group_level.map_or(0, |level| self.domains[position][level]),
            })
            .collect();

        let group_limit = group_level
            .and_then(|level| thresholds[level])
            .map_or(usize::MAX, usize::from);

        let mut weights = vec![1; self.drives.len()];
        // A drive competes only with the drives of its own class.
        let (preferred, others): (Vec<Candidate>, Vec<Candidate>) = active
            .into_iter()
            .partition(|candidate| self.is_preferred(candidate.position));
        for candidates in [preferred, others] {
            for (position, weight) in correct_weights(&candidates, profile.shards(), group_limit) {
                weights[position] = weight;
            }
        }
        weights
    }
}

#[cfg(test)]
mod class_tests;
#[cfg(test)]
mod tests;
