//! A size-bounded key-value cache with approximate LRU eviction.
//!
//! It has two generations: when the young generation exceeds half of the capacity, the old generation is dropped and
//! the young one takes its place. A hit in the old generation promotes the entry.

use std::hash::{BuildHasher, Hasher};
use std::mem::swap;

use hashbrown::HashTable;

use crate::FixedState;

/// Memory charged per entry besides its key and its value.
const ENTRY_OVERHEAD_BYTES: usize = 112;

struct Item<V> {
    key: Box<[u8]>,
    value: V,
    bytes: usize,
}

/// The cache. Values should be cheap to clone.
pub struct LruCache<V> {
    young: HashTable<Item<V>>,
    old: HashTable<Item<V>>,
    young_bytes: usize,
    half_bytes: usize,
}

/// Both tables use the same hash, so that a key is hashed once.
fn hash(key: &[u8]) -> u64 {
    let mut hasher = FixedState.build_hasher();
    hasher.write(key);
    hasher.finish()
}

impl<V: Clone> LruCache<V> {
    /// Creates a cache that holds at most `bytes` of entries.
    pub fn new(bytes: usize) -> LruCache<V> {
        LruCache {
            young: HashTable::new(),
            old: HashTable::new(),
            young_bytes: 0,
            half_bytes: bytes / 2,
        }
    }

    /// Returns the value of a key, and marks the entry as recently used.
    pub fn get(&mut self, key: &[u8]) -> Option<V> {
        let hash = hash(key);
        if let Some(entry) = self.young.find(hash, |entry| *entry.key == *key) {
            return Some(entry.value.clone());
        }
        let (entry, _) = self
            .old
            .find_entry(hash, |entry| *entry.key == *key)
            .ok()?
            .remove();
        let value = entry.value.clone();
        self.add(hash, entry);
        Some(value)
    }

    /// Stores a value of `bytes` bytes, unless the key has a value for which `replaces` returns false.
    pub fn insert(
        &mut self,
        key: &[u8],
        value: V,
        bytes: usize,
        replaces: impl FnOnce(&V) -> bool,
    ) {
        let hash = hash(key);
        let bytes = ENTRY_OVERHEAD_BYTES + key.len() + bytes;
        if let Some(entry) = self.young.find_mut(hash, |entry| *entry.key == *key) {
            if replaces(&entry.value) {
                self.young_bytes = self.young_bytes + bytes - entry.bytes;
                entry.value = value;
                entry.bytes = bytes;
                self.rotate_if_full();
            }
            return;
        }
        let key = match self.old.find_entry(hash, |entry| *entry.key == *key) {
            Ok(occupied) if !replaces(&occupied.get().value) => return,
            Ok(occupied) => {
                let (old_entry, _) = occupied.remove();
                old_entry.key
            }
            Err(_) => key.into(),
        };
        self.add(hash, Item { key, value, bytes });
    }

    /// Removes a key's value if `matches` returns true for it.
    pub fn remove_if(&mut self, key: &[u8], matches: impl Fn(&V) -> bool) {
        let hash = hash(key);
        let is_match = |entry: &Item<V>| *entry.key == *key && matches(&entry.value);
        if let Ok(occupied) = self.young.find_entry(hash, is_match) {
            let (entry, _) = occupied.remove();
            self.young_bytes -= entry.bytes;
        } else if let Ok(occupied) = self.old.find_entry(hash, is_match) {
            occupied.remove();
        }
    }

    /// Adds a key that the younger generation does not have.
    fn add(&mut self, hash: u64, entry: Item<V>) {
        self.young_bytes += entry.bytes;
        self.young
            .insert_unique(hash, entry, |entry| self::hash(&entry.key));
        self.rotate_if_full();
    }

    /// Rotates the generations once the young generation exceeds half of the capacity.
    fn rotate_if_full(&mut self) {
        if self.young_bytes > self.half_bytes {
            crate::reach!("cache-generation-dropped", !self.old.is_empty());
            // Both tables keep their allocations: the next generation will be as large as the last.
            swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.young_bytes = 0;
        }
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.young.clear();
        self.old.clear();
        self.young_bytes = 0;
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn four_of_ten_bytes() -> LruCache<u32> {
        LruCache::new(4 * (ENTRY_OVERHEAD_BYTES + 11))
    }

    #[test]
    fn values_that_grow_in_place_are_counted() {
        let mut recent = four_of_ten_bytes();
        recent.insert(b"a", 1, 1, |_| true);
        recent.insert(b"a", 2, 1_000_000, |_| true);
        recent.insert(b"b", 3, 1_000_000, |_| true);
        assert_eq!(recent.get(b"a"), None);
        assert_eq!(recent.len(), 1);
    }

    #[test]
    fn used_entries_stay_and_memory_is_bounded() {
        let mut recent = four_of_ten_bytes();
        recent.insert(b"a", 0, 10, |_| true);
        for number in 0..100_u8 {
            assert!(recent.get(b"a").is_some(), "{number}");
            recent.insert(&[number], 1, 10, |_| true);
            assert!(recent.len() <= 6);
        }
        assert_eq!(recent.get(&[3]), None);
    }

    #[test]
    fn a_value_is_removed_from_either_generation_only_if_it_matches() {
        let mut recent = four_of_ten_bytes();
        for key in [b"a", b"b", b"c", b"d"] {
            recent.insert(key, key[0].into(), 10, |_| true);
        }
        assert_eq!((recent.old.len(), recent.young.len()), (3, 1));
        for key in [b"a", b"d"] {
            let before = recent.len();
            recent.remove_if(key, |value| *value == u32::from(b'b'));
            assert_eq!(recent.len(), before);
            recent.remove_if(key, |value| *value == u32::from(key[0]));
            assert_eq!((recent.get(key), recent.len()), (None, before - 1));
        }
        assert_eq!(recent.young_bytes, 0);
    }
}
