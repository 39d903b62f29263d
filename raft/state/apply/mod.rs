//! Apply: executes commands, in log order, on the metadata store.
//!
//! Promise: deterministic. An [`Applier`] reads only the store and the command: no clock, no random numbers.
//! Whatever a command of a known kind holds, apply returns an [`Outcome`]; an `Err` means that the store failed or is
//! corrupt, or that the kind is unknown, and then this node must stop.
//!
//! Invariants that every command keeps:
//! - A key has a row for its newest version if it has any. Its `n/` row names the null version unless that is the newest.
//! - A version of several blobs has a `w/` row, and no other has one.
//! - In a bucket that never kept versions, a key has at most one version: the null version, an object.
//! - A blob is referred to by exactly one version or part, or a `g/` row holds it, or its bytes are gone. The
//!   blobs that a refused command brought go into a `g/` row.
//! - The version ids of a key increase in log order. If a proposed id would not (two nodes' clocks disagreed),
//!   apply moves it behind the newest. No id is given out twice.
//! - A command is executed once, and only while the process that proposed it is the latest of its node.
//! - Commands that a removed member proposed are not executed.
//!
//! Absent here: the write itself, and the row that says what was applied, which the state machine adds to the
//! batch.

mod blob;
mod bucket;
mod checksum;
mod encryption;
mod incarnation;
mod lock;
mod member;
mod multipart;
mod object;
mod overlay;
mod precondition;
mod reclaim;
mod versions;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use multipart::MIN_PART_BYTES;
pub use overlay::Overlay;

use super::command::{Command, Kind, Outcome};
use super::key;
use super::kv::{Batch, Reader};
use super::record::{
    BlobRecord, BucketRecord, Bytes16, EncryptionRecord, Member, ProcessRecord, Record, Released,
    ReleasedBlob, VersionRecord,
};
use crate::{Error, Result};

/// Maximum number of decoded buckets kept. Beyond it the cache starts over: a cluster that uses more buckets than
/// this at once pays one more read per command.
const CACHED_BUCKETS: usize = 4096;

/// What a command changed, for the cores' caches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A bucket was created, changed, or (`None`) deleted.
    Bucket {
        /// Its name.
        name: String,
        /// Its new state.
        record: Option<Arc<BucketRecord>>,
    },
    /// A key's version list changed.
    Key {
        /// The bucket.
        bucket: String,
        /// The key.
        key: String,
        /// Its current object; `None` if it has none (no version, or a delete marker is the newest).
        current: Option<Arc<VersionRecord>>,
    },
    /// Nothing refers to this blob any more.
    Reclaim(Released),
    /// An upload was started (`true`) or ended.
    Upload {
        /// Its id.
        upload_id: Bytes16,
        /// It is in progress.
        open: bool,
    },
    /// The cluster's members, after one of them changed.
    Members(Arc<Vec<Member>>),
    /// How the cluster encrypts from now on.
    Encryption(EncryptionRecord),
}

/// Executes commands. Keeps what almost every command needs, so that a PUT need not read it.
#[derive(Default)]
pub struct Applier {
    buckets: BTreeMap<String, Arc<BucketRecord>>,
    /// The process of each node that proposed something.
    processes: BTreeMap<u16, ProcessRecord>,
    /// The numbers of the members that were not removed, once they are known.
    members: Option<Vec<u32>>,
    /// How the cluster encrypts, once that is known.
    encryption: Option<Option<EncryptionRecord>>,
}

impl Applier {
    /// With nothing cached yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Forgets everything. Call it after a snapshot has replaced the rows.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Starts a batch of commands over the store as `reader` shows it, which must include everything that earlier
    /// batches wrote. The commands see each other's changes.
    pub fn begin<'a, R: Reader>(&'a mut self, reader: &'a R) -> Session<'a, R> {
        let rows = Overlay::new(reader);
        Session {
            applier: self,
            rows,
            now_ms: 0,
            passed_ms: 0,
            is_from_member: true,
            released: Vec::new(),
            processes: Vec::new(),
        }
    }
}

