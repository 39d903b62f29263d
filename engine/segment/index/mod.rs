//! The in-memory index: it maps (data id, shard, extent) to a location in a segment file.
//!
//! It consists of 64 hash tables with linear probing. An entry takes 32 bytes. Above its minimum size, a table has a
//! load factor between 0.67 and 0.9, so an entry costs less than 48 bytes in total, even while tables grow (one at a
//! time, by a quarter). Deletion shifts later entries back instead of leaving a marker, so look-ups stay short.
//!
//! All entries of a blob share one hash and lie in one probe run, so a single look-up by blob finds all its extents.
//!
//! An entry can be *marked*, which means that the metadata references its blob. The orphan sweep deletes the
//! blobs that have no marked entry.

use smallvec::SmallVec;

use crate::ids::{DataId, mix64};
use crate::limits::INDEX_TABLES;

const MIN_SLOTS: usize = 16;

const USED: u8 = 1 << 0;
const LAST: u8 = 1 << 1;
const EXTENT: u8 = 1 << 2;
const MARKED: u8 = 1 << 3;

/// The key of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The blob's id.
    pub data_id: DataId,
    /// The shard of the blob.
    pub shard: u8,
    /// The extent of the shard.
    pub extent: u16,
}

/// The on-disk location of an extent or small blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexSlot {
    /// Segment id.
    pub segment: u32,
    /// Offset of the first block in units of 8 bytes. In a log segment the record's header lies before it.
    pub offset: u32,
    /// Framed length, bytes.
    pub length: u32,
    /// Whether the segment is an extent segment.
    pub in_extent: bool,
    /// Whether this is the shard's last extent.
    pub last: bool,
}

#[derive(Clone, Copy)]
struct IndexEntry {
    id: [u8; 16],
    shard: u8,
    flags: u8,
    extent: u16,
    segment: u32,
    offset: u32,
    length: u32,
}

const _: () = assert!(size_of::<IndexEntry>() == 32);

const EMPTY: IndexEntry = IndexEntry {
    id: [0; 16],
    shard: 0,
    flags: 0,
    extent: 0,
    segment: 0,
    offset: 0,
    length: 0,
};

impl IndexEntry {
    fn new(key: Key, slot: IndexSlot) -> IndexEntry {
        let mut flags = USED;
        if slot.last {
            flags |= LAST;
        }
        if slot.in_extent {
            flags |= EXTENT;
        }

        let Key {
            data_id,
            shard,
            extent,
        } = key;
        let IndexSlot {
            segment,
            offset,
            length,
            ..
        } = slot;

        IndexEntry {
            id: data_id.0,
            shard,
            flags,
            extent,
            segment,
            offset,
            length,
        }
    }

    fn used(&self) -> bool {
        self.flags & USED != 0
    }

    fn key(&self) -> Key {
        Key {
            data_id: DataId(self.id),
            shard: self.shard,
            extent: self.extent,
        }
    }

    fn slot(&self) -> IndexSlot {
        IndexSlot {
            segment: self.segment,
            offset: self.offset,
            length: self.length,
            in_extent: self.flags & EXTENT != 0,
            last: self.flags & LAST != 0,
        }
    }
}

#[derive(Default)]
struct Table {
    slots: Vec<IndexEntry>,
    used: usize,
}

/// The index of one store.
pub struct Index {
    tables: Vec<Table>,
    /// Whether recovery is over. From then on, new entries are marked.
    recovered: bool,
}

impl Default for Index {
    fn default() -> Index {
        Index::new()
    }
}

fn hash(id: &[u8; 16]) -> u64 {
    let value = u128::from_le_bytes(*id);
    mix64(value as u64 ^ mix64((value >> 64) as u64))
}

/// Selects the table by the top six bits of a hash. The low 32 bits select the slot in that table.
fn table_of(hash: u64) -> usize {
    (hash >> 58) as usize & (INDEX_TABLES - 1)
}

impl Table {
    fn home(&self, hash: u64) -> usize {
        ((u64::from(hash as u32) * self.slots.len() as u64) >> 32) as usize
    }

    fn next(&self, position: usize) -> usize {
        if position + 1 == self.slots.len() {
            0
        } else {
            position + 1
        }
    }

    /// Returns the slots in the probe run of `hash`, up to the first empty one.
    fn probe_run(&self, hash: u64) -> impl Iterator<Item = usize> {
        let mut position = if self.slots.is_empty() {
            0
        } else {
            self.home(hash)
        };
        std::iter::from_fn(move || {
            let current = position;
            if !self.slots.get(current)?.used() {
                return None;
            }
            position = self.next(current);
            Some(current)
        })
    }

    fn find(&self, hash: u64, key: &Key) -> Option<usize> {
        self.probe_run(hash).find(|&position| {
            let entry = &self.slots[position];
            entry.id == key.data_id.0 && entry.shard == key.shard && entry.extent == key.extent
        })
    }

