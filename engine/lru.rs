//! A size-bounded key-value cache that evicts the least recently used entry.
//!
//! The cost of an insertion depends on the size of its entry, and not on the size of the cache. An insertion evicts
//! only enough entries to make room, and can make only one of many small hash tables grow. A cache with a single table,
//! as in the usual libraries, would stall its core while millions of entries are rehashed.
//!
//! The order of eviction depends only on the calls, so the simulator can replay it.

use std::hash::{BuildHasher, Hasher};
use std::mem::replace;

use hashbrown::HashTable;
use slab::Slab;

use crate::FixedState;

/// Memory charged per entry besides its key and its value.
const ENTRY_OVERHEAD_BYTES: usize = 112;
/// A cache has one table per this many bytes of capacity, so a table has at most about 19,000 entries.
const BYTES_PER_TABLE: usize = 2 << 20;

/// Where an entry is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    table: u32,
    slot: u32,
}

/// An entry, and its neighbours in the order of use.
struct Entry<V> {
    key: Box<[u8]>,
    hash: u64,
    value: V,
    bytes: usize,
    newer: Option<Position>,
    older: Option<Position>,
}

/// The entries whose hashes lie in one range.
struct Table<V> {
    entries: Slab<Entry<V>>,
    slots: HashTable<u32>,
}

/// The cache. Values should be cheap to clone.
pub struct LruCache<V> {
    tables: Box<[Table<V>]>,
    newest: Option<Position>,
    oldest: Option<Position>,
    len: usize,
    bytes: usize,
    capacity_bytes: usize,
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = FixedState.build_hasher();
    hasher.write(key);
    hasher.finish()
}

impl<V: Clone> LruCache<V> {
    /// Creates a cache that holds at most `bytes` of entries, or a single larger entry.
    pub fn new(bytes: usize) -> LruCache<V> {
        let new_table = |_| Table {
            entries: Slab::new(),
            slots: HashTable::new(),
        };
        let table_count = bytes.div_ceil(BYTES_PER_TABLE).max(1);
        LruCache {
            tables: (0..table_count).map(new_table).collect(),
            newest: None,
            oldest: None,
            len: 0,
            bytes: 0,
            capacity_bytes: bytes,
        }
    }

    /// Returns the value of a key, and marks the entry as recently used.
    pub fn get(&mut self, key: &[u8]) -> Option<V> {
        let position = self.find(hash(key), key)?;
        self.mark_used(position);
        Some(self.entry(position).value.clone())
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

        if let Some(position) = self.find(hash, key) {
            let entry = self.entry(position);
            if !replaces(&entry.value) {
                return;
            }
            entry.value = value;
            let replaced_bytes = replace(&mut entry.bytes, bytes);
            self.bytes = self.bytes - replaced_bytes + bytes;
            self.mark_used(position);
        } else {
            self.add(Entry {
                key: key.into(),
                hash,
                value,
                bytes,
                newer: None,
                older: None,
            });
        }

        self.evict(1);
    }

    /// Changes the capacity, and evicts the entries that no longer fit.
    pub fn set_capacity(&mut self, bytes: usize) {
        self.capacity_bytes = bytes;
        self.evict(0);
    }

    /// Evicts the oldest entries until the rest fit, or only `kept_entries` are left.
    fn evict(&mut self, kept_entries: usize) {
        while self.bytes > self.capacity_bytes
            && self.len > kept_entries
            && let Some(oldest) = self.oldest
        {
            crate::reach!("cache-entry-evicted");
            self.remove(oldest);
        }
    }

    /// Removes a key's value if `matches` returns true for it.
    pub fn remove_if(&mut self, key: &[u8], matches: impl Fn(&V) -> bool) {
        if let Some(position) = self.find(hash(key), key)
            && matches(&self.entry(position).value)
        {
            self.remove(position);
        }
    }

