//! Shards on this node that a background job has to check against the metadata. Any core can add shards.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::ops::Bound;
use std::time::Duration;

use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};

use crate::ids::{DataId, FixedState};
use crate::io::{Instant, now};
use crate::limits::{MAX_ARRIVALS, MAX_SUSPECTS};
use crate::placement::{DriveId, Partition};

/// The number of separately locked tables of [`Arrivals`].
const TABLES: usize = 16;

/// A blob's shard on one drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct UnconfirmedShard {
    pub drive: DriveId,
    /// The blob's partition.
    pub partition: Partition,
    /// The blob's id.
    pub data_id: DataId,
}

/// For each shard, its partition and the time at which its write ended.
type Table = HashMap<(DriveId, DataId), (Partition, Option<Instant>), FixedState>;

/// The shards that peers have stored on this node. A shard stays listed until a command references it, or until the job
/// that deletes orphans has examined it. These are the only orphans that a peer's failure can leave, so they can be
/// found without a scan.
#[derive(Debug, Default)]
pub struct Arrivals([Mutex<Table>; TABLES]);

impl Arrivals {
    fn table(&self, data_id: DataId) -> MutexGuard<'_, Table> {
        self.0[(FixedState.hash_one(data_id.0) >> 32) as usize % TABLES].lock()
    }

    /// Adds a shard that is about to be stored. Returns false if the table is full.
    pub fn begin(&self, shard: UnconfirmedShard) -> bool {
        let mut table = self.table(shard.data_id);
        let has_room = table.len() < MAX_ARRIVALS / TABLES;
        if has_room {
            table.insert((shard.drive, shard.data_id), (shard.partition, None));
        }
        has_room
    }

    /// Records that a shard's write has ended, successfully or not.
    pub fn end(&self, shard: UnconfirmedShard) {
        if let Some((_, ended)) = self
            .table(shard.data_id)
            .get_mut(&(shard.drive, shard.data_id))
        {
            *ended = Some(now());
        }
    }

    /// Forgets a shard that is now referenced by the metadata, queued for deletion, or deleted. Does nothing if the
    /// shard is still being written.
    pub fn remove(&self, drive: DriveId, data_id: DataId) {
        let mut table = self.table(data_id);
        if table
            .get(&(drive, data_id))
            .is_some_and(|(_, ended)| ended.is_some())
        {
            table.remove(&(drive, data_id));
        }
    }

    /// Whether a shard is still listed.
    pub fn contains(&self, shard: UnconfirmedShard) -> bool {
        let table = self.table(shard.data_id);
        table.contains_key(&(shard.drive, shard.data_id))
    }

    /// Returns the shards whose writes ended at least `age` ago, in order.
    pub fn older_than(&self, age: Duration) -> Vec<UnconfirmedShard> {
        let mut shards = Vec::new();
        let now = now();
        for table in &self.0 {
            for (&(drive, data_id), &(partition, ended)) in table.lock().iter() {
                if ended.is_some_and(|ended| now - ended >= age) {
                    shards.push(UnconfirmedShard {
                        drive,
                        partition,
                        data_id,
                    });
                }
            }
        }
        shards.sort_unstable();
        shards
    }
}

/// The shards of this node that reads, here or at a peer, found missing or corrupt. The node verifies each before it
/// reports damage, because the read may have raced with a delete or a move.
#[derive(Debug, Default)]
pub struct Suspects(Mutex<BTreeMap<DriveId, BTreeSet<UnconfirmedShard>>>);

impl Suspects {
    /// Adds a shard. Returns false if its drive's queue is full.
    pub fn add(&self, shard: UnconfirmedShard) -> bool {
        let mut queues = self.0.lock();
        let queue = queues.entry(shard.drive).or_default();
        let has_room = queue.len() < MAX_SUSPECTS;
        if has_room {
            queue.insert(shard);
        }
        has_room
    }

    /// Returns up to `count` shards of a drive, starting after `after` and wrapping around at the end. The shards stay
    /// queued until they are removed.
    pub fn next(
        &self,
        drive: DriveId,
        after: Option<UnconfirmedShard>,
        count: usize,
    ) -> Vec<UnconfirmedShard> {
        let queues = self.0.lock();
        let Some(queue) = queues.get(&drive) else {
            return Vec::new();
        };

        let later = queue.range((
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        ));
        later
            .chain(queue)
            .take(count.min(queue.len()))
            .copied()
            .collect()
    }

    /// Removes a shard whose state is known.
    pub fn remove(&self, shard: &UnconfirmedShard) {
        if let Some(queue) = self.0.lock().get_mut(&shard.drive) {
            queue.remove(shard);
        }
    }

    /// Removes and returns all shards.
    #[cfg(test)]
    pub(crate) fn take_all(&self) -> Vec<UnconfirmedShard> {
        std::mem::take(&mut *self.0.lock())
            .into_values()
            .flatten()
            .collect()
    }

    /// The number of shards of a drive that are waiting for verification.
    pub fn waiting_on(&self, drive: DriveId) -> usize {
        self.0.lock().get(&drive).map_or(0, BTreeSet::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(drive: u16, number: usize) -> UnconfirmedShard {
        let data_id = DataId((number as u128).to_be_bytes());
        UnconfirmedShard {
            drive: DriveId::new(1, drive),
            partition: 0,
            data_id,
        }
    }

    #[test]
    fn a_suspect_that_stays_holds_up_neither_its_drive_nor_another() {
        let suspects = Suspects::default();
        assert!((0..MAX_SUSPECTS).all(|number| suspects.add(shard(1, number))));
        assert!(!suspects.add(shard(1, MAX_SUSPECTS)));
        assert!((0..3).all(|number| suspects.add(shard(2, number))));
        let next = |after, count| suspects.next(DriveId::new(1, 2), after, count);
        assert_eq!(next(None, 2), [shard(2, 0), shard(2, 1)]);
        assert_eq!(
            next(Some(shard(2, 1)), 9),
            [shard(2, 2), shard(2, 0), shard(2, 1)]
        );
    }
}
