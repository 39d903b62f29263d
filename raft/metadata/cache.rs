//! A per-core cache of metadata rows, including absent ones, kept current by the change feed.
//!
//! Each entry records the log index at which its value is known to be valid. An update with a lower index is stale: the
//! cached value was read from a newer state of the store, which includes the update. Updates with the same index were
//! applied in one batch, and the last of them wins. While a store read is in flight, the latest update of its key is
//! retained; when the read ends, the newer of the two values wins.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use engine::FixedState;
use engine::lru::LruCache;
use hashbrown::HashMap;
use hashbrown::hash_map::EntryRef;

struct CacheEntry<V> {
    /// `None` if the key is absent.
    value: Option<Arc<V>>,
    /// The log index at which the value is known to be valid.
    index: u64,
    /// The entry is valid only during this epoch. See [`Cache::begin_epoch`].
    epoch: u64,
}

// A derived implementation would require `V: Clone`.
impl<V> Clone for CacheEntry<V> {
    fn clone(&self) -> Self {
        CacheEntry {
            value: self.value.clone(),
            ..*self
        }
    }
}

struct InFlightRead<V> {
    readers: usize,
    update: Option<(u64, Option<Arc<V>>)>,
    /// Values read before this log index must not be cached.
    invalid_before: u64,
}

/// What to do with a cached entry that has the same log index as a new value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnSameIndex {
    Replace,
    Keep,
}

/// A size-bounded cache whose entries are versioned by log index.
pub struct Cache<V> {
    entries: LruCache<CacheEntry<V>>,
    in_flight: HashMap<Rc<[u8]>, InFlightRead<V>, FixedState>,
    weigh: fn(&V) -> usize,
    /// The number of Raft snapshots that have been installed. It is unrelated to the cluster's epoch.
    epoch: u64,
    /// Log index of the last installed snapshot. Older values are not cached, because no update would correct them.
    epoch_index: u64,
    stats: CacheStats,
}

/// Cache counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct CacheStats {
    /// Lookups that found the key.
    pub hits: u64,
    /// Lookups that did not.
    pub misses: u64,
    /// Entries, including those of earlier epochs that have yet to be evicted.
    pub entries: usize,
}

impl<V> Cache<V> {
    /// Creates a cache of at most `bytes`. `weigh` returns the size of a value in bytes.
    pub fn new(bytes: usize, weigh: fn(&V) -> usize) -> Cache<V> {
        Cache {
            entries: LruCache::new(bytes),
            in_flight: HashMap::default(),
            weigh,
            epoch: 0,
            epoch_index: 0,
            stats: CacheStats::default(),
        }
    }

    /// Looks up a key. Returns `None` on a miss, and `Some(None)` if the key is known to be absent.
    pub fn get(&mut self, key: &[u8]) -> Option<Option<Arc<V>>> {
        match self.entries.get(key) {
            Some(entry) if entry.epoch == self.epoch => {
                self.stats.hits += 1;
                Some(entry.value)
            }
            _ => {
                self.stats.misses += 1;
                None
            }
        }
    }

    /// Stores a value that is valid at log index `index`, unless the cached entry has a higher
    /// index.
    fn store(&mut self, key: &[u8], value: Option<Arc<V>>, index: u64, on_same_index: OnSameIndex) {
        if index < self.epoch_index {
            return;
        }

        let bytes = value.as_ref().map_or(0, |value| (self.weigh)(value));
        let epoch = self.epoch;
        let entry = CacheEntry {
            value,
            index,
            epoch,
        };
        self.entries.insert(key, entry, bytes, |cached| {
            let is_newer = cached.epoch < epoch
                || cached.index < index
                || (on_same_index == OnSameIndex::Replace && cached.index == index);
            engine::reach!("stale-row-not-cached", !is_newer);
            is_newer
        });
    }

    /// Invalidates all entries after a Raft snapshot up to log index `index` was installed, because installing a
    /// snapshot produces no updates. The old entries are freed only as new entries evict them, because freeing millions
    /// of entries in one step would stall the core.
    pub fn begin_epoch(&mut self, index: u64) {
        self.epoch += 1;
        self.epoch_index = index;
    }

    /// Applies an update from log index `index`.
    pub fn update(&mut self, key: &[u8], value: Option<Arc<V>>, index: u64) {
        if !self.in_flight.is_empty()
            && let Some(reading) = self.in_flight.get_mut(key)
        {
            reading.update = Some((index, value.clone()));
        }
        self.store(key, value, index, OnSameIndex::Replace);
    }

