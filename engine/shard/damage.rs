//! Records the missing and corrupt shards that reads find, for repair, the metrics and the log.

use std::collections::BTreeSet;

use super::ByteStore;
use crate::error::Error;
use crate::ids::DataId;

/// Maximum number of damaged blobs that a core remembers until the next repair scan. Later reads find the rest again.
const DAMAGED_BLOBS: usize = 1000;

impl ByteStore {
    /// Queues a blob for repair because a read found one of its shards missing or corrupt.
    pub fn note_damaged(&self, blob: DataId) {
        let mut damaged = self.0.damaged.borrow_mut();
        if damaged.len() < DAMAGED_BLOBS && damaged.insert(blob) {
            tracing::warn!(%blob, "a shard is missing or corrupt; the blob is queued for repair");
        }
    }

    /// Whether reads have found damaged blobs.
    pub fn has_damaged_blobs(&self) -> bool {
        !self.0.damaged.borrow().is_empty()
    }

    /// The blobs that reads found damaged.
    pub fn damaged(&self) -> BTreeSet<DataId> {
        self.0.damaged.borrow().clone()
    }

    /// Removes a blob from the repair queue: it was repaired, or is beyond repair.
    pub fn forget_damaged(&self, blob: DataId) {
        self.0.damaged.borrow_mut().remove(&blob);
    }

    /// Number of corrupt blocks that reads on this core have found.
    pub fn corrupt_reads(&self) -> u64 {
        self.0.corrupt_reads.get()
    }

    /// Logs and counts a failed shard read. The client may not notice the failure if another shard replaces it.
    pub(crate) fn note_failed_read(&self, blob: DataId, error: &Error) {
        match error {
            Error::Corrupt(_) => {
                self.0.corrupt_reads.set(self.0.corrupt_reads.get() + 1);
                tracing::error!(%blob, %error, "read a corrupt shard; check the disks");
            }
            // The blob may just have been deleted, and a peer that goes down is logged once.
            Error::NotFound | Error::Unreachable | Error::Closed => {}
            _ => tracing::warn!(%blob, %error, "cannot read a shard"),
        }
    }
}
