//! Applies the commands of a rewind, which makes the keys of a bucket equal to a view.
//!
//! The rewind job only lists keys. Apply compares each key with the view, and restores or deletes it in the same way as
//! a client's write, so that locks, quotas, events and replication apply as usual. A restored version shares the blobs
//! of the earlier version.
//!
//! Invariants:
//! - A rewind never undoes a change that a client made after the rewind's preview.
//! - A rewind *holds* its view. The view does not expire until a rewind of the same keys to that view has succeeded, or
//!   an operator on a node has released it. A rewind by a different access key cannot release it.
//! - No object is restored while a setting that would harm it (a [`Hazard`]) has changed since the view, unless the
//!   operator has accepted that change.

use super::apply::refused;
use super::command::{RewindKeys, SaveRewind};
use super::difference::Difference;
use crate::Result;
use crate::limits::{OWNERS_FOR_REWINDS_MAX, OWNERS_MAX, REWIND_BATCH_KEYS};
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::copy::{BlobSource, OwnedBlob, size_of_blobs};
use crate::state::command::{DeleteVersion, HistoryRefusal, Outcome, Selector};
use crate::state::generation::REWIND_GENERATION;
use crate::state::key::{self, Name};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BucketRecord, Bytes16, DefaultRetention, EventKind, HeldView, Record, RewindRecord,
    SettingChange, SettingKind, VersionRecord, Versioning,
};

/// A rewind that is started with an access key is refused if it would raise the number of held views above this. A held
/// view is never dropped to make room.
const HELD_VIEWS_FOR_KEYS_MAX: usize = 8;
/// The limit of held views for a rewind that is started on a node. It is higher, so that an attacker with an access key
/// cannot use up all views.
const HELD_VIEWS_MAX: usize = 32;

/// What [`RewindKeys`] has done with one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyOutcome {
    /// The key's earlier object was restored.
    Restored,
    /// The key had no object in the view, so its present object was deleted.
    Deleted,
    /// The key does not differ from the view.
    Unchanged,
    /// A client has changed the key since the preview.
    Overtaken,
    /// The key was not changed, because versioning is suspended. A write would destroy the null version, and no view
    /// shows that version unless it is current.
    VersioningSuspended,
    /// The write was refused. [`Outcome::CannotShare`] means that a blob has too many owners, and
    /// [`Outcome::NotEncrypted`] means that a blob's data key must be rewrapped first.
    Refused(Outcome),
}

/// A way in which a bucket's setting would harm the objects that a rewind restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hazard<'a> {
    /// The default retention would lock the objects.
    Retention(DefaultRetention),
    /// The lifecycle rule with this id could expire the objects.
    Expiration(&'a str),
    /// The objects would be replicated to the target with this name.
    Replication(&'a str),
}

impl Hazard<'_> {
    /// The setting that causes the hazard.
    pub fn setting(self) -> SettingKind {
        match self {
            Hazard::Retention(_) => SettingKind::ObjectLock,
            Hazard::Expiration(_) => SettingKind::Lifecycle,
            Hazard::Replication(_) => SettingKind::Replication,
        }
    }
}

impl BucketRecord {
    /// Returns the hazards that the bucket's settings pose to restored objects with this prefix. Each setting appears
    /// at most once.
    pub fn hazards(&self, prefix: &str) -> Vec<Hazard<'_>> {
        let overlaps = |other: &str| other.starts_with(prefix) || prefix.starts_with(other);
        let retention = self.object_lock.and_then(|lock| lock.default);

        let mut lifecycle_rules = self.lifecycle.iter().flat_map(|rules| rules.enabled());
        let expiration = lifecycle_rules.find(|rule| {
            (rule.days.is_some() || rule.date_ms.is_some()) && overlaps(rule.key_prefix())
        });

        let mut replication_rules = self.replication_rules().iter();
        let replication = replication_rules.find(|rule| rule.is_enabled && overlaps(&rule.prefix));

        let hazards = [
            retention.map(Hazard::Retention),
            expiration.map(|rule| Hazard::Expiration(&rule.id)),
            replication.map(|rule| Hazard::Replication(&rule.target)),
        ];
        hazards.into_iter().flatten().collect()
    }

    /// Returns the last change of each setting that has changed since the start of `second`.
    pub fn settings_changed_since(&self, second: u64) -> impl Iterator<Item = &SettingChange> {
        let changes = self.setting_changes.iter();
        changes.filter(move |change| change.changed_ms / 1000 >= second)
    }

    /// Returns a change of a setting that was made since the view of `rewind`, causes a hazard, and has not been
    /// accepted by the operator.
    pub fn unaccepted_change(&self, rewind: &RewindRecord) -> Option<&SettingChange> {
        let hazards = self.hazards(&rewind.prefix);
        self.settings_changed_since(rewind.to_s).find(|change| {
            let is_hazard = hazards.iter().any(|it| it.setting() == change.setting());
            is_hazard && change.changed_ms > rewind.accepted_settings_ms
        })
    }
}

