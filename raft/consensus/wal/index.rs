//! The in-memory index of the Raft log: each entry's location, a cache of the latest entries, the vote, and the commit
//! and purge markers.

use std::collections::VecDeque;

use super::RecordLocation;
use super::record::LogRecord;
use crate::consensus::types::{Entry, LogId, Payload, Vote};

/// The memory that is counted for each cached entry in addition to the bytes of its commands.
const ENTRY_OVERHEAD_BYTES: usize = 160;

struct Slot {
    log_id: LogId,
    /// The entry's location; `None` until it is durable.
    location: Option<RecordLocation>,
}

/// The entries of the log after the last purge, and its state.
pub struct WalIndex {
    slots: VecDeque<Slot>,
    /// The cache: a contiguous suffix of the log.
    recent: VecDeque<Entry>,
    recent_bytes: usize,
    cache_bytes: usize,
    /// The last purged entry.
    pub purged: Option<LogId>,
    pub vote: Option<Vote>,
    /// The last entry known to be committed.
    pub committed: Option<LogId>,
}

/// Where to get an entry.
pub enum Lookup {
    /// From memory.
    Cached(Entry),
    /// From a segment file.
    OnDisk(LogId, RecordLocation),
}

/// The indexes of the log's entries are not consecutive.
#[derive(Debug, thiserror::Error)]
pub enum IndexGap {
    /// An entry does not follow the previous entry.
    #[error("found entry {index} where entry {expected} belongs")]
    Misplaced { index: u64, expected: u64 },
    /// The entries between the last purged entry and `first` are missing.
    #[error("the log starts at entry {first}, not at {expected}")]
    LateStart { first: u64, expected: u64 },
}

fn bytes_of(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            Payload::Normal(proposal) => proposal.bytes().len(),
            Payload::Blank | Payload::Membership(_) => 0,
        }
}

impl WalIndex {
    /// Creates an empty index that caches up to `cache_bytes` of entries.
    pub fn new(cache_bytes: usize) -> WalIndex {
        WalIndex {
            slots: VecDeque::new(),
            recent: VecDeque::new(),
            recent_bytes: 0,
            cache_bytes,
            purged: None,
            vote: None,
            committed: None,
        }
    }

    /// Returns the id of the last entry, or of the last purged entry if none follows it.
    pub fn last(&self) -> Option<LogId> {
        self.slots.back().map(|slot| slot.log_id).or(self.purged)
    }

    /// Returns the id of the entry at `index`, which may be the last purged entry.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        if let Some(purged) = self.purged
            && purged.index == index
        {
            return Some(purged);
        }

