//! Applies the operator's changes to nodes and drives.
//!
//! The checks that protect data are made here, in log order, so that no concurrent write, move or other command can slip
//! between a check and its change.

use engine::placement::layout::{Layout, Role};
use engine::placement::{DriveId, Profile};

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::cluster::topology::{Consent, layout, settings_after, staying_drives};
use crate::state::command::{
    ChangeLabels, ChangeTopology, Outcome, TopologyChange, TopologyRefusal,
};
use crate::state::kv::Reader;
use crate::state::record::{DriveState, Member, MemberRecord, MemberState};
use crate::state::{key, read};

impl ChangeTopology {
    /// Returns a member's record after this change, without any check of the stored data; `None` if the member or drive was
    /// removed or never existed. A change that is already in effect returns the same record.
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

/// Whether going from one layout to another lowers the profile: it has fewer shards or less parity, or no longer spans
/// several nodes.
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
        // Two changes that are harmless alone can together give up a failure domain.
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
