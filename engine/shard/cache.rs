//! In-memory cache of small, frequently read blobs. It is needed because direct I/O bypasses the kernel's page cache.
//!
//! Blobs are immutable, so entries are never invalidated. A blob is admitted when it is read twice in close succession,
//! so a scan over many blobs evicts nothing and copies nothing.

use std::cell::{Cell, RefCell};
use std::hash::BuildHasher;
use std::mem::replace;
use std::rc::Rc;

use crate::FixedState;
use crate::ids::DataId;
use crate::limits::{CACHE_FILTER_SLOTS, HOT_BLOB_BYTES};
use crate::lru::LruCache;

/// Caches the payloads of blobs of at most [`HOT_BLOB_BYTES`].
pub(crate) struct HotBlobs {
    blobs: RefCell<LruCache<Rc<[u8]>>>,
    /// The admission filter: fingerprints of recently read blobs, indexed by a hash of the data id.
    recent_reads: RefCell<Box<[u32]>>,
    hits: Cell<u64>,
}

impl HotBlobs {
    pub(crate) fn new(capacity_bytes: usize) -> HotBlobs {
        HotBlobs {
            blobs: RefCell::new(LruCache::new(capacity_bytes)),
            recent_reads: RefCell::new(vec![0; CACHE_FILTER_SLOTS].into()),
            hits: Cell::new(0),
        }
    }

    /// Returns the payload of a blob if it is cached.
    pub(crate) fn get(&self, blob: DataId) -> Option<Rc<[u8]>> {
        let payload = self.blobs.borrow_mut().get(key(&blob))?;
        crate::reach!("hot-blob-served");
        self.hits.set(self.hits.get() + 1);
        Some(payload)
    }

    /// Records that a whole blob was read from disk, and caches it if it was also read recently.
    pub(crate) fn note_read(&self, blob: DataId, payload: &[u8]) {
        if payload.len() > HOT_BLOB_BYTES {
            return;
        }
        let hash = FixedState.hash_one(blob.0);
        let mut recent_reads = self.recent_reads.borrow_mut();
        let slot = &mut recent_reads[hash as usize % CACHE_FILTER_SLOTS];
        let fingerprint = (hash >> 32) as u32;
        let was_read_recently = replace(slot, fingerprint) == fingerprint;
        if was_read_recently {
            self.blobs
                .borrow_mut()
                .insert(key(&blob), payload.into(), payload.len(), |_| false);
        }
    }

    /// Number of reads that were answered from memory.
    pub(crate) fn hits(&self) -> u64 {
        self.hits.get()
    }
}

fn key(blob: &DataId) -> &[u8] {
    &blob.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_is_kept_from_its_second_read_on() {
        let hot = HotBlobs::new(crate::limits::HOT_BLOBS_BYTES);
        let blob = DataId([7; 16]);
        hot.note_read(blob, b"payload");
        assert_eq!(hot.get(blob), None);
        hot.note_read(blob, b"payload");
        assert_eq!(hot.get(blob).as_deref(), Some(&b"payload"[..]));
        assert_eq!(hot.get(DataId([8; 16])), None);
        assert_eq!(hot.hits(), 1);
    }

    #[test]
    fn large_blobs_are_not_kept() {
        let hot = HotBlobs::new(crate::limits::HOT_BLOBS_BYTES);
        let blob = DataId([7; 16]);
        let payload = vec![0; HOT_BLOB_BYTES + 1];
        hot.note_read(blob, &payload);
        hot.note_read(blob, &payload);
        assert_eq!(hot.get(blob), None);
    }
}
