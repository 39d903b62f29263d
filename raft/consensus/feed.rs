//! The change feed, which carries applied changes and command outcomes from the apply thread to each core, in log
//! order.
//!
//! Also tracks each core's position in the feed.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use engine::FixedState;
use engine::placement::{home_core, partition_of_key};

use crate::consensus::debts::Debts;
use crate::consensus::log_signals::LogSignals;
use crate::consensus::recovery::Signals;
use crate::consensus::recovery::freshness::digest::Digests;
use crate::consensus::watermark::Watermark;
use crate::limits::CORES_PER_RECLAIMER;
use crate::state::apply::Change;
use crate::state::cluster::census::SharedCensus;
use crate::state::command::Outcome;
use crate::state::record::{
    Bytes16, EncryptionRecord, KeyRecord, Member, ReclaimEntry, SettingsRecord,
};

/// A message from apply to one core, in log order.
#[derive(Debug)]
pub enum Feed {
    /// Commands were applied.
    Applied(Applied),
    /// A snapshot up to this log index was installed. The core's caches may be stale, and no outcomes will be delivered
    /// for the commands that the snapshot covers.
    Installed(u64),
    /// The current members of the cluster.
    Members(Arc<Vec<Member>>),
    /// The cluster's current encryption settings; `None` if encryption is off. At startup, this message must follow the
    /// keys, the settings and the members, because it allows the core to start serving.
    Encryption(Option<EncryptionRecord>),
    /// All access keys.
    Keys(Arc<[Arc<KeyRecord>]>),
    /// The cluster's current settings.
    Settings(SettingsRecord),
    /// The ids of commands that were rejected before they entered the log.
    Refused(Vec<Bytes16>),
}

/// The changes that a batch of commands made in one core's partitions.
#[derive(Debug, Default)]
pub struct Applied {
    /// The last log index of the batch: the store holds all changes up to it.
    pub index: u64,
    /// Changes to the core's keys and blobs, and to any bucket.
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

/// Tracks, for each core, the last log index sent to it and the last one that it has processed. Apply *announces* an
/// index before its rows become visible in the store. After a store read, the reader waits until every core has
/// processed the announced indexes, and so all changes that the read could have seen.
#[derive(Debug)]
pub struct Progress {
    cores: Vec<CoreProgress>,
    /// The last applied index. Set after the updates were sent to the cores.
    applied: Watermark,
    /// The last announced index that has a change which every core caches, such as a changed bucket.
    broadcast: AtomicU64,
    /// The number of times that a caller was told that the outcome of its command is unknown.
    unknown_outcomes: AtomicU64,
    /// The latest generation of the cluster that any core has seen.
    generation: AtomicU32,
    /// The counts of the placement groups.
    pub census: SharedCensus,
    /// The work that each access key's expensive commands have caused, for which its later writes may have to wait.
    pub debts: Arc<Debts>,
    /// The hashes of the applied entries.
    pub digests: Digests,
    /// Wakes the tasks that wait for a bucket's change log.
    pub log_signals: LogSignals,
    /// The shared state of the consistency checks, and of the mirrors of the metadata on the drives.
    pub(crate) durability: Signals,
}

#[derive(Debug, Default)]
struct CoreProgress {
    /// The last index with an update for this core. Set before the update is visible in the store.
    announced: AtomicU64,
    /// The last index whose update the core has processed.
    seen: Watermark,
}

impl Progress {
    /// Creates a tracker for `cores` cores, all at index 0.
    pub fn new(cores: usize) -> Progress {
        let cores = (0..cores).map(|_| CoreProgress::default()).collect();
        Progress {
            cores,
            applied: Watermark::default(),
            broadcast: AtomicU64::new(0),
            unknown_outcomes: AtomicU64::new(0),
            generation: AtomicU32::new(0),
            census: SharedCensus::default(),
            debts: Arc::default(),
            digests: Digests::default(),
            durability: Signals::default(),
            log_signals: LogSignals::default(),
        }
    }

    /// Records that a core has seen this generation of the cluster.
    pub fn raise_generation(&self, generation: u32) {
        self.generation.fetch_max(generation, Ordering::Release);
    }

    /// Returns the latest generation of the cluster that any core has seen; 0 if no core has seen one yet.
    pub fn generation(&self) -> u32 {
        self.generation.load(Ordering::Acquire)
    }

    /// Counts a command whose caller is about to be told that its outcome is unknown.
    pub fn count_unknown_outcome(&self) {
        self.unknown_outcomes.fetch_add(1, Ordering::Release);
    }

    /// Returns how many commands have had an unknown outcome since the node started.
    pub fn unknown_outcomes(&self) -> u64 {
        self.unknown_outcomes.load(Ordering::Acquire)
    }

    /// Records that all entries up to `index` are applied, and that their updates were sent to the cores.
    pub fn set_applied(&self, index: u64) {
        self.applied.set(index);
    }

    /// Returns the last applied index.
    pub fn applied(&self) -> u64 {
        self.applied.get()
    }

    /// Waits until the store holds all entries up to `index`.
    pub async fn wait_for(&self, index: u64) {
        self.applied.wait_for(index).await;
    }

    /// Records that a core will receive an update up to `index`. Call this before writing to the store.
    pub fn announce(&self, core: usize, index: u64) {
        self.cores[core].announced.store(index, Ordering::Release);
    }

