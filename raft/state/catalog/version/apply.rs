//! Reads, adds and removes the versions of a key. They form a doubly linked list, from newest to oldest.

use std::sync::Arc;

use crate::Result;
use crate::limits::{VERSIONS_SEARCHED_MAX, VERSIONS_WALKED_MAX};
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::lock::Governance;
use crate::state::catalog::object::precondition::{Target, refuse_if_unmet};
use crate::state::catalog::version::id;
use crate::state::catalog::version::replica::ReplicaPlace;
use crate::state::changes::log::Standing;
use crate::state::command::{Outcome, Precondition, ReplicaRefusal, Selector};
use crate::state::generation::{FAILOVER_GENERATION, SHORT_WALK_GENERATION};
use crate::state::key::Name;
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BucketRecord, Bytes16, EventKind, Record, Usage, VersionPointer, VersionRecord, Versioning,
};

/// The part of a key's version list that a command needs. Separate blob lists (`w/` rows) are not loaded. The large
/// fields are boxed, because the struct is moved several times per command.
pub(crate) struct KeyState {
    newest: Option<Box<VersionRecord>>,
    /// The null version, if it is not the newest and a write would replace it.
    older_null: Option<Box<VersionRecord>>,
    /// The versioning state under which the command writes. For an import (a version from another server), this may
    /// differ from the bucket's state.
    versioning: Versioning,
    /// The Last-Modified time of an imported version.
    imported_ms: Option<u64>,
    /// Set if the imported version is a replica.
    replica: Option<Box<ReplicaPlace>>,
}

impl KeyState {
    /// Whether all versions of the key have ids below `id`.
    pub(crate) fn precedes(&self, id: Bytes16) -> bool {
        self.newest
            .as_ref()
            .is_none_or(|newest| newest.version_id < id)
    }

    /// The version that a write would replace.
    pub(crate) fn replaced(&self) -> Option<&VersionRecord> {
        let newest = self
            .newest
            .as_deref()
            .filter(|newest| newest.null_version && self.versioning != Versioning::Enabled);
        newest.or(self.older_null.as_deref())
    }

    /// The amounts that the version which a write would replace adds to the usage.
    pub(crate) fn replaced_usage(&self, name: Name<'_>) -> Usage {
        let replaced = self.replaced();
        replaced.map_or_else(Usage::default, |version| Usage::of_version(name, version))
    }

    /// Whether a new delete marker would hide the current object. A replicated marker does not if it is inserted below
    /// that object.
    pub(crate) fn hides_object(&self) -> bool {
        let becomes_newest = self.replica.as_ref().is_none_or(|it| it.newer.is_none());
        self.target().is_some() && becomes_newest
    }

    /// The current object.
    pub(crate) fn target(&self) -> Target<'_> {
        self.newest.as_deref().and_then(target_of)
    }
}

/// Returns the version unless it is a delete marker.
pub(crate) fn target_of(version: &VersionRecord) -> Target<'_> {
    let is_object = !version.is_delete_marker();
    is_object.then_some(version)
}