impl<R: Reader> Transaction<'_, R> {
    pub(super) fn latest_rewind(&self, bucket: &str) -> Result<Option<RewindRecord>> {
        self.record(&key::rewind(bucket))
    }

    pub(super) fn running_rewind(&self, bucket: &str) -> Result<Option<RewindRecord>> {
        Ok(self.latest_rewind(bucket)?.filter(RewindRecord::is_running))
    }

    pub(crate) fn save_rewind(&mut self, command: SaveRewind) -> Result<Outcome> {
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let history = self.history(&bucket.name);
        let Some(history) = history.filter(|_| bucket.keeps_history()) else {
            return refused(HistoryRefusal::NoWindow);
        };
        let latest = self.latest_rewind(&bucket.name)?;
        let mut rewind = command.rewind;

        if command.is_new {
            let has_view = history.has_view(rewind.to_s)
                && history.has_view(rewind.started_s)
                && bucket.dropped_span(rewind.to_s).is_none();
            if latest.as_ref().is_some_and(RewindRecord::is_running) {
                return refused(HistoryRefusal::RewindRunning);
            }
            if !has_view {
                return refused(HistoryRefusal::NoView);
            }
            if bucket.unaccepted_change(&rewind).is_some() {
                return refused(HistoryRefusal::SettingsChanged);
            }
            if latest
                .as_ref()
                .is_some_and(|it| !has_room_to_hold(&rewind, &it.held_views))
            {
                return refused(HistoryRefusal::TooManyHeldViews);
            }
        } else {
            match &latest {
                Some(latest) if latest.id == rewind.id && latest.is_running() => {}
                Some(latest) if latest.id == rewind.id && command.gives_up => {
                    rewind = latest.clone()
                }
                _ => return Ok(Outcome::RecordChanged),
            }
        }

        if self.has_generation(REWIND_GENERATION) {
            let held_before = latest.map(|latest| latest.held_views).unwrap_or_default();
            rewind.held_views = if command.gives_up {
                Vec::new()
            } else {
                held_views_after(&rewind, held_before)
            };
            if !rewind.is_running() && rewind.ended_s == 0 {
                rewind.ended_s = history.clock_s;
            }
        }

        self.rows.put(key::rewind(&bucket.name), rewind.to_row());
        Ok(Outcome::Done)
    }

    pub(crate) fn rewind_keys(
        &mut self,
        command: &RewindKeys,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let running = self.running_rewind(&bucket.name)?;
        let Some(rewind) = running.filter(|rewind| rewind.id == command.rewind_id) else {
            return Ok(Outcome::RecordChanged);
        };
        if command.keys.len() > REWIND_BATCH_KEYS {
            return Ok(Outcome::InvalidRecord);
        }
        if bucket.unaccepted_change(&rewind).is_some() {
            return refused(HistoryRefusal::SettingsChanged);
        }

        self.caller = Some(Box::new(rewind.caller_of_changes()));

        let mut outcomes = Vec::with_capacity(command.keys.len());
        for key in &command.keys {
            outcomes.push(match Name::new(&bucket.name, &key.key) {
                Ok(name) => self.rewind_key(name, &bucket, &rewind, key.version_id, changes)?,
                Err(_) => KeyOutcome::Refused(Outcome::InvalidKey),
            });
        }
        Ok(Outcome::Rewound(outcomes))
    }

    fn rewind_key(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        rewind: &RewindRecord,
        version_id: Bytes16,
        changes: &mut Vec<Change>,
    ) -> Result<KeyOutcome> {
        let Some(difference) = Difference::find(&self.rows, bucket, name, rewind)? else {
            return Ok(KeyOutcome::Unchanged);
        };
        if difference.overtaken_by.is_some() {
            return Ok(KeyOutcome::Overtaken);
        }
        if bucket.versioning() == Versioning::Suspended {
            return Ok(KeyOutcome::VersioningSuspended);
        }

        let outcome = if let Some(earlier) = difference.earlier {
            let owners_max = if rewind.is_from_node() {
                OWNERS_MAX
            } else {
                OWNERS_FOR_REWINDS_MAX
            };
            self.restore_object(name, bucket, &earlier, (version_id, owners_max), changes)?
        } else {
            let delete = DeleteVersion {
                bucket: bucket.name.clone(),
                key: name.key().to_owned(),
                selector: Some(Selector::Current(true)),
                marker_version_id: version_id,
                ..DeleteVersion::default()
            };
            self.delete_version(&delete, changes)?
        };

        Ok(match outcome {
            Outcome::Written { .. } => KeyOutcome::Restored,
            Outcome::Deleted { .. } => KeyOutcome::Deleted,
            refusal => KeyOutcome::Refused(refusal),
        })
    }

    /// Adds a version that equals a key's `earlier` object, and that shares the blobs of that object.
    fn restore_object(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        earlier: &VersionRecord,
        (version_id, owners_max): (Bytes16, usize),
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let mut version = earlier.restored_in(bucket, version_id);
        let (state, refused) = self.state_for_write(name, bucket, None)?;
        if let Some(refusal) =
            refused.or_else(|| self.refuse_object(name, bucket, &version, &state))
        {
            return Ok(refusal);
        }

        // Unlike a client's copy, a rewind also shares a blob that is damaged, unencrypted, or on another class of
        // drives, because those bytes are already stored that way.
        let source = BlobSource::all_of(name.bucket(), name.key(), earlier).read(&self.rows)?;
        if size_of_blobs(&source) != earlier.size {
            return Ok(Outcome::InvalidRecord);
        }
        if !self.can_add_owner(&source, owners_max)? {
            return Ok(Outcome::CannotShare);
        }
        for OwnedBlob { blob, .. } in &source {
            // Key rotation may already have passed the row of the new version, so the current master key must wrap its
            // data keys.
            if blob.key.is_some() && !self.meet_encryption_settings(std::slice::from_ref(blob))? {
                return Ok(Outcome::NotEncrypted);
            }
        }

        // Both calls may rewrite the key's newest version, so read the key's state again afterwards.
        version.blobs = self.share(source, changes)?;
        self.restore_acl(name, bucket, earlier, version.grants, changes)?;
        let state = self.key_state(name, bucket.versioning())?;

        let kind = match version.part_count {
            0 => EventKind::Put,
            _ => EventKind::CompleteUpload,
        };
        engine::reach!("rewind-shares-blobs");
        let version = self.add_version(name, bucket, state, version, kind, changes)?;
        Ok(Outcome::Written { version })
    }

    /// Restores the ACL of the original version, if the bucket still has that version. Otherwise a version that was
    /// made public would stay readable by its version id.
    fn restore_acl(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        earlier: &VersionRecord,
        grants: u32,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        if !bucket.has_acls() || bucket.versioning() != Versioning::Enabled {
            return Ok(());
        }

        let original = read::version_with_identity(&self.rows, name, earlier.identity())?;
        if let Some((_, original)) = original.filter(|(_, it)| it.grants != grants) {
            let version = VersionRecord { grants, ..original };
            self.rewrite(name, bucket, version, EventKind::PutAcl, changes)?;
        }
        Ok(())
    }
}

