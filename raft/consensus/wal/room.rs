//! Holds new entries back while the log cannot grow.
//!
//! On a full disk, the log keeps working by recycling its segments. But a purge frees a segment only once the purge
//! marker has been written, which happens after all earlier entries. If those entries had filled the last segment, the
//! log would wait forever. An entry must therefore claim its room before it is passed to Raft, and some room is
//! reserved for purges and votes.

use engine::io::{ALIGNMENT, align_up};

use super::Wal;

/// The room that is reserved for purges and votes is the length of the shortest segment divided by this number.
const RESERVE_DIVISOR: u64 = 4;

/// Room that is claimed for entries. Drop the claim once the entries have been written or rejected.
pub struct RoomClaim {
    wal: Wal,
    bytes: u64,
}

impl Drop for RoomClaim {
    fn drop(&mut self) {
        self.wal.0.claimed_bytes.update(|bytes| bytes - self.bytes);
    }
}

impl Wal {
    /// Records that a full log will be purged from now on. Before this call, entries are never held back, because
    /// waiting would not make room for them.
    pub fn expect_purges(&self) {
        self.0.expects_purges.set(true);
    }

    /// Whether the log is full, and needs a purge to continue.
    pub fn awaits_purge(&self) -> bool {
        self.0.expects_purges.get() && self.0.disk_full.get()
    }

    /// Whether even the smallest entry would have to wait for a purge.
    pub fn is_full(&self) -> bool {
        self.claim_room(1).is_none()
    }

    /// Claims room for a batch of entries. Returns `None` if they must wait for a purge.
    pub fn claim_room(&self, entry_bytes: usize) -> Option<RoomClaim> {
        let bytes = align_up(entry_bytes as u64) + ALIGNMENT as u64;
        if self.0.expects_purges.get() && !self.can_grow() && !self.has_room_for(bytes) {
            return None;
        }

        self.0.claimed_bytes.update(|claimed| claimed + bytes);
        let wal = self.clone();
        Some(RoomClaim { wal, bytes })
    }

    fn can_grow(&self) -> bool {
        let config = &self.0.config;
        let needed_bytes = config.disk.metadata_store_reserve_bytes() + config.max_segment_bytes();
        !self.0.disk_full.get() && config.disk.unclaimed_bytes() >= needed_bytes
    }

    fn has_room_for(&self, bytes: u64) -> bool {
        let state = self.0.state.borrow();
        let claimed_bytes = self.0.claimed_bytes.get();
        let room = match (&state.next, state.segments.back()) {
            // The next segment is ready and nothing is claimed. No purge could make more room than that, so waiting
            // would be useless.
            (Some(_), _) if claimed_bytes == 0 => return true,
            (Some(next), _) => next.bytes,
            (None, Some(active)) => active.bytes.saturating_sub(state.position),
            (None, None) => 0,
        };

        let reserve = self.0.config.min_segment_bytes() / RESERVE_DIVISOR;
        let has_room = claimed_bytes + bytes + reserve <= room;
        drop(state);

        if !has_room {
            // Try to prepare a segment again, because the operator may have freed space.
            self.prepare_next();
        }
        has_room
    }
}