impl<R: Reader> Transaction<'_, R> {
    /// Returns how many of a key's versions apply may visit for one request.
    pub(crate) fn versions_walked_max(&self) -> usize {
        if self.has_generation(SHORT_WALK_GENERATION) {
            VERSIONS_WALKED_MAX
        } else {
            VERSIONS_SEARCHED_MAX
        }
    }

    /// Reads the state of a key: one row, unless the bucket's versioning is suspended.
    pub(crate) fn key_state(&self, name: Name<'_>, versioning: Versioning) -> Result<KeyState> {
        let newest = read::newest_row(&self.rows, name)?.map(Box::new);
        let may_have_older_null = newest.as_ref().is_some_and(|newest| !newest.null_version);
        let older_null = match versioning {
            Versioning::Suspended if may_have_older_null => {
                read::older_null_row(&self.rows, name)?.map(Box::new)
            }
            _ => None,
        };
        Ok(KeyState {
            newest,
            older_null,
            versioning,
            imported_ms: None,
            replica: None,
        })
    }

    /// Reads the state of a key before a client's write. Also returns a refusal if the precondition does not hold, or
    /// if the bucket's history has no room for the version that the write replaces.
    pub(crate) fn state_for_write(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
        precondition: Option<&Precondition>,
    ) -> Result<(KeyState, Option<Outcome>)> {
        let (state, mut refused) = self.check_precondition(name, bucket, precondition)?;
        if refused.is_none() && (state.target().is_some() || state.older_null.is_some()) {
            refused = self.refuse_full_history(bucket);
        }
        Ok((state, refused))
    }

    #[inline]
    fn check_precondition(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
        precondition: Option<&Precondition>,
    ) -> Result<(KeyState, Option<Outcome>)> {
        let Some(import) = Precondition::import_of(precondition) else {
            let state = self.key_state(name, bucket.versioning())?;
            let refused = refuse_if_unmet(precondition, state.target());
            return Ok((state, refused));
        };

        // A replica is inserted at the position that its id gives it.
        if let Some(id) = import.replica_id {
            let mut state = self.key_state(name, Versioning::Enabled)?;
            state.imported_ms = Some(import.modified_ms);
            let place = if bucket.versioning() == Versioning::Enabled {
                self.place_replica(name, state.newest.as_deref(), id, import)?
            } else {
                Err(ReplicaRefusal::NoVersioning)
            };
            let refused = match place {
                Ok(place) => {
                    state.replica = Some(Box::new(place));
                    refuse_if_unmet(precondition, state.target())
                }
                Err(why) => Some(Outcome::ReplicaRefused(why)),
            };
            return Ok((state, refused));
        }

        // Any other imported version becomes the newest, and is the null version only if it was the null version at its
        // source.
        let versioning = match (bucket.versioning(), import.is_null) {
            (Versioning::Unversioned, _) => Versioning::Unversioned,
            (_, true) => Versioning::Suspended,
            (_, false) => Versioning::Enabled,
        };
        let state = KeyState {
            imported_ms: Some(import.modified_ms),
            ..self.key_state(name, versioning)?
        };

        // The import must follow the expected version, so that a repeated request does not add the version twice.
        let newest = state.newest.as_ref().map(|newest| {
            if newest.null_version {
                Selector::Null(true)
            } else {
                Selector::Id(newest.known_id())
            }
        });
        let needs_versioning = versioning == Versioning::Unversioned && !import.is_null;
        let refused = if newest != import.follows || needs_versioning {
            Some(Outcome::PreconditionFailed)
        } else if state
            .replaced()
            .is_some_and(|replaced| self.is_protected(replaced, Governance::Enforced))
        {
            // Only an import can replace a version in a bucket with Object Lock.
            Some(Outcome::ObjectLocked)
        } else {
            refuse_if_unmet(precondition, state.target())
        };
        Ok((state, refused))
    }

    /// Adds a version as the newest of its key. It replaces the null version if the bucket's versioning state requires
    /// that. Only a replica may be inserted below the newest version.
    pub(crate) fn add_version(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        mut state: KeyState,
        mut version: VersionRecord,
        kind: EventKind,
        changes: &mut Vec<Change>,
    ) -> Result<Arc<VersionRecord>> {
        let versioning = state.versioning;

        // An imported version does not get the bucket's default retention, unless it is a replica.
        let keeps_its_lock = state.imported_ms.is_some() && state.replica.is_none();
        if !version.is_delete_marker() && !keeps_its_lock {
            version.lock = self.lock_of_new(bucket, version.lock);
        }
        version.modified_ms = state
            .imported_ms
            .unwrap_or_else(|| modified_ms(self.now_ms, state.newest.as_deref()));
        version.null_version = versioning != Versioning::Enabled;

        if let Some(null) = &state.older_null {
            self.drop_older(name, null, changes)?;
            // Dropping the null version may have changed the newest version's link, so read that version again.
            state.newest = read::newest_row(&self.rows, name)?.map(Box::new);
        }

        self.clear_delete_fence(bucket, changes)?;
        version.sequence = 0;
        version.undo_s = 0;
        version.arrived_ms = None;

        // Choose the id. A replica keeps its own id, and may belong below the newest version.
        if let Some(replica) = state.replica.take() {
            version.version_id = replica.id;
            version.alias = replica.alias;
            version.null_version = replica.is_null;
            version.arrived_ms = Some(self.now_ms);
            if let Some(newer) = replica.newer {
                self.log_write(bucket, name, kind, &mut version, Standing::Noncurrent)?;
                return self.insert_older(name, newer, version, changes);
            }
        } else if versioning != Versioning::Unversioned && self.has_generation(FAILOVER_GENERATION)
        {
            version.is_expiry = kind == EventKind::ExpireMarker;
            version.version_id = id::at_commit(&version, state.newest.as_deref(), self.now_ms);
        }

        version.older = (versioning != Versioning::Unversioned).then(Bytes16::default);
        version.newer = None;
        let undo_s = self.record_undo(name, bucket, state.newest.as_deref(), kind)?;

        // The previous newest version is either replaced, or moves to the row of an older version.
        if let Some(newest) = state.newest.as_deref() {
            if versioning != Versioning::Unversioned {
                version.version_id = version.version_id.or_after(newest.version_id);
            }

            if newest.null_version && version.null_version {
                self.release_blobs(name, newest, undo_s, changes)?;
                version.older = newest.older;
                self.link_older(name, newest, version.version_id)?;
            } else {
                version.older = Some(newest.version_id);
                let superseded_version = VersionRecord {
                    newer: Some(version.version_id),
                    undo_s,
                    ..newest.clone()
                };
                self.rows
                    .put(name.version(newest.version_id), superseded_version.to_row());
                if newest.null_version {
                    self.rows.put(
                        name.null(),
                        VersionPointer {
                            version_id: newest.version_id,
                        }
                        .to_row(),
                    );
                }
            }
        }

        self.log_write(bucket, name, kind, &mut version, Standing::Current)?;
        self.put_rows(name, name.newest(), &mut version)?;
        let version = Arc::new(version);
        announce(name, Some(version.clone()), changes);
        Ok(version)
    }

    /// Logs the event for a version whose row is about to be written. If replication must handle the event, stores the
    /// event's sequence number in the version.
    fn log_write(
        &mut self,
        bucket: &BucketRecord,
        name: Name<'_>,
        kind: EventKind,
        version: &mut VersionRecord,
        standing: Standing<'_>,
    ) -> Result<()> {
        if let Some(sequence) = self.log_event(bucket, name, kind, version, standing)? {
            version.sequence = sequence;
        }
        Ok(())
    }

    /// Overwrites the row of an existing version. The outcome contains the record as stored, so a separate blob list is
    /// not loaded.
    pub(crate) fn rewrite(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        mut version: VersionRecord,
        kind: EventKind,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let newest = read::newest_row(&self.rows, name)?;
        let newest = newest.filter(|newest| newest.version_id == version.version_id);
        let is_newest = newest.is_some();
        if is_newest && kind.changes_views() {
            version.undo_s = self.record_undo(name, bucket, newest.as_ref(), kind)?;
        }

        let (row, standing) = if is_newest {
            (name.newest(), Standing::Current)
        } else {
            (name.version(version.version_id), Standing::Noncurrent)
        };
        self.log_write(bucket, name, kind, &mut version, standing)?;
        self.rows.put(row, version.to_row());

        let version = Arc::new(version);
        if is_newest {
            announce(name, Some(version.clone()), changes);
        }
        Ok(Outcome::Written { version })
    }

    /// Writes and indexes the rows of a new version: its own row, the row of its [alias](VersionRecord::alias), and one
    /// row per blob if it has several blobs.
    pub(super) fn put_rows(
        &mut self,
        name: Name<'_>,
        own_row: Vec<u8>,
        version: &mut VersionRecord,
    ) -> Result<()> {
        self.count_version(name, Usage::of_version(name, version));
        if let Some(alias) = version.alias {
            let version_id = version.version_id;
            self.rows
                .put(name.alias(alias), VersionPointer { version_id }.to_row());
        }

        version.has_blob_list = version.blobs.len() > 1;
        if !version.has_blob_list {
            self.rows.put(own_row, version.to_row());
            for blob in &version.blobs {
                self.index_blob(name.version(version.version_id), blob)?;
            }
            return Ok(());
        }

        // Store the version without its blobs, and then put them back for the caller.
        let blobs = std::mem::take(&mut version.blobs);
        self.rows.put(own_row, version.to_row());
        for (position, blob) in (0..).zip(&blobs) {
            let row = name.version_part(version.version_id, position);
            self.index_blob(row.clone(), blob)?;
            self.rows.put(row, blob.to_row());
        }
        version.blobs = blobs;
        version.has_blob_list = false;
        Ok(())
    }

    /// Adds a version's `change` to the usage and to the cluster's totals. A negative change subtracts.
    #[inline]
    fn count_version(&mut self, name: Name<'_>, change: Usage) {
        self.count_usage(name, change);

        let totals = self.totals();
        totals.objects = totals.objects.wrapping_add(change.objects);
        totals.object_bytes = totals.object_bytes.wrapping_add(change.object_bytes);
    }

    /// Removes the only version of a key whose bucket never kept versions.
    pub(crate) fn remove_unversioned(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        version: &VersionRecord,
        kind: EventKind,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.log_event(bucket, name, kind, version, Standing::Current)?;
        let undo_s = self.record_undo(name, bucket, Some(version), kind)?;
        self.release_blobs(name, version, undo_s, changes)?;
        self.rows.delete(name.newest());
        announce(name, None, changes);
        Ok(())
    }

    /// Removes one version from the list. `version` must be the record as stored in its row.
    pub(crate) fn remove_version(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        version: &VersionRecord,
        kind: EventKind,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let mut newest = read::newest_row(&self.rows, name)?;
        if newest
            .as_ref()
            .is_some_and(|newest| newest.version_id == version.version_id)
        {
            let undo_s = self.record_undo(name, bucket, Some(version), kind)?;
            self.release_blobs(name, version, undo_s, changes)?;
            newest = self.promote_older(name, version)?;
            let standing = newest
                .as_ref()
                .map_or(Standing::Current, Standing::Uncovers);
            self.log_event(bucket, name, kind, version, standing)?;
        } else {
            self.log_event(bucket, name, kind, version, Standing::Noncurrent)?;
            self.drop_older(name, version, changes)?;
            newest = read::newest_row(&self.rows, name)?;
        }

        announce(name, newest.map(Arc::new), changes);
        Ok(())
    }

    /// Makes the next older version, if any, the key's newest version.
    fn promote_older(
        &mut self,
        name: Name<'_>,
        removed: &VersionRecord,
    ) -> Result<Option<VersionRecord>> {
        let newest = name.newest();
        let next = read::next_older_row(&self.rows, name, removed)?.map(|next| VersionRecord {
            newer: None,
            ..next
        });

        match &next {
            Some(next) => {
                self.rows.delete(name.version(next.version_id));
                if next.null_version {
                    self.rows.delete(name.null());
                }
                self.rows.put(newest, next.to_row());
            }
            None => self.rows.delete(newest),
        }
        Ok(next)
    }

    /// Deletes the row of an older version, releases its blobs, and links its neighbours to each other.
    fn drop_older(
        &mut self,
        name: Name<'_>,
        version: &VersionRecord,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.release_blobs(name, version, version.undo_s, changes)?;
        self.rows.delete(name.version(version.version_id));
        if version.null_version {
            self.rows.delete(name.null());
        }

        let Some(newer_id) = version.newer else {
            return Ok(());
        };

        // Link the older neighbour to the newer one. This read scans only if the row has no valid link, as in rows of
        // earlier releases.
        let older = read::next_older_row(&self.rows, name, version)?;
        let older_id = older
            .as_ref()
            .map(|older| older.version_id)
            .unwrap_or_default();
        if let Some(older) = older {
            self.rows.put(
                name.version(older_id),
                VersionRecord {
                    newer: Some(newer_id),
                    ..older
                }
                .to_row(),
            );
        }

        // Link the newer neighbour to the older one. If the newer neighbour is the key's newest version, it has a
        // different row key.
        for row in [name.version(newer_id), name.newest()] {
            if let Some(newer) = self.record::<VersionRecord>(&row)?
                && newer.older == Some(version.version_id)
            {
                self.rows.put(
                    row,
                    VersionRecord {
                        older: Some(older_id),
                        ..newer
                    }
                    .to_row(),
                );
                break;
            }
        }
        Ok(())
    }

    /// Links the next older version of `replaced` to the replacement.
    fn link_older(
        &mut self,
        name: Name<'_>,
        replaced: &VersionRecord,
        replacement: Bytes16,
    ) -> Result<()> {
        let Some(row) = replaced.older.map(|id| name.version(id)) else {
            return Ok(());
        };
        if let Some(older) = self.record::<VersionRecord>(&row)? {
            self.rows.put(
                row,
                VersionRecord {
                    newer: Some(replacement),
                    ..older
                }
                .to_row(),
            );
        }
        Ok(())
    }

    /// Subtracts a version from the usage, deletes its alias, and releases its blobs. The history retains the blobs
    /// instead if its undo record of the second `undo_s` needs them. `version` must be the record as stored in its row.
    fn release_blobs(
        &mut self,
        name: Name<'_>,
        version: &VersionRecord,
        undo_s: u64,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.count_version(name, -Usage::of_version(name, version));
        if let Some(alias) = version.alias {
            self.rows.delete(name.alias(alias));
        }

        let blob_list;
        let blobs = if version.has_blob_list {
            blob_list = read::with_blobs(&self.rows, name, version.clone())?.blobs;
            for (position, _) in (0..).zip(&blob_list) {
                self.rows
                    .delete(name.version_part(version.version_id, position));
            }
            &blob_list
        } else {
            &version.blobs
        };

        if undo_s != 0 && self.retain_blobs(name, version, undo_s, blobs)? {
            return Ok(());
        }
        for (position, blob) in (0..).zip(blobs) {
            self.release(|| owner_of_blob(name, version, position), blob, changes)?;
        }
        Ok(())
    }
}

