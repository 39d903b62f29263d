//! Checks the metadata rows for consistency, and writes the checkpoints. One pass over the rows does both.
//!
//! A *check* [recounts](crate::state::cluster::recount) and hashes the rows. It is due when the log has outgrown the
//! last checkpoint, when that checkpoint is too old, when a scrub is requested, and when a mirror must be rewritten to
//! erase old data (a *renewal*). The node then asks all members to check their rows at the same log entry, and compares
//! the hashes. When apply reaches that entry, it *pins* the rows: it keeps a snapshot of the store for the check.
//! Without a quorum, the node checks only its own rows.
//!
//! A check is [paced](super::pace) unless it is urgent.
//!
//! The node keeps an older, *spare* checkpoint, and the log since that checkpoint. Before its disk becomes so full that
//! new objects would be rejected, the node deletes both, and writes the next checkpoint early.
//!
//! | result of the check | the first time | after a rebuild |
//! |---|---|---|
//! | the recount is correct, and the other members agree or do not report | save the checkpoint | the same |
//! | a majority has different rows | rebuild | fetch the metadata from the leader again |
//! | the recount fails or the members disagree, without a majority | rebuild | report it; delete no shard; reject requests |

use std::cell::{Cell, RefCell};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::crypto::KeyRing;
use engine::drives::NodeDrives;
use engine::io::{File, Instant, Spool, now, sleep, spawn, sync_dir, timeout, unix_ms};

use super::checkpoint::{self, Checkpoint, Checkpoints};
use super::pace::Paced;
use super::rebuild::{Rebuilder, find_base};
use super::{DurabilityStats, Provenance, Signals, Trust, on_thread};
use crate::consensus::group::{ProposalResult, RaftHandle};
use crate::consensus::proposal::Proposal;
use crate::consensus::reader_pool::Readers;
use crate::consensus::snapshot::{Exported, export_and_recount};
use crate::consensus::wal::Wal;
use crate::limits::{
    CHECK_RETRY_DELAY, CHECKPOINT_PAUSE_FACTOR, COMMAND_TIMEOUT, DURABILITY_INTERVAL,
};
use crate::state::cluster::check::{Agreement, CheckRecord, compare};
use crate::state::command::{CheckRows, Command, CommandKind};
use crate::state::generation::CHECK_GENERATION;
use crate::state::kv::Snapshot;
use crate::state::record::BackupRecord;
use crate::state::{key, read};
use crate::{Error, Result};

/// An empty file next to the log. It exists if the rows failed their last check.
const SUSPECT_FILE: &str = "suspect";
/// A follower waits this long for the leader to begin a check, so that the members do not each begin a separate check.
const FOLLOWER_DELAY: Duration = DURABILITY_INTERVAL.saturating_mul(4);
/// How often to poll for the beginning of a check, and for the other members' results.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// During an upgrade, this many log segments are kept, because the store of the earlier version needs them after a
/// rollback.
const ROLLBACK_SEGMENTS: usize = 32;
/// A checkpoint is due once the entries after the last checkpoint are as large as that checkpoint's uncompressed rows.
/// It is also due once the log on disk, with its padding, is this many times as large as those rows. A write that
/// shares its batch with no other takes a whole page of the log. With this factor, each such write causes less than 1
/// KiB of compressed checkpoint to be written.
const LOG_BYTES_PER_ROW_BYTE: u64 = 2;
/// A check becomes urgent once the log has grown to this multiple of the length at which the check was due.
const URGENT_GROWTH: f64 = 1.5;
/// How long after startup the verification of older files begins, so that it does not compete with startup for the
/// disk.
const VERIFICATION_DELAY: Duration = Duration::from_secs(5);
/// A checkpoint of at most this many bytes is verified without [`VERIFICATION_DELAY`].
const SMALL_CHECKPOINT_BYTES: u64 = 4 << 20;
/// After reading an old log segment, the task pauses for this many times the duration of the read.
const VERIFICATION_PAUSE_FACTOR: u32 = 4;

