//! The planner: decides the next step for the blobs of a [placement group](super::group). Does no I/O.
//!
//! The planner compares the group with the [`Layout`], which lists the cluster's drives with their roles, classes and
//! failure domains. Repair, drain, replacement, rebalancing and `optimize` need no planners of their own: they differ
//! only in that layout. A step moves one shard or re-encodes the blob. The blob then belongs to another group, for
//! which the planner is called again.
//!
//! While the topology stays the same, the number of steps is finite, because each step makes progress in one of these
//! ways:
//!
//! - It restores a missing shard.
//! - It gives the blob its [wanted profile](Layout::wanted_profile).
//! - It moves a shard off a draining or corrupting drive.
//! - It spreads the shards better over the failure domains.
//! - It keeps the spread, and moves a shard to the blob's class of drives, or to a drive that ranks higher for the
//!   partition.

use std::rc::Rc;

use smallvec::SmallVec;

use super::group::Group;
use super::layout::{Layout, Role};
use super::spread::{Positions, Tolerated, tolerated};
use super::{DriveId, DriveIds, Profile};

/// What a node observes of a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The drive is missing, or its node does not respond.
    Down,
    /// The drive is hung, failing or read-only. Its shards do not count as available, but reads may
    /// still work.
    Faulty,
    /// The drive works, but the links to its node keep failing, so the node is
    /// [skipped](crate::transport::peer_health). The drive's shards do not count as available, and reads and writes use
    /// the drive only as a last resort.
    FaultyLink,
    /// The drive is loading its index. Its shards are not available yet, but need no repair.
    Opening,
    /// The drive works, but has no room for more shards.
    Full,
    /// The drive works, but has room only for the shards of repairs and drains; see [`Reason::is_urgent`].
    AlmostFull,
    /// The drive keeps corrupting shards. They count as available but unverified, and move to other
    /// drives where there is room.
    Corrupting,
    /// The drive works and has room.
    Up,
}

impl Condition {
    /// Whether the drive's shards count as available.
    pub fn is_available(self) -> bool {
        !matches!(
            self,
            Condition::Down | Condition::Faulty | Condition::FaultyLink | Condition::Opening
        )
    }
}

/// A layout, and what one node observes of its drives at one moment.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Topology {
    pub layout: Rc<Layout>,
    /// The condition of each drive, in the order of the layout's drives.
    pub conditions: Vec<Condition>,
    /// The available drives that may have lost shards without reporting them. Such a drive has not completed its
    /// inventory yet, or keeps corrupting shards.
    pub unverified: Vec<DriveId>,
}

impl PartialEq for Topology {
    fn eq(&self, other: &Topology) -> bool {
        Rc::ptr_eq(&self.layout, &other.layout)
            && self.conditions == other.conditions
            && self.unverified == other.unverified
    }
}

/// Why a group has work. The most urgent reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// A shard is missing, the blob was written while drives were down, or the blob has less than the required parity.
    Repair,
    /// A shard is on a draining or corrupting drive, or the remaining drives cannot hold the blob's profile as safely
    /// as the cluster's profile.
    Drain,
    /// The shards share more failure domains than necessary.
    Spread,
    /// A shard is not on the class of drives on which the blob belongs.
    Transition,
    /// `hamster optimize` asked for the cluster's profile.
    Optimize,
    /// A shard is not on one of the drives that the layout chooses for its partition.
    Rebalance,
}

impl Reason {
    /// All reasons, in order.
    pub const ALL: [Reason; 6] = [
        Reason::Repair,
        Reason::Drain,
        Reason::Spread,
        Reason::Transition,
        Reason::Optimize,
        Reason::Rebalance,
    ];

    /// Whether the step restores redundancy or empties a drive. Only such steps may use the *repair headroom*, a small
    /// share of each drive that clients must leave free ([`crate::limits::REPAIR_HEADROOM_DIVISOR`]).
    pub fn is_urgent(self) -> bool {
        matches!(self, Reason::Repair | Reason::Drain)
    }

    /// The name in `status`, in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Repair => "repair",
            Reason::Drain => "drain",
            Reason::Spread => "spread",
            Reason::Transition => "transition",
            Reason::Optimize => "optimize",
            Reason::Rebalance => "rebalance",
        }
    }
}

