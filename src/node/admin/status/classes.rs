//! Sums the drives and the blobs of each class of drives. Does no I/O.

use engine::placement::layout::{DriveClass, Layout};
use engine::placement::plan::{Condition, Topology};
use engine::placement::redundancy::Redundancy;

use super::space::{self, Space};
use super::tolerance;
use crate::health::report::{Class, Drive, Member};

/// Describes both drive classes. The list is empty unless the cluster places blobs by class.
pub fn of(topology: &Topology, redundancy: &Redundancy, members: &[Member]) -> Vec<Class> {
    if !topology.layout.uses_classes() {
        return Vec::new();
    }
    DriveClass::ALL
        .map(|class| describe(class, topology, redundancy, members))
        .into()
}

/// Returns the space of the whole cluster. The usable space is the sum over the `classes`, unless large objects need
/// the drives of both classes.
pub fn total_space(layout: &Layout, members: &[Member], classes: &[Class]) -> Space {
    let mut space = space::of(members, layout.for_blob(None, None).profile(), |_| true);
    let sum_bytes = classes.iter().filter_map(|class| class.usable_bytes).sum();

    let default_class = DriveClass::default_for(false).name();
    let holds_large_objects =
        |class: &Class| class.name == default_class && class.usable_bytes.is_some();
    space.usable_bytes = if classes.iter().any(holds_large_objects) {
        sum_bytes
    } else {
        space.usable_bytes.max(sum_bytes)
    };
    space
}

fn describe(
    class: DriveClass,
    topology: &Topology,
    redundancy: &Redundancy,
    members: &[Member],
) -> Class {
    let is_of_class = |drive: &Drive| drive.class.as_deref() == Some(class.name());
    let all_drives = members.iter().flat_map(|member| &member.drives);
    let drives: Vec<&Drive> = all_drives.filter(|drive| is_of_class(drive)).collect();

    // These are the layouts with which writes choose their drives.
    let large_layout = topology.layout.for_class(class, false);
    let small_layout = topology.layout.for_class(class, true);
    let profile = large_layout.profile();
    let placed = large_layout.place(0, profile, |drive| {
        topology.condition(drive) == Condition::Up
    });

    let is_too_small = topology.layout.class_profile(class).is_none();
    let space = space::of(members, profile, is_of_class);
    let has_own_room = !is_too_small && space.drives > usize::from(profile.m);

    let blobs = redundancy.classes[class as usize];
    Class {
        name: class.name().to_owned(),
        drives: drives.len() as u32,
        used_bytes: drives.iter().map(|drive| drive.used_bytes).sum(),
        free_bytes: space.free_bytes,
        usable_bytes: has_own_room.then_some(space.usable_bytes),
        profile: Some(profile.to_string()),
        narrowed_profile: placed
            .filter(|(current, _)| *current != profile)
            .map(|(current, _)| current.to_string()),
        small_profile: Some(small_layout.profile().for_small().to_string()),
        is_too_small,
        blobs: blobs.blobs.into(),
        spilled: blobs.spilled.into(),
        tolerates: blobs
            .tolerance
            .map_or_else(|| tolerance::of_new_blobs_in(topology, class), Into::into),
    }
}
