//! One copy of the metadata on a drive: a log of its own, which follows that of the data directory as a Raft follower
//! would, and the newest checkpoint.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use engine::drives::Disk;
use engine::io::{remove_file, sleep, sync_dir};
use engine::limits::FILE_CHECK_INTERVAL;
use futures_lite::future;
use openraft::storage::IOFlushed;

use super::Mirrors;
use crate::consensus::recovery::checkpoint::{self, Checkpoint};
use crate::consensus::recovery::rebuild::next_index;
use crate::consensus::recovery::{log_error, manifest};
use crate::consensus::types::LogId;
use crate::consensus::wal::{Wal, WalConfig};
use crate::limits::DURABILITY_INTERVAL;

/// A copy, and the task that keeps it up to date.
pub struct Mirror {
    /// The number of its drive.
    pub drive: u16,
    pub disk: Arc<Disk>,
    /// The last entry that is durable in it.
    pub durable: Cell<Option<LogId>>,
    /// Whether it has the checkpoint that its log continues, or needs none.
    has_base: Cell<bool>,
    /// Whether its last write brought it level with the data directory's log as of the beginning of that write.
    pub keeps_up: Cell<bool>,
    /// Whether a manifest may list it, so that writes and deletes must wait for it.
    pub is_required: Cell<bool>,
    pub is_stopped: Cell<bool>,
    /// Whether its task has ended, and no longer uses any file.
    pub has_ended: Cell<bool>,
    /// The last round of catching up that it has begun.
    pub round: Cell<u64>,
    log: RefCell<Option<Wal>>,
}

/// Appends about a megabyte of the entries that `target` lacks, and makes them durable.
pub async fn copy_entries(source: &Wal, target: &Wal) -> io::Result<()> {
    let last = target.last();
    let entries = source.read_some(next_index(last), u64::MAX).await?;
    // The source may have been truncated during the read.
    if source.continues(last) {
        target.append(entries, IOFlushed::noop())?;
        target.save_committed(source.committed().min(target.last()));
    }
    target.flush().await
}

/// Removes the files of a copy.
pub async fn remove_mirror(directory: &Path) -> io::Result<()> {
    let paths = checkpoint::list_files(directory).await?;
    for path in &paths {
        remove_file(path).await?;
    }
    if !paths.is_empty() {
        sync_dir(directory).await?;
    }
    Ok(())
}

impl Mirror {
    pub fn new(drive: u16, disk: Arc<Disk>) -> Mirror {
        Mirror {
            drive,
            disk,
            durable: Cell::default(),
            has_base: Cell::default(),
            keeps_up: Cell::default(),
            is_required: Cell::default(),
            is_stopped: Cell::default(),
            has_ended: Cell::default(),
            round: Cell::default(),
            log: RefCell::default(),
        }
    }

    /// Whether a manifest may list the copy, once it has the latest entries.
    pub fn is_fit(&self) -> bool {
        self.has_base.get() && self.keeps_up.get() && !self.is_stopped.get()
    }

    /// Returns the index up to which the copy is known to equal `primary`.
    pub fn matched_index(&self, primary: &Wal) -> u64 {
        let durable = self.durable.get().filter(|id| primary.continues(Some(*id)));
        durable.map_or(0, |id| id.index)
    }

    /// Whether its log cannot grow.
    pub fn is_full(&self) -> bool {
        self.log
            .borrow()
            .as_ref()
            .is_some_and(|log| log.stats().disk_full)
    }

    /// Ends the task as soon as its calls in flight return.
    pub fn stop(&self) {
        self.is_stopped.set(true);
        if let Some(log) = self.log.take() {
            log.abandon();
        }
    }

    /// Opens the copy's log, or creates it.
    pub async fn open(&self, config: &WalConfig) -> io::Result<Wal> {
        manifest::create_directory(self.disk.path(), &config.directory).await?;
        Wal::open(config.clone(), |_| ()).await
    }

    /// Follows the data directory until the copy is stopped or fails.
    pub async fn run(self: Rc<Self>, mirrors: Rc<Mirrors>) {
        let fail = |error: io::Error| {
            if !self.is_stopped.get() {
                let path = self.disk.path().display();
                tracing::warn!(%error, "cannot keep a copy of the metadata on {path}");
                mirrors.note_failure(&self);
            }
        };
        match self.open_or_reset(&mirrors).await {
            Ok(log) => {
                self.log.replace(Some(log.clone()));
                let entries = async { self.follow_log(&mirrors, &log).await.unwrap_or_else(fail) };
                let checkpoints = async {
                    self.follow_checkpoints(&mirrors, &log)
                        .await
                        .unwrap_or_else(fail)
                };
                future::zip(entries, checkpoints).await;
                self.stop();
                log.release().await;
            }
            Err(error) => fail(error),
        }
        self.has_ended.set(true);
    }

