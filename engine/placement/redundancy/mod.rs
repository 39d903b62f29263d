//! Computes the redundancy of all stored blobs from the placement groups and the state of the drives. Does no I/O, and
//! its cost depends on the number of groups, not of blobs.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::DriveId;
use super::group::{BlobCount, Group};
use super::layout::{DriveClass, Role};
use super::plan::{Reason, Topology, reencode_reason};
use super::spread::tolerated;

/// The state of the blobs of a group, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// All shards are available, and spread as well as the drives allow.
    Healthy,
    /// All shards are available, but share more failure domains than necessary, or are on a draining drive.
    Misplaced,
    /// A shard is not available, or the profile is [too narrow](Assessment::is_too_narrow). The blobs can still lose
    /// another shard.
    Degraded,
    /// Degraded, and the blobs cannot lose another shard.
    Critical,
    /// Fewer than k shards are available until drives return.
    Unavailable,
    /// Fewer than k intact shards exist.
    Lost,
}

impl State {
    /// All states, in order.
    pub const ALL: [State; 6] = [
        State::Healthy,
        State::Misplaced,
        State::Degraded,
        State::Critical,
        State::Unavailable,
        State::Lost,
    ];

    /// The name in `status` and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            State::Healthy => "healthy",
            State::Misplaced => "misplaced",
            State::Degraded => "degraded",
            State::Critical => "critical",
            State::Unavailable => "unavailable",
            State::Lost => "lost",
        }
    }
}

/// How many further failures of each kind leave every blob readable, in the worst case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Tolerance {
    /// Drives. Drives that share a disk count as one.
    pub drives: u32,
    pub nodes: u32,
    pub hosts: u32,
    pub zones: u32,
}

impl Tolerance {
    /// Returns the failures that both `self` and `other` tolerate.
    fn min(self, other: Tolerance) -> Tolerance {
        Tolerance {
            drives: self.drives.min(other.drives),
            nodes: self.nodes.min(other.nodes),
            hosts: self.hosts.min(other.hosts),
            zones: self.zones.min(other.zones),
        }
    }

    /// Lowers `lowest` to at most this tolerance. `lowest` is `None` before the first group.
    fn limit(self, lowest: &mut Option<Tolerance>) {
        *lowest = Some(lowest.map_or(self, |lowest| lowest.min(self)));
    }
}

/// The state of one group in one topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assessment {
    /// The state of the group's blobs.
    pub state: State,
    /// The failures that the blobs tolerate. Shards on unverified drives do not count.
    pub tolerance: Tolerance,
    /// The reason for the group's next step, if one can be taken now.
    pub work: Option<Reason>,
    /// Whether the group has no step now, but gets one when the drives that are down are marked
    /// out.
    pub awaits_out_delay: bool,
    /// Whether the group's profile differs from the cluster's.
    pub has_other_profile: bool,
    /// Whether the group is provisional or has less than the required parity, so that repair re-encodes it.
    pub is_too_narrow: bool,
    /// Whether more shards are on the other class of drives than fault tolerance requires.
    pub is_outside_class: bool,
}

/// The sum of the assessments of the groups that belong on one class of drives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassRedundancy {
    /// All blobs of these groups.
    pub blobs: BlobCount,
    /// The blobs that have shards on the other class and cannot move them now, because their own class is full or down.
    pub spilled: BlobCount,
    /// The failures that all these blobs tolerate; `None` without blobs.
    pub tolerance: Option<Tolerance>,
}

/// The sum of the assessments of all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// The blobs in each [`State`].
    pub states: [BlobCount; State::ALL.len()],
    /// The blobs whose next step can be taken now, by [`Reason`].
    pub work: [BlobCount; Reason::ALL.len()],
    /// The misplaced, degraded and critical blobs for which no step can be taken now.
    pub stuck: BlobCount,
    /// The stuck blobs for which a step can be taken once the drives that are down are marked out.
    pub awaiting_out_delay: BlobCount,
    /// The blobs whose profile differs from the cluster's.
    pub other_profile: BlobCount,
    /// The blobs in `other_profile` that repair re-encodes.
    pub too_narrow: BlobCount,
    /// The failures that all blobs tolerate; `None` without blobs.
    pub tolerance: Option<Tolerance>,
    /// The blobs of each [`DriveClass`].
    pub classes: [ClassRedundancy; DriveClass::ALL.len()],
    /// For each drive that the blobs' records refer to: the number of its shards, and their size in bytes.
    pub drives: BTreeMap<DriveId, BlobCount>,
}

