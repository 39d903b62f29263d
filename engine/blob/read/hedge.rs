//! Runs concurrent shard reads and reports slow ones, so that the caller can start a hedged read. A slow read is not
//! cancelled, because the other shards may turn out to be unreadable.

use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::task::Poll;

use futures_lite::future::BoxedLocal;

use crate::buf::Buf;
use crate::error::Result;
use crate::io::{Instant, now, timeout};
use crate::shard::ShardReader;

/// Reads in flight. Dropping this cancels them.
#[derive(Default)]
pub(super) struct Reads(Vec<Read>);

struct Read {
    index: u8,
    stripes: Range<u64>,
    /// `None` once the read was reported as late.
    late_at: Option<Instant>,
    blocks: BoxedLocal<Result<(Buf, usize)>>,
}

/// Consecutive blocks of one shard, not yet verified.
pub(super) struct Run {
    pub(super) stripes: Range<u64>,
    pub(super) buf: Buf,
    /// The offset of the first block in `buf`.
    pub(super) start: usize,
}

/// An event of one read.
pub(super) enum Event {
    /// The read is taking longer than usual.
    Late,
    /// The read has ended.
    Done(Result<Run>),
}

impl Reads {
    /// Adds a read of the shard with this index. It makes progress during [`Reads::next`].
    pub(super) fn start(&mut self, index: u8, shard: Rc<ShardReader>, stripes: Range<u64>) {
        let late_at = Some(now() + shard.hedge_delay());
        let stripes_to_read = stripes.clone();
        let blocks = Box::pin(async move { shard.read(stripes_to_read).await });
        self.0.push(Read {
            index,
            stripes,
            late_at,
            blocks,
        });
    }

    /// Waits for the next event, and returns it with its shard index. Returns `None` if no read is in flight.
    pub(super) async fn next(&mut self) -> Option<(u8, Event)> {
        if self.0.is_empty() {
            return None;
        }

        let deadlines = self
            .0
            .iter()
            .enumerate()
            .filter_map(|(position, read)| Some((read.late_at?, position)));
        let Some((late_at, position)) = deadlines.min() else {
            return Some(self.next_done().await);
        };

        if let Ok(done) = timeout(late_at - now(), self.next_done()).await {
            return Some(done);
        }
        let late_read = &mut self.0[position];
        late_read.late_at = None;
        Some((late_read.index, Event::Late))
    }

    async fn next_done(&mut self) -> (u8, Event) {
        poll_fn(|cx| {
            for position in 0..self.0.len() {
                if let Poll::Ready(result) = self.0[position].blocks.as_mut().poll(cx) {
                    let Read { index, stripes, .. } = self.0.remove(position);
                    let run = result.map(|(buf, start)| Run {
                        stripes,
                        buf,
                        start,
                    });
                    return Poll::Ready((index, Event::Done(run)));
                }
            }
            Poll::Pending
        })
        .await
    }
}
