//! Predicts the consequences of a new layout. Does no I/O.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::rc::Rc;

use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::{DriveClass, Layout, LayoutDrive, Role};
use engine::placement::plan::{Action, Condition, Reason, Step, Topology};
use engine::placement::{DriveId, Profile};

use crate::admin::status::tolerance;
use crate::health::report::Tolerates;

/// The failures that new blobs tolerate before and after a change of the layout.
#[derive(Clone, Copy)]
pub struct ToleranceChange {
    before: Tolerates,
    /// The failures that new blobs tolerate afterwards.
    pub after: Tolerates,
}

impl ToleranceChange {
    /// Compares two layouts. Drives that are out may already have lowered the tolerance, and so hide that the change
    /// lowers it permanently. If the tolerance drops only once those drives have returned, returns that later change
    /// instead.
    pub fn between(before: &Rc<Layout>, after: &Rc<Layout>) -> ToleranceChange {
        let now = ToleranceChange::of(before.clone(), after.clone());
        let later = ToleranceChange::of(without_outages(before), without_outages(after));
        if later.is_reduction() && !now.is_reduction() {
            later
        } else {
            now
        }
    }

    fn of(before: Rc<Layout>, after: Rc<Layout>) -> ToleranceChange {
        ToleranceChange {
            before: tolerance::of_new_blobs(&Topology::healthy(before)),
            after: tolerance::of_new_blobs(&Topology::healthy(after)),
        }
    }

    /// Whether fewer drives, nodes, hosts or zones may fail afterwards. That needs the operator's
    /// consent.
    pub fn is_reduction(self) -> bool {
        self.after.falls_short_of(self.before)
    }
}

/// Returns the layout in which the drives that are out have returned.
fn without_outages(layout: &Layout) -> Rc<Layout> {
    let mut drives: Vec<LayoutDrive> = layout.drives().to_vec();
    for drive in drives.iter_mut().filter(|drive| drive.role == Role::Out) {
        drive.role = Role::Active;
    }
    Rc::new(Layout::new(drives, layout.policy()))
}

/// Returns the bytes that a profile stores for each byte of an object.
pub fn storage_overhead(profile: Profile) -> f64 {
    profile.shards() as f64 / f64::from(profile.k)
}

/// Describes how the profile of each class's large blobs changes. The list is empty if no profile changes, or if the
/// cluster does not use classes afterwards.
pub fn class_profile_changes(before: &Layout, after: &Layout) -> Vec<String> {
    let mut facts = Vec::new();
    if !after.uses_classes() {
        return facts;
    }

    for class in DriveClass::ALL {
        let has_own_profile = after.class_profile(class).is_some();
        if !has_own_profile && before.class_profile(class).is_some() {
            facts.push(format!(
                "the {class} drives alone would tolerate fewer failures, so objects of that \
                 class will also use other drives"
            ));
        }

        let old = before.for_class(class, false).profile();
        let new = after.for_class(class, false).profile();
        if old != new && has_own_profile {
            facts.push(format!(
                "profile on {class} drives: {}",
                describe_change(old, new)
            ));
        } else if old != new {
            facts.push(format!(
                "profile of the class {class}: {}",
                describe_change(old, new)
            ));
        }
    }
    facts
}

fn describe_change(old: Profile, new: Profile) -> String {
    let old_overhead = storage_overhead(old);
    let new_overhead = storage_overhead(new);
    format!("{old} -> {new}; storage overhead: {old_overhead:.2}x -> {new_overhead:.2}x")
}

/// Describes how the profile and the tolerated failures of new blobs change. The list is empty if neither changes.
pub fn profile_change(before: &Rc<Layout>, after: &Rc<Layout>) -> Vec<String> {
    let mut facts = Vec::new();
    let old = before.for_blob(None, None).profile();
    let new = after.for_blob(None, None).profile();
    if old != new && !after.uses_classes() {
        facts.push(format!("profile: {}", describe_change(old, new)));
    }
    facts.extend(class_profile_changes(before, after));

    let tolerance = ToleranceChange::between(before, after);
    if old != new || tolerance.before != tolerance.after {
        let old_counts = tolerance.before.by_domain();
        let new_counts = tolerance.after.by_domain();
        let mut domains = Vec::new();
        for ((domain, old_count), (_, new_count)) in old_counts.into_iter().zip(new_counts) {
            domains.push(match old_count.cmp(&new_count) {
                std::cmp::Ordering::Equal => format!("{domain}s {new_count}"),
                std::cmp::Ordering::Less => format!("{domain}s {old_count} -> {new_count}"),
                std::cmp::Ordering::Greater => {
                    format!("{domain}s {old_count} -> {new_count} (REDUCED)")
                }
            });
        }
        facts.push(format!(
            "failures that the profile tolerates: {}",
            domains.join(", ")
        ));
    }

    if count_nodes(before) > 2 && count_nodes(after) == 2 {
        facts
            .push("two nodes will be left, and requests then fail while either is down".to_owned());
    }
    facts
}