    /// Forgets a key's value, because it changed at log index `index`. A read in flight may still return the old value,
    /// since the read began before the change was acknowledged, but the old value is not cached.
    pub fn invalidate(&mut self, key: &[u8], index: u64) {
        if let Some(reading) = self.in_flight.get_mut(key) {
            reading.invalid_before = index;
        }

        // Keep a newer value. It already includes the change, and its index makes the cache reject older updates that
        // have yet to arrive.
        self.entries.remove_if(key, |cached| cached.index <= index);
    }

    /// Registers a store read of a key. Returns a shared copy of the key, to be passed to `end_read`.
    fn begin_read(&mut self, key: &[u8]) -> Rc<[u8]> {
        let key = Rc::<[u8]>::from(key);
        let reading = self.in_flight.entry(key.clone()).or_insert(InFlightRead {
            readers: 0,
            update: None,
            invalid_before: 0,
        });
        reading.readers += 1;
        key
    }

    /// Ends a read and returns the key's current value. `read_result` is the log index of the state that was read and
    /// the value in it, or `None` if the read failed.
    fn end_read(
        &mut self,
        key: &[u8],
        read_result: Option<(u64, Option<Arc<V>>)>,
    ) -> Option<Arc<V>> {
        let EntryRef::Occupied(mut entry) = self.in_flight.entry_ref(key) else {
            unreachable!("the read was registered");
        };
        let invalid_before = entry.get().invalid_before;
        entry.get_mut().readers -= 1;
        let update = if entry.get().readers > 0 {
            entry.get().update.clone()
        } else {
            entry.remove().update
        };

        let (index, value) = read_result?;
        if let Some((update_index, value)) = update
            && update_index >= index
            // The same batch may have invalidated the key after this update. The value that was read includes that
            // later change, so it wins.
            && !(update_index == invalid_before && index == invalid_before)
        {
            engine::reach!("update-won-over-a-read");
            return value;
        }

        if index >= invalid_before {
            self.store(key, value.clone(), index, OnSameIndex::Keep);
        }
        value
    }

    /// Returns the counters.
    pub fn stats(&self) -> CacheStats {
        CacheStats {
            entries: self.entries.len(),
            ..self.stats
        }
    }
}

/// A store read whose result is to be cached. Dropping it ends the read without a result.
pub struct PendingRead<'a, V> {
    cache: &'a RefCell<Cache<V>>,
    key: Rc<[u8]>,
    is_finished: bool,
}

impl<'a, V> PendingRead<'a, V> {
    /// Registers a read of a key. Call it before the read is sent.
    pub fn begin(cache: &'a RefCell<Cache<V>>, key: &[u8]) -> Self {
        let key = cache.borrow_mut().begin_read(key);
        PendingRead {
            cache,
            key,
            is_finished: false,
        }
    }

    /// Ends the read with the value that the store had at log index `index`, and returns the key's current value.
    pub fn finish(mut self, index: u64, value: Option<Arc<V>>) -> Option<Arc<V>> {
        self.is_finished = true;
        let read_result = Some((index, value));
        self.cache.borrow_mut().end_read(&self.key, read_result)
    }
}

