//! Reads a run of consecutive blocks of one shard and verifies each, for rebuilding and for
//! confirming damage. A bad block or an unreadable sector affects only the stripe that it belongs to.

use std::ops::Range;
use std::rc::Rc;

use crate::budget::BudgetClass;
use crate::buf::Buf;
use crate::erasure::Position;
use crate::error::{Corrupt, Error, IoOperation, Result};
use crate::frame::{BlockId, Content, block_count, block_len, content_of, verify_block};
use crate::io;
use crate::limits::{BLOCK_BYTES, REBUILD_BLOCKS};
use crate::shard::{BlobRef, Drive, Holder, ShardReader, ShardStore};

/// The intact blocks of a run.
#[derive(Default)]
pub(super) struct Run {
    buffers: Vec<Buf>,
    /// The location of each intact block.
    blocks: Vec<IntactBlock>,
}

struct IntactBlock {
    stripe: u64,
    /// The index in [`Run::buffers`].
    buffer: usize,
    /// The block's bytes in that buffer.
    range: Range<usize>,
}

impl Run {
    /// The framed block of a stripe, if it is intact.
    pub(super) fn block(&self, stripe: u64) -> Option<&[u8]> {
        let block = self.blocks.iter().find(|block| block.stripe == stripe)?;
        Some(&self.buffers[block.buffer][block.range.clone()])
    }

    /// The total size of the intact blocks, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.blocks.iter().map(|block| block.range.len()).sum()
    }

    /// Reads `stripes`, and keeps the intact blocks.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if any block is not intact, or the error of the read.
    async fn read(
        &mut self,
        reader: &ShardReader,
        blob: BlobRef,
        shard: u8,
        stripes: Range<u64>,
    ) -> Result<()> {
        let (buf, start) = reader.read(stripes.clone()).await?;
        self.add(buf, start, blob, shard, stripes).await
    }

    /// Keeps the intact blocks of `stripes`, which begin at `start` in `buf`.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if any block is not intact. The other blocks are still kept.
    pub(super) async fn add(
        &mut self,
        buf: Buf,
        start: usize,
        blob: BlobRef,
        shard: u8,
        stripes: Range<u64>,
    ) -> Result<()> {
        let layout = blob.layout();
        let mut result = Ok(());
        for (stripe, from) in stripes.zip((start..).step_by(BLOCK_BYTES)) {
            let payload = layout.payload(Position { shard, stripe });
            let range = from..from + block_len(payload);
            let id = BlockId {
                data_id: blob.data_id,
                shard,
                block: stripe as u32,
            };

            match buf.get(range.clone()).map(|block| verify_block(block, id)) {
                Some(Ok(content)) if content.payload.len() == payload => {
                    self.blocks.push(IntactBlock {
                        stripe,
                        buffer: self.buffers.len(),
                        range,
                    })
                }
                _ => result = Err(Corrupt::Block(id.block).into()),
            }
            io::yield_if_needed().await;
        }

        self.buffers.push(buf);
        result
    }
}

/// Returns the content of a block of a [`Run`], or the empty content if the block's `payload` is 0 bytes. The checksum
/// is not computed again, because a run holds only verified blocks.
pub(super) fn verified(block: Option<&[u8]>, payload: usize, stripe: u64) -> Option<Content<'_>> {
    match payload {
        0 => Some(Content {
            payload: &[],
            tag: None,
        }),
        _ => content_of(block?, stripe as u32).ok(),
    }
}

pub(super) fn blocks_of_shard(blob: &BlobRef, index: u8) -> u64 {
    block_count(blob.layout().shard_payload(blob.shard_at(index)))
}