    fn has_marked_entry(&self, id: &[u8; 16]) -> bool {
        self.probe_run(hash(id))
            .map(|position| &self.slots[position])
            .any(|entry| entry.id == *id && entry.flags & MARKED != 0)
    }

    fn insert_new(&mut self, hash: u64, entry: IndexEntry) {
        let mut position = self.home(hash);
        while self.slots[position].used() {
            position = self.next(position);
        }
        self.slots[position] = entry;
        self.used += 1;
    }

    fn resize(&mut self, capacity: usize) {
        assert!(capacity > self.used, "a table must keep an empty slot");
        let old = std::mem::replace(&mut self.slots, vec![EMPTY; capacity]);
        self.used = 0;
        for entry in old.into_iter().filter(IndexEntry::used) {
            self.insert_new(hash(&entry.id), entry);
        }
    }

    /// Makes room for one more entry: a table that is 0.9 full grows by a quarter.
    fn grow(&mut self) {
        if self.slots.len() < MIN_SLOTS {
            self.resize(MIN_SLOTS);
        } else if (self.used + 1) * 10 > self.slots.len() * 9 {
            crate::reach!("index-table-grown");
            self.resize(self.slots.len() + self.slots.len() / 4);
        }
    }

    /// Shrinks a table that is less than 0.67 full, so that it is 0.8 full afterwards.
    fn shrink(&mut self) {
        if self.slots.len() > MIN_SLOTS && self.used * 100 < self.slots.len() * 67 {
            crate::reach!("index-table-shrunk");
            self.resize((self.used * 5 / 4 + 1).max(MIN_SLOTS));
        }
    }

    /// Returns the number of steps from one slot to another, wrapping around at the end.
    fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from {
            to - from
        } else {
            to + self.slots.len() - from
        }
    }

    fn remove_at(&mut self, position: usize) -> IndexEntry {
        let removed = self.slots[position];
        let mut hole = position;
        let mut probe = self.next(position);

        while self.slots[probe].used() {
            let home = self.home(hash(&self.slots[probe].id));
            // An entry may fill the hole only if that does not move it before its home slot.
            if self.distance(home, probe) >= self.distance(hole, probe) {
                self.slots[hole] = self.slots[probe];
                hole = probe;
            }
            probe = self.next(probe);
        }

        self.slots[hole] = EMPTY;
        self.used -= 1;
        removed
    }
}

impl Index {
    /// Creates an empty index.
    pub fn new() -> Index {
        Index {
            tables: (0..INDEX_TABLES).map(|_| Table::default()).collect(),
            recovered: false,
        }
    }

    fn table(&self, hash: u64) -> &Table {
        &self.tables[table_of(hash)]
    }

    /// Stores the location of `key` and returns the previous one.
    pub fn insert(&mut self, key: Key, slot: IndexSlot) -> Option<IndexSlot> {
        let mut entry = IndexEntry::new(key, slot);
        if self.recovered {
            entry.flags |= MARKED;
        }

        let hash = hash(&key.data_id.0);
        let table = &mut self.tables[table_of(hash)];
        if let Some(position) = table.find(hash, &key) {
            return Some(std::mem::replace(&mut table.slots[position], entry).slot());
        }

        table.grow();
        table.insert_new(hash, entry);
        None
    }

    /// Updates the location of `key` after a move, and keeps its mark as it is.
    pub fn relocate(&mut self, key: &Key, slot: IndexSlot) {
        let hash = hash(&key.data_id.0);
        let table = &mut self.tables[table_of(hash)];
        if let Some(position) = table.find(hash, key) {
            let marked = table.slots[position].flags & MARKED;
            table.slots[position] = IndexEntry::new(*key, slot);
            table.slots[position].flags |= marked;
        }
    }

    /// Returns the location of `key`.
    pub fn get(&self, key: &Key) -> Option<IndexSlot> {
        let hash = hash(&key.data_id.0);
        let table = self.table(hash);
        table
            .find(hash, key)
            .map(|position| table.slots[position].slot())
    }

    /// Returns all extents of one shard of a blob, in order.
    pub fn shard(&self, data_id: DataId, shard: u8) -> SmallVec<(u16, IndexSlot), 1> {
        let hash = hash(&data_id.0);
        let table = self.table(hash);
        let mut extents: SmallVec<(u16, IndexSlot), 1> = table
            .probe_run(hash)
            .map(|position| &table.slots[position])
            .filter(|entry| entry.id == data_id.0 && entry.shard == shard)
            .map(|entry| (entry.extent, entry.slot()))
            .collect();
        extents.sort_unstable_by_key(|(extent, _)| *extent);
        extents
    }

