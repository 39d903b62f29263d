//! Derives the placement layout from the member records and the settings, and applies the operator's changes to nodes
//! and drives.
//!
//! The checks that protect data are made in apply, in log order, so that no concurrent write, move or other command can
//! take effect between a check and the change that it guards.

use engine::placement::layout::{Layout, LayoutDrive, Policy, Role};
use engine::placement::{DriveId, Profile};

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Outcome, TopologyRefusal};
use crate::state::generation::is_legacy;
use crate::state::kv::Reader;
use crate::state::record::{
    DriveRecord, DriveState, Member, MemberRecord, MemberState, ProfileRecord, SettingsRecord,
};
use crate::state::{key, read};

/// Returns the *layout*: the members' drives with their roles, classes and failure domains.
///
/// A member that is out is still part of the layout, because the profile does not depend on health. A replacement that
/// has not served yet is part of it too, because the profile would otherwise drop between the node's join and its
/// startup.
pub fn layout(members: &[Member], settings: &SettingsRecord) -> Layout {
    let policy = Policy {
        pinned: settings.profile.and_then(ProfileRecord::profile),
        kept: settings.kept_profile.and_then(ProfileRecord::profile),
        optimize_to: settings.optimize_to.and_then(ProfileRecord::profile),
        is_legacy: is_legacy(settings.raised_generation),
        uses_classes: settings.uses_drive_classes,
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
            class: drive.class(),
        })
    });
    drives.collect()
}

/// Returns a drive's capacity in bytes, but at least 1, so that every drive has a weight.
fn drive_size(member: &MemberRecord, drive: &DriveRecord) -> u128 {
    u128::from(member.share_of(drive).max(1))
}

/// A change of the state of a node or a drive. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum TopologyChange {
    /// Move the shards of the node or drive elsewhere.
    Drain = 0,
    /// Undo a drain, or a node's removal that is not complete.
    Undrain = 1,
    /// Remove the node or drive from the cluster permanently. A node first gives up its vote.
    Remove = 2,
    /// Rebuild a drive's shards elsewhere, because it has been down for the out delay.
    MarkOut = 3,
    /// Return a drive that was out to service.
    MarkIn = 4,
    /// Save the accumulated downtime of the node or drive. Since generation 8.
    SaveOutage = 5,
}

/// Changes the state of a node or of one of its drives. Repeating it changes nothing.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeTopology {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The drive's number on that node; `None` for the node itself.
    #[prost(uint32, optional, tag = "2")]
    pub drive: Option<u32>,
    /// The stored [`TopologyChange`]; read it with `change()`.
    #[prost(enumeration = "TopologyChange", tag = "3")]
    pub change: i32,
    /// Remove the node or drive even if it holds shards.
    #[prost(bool, tag = "4")]
    pub force: bool,
    /// Drain or remove the node or drive even if that lowers the profile.
    #[prost(bool, tag = "5")]
    pub may_lower_profile: bool,
    /// The number of blobs that a forced removal may lose.
    #[prost(uint64, tag = "6")]
    pub accepted_loss: u64,
    /// The drives that were down or unverified when the removal was proposed. Their shards cannot prevent a loss.
    #[prost(uint32, repeated, tag = "7")]
    pub unavailable_drives: Vec<u32>,
    /// The resulting profile that the operator was shown. If given, the profile may be lowered only to this value.
    #[prost(message, optional, tag = "8")]
    pub accepted_profile: Option<StatedProfile>,
    /// The [`staying_drives`] for which the consequences were computed. If given, the change is refused if the staying
    /// drives have changed since. Since generation 8.
    #[prost(uint32, repeated, tag = "9")]
    pub expected_drives: Vec<u32>,
    /// The time that [`TopologyChange::SaveOutage`] saves, milliseconds.
    #[prost(uint64, tag = "10")]
    pub outage_ms: u64,
}