/// The task that checks the rows.
pub struct Checker {
    pub raft: RaftHandle,
    pub rebuilder: Rc<Rebuilder>,
    pub readers: Readers,
    pub drives: Arc<NodeDrives>,
    pub provenance: Provenance,
    /// See [`crate::GroupConfig::snapshot_every`].
    pub entries_between: u64,
    pub checkpoints: Checkpoints,
    pub state: CheckerState,
}

/// The mutable state of a [`Checker`].
#[derive(Default)]
pub struct CheckerState {
    /// When the checkpoints of earlier processes were verified.
    loaded_at: Cell<Option<Instant>>,
    due_since: Cell<Option<Instant>>,
    /// Before this time, only a scrub can begin a check.
    retry_at: Cell<Instant>,
    /// Before this time, suspected damage (`wants_check`) does not begin a check.
    rested_at: Cell<Instant>,
    /// Whether a rebuild was tried since the rows last passed a check.
    has_tried_rebuild: Cell<bool>,
    /// The checkpoint that is being written.
    draft: RefCell<Option<Spool>>,
    stats: RefCell<DurabilityStats>,
}

/// Which members take part in a check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Participants {
    AllMembers,
    ThisNode,
}

/// The result of one pass over the rows.
struct Pass {
    exported: Exported,
    scrub_request: u64,
    /// The checkpoint's file, which has no name yet, or the error that prevented writing it.
    file: io::Result<Spool>,
}

/// Returns how far the rows can be trusted at startup.
pub async fn initial_trust(wal: &Wal) -> io::Result<Trust> {
    let paths = checkpoint::list_files(&wal.config().directory).await?;
    let mut indexes = paths.iter().filter_map(|path| checkpoint::index_of(path));
    let has_base = wal.continues(None) || indexes.any(|index| wal.id_at(index).is_some());
    let is_suspect = paths.iter().any(|path| path.ends_with(SUSPECT_FILE));

    if is_suspect {
        Ok(Trust::Suspect("it failed its last check".to_owned()))
    } else if has_base {
        Ok(Trust::Sound)
    } else {
        Ok(Trust::Unchecked)
    }
}

impl Checker {
    fn signals(&self) -> &Signals {
        &self.rebuilder.progress.durability
    }

    fn directory(&self) -> &Path {
        &self.raft.wal.config().directory
    }

    fn suspect_file(&self) -> PathBuf {
        self.directory().join(SUSPECT_FILE)
    }

    fn newest(&self) -> Option<Checkpoint> {
        let newest = self.checkpoints.borrow().last().cloned();
        newest.filter(|newest| self.raft.wal.continues(Some(newest.last)))
    }

    fn can_rebuild(&self) -> bool {
        self.raft.wal.continues(None) || self.newest().is_some()
    }

    pub fn stats(&self) -> DurabilityStats {
        let inconsistency = match &self.signals().lock().trust {
            Trust::Suspect(why) | Trust::Inconsistent(why) => Some(why.clone()),
            Trust::Unchecked | Trust::Sound => None,
        };
        DurabilityStats {
            can_rebuild: self.can_rebuild(),
            inconsistency,
            rebuilds: self.rebuilder.rebuilds.get(),
            ..self.state.stats.borrow().clone()
        }
    }