    /// Announces the per-core `updates` of a batch that ends at `index`. Call this before writing to the store.
    pub fn announce_batch(&self, updates: &[Applied], index: u64) {
        for (core, update) in updates.iter().enumerate() {
            if !update.is_empty() {
                self.announce(core, index);
            }
        }

        // A change for all cores appears in every update, so it is enough to look at the first update.
        if updates[0]
            .changes
            .iter()
            .any(|change| audience(change) == Audience::AllCores)
        {
            self.broadcast.store(index, Ordering::Release);
        }
    }

    /// Returns the last announced index that has a change which every core caches.
    pub fn broadcast(&self) -> u64 {
        self.broadcast.load(Ordering::Acquire)
    }

    /// Records that a core has processed its updates up to `index`.
    pub fn set_seen(&self, core: usize, index: u64) {
        debug_assert!(
            index <= self.cores[core].announced.load(Ordering::Acquire),
            "an update is announced before it is sent"
        );
        self.cores[core].seen.set(index);
    }

    /// Waits until every core has processed all updates announced so far. After that, the caller may use the result of
    /// an earlier store read.
    pub async fn wait(&self) {
        for (core, index) in self.cores.iter().zip(self.announced()) {
            core.seen.wait_for(index).await;
        }
    }

    /// Like [`Progress::wait`], for one core.
    pub async fn wait_for_core(&self, core: usize) {
        let CoreProgress { announced, seen } = &self.cores[core];
        seen.wait_for(announced.load(Ordering::Acquire)).await;
    }

    /// Returns an index up to which both the store and this core's caches include all changes.
    pub fn visible_to(&self, core: usize) -> u64 {
        let applied = self.applied();
        let announced = self.cores[core].announced.load(Ordering::Acquire);
        let seen = self.cores[core].seen.get();
        if seen >= announced {
            applied
        } else {
            seen.min(applied)
        }
    }

    /// Returns the index that each core must reach before the result of a completed store read may be used.
    pub fn announced(&self) -> smallvec::SmallVec<u64, 16> {
        self.cores
            .iter()
            .map(|core| core.announced.load(Ordering::Acquire))
            .collect()
    }

    /// Whether every core has reached these indexes.
    #[cfg(sim)]
    pub fn reached(&self, announced: &[u64]) -> bool {
        self.cores
            .iter()
            .zip(announced)
            .all(|(core, index)| core.seen.get() >= *index)
    }
}

/// Returns the core that reclaims (deletes the shards of) the blobs in a row of the reclaim queue.
///
/// Each row has exactly one reclaiming core, because apply rewrites the row each time a core confirms its deletions.
/// Only one core in [`CORES_PER_RECLAIMER`] reclaims, because each batch costs a sync of every store of shards. The
/// reclaimers are the last cores, since the first core runs Raft.
pub fn reclaiming_core(row: Bytes16, cores: usize) -> usize {
    let reclaimers = cores.div_ceil(CORES_PER_RECLAIMER);
    cores - 1 - FixedState.hash_one(row) as usize % reclaimers
}

/// The cores that must learn of a change.
#[derive(Clone, Copy, PartialEq)]
enum Audience<'a> {
    AllCores,
    /// The home core of this key.
    HomeOf {
        bucket: &'a str,
        key: &'a str,
    },
    /// The core that reclaims the blobs of this row of the reclaim queue.
    ReclaimerOf(Bytes16),
    FirstCore,
    Nobody,
}

fn audience(change: &Change) -> Audience<'_> {
    match change {
        Change::Bucket { .. }
        | Change::AccessKey { .. }
        | Change::Members(_)
        | Change::Settings(_)
        | Change::Encryption(_) => Audience::AllCores,
        Change::Key { bucket, key, .. } | Change::Blobs { bucket, key } => {
            Audience::HomeOf { bucket, key }
        }
        Change::Reclaim(ReclaimEntry { row, .. }) => Audience::ReclaimerOf(*row),
        // One core of each node writes the record to the event log.
        Change::Audited(_) => Audience::FirstCore,
        // Uploads are read from the store; no core caches them.
        Change::Upload { .. } => Audience::Nobody,
    }
}

/// Returns whether `core` may receive a change. Only changes to a key with a different home core are excluded.
pub fn may_receive(core: usize, cores: usize, change: &Change) -> bool {
    match change {
        Change::Key { bucket, key, .. } | Change::Blobs { bucket, key } => {
            home_core(partition_of_key(bucket, key.as_bytes()), cores) == core
        }
        _ => true,
    }
}

/// Routes one command's changes to the per-core updates. A copy, a rewind or the repair of a shared blob changes
/// several keys, which may have different home cores.
pub fn distribute(updates: &mut [Applied], changes: &mut Vec<Change>) {
    let cores = updates.len();
    for change in changes.drain(..) {
        match audience(&change) {
            Audience::AllCores => {
                for update in updates.iter_mut() {
                    update.changes.push(change.clone());
                }
            }
            Audience::HomeOf { bucket, key } => {
                let home = home_core(partition_of_key(bucket, key.as_bytes()), cores);
                updates[home].changes.push(change);
            }
            Audience::ReclaimerOf(row) => updates[reclaiming_core(row, cores)].changes.push(change),
            Audience::FirstCore => updates[0].changes.push(change),
            Audience::Nobody => {}
        }
    }
}