        let offset = index.checked_sub(self.first_index()?)?;
        let slot = self.slots.get(usize::try_from(offset).ok()?)?;
        Some(slot.log_id)
    }

    /// Returns the location of the first entry after `index`, if it is durable.
    pub fn location_after(&self, index: u64) -> Option<RecordLocation> {
        let offset = (index + 1).saturating_sub(self.first_index()?);
        self.slots.get(usize::try_from(offset).ok()?)?.location
    }

    /// Returns the end (exclusive) of a range of entries that starts at `from`. The range ends once its durable entries
    /// total at least `bytes`, or at the end of the log.
    pub fn end_within(&self, from: u64, bytes: u32) -> u64 {
        let offset = from.saturating_sub(self.first_index().unwrap_or(0));
        let mut total = 0;
        let slots = self.slots.iter().skip(offset as usize).take_while(|slot| {
            let has_room = total < bytes;
            total += slot.location.map_or(0, |location| location.len);
            has_room
        });
        from + slots.count() as u64
    }

    fn first_index(&self) -> Option<u64> {
        self.slots.front().map(|slot| slot.log_id.index)
    }

    /// Adds an entry; `location` is `None` if it is not durable yet.
    ///
    /// # Errors
    /// Fails if the entry does not follow the last entry.
    pub fn push(&mut self, entry: Entry, location: Option<RecordLocation>) -> Result<(), IndexGap> {
        let index = entry.log_id.index;
        let expected = self.last().map_or(0, |last| last.index + 1);
        // During replay, the latest purge marker read so far may be older than the first entry that is still kept.
        let may_skip_ahead = self.slots.is_empty() && location.is_some() && index > expected;
        if index != expected && !may_skip_ahead {
            return Err(IndexGap::Misplaced { index, expected });
        }

        self.slots.push_back(Slot {
            log_id: entry.log_id,
            location,
        });
        self.recent_bytes += bytes_of(&entry);
        self.recent.push_back(entry);
        self.evict();
        self.assert_invariants();
        Ok(())
    }

    /// Records the location of an entry that is now durable, unless the entry has been truncated or purged in the
    /// meantime.
    pub fn mark_durable(&mut self, log_id: LogId, location: RecordLocation) {
        let Some(first) = self.first_index() else {
            return;
        };
        let Some(offset) = log_id.index.checked_sub(first) else {
            return;
        };

        let slot = usize::try_from(offset)
            .ok()
            .and_then(|offset| self.slots.get_mut(offset));
        if let Some(slot) = slot.filter(|slot| slot.log_id == log_id) {
            slot.location = Some(location);
        }
    }

    /// Evicts the oldest cached entries until the cache fits its limit. Entries that are not durable yet stay.
    pub fn evict(&mut self) {
        while self.recent_bytes > self.cache_bytes && self.recent.len() > 1 {
            let oldest = self.slots.len() - self.recent.len();
            if self.slots[oldest].location.is_none() {
                return;
            }
            if let Some(entry) = self.recent.pop_front() {
                self.recent_bytes -= bytes_of(&entry);
            }
        }
    }

    /// Empties the cache. All entries must be durable.
    pub fn evict_all(&mut self) {
        self.recent.clear();
        self.recent_bytes = 0;
        self.assert_invariants();
    }

    /// Drops the entries after `last`; all of them for `None`.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        while self
            .slots
            .back()
            .is_some_and(|slot| last.is_none_or(|last| slot.log_id.index > last.index))
        {
            self.slots.pop_back();
            if let Some(entry) = self.recent.pop_back() {
                self.recent_bytes -= bytes_of(&entry);
            }
        }
        self.assert_invariants();
    }

    /// Drops the entries up to `upto`.
    pub fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }

        self.purged = Some(upto);
        while self
            .slots
            .front()
            .is_some_and(|slot| slot.log_id.index <= upto.index)
        {
            if self.recent.len() == self.slots.len()
                && let Some(entry) = self.recent.pop_front()
            {
                self.recent_bytes -= bytes_of(&entry);
            }
            self.slots.pop_front();
        }
        self.assert_invariants();
    }

    /// Looks up the existing entries from `from` (inclusive) to `to` (exclusive).
    pub fn range(&self, from: u64, to: u64) -> Vec<Lookup> {
        self.assert_invariants();
        let Some(first) = self.first_index() else {
            return Vec::new();
        };

        let end = first + self.slots.len() as u64;
        let first_cached = end - self.recent.len() as u64;
        (from.max(first)..to.min(end))
            .filter_map(|index| {
                if let Some(offset) = index.checked_sub(first_cached) {
                    return self
                        .recent
                        .get(usize::try_from(offset).ok()?)
                        .cloned()
                        .map(Lookup::Cached);
                }
                let slot = self.slots.get(usize::try_from(index - first).ok()?)?;
                slot.location
                    .map(|location| Lookup::OnDisk(slot.log_id, location))
            })
            .collect()
    }

    /// Replays a record during recovery.
    ///
    /// # Errors
    /// Fails if an entry does not follow the previous entry.
    pub fn replay(&mut self, record: LogRecord, location: RecordLocation) -> Result<(), IndexGap> {
        match record {
            LogRecord::Entry(entry) => {
                // Skip an entry that is already purged. It comes from a segment that is due to be recycled.
                if self
                    .purged
                    .is_some_and(|purged| entry.log_id.index <= purged.index)
                {
                    return Ok(());
                }
                return self.push(entry, Some(location));
            }
            LogRecord::Vote(vote) => self.vote = Some(vote),
            LogRecord::Committed(committed) => self.committed = committed,
            LogRecord::Truncate(last) => self.truncate_after(last),
            LogRecord::Purge(upto) => self.purge(upto),
        }
        Ok(())
    }

    /// Checks the index after all records are replayed.
    ///
    /// # Errors
    /// Fails if entries after the last purge are missing.
    pub fn finish_replay(&mut self) -> Result<(), IndexGap> {
        let expected = self.purged.map_or(0, |purged| purged.index + 1);
        if let Some(first) = self.first_index()
            && first != expected
        {
            return Err(IndexGap::LateStart { first, expected });
        }

        // The commit marker may be ahead of entries whose batch was torn.
        let last = self.last();
        if self.committed.map(|id| id.index) > last.map(|id| id.index) {
            engine::reach!("wal-committed-mark-moved-back");
            self.committed = last;
        }
        Ok(())
    }

    /// Returns the size of the entries that are kept in memory, in bytes.
    pub fn cached_bytes(&self) -> usize {
        self.recent_bytes
    }

    /// Checks the invariants that every change preserves and every lookup relies on. Does nothing in a release build.
    fn assert_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }

        assert!(
            self.recent.len() <= self.slots.len(),
            "only entries of the log are cached"
        );
        assert_eq!(
            self.recent.is_empty(),
            self.recent_bytes == 0,
            "the cache's size counts its entries"
        );

        let (Some(first), Some(last)) = (self.slots.front(), self.slots.back()) else {
            return;
        };
        assert_eq!(
            last.log_id.index - first.log_id.index,
            self.slots.len() as u64 - 1,
            "the indexes are consecutive"
        );
        if let Some(purged) = self.purged {
            assert!(purged.index < first.log_id.index, "no purged entry is kept");
        }
        if let Some(newest) = self.recent.back() {
            assert_eq!(
                newest.log_id, last.log_id,
                "the cache is the end of the log"
            );
        }
        if let Some(evicted) = self.slots.iter().nth_back(self.recent.len()) {
            assert!(
                evicted.location.is_some(),
                "only durable entries are evicted"
            );
        }
    }
}