/// Returns the number of nodes with a drive that is not draining.
fn count_nodes(layout: &Layout) -> usize {
    let staying = layout
        .drives()
        .iter()
        .filter(|drive| drive.role != Role::Draining);
    let nodes: BTreeSet<_> = staying.map(|drive| drive.id.node()).collect();
    nodes.len()
}

/// Simulates the planner on the groups, without moving anything, to find out how much a drain writes and whether that
/// fits.
pub struct Forecast {
    /// The new layout, in which all drives work unless they are out.
    healthy: Topology,
    /// The new layout, in which the drives without room for the current step are marked full.
    limited: Topology,
    /// The new layout once the drives that are out have returned.
    restored: Topology,
    /// The bytes that each drive of the layout can still take.
    room: Vec<u64>,
    /// The blobs that must move.
    pub moved: BlobCount,
    /// The size of the shards that are written for them, bytes.
    pub written_bytes: u64,
    /// The blobs for which the drives have no room.
    pub without_room: BlobCount,
    /// The blobs that cannot move regardless of free space, because no drive is eligible.
    pub without_drive: BlobCount,
    /// The blobs that tolerate fewer failures once they have moved. They are counted separately because their profile
    /// may differ from the cluster's, so that the cluster's tolerance does not apply to them.
    pub weakened: BlobCount,
}

impl Forecast {
    /// Begins a forecast. `free` has the free bytes of each drive above its reserve. A drive that is missing from
    /// `free` is assumed to have room.
    pub fn new(layout: Rc<Layout>, free: &BTreeMap<DriveId, u64>) -> Forecast {
        let room_of = |id| free.get(&id).copied().unwrap_or(u64::MAX);
        let room = layout
            .drives()
            .iter()
            .map(|drive| room_of(drive.id))
            .collect();
        let restored = Topology::healthy(without_outages(&layout));
        let healthy = Topology::healthy(layout);
        Forecast {
            restored,
            limited: healthy.clone(),
            healthy,
            room,
            moved: BlobCount::default(),
            written_bytes: 0,
            without_room: BlobCount::default(),
            without_drive: BlobCount::default(),
            weakened: BlobCount::default(),
        }
    }

    /// Adds the blobs of a group.
    pub fn add(&mut self, mut group: Group, count: BlobCount) {
        if !self.must_move(&group) {
            return;
        }

        self.moved += count;
        let before = group.clone();
        while self.must_move(&group) {
            let Some(action) = next_action(&self.healthy, &group) else {
                self.without_drive += count;
                return;
            };

            let size = match action {
                Action::Move { .. } => group.shard_bytes(count),
                Action::Reencode { profile, .. } => count.bytes.div_ceil(profile.k.into()),
            };
            for (position, condition) in self.limited.conditions.iter_mut().enumerate() {
                if condition.is_available() && *condition != Condition::Corrupting {
                    *condition = if self.room[position] < size {
                        Condition::Full
                    } else {
                        Condition::Up
                    };
                }
            }

            let Some(action) = next_action(&self.limited, &group) else {
                self.without_room += count;
                return;
            };
            self.apply_action(&mut group, count, action);
        }

        if self.is_weaker(&self.spread(group), &before) {
            self.weakened += count;
        }
    }

    /// Whether a group tolerates fewer failures than it did `before`, now or once the drives that
    /// are out have returned.
    fn is_weaker(&self, group: &Group, before: &Group) -> bool {
        [&self.healthy, &self.restored].into_iter().any(|topology| {
            let tolerance = |group| Tolerates::from(topology.assess(topology, group).tolerance);
            tolerance(group).falls_short_of(tolerance(before))
        })
    }

    /// Returns a group as it is once its shards share no more failure domains than necessary.
    fn spread(&self, mut group: Group) -> Group {
        while let Some(Step {
            reason: Reason::Spread,
            action: Action::Move { shard, to },
            ..
        }) = self.healthy.plan(&group)
        {
            group.drives[shard] = to;
        }
        group
    }

    fn must_move(&self, group: &Group) -> bool {
        let layout = &self.healthy.layout;
        let is_draining = |id: &DriveId| {
            layout
                .drive(*id)
                .is_some_and(|drive| drive.role == Role::Draining)
        };
        group.drives.iter().any(is_draining)
            || !layout.may_keep(group.profile, group.variant_of(layout.profile()))
    }