impl ChangeTopology {
    /// Builds the command that saves the time for which a node, or one of its drives, has been down.
    pub fn save_outage(node: u16, drive: Option<u32>, outage_ms: u64) -> ChangeTopology {
        let change = TopologyChange::SaveOutage.into();
        ChangeTopology {
            node: node.into(),
            drive,
            change,
            outage_ms,
            ..ChangeTopology::default()
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let action = match self.change() {
            TopologyChange::Drain => "drain",
            TopologyChange::Undrain => "undrain",
            TopologyChange::Remove => "remove",
            TopologyChange::MarkOut | TopologyChange::MarkIn | TopologyChange::SaveOutage => {
                return None;
            }
        };
        Some(match self.drive {
            Some(drive) => format!("{action} drive {drive} of member {}", self.node),
            None => format!("{action} member {}", self.node),
        })
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        TopologyChange::try_from(self.change).is_ok()
    }
}

/// The protection that a layout gives to new blobs.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    prost::Message,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
)]
pub struct StatedProfile {
    /// The profile.
    #[prost(message, required, tag = "1")]
    pub profile: ProfileRecord,
    /// Whether the shards are spread over several nodes.
    #[prost(bool, tag = "2")]
    pub has_several_nodes: bool,
}

impl From<&Layout> for StatedProfile {
    fn from(layout: &Layout) -> StatedProfile {
        StatedProfile {
            profile: layout.profile().into(),
            has_several_nodes: layout.has_several_nodes(),
        }
    }
}

/// Changes the given labels of a member.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeLabels {
    /// The member's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The member's zone.
    #[prost(string, optional, tag = "2")]
    pub zone: Option<String>,
    /// The member's host.
    #[prost(string, optional, tag = "3")]
    pub host: Option<String>,
    /// The member's weight in placement, bytes; 0 for the size of its drives.
    #[prost(uint64, optional, tag = "4")]
    pub capacity_bytes: Option<u64>,
}

impl ChangeLabels {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("change the labels of member {}", self.node))
    }
}

impl ChangeTopology {
    /// Returns a member's record after this change, without any check of the stored data; `None` if the member or drive
    /// was removed or never existed. A change that is already in effect returns the same record.
    pub fn applied_to(&self, member: &MemberRecord) -> Option<MemberRecord> {
        use TopologyChange::{Drain, MarkIn, MarkOut, Remove, SaveOutage, Undrain};

        if member.state() == MemberState::Removed {
            return None;
        }

        let mut member = member.clone();
        let Some(number) = self.drive else {
            let state = match (self.change(), member.state()) {
                (Drain, MemberState::Active | MemberState::Out) => MemberState::Draining,
                (Undrain, MemberState::Leaving) if member.is_detached => MemberState::Draining,
                (Undrain, MemberState::Draining | MemberState::Leaving) if !member.is_detached => {
                    MemberState::Active
                }
                // A joining member has no vote to give up.
                (Remove, MemberState::Joining) => MemberState::Removed,
                (Remove, _) => MemberState::Leaving,
                (_, state) => state,
            };
            member.set_state(state);
            if self.change() == SaveOutage {
                member.outage_ms = self.outage_ms;
            }
            return Some(member);
        };

        let drive = member
            .drives
            .iter_mut()
            .find(|drive| drive.number == number && drive.state() != DriveState::Removed)?;
        let state = match (self.change(), drive.state()) {
            (Drain, _) => DriveState::Draining,
            (Undrain, DriveState::Draining) | (MarkIn, DriveState::Out) => DriveState::Active,
            (MarkOut, DriveState::Active) => DriveState::Out,
            (Remove, _) => DriveState::Removed,
            (_, state) => state,
        };
        drive.set_state(state);
        if self.change() == SaveOutage {
            drive.outage_ms = self.outage_ms;
        }
        if state != DriveState::Draining {
            drive.is_retired = false;
        }
        Some(member)
    }

    /// Whether the change concerns a drive.
    pub fn concerns(&self, drive: DriveId) -> bool {
        u32::from(drive.node()) == self.node
            && self
                .drive
                .is_none_or(|number| number == u32::from(drive.number()))
    }
}

