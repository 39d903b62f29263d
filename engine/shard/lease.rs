//! Leases: guards for space reserved for writing and for extents pinned for reading. They are issued by the home core,
//! the core that owns the segments of a partition.
//!
//! A lease may be dropped on any core, for example when a client disconnects or a message is lost. A dropped lease is
//! pushed onto its store's return queue. The home core drains that queue before it serves a request for the store, and
//! once a second. So nothing leaks, and a release needs neither a message nor a wait.

use std::sync::Arc;

use crossbeam::queue::SegQueue;
use smallvec::SmallVec;

use crate::segment::{Location, Reservation};

/// A returned lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Returned {
    /// Reserved space in which nothing was published.
    Space(Reservation),
    /// A pinned extent.
    Pin(Location),
}

/// One store's queue of returned leases.
pub(super) type Returns = Arc<SegQueue<Returned>>;

/// Space reserved for one extent. Dropping it releases the space, unless the extent has been published.
#[derive(Debug)]
pub struct ReservedSpace {
    /// The number of the store that contains the space.
    pub store: usize,
    /// The segment, offset and length of the space.
    pub at: Reservation,
    returns: Option<Returns>,
}

impl ReservedSpace {
    pub(super) fn new(store: usize, at: Reservation, returns: &Returns) -> ReservedSpace {
        ReservedSpace {
            store,
            at,
            returns: Some(returns.clone()),
        }
    }

    /// Consumes the lease without releasing the space, which now holds a published extent.
    pub(super) fn keep(mut self) {
        self.returns = None;
    }
}

impl Drop for ReservedSpace {
    fn drop(&mut self) {
        if let Some(returns) = self.returns.take() {
            returns.push(Returned::Space(self.at));
        }
    }
}

/// Which parts of a shard are pinned while it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    /// Extents only. Compaction may move a small blob's record; its reader then sees a checksum mismatch and locates it
    /// again.
    Extents,
    /// Extents and the record of a small shard, even if the blob is deleted. This is for readers that read later.
    All,
}

/// The location of a shard. The parts selected by [`Hold`] stay pinned until this is dropped.
#[derive(Debug)]
pub struct LocatedShard {
    /// The number of the store that holds the shard.
    pub store: usize,
    /// The record of a small shard, or the extents of a large one in order.
    pub locations: SmallVec<Location, 1>,
    /// The [slot](crate::drives) that the drive had when the shard was located, if known. A drive that is reopened gets
    /// a new slot, forgets its pins, and may reuse the space. A location from an earlier slot must therefore not be
    /// read.
    pub(super) slot: Option<usize>,
    returns: Option<Returns>,
}

impl LocatedShard {
    pub(super) fn new(
        store: usize,
        locations: SmallVec<Location, 1>,
        returns: Option<&Returns>,
    ) -> LocatedShard {
        LocatedShard {
            store,
            locations,
            slot: None,
            returns: returns.cloned(),
        }
    }

    /// Maps an offset in the shard's framed bytes to a location and an offset within that location.
    pub(crate) fn at(&self, mut offset: u64) -> Option<(Location, u64)> {
        for location in &self.locations {
            let length = u64::from(location.length);
            if offset < length {
                return Some((*location, offset));
            }
            offset -= length;
        }
        None
    }

    /// Whether this pins the shard.
    pub fn is_pinned(&self) -> bool {
        self.returns.is_some()
    }
}

impl Drop for LocatedShard {
    fn drop(&mut self) {
        if let Some(returns) = self.returns.take() {
            for location in self.locations.drain(..) {
                returns.push(Returned::Pin(location));
            }
        }
    }
}
