//! Rebuilds the metadata store from the newest intact checkpoint and the log.
//!
//! The log and the vote are kept, so a rebuild needs no quorum. A running node rebuilds up to the entry that it had
//! applied, and rejects requests in the meantime. After a crash during a rebuild, the store contains either the old
//! rows, or the new rows as of some entry.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use engine::io::{Permit, Semaphore, Spool, mailbox, now, sleep};

use super::checkpoint::{self, Checkpoint};
use super::{RaftStatus, is_unreadable, log_error};
use crate::consensus::applied_state::AppliedState;
use crate::consensus::applier::{ApplierHandle, OnFatal, Store};
use crate::consensus::feed::Progress;
use crate::consensus::snapshot::Source;
use crate::consensus::types::LogId;
use crate::consensus::wal::Wal;
use crate::limits::DURABILITY_INTERVAL;
use crate::{Error, Result};

/// Returns the index of the entry after `last`.
pub fn next_index(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

/// Applies the entries after `last`, up to `target`, to a store that has no other user.
pub async fn replay(
    wal: &Wal,
    store: Arc<dyn Store>,
    last: Option<LogId>,
    target: Option<LogId>,
) -> Result<()> {
    let (sender, receiver) = mailbox(2);
    let replayed = store.replay(receiver);

    let mut next = next_index(last);
    let end = next_index(target);
    while next < end {
        let entries = wal.read_some(next, end).await.map_err(log_error)?;
        next += entries.len() as u64;
        if sender.send(entries).await.is_err() {
            break;
        }
    }

    drop(sender);
    replayed.await
}

/// Finds the newest intact checkpoint that the log continues; `None` if the log is complete without one.
///
/// # Errors
/// Returns [`Error::Lost`] if there is no such checkpoint, or if the log after it is damaged.
pub async fn find_base(wal: &Wal, cause: &Error) -> Result<Option<Checkpoint>> {
    let directory = &wal.config().directory;
    let mut indexes = checkpoint::list(directory).await.map_err(log_error)?;
    let mut base = None;
    while base.is_none()
        && let Some(index) = indexes.pop()
    {
        let path = checkpoint::path(directory, index);
        match Checkpoint::verify(&path).await {
            Ok(found) => base = wal.continues(Some(found.last)).then_some(found),
            // Lack of permission or of file descriptors is not damage.
            Err(error) if error.raw_os_error().is_some() && !is_unreadable(&error) => {
                return Err(log_error(error));
            }
            Err(error) => tracing::error!(%error, "cannot use {}", path.display()),
        }
    }

    let last = base.as_ref().map(|base| base.last);
    if !wal.continues(last) {
        return Err(Error::Lost(format!(
            "{cause}, and {} has no intact checkpoint to rebuild it from",
            directory.display()
        )));
    }

    // Read the committed entries now, so that a damaged log is found before the store is replaced.
    let mut next = next_index(last);
    let end = next_index(wal.committed());
    while next < end {
        next += wal.read_some(next, end).await.map_err(log_error)?.len() as u64;
    }
    Ok(base)
}

/// Rebuilds a store that has no other user, at least up to `target`.
///
/// # Errors
/// Fails like [`find_base`], in which case the store is unchanged. Also fails on a disk error.
pub async fn rebuild(
    wal: &Wal,
    store: Arc<dyn Store>,
    target: Option<LogId>,
    cause: &Error,
) -> Result<()> {
    engine::reach!("store-rebuilt");
    let began = now();
    let base = find_base(wal, cause).await?;
    tracing::warn!("{cause}: rebuilding it from the checkpoint and the log");

    let source: Option<Source> = match &base {
        Some(base) => Some(Box::new(Spool::open(&base.path).await.map_err(log_error)?)),
        None => None,
    };
    store.clone().restore(source).await?;

    let last = base.map(|base| base.last);
    replay(wal, store, last, target).await?;

    let seconds = began.elapsed().as_secs_f64();
    tracing::info!("rebuilt the metadata store in {seconds:.1} s");
    Ok(())
}

/// Rebuilds the store of a running node.
pub struct Rebuilder {
    pub wal: Wal,
    pub applier: ApplierHandle,
    pub progress: Arc<Progress>,
    /// See [`crate::GroupConfig::on_lost`].
    pub on_lost: OnFatal,
    pub on_fatal: OnFatal,
    /// A mutex that is held while the rows or the checkpoints are replaced.
    pub lock: Semaphore,
    pub rebuilds: Cell<u64>,
}

impl Rebuilder {
    /// Rebuilds the store up to the committed entry, before Raft starts.
    pub async fn rebuild_at_start(&self, cause: Error) -> Result<AppliedState> {
        self.applier.close(cause.clone()).await?;
        let target = self.wal.committed();
        rebuild(&self.wal, self.applier.store(), target, &cause).await?;
        self.applier.reopen().await
    }

    /// Rebuilds the store if it is damaged, and terminates the process if the rebuild fails. No other rebuild begins
    /// until the returned permit is dropped.
    pub async fn heal(&self) -> Result<Permit> {
        let permit = self.lock.acquire(1).await;
        let Some(cause) = self.applier.damage() else {
            return Ok(permit);
        };

        self.progress.durability.lock().is_rebuilding = true;
        let rebuilt = async {
            let applied = self.applier.close(cause.clone()).await?;
            rebuild(&self.wal, self.applier.store(), applied.last, &cause).await?;
            self.applier.reopen().await
        };
        if let Err(error) = rebuilt.await {
            match &error {
                Error::Lost(why) => (self.on_lost)(why),
                other => (self.on_fatal)(&format!("cannot rebuild the metadata store: {other}")),
            }
            return Err(error);
        }

        self.rebuilds.update(|count| count + 1);
        self.progress.durability.lock().is_rebuilding = false;
        Ok(permit)
    }

    /// Reads the store's files from the disk, to find damage that the caches hide, and rebuilds the store if needed.
    pub async fn scrub(&self) -> Result<()> {
        match self.applier.store().scrub_files().await {
            Err(cause @ Error::StoreDamaged(_)) => {
                self.applier.close(cause).await?;
                self.heal().await.map(drop)
            }
            result => result,
        }
    }

    /// Rebuilds the store whenever a read finds damage, until Raft stops.
    pub async fn watch(self: Rc<Self>, raft: impl RaftStatus) {
        while raft.is_running() && self.heal().await.is_ok() {
            sleep(DURABILITY_INTERVAL).await;
        }
    }
}