/// What to do with each blob of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Put a shard on a drive. The old shard is copied as far as it is readable, and the rest is rebuilt from the other
    /// shards.
    Move {
        /// The shard's index.
        shard: usize,
        /// The target drive, which may be the drive of the damaged old shard.
        to: DriveId,
    },
    /// Write the blob again.
    Reencode {
        /// The new profile.
        profile: Profile,
        /// The drives of the new shards.
        to: DriveIds,
    },
}

impl Action {
    /// Returns the profile and the drives that a group's blobs have after this action.
    pub fn outcome(&self, group: &Group) -> (Profile, DriveIds) {
        match self {
            Action::Move { shard, to } => {
                let mut drives = group.drives.clone();
                drives[*shard] = *to;
                (group.profile, drives)
            }
            Action::Reencode { profile, to } => (*profile, to.clone()),
        }
    }
}

/// The next step for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Step {
    /// Why the step is needed.
    pub reason: Reason,
    /// The number of the group's available shards, minus k.
    pub margin: i32,
    pub action: Action,
}

impl Step {
    /// The node that carries the step out: the one that gets the (first) new shard.
    pub fn node(&self) -> u16 {
        match &self.action {
            Action::Move { to, .. } => to.node(),
            Action::Reencode { to, .. } => to[0].node(),
        }
    }

    /// The sort key of steps, most urgent first: by reason, and then by margin.
    pub fn priority(&self) -> (Reason, i32) {
        (self.reason, self.margin)
    }
}

impl Topology {
    /// The topology in which every drive works, except those that are out.
    pub fn healthy(layout: Rc<Layout>) -> Topology {
        let conditions = layout.drives().iter().map(|drive| match drive.role {
            Role::Out => Condition::Down,
            Role::Active | Role::Draining => Condition::Up,
        });
        Topology {
            conditions: conditions.collect(),
            layout,
            unverified: Vec::new(),
        }
    }

    /// The condition of a drive; [`Condition::Down`] if it is not in the layout.
    pub fn condition(&self, drive: DriveId) -> Condition {
        self.layout
            .position(drive)
            .map_or(Condition::Down, |position| self.conditions[position])
    }

    /// Whether a drive's shards count as available.
    pub fn is_available(&self, drive: DriveId) -> bool {
        self.condition(drive).is_available()
    }

    /// Whether a drive is loading its index.
    pub fn is_opening(&self, drive: DriveId) -> bool {
        self.condition(drive) == Condition::Opening
    }

    /// Whether a drive's shards count as available, and the drive has confirmed that it has them.
    pub fn is_verified(&self, drive: DriveId) -> bool {
        self.is_available(drive) && !self.unverified.contains(&drive)
    }

    /// Whether a group has a shard on an unavailable drive, and another drive can take the shard
    /// once the unavailable drive is marked out.
    pub fn is_rebuilt_when_out(&self, group: &Group) -> bool {
        let planner = Planner::new(self, group);
        let available = group
            .drives
            .iter()
            .filter(|drive| self.is_available(**drive));
        let others: Positions = available
            .filter_map(|drive| self.layout.position(*drive))
            .collect();

        let has_shard_down = group.drives.iter().enumerate().any(|(shard, drive)| {
            let is_down = !self.is_available(*drive) && !self.is_opening(*drive);
            planner.role(shard) == Some(Role::Active) && is_down
        });
        if !has_shard_down {
            return false;
        }

        let target = planner
            .layout
            .best(group.partition, group.profile, &others, |position| {
                planner.accepts_repairs(position)
            });
        target.is_some()
    }

    /// Returns the next step for a group; `None` if the group needs no work, or if nothing can be done now.
    pub fn plan(&self, group: &Group) -> Option<Step> {
        let planner = Planner::new(self, group);
        let margin = group.margin(|drive| self.is_available(drive));
        let (reason, action) = planner.next()?;

        // A draining drive that is down leaves its blobs degraded, so moving their shards counts as repair.
        let is_degraded = margin < group.profile.m.into();
        let reason = if reason == Reason::Drain && is_degraded {
            Reason::Repair
        } else {
            reason
        };
        Some(Step {
            reason,
            margin,
            action,
        })
    }
}