    /// Returns the index up to which the log may be purged. The first case that applies decides:
    /// 1. If the disk is full or the log is damaged, purge up to the newest checkpoint, or further if the disk has no
    ///    room for a checkpoint.
    /// 2. If an upgrade may still be rolled back, keep the log until it has more than [`ROLLBACK_SEGMENTS`] segments.
    /// 3. If the disk is nearly full, purge up to the newest checkpoint.
    /// 4. Normally, purge up to the older of two checkpoints.
    pub fn purge_limit(&self) -> u64 {
        let log = self.raft.wal.stats();
        let may_roll_back = self.signals().lock().settings.generation() < CHECK_GENERATION;
        let has_failed = self.state.stats.borrow().checkpoint_error.is_some();
        match &self.checkpoints.borrow()[..] {
            // The disk is full and no checkpoint can be written. Only deletes can free space, and they need room in the
            // log, so purge everything that is applied.
            _ if log.disk_full && has_failed => self.rebuilder.progress.applied(),
            [.., newest] if log.disk_full => newest.last.index,
            [.., newest] if self.raft.wal.last_damaged_index().is_some() => newest.last.index,
            _ if may_roll_back && log.segments <= ROLLBACK_SEGMENTS => 0,
            [.., newest] if self.drives.system.is_near_metadata_reserve() => newest.last.index,
            [older, _] => older.last.index,
            _ => 0,
        }
    }

    /// Runs until Raft stops.
    pub async fn run(self: Rc<Self>) {
        spawn(self.clone().publish_needs());
        spawn(self.clone().verify_log());
        if let Err(error) = self.load().await {
            tracing::error!(%error, "cannot list the checkpoints of the metadata: check the data directory's disk");
        }
        self.state.loaded_at.set(Some(now()));

        while self.raft.is_running() {
            let began = now();
            match self.step().await {
                Ok(()) => {}
                Err(Error::Unavailable(why)) => tracing::debug!(why, "a check was interrupted"),
                Err(error) => self.note_failure(&error, began),
            }

            self.state.draft.take();
            self.clear_awaited_check();
            self.make_room().await;
            sleep(DURABILITY_INTERVAL).await;
        }
    }

    /// Periodically publishes whether the work on checkpoints is urgent, and how much room the drives must reserve.
    /// Runs until Raft stops.
    async fn publish_needs(self: Rc<Self>) {
        while self.raft.is_running() {
            let is_urgent = self.is_urgent_here() || self.signals().lock().is_check_awaited;
            self.signals().urgency.set(is_urgent);
            self.reserve_room().await;
            sleep(DURABILITY_INTERVAL).await;
        }
    }

    /// Returns whether anything on this node is waiting for a check or for its checkpoint.
    fn is_urgent_here(&self) -> bool {
        let newest_index = self.newest().map_or(0, |newest| newest.last.index);
        let is_awaited = {
            let shared = self.signals().lock();
            shared.trust == Trust::Unchecked || newest_index < shared.wanted_checkpoint
        };
        is_awaited || self.is_in_trouble()
    }

    /// Returns whether this node cannot afford to wait while the other members pace their checks. A node that has only
    /// just joined can afford to wait.
    fn is_in_trouble(&self) -> bool {
        let is_loaded = self.state.loaded_at.get().is_some();
        self.signals().has_failed_check()
            || self.rebuilder.applier.damage().is_some()
            || self.must_purge_log()
            || (self.drives.system.lacks_metadata_space() && self.would_free_room())
            || (is_loaded && self.log_growth() >= URGENT_GROWTH)
    }

    fn must_purge_log(&self) -> bool {
        self.raft.wal.stats().disk_full || self.raft.wal.last_damaged_index().is_some()
    }

    /// Returns whether a new checkpoint would free more space in the log than the checkpoint itself takes.
    fn would_free_room(&self) -> bool {
        let Some(newest) = self.newest() else {
            return false;
        };

        // The active segment of the log cannot be freed.
        let wal = &self.raft.wal;
        wal.bytes_after(newest.last.index) > newest.bytes + wal.config().max_segment_bytes()
    }

    /// Returns the size of the newest checkpoint, which is the estimate for the next one.
    fn checkpoint_bytes(&self) -> u64 {
        let checkpoints = self.checkpoints.borrow();
        checkpoints.last().map_or(0, |newest| newest.bytes)
    }

