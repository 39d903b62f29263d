//! Applies the commands that create, configure and delete buckets.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::state::apply::{Change, Transaction};
use crate::state::catalog::history::view::split_name;
use crate::state::command::{
    ChangeBucket, CreateBucket, DeleteBucket, HistoryRefusal, Outcome, Setting,
};
use crate::state::generation::{
    BUCKET_LIMIT_GENERATION, CALLER_GENERATION, HISTORY_GENERATION, is_legacy,
};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BUCKET_TAGS_MAX, BucketLock, BucketRecord, HistoryRecord, PartRecord, PlainSetting, Record,
    StoredSetting, Usage, Versioning,
};
use crate::{Error, Result};

/// Maximum number of upload rows deleted together with a bucket. This bounds the work of one command. A bucket with
/// more rows counts as not empty, so its uploads must be aborted first.
pub const MAX_UPLOAD_ROWS_OF_DELETED_BUCKET: usize = 20_000;

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn create_bucket(
        &mut self,
        command: CreateBucket,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        if let Some(existing) = self.bucket(&command.name)? {
            return Ok(Outcome::BucketAlreadyExists {
                same_owner: existing.owner == command.owner,
            });
        }
        if self.has_generation(HISTORY_GENERATION) && split_name(&command.name).is_some() {
            return Ok(Outcome::HistoryRefused(HistoryRefusal::NameOfView));
        }

        let CreateBucket {
            name,
            owner,
            object_lock,
            tags,
            ownership,
            grants,
            history_window_s,
        } = command;
        let settings = read::settings(&self.rows)?;
        let limit = settings.bucket_limit();
        if self.has_generation(BUCKET_LIMIT_GENERATION) && self.totals().buckets >= limit {
            return Ok(Outcome::BucketLimitReached { limit });
        }

        let ownership = ownership.unwrap_or(settings.default_ownership().into());
        let history_window_s = history_window_s.unwrap_or(settings.default_history_window_s);

        let versioning = if object_lock {
            Versioning::Enabled
        } else {
            Versioning::Unversioned
        };
        let object_lock = object_lock.then(BucketLock::default);
        let created_ms = self.now_ms;
        let record = BucketRecord {
            name: name.clone(),
            created_ms,
            owner,
            versioning: versioning.into(),
            object_lock,
            legacy_tags: tags,
            ownership,
            grants,
            access_version: self.new_access_version(),
            history_window_s,
            ..Default::default()
        };

        if !self.bucket_fits_quota(None, &record) {
            return Ok(Outcome::QuotaExceeded);
        }

        let outcome = self.put_bucket(record, changes)?;
        if outcome == Outcome::Done {
            self.totals().buckets += 1;
            self.start_usage(&name)?;
            if history_window_s > 0 {
                let mut history = HistoryRecord::default();
                history.begin(self.now_ms / 1000);
                self.set_history(&name, Some(history));
            }
        }
        Ok(outcome)
    }

    pub(crate) fn change_bucket(
        &mut self,
        command: ChangeBucket,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(setting) = command.setting else {
            return Err(Error::later_version());
        };
        let Some(old) = self.bucket(&command.name)? else {
            return Ok(Outcome::NoSuchBucket);
        };

        let mut bucket = BucketRecord::clone(&old);
        let has_plain_settings = self.has_plain_settings();
        let kind = setting.kind();
        if !self.setting_fits_quota(&old, &setting) {
            return Ok(Outcome::QuotaExceeded);
        }

        bucket.is_mfa_delete_disabled |= matches!(setting, Setting::VersioningWithoutMfa(_));
        match setting {
            Setting::Versioning(state) | Setting::VersioningWithoutMfa(state) => {
                match Versioning::try_from(state) {
                    Ok(Versioning::Suspended) if bucket.object_lock.is_some() => {
                        return Ok(Outcome::LockNeedsVersioning);
                    }
                    Ok(Versioning::Suspended) if bucket.replication.is_some() => {
                        return Ok(Outcome::ReplicationNeedsVersioning);
                    }
                    Ok(Versioning::Enabled | Versioning::Suspended) => bucket.versioning = state,
                    Ok(Versioning::Unversioned) | Err(_) => return Ok(Outcome::InvalidRecord),
                }
            }
            Setting::ObjectLock(_) if bucket.versioning() != Versioning::Enabled => {
                return Ok(Outcome::LockNeedsVersioning);
            }
            Setting::ObjectLock(lock) if lock.check().is_err() => {
                return Ok(Outcome::InvalidRecord);
            }
            Setting::ObjectLock(lock) => bucket.object_lock = Some(lock),
            Setting::Plain(stored) => {
                bucket.set_plain(stored.setting.ok_or_else(Error::later_version)?)
            }
            Setting::TagEdit(edit) => {
                let tags = edit.applied_to(old.tags());
                if tags.all.len() > BUCKET_TAGS_MAX {
                    return Ok(Outcome::TooManyTags);
                }
                bucket.set_plain(PlainSetting::Tags(tags))
            }
            // A node may propose a legacy command just before the upgrade is complete.
            Setting::LegacyTags(tags) if has_plain_settings => {
                bucket.set_plain(PlainSetting::Tags(tags))
            }
            Setting::LegacyCors(cors) if has_plain_settings => {
                bucket.set_plain(PlainSetting::Cors(cors))
            }
            Setting::LegacyEncryption(is_configured) if has_plain_settings => {
                bucket.set_plain(PlainSetting::EncryptionConfigured(is_configured))
            }
            Setting::LegacyTags(tags) => {
                bucket.legacy_tags = (!tags.all.is_empty()).then_some(tags)
            }
            Setting::LegacyCors(cors) => {
                bucket.legacy_cors = (!cors.rules.is_empty()).then_some(cors)
            }
            Setting::LegacyEncryption(is_configured) => bucket.legacy_encryption = is_configured,
            Setting::DeleteFence(fence) => {
                bucket.delete_fence = bucket.delete_fence.or(Some(fence))
            }
            Setting::Policy(policy) => bucket.policy = (!policy.is_empty()).then_some(policy),
            Setting::Lifecycle(lifecycle) => {
                bucket.lifecycle = (!lifecycle.rules.is_empty()).then_some(lifecycle)
            }
            Setting::PublicAccessBlock(block) => bucket.public_access_block = Some(block),
            Setting::NoPublicAccessBlock(_) => bucket.public_access_block = None,
            Setting::Ownership(ownership) => bucket.ownership = ownership,
            Setting::Grants(grants) => bucket.grants = grants,
            Setting::Notifications(notifications) => {
                if let Some(refusal) = self.set_notifications(&mut bucket, notifications)? {
                    return Ok(Outcome::TargetRefused(refusal));
                }
            }
            Setting::Replication(replication) => {
                if !replication.rules.is_empty() && bucket.versioning() != Versioning::Enabled {
                    return Ok(Outcome::ReplicationNeedsVersioning);
                }
                if let Some(refusal) = self.set_replication(&mut bucket, replication)? {
                    return Ok(Outcome::TargetRefused(refusal));
                }
            }
        }

        if let Some(kind) = kind
            && self.has_generation(CALLER_GENERATION)
            && bucket != *old
        {
            let caller = self.caller.as_deref().cloned().unwrap_or_default();
            bucket.record_change(kind, self.now_ms, caller);
        }
        self.replace_bucket(&old, bucket, changes)
    }

    /// Whether the quota of a bucket's tenant has room for a setting. Only the settings that can be large are checked.
    /// Policies are exempt, so that a quota never prevents a client from restricting access.
    fn setting_fits_quota(&self, old: &BucketRecord, setting: &Setting) -> bool {
        let mut new = old.clone();
        match setting.clone() {
            Setting::Plain(StoredSetting {
                setting: Some(plain),
            }) => new.set_plain(plain),
            Setting::TagEdit(edit) => {
                new.set_plain(PlainSetting::Tags(edit.applied_to(old.tags())))
            }
            Setting::Lifecycle(lifecycle) if !lifecycle.rules.is_empty() => {
                new.lifecycle = Some(lifecycle)
            }
            Setting::Notifications(notifications) if !notifications.rules.is_empty() => {
                new.notifications = Some(notifications)
            }
            Setting::Replication(replication) if !replication.rules.is_empty() => {
                new.replication = Some(replication)
            }
            _ => return true,
        }

        self.bucket_fits_quota(Some(old), &new)
    }

    /// Stores the changed record of a bucket. The bucket gets a new access version if the change affects the
    /// authorisation of writes.
    pub(crate) fn replace_bucket(
        &mut self,
        old: &BucketRecord,
        mut new: BucketRecord,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        // A write that was authorised before the history began does not include its caller. A new access version forces
        // the proposer to propose that write again.
        let needs_callers =
            new.keeps_history() && !old.keeps_history() && self.has_generation(CALLER_GENERATION);
        if needs_callers || !new.has_same_access(old) {
            new.access_version = self.new_access_version();
        }
        self.put_bucket(new, changes)
    }

    /// Invalidates an emptiness check in progress. Called when the bucket gets a version or an upload.
    pub(crate) fn clear_delete_fence(
        &mut self,
        bucket: &BucketRecord,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        if bucket.delete_fence.is_some() {
            self.put_bucket(
                BucketRecord {
                    delete_fence: None,
                    ..bucket.clone()
                },
                changes,
            )?;
        }
        Ok(())
    }

    fn has_versions(&self, bucket: &str) -> Result<bool> {
        let versions = key::in_bucket(key::TAG_VERSION, bucket);
        let mut found = false;
        self.rows
            .scan(&versions, &key::prefix_end(&versions), &mut |_, _| {
                found = true;
                Ok(ControlFlow::Break(()))
            })?;
        Ok(found)
    }

    /// Whether every member can read [`BucketRecord::plain`].
    fn has_plain_settings(&self) -> bool {
        !is_legacy(self.applier.derived.generation)
    }

    fn put_bucket(
        &mut self,
        mut record: BucketRecord,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(row) = key::bucket(&record.name) else {
            return Ok(Outcome::InvalidKey);
        };
        if record.grants != 0 && !record.has_acls() {
            return Ok(Outcome::AclsDisabled);
        }
        if self.has_plain_settings() {
            record.convert_legacy_settings();
        }

        let old = self.bucket_record(&record.name)?;
        let old_usage = old.as_deref().map(Usage::of_bucket).unwrap_or_default();
        self.count_in_tenant(&record.name, Usage::of_bucket(&record) - old_usage);

        self.rows.put(row, record.to_row());
        let record = Arc::new(record);
        self.cache_bucket(&record.name, Some(record.clone()));
        changes.push(Change::Bucket {
            name: record.name.clone(),
            record: Some(record),
        });
        Ok(Outcome::Done)
    }

    /// Deletes a bucket that has no versions or delete markers. As at AWS, uploads in progress do not prevent this:
    /// they are aborted with the bucket.
    pub(crate) fn delete_bucket(
        &mut self,
        command: &DeleteBucket,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let name = command.name.as_str();
        let Ok(row) = key::bucket(name) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(bucket) = self.bucket(name)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        if self.history(name).is_some() {
            return Ok(Outcome::HistoryRefused(HistoryRefusal::HasHistory));
        }

        // The proposer has found the bucket empty. If the fence is unchanged, no version or upload has been added
        // since. A command of an earlier release has no fence, so apply scans the bucket itself.
        let uploads: BTreeSet<Vec<u8>> = match command.fence {
            Some(_) if command.fence != bucket.delete_fence => return Ok(Outcome::FenceCleared),
            Some(_) => {
                let named = command.uploads.iter();
                named
                    .filter_map(|upload| {
                        Some(Name::new(name, &upload.key).ok()?.upload(upload.upload_id))
                    })
                    .collect()
            }
            None if self.has_versions(name)? => return Ok(Outcome::BucketNotEmpty),
            None => [key::in_bucket(key::TAG_UPLOAD, name)].into(),
        };

        // Collect the rows of the uploads before changing anything, because the command is refused if there are too
        // many.
        let mut rows = Vec::new();
        let mut blobs = Vec::new();
        let mut ended = Vec::new();
        for prefix in &uploads {
            self.rows
                .scan(prefix, &key::prefix_end(prefix), &mut |row, value| {
                    match key::decode(row)? {
                        RowKey::Part(..) => {
                            blobs.push((row.to_vec(), PartRecord::from_row(value)?.blob))
                        }
                        RowKey::Upload(_, upload_id) => ended.push(Change::Upload {
                            upload_id,
                            open: false,
                        }),
                        _ => {}
                    }
                    rows.push((row.to_vec(), Usage::of_row(row, value)?));
                    if rows.len() > MAX_UPLOAD_ROWS_OF_DELETED_BUCKET {
                        return Ok(ControlFlow::Break(()));
                    }
                    Ok(ControlFlow::Continue(()))
                })?;
        }
        if rows.len() > MAX_UPLOAD_ROWS_OF_DELETED_BUCKET {
            return Ok(Outcome::BucketNotEmpty);
        }

        for (row, usage) in rows {
            if let Some(key) = key::decode(&row)?.name() {
                self.count_in_prefixes(key, -usage);
            }
            self.rows.delete(row);
        }
        for (owner, blob) in blobs {
            self.release(|| owner, &blob, changes)?;
        }
        changes.append(&mut ended);

        self.rows.delete(row);
        self.totals().buckets = self.totals().buckets.saturating_sub(1);
        self.cache_bucket(name, None);
        self.end_usage(name);
        self.count_in_tenant(name, -Usage::of_bucket(&bucket));
        self.end_readers(&bucket)?;

        changes.push(Change::Bucket {
            name: name.to_owned(),
            record: None,
        });
        Ok(Outcome::Done)
    }
}
