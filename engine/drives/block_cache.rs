//! The node's cache of frequently read blocks. It is needed because direct I/O bypasses the kernel's page cache.
//!
//! Blobs are immutable, so entries are never invalidated. Blocks are admitted when they are read twice in close
//! succession, so a scan over many blobs evicts nothing and copies nothing.
//!
//! Short reads (small objects, and ranges such as the footer of a Parquet file) are tracked block by block. Long reads
//! have a separate admission filter: a long read is cached only if it is repeated before other long reads have covered
//! a fixed share of the cache's size. Without that limit, a loop over more large objects than the cache holds would
//! flush the cache.
//!
//! The cache shares its memory budget with the shard index. The index cannot be evicted, so the cache shrinks when the
//! index grows.

use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};

use crate::FixedState;
use crate::frame::blocks_of;
use crate::ids::DataId;
use crate::io::yield_if_needed;
use crate::limits::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, CACHE_BYTES_PER_FILTER_SLOT, CACHE_LONG_READS_DIVISOR,
    CACHE_SECTION_BYTES,
};
use crate::lru::LruCache;

type Section = LruCache<Arc<[u8]>>;

/// A data id, followed by the number of a block.
type BlockKey = [u8; 24];

/// Some bytes of a cached block.
pub struct CachedBytes {
    payload: Arc<[u8]>,
    range: Range<usize>,
}

impl std::ops::Deref for CachedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.payload[self.range.clone()]
    }
}

/// Caches the verified and decrypted payloads of blocks, for all cores.
pub(crate) struct BlockCache {
    /// The capacity before any memory is given up to the index, bytes.
    full_bytes: usize,
    /// The present capacity of each section, bytes.
    section_bytes: AtomicUsize,
    /// The blocks, divided by the hash of their keys. Each section has its own lock, and is small enough that an
    /// eviction holds the lock only briefly.
    sections: Box<[CachePadded<Mutex<Section>>]>,
    /// The admission filter: fingerprints of recently read blocks, indexed by a hash of their keys.
    recent_reads: Box<[AtomicU32]>,
    /// The admission filter for long reads. The upper half of a slot is the fingerprint of a read's first block, and
    /// the lower half is the value of `long_blocks` before that read. The number of slots is also the window, in
    /// blocks, within which a read must recur to be admitted.
    long_reads: Box<[AtomicU64]>,
    /// Counts the blocks of long reads, and wraps around.
    long_blocks: CachePadded<AtomicU32>,
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BlockCache")
    }
}

impl BlockCache {
    pub(crate) fn new(capacity_bytes: usize) -> BlockCache {
        let sections = (capacity_bytes / CACHE_SECTION_BYTES).max(1);
        let slots = (capacity_bytes / CACHE_BYTES_PER_FILTER_SLOT).max(1);
        let new_section = |_| Mutex::new(LruCache::new(capacity_bytes / sections)).into();
        let long_slots = (capacity_bytes / CACHE_LONG_READS_DIVISOR / BLOCK_BYTES).max(1);

        BlockCache {
            full_bytes: capacity_bytes,
            section_bytes: AtomicUsize::new(capacity_bytes / sections),
            long_reads: (0..long_slots).map(|_| AtomicU64::new(0)).collect(),
            long_blocks: CachePadded::default(),
            sections: (0..sections).map(new_section).collect(),
            recent_reads: (0..slots).map(|_| AtomicU32::new(0)).collect(),
        }
    }

    /// Returns the capacity before any memory is given up to the index, bytes.
    pub(crate) fn full_bytes(&self) -> u64 {
        self.full_bytes as u64
    }

    /// Makes the cache `bytes` smaller than its full capacity. Call it on one core.
    pub(crate) async fn shrink_by(&self, bytes: u64) {
        let section_bytes = self.full_bytes().saturating_sub(bytes) as usize / self.sections.len();
        if self.section_bytes.swap(section_bytes, Ordering::Relaxed) == section_bytes {
            return;
        }
        for section in &self.sections {
            section.lock().set_capacity(section_bytes);
            yield_if_needed().await;
        }
    }

    /// Yields the bytes of a blob's `range` block by block, with `None` for a block that is not cached.
    pub(crate) fn read(
        &self,
        blob: DataId,
        range: Range<u64>,
    ) -> impl Iterator<Item = Option<CachedBytes>> {
        blocks_of(range.clone()).map(move |block| {
            let key = key(blob, block);
            let payload = self.section(FixedState.hash_one(key)).get(&key)?;

            let block_offset = block * BLOCK_PAYLOAD_BYTES as u64;
            let from = range.start.saturating_sub(block_offset) as usize;
            let to = (range.end - block_offset).min(BLOCK_PAYLOAD_BYTES as u64) as usize;
            payload.get(from..to)?;
            Some(CachedBytes {
                payload,
                range: from..to,
            })
        })
    }

