//! Reads the sources of several moves together, so that a hard drive seeks once for neighbouring shards.
//!
//! It only saves reads: [`super::rebuild_shard`] reads whatever is missing or corrupt again, and reports it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::{source_order, stripes_per_step, working_bytes};
use crate::blob::run::{Run, blocks_of_shard};
use crate::budget::{BudgetPermit, Class};
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::io::{spawn, timeout};
use crate::limits::BLOCK_BYTES;
use crate::placement::{DriveId, Profile};
use crate::shard::{BlobRef, Drive, ExpectedShard, Holder, ShardStore};

/// The moves do not wait longer for a drive, because other shards may serve them as well.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A shard that will be copied or rebuilt.
pub struct Move {
    /// Its blob.
    pub blob: BlobRef,
    /// All shards of the blob.
    pub holders: Vec<Holder>,
    /// Its index among them.
    pub index: u8,
}

/// The verified sources of one move.
#[derive(Default)]
pub struct Prefetched {
    /// Each with the index of its shard.
    pub(super) runs: Vec<(u8, Run)>,
    /// Covers all that the moves of a batch need, so that none waits for memory while it holds some.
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

/// The most that one call of [`prefetch`] may read from a drive, if it includes a blob of this profile, bytes.
pub fn batch_bytes(profile: Profile) -> u64 {
    (stripes_per_step(profile) * BLOCK_BYTES) as u64
}

/// Returns one of the drives that seek among those that a move of the shard with this index reads. Moves that read the same drives
/// get the same one.
pub fn hard_drive_source(holders: &[Holder], profile: Profile, index: u8) -> Option<DriveId> {
    let drives =
        needed_sources(holders, profile, index).map(|source| &holders[usize::from(source)].drive);
    drives.filter(|drive| drive.seeks()).map(Drive::id).min()
}

/// The indices of the shards that a move reads if all goes well.
fn needed_sources(holders: &[Holder], profile: Profile, index: u8) -> impl Iterator<Item = u8> {
    let order = source_order(holders, index);
    let is_copy = order.first() == Some(&index);
    let count = if is_copy { 1 } else { profile.k };
    order.into_iter().take(count.into())
}

impl Move {
    /// See [`needed_sources`]. Each comes with its drive.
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

    /// The framed length of the blob's longest shard, bytes.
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
        // Parity is padded.
        bytes(0).max(bytes(blob.profile.shards() as u8 - 1))
    }
}

/// Reads the sources that the moves have on drives that seek, all drives at the same time. Returns the blocks for each move, in
/// order. The sum of [`Move::shard_bytes`] must not exceed [`batch_bytes`].
///
/// # Errors
/// [`Error::Busy`] if there is no memory.
pub async fn prefetch(store: &ShardStore, moves: &[Move]) -> Result<Vec<Prefetched>> {
    let need = |one: &Move| working_bytes(&one.blob, Move::shard_bytes(one.blob) as usize);
    let holder = store.budget().background_holder();
    let memory = Rc::new(
        holder
            .acquire(Class::Large, moves.iter().map(need).sum())
            .await?,
    );
    // For each drive: its shards, and the position of each one's move.
    let mut by_drive: BTreeMap<DriveId, (Drive, Vec<ExpectedShard>, Vec<usize>)> = BTreeMap::new();
    for (position, one) in moves.iter().enumerate() {
        for (drive, shard) in one
            .sources()
            .filter(|(drive, shard)| drive.seeks() && shard.bytes() > 0)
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

/// Returns the index and the blocks of each shard; `None` for one that is not intact.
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
