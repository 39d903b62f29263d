//! One mirror of the metadata on a drive. It consists of the newest checkpoint, and a log that follows the data
//! directory's log as a Raft follower would.
//!
//! A mirror counts only as long as no fault is known in it. Its checkpoint is read back and verified after it is
//! written. The whole mirror is read back at startup, after each new checkpoint, and for each scrub.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use engine::drives::Disk;
use engine::io::sleep;
use engine::limits::FILE_CHECK_INTERVAL;
use futures_lite::future;
use openraft::storage::IOFlushed;

use super::Mirrors;
use super::cleanup::remove_mirror;
use super::renewal::{Protection, Renewal};
use crate::consensus::recovery::checkpoint::{self, Checkpoint};
use crate::consensus::recovery::encryption::{EntryEncryptor, find_key};
use crate::consensus::recovery::pace::Urgency;
use crate::consensus::recovery::rebuild::next_index;
use crate::consensus::recovery::timeline::TimelineHistory;
use crate::consensus::recovery::{is_unreadable, log_error, manifest};
use crate::consensus::types::{Entry, LogId};
use crate::consensus::wal::salvage::SalvagedLog;
use crate::consensus::wal::{Wal, WalConfig};
use crate::limits::DURABILITY_INTERVAL;

/// How often a read-back is attempted. A log has at most two spare segments that it can recycle during a read, so the
/// third attempt finds all the files that it has listed.
const READ_BACK_ATTEMPTS: u32 = 3;

/// A mirror, and the task that keeps it up to date.
pub struct Mirror {
    /// The number of its drive.
    pub drive: u16,
    pub disk: Arc<Disk>,
    /// The last entry that is durable in the mirror.
    pub durable: Cell<Option<LogId>>,
    /// Whether the mirror has the checkpoint that its log continues, or needs no checkpoint.
    has_base: Cell<bool>,
    /// Whether the mirror has caught up with the data directory's log, and has not stalled since.
    pub keeps_up: Cell<bool>,
    /// Whether a manifest may list the mirror. If so, deletes of shards must wait for the mirror.
    pub is_required: Cell<bool>,
    /// Whether the only voter's manifest may list the mirror as current. If so, commits must wait for the mirror too.
    pub is_synchronous: Cell<bool>,
    /// The last scrub request for which the mirror was read back.
    pub scrub_request: Cell<u64>,
    pub is_stopped: Cell<bool>,
    /// Whether the mirror's task has finished, and no longer uses any file.
    pub has_ended: Cell<bool>,
    /// The last round of catching up that the mirror has begun. The manager begins a round whenever trailing mirrors
    /// should catch up.
    pub round: Cell<u64>,
    log: RefCell<Option<Wal>>,
    /// `None` until the mirror is open.
    renewal: Cell<Option<Renewal>>,
    /// Set once the mirror has received an encrypted entry.
    encryptor: RefCell<Option<EntryEncryptor>>,
}

/// Appends about a megabyte of the entries that are missing from `target`, and makes them durable. `convert` encrypts
/// or decrypts the entries. There is no await between that call and the append.
pub async fn copy_entries(
    source: &Wal,
    target: &Wal,
    convert: impl FnOnce(&mut [Entry]) -> crate::Result<()>,
) -> io::Result<()> {
    let last = target.last();
    let mut entries = source.read_some(next_index(last), u64::MAX).await?;

    // Check again that the source continues the target, because the source may have been truncated during the read.
    if source.continues(last) {
        convert(&mut entries).map_err(io::Error::other)?;
        target.append(entries, IOFlushed::noop())?;

        // Never record an entry as committed before it is durable in the source.
        let committed = source.committed().min(source.last_durable());
        target.save_committed(committed.min(target.last()));
    }

    target.flush().await
}

impl Mirror {
    pub fn new(drive: u16, disk: Arc<Disk>, scrub_request: u64) -> Mirror {
        Mirror {
            drive,
            disk,
            durable: Cell::default(),
            has_base: Cell::default(),
            keeps_up: Cell::default(),
            is_required: Cell::default(),
            is_synchronous: Cell::default(),
            scrub_request: Cell::new(scrub_request),
            is_stopped: Cell::default(),
            has_ended: Cell::default(),
            round: Cell::default(),
            log: RefCell::default(),
            renewal: Cell::default(),
            encryptor: RefCell::default(),
        }
    }

