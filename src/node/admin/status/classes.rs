//! Sums the drives and the blobs of each class of drives. Does no I/O.

use engine::placement::layout::DriveClass;
use engine::placement::plan::Topology;
use engine::placement::redundancy::Redundancy;

use super::{space, tolerance};
use crate::health::report::{Class, Member};

/// Describes both classes; none unless the cluster places blobs by class.
pub fn of(topology: &Topology, redundancy: &Redundancy, members: &[Member]) -> Vec<Class> {
    if !topology.layout.uses_classes() {
        return Vec::new();
    }
    DriveClass::ALL
        .map(|class| describe(class, topology, redundancy, members))
        .into()
}

fn describe(
    class: DriveClass,
    topology: &Topology,
    redundancy: &Redundancy,
    members: &[Member],
) -> Class {
    let mut members = members.to_vec();
    for member in &mut members {
        member
            .drives
            .retain(|drive| drive.class.as_deref() == Some(class.name()));
    }
    let drives = || members.iter().flat_map(|member| &member.drives);
    let profile = topology.layout.class_profile(class);
    let space = space::of(&members, profile.unwrap_or(topology.layout.profile()));
    let blobs = redundancy.classes[class as usize];
    Class {
        name: class.name().to_owned(),
        drives: drives().count() as u32,
        used_bytes: drives().map(|drive| drive.used_bytes).sum(),
        free_bytes: space.free_bytes,
        usable_bytes: profile.map(|_| space.usable_bytes),
        profile: profile.map(|profile| profile.to_string()),
        blobs: blobs.blobs.into(),
        spilled: blobs.spilled.into(),
        tolerates: blobs
            .tolerance
            .map_or_else(|| tolerance::of_new_blobs_in(topology, class), Into::into),
    }
}
