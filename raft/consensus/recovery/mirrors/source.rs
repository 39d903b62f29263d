//! The data directory's log and checkpoints, as the mirrors see them.

use std::cell::{Cell, RefCell};
use std::io;
use std::sync::Arc;

use super::renewal::Protection;
use crate::consensus::feed::Progress;
use crate::consensus::recovery::checkpoint::{Checkpoint, Checkpoints};
use crate::consensus::recovery::pace::Urgency;
use crate::consensus::recovery::timeline::{LogTip, TimelineHistory};
use crate::consensus::wal::Wal;
use crate::state::generation::ENCRYPTED_MIRRORS_GENERATION;
use crate::state::record::SettingsRecord;

/// The data that the mirrors copy.
pub struct Source {
    /// The log of the data directory.
    pub log: Wal,
    pub history: RefCell<TimelineHistory>,
    /// The index at which the log ended before Raft started.
    pub index_at_startup: Cell<u64>,
    pub checkpoints: Checkpoints,
    pub progress: Arc<Progress>,
}

impl Source {
    pub fn settings(&self) -> SettingsRecord {
        self.progress.durability.lock().settings.clone()
    }

    /// Returns the protection with which the mirrors must be written.
    pub fn protection(&self) -> Protection {
        let shared = self.progress.durability.lock();
        let mut protection = Protection {
            master_key: None,
            erasures: shared.settings.erasures,
        };

        // Encrypt only from this generation on. Before it, the node may be rolled back to a version that can read only
        // unencrypted mirrors.
        if shared.settings.generation() >= ENCRYPTED_MIRRORS_GENERATION {
            protection.master_key = shared.encryption.map(|encryption| encryption.master);
        }
        protection
    }

    pub fn urgency(&self) -> &Urgency {
        &self.progress.durability.urgency
    }

    /// Requests a checkpoint at this log index or later.
    pub fn request_checkpoint(&self, index: u64) {
        self.progress.durability.lock().wanted_checkpoint = index;
    }

    pub fn last_index(&self) -> u64 {
        self.log.last().map_or(0, |last| last.index)
    }

    pub fn tip_at(&self, index: u64) -> LogTip {
        LogTip::new(self.history.borrow().clone(), index, index)
    }

    /// Returns the index of the last entry that is both applied and durable in the log.
    pub fn durably_applied(&self) -> u64 {
        let durable = self.log.last_durable().map_or(0, |last| last.index);
        self.progress.applied().min(durable)
    }

    pub fn lists_branch_of(&self, other: &TimelineHistory) -> bool {
        self.history.borrow().lists_branch_of(other)
    }

    pub fn newest_checkpoint(&self) -> Option<Checkpoint> {
        let newest = self.checkpoints.borrow().last().cloned()?;
        let last = Some(newest.last);
        (self.log.continues(last) && last <= self.log.last_durable()).then_some(newest)
    }

    /// Completes the timeline history with the facts that the node has learned while catching up.
    pub fn complete_history(&self, is_only_voter: bool) {
        let mut history = self.history.borrow_mut();
        history.complete_resync(self.last_index());
        if history.has_ancestors() {
            return;
        }

        // A readmitted member can learn only from the rows how much of the earlier timeline the cluster has kept.
        history.unlisted_index = history.unlisted_index.max(self.settings().recovered_index);
        if !is_only_voter {
            history.stand_in_for_unknown_branches(self.last_index());
        }
    }

    /// Records in the data directory that the entries of this process form a new branch of the [`TimelineHistory`].
    pub async fn begin_branch(&self, nonce: u64, absent_drives: u32) {
        let directory = &self.log.config().directory;
        let mut history = self.history.borrow().clone();
        history.begin_branch(nonce, self.index_at_startup.get(), absent_drives);

        if let Err(error) = history.write(directory).await {
            tracing::warn!(%error, "cannot record this startup in {}: check its disk", directory.display());
            // The drives must not refer to a branch that the data directory may not have recorded, so fall back to
            // nonce 0, which stands for a branch without an identity.
            history = self.history.borrow().clone();
            history.begin_branch(0, self.index_at_startup.get(), absent_drives);
        }
        self.history.replace(history);
    }

    /// Requests a check and a new checkpoint after an error that may have been caused by the data directory's files.
    pub fn request_check(&self, error: &io::Error) {
        if error.kind() != io::ErrorKind::StorageFull {
            self.progress.durability.lock().wants_check = true;
        }
    }
}