    /// Reserves room for the next checkpoint and for the store's largest merge, so that new data cannot use that room.
    async fn reserve_room(&self) {
        // The bytes that a checkpoint in progress has already written are no longer free, so they need not be reserved.
        let draft = self.state.draft.borrow().clone();
        let written_bytes = match draft {
            // On an error, reserve room for the whole checkpoint. The writer reports the fault of the disk.
            Some(draft) => draft.len().await.unwrap_or(0),
            None => 0,
        };

        let checkpoint_bytes = self.checkpoint_bytes().saturating_sub(written_bytes);
        let merge_bytes = self.rebuilder.applier.wanted_room_bytes();
        self.drives
            .set_metadata_room_bytes(checkpoint_bytes + merge_bytes);
    }

    /// Removes the spare checkpoint if new objects will soon need its room.
    async fn make_room(&self) {
        let has_spare = self.checkpoints.borrow().len() > 1 && self.newest().is_some();
        if !has_spare || !self.drives.system.is_near_metadata_reserve() {
            return;
        }

        let _no_rebuild = self.rebuilder.lock.acquire(1).await;
        if let Err(error) = self.remove_spare().await {
            tracing::error!(%error, "cannot remove the older checkpoint of the metadata: check the \
                 data directory's disk");
        }
    }

    /// Removes all checkpoints except the newest one from which the log continues.
    async fn remove_spare(&self) -> io::Result<()> {
        let mut kept = self.checkpoints.borrow().clone();
        kept.retain(|checkpoint| self.raft.wal.continues(Some(checkpoint.last)));
        kept.drain(..kept.len().saturating_sub(1));

        self.checkpoints.replace(kept.clone());
        checkpoint::retain(self.directory(), &kept).await
    }