impl VersionRecord {
    /// Returns the new version, without blobs, that a rewind writes to restore this object in `bucket`.
    pub fn restored_in(&self, bucket: &BucketRecord, version_id: Bytes16) -> VersionRecord {
        VersionRecord {
            version_id,
            size: self.size,
            md5: self.md5,
            part_count: self.part_count,
            headers: self.headers.clone(),
            checksum: self.checksum.clone(),
            storage_class: self.storage_class.clone(),
            tags: self.tags.clone(),
            grants: if bucket.accepts_grants() {
                self.grants
            } else {
                0
            },
            ..VersionRecord::default()
        }
    }
}

/// Whether a new rewind can hold its view in addition to the views that are already `held`.
fn has_room_to_hold(rewind: &RewindRecord, held: &[HeldView]) -> bool {
    let views_max = if rewind.is_from_node() {
        HELD_VIEWS_MAX
    } else {
        HELD_VIEWS_FOR_KEYS_MAX
    };
    held.len() < views_max || held.iter().any(|view| view.is_of(rewind))
}

/// Returns the views that a bucket holds once `rewind` is saved.
fn held_views_after(rewind: &RewindRecord, mut held: Vec<HeldView>) -> Vec<HeldView> {
    if rewind.has_succeeded() {
        held.retain(|view| {
            let is_restored = view.to_s == rewind.to_s && view.prefix.starts_with(&rewind.prefix);
            !(is_restored && view.yields_to(rewind))
        });
        return held;
    }

    // The rewind has not succeeded yet, so it holds its view. It takes over an existing hold on the same view if it
    // may.
    held.retain(|view| !(view.is_of(rewind) && view.yields_to(rewind)));
    if !held.iter().any(|view| view.is_of(rewind)) {
        held.push(HeldView {
            to_s: rewind.to_s,
            prefix: rewind.prefix.clone(),
            keeps_new: rewind.keeps_new,
            caller: rewind.caller.clone(),
        });
    }
    held
}