impl Redundancy {
    /// Adds the blobs of a group.
    pub fn add(&mut self, group: &Group, count: BlobCount, assessment: Assessment) {
        self.states[assessment.state as usize] += count;
        if let Some(reason) = assessment.work {
            self.work[reason as usize] += count;
        } else if (State::Misplaced..=State::Critical).contains(&assessment.state) {
            self.stuck += count;
            if assessment.awaits_out_delay {
                self.awaiting_out_delay += count;
            }
        }

        if assessment.has_other_profile {
            self.other_profile += count;
        }
        if assessment.is_too_narrow {
            self.too_narrow += count;
        }
        assessment.tolerance.limit(&mut self.tolerance);

        let class = &mut self.classes[group.class() as usize];
        class.blobs += count;
        if assessment.is_outside_class && assessment.work.is_none() {
            class.spilled += count;
        }
        assessment.tolerance.limit(&mut class.tolerance);

        for drive in group.drives.iter().filter(|drive| **drive != DriveId::NONE) {
            *self.drives.entry(*drive).or_default() += BlobCount {
                bytes: group.shard_bytes(count),
                ..count
            };
        }
    }

    /// The blobs in a state.
    pub fn count(&self, state: State) -> BlobCount {
        self.states[state as usize]
    }
}

impl Topology {
    /// Assesses a group. `healthy` is [`Topology::healthy`] of the same layout. It decides whether the group is
    /// misplaced, so that the answer does not depend on which drives are full or down now.
    pub fn assess(&self, healthy: &Topology, group: &Group) -> Assessment {
        let state = match self.availability(group) {
            Some(state) => state,
            None if healthy.is_misplaced(group) => State::Misplaced,
            None => State::Healthy,
        };

        let work = self.plan(group).map(|step| step.reason);
        Assessment {
            state,
            tolerance: self.tolerance(group),
            work,
            awaits_out_delay: work.is_none() && self.is_rebuilt_when_out(group),
            has_other_profile: group.profile != self.layout.wanted_profile(group),
            is_too_narrow: reencode_reason(&self.layout, group) == Some(Reason::Repair),
            is_outside_class: self.is_outside_class(group),
        }
    }

    fn is_outside_class(&self, group: &Group) -> bool {
        let layout = self.layout.for_group(group);
        let outside = layout.count_outside_class(&group.drives);
        outside > 0
            && (outside > layout.min_outside_class(group.profile)
                || reencode_reason(&self.layout, group) == Some(Reason::Transition))
    }

    /// Whether a group has a shard on a drive that is not active, or has a step that is needed for its safety: a
    /// repair, a drain or a better spread.
    fn is_misplaced(&self, group: &Group) -> bool {
        let mut drives = group.drives.iter().filter_map(|id| self.layout.drive(*id));
        drives.any(|drive| drive.role != Role::Active)
            || self
                .plan(group)
                .is_some_and(|step| step.reason <= Reason::Spread)
    }

    /// Returns the state of a group if it is degraded or worse. A shard on an opening drive cannot be read, but does
    /// not make the group degraded. Like a shard on an unverified drive, it merely does not count towards the
    /// tolerance.
    pub fn availability(&self, group: &Group) -> Option<State> {
        let margin = group.margin(|drive| self.is_available(drive) || self.is_opening(drive));
        if group.margin(|drive| self.layout.position(drive).is_some()) < 0 {
            Some(State::Lost)
        } else if group.margin(|drive| self.is_available(drive)) < 0 {
            Some(State::Unavailable)
        } else if margin < group.profile.m.into()
            || reencode_reason(&self.layout, group) == Some(Reason::Repair)
        {
            Some(if margin == 0 {
                State::Critical
            } else {
                State::Degraded
            })
        } else {
            None
        }
    }

    fn tolerance(&self, group: &Group) -> Tolerance {
        let verified = group.intact().filter(|drive| self.is_verified(*drive));
        let domains: SmallVec<_, 8> = verified
            .filter_map(|drive| self.layout.position(drive))
            .map(|position| self.layout.domains(position))
            .collect();

        let margin = domains.len().saturating_sub(group.profile.k.into());
        let [zones, hosts, nodes, drives] = tolerated(&domains, margin).map(u32::from);
        Tolerance {
            drives,
            nodes,
            hosts,
            zones,
        }
    }
}

#[cfg(test)]
mod tests;
