//! Applies membership commands: joins, updates of member records, and state changes.

use std::sync::Arc;

use engine::placement::DriveId;
use engine::placement::group::BlobCount;
use engine::placement::layout::{Layout, Role};

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::cluster::census::{depends_on, depends_on_legacy};
use crate::state::cluster::index::Derived;
use crate::state::cluster::topology::{Consent, settings_after};
use crate::state::command::{
    ChangeMember, Join, JoinRefusal, Outcome, ReportDrives, TopologyRefusal,
};
use crate::state::generation::{
    AUDIT_GENERATION, BUCKET_LIMIT_GENERATION, DRIVE_CLASS_GENERATION, STRETCHED_ROOT_GENERATION,
    is_legacy,
};
use crate::state::kv::Reader;
use crate::state::record::{
    DriveRecord, DriveState, Member, MemberRecord, MemberState, Record, SettingsRecord,
    SigningRecord, TokenRecord,
};
use crate::state::{key, read};

impl<R: Reader> Transaction<'_, R> {
    /// Adds a node. A node that retries with the same id and key, because the reply was lost, gets the same number.
    pub(crate) fn join(&mut self, command: Join, changes: &mut Vec<Change>) -> Result<Outcome> {
        let Some(record) = command.member.clone() else {
            return Ok(Outcome::InvalidRecord);
        };

        let members = read::members(&self.rows)?;
        let existing_member = members
            .iter()
            .find(|member| member.record.node_id == record.node_id);
        let retrying_member =
            existing_member.filter(|member| member.record.public_key == record.public_key);

        // A token can be used only once, except by a retry of the join that used it.
        if let Some(token) = self.record::<TokenRecord>(&key::token(command.token_id))?
            && retrying_member.is_none_or(|member| token.member != u32::from(member.number))
        {
            return Ok(Outcome::JoinRefused(JoinRefusal::TokenUsed));
        }

        let generation = read::settings(&self.rows)?.raised_generation;
        if record.generation < generation {
            return Ok(Outcome::JoinRefused(JoinRefusal::TooOld(generation)));
        }
        if existing_member.is_some_and(|member| !is_present(member)) {
            return Ok(Outcome::JoinRefused(JoinRefusal::Removed));
        }

        if !command.readmit
            && let Some(existing_member) = existing_member
        {
            if retrying_member.is_none() {
                return Ok(Outcome::JoinRefused(JoinRefusal::IdTaken));
            }
            self.use_token(&command, existing_member.number);
            return Ok(Outcome::Joined {
                number: existing_member.number,
            });
        }

        let issuer_is_present = members
            .iter()
            .any(|member| is_present(member) && member.record.public_key == command.issuer);
        if !command.issuer.is_empty() && !issuer_is_present {
            return Ok(Outcome::JoinRefused(JoinRefusal::IssuerRemoved));
        }
        if command.expires_ms <= self.now_ms {
            return Ok(Outcome::JoinRefused(JoinRefusal::TokenExpired));
        }

        if command.readmit {
            return self.readmit(&command, existing_member, record, changes);
        }
        self.add_member(&command, record, &members, generation, changes)
    }

    /// Gives the next member number to a new node whose token is valid, and removes the member that the node replaces.
    /// `generation` is the cluster's generation.
    fn add_member(
        &mut self,
        command: &Join,
        mut record: MemberRecord,
        members: &[Member],
        generation: u32,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let replaced = members
            .iter()
            .find(|member| is_present(member) && Some(member.record.node_id) == command.replaces);
        if command.replaces.is_some() && replaced.is_none() {
            return Ok(Outcome::JoinRefused(JoinRefusal::ReplacesNonMember));
        }

        let mut other_members = members
            .iter()
            .filter(|member| is_present(member) && Some(member.record.node_id) != command.replaces);
        if other_members.any(|member| member.record.name == record.name) {
            return Ok(Outcome::JoinRefused(JoinRefusal::NameTaken));
        }

        let last_number = members.last().map_or(0, |last| last.number);
        let Some(number) = last_number.checked_add(1) else {
            return Ok(Outcome::JoinRefused(JoinRefusal::Full));
        };

        if !command.force
            && let Some(replaced) = replaced
        {
            let lost_blobs = self.dependents(
                |drive| drive.node() == replaced.number,
                &command.unavailable_drives,
            );
            if lost_blobs.blobs > 0 {
                return Ok(Outcome::JoinRefused(JoinRefusal::WouldLoseData(lost_blobs)));
            }
        }

        self.use_token(command, number);
        record.joined_ms = self.now_ms;
        // A replacement counts towards the profile if the member that it replaces did.
        record.is_replacement = replaced.is_some_and(|old| {
            matches!(old.record.state(), MemberState::Active | MemberState::Out)
                || old.record.is_replacement
        });
        record.drives = Vec::new();
        record.state = MemberState::Joining.into();

        let old_layout = self.applier.derived.layout.clone();
        if !is_legacy(generation) {
            let replaced_number = replaced.map(|old| old.number);
            let drives = old_layout.drives().iter().filter(|drive| {
                drive.role != Role::Draining && Some(drive.id.node()) == replaced_number
            });
            record.expected_drives = drives.count() as u32;
        }

        // Add the new member first: otherwise the removal could raise the cluster's generation
        // above the new member's.
        self.put_member(number, &record, changes)?;
        if let Some(replaced) = replaced {
            let record = MemberRecord {
                state: MemberState::Removed.into(),
                ..replaced.record.clone()
            };
            self.put_member(replaced.number, &record, changes)?;
        }

        self.update_kept_profile(&old_layout, Consent::NotAsked, changes)?;
        Ok(Outcome::Joined { number })
    }

    /// Records that the member with this number has used the command's join token.
    fn use_token(&mut self, command: &Join, number: u16) {
        let token = TokenRecord {
            member: number.into(),
            expires_ms: command.expires_ms,
        };
        self.rows.put(key::token(command.token_id), token.to_row());
    }

    /// Readmits a member with the public key that it `reported`, and marks the token as used.
    fn readmit(
        &mut self,
        command: &Join,
        member: Option<&Member>,
        reported: MemberRecord,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(Member { number, mut record }) = member.cloned() else {
            return Ok(Outcome::JoinRefused(JoinRefusal::NotAMember));
        };

        let was_detached = std::mem::take(&mut record.is_detached);
        if was_detached && record.state() == MemberState::Draining {
            record.set_state(MemberState::Active);
        }

        let MemberRecord {
            public_key,
            address,
            generation,
            ..
        } = reported;
        self.use_token(command, number);

        // A new key means that the member's data directory was lost. That directory had a copy of the CA's key, which
        // therefore counts as exposed.
        let has_new_key = public_key != record.public_key;
        let record = MemberRecord {
            public_key,
            address,
            generation,
            ..record
        };
        self.change_record(number, &record, Consent::NotAsked, changes)?;

        if has_new_key {
            self.expose_ca()?;
        }
        self.repeat_ca_phase(number)?;
        Ok(Outcome::Joined { number })
    }

    /// Counts the blobs that may be impossible to rebuild without the `leaving` drives. Drives that
    /// are out or `unavailable` do not count as sources.
    pub(crate) fn dependents(
        &self,
        leaving: impl Fn(DriveId) -> bool,
        unavailable: &[u32],
    ) -> BlobCount {
        let Derived { census, layout, .. } = &self.applier.derived;
        let is_available = |id: DriveId| {
            layout
                .drive(id)
                .is_some_and(|drive| drive.role != Role::Out)
                && !unavailable.contains(&id.0)
        };

        let exists = |drive| self.has_drive(drive);
        if layout.policy().is_legacy {
            return census.count(|group| depends_on_legacy(group, &leaving, exists, is_available));
        }
        census.count(|group| depends_on(group, &leaving, exists, is_available))
    }

    /// Updates a member's record with the values that the node reports at startup. The member's id, key and labels, and
    /// the states of its drives, keep their recorded values. A joining member becomes active. For the founding node,
    /// this creates the record.
    pub(crate) fn update_member(
        &mut self,
        number: u16,
        mut reported: MemberRecord,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let old_record = self.record::<MemberRecord>(&key::member(number))?;
        let generation = if old_record.is_some() {
            self.applier.derived.generation
        } else {
            reported.generation
        };
        if is_legacy(generation) {
            // Version 0.2 did not store this field, and replaying its entries must produce the same rows.
            for drive in &mut reported.drives {
                drive.file_system = 0;
            }
        }

        let drives = if old_record.is_none() {
            merge_drives(&[], reported.drives.clone())
        } else {
            reported.drives.clone()
        };
        let mut record = MemberRecord {
            drives,
            joined_ms: self.now_ms,
            state: MemberState::Active.into(),
            is_replacement: false,
            is_detached: false,
            expected_drives: 0,
            ..reported
        };

        if let Some(old_record) = &old_record {
            record.node_id = old_record.node_id;
            record.joined_ms = old_record.joined_ms;
            record.zone = old_record.zone.clone();
            record.host = old_record.host.clone();
            record.capacity_bytes = old_record.capacity_bytes;
            record.outage_ms = old_record.outage_ms;
            record.drives = merge_drives(&old_record.drives, record.drives);
            if old_record.state() != MemberState::Joining {
                record.state = old_record.state;
            }
            if !old_record.public_key.is_empty() {
                record.public_key.clone_from(&old_record.public_key);
            }
        }

        if old_record.as_ref() != Some(&record) {
            self.change_record(number, &record, Consent::NotAsked, changes)?;
        }
        Ok(())
    }

    /// Adds the drives that a running node reports to its record.
    pub(crate) fn report_drives(
        &mut self,
        command: ReportDrives,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(number) = u16::try_from(command.node) else {
            return Ok(Outcome::InvalidRecord);
        };
        let old_record = self.record::<MemberRecord>(&key::member(number))?;
        let Some(old_record) = old_record.filter(|record| record.state() != MemberState::Removed)
        else {
            return Ok(Outcome::TopologyRefused(TopologyRefusal::NotFound));
        };

        if command
            .drives
            .iter()
            .any(|drive| u16::try_from(drive.number).is_err())
        {
            return Ok(Outcome::InvalidRecord);
        }

        let record = MemberRecord {
            drives: merge_drives(&old_record.drives, command.drives),
            ..old_record.clone()
        };
        if record != old_record {
            self.change_record(number, &record, Consent::NotAsked, changes)?;
        }
        Ok(Outcome::Done)
    }

    /// Changes a member's state if it still has the expected state. Removal is permanent.
    pub(crate) fn change_member(
        &mut self,
        command: ChangeMember,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let ChangeMember { number, from, to } = command;
        let Ok(number) = u16::try_from(number) else {
            return Ok(Outcome::InvalidRecord);
        };

        let old_record = self.record::<MemberRecord>(&key::member(number))?;
        let Some(record) = old_record else {
            return Ok(Outcome::RecordChanged);
        };
        let is_as_expected = record.state == from && record.state() != MemberState::Removed;
        if !is_as_expected || MemberState::try_from(to).is_err() {
            return Ok(Outcome::RecordChanged);
        }

        self.put_member(
            number,
            &MemberRecord {
                state: to,
                ..record
            },
            changes,
        )?;
        Ok(Outcome::Done)
    }

    /// Stores a member's record after a change that may affect the profile.
    pub(crate) fn change_record(
        &mut self,
        number: u16,
        record: &MemberRecord,
        consent: Consent,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let old_layout = self.applier.derived.layout.clone();
        self.put_member(number, record, changes)?;
        self.update_kept_profile(&old_layout, consent, changes)
    }

    /// Updates the settings after the members have changed; see [`settings_after`].
    fn update_kept_profile(
        &mut self,
        old_layout: &Layout,
        consent: Consent,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let old = read::settings(&self.rows)?;
        let new = settings_after(old_layout, &read::members(&self.rows)?, &old, consent);
        if new != old {
            engine::reach!("earlier-profile-kept", new.kept_profile.is_some());
            self.rows.put(key::SETTINGS.to_vec(), new.to_row());
            self.reload_layout()?;
            changes.push(Change::Settings(new));
        }
        Ok(())
    }

    fn put_member(
        &mut self,
        number: u16,
        record: &MemberRecord,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.rows.put(key::member(number), record.to_row());

        let members = read::members(&self.rows)?;
        self.agree_on_signing(&members, changes)?;
        self.raise_generation(&members, changes)?;
        if record.state() == MemberState::Removed {
            self.expose_ca()?;
        }

        self.applier.members = None;
        self.reload_layout()?;
        changes.push(Change::Members(Arc::new(members)));
        Ok(())
    }

    /// Raises the cluster's generation to the lowest generation that any member has reported. Members that are down
    /// count too.
    fn raise_generation(&mut self, members: &[Member], changes: &mut Vec<Change>) -> Result<()> {
        let present = members
            .iter()
            .filter(|member| member.record.state() != MemberState::Removed);
        let raised_generation = present
            .map(|member| member.record.generation)
            .min()
            .unwrap_or(0);

        let mut settings = read::settings(&self.rows)?;
        if raised_generation > settings.raised_generation {
            // A cluster that has grown while its buckets had no limit must be able to grow further once the limit is
            // introduced.
            let introduces_limit = settings.raised_generation < BUCKET_LIMIT_GENERATION
                && raised_generation >= BUCKET_LIMIT_GENERATION;
            let needed_limit = self.totals().buckets.saturating_mul(2);
            if introduces_limit && needed_limit > settings.bucket_limit() {
                settings.buckets_max = needed_limit;
            }

            // Only a new cluster turns drive classes on by itself, because an upgrade alone must not start moving data.
            let is_new_cluster = settings.raised_generation == 0;
            let begins_stretching = settings.raised_generation < STRETCHED_ROOT_GENERATION
                && raised_generation >= STRETCHED_ROOT_GENERATION;
            let settings = SettingsRecord {
                raised_generation,
                is_converting_secrets: settings.is_converting_secrets
                    || (begins_stretching && !is_new_cluster),
                uses_drive_classes: settings.uses_drive_classes
                    || (is_new_cluster && raised_generation >= DRIVE_CLASS_GENERATION),
                ..settings
            };
            self.rows.put(key::SETTINGS.to_vec(), settings.to_row());
            changes.push(Change::Settings(settings));
        }
        Ok(())
    }

    /// Adopts the root credentials' fingerprint and the region for the cluster, once all members that serve S3 and are
    /// not out have been started with the same values.
    pub(crate) fn agree_on_signing(
        &mut self,
        members: &[Member],
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let records = members.iter().map(|member| &member.record);
        let serving =
            records.filter(|record| record.is_counted() && record.state() != MemberState::Out);
        let mut signings = serving.filter_map(|record| record.signing.as_ref());
        let Some(new) = signings.next() else {
            return Ok(());
        };
        if signings.any(|other| other != new) {
            return Ok(());
        }

        let old = self.record::<SigningRecord>(key::SIGNING)?;
        self.rows.put(key::SIGNING.to_vec(), new.to_row());

        if let Some(old) = old
            && read::settings(&self.rows)?.generation() >= AUDIT_GENERATION
        {
            // The fingerprints of different derivations cannot be compared.
            if old.is_stretched == new.is_stretched && old.credential != new.credential {
                self.audit_own_change("adopt the new root credential of its members", changes)?;
            }
            if old.region != new.region {
                self.audit_own_change("adopt the new region of its members", changes)?;
            }
        }
        Ok(())
    }

    /// Whether a node is a member that was not removed, or the founding node before its first command.
    pub(crate) fn may_propose(&mut self, node: u32) -> Result<bool> {
        if self.applier.members.is_none() {
            let mut members = read::members(&self.rows)?;
            members.retain(|member| member.record.state() != MemberState::Removed);
            self.applier.members =
                Some(members.iter().map(|member| member.number.into()).collect());
        }

        Ok(self
            .applier
            .members
            .as_ref()
            .is_some_and(|members| members.is_empty() || members.contains(&node)))
    }
}