/// Whether going from one layout to another lowers the profile, meaning that the new profile has fewer shards or less
/// parity, or no longer spans several nodes.
pub fn lowers_profile(before: &Layout, after: &Layout) -> bool {
    let old: Profile = before.profile();
    let new = after.profile();
    new.shards() < old.shards()
        || new.m < old.m
        || (before.has_several_nodes() && !after.has_several_nodes())
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_topology(
        &mut self,
        command: ChangeTopology,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let mut members = read::members(&self.rows)?;
        let Some(index) = members
            .iter()
            .position(|member| u32::from(member.number) == command.node)
        else {
            return refused(TopologyRefusal::NotFound);
        };
        let Some(record) = command.applied_to(&members[index].record) else {
            return refused(TopologyRefusal::NotFound);
        };
        if members[index].record == record {
            return Ok(Outcome::Done);
        }
        members[index].record = record.clone();

        // Refuse the change if other drives have been drained, removed or added since its consequences were computed.
        // Two changes that are each harmless can together remove a failure domain.
        if !command.expected_drives.is_empty()
            && command.expected_drives != staying_drives(&self.applier.derived.layout)
        {
            return refused(TopologyRefusal::DrivesChanged);
        }

        if matches!(
            command.change(),
            TopologyChange::Drain | TopologyChange::Remove
        ) {
            let old_layout = &self.applier.derived.layout;
            let settings = settings_after(
                old_layout,
                &members,
                &read::settings(&self.rows)?,
                Consent::Asked,
            );
            let new_layout = layout(&members, &settings);

            let has_drive_left = new_layout.drives().iter().any(|drive| {
                drive.role != Role::Draining && is_on_counted_member(drive.id, &members)
            });
            if !has_drive_left {
                return refused(TopologyRefusal::LastDrive);
            }

            let held = self.applier.derived.census.count(|group| {
                group
                    .drives
                    .iter()
                    .any(|drive| command.concerns(*drive) && old_layout.position(*drive).is_some())
            });
            if command.change() == TopologyChange::Remove && held.blobs > 0 && !command.force {
                return refused(TopologyRefusal::HoldsShards(held));
            }
            if command.change() == TopologyChange::Remove {
                let lost_blobs =
                    self.dependents(|drive| command.concerns(drive), &command.unavailable_drives);
                if lost_blobs.blobs > command.accepted_loss {
                    return refused(TopologyRefusal::WouldLoseData(lost_blobs));
                }
            }

            let is_as_stated = command
                .accepted_profile
                .is_none_or(|stated| stated == (&new_layout).into());
            if lowers_profile(old_layout, &new_layout)
                && !(command.may_lower_profile && is_as_stated)
            {
                return refused(TopologyRefusal::LowersProfile {
                    from: old_layout.profile(),
                    to: new_layout.profile(),
                });
            }
        }

        self.change_record(members[index].number, &record, Consent::Asked, changes)?;
        Ok(Outcome::Done)
    }

    pub(crate) fn change_labels(
        &mut self,
        command: ChangeLabels,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let number = u16::try_from(command.node).unwrap_or_default();
        let old_record = self.record::<MemberRecord>(&key::member(number))?;
        let Some(old_record) = old_record.filter(|record| record.state() != MemberState::Removed)
        else {
            return Ok(Outcome::TopologyRefused(TopologyRefusal::NotFound));
        };

        let record = MemberRecord {
            zone: command.zone.unwrap_or(old_record.zone.clone()),
            host: command.host.unwrap_or(old_record.host.clone()),
            capacity_bytes: command.capacity_bytes.unwrap_or(old_record.capacity_bytes),
            ..old_record
        };
        self.change_record(number, &record, Consent::NotAsked, changes)?;
        Ok(Outcome::Done)
    }
}

fn refused(refusal: TopologyRefusal) -> Result<Outcome> {
    Ok(Outcome::TopologyRefused(refusal))
}

/// Whether a drive belongs to a member that counts for quorum and profile.
fn is_on_counted_member(drive: DriveId, members: &[Member]) -> bool {
    members
        .iter()
        .any(|member| member.number == drive.node() && member.record.is_counted())
}