    /// Writes a summary of each log segment once it is sealed, and verifies the segments that startup did not read.
    /// Runs until Raft stops.
    async fn verify_log(self: Rc<Self>) {
        let wal = &self.raft.wal;
        let mut rested_at = now() + VERIFICATION_DELAY;

        while self.raft.is_running() {
            let began = now();
            let mut result = wal.summarise_next().await;
            if matches!(result, Ok(false)) && began >= rested_at {
                result = wal.verify_next_skipped().await;
                rested_at = now() + began.elapsed() * VERIFICATION_PAUSE_FACTOR;
            }

            match result {
                Ok(true) => {}
                Ok(false) => sleep(DURABILITY_INTERVAL).await,
                Err(error) => {
                    tracing::warn!(%error, "cannot verify a segment of the Raft log, and will retry");
                    sleep(CHECK_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Clears the flag that says that a member is waiting for this node's check, unless rows are pinned for another
    /// check. A check that apply is just about to pin may lose its urgency, which only makes that check slower.
    fn clear_awaited_check(&self) {
        let mut shared = self.signals().lock();
        shared.is_check_awaited &= shared.pinned.is_some();
    }

    fn note_failure(&self, error: &dyn std::fmt::Display, began: Instant) {
        tracing::error!(%error, "cannot write a checkpoint of the metadata, and will retry: see `hamster status`");
        self.state.stats.borrow_mut().checkpoint_error = Some(error.to_string());
        self.state.retry_at.set(after_a_rest(began));
    }

    /// Verifies the two newest checkpoints that earlier processes have left in the data directory.
    async fn load(&self) -> io::Result<()> {
        let indexes = checkpoint::list(self.directory()).await?;
        let urgency = &self.signals().urgency;

        if let Some(&newest) = indexes.last()
            && let Ok(file) = Spool::open(&checkpoint::path(self.directory(), newest)).await
            && file
                .len()
                .await
                .is_ok_and(|bytes| bytes > SMALL_CHECKPOINT_BYTES)
            && !urgency.is_urgent()
        {
            sleep(VERIFICATION_DELAY).await;
        }

        for index in indexes.into_iter().rev().take(2) {
            let path = checkpoint::path(self.directory(), index);
            match Checkpoint::verify_with(&path, &KeyRing::default(), urgency).await {
                Ok(found)
                    if found.last.index == index && self.raft.wal.continues(Some(found.last)) =>
                {
                    self.checkpoints.borrow_mut().insert(0, found);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::error!(%error, "replacing {}, which is damaged", path.display());
                    self.signals().lock().wants_check = true;
                }
            }
        }

        if let Some(newest) = self.newest() {
            self.reserve_room().await;
            let mut stats = self.state.stats.borrow_mut();
            stats.checked_ms = Some(newest.description.taken_ms);
            stats.scrub_request = newest.scrub_request;
        }
        Ok(())
    }

    fn is_due(&self) -> bool {
        let shared = self.signals().lock();
        let stats = self.state.stats.borrow();
        let settings = &shared.settings;
        if settings.scrub_request > stats.scrub_request && !settings.is_scrub_cancelled {
            return true;
        }

        if now() < self.state.retry_at.get() {
            return false;
        }

        let interval = settings.backup_interval();
        let is_old = match (stats.checked_ms, self.state.loaded_at.get()) {
            (Some(ms), _) => Duration::from_millis(unix_ms().abs_diff(ms)) >= interval,
            (None, loaded_at) => {
                loaded_at.is_some_and(|at| at.elapsed() >= interval.min(CHECK_RETRY_DELAY))
            }
        };

        let is_damage_suspected = shared.wants_check && now() >= self.state.rested_at.get();
        let newest_index = self.newest().map_or(0, |newest| newest.last.index);

        // A checkpoint is also wanted to replace a damaged part of the log.
        let wanted_indexes = [
            Some(shared.wanted_checkpoint),
            self.raft.wal.last_damaged_index(),
        ];
        let applied_index = self.rebuilder.progress.applied();
        let is_wanted = wanted_indexes
            .into_iter()
            .flatten()
            .any(|index| newest_index < index && index <= applied_index);

        is_old
            || is_damage_suspected
            || is_wanted
            || shared.trust != Trust::Sound
            || stats.checkpoint_error.is_some()
            || !self.can_rebuild()
            || self.is_outgrown()
    }

    fn is_outgrown(&self) -> bool {
        let index = self.newest().map_or(0, |newest| newest.last.index);
        if self.rebuilder.progress.applied() <= index {
            return false;
        }

        let log = self.raft.wal.stats();
        let is_full = log.disk_full && log.segments > 1;
        engine::reach!("early-snapshot", is_full);
        let is_in_the_way = self.drives.system.is_near_metadata_reserve() && self.would_free_room();
        is_full || is_in_the_way || self.log_growth() >= 1.0
    }

    /// Returns the length of the log after the newest checkpoint, as a multiple of the length at which the next
    /// checkpoint is due.
    fn log_growth(&self) -> f64 {
        let wal = &self.raft.wal;
        let newest = self.newest();
        let index = newest.as_ref().map_or(0, |newest| newest.last.index);
        let row_bytes = newest.map_or(0, |newest| newest.row_bytes);
        let ratio = |amount: u64, limit: u64| amount as f64 / limit.max(1) as f64;

        // Even for a small store, wait for a full segment or for many entries.
        let log_bytes = wal.bytes_after(index);
        let entries = self.rebuilder.progress.applied().saturating_sub(index);
        let of_minimum = ratio(log_bytes, wal.config().max_segment_bytes())
            .max(ratio(entries, self.entries_between));

        let of_entries = ratio(wal.entry_bytes_after(index), row_bytes);
        let of_log = ratio(log_bytes, row_bytes * LOG_BYTES_PER_ROW_BYTE);
        of_minimum.min(of_entries.max(of_log))
    }

    /// Joins a check that another member has begun, or begins a check if one is due.
    async fn step(&self) -> Result<()> {
        let mut pinned = self.signals().lock().pinned.take();
        if pinned.is_none() {
            if self.rebuilder.applier.damage().is_some() || !self.is_due() {
                self.state.due_since.set(None);
                return Ok(());
            }

            // Give the leader time to begin the check.
            let due_since = self.state.due_since.get().unwrap_or_else(now);
            self.state.due_since.set(Some(due_since));
            if self.raft.leader() != Some(self.raft.id) && due_since.elapsed() < FOLLOWER_DELAY {
                return Ok(());
            }
            pinned = self.begin_on_all_members().await;
        }

        self.state.due_since.set(None);
        match pinned {
            Some(rows) => self.check(rows, Participants::AllMembers).await,
            None => {
                self.check(self.rebuilder.applier.rows().await?, Participants::ThisNode)
                    .await
            }
        }
    }

    /// Proposes a command that begins a check, or reports this node's `result`. Returns whether the command was
    /// committed in time.
    async fn propose(&self, result: Option<CheckRecord>) -> bool {
        let node = self.raft.id as u32;
        let is_urgent = self.is_in_trouble();
        let check = CheckRows {
            node,
            result,
            is_urgent,
        };
        let command = Command::new([0; 16], CommandKind::CheckRows(check));
        let proposed = self.raft.propose(Proposal::of(unix_ms(), vec![command]));
        let result = timeout(COMMAND_TIMEOUT, proposed).await;
        result.is_ok_and(|result| result == ProposalResult::Committed)
    }

    fn can_compare(&self) -> bool {
        let generation = self.signals().lock().settings.generation();
        generation >= CHECK_GENERATION && !self.other_members().is_empty()
    }

    /// Asks all members to check their rows, and returns this node's rows at the entry that begins the check.
    async fn begin_on_all_members(&self) -> Option<Snapshot> {
        // On a full disk, every new entry makes a check due, so a check that wrote an entry would cause the next check.
        // Rows that have failed a check are an exception, because only a comparison with the other members can clear
        // them.
        let must_not_write = self.raft.wal.stats().disk_full && !self.signals().has_failed_check();
        if must_not_write || !self.can_compare() || !self.propose(None).await {
            return None;
        }

        let began = now();
        while self.signals().lock().pinned.is_none() && began.elapsed() < COMMAND_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
        self.signals().lock().pinned.take()
    }

    fn other_members(&self) -> Vec<u16> {
        let members = self.signals().lock().members.clone();
        members
            .iter()
            .filter(|member| member.record.is_counted() && !member.record.is_detached)
            .map(|member| member.number)
            .filter(|number| u64::from(*number) != self.raft.id)
            .collect()
    }

    /// Checks the `rows`, and acts on the result according to the table at the top of this module.
    async fn check(&self, rows: Snapshot, participants: Participants) -> Result<()> {
        let began = now();
        self.signals().lock().wants_check = false;
        engine::reach!("checkpoint-begun");

        // Recount and hash the rows, and compare the hash with those of the other members.
        let urgency = &self.signals().urgency;
        let was_urgent = urgency.is_urgent();
        let pass = self.export(rows).await?;
        let mut paced_duration = began.elapsed();
        if was_urgent || urgency.is_urgent() {
            paced_duration *= CHECKPOINT_PAUSE_FACTOR + 1;
        }

        let index = pass.exported.applied.last_index();
        let hash = pass.exported.hash.as_ref().ok().copied();
        let agreement = match participants {
            Participants::AllMembers => self.compare(index, hash, paced_duration).await?,
            Participants::ThisNode if self.can_compare() => Agreement::Unopposed,
            Participants::ThisNode => Agreement::Confirmed,
        };
        self.state.rested_at.set(after_a_rest(began));

        // Decide whether the rows have failed.
        let trust = self.signals().lock().trust.clone();
        let failure = match (pass.exported.hash, agreement, &trust) {
            (Err(Error::Inconsistent(why)), ..) => Some(why),
            (Err(error), ..) => return Err(error),
            (_, Agreement::Outvoted | Agreement::Disputed, _) => Some(format!(
                "it differs from the metadata of other members at log entry {index}"
            )),
            // Rows that have failed before remain suspect if no other member has confirmed them.
            (_, Agreement::Unopposed, Trust::Suspect(why) | Trust::Inconsistent(why)) => {
                Some(why.clone())
            }
            _ => None,
        };

        if let Some(why) = failure {
            self.signals().set_trust(Trust::Suspect(why.clone()));
            self.signals().lock().failed_checks += 1;
            self.remember_failure().await;

            // After the first failure, rebuild the store and check again immediately.
            let cause = Error::Inconsistent(why.clone());
            let is_first = !self.state.has_tried_rebuild.replace(true);
            if is_first && find_base(&self.raft.wal, &cause).await.is_ok() {
                self.state.retry_at.set(now());
                self.rebuilder.applier.close(cause).await?;
                return self.rebuilder.heal().await.map(drop);
            }

            // A rebuild has not helped, or is not possible.
            if agreement == Agreement::Outvoted {
                (self.rebuilder.on_lost)(&cause.to_string());
            }
            tracing::error!("{cause}, and a rebuild cannot repair it: see `hamster status`");
            self.signals().set_trust(Trust::Inconsistent(why));
            self.state.retry_at.set(after_a_rest(began));
        } else {
            self.state.has_tried_rebuild.set(false);
            self.state.stats.borrow_mut().checked_ms = Some(unix_ms());
            match self.accept(pass.file, index).await {
                Ok(()) => self.state.stats.borrow_mut().checkpoint_error = None,
                Err(error) => self.note_failure(&error, began),
            }
        }

        self.state.draft.take();

        // A scrub also reads the store's files.
        let answered_request = self.state.stats.borrow().scrub_request;
        if pass.scrub_request > answered_request {
            self.rebuilder.scrub().await?;
        }
        self.state.stats.borrow_mut().scrub_request = pass.scrub_request;
        Ok(())
    }

    /// Records on disk that the rows have failed their check, so that after a restart the node deletes no shard until
    /// it has checked them again.
    async fn remember_failure(&self) {
        let created = async {
            File::create(&self.suspect_file()).await?.close().await?;
            sync_dir(self.directory()).await
        };
        if let Err(error) = created.await {
            tracing::error!(%error, "cannot create {}", self.suspect_file().display());
        }
    }

    /// Creates the file for a checkpoint, if the disk has room for it. Removes the spare checkpoint if that is
    /// necessary.
    async fn create_file(&self) -> io::Result<Spool> {
        let bytes = self.checkpoint_bytes();
        let needed = bytes + bytes.min(self.drives.system.metadata_store_reserve_bytes());

        if self.drives.system.measure().await < needed {
            self.remove_spare().await?;
            if self.drives.system.measure().await < needed {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }

        let file = Spool::create(self.directory()).await?;
        self.state.draft.replace(Some(file.clone()));
        Ok(file)
    }

    /// Reads all rows, checks them, and writes them to a new checkpoint file. The rows are checked even if the file
    /// cannot be written.
    async fn export(&self, rows: Snapshot) -> Result<Pass> {
        let file = self.create_file().await;
        let description = BackupRecord {
            cluster: self.provenance.cluster.clone(),
            cluster_name: self.provenance.cluster_name.clone(),
            taken_ms: unix_ms(),
        };

        let urgency = self.signals().urgency.clone();
        let pass = on_thread("checkpoint", async move || {
            let written = file.and_then(|file| {
                let target = Box::new(Paced::new(file.clone(), &urgency));
                let exported = export_and_recount(&rows, Some(&description), target);
                Ok((exported.map_err(io::Error::other)?, file))
            });
            let (exported, file) = match written {
                Ok((exported, file)) => (exported, Ok(file)),
                Err(error) => (
                    export_and_recount(&rows, None, Box::new(io::sink()))?,
                    Err(error),
                ),
            };
            Ok(Pass {
                exported,
                scrub_request: read::settings(&rows)?.scrub_request,
                file,
            })
        });
        pass.await
    }

    /// Commits this node's hash, and waits for the hashes of the other members. `paced_duration` is how long this
    /// node's pass takes when it is paced. It is used to estimate how long the other members need, since their passes
    /// may be paced.
    async fn compare(
        &self,
        index: u64,
        hash: Option<u64>,
        paced_duration: Duration,
    ) -> Result<Agreement> {
        if let Some(hash) = hash {
            self.propose(Some(CheckRecord { index, hash })).await;
        }

        // Allow time for two passes, because the other members may have to finish an earlier checkpoint first.
        let began = now();
        let deadline = began + 2 * (COMMAND_TIMEOUT + paced_duration);
        loop {
            let members = self.other_members();
            let read = self.readers.read(move |view| {
                let latest = |member| read::record::<CheckRecord>(view, &key::check(member));
                members.into_iter().map(latest).collect::<Result<Vec<_>>>()
            });
            let (_, records) = read.await?;

            let at_index = |record: &Option<CheckRecord>| {
                record
                    .filter(|record| record.index == index)
                    .map(|record| record.hash)
            };
            let agreement = compare(hash, &Vec::from_iter(records.iter().map(at_index)));
            let has_majority = matches!(agreement, Agreement::Confirmed | Agreement::Outvoted);
            let have_all_reported = records
                .iter()
                .all(|record| record.is_some_and(|record| record.index >= index));

            // Stop waiting early if the log must be purged, because the purge needs this checkpoint. If the other
            // members stay silent, waiting until the deadline would give the same result.
            let gives_up_early = agreement == Agreement::Unopposed
                && began.elapsed() >= 2 * COMMAND_TIMEOUT
                && self.must_purge_log()
                && !self.signals().has_failed_check();
            if has_majority || have_all_reported || gives_up_early || now() >= deadline {
                return Ok(agreement);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Marks the rows at `index` as sound, and saves their checkpoint in place of the oldest checkpoint.
    async fn accept(&self, file: io::Result<Spool>, index: u64) -> io::Result<()> {
        let wal = &self.raft.wal;
        // Mark the rows as sound only if they are still current: a snapshot from the leader may have replaced them
        // during the check.
        if wal.id_at(index).is_some() || wal.stats().disk_full {
            self.signals().set_trust(Trust::Sound);
            checkpoint::remove_if_present(&self.suspect_file()).await?;
        }

        // Rows that were pinned for all members can wait behind a later check by this node alone. Their checkpoint must
        // not replace the later one, because the log may have been purged beyond them.
        let is_superseded = self
            .newest()
            .is_some_and(|newest| newest.last.index > index && wal.continues(Some(newest.last)));
        if is_superseded {
            return Ok(());
        }

        // Flush the log before saving the checkpoint, because a follower applies entries before they are durable in its
        // own log.
        wal.flush().await?;

        let _no_rebuild = self.rebuilder.lock.acquire(1).await;
        let urgency = &self.signals().urgency;
        let new = Checkpoint::save(
            &file?,
            self.directory(),
            index,
            &KeyRing::default(),
            urgency,
        )
        .await?;
        engine::reach!("checkpoint-written");

        // Keep the new checkpoint, and the newest older checkpoint from which the log continues.
        let old = self.checkpoints.take();
        let older = old
            .into_iter()
            .rfind(|old| old.last.index < index && wal.continues(Some(old.last)));
        let kept = Vec::from_iter(older.into_iter().chain([new]));
        self.checkpoints.replace(kept.clone());
        self.reserve_room().await;
        checkpoint::retain(self.directory(), &kept).await?;

        // Let Raft take a snapshot, after which it can purge the log.
        let persisting = self.raft.group.trigger().snapshot().await;
        persisting.map_err(io::Error::other)
    }
}

/// Returns when work that `began` at that time may be repeated, so that it takes at most a tenth of the time.
fn after_a_rest(began: Instant) -> Instant {
    now() + CHECK_RETRY_DELAY.max(10 * began.elapsed())
}