/// Returns the reason to re-encode a group with its [wanted profile](Layout::wanted_profile); `None` if the group has
/// that profile, or may keep its present one.
pub fn reencode_reason(layout: &Layout, group: &Group) -> Option<Reason> {
    let target_profile = layout.wanted_profile(group);
    if group.profile == target_profile {
        None
    } else if group.profile.m < layout.required_parity() || group.is_provisional {
        Some(Reason::Repair)
    } else if !layout.may_keep(group.profile, group.variant_of(layout.profile())) {
        Some(Reason::Drain)
    } else if is_too_wide_for_class(layout.for_group(group), group) {
        Some(Reason::Transition)
    } else {
        layout.is_optimizing().then_some(Reason::Optimize)
    }
}

/// Whether a group's blobs must be re-encoded with their class's profile to fit on that class of drives, and that
/// profile is at least as safe.
fn is_too_wide_for_class(class_layout: &Layout, group: &Group) -> bool {
    !group.is_small
        && class_layout.min_outside_class(group.profile) > 0
        && !class_layout.is_safer(group.profile, class_layout.profile())
}

/// Plans one group. A *shard* is an index into [`Group::drives`], and a *position* is an index into [`Layout::drives`].
struct Planner<'a> {
    topology: &'a Topology,
    /// The topology's layout for the group's class.
    layout: &'a Layout,
    group: &'a Group,
}

