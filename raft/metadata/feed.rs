//! What apply reports to the cores, and which core is the home of a command.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::io::sleep;
use engine::placement::{PARTITIONS, Partition, home_core, partition_of_key};

use crate::consensus::digest::Digests;
use crate::state::apply::Change;
use crate::state::command::{Kind, Outcome};
use crate::state::record::{Bytes16, EncryptionRecord, Member, Released};

/// The first interval between checks of the cores' progress, and the longest: an update takes some 50 µs, a core that is
/// still opening its segments perhaps minutes.
const CHECK_INTERVALS: (Duration, Duration) = (Duration::from_micros(50), Duration::from_millis(1));

/// A message from apply to one core, in log order.
#[derive(Debug)]
pub enum Feed {
    /// Commands were applied.
    Applied(Applied),
    /// The store now has the rows of a snapshot, which holds all entries up to this log index. Whatever a core knew may
    /// be out of date, and the outcomes of commands among these entries will never come.
    Installed(u64),
    /// The cluster's members as of now.
    Members(Arc<Vec<Member>>),
    /// How the cluster encrypts as of now; `None` if it does not.
    Encryption(Option<EncryptionRecord>),
    /// These proposals were refused before they entered the log.
    Refused(Vec<Bytes16>),
}

/// What a batch of commands changed in one core's partitions.
#[derive(Debug, Default)]
pub struct Applied {
    /// The last log index of the batch: the store holds all changes up to it.
    pub index: u64,
    /// Changes of the core's keys and blobs, and of all buckets.
    pub changes: Vec<Change>,
    /// The outcomes of the commands that this core proposed.
    pub outcomes: Vec<(Bytes16, Outcome)>,
}

impl Applied {
    /// Whether there is nothing to report.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.outcomes.is_empty()
    }
}

/// How far each core has followed the log, and how far it will. A reader of the store waits on it until every core
/// knows at least as much as the reader saw.
#[derive(Debug)]
pub struct Progress {
    cores: Vec<CoreProgress>,
    /// The last index that the store holds, once the cores were told.
    applied: AtomicU64,
    /// How many commands have brought blobs of less than full width.
    narrow: AtomicU64,
    /// How often repair may have given one of this node's shards to another node.
    moved_away: AtomicU64,
    /// The hashes of the applied entries.
    pub digests: Digests,
}

#[derive(Debug, Default)]
struct CoreProgress {
    /// The last index with an update for this core, set before the store shows it.
    announced: AtomicU64,
    /// The last index whose update the core has processed.
    seen: AtomicU64,
}

impl Progress {
    /// For `cores` cores that have seen nothing yet.
    pub fn new(cores: usize) -> Progress {
        let cores = (0..cores).map(|_| CoreProgress::default()).collect();
        let (applied, narrow, moved_away, digests) = Default::default();
        Progress { cores, applied, narrow, moved_away, digests }
    }

    /// Records that the store may name another node for a shard that this node holds.
    pub fn note_moved_away(&self) {
        self.moved_away.fetch_add(1, Ordering::Release);
    }

    /// How often that happened since the start.
    pub fn moved_away(&self) -> u64 {
        self.moved_away.load(Ordering::Acquire)
    }

    /// Records that the store holds so many more blobs that may have less than full width.
    pub fn add_narrow(&self, blobs: u64) {
        self.narrow.fetch_add(blobs, Ordering::Release);
    }

    /// How many there were since the start, whatever became of them.
    pub fn narrow(&self) -> u64 {
        self.narrow.load(Ordering::Acquire)
    }

    /// Records that the store holds all entries up to `index`, and that the cores were told.
    pub fn apply(&self, index: u64) {
        self.applied.store(index, Ordering::Release);
    }

    /// The last index that the store holds.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Waits until the store holds all entries up to `index`.
    pub async fn wait_for(&self, index: u64) {
        let (mut interval, longest) = CHECK_INTERVALS;
        while self.applied() < index {
            sleep(interval).await;
            interval = (interval * 2).min(longest);
        }
    }

    /// Records that a core will get an update up to `index`. Call it before the store is written.
    pub fn announce(&self, core: usize, index: u64) {
        self.cores[core].announced.store(index, Ordering::Release);
    }

    /// Records that a core has processed its updates up to `index`.
    pub fn saw(&self, core: usize, index: u64) {
        self.cores[core].seen.store(index, Ordering::Release);
    }

    /// Waits until every core has seen all news announced so far. What was read from the store before may be used then.
    pub async fn wait(&self) {
        let announced = self.announced();
        let (mut interval, longest) = CHECK_INTERVALS;
        while !self.reached(&announced) {
            sleep(interval).await;
            interval = (interval * 2).min(longest);
        }
    }

    /// What each core must have seen before the result of a store read that has just ended may be used.
    pub fn announced(&self) -> smallvec::SmallVec<[u64; 16]> {
        self.cores.iter().map(|core| core.announced.load(Ordering::Acquire)).collect()
    }

    /// Whether every core has reached these indexes.
    pub fn reached(&self, announced: &[u64]) -> bool {
        self.cores.iter().zip(announced).all(|(core, index)| core.seen.load(Ordering::Acquire) >= *index)
    }
}

/// The partition whose home core proposes a command: the partition of its key; for a command about a bucket, that of the
/// empty key in it. Any core may propose the others.
pub fn partition_of(kind: &Kind) -> Option<Partition> {
    let of = |bucket: &str, key: &str| Some(partition_of_key(bucket, key.as_bytes()));
    match kind {
        Kind::CreateBucket(command) => of(&command.name, ""),
        Kind::DeleteBucket(command) => of(&command.name, ""),
        Kind::ChangeBucket(command) => of(&command.name, ""),
        Kind::PutVersion(command) => of(&command.bucket, &command.key),
        Kind::DeleteVersion(command) => of(&command.bucket, &command.key),
        Kind::ChangeVersion(command) => of(&command.bucket, &command.key),
        Kind::CreateUpload(command) => of(&command.upload.bucket, &command.upload.key),
        Kind::PutPart(command) => of(&command.bucket, &command.key),
        Kind::AbortUpload(command) => of(&command.bucket, &command.key),
        Kind::CompleteUpload(command) => of(&command.bucket, &command.key),
        Kind::ChangeBlob(command) => of(&command.bucket, &command.key),
        Kind::ChangeKeys(command) => of(&command.bucket, &command.key),
        Kind::Reclaimed(_) | Kind::StartProcess(_) | Kind::TellTime(_) => None,
        Kind::Join(_) | Kind::ChangeMember(_) | Kind::ChangeEncryption(_) => None,
    }
}

/// Adds what one command changed to the cores' updates. `home` is the home core of the only key that it may have changed.
pub fn distribute(updates: &mut [Applied], home: usize, changes: &mut Vec<Change>) {
    let cores = updates.len();
    for change in changes.drain(..) {
        match &change {
            Change::Bucket { .. } | Change::Members(_) | Change::Encryption(_) => {
                updates.iter_mut().for_each(|core| core.changes.push(change.clone()))
            }
            Change::Key { .. } => updates[home].changes.push(change),
            Change::Reclaim(Released { blob, .. }) => {
                let partition = u16::try_from(blob.partition).unwrap_or(0) % PARTITIONS;
                updates[home_core(partition, cores)].changes.push(change);
            }
            // Uploads are read from the store; no core caches them.
            Change::Upload { .. } => {}
        }
    }
}