    /// Drops all entries at once, which takes too long for a cache of more than a few MiB.
    pub fn clear(&mut self) {
        *self = LruCache::new(self.capacity_bytes);
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Chooses a table by the middle bits of a hash, because the table itself uses the lowest and the highest bits.
    fn table_of(&self, hash: u64) -> u32 {
        let middle = u64::from((hash >> 24) as u32);
        ((middle * self.tables.len() as u64) >> 32) as u32
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<Position> {
        let table = self.table_of(hash);
        let Table { entries, slots } = &self.tables[table as usize];
        let slot = *slots.find(hash, |slot| *entries[*slot as usize].key == *key)?;
        Some(Position { table, slot })
    }

    fn entry(&mut self, position: Position) -> &mut Entry<V> {
        &mut self.tables[position.table as usize].entries[position.slot as usize]
    }

    /// Adds an entry whose key is not in the cache.
    fn add(&mut self, entry: Entry<V>) {
        self.len += 1;
        self.bytes += entry.bytes;

        let hash = entry.hash;
        let table = self.table_of(hash);
        let Table { entries, slots } = &mut self.tables[table as usize];
        let slot = entries.insert(entry) as u32;
        slots.insert_unique(hash, slot, |slot| entries[*slot as usize].hash);
        self.link_as_newest(Position { table, slot });
    }

    fn remove(&mut self, position: Position) {
        self.unlink(position);
        let Table { entries, slots } = &mut self.tables[position.table as usize];
        let entry = entries.remove(position.slot as usize);
        slots
            .find_entry(entry.hash, |slot| *slot == position.slot)
            .expect("every entry is in its table")
            .remove();

        self.len -= 1;
        self.bytes -= entry.bytes;
    }

    fn mark_used(&mut self, position: Position) {
        if self.newest != Some(position) {
            self.unlink(position);
            self.link_as_newest(position);
        }
    }

    fn unlink(&mut self, position: Position) {
        let Entry { newer, older, .. } = *self.entry(position);
        match newer {
            Some(newer) => self.entry(newer).older = older,
            None => self.newest = older,
        }
        match older {
            Some(older) => self.entry(older).newer = newer,
            None => self.oldest = newer,
        }
    }

    fn link_as_newest(&mut self, position: Position) {
        let older = self.newest.replace(position);
        let entry = self.entry(position);
        entry.newer = None;
        entry.older = older;
        match older {
            Some(older) => self.entry(older).newer = Some(position),
            None => self.oldest = Some(position),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use proptest::prelude::*;

    use super::*;

    /// Regression: half of the cache was dropped at once, and its one table was rehashed at once. With 1 GiB, a core
    /// stood still for 47 ms.
    #[test]
    fn an_insertion_drops_one_entry_and_moves_few_however_large_the_cache_is() {
        const ENTRY_BYTES: usize = 1024;
        let capacity_bytes = 64 * BYTES_PER_TABLE;
        let entries_max = capacity_bytes / ENTRY_BYTES;
        let value_bytes = ENTRY_BYTES - ENTRY_OVERHEAD_BYTES - size_of::<usize>();
        let mut cache = LruCache::new(capacity_bytes);
        let value = Rc::new(());
        for count in 1..=entries_max * 3 / 2 {
            let key = count.to_le_bytes();
            cache.insert(&key, value.clone(), value_bytes, |_| true);
            let live_values = Rc::strong_count(&value) - 1;
            assert_eq!(live_values, count.min(entries_max));
            // Only this table can have grown.
            let table = &cache.tables[cache.table_of(hash(&key)) as usize];
            assert!(table.entries.len() < 2 * BYTES_PER_TABLE / ENTRY_BYTES);
        }
    }

    #[test]
    fn an_entry_that_exceeds_the_capacity_stays_until_the_next_insertion() {
        let mut cache = LruCache::new(1000);
        cache.insert(b"a", 1, 1, |_| true);
        cache.insert(b"b", 2, 1, |_| true);
        cache.insert(b"a", 3, 1_000_000, |_| true);
        assert_eq!((cache.get(b"a"), cache.get(b"b")), (Some(3), None));
        cache.insert(b"c", 4, 1, |_| true);
        assert_eq!((cache.get(b"a"), cache.get(b"c")), (None, Some(4)));
    }

    #[derive(Clone, Debug)]
    enum Call {
        Get,
        Insert { bytes: usize, replaces: bool },
        Remove { matches: bool },
        Clear,
    }

    fn call() -> impl Strategy<Value = Call> {
        prop_oneof![
            20 => Just(Call::Get),
            40 => (0..BYTES_PER_TABLE, any::<bool>()).prop_map(|(bytes, replaces)| Call::Insert { bytes, replaces }),
            10 => any::<bool>().prop_map(|matches| Call::Remove { matches }),
            1 => Just(Call::Clear),
        ]
    }

    proptest! {
        #[test]
        fn the_cache_behaves_like_a_list_in_the_order_of_use(
            calls in prop::collection::vec((0..12_u8, call()), 0..200),
        ) {
            let capacity_bytes = 3 * BYTES_PER_TABLE;
            let mut cache = LruCache::new(capacity_bytes);
            // The keys, values and sizes, oldest first.
            let mut list: Vec<(u8, usize, usize)> = Vec::new();
            for (value, (key, call)) in calls.into_iter().enumerate() {
                let found = list.iter().position(|entry| entry.0 == key);
                match call {
                    Call::Get => {
                        let entry = found.map(|index| list.remove(index));
                        list.extend(entry);
                        prop_assert_eq!(cache.get(&[key]), entry.map(|entry| entry.1));
                    }
                    Call::Insert { bytes, replaces } => {
                        cache.insert(&[key], value, bytes, |_| replaces);
                        if replaces || found.is_none() {
                            list.retain(|entry| entry.0 != key);
                            list.push((key, value, ENTRY_OVERHEAD_BYTES + 1 + bytes));
                        }
                        while list.iter().map(|entry| entry.2).sum::<usize>() > capacity_bytes {
                            list.remove(0);
                        }
                    }
                    Call::Remove { matches } => {
                        cache.remove_if(&[key], |_| matches);
                        list.retain(|entry| entry.0 != key || !matches);
                    }
                    Call::Clear => {
                        cache.clear();
                        list.clear();
                    }
                }
                prop_assert_eq!(cache.len(), list.len());
            }
        }
    }
}
