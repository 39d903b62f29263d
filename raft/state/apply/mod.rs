//! Applies committed commands, in log order, to the metadata store.
//!
//! Apply is deterministic: an [`Applier`] reads only the store and the command, never a clock or random numbers. Every
//! command of a known kind yields an [`Outcome`], whatever it contains. A command that may not take effect is
//! *refused*, which is an ordinary outcome. An `Err` means that the store failed or is corrupt, in which case the node
//! rebuilds the store, or that the kind of command is unknown, in which case the node stops.
//!
//! Every command preserves these invariants (see [`key`] for the row tags):
//! - A key with any versions has a row for its newest version. If the key has a null version that is not the newest,
//!   its `n/` row points to that version.
//! - A version has one `w/` row per blob if it has several blobs, and otherwise none.
//! - Each non-empty blob that is referenced has one `p/` row, and the census counts these rows by placement group.
//! - In a bucket that never had versioning, a key has at most one version. It is the null version, and never a delete
//!   marker.
//! - Each blob (the bytes of one PUT or part) is in exactly one of three states: it is referenced by the owners that
//!   its `p/` row lists, it is queued for reclaim in a `g/` row, or it has been deleted. The blobs of a refused command
//!   are queued for reclaim. After [`Outcome::Stale`], the proposer remains responsible for the command's blobs.
//! - The version ids of a key increase in log order, whatever the clocks do, and no id is used twice. Only a replica
//!   from another site keeps its own id, and may be inserted below newer versions. A version's alias has an `n/` row.
//! - A command is executed at most once, and only while its proposer is the latest incarnation of its node.
//! - Commands that a removed member proposed are not executed.
//!
//! Assertions cover only apply's own bookkeeping, because a damaged store or a hostile command must not stop the
//! process. For the same reason, counts wrap around on overflow. The [recount](super::cluster::recount) checks whether
//! the rows agree with each other.
//!
//! This module only builds a batch. The state machine adds the applied state to the batch and writes it.

mod overlay;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use overlay::Overlay;

use super::audit::{AccountIndex, AuditRecord};
use super::catalog::access_key::KeyIndex;
use super::catalog::usage::Usages;
use super::catalog::usage::prefix::Prefixes;
use super::cluster::index::Derived;
use super::command::{Command, Outcome};
use super::key;
use super::kv::{Batch, Reader};
use super::record::{
    BlobRecord, BucketRecord, Bytes16, Caller, ChangeLog, EncryptionRecord, IncarnationRecord,
    KeyRecord, Member, ReclaimEntry, Record, ReleasedBlob, Requester, SettingsRecord,
    VersionRecord,
};
use crate::{Error, Result};

/// Maximum number of cached buckets. A full cache is cleared, so a cluster with more active buckets pays one extra read
/// per command.
pub(super) const CACHED_BUCKETS: usize = 4096;
/// The cache is also cleared once its buckets take this many bytes of memory. One bucket's settings can take hundreds
/// of KiB.
const CACHED_BUCKET_BYTES: usize = 16 << 20;

/// A change that a command made, sent to the cores to update their caches.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub enum Change {
    /// A bucket was created, changed, or (`None`) deleted.
    Bucket {
        /// The bucket's name.
        name: String,
        /// The bucket's new state.
        record: Option<Arc<BucketRecord>>,
    },
    /// A key's version list changed.
    Key {
        bucket: String,
        key: String,
        /// The key's current object; `None` if it has none (no version, or a delete marker is the
        /// newest).
        current: Option<Arc<VersionRecord>>,
    },
    /// The cores must read a key's current object again. Either one of its blob records changed, or the object has too
    /// many blobs to include in a [`Change::Key`].
    Blobs { bucket: String, key: String },
    /// An access key was created, changed, or (`None`) revoked.
    AccessKey {
        /// The key's name.
        name: String,
        /// The key's new state.
        record: Option<Arc<KeyRecord>>,
    },
    /// The cluster's new settings.
    Settings(SettingsRecord),
    /// These shards are no longer referenced.
    Reclaim(ReclaimEntry),
    /// An upload was started or ended.
    Upload {
        upload_id: Bytes16,
        /// Whether the upload is in progress.
        open: bool,
    },
    /// The cluster's members, after one of them changed.
    Members(Arc<Vec<Member>>),
    /// The cluster's new encryption settings.
    Encryption(EncryptionRecord),
    /// A record was added to the audit log.
    Audited(Arc<AuditRecord>),
}