/// Reads the blocks that the shard with this index has in `stripes`, and reports the shard if any
/// block is bad.
///
/// # Errors
/// Returns the error of the read if no block is intact.
pub(super) async fn read_run(
    store: ShardStore,
    reader: Rc<ShardReader>,
    blob: BlobRef,
    index: u8,
    stripes: Range<u64>,
) -> Result<Run> {
    let mut run = Run::default();
    let shard = blob.shard_at(index);
    let stripes = stripes.start..stripes.end.min(blocks_of_shard(&blob, index));
    if stripes.is_empty() {
        return Ok(run);
    }

    let Err(error) = run.read(&reader, blob, shard, stripes.clone()).await else {
        return Ok(run);
    };
    store.note_failed_read(&reader, &error);

    // If the read failed as a whole, retry block by block, so that one bad sector does not cost the whole run.
    if run.buffers.is_empty() && matches!(error, Error::Io { .. } | Error::Corrupt(_)) {
        for stripe in stripes {
            // A block that fails is left out; the failure was reported above.
            run.read(&reader, blob, shard, stripe..stripe + 1)
                .await
                .ok();
        }
    }

    if run.blocks.is_empty() {
        Err(error)
    } else {
        Ok(run)
    }
}

/// The result of verifying a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every block is intact. Holds the number of bytes that were read.
    Intact(u64),
    /// The shard is missing, corrupt or unreadable.
    Damaged(Error),
}

/// How many times a failing run is read before its shard counts as damaged. A read error or a bad transfer may be
/// transient.
const ATTEMPTS: usize = 3;

/// Reads all blocks of the shard with this index, and verifies their checksums. It needs no keys.
///
/// # Errors
/// Fails if the drive is missing or faulty, or if the node is busy or stopping. The state of the shard is then unknown.
pub async fn verify_shard(
    store: &ShardStore,
    holder: &Holder,
    blob: BlobRef,
    index: u8,
) -> Result<Verdict> {
    let blocks = blocks_of_shard(&blob, index);
    let mut bytes_read = 0;
    let mut reader = ShardReader::background(holder, blob, index);
    let memory = store.budget().background_holder();

    let step = REBUILD_BLOCKS.max(4);
    for start in (0..blocks).step_by(step) {
        let stripes = start..blocks.min(start + step as u64);
        let len = blob.framed_bytes(blob.shard_at(index), &stripes);
        let held = memory
            .acquire(BudgetClass::Large, len + io::ALIGNMENT)
            .await?;

        for attempt in 1.. {
            match Run::default()
                .read(&reader, blob, blob.shard_at(index), stripes.clone())
                .await
            {
                Ok(()) => break,
                Err(error) if !is_damage(&error) => return Err(error),
                Err(_) if is_faulty(&holder.drive) => {
                    return Err(Error::Busy("the drive is faulty"));
                }
                Err(error) if attempt == ATTEMPTS => return Ok(Verdict::Damaged(error)),
                Err(error) => {
                    if attempt == 1 && !is_confined_to_shard(&error, &holder.drive).await {
                        return Err(Error::Busy("the drive is faulty"));
                    }
                    // A new reader locates the shard again, in case it has moved.
                    reader = ShardReader::background(holder, blob, index);
                }
            }
        }

        drop(held);
        bytes_read += len as u64;
    }
    Ok(Verdict::Intact(bytes_read))
}

/// Whether the drive still works although a read has failed. When a cable is pulled, every read
/// fails for seconds before the drive counts as faulty, but its shards are intact.
async fn is_confined_to_shard(error: &Error, drive: &Drive) -> bool {
    match (error, drive) {
        (Error::Io { kind, .. }, Drive::Local(drive)) if *kind != std::io::ErrorKind::NotFound => {
            drive.disk().confirm_working().await
        }
        _ => true,
    }
}

/// Whether the drive is faulty, so that a failed read does not prove that a shard is damaged. A
/// local drive that is only slow does not count.
fn is_faulty(drive: &Drive) -> bool {
    match drive {
        Drive::Local(drive) => drive.disk().fault().is_some(),
        Drive::Remote(_) => drive.is_avoided(),
    }
}

/// Whether a read error shows that the shard is damaged, rather than that this process is short of a resource such as
/// file descriptors.
pub fn is_damage(error: &Error) -> bool {
    match error {
        Error::NotFound | Error::Corrupt(_) => true,
        Error::Io { during, kind, .. } => {
            *during != IoOperation::OpenSegment || *kind == std::io::ErrorKind::NotFound
        }
        _ => false,
    }
}
