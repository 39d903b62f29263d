//! Decides whether a blob with damaged shards can still be read. A damaged shard may have lost only
//! some of its blocks, so each stripe is checked separately.

use std::rc::Rc;

use super::run::{Run, is_damage, read_run};
use crate::budget::BudgetClass;
use crate::erasure::Position;
use crate::error::Result;
use crate::frame::block_count;
use crate::limits::{BLOCK_BYTES, REBUILD_BLOCKS};
use crate::shard::{BlobRef, Hold, Holder, ShardReader, ShardStore};

/// What is known of one shard.
#[derive(Clone)]
pub enum Source {
    /// None of the shard's blocks are available.
    Absent,
    /// All of the shard's blocks are assumed to be intact, without being read.
    Trusted,
    /// The shard is read to find out which of its blocks are intact.
    Damaged(Holder),
}

/// Whether every stripe of a blob has k intact blocks. `sources` has an entry for each shard. Only the damaged shards
/// are read.
///
/// # Errors
/// Fails if a drive or node does not respond, or if no memory is available. The answer is then unknown.
pub async fn is_recoverable(store: &ShardStore, blob: BlobRef, sources: &[Source]) -> Result<bool> {
    let layout = blob.layout();
    let mut readers = Vec::new();
    for (index, source) in (0..).zip(sources) {
        if let Source::Damaged(holder) = source {
            readers.push((
                index,
                Rc::new(ShardReader::new(holder, blob, index, Hold::All, None)),
            ));
        }
    }

    let _held = store
        .budget()
        .background_holder()
        .acquire(BudgetClass::Large, REBUILD_BLOCKS * BLOCK_BYTES)
        .await?;

    let stripe_count = block_count(layout.shard_payload(0));
    for first in (0..stripe_count).step_by(REBUILD_BLOCKS) {
        let stripes = first..stripe_count.min(first + REBUILD_BLOCKS as u64);
        let mut known_blocks: Vec<usize> = stripes
            .clone()
            .map(|stripe| count_known_blocks(&blob, sources, stripe))
            .collect();

        for (index, reader) in &readers {
            let read = read_run(store.clone(), reader.clone(), blob, *index, stripes.clone());
            let run = match read.await {
                Err(error) if is_damage(&error) => Run::default(),
                run => run?,
            };
            for (stripe, count) in stripes.clone().zip(&mut known_blocks) {
                *count += usize::from(run.block(stripe).is_some());
            }
        }

        if known_blocks
            .iter()
            .any(|count| *count < blob.profile.k.into())
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Counts the blocks of a stripe that are known without reading them.
fn count_known_blocks(blob: &BlobRef, sources: &[Source], stripe: u64) -> usize {
    let mut known_blocks = 0;
    for (index, source) in (0..).zip(sources) {
        let shard = blob.shard_at(index);
        // If a data shard ends before this stripe, its block is known to be empty, even if the shard is lost.
        let is_empty = blob.layout().payload(Position { shard, stripe }) == 0;
        if is_empty || matches!(source, Source::Trusted) {
            known_blocks += 1;
        }
    }
    known_blocks
}