/// The work that a batch has caused, in the unit of [`Overlay::work_bytes`].
#[derive(Debug, Default)]
pub struct Work {
    /// The work of all commands.
    pub total_bytes: u64,
    /// One entry for each S3 write whose work exceeded [`FREE_WORK_BYTES`](crate::limits::FREE_WORK_BYTES): the name of
    /// the caller's access key (`None` if the caller is anonymous), and the work above that allowance.
    pub excess_bytes: Vec<(Option<String>, u64)>,
}

/// Executes commands. Caches the records that almost every command needs, so that a PUT need not read them.
#[derive(Default)]
pub struct Applier {
    pub(super) buckets: BTreeMap<String, Arc<BucketRecord>>,
    /// The memory that `buckets` takes, bytes.
    bucket_bytes: usize,
    /// The latest incarnation of each node that has proposed a command.
    pub(super) incarnations: BTreeMap<u16, IncarnationRecord>,
    /// The numbers of the members that were not removed; `None` until loaded.
    pub(super) members: Option<Vec<u32>>,
    /// The cluster's encryption settings; `None` until loaded.
    pub(super) encryption: Option<Option<EncryptionRecord>>,
    /// The ids and versions of all access keys; `None` until loaded.
    pub(super) keys: Option<KeyIndex>,
    /// The accounts of the audit log; `None` until that log is full.
    pub(super) audit_accounts: Option<AccountIndex>,
    pub(super) usages: Usages,
    /// The usage records of tenants and folders. They are loaded together with `derived`.
    pub(super) prefixes: Prefixes,
    pub(super) derived: Derived,
    /// The buckets whose change logs or consumers the last batch has changed.
    pub(crate) changed_logs: Vec<String>,
    /// The work of the last batch.
    pub(crate) work: Work,
}

impl Applier {
    /// Creates an applier with empty caches.
    pub fn new() -> Self {
        Self::default()
    }

    /// Clears the caches. Call it after a snapshot has replaced the rows.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Starts a batch of commands on top of `reader`, which must include the writes of all earlier batches. The
    /// commands see each other's changes.
    pub fn begin<'a, R: Reader>(&'a mut self, reader: &'a R) -> Transaction<'a, R> {
        self.derived.begin_batch();
        self.work.excess_bytes.clear();
        let rows = Overlay::new(reader);
        Transaction {
            applier: self,
            rows,
            command_id: Bytes16::default(),
            now_ms: 0,
            passed_ms: 0,
            is_from_member: true,
            released: Vec::new(),
            unowned: BTreeMap::new(),
            dirty_incarnations: Vec::new(),
            requester: None,
            caller: None,
            work_bytes_before_command: 0,
            begins_check: false,
            is_check_urgent: false,
            change_logs: BTreeMap::new(),
        }
    }
}

/// Commands that are written as one batch.
pub struct Transaction<'a, R> {
    pub(super) applier: &'a mut Applier,
    pub(super) rows: Overlay<'a, R>,
    /// The id of the current command.
    pub(super) command_id: Bytes16,
    /// The time of the current log entry, milliseconds since 1970.
    pub(crate) now_ms: u64,
    /// A time that a quorum of clocks had passed when the entry was proposed, milliseconds since 1970.
    pub(super) passed_ms: u64,
    /// Whether the node that proposed the entry is still a member.
    pub(super) is_from_member: bool,
    /// Blobs that the current entry *released* (they lost their last reference), and that are not yet in a row of the
    /// reclaim queue.
    pub(super) released: Vec<ReleasedBlob>,
    /// The shared blobs whose last owner the current command has removed, by data id.
    pub(super) unowned: BTreeMap<Bytes16, BlobRecord>,
    /// The nodes whose incarnation records changed.
    pub(super) dirty_incarnations: Vec<u16>,
    /// The request that caused the current command. It is set only if the command's bucket logs changes.
    pub(super) requester: Option<Requester>,
    /// The caller of the current command. It is set only if apply may have to record the caller.
    pub(super) caller: Option<Box<Caller>>,
    /// The work of this transaction before the current command began. All later work is charged to the command,
    /// including the loading of its bucket.
    pub(super) work_bytes_before_command: u64,
    /// Whether a command has requested a consistency check of the rows. If so, the batch must end with that command's
    /// entry.
    pub(crate) begins_check: bool,
    /// See [`CheckRows::is_urgent`](crate::state::command::CheckRows::is_urgent).
    pub(crate) is_check_urgent: bool,
    /// The change logs that this transaction has changed, by bucket.
    pub(super) change_logs: BTreeMap<String, ChangeLog>,
}