    /// Changes the group as the action would, and accounts for its space.
    fn apply_action(&mut self, group: &mut Group, count: BlobCount, action: Action) {
        let old_size = group.shard_bytes(count);
        let (released, written) = match action {
            Action::Move { shard, to } => {
                group.damaged &= !(1 << shard);
                let from = std::mem::replace(&mut group.drives[shard], to);
                (vec![from], vec![to])
            }
            Action::Reencode { profile, to } => {
                group.profile = profile;
                group.damaged = 0;
                group.is_provisional = false;
                let from = std::mem::replace(&mut group.drives, to.clone());
                (from.to_vec(), to.to_vec())
            }
        };

        let layout = &self.healthy.layout;
        let size = group.shard_bytes(count);
        for position in written
            .into_iter()
            .filter_map(|drive| layout.position(drive))
        {
            self.room[position] = self.room[position].saturating_sub(size);
            self.written_bytes += size;
        }

        for position in released
            .into_iter()
            .filter_map(|drive| layout.position(drive))
        {
            self.room[position] = self.room[position].saturating_add(old_size);
        }
    }
}

/// Returns the action of a group's next step; `None` if there is no step, or only an optional one.
fn next_action(topology: &Topology, group: &Group) -> Option<Action> {
    topology
        .plan(group)
        .filter(|step| step.reason <= Reason::Drain)
        .map(|step| step.action)
}

#[cfg(test)]
mod tests {
    use engine::placement::layout::Policy;

    use super::*;

    const PINNED: Policy = Policy {
        pinned: Some(Profile { k: 2, m: 1 }),
        kept: None,
        optimize_to: None,
        is_legacy: false,
        uses_classes: false,
    };
    const BLOBS: BlobCount = BlobCount {
        blobs: 3,
        bytes: 600,
    };

    fn layout(drives: &[(u16, u16, Role)]) -> Rc<Layout> {
        let drive = |&(node, number, role): &(u16, u16, Role)| LayoutDrive {
            class: None,
            id: DriveId::new(node, number),
            weight: 1,
            zone: node.to_string(),
            host: node.to_string(),
            file_system: None,
            role,
        };
        Rc::new(Layout::new(
            drives.iter().map(drive).collect(),
            Policy::default(),
        ))
    }

    /// Forecasts one 2+1 group on drive 1 of the nodes 1 to 3, given the room of each drive.
    fn forecast(drives: &[(u16, u16, Role)], room: &[u64]) -> (u64, u64, u64) {
        let free = drives
            .iter()
            .zip(room)
            .map(|(drive, room)| (DriveId::new(drive.0, drive.1), *room));
        let mut forecast = Forecast::new(layout(drives), &free.collect());
        let drives = (1..=3).map(|node| DriveId::new(node, 1)).collect();
        forecast.add(
            Group {
                profile: Profile { k: 2, m: 1 },
                drives,
                ..Group::first_of(0)
            },
            BLOBS,
        );
        (
            forecast.written_bytes,
            forecast.without_room.blobs,
            forecast.without_drive.blobs,
        )
    }

    #[test]
    fn with_as_many_nodes_as_shards_only_the_same_node_can_take_a_drives_shards() {
        use Role::{Active, Draining};
        let drives = [
            (1, 1, Draining),
            (1, 2, Active),
            (2, 1, Active),
            (2, 2, Active),
            (3, 1, Active),
        ];
        assert_eq!(forecast(&drives, &[0, 300, 0, 0, 0]), (300, 0, 0));
        assert_eq!(forecast(&drives, &[0, 299, 9000, 9000, 9000]), (0, 3, 0));
    }

    #[test]
    fn a_lower_profile_needs_room_for_all_of_its_shards() {
        use Role::{Active, Draining, Out};
        let drives = [(1, 1, Active), (2, 1, Active), (3, 1, Draining)];
        assert_eq!(forecast(&drives, &[600, 600, 0]), (1200, 0, 0));
        assert_eq!(forecast(&drives, &[600, 599, 0]), (0, 3, 0));
        assert_eq!(
            forecast(
                &[
                    (1, 1, Active),
                    (2, 1, Active),
                    (3, 1, Draining),
                    (4, 1, Out)
                ],
                &[9000; 4]
            ),
            (0, 0, 3)
        );
    }

