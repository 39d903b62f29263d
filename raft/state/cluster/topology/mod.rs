//! Derives the placement layout from the member records and the settings. Does no I/O.

pub(crate) mod apply;
pub(crate) mod command;

pub use apply::lowers_profile;
use engine::placement::DriveId;
use engine::placement::layout::{Layout, LayoutDrive, Policy, Role};

use crate::state::generation::SAFEGUARD_GENERATION;
use crate::state::record::{
    DriveRecord, DriveState, Member, MemberState, ProfileRecord, SettingsRecord,
};

/// Returns the layout of the members' drives.
///
/// A member that is out still counts, because the profile does not depend on health. So does a replacement that has not
/// served yet: the profile would otherwise drop for the moment between the join and the start.
pub fn layout(members: &[Member], settings: &SettingsRecord) -> Layout {
    let profile = |record: Option<ProfileRecord>| record.and_then(ProfileRecord::profile);
    let policy = Policy {
        pinned: profile(settings.profile),
        kept: profile(settings.kept_profile),
        optimize_to: profile(settings.optimize_to),
        is_legacy: settings.generation() < SAFEGUARD_GENERATION,
    };
    Layout::new(members.iter().flat_map(drives_of).collect(), policy)
}

/// Whether the operator was asked about the profile before a change of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// The command states the consequences and asks, as `drain` does.
    Asked,
    /// The change comes without a question, as a join does.
    NotAsked,
}

/// Returns the settings after a change from the layout `before` to these `members`. Unless the operator was asked, they keep the
/// profile from falling to one that tolerates fewer failures.
pub fn settings_after(
    before: &Layout,
    members: &[Member],
    settings: SettingsRecord,
    consent: Consent,
) -> SettingsRecord {
    let without_kept = SettingsRecord {
        kept_profile: None,
        ..settings
    };
    if before.policy().is_legacy || settings.profile.is_some() {
        return without_kept;
    }
    let default = layout(members, &without_kept);
    if consent == Consent::Asked {
        // A change that leaves the default as it is gives no reason to adopt it.
        let default_before = Layout::new(
            before.drives().to_vec(),
            Policy {
                kept: None,
                ..before.policy()
            },
        );
        return if default.profile() == default_before.profile() {
            settings
        } else {
            without_kept
        };
    }
    let earlier = before.policy().kept.unwrap_or(before.profile());
    SettingsRecord {
        kept_profile: default.must_keep(earlier, before).then_some(earlier.into()),
        ..settings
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
    // A member that has not reported its drives has only its data directory, or as many as the member that it replaces.
    let unreported: Vec<DriveRecord> = (0..record.expected_drives.max(1))
        .map(|number| DriveRecord {
            number,
            ..DriveRecord::default()
        })
        .collect();
    let all = if record.drives.is_empty() {
        &unreported
    } else {
        &record.drives
    };
    let size = |drive: &DriveRecord| u128::from(record.share_of(drive).max(1));
    let staying = all
        .iter()
        .filter(|drive| matches!(drive.state(), DriveState::Active | DriveState::Out));
    let total = staying.map(size).sum::<u128>().max(1);
    let to_layout = |drive: &DriveRecord| {
        let role = match (drive.state(), node_role) {
            (DriveState::Removed, _) => return None,
            (DriveState::Draining, _) | (_, Role::Draining) => Role::Draining,
            (DriveState::Out, _) => Role::Out,
            (DriveState::Active, role) => role,
        };
        let weight = match record.capacity_bytes {
            0 => size(drive),
            capacity => u128::from(capacity) * size(drive) / total,
        };
        Some(LayoutDrive {
            id: DriveId::new(*number, u16::try_from(drive.number).ok()?),
            weight: u64::try_from(weight).unwrap_or(u64::MAX),
            zone: record.zone.clone(),
            host: record.host.clone(),
            file_system: (drive.file_system != 0).then_some(drive.file_system),
            role,
        })
    };
    all.iter().filter_map(to_layout).collect()
}
