//! Reads a small blob from one of its copies, which are shards that each hold the whole blob. If the read is slow,
//! another copy is read concurrently (a hedged read).

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use futures_lite::future::{or, pending};
use smallvec::SmallVec;

use super::hedge::{Event, Reads, Run};
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::io::timeout;
use crate::shard::{BlobRef, Hold, Holder, ShardReader};

/// The copies of a small blob that have not been tried yet.
#[derive(Default)]
pub(super) struct Copies {
    /// The copies to try, last first, each with its index in the blob's drive list.
    pub(super) untried: SmallVec<(u8, Holder), 2>,
    /// The copies whose reads were slower than a hedged read. They are retried if all other copies fail.
    pub(super) overtaken: Vec<ShardReader>,
    /// The last error other than "not found", which is returned if no copy can be read.
    pub(super) last_error: Option<Error>,
}

impl Copies {
    /// Reads blocks from `first`, and hedges with the other copies if that is slow. The copy that succeeds becomes
    /// `first`.
    pub(super) async fn read(
        &mut self,
        blob: BlobRef,
        first: &mut ShardReader,
        blocks: Range<u64>,
    ) -> Result<(Buf, usize)> {
        let (winner, read) = {
            let mut read = pin!(first.read(blocks.clone()));
            if self.untried.is_empty() {
                return read.await;
            }
            if let Ok(result) = timeout(first.hedge_delay(), &mut read).await {
                return result;
            }

            let hedged = Box::pin(async {
                let (shard, run) = self.hedge(blob, blocks).await;
                (Some(shard), Ok((run.buf, run.start)))
            });
            or(async { (None, read.await) }, hedged).await
        };

        if let Some(winner) = winner {
            self.overtaken.push(std::mem::replace(first, winner));
        }
        read
    }

    /// Starts reading another copy whenever a read is slow or fails, and returns the result of the first read that
    /// succeeds. If all of them fail, this function never returns, so the original read determines the result.
    async fn hedge(&mut self, blob: BlobRef, blocks: Range<u64>) -> (ShardReader, Run) {
        let mut reads = Reads::default();
        let mut untried = (0..self.untried.len()).rev();
        loop {
            if let Some(position) = untried.next() {
                let reader = open_copy(blob, &self.untried[position]);
                reads.start(position as u8, Rc::new(reader), blocks.clone());
            }

            match reads.next().await {
                Some((position, Event::Done(Ok(run)))) => {
                    return (open_copy(blob, &self.untried.remove(position.into())), run);
                }
                Some(_) => {}
                None => return pending().await,
            }
        }
    }
}

/// Creates a reader for one of [`Copies::untried`].
pub(super) fn open_copy(blob: BlobRef, (index, holder): &(u8, Holder)) -> ShardReader {
    ShardReader::new(holder, blob, *index, Hold::Extents, None)
}