    /// Records that a block was read from disk, and caches it if it was also read recently.
    pub(crate) fn note_read(&self, blob: DataId, block: u64, payload: &[u8]) {
        let key = key(blob, block);
        let hash = FixedState.hash_one(key);
        let slot = &self.recent_reads[hash as usize % self.recent_reads.len()];
        let fingerprint = (hash >> 32) as u32;
        let was_read_recently = slot.swap(fingerprint, Ordering::Relaxed) == fingerprint;
        if was_read_recently {
            self.insert(blob, block, payload);
        }
    }

    /// Records that a long read fetches `blocks` from disk. Returns true if it repeats a recent read, in which case the
    /// caller should [insert](BlockCache::insert) the blocks.
    pub(crate) fn admits_long_read(&self, blob: DataId, blocks: Range<u64>) -> bool {
        let window_blocks = self.long_reads.len() as u64;
        let count = blocks.end - blocks.start;
        if count > window_blocks {
            return false;
        }

        let hash = FixedState.hash_one(key(blob, blocks.start));
        let fingerprint = hash >> 32;
        let position = self.long_blocks.fetch_add(count as u32, Ordering::Relaxed);
        let slot = &self.long_reads[hash as usize % self.long_reads.len()];
        let previous = slot.swap((fingerprint << 32) | u64::from(position), Ordering::Relaxed);

        let blocks_since = position.wrapping_sub(previous as u32);
        previous >> 32 == fingerprint && u64::from(blocks_since) <= window_blocks
    }

    /// Caches the payload of a block.
    pub(crate) fn insert(&self, blob: DataId, block: u64, payload: &[u8]) {
        // A section always keeps one entry, however large, so reject a payload that exceeds its capacity.
        if payload.len() > self.section_bytes.load(Ordering::Relaxed) {
            return;
        }

        let key = key(blob, block);
        let copy = payload.into();
        self.section(FixedState.hash_one(key))
            .insert(&key, copy, payload.len(), |_| false);
    }

    fn section(&self, hash: u64) -> MutexGuard<'_, Section> {
        let section = &self.sections[(hash >> 32) as usize % self.sections.len()];
        section.lock()
    }
}

fn key(blob: DataId, block: u64) -> BlockKey {
    let mut key = BlockKey::default();
    key[..16].copy_from_slice(&blob.0);
    key[16..].copy_from_slice(&block.to_le_bytes());
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: DataId = DataId([7; 16]);

    fn read(cache: &BlockCache, blob: DataId, range: Range<u64>) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        for block in cache.read(blob, range) {
            bytes.extend_from_slice(&block?);
        }
        Some(bytes)
    }

    #[test]
    fn a_block_is_kept_from_its_second_read_on() {
        let cache = BlockCache::new(32 << 20);
        cache.note_read(BLOB, 0, b"payload");
        assert_eq!(read(&cache, BLOB, 0..7), None);
        cache.note_read(BLOB, 0, b"payload");
        assert_eq!(read(&cache, BLOB, 3..7).unwrap(), b"load");
        assert_eq!(read(&cache, BLOB, 0..8), None);
        assert_eq!(read(&cache, DataId([8; 16]), 0..7), None);
    }

    #[test]
    fn a_long_read_is_admitted_if_it_recurs_but_not_in_a_loop_over_much_data() {
        let cache = BlockCache::new(32 << 20);
        for _ in 0..3 {
            for blob in 0..10 {
                assert!(!cache.admits_long_read(DataId([blob; 16]), 0..16));
            }
        }
        let hot = DataId([99; 16]);
        assert!(!cache.admits_long_read(hot, 0..16));
        for _ in 0..2 {
            assert!(!cache.admits_long_read(BLOB, 0..129), "it is too long");
        }
        assert!(cache.admits_long_read(hot, 0..16));
    }

    #[test]
    fn the_cache_gives_up_memory_and_takes_it_back() {
        const BLOCKS: u64 = 256;
        let cache = BlockCache::new(32 << 20);
        let fill = || (0..BLOCKS).for_each(|block| cache.insert(BLOB, block, &[1; 32 << 10]));
        let cached = || {
            let starts = (0..BLOCKS).map(|block| block * BLOCK_PAYLOAD_BYTES as u64);
            let hits = starts.filter_map(|start| read(&cache, BLOB, start..start + 1));
            hits.count() as u64
        };
        let shrink_by = |mib: u64| crate::io::block_on(cache.shrink_by(mib << 20)).unwrap();
        fill();
        shrink_by(28);
        assert!((1..=BLOCKS / 2).contains(&cached()));
        shrink_by(100);
        fill();
        assert_eq!(cached(), 0);
        shrink_by(0);
        fill();
        assert_eq!(cached(), BLOCKS);
    }

    #[test]
    fn a_range_is_served_once_all_its_blocks_are_kept() {
        let cache = BlockCache::new(32 << 20);
        let boundary = 9 * BLOCK_PAYLOAD_BYTES as u64;
        let range = boundary - 2..boundary + 1;
        for block in [8, 8, 9, 9] {
            assert_eq!(read(&cache, BLOB, range.clone()), None);
            cache.note_read(BLOB, block.into(), &vec![block; BLOCK_PAYLOAD_BYTES]);
        }
        assert_eq!(read(&cache, BLOB, range).unwrap(), [8, 8, 9]);
    }
}