/// Returns the owner, as the placement index names it, of the blob at this position in a version. `version` must be the
/// record as stored in its row.
pub(crate) fn owner_of_blob(name: Name<'_>, version: &VersionRecord, position: u16) -> Vec<u8> {
    if version.has_blob_list {
        name.version_part(version.version_id, position)
    } else {
        name.version(version.version_id)
    }
}

impl EventKind {
    /// Whether an in-place change of this kind affects what a view shows, or what a rewind restores. Every change does,
    /// except a change of the retention or the legal hold.
    pub(crate) fn changes_views(self) -> bool {
        !matches!(self, Self::PutRetention | Self::PutLegalHold)
    }
}

/// Returns the Last-Modified time of a version that follows `newest`.
///
/// Ordinary clock skew never makes the time decrease, because that would hide the change from If-Modified-Since. If
/// `newest` is further in the future, its time came from a wrong clock, and the new version does not inherit it.
pub(crate) fn modified_ms(now_ms: u64, newest: Option<&VersionRecord>) -> u64 {
    const ORDINARY_SKEW_MS: u64 = 60_000;
    let lead_ms = newest.map_or(0, |newest| newest.modified_ms.saturating_sub(now_ms));
    engine::reach!(
        "time-kept-from-going-back",
        (1..=ORDINARY_SKEW_MS).contains(&lead_ms)
    );

    if lead_ms <= ORDINARY_SKEW_MS {
        now_ms + lead_ms
    } else {
        now_ms
    }
}

/// Adds a key's new current object to `changes`, for the cores' caches. If the object's blob list is not loaded, the
/// key is only invalidated. Loading the list would let each small command make every node read up to 10,000 rows.
pub(crate) fn announce(
    name: Name<'_>,
    newest: Option<Arc<VersionRecord>>,
    changes: &mut Vec<Change>,
) {
    let current = newest.filter(|version| !version.is_delete_marker());
    let bucket = name.bucket().to_owned();
    let key = name.key().to_owned();

    if current
        .as_ref()
        .is_some_and(|version| version.has_blob_list)
    {
        changes.push(Change::Blobs { bucket, key });
    } else {
        changes.push(Change::Key {
            bucket,
            key,
            current,
        });
    }
}