impl<'a> Planner<'a> {
    fn new(topology: &'a Topology, group: &'a Group) -> Planner<'a> {
        Planner {
            topology,
            layout: topology.layout.for_group(group),
            group,
        }
    }

    /// Returns the first of these steps that is needed and possible now:
    ///
    /// 1. An [urgent](Reason::is_urgent) re-encoding.
    /// 2. The rebuild of a lost shard, which is damaged, was never written, or is on a drive that is out or removed.
    /// 3. The move of a shard off a draining or corrupting drive.
    /// 4. Only if the group [is whole](Planner::is_whole): any other re-encoding, a better spread, a move to the
    ///    group's class of drives, and rebalancing.
    fn next(&self) -> Option<(Reason, Action)> {
        let shards = || 0..self.group.drives.len();
        let is_lost = |shard: &usize| {
            self.group.is_damaged(*shard) || self.role(*shard).is_none_or(|role| role == Role::Out)
        };

        // While a drive is opening, a step would have to rebuild a shard that it could simply copy a few minutes later.
        // So wait, unless a shard is lost.
        let is_opening = |shard| self.topology.is_opening(self.group.drives[shard]);
        if shards().any(is_opening) && !shards().any(|shard| is_lost(&shard)) {
            return None;
        }

        let reencode = reencode_reason(&self.topology.layout, self.group)
            .and_then(|reason| Some((reason, self.reencode(reason)?)));
        if reencode
            .as_ref()
            .is_some_and(|(reason, _)| reason.is_urgent())
        {
            return reencode;
        }

        if let Some(action) = shards()
            .filter(is_lost)
            .find_map(|shard| self.relocate(shard))
        {
            return Some((Reason::Repair, action));
        }

        let must_leave = |shard: &usize| {
            self.role(*shard) == Some(Role::Draining) || self.is_on_corrupting_drive(*shard)
        };
        if let Some(relocation) = shards()
            .filter(must_leave)
            .find_map(|shard| self.relocate(shard))
        {
            let action = match reencode {
                // The blob is too wide for its class, so re-encode it now. If only this shard were moved, it would go
                // to the other class, and the re-encoding would soon move it again.
                Some((Reason::Transition, reencoding)) => reencoding,
                _ => relocation,
            };
            return Some((Reason::Drain, action));
        }

        // The optional steps wait until the group is whole, so that they never compete with its repair.
        if !self.is_whole() {
            return None;
        }
        reencode
            .or_else(|| Some((Reason::Spread, self.spread()?)))
            .or_else(|| Some((Reason::Transition, self.transition()?)))
            .or_else(|| Some((Reason::Rebalance, self.rebalance()?)))
    }

    /// The role of a shard's drive; `None` if the shard was never written, or its drive was removed.
    fn role(&self, shard: usize) -> Option<Role> {
        self.layout
            .drive(self.group.drives[shard])
            .map(|drive| drive.role)
    }

    /// Whether a shard is intact and may remain on its drive.
    fn may_stay(&self, shard: usize) -> bool {
        !self.group.is_damaged(shard)
            && self.role(shard) == Some(Role::Active)
            && !self.is_on_corrupting_drive(shard)
    }

    fn is_on_corrupting_drive(&self, shard: usize) -> bool {
        self.topology.condition(self.group.drives[shard]) == Condition::Corrupting
    }

    /// Whether some blocks of a shard may be readable.
    fn is_source(&self, shard: usize) -> bool {
        self.is_readable(self.group.drives[shard])
    }

    fn is_readable(&self, drive: DriveId) -> bool {
        let condition = self.topology.condition(drive);
        !matches!(condition, Condition::Down | Condition::Opening)
    }

    fn accepts_shards(&self, position: usize) -> bool {
        self.topology.conditions[position] == Condition::Up
            && self.layout.drives()[position].role == Role::Active
    }

    /// Whether a drive accepts the shards of repairs and drains, which may use the [repair
    /// headroom](Reason::is_urgent).
    fn accepts_repairs(&self, position: usize) -> bool {
        matches!(
            self.topology.conditions[position],
            Condition::Up | Condition::AlmostFull
        ) && self.layout.drives()[position].role == Role::Active
    }

    /// The positions of the other shards, except those that will be rebuilt elsewhere because their drives are out.
    fn others(&self, shard: usize) -> Positions {
        let others = (0..self.group.drives.len())
            .filter(|other| *other != shard && self.role(*other) != Some(Role::Out));
        others
            .filter_map(|other| self.layout.position(self.group.drives[other]))
            .collect()
    }

    /// Writes the group's blobs again with their wanted profile. Returns `None` in these cases:
    ///
    /// - Too few shards are readable, or too few drives accept the new shards.
    /// - The reason is a transition, and the new shards would be partly outside their class, or less safe.
    /// - The group can wait, and would be safer once the drives that are full or down are usable again.
    fn reencode(&self, reason: Reason) -> Option<Action> {
        let sources = (0..self.group.drives.len())
            .filter(|shard| self.is_source(*shard))
            .count();
        // With fewer than k intact shards, some blocks must come from damaged shards. Those have only some good blocks,
        // so at least k + 1 shards must then be readable.
        let intact_margin = self.group.margin(|drive| self.is_readable(drive));
        let needed_sources = usize::from(self.group.profile.k) + usize::from(intact_margin < 0);

        let profile = self.topology.layout.wanted_profile(self.group);
        // A provisional blob may have got its narrower profile because a drive was full. Its re-encoding must not use
        // that drive's repair headroom.
        let is_urgent = reason.is_urgent() && !self.group.is_provisional;
        let accepts = |position| {
            if is_urgent {
                self.accepts_repairs(position)
            } else {
                self.accepts_shards(position)
            }
        };
        let to = self.layout.choose(self.group.partition, profile, accepts);
        let is_possible = sources >= needed_sources && to.len() == profile.shards();
        if !is_possible {
            return None;
        }
        if reason == Reason::Transition && !self.completes_transition(profile, &to) {
            return None;
        }

        let action = Action::Reencode { profile, to };

        // Drives that are full or down may have forced a poor choice. A group that is safe meanwhile waits for them.
        if self.can_wait(reason)
            && !self.are_all_drives_usable()
            && self
                .ideal_reencoding()
                .is_some_and(|ideal| self.should_wait_for(&ideal, &action))
        {
            return None;
        }
        Some(action)
    }

    /// Whether a blob with this profile on these drives is entirely on its class, and is as safe as the group is now.
    fn completes_transition(&self, profile: Profile, drives: &[DriveId]) -> bool {
        let before = (self.group.profile, &self.group.drives[..]);
        self.layout.count_outside_class(drives) == 0
            && self.layout.is_as_safe((profile, drives), before)
    }

    /// Whether the group is safe enough to postpone its re-encoding: all its shards must count for its fault tolerance.
    ///
    /// A drain is more patient while the group can still lose a shard. An intact shard on an active drive that is down
    /// or opening then counts too, because its node is probably restarting. That ends when the drive is marked out.
    fn can_wait(&self, reason: Reason) -> bool {
        let mut shards = 0..self.group.drives.len();
        let margin = self.group.margin(|drive| self.topology.is_available(drive));
        if reason == Reason::Drain && margin > 0 {
            let is_on_restarting_node = |shard| self.may_stay(shard) && !self.is_source(shard);
            shards.all(|shard| self.counts_for_tolerance(shard) || is_on_restarting_node(shard))
        } else {
            shards.all(|shard| self.counts_for_tolerance(shard))
        }
    }

    /// Returns how the group would be re-encoded if all active drives worked and had room.
    fn ideal_reencoding(&self) -> Option<Action> {
        let profile = self.topology.layout.wanted_profile(self.group);
        let to = self
            .layout
            .choose(self.group.partition, profile, |position| {
                self.is_active(position)
            });
        (to.len() == profile.shards()).then_some(Action::Reencode { profile, to })
    }

    /// Returns how a shard would leave its drive if all active drives worked and had room.
    fn ideal_relocation(&self, shard: usize) -> Option<Action> {
        let must_reencode =
            reencode_reason(&self.topology.layout, self.group).is_some_and(Reason::is_urgent);
        if must_reencode && let Some(action) = self.ideal_reencoding() {
            return Some(action);
        }

        let others = self.others(shard);
        let position = self.layout.best(
            self.group.partition,
            self.group.profile,
            &others,
            |position| self.is_active(position),
        )?;
        Some(Action::Move {
            shard,
            to: self.layout.drives()[position].id,
        })
    }

    /// Whether `action` should wait until the drives that are full or down make the `ideal` action possible. That is
    /// the case if `action` would leave the group less safe than it is now, and also less safe than `ideal` would.
    fn should_wait_for(&self, ideal: &Action, action: &Action) -> bool {
        let (profile, drives) = action.outcome(self.group);
        let (ideal_profile, ideal_drives) = ideal.outcome(self.group);
        let after = (profile, &drives[..]);
        let before = (self.group.profile, &self.group.drives[..]);
        let ideal = (ideal_profile, &ideal_drives[..]);
        !self.layout.is_as_safe(after, before) && !self.layout.is_as_safe(after, ideal)
    }

    /// Whether a shard counts for the group's fault tolerance: it is intact, and on an available drive that is neither
    /// out nor corrupting. A draining drive counts.
    fn counts_for_tolerance(&self, shard: usize) -> bool {
        !self.group.is_damaged(shard)
            && matches!(self.role(shard), Some(Role::Active | Role::Draining))
            && self.topology.is_available(self.group.drives[shard])
            && !self.is_on_corrupting_drive(shard)
    }

    fn is_active(&self, position: usize) -> bool {
        self.layout.drives()[position].role == Role::Active
    }

    /// Whether all shards are available, and may remain on their drives.
    fn is_whole(&self) -> bool {
        let mut drives = self.group.drives.iter().enumerate();
        drives.all(|(shard, drive)| self.may_stay(shard) && self.topology.is_available(*drive))
    }

    fn are_all_drives_usable(&self) -> bool {
        let mut drives = self.layout.drives().iter().enumerate();
        drives.all(|(position, drive)| drive.role != Role::Active || self.accepts_shards(position))
    }

    /// Moves a shard to the drive that spreads it best. Returns `None` if the shard can be neither copied nor rebuilt,
    /// if no drive accepts it, or if it should wait for a better drive.
    fn relocate(&self, shard: usize) -> Option<Action> {
        let Group {
            partition,
            profile,
            drives,
            ..
        } = self.group;

        let can_copy = self.is_source(shard) && !self.group.is_damaged(shard);
        let sources = (0..drives.len()).filter(|other| *other != shard && self.is_source(*other));
        if !can_copy && sources.count() < profile.k.into() {
            return None;
        }

        let best = self
            .layout
            .best(*partition, *profile, &self.others(shard), |position| {
                self.accepts_repairs(position)
            });
        if let Some(position) = best {
            let action = Action::Move {
                shard,
                to: self.layout.drives()[position].id,
            };
            // A missing shard is rebuilt on any drive. An intact shard waits for a better drive, so
            // that the blob keeps the fault tolerance that `hamster drain` predicted.
            if self.counts_for_tolerance(shard)
                && !self.are_all_drives_usable()
                && self
                    .ideal_relocation(shard)
                    .is_some_and(|ideal| self.should_wait_for(&ideal, &action))
            {
                return None;
            }
            return Some(action);
        }

        // Rebuilding a shard on its corrupting drive is better than leaving it damaged.
        let is_last_resort = self.group.is_damaged(shard)
            && self.is_on_corrupting_drive(shard)
            && self.role(shard) == Some(Role::Active);
        is_last_resort.then(|| Action::Move {
            shard,
            to: drives[shard],
        })
    }

    /// Whether moving a shard between two positions makes a whole group tolerate fewer failures. Wider domains are
    /// compared first.
    fn move_lowers_tolerance(&self, others: &[usize], from: usize, to: usize) -> bool {
        self.tolerated_with(others, to) < self.tolerated_with(others, from)
    }

    /// Returns the failures that the group tolerates with one shard at `position` and the rest at
    /// the positions `others`.
    fn tolerated_with(&self, others: &[usize], position: usize) -> Tolerated {
        let positions = others.iter().copied().chain([position]);
        let domains: SmallVec<_, 8> = positions
            .map(|position| self.layout.domains(position))
            .collect();
        tolerated(&domains, self.group.profile.m.into())
    }

    /// Whether spreading is certain to end at the best placement, which holds if every host lies in one zone and all
    /// active drives accept shards. If so, a step may give up tolerance on one [level](super::spread) of failure
    /// domains to gain tolerance on a wider level.
    fn can_reach_best(&self) -> bool {
        self.layout.is_nested() && self.are_all_drives_usable()
    }

    /// Moves a shard out of a failure domain that has more shards than necessary, to a drive where it is less
    /// [crowded](super::spread).
    fn spread(&self) -> Option<Action> {
        let Group {
            partition,
            profile,
            drives,
            ..
        } = self.group;
        (0..drives.len()).rev().find_map(|shard| {
            let from = self.layout.position(drives[shard])?;
            let others = self.others(shard);
            let to = self
                .layout
                .best(*partition, *profile, &others, |position| {
                    self.accepts_shards(position)
                })?;

            let is_better = self.layout.crowding(*profile, to, &others)
                < self.layout.crowding(*profile, from, &others);
            let should_move = is_better
                && (!self.move_lowers_tolerance(&others, from, to) || self.can_reach_best());
            should_move.then(|| Action::Move {
                shard,
                to: self.layout.drives()[to].id,
            })
        })
    }

    /// Moves a shard from the other class of drives to the group's own class, which `self.layout` calls *preferred*. It
    /// first tries the drives that a new blob would get, so that rebalancing need not move the shard again.
    fn transition(&self) -> Option<Action> {
        let outside = self.layout.count_outside_class(&self.group.drives);
        // If the profile is too wide, re-encoding will move all shards together once the class has room.
        if outside == 0 || is_too_wide_for_class(self.layout, self.group) {
            return None;
        }

        let ideal_drives = self.ideal_drives();
        let enters_class =
            |from, to| !self.layout.is_preferred(from) && self.layout.is_preferred(to);
        self.optional_move(|from, to| {
            enters_class(from, to) && ideal_drives.contains(&self.layout.drives()[to].id)
        })
        .or_else(|| self.optional_move(enters_class))
    }

    /// Moves a shard to one of the drives that a new blob would get, within its present class.
    fn rebalance(&self) -> Option<Action> {
        let ideal_drives = self.ideal_drives();
        if self.group.drives.iter().all(|id| ideal_drives.contains(id)) {
            return None;
        }

        let is_ideal = |position: usize| ideal_drives.contains(&self.layout.drives()[position].id);
        self.optional_move(|from, to| {
            !is_ideal(from)
                && is_ideal(to)
                && self.layout.is_preferred(from) == self.layout.is_preferred(to)
        })
    }

    /// The drives that a new blob of the group's profile would get if all active drives worked.
    fn ideal_drives(&self) -> DriveIds {
        let is_active = |position| self.is_active(position);
        self.layout
            .choose(self.group.partition, self.group.profile, is_active)
    }

    /// Finds a move between two positions that satisfies `is_wanted`, and that does not worsen the spread of the
    /// shards.
    fn optional_move(&self, is_wanted: impl Fn(usize, usize) -> bool) -> Option<Action> {
        let Group {
            partition,
            profile,
            drives,
            ..
        } = self.group;
        (0..drives.len()).find_map(|shard| {
            let from = self.layout.position(drives[shard])?;
            let others = self.others(shard);
            let is_target = |to: usize| self.accepts_shards(to) && is_wanted(from, to);
            let to = self.layout.best(*partition, *profile, &others, is_target)?;

            let is_no_worse = self.layout.crowding(*profile, to, &others)
                <= self.layout.crowding(*profile, from, &others);
            (is_no_worse && !self.move_lowers_tolerance(&others, from, to)).then(|| Action::Move {
                shard,
                to: self.layout.drives()[to].id,
            })
        })
    }
}

#[cfg(test)]
mod tests;
