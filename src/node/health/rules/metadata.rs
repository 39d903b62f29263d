//! Checks the mirrors and the consistency of each node's metadata.

use super::Observations;
use crate::health::CheckKind;
use crate::health::report::MetadataStatus;
use crate::text::counted;

/// Reports the problems with the metadata of the node called `name`. `master_keys` lists the fingerprints of that
/// node's master keys.
pub(super) fn check(
    found: &mut Observations,
    name: &str,
    metadata: &MetadataStatus,
    master_keys: &[String],
) {
    if let Some(why) = &metadata.inconsistency {
        found.add(
            CheckKind::MetadataInconsistent,
            format!(
                "the metadata of {name} has failed its consistency check: {why}. The node rejects S3 requests"
            ),
            "start all members, and run `hamster scrub`, which repeats the check. If the check fails again, see \
             `hamster help recover`",
        );
    }

    if let Some(error) = &metadata.checkpoint_error {
        found.add(
            CheckKind::CheckpointFailing,
            format!("{name} cannot write a checkpoint of its metadata: {error}"),
            "check the disk of its data directory, and its free space",
        );
    }

    if metadata.copies.len() < metadata.wanted_copies as usize {
        let next_step = match &metadata.master_key {
            Some(key) if !master_keys.contains(key) => {
                "restart that node with the cluster's master key, which encrypts the copies"
            }
            _ => {
                "make sure that enough of its drives work and have room; the node then writes the copies by itself"
            }
        };
        found.add(
            CheckKind::MetadataCopies,
            format!(
                "{name} has a current copy of its metadata on {}, but should have one on {}",
                counted(metadata.copies.len() as u64, "drive"),
                metadata.wanted_copies
            ),
            next_step,
        );
    }

    if let Some(drive) = metadata.stranded_copies.first() {
        found.add(
            CheckKind::MetadataCopies,
            format!(
                "{name} cannot renew the copy of its metadata on drive {drive}. That copy may be unencrypted, or may \
                 need the previous master key"
            ),
            "make room on that drive, and keep the previous master key until the copy is renewed",
        );
    }

    if metadata.rebuilds > 0 {
        found.add(
            CheckKind::MetadataRebuilt,
            format!(
                "{name} has rebuilt its damaged metadata store {} since it started",
                counted(metadata.rebuilds, "time")
            ),
            "check the disk of its data directory, and the machine's memory",
        );
    }
}