    /// Whether the mirror is *fit*: a manifest may list it as soon as it has the latest entries.
    pub fn is_fit(&self) -> bool {
        self.has_base.get() && self.keeps_up.get() && !self.is_stopped.get()
    }

    /// Returns the index up to which the mirror is known to equal `primary`.
    pub fn matched_index(&self, primary: &Wal) -> u64 {
        let durable = self.durable.get().filter(|id| primary.continues(Some(*id)));
        durable.map_or(0, |id| id.index)
    }

    /// Whether all files of the mirror are known to have this [`Protection`].
    pub fn has_protection(&self, protection: Protection) -> bool {
        let renewal = self.renewal.get();
        renewal.is_some_and(|renewal| renewal.has_reached(protection))
    }

    /// Whether the mirror's log cannot grow, because its drive is full.
    pub fn is_full(&self) -> bool {
        self.log
            .borrow()
            .as_ref()
            .is_some_and(|log| log.stats().disk_full)
    }

    /// Stops the mirror's task as soon as its calls in flight have returned.
    pub fn stop(&self) {
        self.is_stopped.set(true);
        if let Some(log) = self.log.take() {
            log.abandon();
        }
    }

    /// Opens the mirror's log, or creates it.
    pub async fn open(&self, config: &WalConfig) -> io::Result<Wal> {
        manifest::create_directory(self.disk.path(), &config.directory).await?;
        Wal::open(config.clone(), |_| ()).await
    }

