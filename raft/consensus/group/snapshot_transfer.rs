//! Snapshot transfer to a member that needs entries which the leader has already purged.
//!
//! The leader exports its rows to a temporary file and sends it in chunks, several at a time. The member spools the
//! chunks to its own temporary file, and then replaces its rows. An interrupted transfer resumes at the last offset, as
//! long as both files still exist.
//!
//! The leader keeps the log after the snapshot until the member has caught up. Otherwise those
//! entries could be purged during a slow transfer, and the member would need one snapshot after
//! another.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{Instant, Spool, now, random_u64, sleep, spawn};

use super::message::{SnapshotAck, SnapshotChunk};
use crate::consensus::applied_state::AppliedState;
use crate::consensus::applier::ApplierHandle;
use crate::consensus::types::{LogId, Vote};
use crate::limits::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNKS_IN_FLIGHT, TRANSFER_STALL_TIMEOUT};

/// The longest snapshot that a member accepts, in bytes.
const LENGTH_MAX: u64 = 1 << 40;
/// Interval between checks of whether an exported snapshot is still in use.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A snapshot of this node's rows, exported for sending.
pub struct Outgoing {
    applied: AppliedState,
    number: u64,
    length: u64,
    rows: Spool,
    /// When a transfer last asked for this snapshot.
    last_requested: Cell<Instant>,
}

impl Outgoing {
    /// Returns the last entry that the snapshot covers.
    pub fn last(&self) -> Option<LogId> {
        self.applied.last
    }

    /// Returns the header and bytes of the chunk at `offset`. If `offset` is `None`, returns an empty chunk, which
    /// queries the member's offset.
    pub async fn chunk(
        &self,
        vote: Vote,
        offset: Option<u64>,
    ) -> io::Result<(SnapshotChunk, Vec<u8>)> {
        let bytes = match offset {
            Some(offset) => self.rows.read_at(offset, SNAPSHOT_CHUNK_BYTES).await?,
            None => Vec::new(),
        };

        let number = self.number;
        let length = self.length;
        let applied = self.applied.to_row();
        let offset = offset.unwrap_or_default();
        Ok((
            SnapshotChunk {
                vote: vote.into(),
                number,
                applied,
                length,
                offset,
            },
            bytes,
        ))
    }

    /// Returns the snapshot's total length, in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }
}

/// Caches the latest exported snapshot while it is being sent, so that concurrent transfers share it.
#[derive(Clone)]
pub struct Outbox {
    applier: ApplierHandle,
    dir: PathBuf,
    latest: Rc<RefCell<Option<Rc<Outgoing>>>>,
    /// The members that are receiving a snapshot, or are catching up after installing one.
    receivers: Rc<RefCell<BTreeMap<u64, Receiver>>>,
}

/// A member that needs the entries after `index`.
struct Receiver {
    index: u64,
    /// When the member last made progress.
    last_progress: Instant,
    /// The running transfer holds a clone, so the reference count shows whether the transfer is still running.
    transfer: Rc<()>,
}

impl Outbox {
    /// Keeps the entries after `last` for a member, until the returned guard is dropped and the member has caught up.
    pub fn keep_log(&self, member: u64, last: Option<LogId>) -> Rc<()> {
        let index = last.map_or(0, |last| last.index);
        let transfer = Rc::new(());
        self.receivers.borrow_mut().insert(
            member,
            Receiver {
                index,
                last_progress: now(),
                transfer: transfer.clone(),
            },
        );
        transfer
    }

    /// Returns the lowest index after which a member still needs the log. `snapshot` is the index of the latest
    /// snapshot, and `matched` returns the last entry of a member's log.
    pub fn needed_after(
        &self,
        snapshot: u64,
        matched: impl Fn(u64) -> Option<LogId>,
    ) -> Option<u64> {
        let mut receivers = self.receivers.borrow_mut();
        receivers.retain(|member, receiver| {
            let matched = matched(*member).map_or(0, |id| id.index);
            let is_sending = Rc::strong_count(&receiver.transfer) > 1;
            if is_sending || matched > receiver.index {
                receiver.index = receiver.index.max(matched);
                receiver.last_progress = now();
            }

            // Forget a member once its transfer has ended and it has either caught up or stalled.
            is_sending
                || (receiver.index < snapshot
                    && receiver.last_progress.elapsed() < TRANSFER_STALL_TIMEOUT)
        });
        receivers.values().map(|receiver| receiver.index).min()
    }