impl<V> Drop for PendingRead<'_, V> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.cache.borrow_mut().end_read(&self.key, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache() -> Cache<u32> {
        Cache::new(1 << 10, |_| 10)
    }

    #[test]
    fn updates_take_effect_and_stale_ones_do_not() {
        let mut cache = cache();
        assert_eq!(cache.get(b"a"), None);
        cache.update(b"a", Some(Arc::new(1)), 5);
        cache.update(b"a", Some(Arc::new(2)), 5);
        cache.update(b"a", Some(Arc::new(3)), 4);
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(2))));
        cache.update(b"a", None, 6);
        assert_eq!(cache.get(b"a"), Some(None));
    }

    #[test]
    fn a_read_of_a_newer_state_wins_over_a_late_update() {
        let mut cache = cache();
        cache.begin_read(b"a");
        assert_eq!(
            cache.end_read(b"a", Some((7, Some(Arc::new(2))))),
            Some(Arc::new(2))
        );
        cache.update(b"a", Some(Arc::new(1)), 6);
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(2))));
    }

    #[test]
    fn a_new_epoch_clears_the_cache_and_rejects_older_values() {
        let mut cache = cache();
        cache.update(b"a", Some(Arc::new(1)), 5);
        cache.begin_read(b"b");
        cache.begin_epoch(9);
        assert_eq!(cache.get(b"a"), None);
        assert_eq!(
            cache.end_read(b"b", Some((5, Some(Arc::new(2))))),
            Some(Arc::new(2))
        );
        assert_eq!(cache.get(b"b"), None);
        cache.begin_read(b"b");
        assert_eq!(
            cache.end_read(b"b", Some((9, Some(Arc::new(3))))),
            Some(Arc::new(3))
        );
        assert_eq!(cache.get(b"b"), Some(Some(Arc::new(3))));
    }

    #[test]
    fn a_new_epoch_frees_nothing_at_once_and_hides_even_values_with_a_higher_index() {
        let mut cache = cache();
        let old = Arc::new(1);
        cache.update(b"a", Some(old.clone()), 12);
        cache.begin_epoch(9);
        assert_eq!(Arc::strong_count(&old), 2);
        assert_eq!(cache.get(b"a"), None);
        cache.update(b"a", Some(Arc::new(2)), 10);
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(2))));
    }

    #[test]
    fn an_update_during_a_read_wins_over_an_older_state() {
        let mut cache = cache();
        cache.begin_read(b"a");
        cache.begin_read(b"a");
        cache.update(b"a", Some(Arc::new(1)), 7);
        cache.update(b"a", None, 8);
        assert_eq!(cache.end_read(b"a", Some((7, Some(Arc::new(2))))), None);
        assert_eq!(
            cache.end_read(b"a", Some((9, Some(Arc::new(3))))),
            Some(Arc::new(3))
        );
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(3))));
        assert!(cache.in_flight.is_empty());
    }

    #[test]
    fn an_invalidation_removes_older_values_and_keeps_a_newer_one() {
        let mut cache = cache();
        cache.update(b"a", Some(Arc::new(1)), 5);
        cache.invalidate(b"a", 5);
        assert_eq!(cache.get(b"a"), None);
        cache.begin_read(b"a");
        cache.end_read(b"a", Some((9, Some(Arc::new(3)))));
        cache.invalidate(b"a", 7);
        cache.update(b"a", Some(Arc::new(2)), 8);
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(3))));
    }

    #[test]
    fn a_read_that_an_invalidation_has_overtaken_is_not_cached() {
        let mut cache = cache();
        for _ in 0..3 {
            cache.begin_read(b"a");
        }
        cache.invalidate(b"a", 7);
        assert_eq!(
            cache.end_read(b"a", Some((6, Some(Arc::new(1))))),
            Some(Arc::new(1))
        );
        assert_eq!(cache.get(b"a"), None);
        cache.end_read(b"a", Some((7, Some(Arc::new(2)))));
        cache.end_read(b"a", Some((6, Some(Arc::new(1)))));
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(2))));
    }

    /// Regression: a cancelled read stayed registered for ever, with the latest record of its key.
    #[test]
    fn a_key_is_registered_until_its_last_read_is_finished_or_cancelled() {
        let cache = RefCell::new(cache());
        let finished = PendingRead::begin(&cache, b"a");
        let cancelled = PendingRead::begin(&cache, b"a");
        assert_eq!(finished.finish(5, Some(Arc::new(1))), Some(Arc::new(1)));
        assert_eq!(cache.borrow().in_flight.len(), 1);
        drop(cancelled);
        assert!(cache.borrow().in_flight.is_empty());
    }

    /// Regression: while reads of a key overlapped, each returned the record from before its blob had moved.
    #[test]
    fn a_read_wins_over_an_update_that_was_invalidated_in_the_same_batch() {
        let mut cache = cache();
        for _ in 0..2 {
            cache.begin_read(b"a");
        }
        cache.update(b"a", Some(Arc::new(1)), 7);
        cache.invalidate(b"a", 7);
        assert_eq!(
            cache.end_read(b"a", Some((7, Some(Arc::new(2))))),
            Some(Arc::new(2))
        );
        assert_eq!(cache.end_read(b"a", Some((6, None))), Some(Arc::new(1)));
        assert_eq!(cache.get(b"a"), Some(Some(Arc::new(2))));
    }
}