impl<R: Reader> Transaction<'_, R> {
    /// Executes the entry's next command, and appends its changes to `changes`. Returns `None`, and changes no row, if
    /// the command is a duplicate, its incarnation has ended, or its proposer was removed. After an `Err`, the applier
    /// must be reset before it is used again, because its caches may be ahead of the store.
    pub fn apply(
        &mut self,
        command: Command,
        changes: &mut Vec<Change>,
    ) -> Result<Option<Outcome>> {
        if !self.admit(command.command_id)? {
            return Ok(None);
        }

        self.load_derived()?;
        self.command_id = command.command_id;
        self.requester = None;
        self.caller = None;
        self.work_bytes_before_command = self.rows.work_bytes();

        let kind = command.kind.ok_or_else(Error::later_version)?;
        let outcome = match command.audit {
            Some(record) if kind.is_audited() => self.execute_audited(kind, *record, changes)?,
            _ => kind.apply(self, changes)?,
        };

        if !self.unowned.is_empty() {
            self.release_unowned(changes)?;
        }
        Ok(Some(outcome))
    }

    /// Returns a view of the rows that includes this transaction's changes.
    pub fn rows(&self) -> &impl Reader {
        &self.rows
    }

    /// Returns the batch of all writes of this transaction.
    pub fn finish(mut self) -> Batch {
        self.write_released();
        self.write_census();
        self.write_incarnations();
        self.write_usages();
        self.write_change_logs();
        self.applier.work.total_bytes = self.rows.work_bytes();
        self.rows.into_batch()
    }

    /// Returns a bucket's record, and loads its usage.
    pub(super) fn bucket(&mut self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        let record = self.bucket_record(name)?;
        if record.is_some() {
            self.load_usage(name)?;
        }
        Ok(record)
    }

    pub(super) fn bucket_record(&mut self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        if let Some(record) = self.applier.buckets.get(name) {
            return Ok(Some(record.clone()));
        }

        let Ok(row) = key::bucket(name) else {
            return Ok(None);
        };
        let Some(value) = self.rows.get(&row)? else {
            return Ok(None);
        };

        let record = Arc::new(BucketRecord::from_row(&value)?);
        self.cache_bucket(name, Some(record.clone()));
        Ok(Some(record))
    }

    pub(super) fn cache_bucket(&mut self, name: &str, record: Option<Arc<BucketRecord>>) {
        let applier = &mut *self.applier;
        if let Some(old) = applier.buckets.remove(name) {
            applier.bucket_bytes -= old.memory_bytes();
        }
        let Some(record) = record else {
            return;
        };

        if applier.buckets.len() >= CACHED_BUCKETS || applier.bucket_bytes >= CACHED_BUCKET_BYTES {
            applier.buckets.clear();
            applier.bucket_bytes = 0;
        }
        applier.bucket_bytes += record.memory_bytes();
        applier.buckets.insert(name.to_owned(), record);
    }

    /// Whether the cluster has reached `generation` as of the current entry.
    pub(super) fn has_generation(&self, generation: u32) -> bool {
        self.applier.derived.generation >= generation
    }

    /// Reads and decodes one row.
    pub(super) fn record<T: Record>(&self, row: &[u8]) -> Result<Option<T>> {
        self.rows
            .get(row)?
            .map(|value| T::from_row(&value))
            .transpose()
    }

    /// Queues the new blobs of a refused command for deletion, and returns `outcome`.
    pub(super) fn refuse(
        &mut self,
        outcome: Outcome,
        new_blobs: &[BlobRecord],
        changes: &mut Vec<Change>,
    ) -> Outcome {
        for blob in new_blobs {
            self.release_shards(blob, blob.shards(), changes);
        }
        outcome
    }
}
