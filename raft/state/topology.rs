//! Derives the placement layout from the member records and the settings. Does no I/O.

use engine::placement::DriveId;
use engine::placement::layout::{Layout, LayoutDrive, Role};

use super::generation::SAFEGUARD_GENERATION;
use super::record::{DriveRecord, DriveState, Member, MemberState, ProfileRecord, SettingsRecord};

/// Returns the layout of the members' drives.
///
/// A member that is out still counts, because the profile does not depend on health. So does a replacement that has not
/// served yet: the profile would otherwise drop for the moment between the join and the start.
pub fn layout(members: &[Member], settings: &SettingsRecord) -> Layout {
    let profile = |record: Option<ProfileRecord>| record.and_then(ProfileRecord::profile);
    let layout = Layout::new(
        members.iter().flat_map(drives_of).collect(),
        profile(settings.profile),
        profile(settings.optimize_to),
    );
    if settings.generation() < SAFEGUARD_GENERATION { layout.keeping_all_that_fits() } else { layout }
}

/// Returns the ids of the drives that are not draining, in ascending order.
pub fn staying_drives(layout: &Layout) -> Vec<u32> {
    layout.drives().iter().filter(|drive| drive.role != Role::Draining).map(|drive| drive.id.0).collect()
}

fn drives_of(Member { number, record }: &Member) -> Vec<LayoutDrive> {
    let node_role = match record.state() {
        MemberState::Active => Role::Active,
        MemberState::Out => Role::Out,
        MemberState::Joining if record.is_replacement => Role::Out,
        MemberState::Draining => Role::Draining,
        MemberState::Joining | MemberState::Leaving | MemberState::Removed => return Vec::new(),
    };
    // A member that has not reported its drives has only its data directory.
    let unreported = [DriveRecord::default()];
    let all = if record.drives.is_empty() { &unreported[..] } else { &record.drives };
    let size = |drive: &DriveRecord| u128::from(drive.capacity_bytes.max(1));
    let staying = all.iter().filter(|drive| matches!(drive.state(), DriveState::Active | DriveState::Out));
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
            role,
        })
    };
    all.iter().filter_map(to_layout).collect()
}