    /// Creates an outbox whose temporary files are on the file system of `dir`.
    pub fn new(applier: ApplierHandle, dir: PathBuf) -> Outbox {
        Outbox {
            applier,
            dir,
            latest: Rc::default(),
            receivers: Rc::default(),
        }
    }

    /// Returns a snapshot that covers at least the entries up to `last`, exporting one if necessary.
    pub async fn snapshot(&self, last: Option<LogId>) -> io::Result<Rc<Outgoing>> {
        let latest = self.latest.borrow().clone();
        if let Some(latest) = latest.filter(|latest| latest.last() >= last) {
            latest.last_requested.set(now());
            return Ok(latest);
        }

        let rows = Spool::create(&self.dir).await?;
        let applied = self.applier.export(Box::new(rows.clone()), None).await?;
        let length = rows.len().await?;
        let outgoing = Rc::new(Outgoing {
            applied,
            number: random_u64(),
            length,
            rows,
            last_requested: Cell::new(now()),
        });

        *self.latest.borrow_mut() = Some(outgoing.clone());
        spawn(release(self.latest.clone(), outgoing.number));
        Ok(outgoing)
    }
}

/// Drops the cached snapshot `number`, which frees its disk space, once no transfer uses it.
async fn release(latest: Rc<RefCell<Option<Rc<Outgoing>>>>, number: u64) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let mut latest = latest.borrow_mut();
        let Some(rows) = latest.as_ref().filter(|rows| rows.number == number) else {
            return;
        };

        // A leader without a quorum interrupts its transfers for several seconds at a time, so keep a snapshot that was
        // requested recently.
        let may_resume = rows.last_requested.get().elapsed() < CHECK_INTERVAL / 2;
        if Rc::strong_count(rows) == 1 && !may_resume {
            *latest = None;
            return;
        }
    }
}

/// The snapshot that this node is receiving.
pub struct Incoming {
    number: u64,
    applied: AppliedState,
    length: u64,
    received: u64,
    rows: Spool,
}

impl Incoming {
    /// Starts receiving the snapshot that `chunk` belongs to.
    ///
    /// # Errors
    /// Fails if the chunk's header is invalid, or the temporary file cannot be created.
    pub async fn begin(chunk: &SnapshotChunk, dir: &std::path::Path) -> io::Result<Incoming> {
        if chunk.length > LENGTH_MAX {
            return Err(invalid_data(
                "the snapshot's length exceeds the limit of 1 TiB",
            ));
        }
        let applied = AppliedState::from_row(&chunk.applied)
            .map_err(|error| invalid_data(&error.to_string()))?;

        let rows = Spool::create(dir).await?;
        Ok(Incoming {
            number: chunk.number,
            applied,
            length: chunk.length,
            received: 0,
            rows,
        })
    }

    /// Returns whether `chunk` belongs to this snapshot.
    pub fn matches(&self, chunk: &SnapshotChunk) -> bool {
        self.number == chunk.number
    }

    /// Writes a chunk if it is the next in order. Returns the number of bytes received so far.
    pub async fn write_chunk(
        &mut self,
        chunk: &SnapshotChunk,
        bytes: &[u8],
    ) -> io::Result<SnapshotAck> {
        let len = bytes.len() as u64;
        if len > 0 && chunk.offset == self.received && len <= self.length - self.received {
            self.rows.write_at(self.received, bytes.to_vec()).await?;
            self.received += len;
        }
        Ok(SnapshotAck {
            bytes: self.received,
            vote: None,
            window: SNAPSHOT_CHUNKS_IN_FLIGHT as u32,
        })
    }

    /// Returns the applied state and the rows, once all chunks have arrived.
    pub fn complete(&self) -> Option<(AppliedState, Spool)> {
        (self.received == self.length).then(|| (self.applied.clone(), self.rows.clone()))
    }
}

fn invalid_data(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
}