/// Commands that are written as one batch.
pub struct Session<'a, R> {
    applier: &'a mut Applier,
    rows: Overlay<'a, R>,
    /// The time of the entry whose commands are executed, milliseconds since 1970.
    now_ms: u64,
    /// A time that a quorum of clocks had passed when the entry was proposed, milliseconds since 1970.
    passed_ms: u64,
    /// Whether the node that proposed the entry is still a member.
    is_from_member: bool,
    /// Blobs that the entry released, without those of rows that are written.
    released: Vec<ReleasedBlob>,
    /// The nodes whose processes changed.
    processes: Vec<u16>,
}

impl<R: Reader> Session<'_, R> {
    /// Executes the next command of the entry, and adds what it changed to `changes`. `None` if it was executed before or
    /// its process has ended: then it changes nothing. After an `Err` the session is void: stop the node, because what
    /// the applier keeps may be ahead of the store.
    pub fn apply(&mut self, command: Command, changes: &mut Vec<Change>) -> Result<Option<Outcome>> {
        if !self.admit(command.command_id)? {
            return Ok(None);
        }
        let outcome = match command.kind {
            Some(Kind::CreateBucket(command)) => self.create_bucket(command, changes),
            Some(Kind::DeleteBucket(command)) => self.delete_bucket(&command, changes),
            Some(Kind::ChangeBucket(command)) => self.change_bucket(command, changes),
            Some(Kind::PutVersion(command)) => self.put_version(*command, changes),
            Some(Kind::DeleteVersion(command)) => self.delete_version(&command, changes),
            Some(Kind::CreateUpload(command)) => self.create_upload(&command, changes),
            Some(Kind::PutPart(command)) => self.put_part(&command, changes),
            Some(Kind::AbortUpload(command)) => self.abort_upload(&command, changes),
            Some(Kind::CompleteUpload(command)) => self.complete_upload(&command, changes),
            Some(Kind::Reclaimed(command)) => self.reclaimed(command),
            Some(Kind::StartProcess(command)) => self.start_process(command, changes),
            Some(Kind::Join(command)) => self.join(command, changes),
            Some(Kind::ChangeBlob(command)) => self.change_blob(command, changes),
            Some(Kind::ChangeVersion(command)) => self.change_version(command, changes),
            Some(Kind::TellTime(_)) => Ok(Outcome::Done),
            Some(Kind::ChangeKeys(command)) => self.change_keys(command, changes),
            Some(Kind::ChangeEncryption(command)) => self.change_encryption(command, changes),
            Some(Kind::ChangeMember(command)) => self.change_member(command, changes),
            None => Err(Error::later_version()),
        };
        outcome.map(Some)
    }

    /// The rows as the commands so far leave them.
    pub fn rows(&self) -> &impl Reader {
        &self.rows
    }

    /// Everything that the commands wrote.
    pub fn finish(mut self) -> Batch {
        self.write_released();
        self.finish_processes();
        self.rows.into_batch()
    }

    fn bucket(&mut self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        if let Some(record) = self.applier.buckets.get(name) {
            return Ok(Some(record.clone()));
        }
        let Ok(row) = key::bucket(name) else { return Ok(None) };
        let Some(value) = self.rows.get(&row)? else { return Ok(None) };
        let record = Arc::new(BucketRecord::from_row(&value)?);
        self.remember_bucket(name, Some(record.clone()));
        Ok(Some(record))
    }

    fn remember_bucket(&mut self, name: &str, record: Option<Arc<BucketRecord>>) {
        match record {
            Some(record) => {
                if self.applier.buckets.len() >= CACHED_BUCKETS {
                    self.applier.buckets.clear();
                }
                self.applier.buckets.insert(name.to_owned(), record);
            }
            None => drop(self.applier.buckets.remove(name)),
        }
    }

    /// The record in one row.
    fn record<T: Record>(&self, row: &[u8]) -> Result<Option<T>> {
        self.rows.get(row)?.map(|value| T::from_row(&value)).transpose()
    }

    /// Returns a refusal, and releases the blobs that the command brought.
    fn refuse(&mut self, outcome: Outcome, brought: &[BlobRecord], changes: &mut Vec<Change>) -> Outcome {
        if !engine::canary!("refused-blob-kept") {
            for blob in brought {
                self.release(blob, changes);
            }
        }
        outcome
    }
}