    /// Follows the data directory until the mirror is stopped or fails.
    pub async fn run(self: Rc<Self>, mirrors: Rc<Mirrors>) {
        let fail = |error: io::Error| {
            if !self.is_stopped.get() {
                let path = self.disk.path().display();
                tracing::warn!(%error, "cannot keep a copy of the metadata on {path}, and will try \
                     another drive or retry: check the drive");
                mirrors.note_failure(&self);
            }
        };

        match self.open_or_reset(&mirrors).await {
            Ok(log) => {
                self.log.replace(Some(log.clone()));
                match Renewal::load(&mirrors.source, &log).await {
                    Ok(renewal) => self.renewal.set(Some(renewal)),
                    Err(error) => fail(error),
                }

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

    /// Opens the mirror's log. Starts a new log if the old one is damaged, or has no entry in common with the data
    /// directory's log.
    async fn open_or_reset(&self, mirrors: &Mirrors) -> io::Result<Wal> {
        let config = mirrors.config_for(&self.disk);

        // If the mirror is on a branch that the data directory's timeline history does not list, entries with equal ids
        // may differ.
        let history = TimelineHistory::read(&config.directory).await;
        let is_related = history.is_none_or(|history| mirrors.source.lists_branch_of(&history));
        let can_continue =
            |log: &Wal| is_related && last_in_common(&mirrors.source.log, log).is_some();

        match self.open(&config).await {
            Ok(log) if can_continue(&log) => return Ok(log),
            Ok(log) => log.release().await,
            Err(error) => {
                let cause = log_error(error);
                let crate::Error::Lost(cause) = cause else {
                    return Err(io::Error::other(cause));
                };
                tracing::warn!("replacing a damaged copy of the metadata: {cause}");
            }
        }

        // The old files are of no use, so begin again with an empty directory.
        remove_mirror(&config.directory).await?;
        self.open(&config).await
    }

    /// Copies the vote and the entries of the data directory's log, until the mirror is stopped.
    async fn follow_log(&self, mirrors: &Mirrors, log: &Wal) -> io::Result<()> {
        let primary = &mirrors.source.log;

        // Write the timeline history first, so that no entry is attributed to an earlier branch.
        let history = mirrors.source.history.borrow().clone();
        history.write(&log.config().directory).await?;

        while !self.is_stopped.get() {
            if let Some(vote) = primary.vote().filter(|vote| log.vote() != Some(*vote)) {
                log.save_vote(vote).await?;
            }

            let goal = primary.last();
            if log.last().is_none()
                && let Some(newest) = mirrors.source.newest_checkpoint()
            {
                // An empty mirror begins at the newest checkpoint.
                log.purge(newest.last).await?;
            } else if primary.continues(log.last()) {
                if log.last() != goal {
                    copy_entries(primary, log, |entries| self.encrypt(mirrors, entries))
                        .await
                        .inspect_err(|error| mirrors.source.request_check(error))?;
                }
            } else if log.last().is_none() {
                // The first entries of the log have been purged, so wait for a checkpoint to start from.
                sleep(DURABILITY_INTERVAL).await;
                continue;
            } else {
                // The logs have diverged, or the entries that the mirror needs are purged.
                let too_old =
                    || io::Error::other("the copy has fallen too far behind the Raft log");
                let common = last_in_common(primary, log).ok_or_else(too_old)?;
                log.truncate_after(Some(common)).await?;
            }

            // Report the progress, and wait only if the mirror has caught up.
            self.durable.set(log.last());
            if log.continues(None) {
                self.has_base.set(true);
            }
            if log.last() == goal && !self.keeps_up.replace(true) {
                mirrors.wakeups.manager.notify();
            }
            mirrors.note_progress();
            if log.last() == goal {
                mirrors.wait_for_work(self, goal).await;
            }
        }
        Ok(())
    }

    /// Encrypts the entries, if the cluster encrypts its mirrors.
    fn encrypt(&self, mirrors: &Mirrors, entries: &mut [Entry]) -> crate::Result<()> {
        let Some(fingerprint) = mirrors.source.protection().master_key else {
            return Ok(());
        };

        let mut slot = self.encryptor.borrow_mut();
        let encryptor = match &mut *slot {
            Some(encryptor) if encryptor.master_key == fingerprint => encryptor,
            other => other.insert(EntryEncryptor::new(find_key(
                &mirrors.master_keys,
                fingerprint,
            )?)),
        };
        for entry in entries {
            encryptor.encrypt(entry);
        }
        Ok(())
    }

    /// Maintains the mirror until it is stopped: copies each new checkpoint, reads the mirror back for scrubs, renews
    /// it, and checks that its files still exist.
    async fn follow_checkpoints(&self, mirrors: &Mirrors, log: &Wal) -> io::Result<()> {
        let directory = &log.config().directory;
        let indexes = checkpoint::list(directory).await?;
        // Count a checkpoint that the log continues before it is verified, so that writes need not wait for the
        // verification of a large checkpoint.
        if indexes.iter().any(|index| log.id_at(*index).is_some()) {
            self.has_base.set(true);
        }

        let count_damage = || mirrors.damaged.update(|count| count + 1);
        let mut held: Option<Checkpoint> = None;
        let mut files_checked_at = engine::io::now();
        while !self.is_stopped.get() {
            // For a scrub, read the mirror back. A damaged checkpoint is replaced in the next step.
            let scrub_request = mirrors.source.settings().scrub_request;
            if scrub_request > self.scrub_request.get() {
                mirrors.catch_up().await;
                read_back(log).await.inspect_err(|_| count_damage())?;
                if let Some(checkpoint) = &held
                    && !is_intact(checkpoint, mirrors).await?
                {
                    count_damage();
                    self.has_base.set(false);
                    held = None;
                }
                self.scrub_request.set(scrub_request);
            }

            // Purge the log and remove the old checkpoint only after the new checkpoint is verified.
            if let Some(newer) = self.next_checkpoint(mirrors, log, held.as_ref()) {
                let copy = self.obtain(&newer, mirrors, directory).await?;
                log.purge(copy.last).await?;
                held = Some(copy);
                checkpoint::retain(directory, held.as_slice()).await?;
                read_back(log).await.inspect_err(|_| count_damage())?;
                self.has_base.set(true);
                mirrors.wakeups.manager.notify();
            }

            if let Some(renewal) = self.renewal.get() {
                let source = &mirrors.source;
                let matched_index = self.matched_index(&source.log);
                let advanced = renewal.advance(source, log, matched_index, held.as_ref());
                self.renewal.set(Some(advanced.await?));
            }

            while log.summarise_next().await? {}
            if log.last_damaged_index().is_some() {
                count_damage();
                return Err(io::Error::other("the copy's log is damaged"));
            }

            if files_checked_at.elapsed() >= FILE_CHECK_INTERVAL {
                files_checked_at = engine::io::now();
                check_files(log, held.as_ref()).await?;
            }
            sleep(DURABILITY_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the data directory's checkpoint that should replace the `held` checkpoint, provided that the mirror's
    /// log continues it.
    fn next_checkpoint(
        &self,
        mirrors: &Mirrors,
        log: &Wal,
        held: Option<&Checkpoint>,
    ) -> Option<Checkpoint> {
        let newest = mirrors.source.newest_checkpoint()?;
        let master_key = mirrors.source.protection().master_key;
        let is_new =
            held.is_none_or(|held| held.last != newest.last || held.master_key != master_key);
        let is_reached = self.matched_index(&mirrors.source.log) >= newest.last.index;
        (is_new && is_reached && log.continues(Some(newest.last))).then_some(newest)
    }

    /// Ensures that the mirror's `directory` has an intact copy of a checkpoint, encrypted as the cluster requires.
    async fn obtain(
        &self,
        original: &Checkpoint,
        mirrors: &Mirrors,
        directory: &Path,
    ) -> io::Result<Checkpoint> {
        let path = checkpoint::path(directory, original.last.index);
        let keys = &mirrors.master_keys;
        let urgency = mirrors.source.urgency();
        let wanted_key = mirrors.source.protection().master_key;
        let master_key = wanted_key.map(|key| find_key(keys, key)).transpose();
        let master_key = master_key.map_err(io::Error::other)?;

        // Reuse an existing file if it is intact. A file that is encrypted differently is not damaged, and stays until
        // its verified replacement is renamed over it.
        let header = checkpoint::read_header(&path).await;
        let found_key = header.map(|header| header.map(|header| header.master_key));
        if !found_key.is_ok_and(|key| key != wanted_key) {
            match Checkpoint::verify_with(&path, keys, urgency).await {
                Ok(found) if found.last == original.last => return Ok(found),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                _ => {
                    tracing::warn!("replacing {}, which is damaged", path.display());
                    self.has_base.set(false);
                }
            }
        }

        let claim = self
            .disk
            .claim(original.bytes, self.disk.metadata_reserve_bytes())
            .await;
        let claim = claim.ok_or(io::ErrorKind::StorageFull)?;

        // A mirror without a checkpoint protects nothing yet, so copy its first checkpoint at full speed.
        let urgency = if self.has_base.get() {
            urgency
        } else {
            &Urgency::always()
        };
        let copied = original.copy_to(directory, master_key, urgency).await;
        claim.settle().await;
        copied.inspect_err(|error| mirrors.source.request_check(error))
    }
}

/// Reads a mirror's checkpoint back from its drive, and returns whether it is intact. Fails on errors that are not
/// damage, such as a lack of file descriptors.
async fn is_intact(checkpoint: &Checkpoint, mirrors: &Mirrors) -> io::Result<bool> {
    let urgency = mirrors.source.urgency();
    match Checkpoint::verify_with(&checkpoint.path, &mirrors.master_keys, urgency).await {
        Ok(found) => Ok(found.last == checkpoint.last),
        Err(error) if error.raw_os_error().is_some() && !is_unreadable(&error) => Err(error),
        Err(error) => {
            let path = checkpoint.path.display();
            tracing::error!(%error, "replacing {path}, which is damaged");
            Ok(false)
        }
    }
}

/// Reads a mirror's log back as a restore would. Fails unless the log is intact from the mirror's checkpoint up to its
/// last committed entry.
async fn read_back(log: &Wal) -> io::Result<()> {
    let directory = &log.config().directory;
    let base = log.purged();
    let committed = log.committed().min(log.last());
    log.flush().await?;

    // Retry if a file disappears, because the log may recycle its spare segments during the read.
    let mut attempts_left = READ_BACK_ATTEMPTS;
    let salvaged = loop {
        let paths = checkpoint::list_files(directory).await?;
        attempts_left -= 1;
        match SalvagedLog::read(directory, &paths).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound && attempts_left > 0 => {}
            result => break result?,
        }
    };

    let runs = salvaged.runs.iter();
    let ends = runs.filter_map(|run| run.following(base).last().map(|(id, _)| *id));
    let reached = ends.max().or(base);
    if reached < committed {
        // Remove the summaries, so that the next mirror on this drive finds the damage when it opens the log, and
        // replaces the files.
        log.remove_summaries().await?;
        let index = next_index(reached);
        return Err(io::Error::other(format!(
            "the copy's log is damaged at entry {index}"
        )));
    }
    Ok(())
}

/// Fails if a file of a mirror was removed.
async fn check_files(log: &Wal, held: Option<&Checkpoint>) -> io::Result<()> {
    log.check_files().await?;

    let indexes = checkpoint::list(&log.config().directory).await?;
    if held.is_some_and(|held| !indexes.contains(&held.last.index)) {
        return Err(io::Error::other("the copy's checkpoint was removed"));
    }
    Ok(())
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
