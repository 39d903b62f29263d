//! Applies the commands that write, delete and modify object versions.

use crate::state::apply::{Change, Transaction};
use crate::state::catalog::lock::Governance;
use crate::state::catalog::object::precondition::refuse_if_unmet;
use crate::state::catalog::version::apply::{KeyState, modified_ms, target_of};
use crate::state::command::{
    ChangeRetention, ChangeVersion, DeleteVersion, Outcome, Precondition, PutVersion, Selector,
    VersionChange,
};
use crate::state::generation::{FAILOVER_GENERATION, QUOTA_GENERATION};
use crate::state::key::{MAX_PART_NUMBER, Name};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BucketRecord, Bytes16, EventKind, Record, Usage, VersionKind, VersionRecord, Versioning,
};
use crate::{Error, Result};

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn put_version(
        &mut self,
        command: PutVersion,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let PutVersion {
            bucket,
            key,
            mut version,
            precondition,
        } = command;

        let Ok(name) = Name::new(&bucket, &key) else {
            return Ok(self.refuse(Outcome::InvalidKey, &version.blobs, changes));
        };
        if version.check().is_err()
            || version.has_blob_list
            || version.blobs.len() > MAX_PART_NUMBER as usize
            || version.kind() != VersionKind::Object
        {
            return Ok(self.refuse(Outcome::InvalidRecord, &version.blobs, changes));
        }

        let Some(record) = self.bucket(&bucket)? else {
            return Ok(self.refuse(Outcome::NoSuchBucket, &version.blobs, changes));
        };
        let (state, refused) = self.state_for_write(name, &record, precondition.as_ref())?;
        if let Some(outcome) = refused {
            engine::reach!("condition-failed-at-commit");
            return Ok(self.refuse(outcome, &version.blobs, changes));
        }

        // The client already knows the proposed id. Apply keeps that id as the version's alias. A cluster that does not
        // support aliases yet can keep it only if it sorts after the key's other ids.
        if precondition.is_some_and(|precondition| precondition.keeps_version_id) {
            let has_aliases = self.has_generation(FAILOVER_GENERATION);
            let can_keep_id = has_aliases || state.precedes(version.version_id);
            if record.versioning() != Versioning::Enabled || !can_keep_id {
                return Ok(self.refuse(Outcome::VersionIdUnusable, &version.blobs, changes));
            }
            version.alias = has_aliases.then_some(version.version_id);
        }

        if let Some(outcome) = self.refuse_object(name, &record, &version, &state) {
            return Ok(self.refuse(outcome, &version.blobs, changes));
        }
        if !self.meet_encryption_settings(&version.blobs)? {
            return Ok(self.refuse(Outcome::NotEncrypted, &version.blobs, changes));
        }
        if !self.accept_blobs(&mut version.blobs) {
            return Ok(self.refuse(Outcome::LayoutChanged, &version.blobs, changes));
        }

        for blob in &mut version.blobs {
            blob.has_other_class =
                self.has_other_class(version.storage_class.as_deref(), blob.size);
        }
        let version = self.add_version(name, &record, state, version, EventKind::Put, changes)?;
        Ok(Outcome::Written { version })
    }

    /// Returns a refusal if a bucket does not accept the lock, the ACL or the size of a new object.
    #[inline]
    pub(crate) fn refuse_object(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
        object: &VersionRecord,
        state: &KeyState,
    ) -> Option<Outcome> {
        if object.lock.is_some() && bucket.object_lock.is_none() {
            Some(Outcome::NoObjectLock)
        } else if object.grants != 0 && !bucket.has_acls() {
            Some(Outcome::AclsDisabled)
        } else {
            self.refuse_version_over_quota(name, bucket, object, state)
        }
    }

    /// Executes a simple or permanent delete (AWS, "Deleting object versions from a versioning-enabled bucket").
    pub(crate) fn delete_version(
        &mut self,
        command: &DeleteVersion,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(selector) = &command.selector else {
            return Err(Error::later_version());
        };
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(record) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let versioning = record.versioning();

        // An import may only add a delete marker. It never deletes a version.
        if Precondition::import_of(command.precondition.as_ref()).is_some()
            && (versioning == Versioning::Unversioned || !matches!(selector, Selector::Current(_)))
        {
            return Ok(Outcome::PreconditionFailed);
        }

        let version = match selector {
            Selector::Current(_) | Selector::Null(_) if versioning == Versioning::Unversioned => {
                return self.delete_unversioned(name, &record, command, changes);
            }
            Selector::Current(_) => return self.add_delete_marker(name, &record, command, changes),
            Selector::Null(_) | Selector::Id(_) => read::version_row(&self.rows, name, selector)?,
        };

        let target = version.as_ref().and_then(target_of);
        if let Some(outcome) = refuse_if_unmet(command.precondition.as_ref(), target) {
            return Ok(outcome);
        }
        let Some(version) = version else {
            return Ok(nothing_deleted());
        };

        let governance = Governance::bypassed_if(command.bypasses_governance);
        if self.is_protected(&version, governance) {
            return Ok(Outcome::ObjectLocked);
        }
        if let Some(refusal) = self.refuse_full_history(&record) {
            return Ok(refusal);
        }

        self.remove_version(name, &record, &version, EventKind::Delete, changes)?;
        Ok(deleted(&version, true))
    }

    /// Deletes the only version of a key whose bucket never kept versions.
    fn delete_unversioned(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        command: &DeleteVersion,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let version = read::newest_row(&self.rows, name)?;
        if let Some(outcome) = refuse_if_unmet(
            command.precondition.as_ref(),
            version.as_ref().and_then(target_of),
        ) {
            return Ok(outcome);
        }

        let Some(version) = version else {
            return Ok(nothing_deleted());
        };
        if let Some(refusal) = self.refuse_full_history(bucket) {
            return Ok(refusal);
        }

        self.remove_unversioned(name, bucket, &version, EventKind::Delete, changes)?;
        Ok(deleted(&version, true))
    }

    /// Adds a delete marker.
    fn add_delete_marker(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        command: &DeleteVersion,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let (state, refused) = self.state_for_write(name, bucket, command.precondition.as_ref())?;
        if let Some(outcome) = refused {
            return Ok(outcome);
        }

        let marker = delete_marker(command.marker_version_id);
        if let Some(refusal) = self.refuse_version_over_quota(name, bucket, &marker, &state) {
            return Ok(refusal);
        }

        let existed = state.target().is_some();
        let marker = self.add_version(
            name,
            bucket,
            state,
            marker,
            EventKind::DeleteMarker,
            changes,
        )?;
        Ok(deleted(&marker, existed))
    }

    /// Changes the lock, the ACL, the tags or all metadata of a version.
    pub(crate) fn change_version(
        &mut self,
        command: ChangeVersion,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let ChangeVersion {
            bucket,
            key,
            selector: Some(selector),
            change: Some(change),
            expected,
            as_of_ms,
        } = command
        else {
            return Err(Error::later_version());
        };

        let Ok(name) = Name::new(&bucket, &key) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(bucket) = self.bucket(&bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };

        let version = read::version_row(&self.rows, name, &selector)?;
        let Some(mut version) = version.filter(|version| !version.is_delete_marker()) else {
            return Ok(Outcome::NoSuchKey);
        };
        if expected.is_some_and(|id| id != version.write_id()) {
            return Ok(Outcome::VersionReplaced);
        }

        // Record when the tags or the legal hold changed, so that replication does not overwrite them with an older
        // value.
        let changed_ms = match change {
            VersionChange::Tags(_) => Some(&mut version.tagged_ms),
            VersionChange::LegalHold(_) => Some(&mut version.hold_changed_ms),
            _ => None,
        };
        if let Some(changed_ms) = changed_ms
            && self.has_generation(FAILOVER_GENERATION)
        {
            if as_of_ms.is_some_and(|ms| ms < *changed_ms) {
                return Ok(Outcome::PreconditionFailed);
            }
            *changed_ms = as_of_ms.unwrap_or(self.now_ms.max(changed_ms.saturating_add(1)));
        }

        // A change that the history records needs room in the history. Making an object private is exempt.
        let kind = event_kind(&change);
        let makes_private = version.grants != 0 && matches!(change, VersionChange::Grants(0));
        if kind.changes_views() && !makes_private {
            let refusal = self.refuse_full_history(&bucket);
            if let Some(refusal) = refusal.or_else(|| self.refuse_history_over_quota(name, &bucket))
            {
                return Ok(refusal);
            }
        }

        let old_usage = Usage::of_version(name, &version);
        let mut new_storage_class = None;
        match change {
            VersionChange::Grants(1..) if !bucket.has_acls() => return Ok(Outcome::AclsDisabled),
            VersionChange::Grants(grants) => version.grants = grants,
            VersionChange::Tags(tags) => version.tags = (!tags.all.is_empty()).then_some(tags),
            VersionChange::Metadata(new) => {
                if !version.is_replaced_by_writes(&bucket) {
                    return Ok(Outcome::VersionReplaced);
                }
                if new.grants != 0 && !bucket.has_acls() {
                    return Ok(Outcome::AclsDisabled);
                }
                engine::reach!("metadata-replaced-in-place");
                version.modified_ms = modified_ms(self.now_ms, Some(&version));
                version.rewritten_by = Some(self.command_id);
                version.headers = new.headers;
                version.storage_class.clone_from(&new.storage_class);
                new_storage_class = Some(new.storage_class);
                version.tags = new.tags;
                version.grants = new.grants;
            }
            // The two remaining changes need Object Lock.
            _ if bucket.object_lock.is_none() => return Ok(Outcome::NoObjectLock),
            VersionChange::Retention(ChangeRetention {
                retention,
                bypasses_governance,
            }) => {
                let governance = Governance::bypassed_if(bypasses_governance);
                if !self.may_change_retention(&version, retention, governance) {
                    return Ok(Outcome::ObjectLocked);
                }
                version.lock.get_or_insert_default().retention = retention;
            }
            VersionChange::LegalHold(is_held) => {
                version.lock.get_or_insert_default().legal_hold = Some(is_held)
            }
        }
        if version.check().is_err() {
            return Ok(Outcome::InvalidRecord);
        }

        let growth = Usage::of_version(name, &version) - old_usage;
        if !self.fits_quota(name, growth) {
            return Ok(Outcome::QuotaExceeded);
        }
        if self.has_generation(QUOTA_GENERATION) {
            self.count_usage(name, growth);
        }

        if let Some(storage_class) = new_storage_class {
            self.set_storage_class(name, &mut version, storage_class, changes)?;
        }
        self.rewrite(name, &bucket, version, kind, changes)
    }
}

fn event_kind(change: &VersionChange) -> EventKind {
    match change {
        VersionChange::Retention(_) => EventKind::PutRetention,
        VersionChange::LegalHold(_) => EventKind::PutLegalHold,
        VersionChange::Tags(tags) if tags.all.is_empty() => EventKind::DeleteTags,
        VersionChange::Tags(_) => EventKind::PutTags,
        VersionChange::Grants(_) => EventKind::PutAcl,
        VersionChange::Metadata(_) => EventKind::Copy,
    }
}

pub(crate) fn delete_marker(version_id: Bytes16) -> VersionRecord {
    VersionRecord {
        version_id,
        kind: VersionKind::DeleteMarker.into(),
        ..VersionRecord::default()
    }
}

fn deleted(version: &VersionRecord, existed: bool) -> Outcome {
    Outcome::Deleted {
        version_id: Some(version.known_id()),
        null_version: version.null_version,
        delete_marker: version.is_delete_marker(),
        existed,
    }
}

fn nothing_deleted() -> Outcome {
    Outcome::Deleted {
        version_id: None,
        null_version: false,
        delete_marker: false,
        existed: false,
    }
}
