//! Derives the placement layout from the member records and the settings. Does no I/O.

pub(crate) mod apply;
pub(crate) mod command;

pub use apply::lowers_profile;
use engine::placement::DriveId;
use engine::placement::layout::{Layout, LayoutDrive, Policy, Role};

use crate::state::generation::is_legacy;
use crate::state::record::{
    DriveRecord, DriveState, Member, MemberRecord, MemberState, ProfileRecord, SettingsRecord,
};

/// Returns the layout of the members' drives.
///
/// A member that is out still counts, because the profile does not depend on health. So does a replacement that has not
/// served yet: the profile would otherwise drop for the moment between the join and the start.
pub fn layout(members: &[Member], settings: &SettingsRecord) -> Layout {
    let policy = Policy {
        pinned: settings.profile.and_then(ProfileRecord::profile),
        kept: settings.kept_profile.and_then(ProfileRecord::profile),
        optimize_to: settings.optimize_to.and_then(ProfileRecord::profile),
        is_legacy: is_legacy(settings.raised_generation),
    };
    Layout::new(members.iter().flat_map(drives_of).collect(), policy)
}

/// Whether the operator was asked about the profile before a change of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// The operator was shown the consequences and has confirmed them, as for `drain`.
    Asked,
    /// The change needs no confirmation, as for a join.
    NotAsked,
}

/// Returns the settings after a change from the layout `before` to these `members`. Unless the
/// operator was asked, the earlier profile is kept if the new default profile would tolerate fewer
/// failures.
pub fn settings_after(
    before: &Layout,
    members: &[Member],
    settings: &SettingsRecord,
    consent: Consent,
) -> SettingsRecord {
    let without_kept = SettingsRecord {
        kept_profile: None,
        ..settings.clone()
    };
    if before.policy().is_legacy || settings.profile.is_some() {
        return without_kept;
    }
    let default_layout = layout(members, &without_kept);
    if consent == Consent::Asked {
        // Drop the kept profile only if this change alters the default profile.
        let old_default_layout = Layout::new(
            before.drives().to_vec(),
            Policy {
                kept: None,
                ..before.policy()
            },
        );
        return if default_layout.profile() == old_default_layout.profile() {
            settings.clone()
        } else {
            without_kept
        };
    }
    let earlier = before.policy().kept.unwrap_or(before.profile());
    SettingsRecord {
        kept_profile: default_layout
            .must_keep(earlier, before)
            .then_some(earlier.into()),
        ..settings.clone()
    }
}

/// Returns the ids of the drives that are not draining, in ascending order.
pub fn staying_drives(layout: &Layout) -> Vec<u32> {
    layout
        .drives()
        .iter()
        .filter(|drive| drive.role != Role::Draining)
        .map(|drive| drive.id.0)
        .collect()
}

fn drives_of(Member { number, record }: &Member) -> Vec<LayoutDrive> {
    let node_role = match record.state() {
        MemberState::Active => Role::Active,
        MemberState::Out => Role::Out,
        MemberState::Joining if record.is_replacement => Role::Out,
        MemberState::Draining => Role::Draining,
        MemberState::Joining | MemberState::Leaving | MemberState::Removed => return Vec::new(),
    };
    // A member that has not reported its drives is assumed to have one drive, or as many drives as
    // the member that it replaces.
    let assumed_drives: Vec<DriveRecord> = (0..record.expected_drives.max(1))
        .map(|number| DriveRecord {
            number,
            ..DriveRecord::default()
        })
        .collect();
    let all_drives = if record.drives.is_empty() {
        &assumed_drives
    } else {
        &record.drives
    };
    let staying = all_drives
        .iter()
        .filter(|drive| matches!(drive.state(), DriveState::Active | DriveState::Out));
    let total_size = staying
        .map(|drive| drive_size(record, drive))
        .sum::<u128>()
        .max(1);
    let drives = all_drives.iter().filter_map(|drive| {
        let role = match (drive.state(), node_role) {
            (DriveState::Removed, _) => return None,
            (DriveState::Draining, _) | (_, Role::Draining) => Role::Draining,
            (DriveState::Out, _) => Role::Out,
            (DriveState::Active, role) => role,
        };
        let weight = match record.capacity_bytes {
            0 => drive_size(record, drive),
            capacity => u128::from(capacity) * drive_size(record, drive) / total_size,
        };
        Some(LayoutDrive {
            id: DriveId::new(*number, u16::try_from(drive.number).ok()?),
            weight: u64::try_from(weight).unwrap_or(u64::MAX),
            zone: record.zone.clone(),
            host: record.host.clone(),
            file_system: (drive.file_system != 0).then_some(drive.file_system),
            role,
        })
    });
    drives.collect()
}

/// Returns a drive's capacity in bytes, but at least 1, so that every drive has a weight.
fn drive_size(member: &MemberRecord, drive: &DriveRecord) -> u128 {
    u128::from(member.share_of(drive).max(1))
}
