//! Checks that blobs are on their class of drives.

use super::Observations;
use crate::health::CheckKind;
use crate::health::report::{ClassUse, Status};
use engine::placement::layout::DriveClass;

pub(super) fn check(found: &mut Observations, status: &Status) {
    let data = &status.data;
    match data.class_use() {
        ClassUse::OneClass | ClassUse::On => {}
        ClassUse::Off => found.add(
            CheckKind::ClassesUnused,
            "the cluster has SSDs and hard drives, but treats them the same",
            "run `hamster tune --drive-classes on` to move small objects to the SSDs, and large \
             ones to the hard drives",
        ),
        ClassUse::HostInSeveralZones => found.add(
            CheckKind::ClassesUnused,
            "SSDs and hard drives are treated the same, because a host has nodes in several zones",
            "correct the nodes' hosts or zones with `hamster tune --node`",
        ),
    }

    for class in &data.classes {
        let name = &class.name;
        if class.spilled.blobs > 0 {
            found.add(
                CheckKind::ClassSpilled,
                format!(
                    "{} of the class {name} spilled to other drives, and cannot move back while \
                     drives are full or down",
                    class.spilled
                ),
                format!("bring back or replace the drives that are down, or add {name} drives"),
            );
        }

        if class.is_too_small {
            found.add(
                CheckKind::ClassTooSmall,
                format!(
                    "the {name} drives alone would tolerate fewer failures, so objects of that \
                     class also use other drives"
                ),
                format!("add {name} drives on other nodes or disks"),
            );
        }

        // Only the hard drives get large objects by default, so only their profile is worth a note.
        if let Some(profile) = &class.profile
            && *profile != data.cluster_profile
            && name == DriveClass::Hdd.name()
        {
            found.add(
                CheckKind::ClassTooSmall,
                format!(
                    "the {name} drives are too few for the profile {}, so large objects use \
                     {profile}, which takes more space",
                    data.cluster_profile
                ),
                format!("add {name} drives, or choose less parity with `hamster profile`"),
            );
        }
    }

    if data.pending.transition.blobs > 0 {
        found.add(
            CheckKind::Transition,
            format!(
                "moving {} to their class of drives",
                data.pending.transition
            ),
            "none: this runs at a lower priority than repair and drains",
        );
    }
}