    /// Opens the log, and starts a new one if it is damaged or has nothing in common with the data directory's.
    async fn open_or_reset(&self, mirrors: &Mirrors) -> io::Result<Wal> {
        let config = mirrors.config_for(&self.disk);
        match self.open(&config).await {
            Ok(log) if last_in_common(&mirrors.primary, &log).is_some() => return Ok(log),
            Ok(log) => log.release().await,
            Err(error) => {
                let cause = log_error(error);
                let crate::Error::Lost(cause) = cause else {
                    return Err(io::Error::other(cause));
                };
                tracing::warn!("replacing a damaged copy of the metadata: {cause}");
            }
        }
        remove_mirror(&config.directory).await?;
        self.open(&config).await
    }

    async fn follow_log(&self, mirrors: &Mirrors, log: &Wal) -> io::Result<()> {
        let primary = &mirrors.primary;
        while !self.is_stopped.get() {
            if let Some(vote) = primary.vote().filter(|vote| log.vote() != Some(*vote)) {
                log.save_vote(vote).await?;
            }
            let goal = primary.last();
            if log.last().is_none()
                && let Some(newest) = mirrors.newest_checkpoint()
            {
                log.purge(newest.last).await?;
            } else if primary.continues(log.last()) {
                if log.last() != goal {
                    copy_entries(primary, log)
                        .await
                        .inspect_err(|error| mirrors.doubt(error))?;
                }
            } else if log.last().is_none() {
                sleep(DURABILITY_INTERVAL).await;
                continue;
            } else {
                let too_old = || io::Error::other("it has fallen too far behind");
                let common = last_in_common(primary, log).ok_or_else(too_old)?;
                log.truncate_after(Some(common)).await?;
            }
            self.durable.set(log.last());
            if log.continues(None) {
                self.has_base.set(true);
            }
            if log.last() == goal && !self.keeps_up.replace(true) {
                mirrors.wake_manager();
            }
            mirrors.note_progress();
            if log.last() == goal {
                mirrors.wait_for_work(self, goal).await;
            }
        }
        Ok(())
    }

    async fn follow_checkpoints(&self, mirrors: &Mirrors, log: &Wal) -> io::Result<()> {
        let directory = &log.config().directory;
        let indexes = checkpoint::list(directory).await?;
        // Writes need not wait until a large checkpoint is verified.
        if indexes.iter().any(|index| log.id_at(*index).is_some()) {
            self.has_base.set(true);
        }
        let mut held: Option<Checkpoint> = None;
        let mut files_checked_at = engine::io::now();
        while !self.is_stopped.get() {
            if let Some(newest) = mirrors.newest_checkpoint()
                && held.as_ref().is_none_or(|held| held.last != newest.last)
                && self.matched_index(&mirrors.primary) >= newest.last.index
                && log.continues(Some(newest.last))
            {
                let copy = self.obtain(&newest, mirrors, directory).await?;
                log.purge(copy.last).await?;
                held = Some(copy);
                checkpoint::retain(directory, held.as_slice()).await?;
                self.has_base.set(true);
                mirrors.wake_manager();
            }
            if files_checked_at.elapsed() >= FILE_CHECK_INTERVAL {
                files_checked_at = engine::io::now();
                log.check_files().await?;
                if let Some(held) = &held
                    && !checkpoint::list(directory)
                        .await?
                        .contains(&held.last.index)
                {
                    return Err(io::Error::other("its checkpoint was removed"));
                }
            }
            sleep(DURABILITY_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes sure that the copy's `directory` has an intact copy of a checkpoint.
    async fn obtain(
        &self,
        original: &Checkpoint,
        mirrors: &Mirrors,
        directory: &Path,
    ) -> io::Result<Checkpoint> {
        let path = checkpoint::path(directory, original.last.index);
        match Checkpoint::verify(&path).await {
            Ok(found) if found.last == original.last => return Ok(found),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            _ => {
                tracing::warn!("replacing {}, which is damaged", path.display());
                self.has_base.set(false);
            }
        }
        let claim = self
            .disk
            .claim(original.bytes, self.disk.metadata_reserve_bytes())
            .await;
        let claim = claim.ok_or(io::ErrorKind::StorageFull)?;
        let copied = original.copy_to(directory).await;
        claim.settle().await;
        copied.inspect_err(|error| mirrors.doubt(error))
    }
}

/// Returns the last entry that two logs share.
fn last_in_common(primary: &Wal, copy: &Wal) -> Option<LogId> {
    let mut index = copy.last()?.index.min(primary.last()?.index);
    loop {
        let id = copy.id_at(index)?;
        if primary.id_at(index)? == id {
            return Some(id);
        }
        index = index.checked_sub(1)?;
    }
}