/// Whether the member has not been removed.
fn is_present(member: &Member) -> bool {
    member.record.state() != MemberState::Removed
}

/// Merges the drives that a node reports into the recorded drives. A drive that the node does not
/// report is kept.
fn merge_drives(recorded_drives: &[DriveRecord], reported: Vec<DriveRecord>) -> Vec<DriveRecord> {
    let mut drives = recorded_drives.to_vec();
    let missing_indexes: Vec<usize> = (0..recorded_drives.len())
        .filter(|index| is_missing_on_shared_file_system(&recorded_drives[*index], &reported))
        .collect();
    let inherited_class = class_of_replaced(recorded_drives, &reported);

    for reported_drive in reported {
        let index = drives
            .iter()
            .position(|drive| drive.number == reported_drive.number)
            .unwrap_or_else(|| {
                drives.push(DriveRecord {
                    number: reported_drive.number,
                    chosen_class: inherited_class,
                    ..DriveRecord::default()
                });
                drives.len() - 1
            });

        let drive = &mut drives[index];
        if drive.state() == DriveState::Removed {
            continue;
        }
        drive.path = reported_drive.path;
        if reported_drive.is_retired != drive.is_retired {
            drive.is_retired = reported_drive.is_retired;
            drive.set_state(if reported_drive.is_retired {
                DriveState::Draining
            } else {
                DriveState::Active
            });
        }

        // A node reports a missing drive with a capacity of 0. Such a drive keeps its recorded capacity.
        if reported_drive.capacity_bytes == 0 {
            continue;
        }
        drive.capacity_bytes = reported_drive.capacity_bytes;

        // The node cannot report the file system of a missing drive, so keep a missing drive grouped with the drives
        // that it used to share a file system with.
        let old_file_system = std::mem::replace(&mut drive.file_system, reported_drive.file_system);
        for missing_index in missing_indexes
            .iter()
            .filter(|index| recorded_drives[**index].file_system == old_file_system)
        {
            let id = if reported_drive.file_system == 0 {
                old_file_system
            } else {
                reported_drive.file_system
            };
            drives[*missing_index].file_system = id;
            drives[index].file_system = id;
        }
    }
    drives
}

/// If a report retires exactly one drive, returns the stored class that an operator chose for that drive, so that a new
/// drive can inherit it. A controller that hid the class of the old drive also hides the class of its replacement. The
/// data directory, which is drive 0, does not count.
fn class_of_replaced(recorded_drives: &[DriveRecord], reported: &[DriveRecord]) -> i32 {
    let is_replaced = |old: &&DriveRecord| {
        let is_retired_now = |new: &DriveRecord| new.number == old.number && new.is_retired;
        old.number != 0 && !old.is_retired && reported.iter().any(is_retired_now)
    };
    match Vec::from_iter(recorded_drives.iter().filter(is_replaced))[..] {
        [old] => old.chosen_class,
        _ => 0,
    }
}

/// Whether a recorded drive shares its file system with other drives, and the node now reports the drive as missing or
/// does not report it at all.
fn is_missing_on_shared_file_system(drive: &DriveRecord, reported: &[DriveRecord]) -> bool {
    let is_reported = reported.iter().any(|reported_drive| {
        reported_drive.number == drive.number && reported_drive.capacity_bytes > 0
    });
    drive.file_system != 0 && drive.state() != DriveState::Removed && !is_reported
}