    /// Returns the locations of all shards and extents of a blob.
    pub fn slots_of(&self, data_id: DataId) -> impl Iterator<Item = IndexSlot> {
        let hash = hash(&data_id.0);
        let table = self.table(hash);
        let entries = table.probe_run(hash).map(|position| &table.slots[position]);
        entries
            .filter(move |entry| entry.id == data_id.0)
            .map(IndexEntry::slot)
    }

    /// Whether the index holds any shard of the blob.
    pub fn contains(&self, data_id: DataId) -> bool {
        let hash = hash(&data_id.0);
        let table = self.table(hash);
        table
            .probe_run(hash)
            .any(|position| table.slots[position].id == data_id.0)
    }

    /// Removes one entry.
    pub fn remove(&mut self, key: &Key) -> Option<IndexSlot> {
        let hash = hash(&key.data_id.0);
        let table = &mut self.tables[table_of(hash)];
        let removed = table
            .find(hash, key)
            .map(|position| table.remove_at(position).slot());
        if removed.is_some() {
            table.shrink();
        }
        removed
    }

    /// Removes all shards and extents of a blob and returns their locations.
    pub fn remove_blob(&mut self, data_id: DataId) -> SmallVec<(Key, IndexSlot), 1> {
        let hash = hash(&data_id.0);
        let table = &mut self.tables[table_of(hash)];
        let mut removed = SmallVec::new();

        loop {
            let Some(position) = table
                .probe_run(hash)
                .find(|&position| table.slots[position].id == data_id.0)
            else {
                break;
            };
            let entry = table.remove_at(position);
            removed.push((entry.key(), entry.slot()));
        }

        if !removed.is_empty() {
            table.shrink();
        }
        removed
    }

    /// Notes that recovery is over. Entries added from now on are marked, so that they are not mistaken for orphans.
    pub fn end_recovery(&mut self) {
        self.recovered = true;
    }

    /// Marks all entries of a blob as referenced. Returns whether the blob is here with all its extents.
    pub fn mark(&mut self, data_id: DataId) -> bool {
        let hash = hash(&data_id.0);
        let table = &mut self.tables[table_of(hash)];
        let positions: SmallVec<usize, 8> = table
            .probe_run(hash)
            .filter(|&position| table.slots[position].id == data_id.0)
            .collect();

        let mut expected_extents = 0;
        for &position in &positions {
            let entry = &mut table.slots[position];
            entry.flags |= MARKED;
            if entry.flags & LAST != 0 {
                expected_extents += usize::from(entry.extent) + 1;
            }
        }
        expected_extents > 0 && expected_extents == positions.len()
    }

    /// Whether any entry of a blob is marked.
    pub fn is_marked(&self, data_id: DataId) -> bool {
        self.table(hash(&data_id.0)).has_marked_entry(&data_id.0)
    }

    /// Removes the marks in table number `table` (of [`Index::tables`]).
    pub fn unmark(&mut self, table: usize) {
        for entry in &mut self.tables[table].slots {
            entry.flags &= !MARKED;
        }
    }

    /// Returns the blobs without a marked entry in table number `table` (of [`Index::tables`]).
    pub fn unmarked(&self, table: usize) -> Vec<DataId> {
        let table = &self.tables[table];
        let mut ids: Vec<DataId> = table
            .slots
            .iter()
            .filter(|entry| {
                entry.used() && entry.flags & MARKED == 0 && !table.has_marked_entry(&entry.id)
            })
            .map(|entry| DataId(entry.id))
            .collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns the framed length of the [unmarked](Index::unmarked) blobs in table number `table`, bytes.
    pub fn unmarked_bytes(&self, table: usize) -> u64 {
        let table = &self.tables[table];
        table
            .slots
            .iter()
            .filter(|entry| entry.used() && !table.has_marked_entry(&entry.id))
            .map(|entry| u64::from(entry.length))
            .sum()
    }

    /// Number of tables, so that long scans can yield between them.
    pub fn tables(&self) -> usize {
        self.tables.len()
    }

    /// Returns all entries, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (Key, IndexSlot)> + '_ {
        (0..self.tables()).flat_map(|table| self.entries_in(table))
    }

    /// Returns the entries in table number `table` (of [`Index::tables`]).
    pub fn entries_in(&self, table: usize) -> impl Iterator<Item = (Key, IndexSlot)> + '_ {
        self.tables[table]
            .slots
            .iter()
            .filter(|entry| entry.used())
            .map(|entry| (entry.key(), entry.slot()))
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.tables.iter().map(|table| table.used).sum()
    }

    /// Whether the index has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Memory that the index takes, bytes.
    pub fn bytes(&self) -> usize {
        let slots: usize = self.tables.iter().map(|table| table.slots.capacity()).sum();
        slots * size_of::<IndexEntry>() + INDEX_TABLES * size_of::<Table>() + size_of::<Index>()
    }
}

#[cfg(test)]
mod tests;
