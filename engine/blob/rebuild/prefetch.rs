//! Reads the sources of several moves together, so that a hard drive seeks once for neighbouring shards. A *move* is
//! the copying or rebuilding of one shard.
//!
//! Prefetching is only an optimisation: [`super::rebuild_shard`] reads missing or corrupt shards again, and reports
//! them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::{source_order, stripes_per_step, working_bytes};
use crate::blob::run::{Run, blocks_of_shard};
use crate::budget::{BudgetClass, BudgetPermit};
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::io::{spawn, timeout};
use crate::limits::BLOCK_BYTES;
use crate::placement::{DriveId, Profile};
use crate::shard::{BlobRef, Drive, ExpectedShard, Holder, ShardStore};

/// How long the moves wait for one drive. The wait is limited because other shards may be able to serve as sources.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A shard that will be copied or rebuilt.
pub struct Move {
    /// The blob that the shard belongs to.
    pub blob: BlobRef,
    /// All shards of the blob.
    pub holders: Vec<Holder>,
    /// The index of the shard in `holders`.
    pub index: u8,
}

/// The verified sources of one move.
#[derive(Default)]
pub struct Prefetched {
    /// The runs that were read, each with the index of its shard.
    pub(super) runs: Vec<(u8, Run)>,
    /// All the memory that the moves of the batch need, so that no move waits for memory while it holds some.
    memory: Option<Rc<BudgetPermit>>,
}

impl Prefetched {
    pub(super) fn has_shard(&self, index: u8) -> bool {
        self.runs.iter().any(|(other, _)| *other == index)
    }

    pub(super) fn has_memory(&self) -> bool {
        self.memory.is_some()
    }
}

/// Returns the most bytes that one call of [`prefetch`] may read from a drive, if the call includes a blob of this
/// profile.
pub fn batch_bytes(profile: Profile) -> u64 {
    (stripes_per_step(profile) * BLOCK_BYTES) as u64
}

/// Returns the hard drive with the lowest id among the drives that a move of shard `index` reads, if there is one.
/// Moves that read the same drives therefore get the same result.
pub fn hard_drive_source(holders: &[Holder], profile: Profile, index: u8) -> Option<DriveId> {
    let drives =
        needed_sources(holders, profile, index).map(|source| &holders[usize::from(source)].drive);
    drives
        .filter(|drive| drive.may_be_hdd())
        .map(Drive::id)
        .min()
}

/// Returns the indices of the shards that a move reads if no read fails.
fn needed_sources(holders: &[Holder], profile: Profile, index: u8) -> impl Iterator<Item = u8> {
    let order = source_order(holders, index);
    let is_copy = order.first() == Some(&index);
    let count = if is_copy { 1 } else { profile.k };
    order.into_iter().take(count.into())
}

impl Move {
    /// Returns the shards that [`needed_sources`] selects, each with its drive.
    fn sources(&self) -> impl Iterator<Item = (&Drive, ExpectedShard)> {
        needed_sources(&self.holders, self.blob.profile, self.index).map(|index| {
            let holder = &self.holders[usize::from(index)];
            let shard = ExpectedShard {
                blob: self.blob,
                stored_as: holder.stored_as.unwrap_or(self.blob.data_id),
                index,
            };
            (&holder.drive, shard)
        })
    }

    /// Returns the framed length of the blob's longest shard, in bytes.
    pub fn shard_bytes(blob: BlobRef) -> u64 {
        let bytes = |index| {
            let stored_as = blob.data_id;
            ExpectedShard {
                blob,
                stored_as,
                index,
            }
            .bytes()
        };
        // A parity shard is padded, so it can be longer than the first data shard.
        bytes(0).max(bytes(blob.profile.shards() as u8 - 1))
    }
}

/// Reads the source shards that `moves` have on hard drives, from all drives concurrently. Returns the blocks for each
/// move, in order. The sum of [`Move::shard_bytes`] must not exceed [`batch_bytes`].
///
/// # Errors
/// Returns [`Error::Busy`] if no memory is available.
pub async fn prefetch(store: &ShardStore, moves: &[Move]) -> Result<Vec<Prefetched>> {
    let need =
        |planned: &Move| working_bytes(&planned.blob, Move::shard_bytes(planned.blob) as usize);
    let holder = store.budget().background_holder();
    let memory = Rc::new(
        holder
            .acquire(BudgetClass::Large, moves.iter().map(need).sum())
            .await?,
    );

    // Group the source shards by drive, and remember each shard's move by its position in `moves`.
    let mut by_drive: BTreeMap<DriveId, (Drive, Vec<ExpectedShard>, Vec<usize>)> = BTreeMap::new();
    for (position, planned) in moves.iter().enumerate() {
        for (drive, shard) in planned
            .sources()
            .filter(|(drive, shard)| drive.may_be_hdd() && shard.bytes() > 0)
        {
            let (_, shards, positions) = by_drive
                .entry(drive.id())
                .or_insert_with(|| (drive.clone(), Vec::new(), Vec::new()));
            shards.push(shard);
            positions.push(position);
        }
    }

    let tasks: Vec<_> = by_drive
        .into_iter()
        .map(|(id, (drive, shards, positions))| (id, positions, spawn(read_runs(drive, shards))))
        .collect();

    let with_memory = |_| Prefetched {
        runs: Vec::new(),
        memory: Some(memory.clone()),
    };
    let mut prefetched: Vec<_> = moves.iter().map(with_memory).collect();
    for (drive, positions, task) in tasks {
        match task.await.unwrap_or(Err(Error::Closed)) {
            Ok(runs) => {
                for (position, run) in positions.into_iter().zip(runs) {
                    prefetched[position].runs.extend(run);
                }
            }
            Err(error) => {
                tracing::debug!(%drive, %error, "cannot read shards together; reading them one by one")
            }
        }
    }
    Ok(prefetched)
}

/// Reads `shards` from one drive. Returns the index and the blocks of each shard, or `None` for a shard that is not
/// intact.
async fn read_runs(drive: Drive, shards: Vec<ExpectedShard>) -> Result<Vec<Option<(u8, Run)>>> {
    let all = timeout(PREFETCH_TIMEOUT, drive.read_all(&shards)).await;
    let all = all.unwrap_or(Err(Error::Busy("the drive is too slow")))?;

    let mut rest = &all[..];
    let mut runs = Vec::new();
    for shard in shards {
        let ExpectedShard { blob, index, .. } = shard;
        let (framed, after) = rest.split_at(shard.bytes() as usize);
        rest = after;
        let mut buf = Buf::with_capacity(framed.len());
        buf.set_len(framed.len());
        buf.copy_from_slice(framed);

        let mut run = Run::default();
        let stripes = 0..blocks_of_shard(&blob, index);
        let verified = run.add(buf, 0, blob, blob.shard_at(index), stripes).await;
        runs.push(verified.is_ok().then_some((index, run)));
    }
    Ok(runs)
}