    /// Regression: a drain took such blobs from one tolerated zone to none, and did not ask.
    #[test]
    fn blobs_that_keep_a_wider_profile_may_be_weakened_although_the_profile_is_not() {
        let weakened = |drives_of_last_node: u16| {
            let mut drives = Vec::new();
            for (node, count) in [(1, 2), (2, 2), (3, drives_of_last_node), (4, 2)] {
                for number in 1..=count {
                    let is_drained = (node, number) == (3, 1);
                    drives.push(LayoutDrive {
                        class: None,
                        id: DriveId::new(node, number),
                        weight: 1,
                        zone: (node % 3).to_string(),
                        host: node.to_string(),
                        file_system: None,
                        role: if is_drained {
                            Role::Draining
                        } else {
                            Role::Active
                        },
                    });
                }
            }
            let layout = Layout::new(drives, PINNED);
            let mut forecast = Forecast::new(Rc::new(layout), &BTreeMap::new());
            let drives = (1..=3)
                .flat_map(|node| [1, 2].map(|number| DriveId::new(node, number)))
                .collect();
            forecast.add(
                Group {
                    profile: Profile { k: 4, m: 2 },
                    drives,
                    ..Group::first_of(0)
                },
                BLOBS,
            );
            forecast.weakened
        };
        assert_eq!(weakened(2), BLOBS);
        assert_eq!(weakened(3), BlobCount::default());
    }

    /// Forecasts a 4+2 group on three nodes with two drives each and the profile 2+1. The last
    /// drive drains, and the first has this role. Returns the blobs that are weakened.
    fn weakened_by_less_parity(first_role: Role) -> BlobCount {
        let ids: Vec<DriveId> = (1..=3)
            .flat_map(|node| [1, 2].map(|number| DriveId::new(node, number)))
            .collect();
        let roles = [
            first_role,
            Role::Active,
            Role::Active,
            Role::Active,
            Role::Active,
            Role::Draining,
        ];
        let drives = ids.iter().zip(roles).map(|(id, role)| LayoutDrive {
            class: None,
            id: *id,
            weight: 1,
            zone: String::new(),
            host: id.node().to_string(),
            file_system: None,
            role,
        });
        let layout = Layout::new(drives.collect(), PINNED);
        let mut forecast = Forecast::new(Rc::new(layout), &BTreeMap::new());
        let drives = ids.into_iter().collect();
        forecast.add(
            Group {
                profile: Profile { k: 4, m: 2 },
                drives,
                ..Group::first_of(0)
            },
            BLOBS,
        );
        forecast.weakened
    }

    #[test]
    fn blobs_that_are_re_encoded_to_less_parity_are_weakened_although_the_profile_stays() {
        assert_eq!(weakened_by_less_parity(Role::Active), BLOBS);
    }

    #[test]
    fn an_outage_does_not_hide_that_blobs_lose_parity() {
        assert_eq!(weakened_by_less_parity(Role::Out), BLOBS);
    }

    /// Returns a layout with one node for each letter, in the zone of that name. The last nodes
    /// have these roles.
    fn zoned(zones: &str, last_roles: &[Role]) -> Rc<Layout> {
        let roles =
            std::iter::repeat_n(&Role::Active, zones.len() - last_roles.len()).chain(last_roles);
        let drives = (1..)
            .zip(zones.chars())
            .zip(roles)
            .map(|((node, zone), role)| LayoutDrive {
                class: None,
                id: DriveId::new(node, 0),
                weight: 1,
                zone: zone.to_string(),
                host: node.to_string(),
                file_system: None,
                role: *role,
            });
        Rc::new(Layout::new(drives.collect(), Policy::default()))
    }

    /// Regression: only a lower profile needed consent, although the same one may no longer survive
    /// the loss of a zone.
    #[test]
    fn giving_up_a_zone_is_a_reduction_even_while_that_zone_is_out() {
        use Role::{Active, Draining, Out};
        for role in [Active, Out] {
            let before = zoned("aabc", &[role]);
            let after = zoned("aabc", &[Draining]);
            assert_eq!(before.profile(), after.profile());
            assert!(
                ToleranceChange::between(&before, &after).is_reduction(),
                "{role:?}"
            );
            assert!(profile_change(&before, &after)[0].contains("zones 1 -> 0 (REDUCED)"));
            assert!(
                !ToleranceChange::between(&zoned("abca", &[role]), &zoned("abca", &[Draining]))
                    .is_reduction()
            );
        }
    }

    #[test]
    fn a_change_states_the_overhead_and_what_is_no_longer_tolerated() {
        use Role::{Active, Draining};
        let two = layout(&[(1, 1, Active), (2, 1, Active)]);
        assert!(profile_change(&two, &two).is_empty());
        let facts = profile_change(&two, &layout(&[(1, 1, Active), (2, 1, Draining)]));
        assert_eq!(
            facts[0],
            "profile: 1+1 -> 1+0; storage overhead: 2.00x -> 1.00x"
        );
        assert!(facts[1].contains("nodes 1 -> 0 (REDUCED)"), "{facts:?}");
    }
}
