//! Moves a node's Raft log and metadata store to `replaced/`, for a resynchronisation or a recovery. The next such
//! event renames that directory to `replaced.1/`, and so on. Some writes may exist nowhere else, so only the operator
//! deletes these directories.
//!
//! The directory's [`Phase`] makes each step safe to interrupt:
//!
//! |    | phase             | meaning                                         | action                                            |
//! |----|-------------------|-------------------------------------------------|---------------------------------------------------|
//! | R1 | `ResyncRequested` | a crash while the log and the store were moved  | `serve` completes the move                        |
//! | R2 | `Resyncing`       | the node has not caught up with the cluster yet | continue; further damage leaves `replaced/` as is |
//! | R3 | either            | the other members never came back               | `recover` moves the log and the store back first  |
//! | R4 | `Recovering`      | `recover` was interrupted                       | `serve` refuses; `recover` starts over            |
//! | R5 | `Restoring`       | a restore from the drives was interrupted       | `serve` repeats the restore                       |

use std::path::{Path, PathBuf};

use raft::offline::{HISTORY_FILE, INCARNATION_LOG_FILE, TimelineHistory};

use super::store::{offline_work, save_history};

use super::decision::{NextStep, Reason};
use super::phase::{IncarnationLogFate, Phase};
use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR};
use crate::error::Result;

/// The directory that holds the former log and store.
pub const REPLACED_DIR: &str = "replaced";

/// Makes the node in this data directory resynchronise at its next startup.
pub fn request_resync(data_dir: &Path, incarnations: IncarnationLogFate) -> Result<()> {
    // In any other phase, `replaced/` belongs to an unfinished resynchronisation or recovery, and must stay in place.
    if matches!(Phase::read(data_dir)?, Phase::Normal | Phase::Founding) {
        archive(data_dir)?;
    }
    Phase::ResyncRequested(incarnations).write(data_dir)
}

/// Renames `replaced/` to the first free name of `replaced.1/`, `replaced.2/`, and so on.
fn archive(data_dir: &Path) -> Result<()> {
    let current = data_dir.join(REPLACED_DIR);
    if !current.join(METADATA_DIR).exists() && !current.join(LOG_DIR).exists() {
        return Ok(());
    }

    let mut number = 1;
    loop {
        let archived = data_dir.join(format!("{REPLACED_DIR}.{number}"));
        if !archived.exists() {
            return files::rename(&current, &archived);
        }
        number += 1;
    }
}

impl DataDir {
    /// Completes a requested move of the log and the store. Returns the phase in which the node starts.
    ///
    /// # Errors
    /// Fails if a recovery was interrupted, or a file cannot be moved.
    pub fn prepare_start(&self) -> Result<Phase> {
        match Phase::read(self.path())? {
            Phase::Recovering | Phase::Restoring => {
                Err(NextStep::RepeatRecovery.refusal(&Reason::InterruptedRecovery))
            }
            Phase::ResyncRequested(incarnations) => {
                self.move_to_replaced(METADATA_DIR)?;
                self.move_to_replaced(LOG_DIR)?;
                self.create_private_dirs()?;
                if incarnations == IncarnationLogFate::Keep {
                    self.copy_incarnations_back()?;
                    self.copy_history_back()?;
                }

                // Change the phase last, so that a crash repeats the steps above.
                Phase::Resyncing.write(self.path())?;
                Ok(Phase::Resyncing)
            }
            phase @ (Phase::Normal | Phase::Founding | Phase::Resyncing) => Ok(phase),
        }
    }

    /// Copies the timeline history from `replaced/` into the new log directory, so that abandoned timelines stay known.
    fn copy_history_back(&self) -> Result<()> {
        let old_log = self.path().join(REPLACED_DIR).join(LOG_DIR);
        if !old_log.join(HISTORY_FILE).exists() {
            return Ok(());
        }

        let stored = offline_work(async { Ok(TimelineHistory::read(&old_log).await) })?;
        let Some(mut history) = stored else {
            return Ok(());
        };

        history.end_branch_for_resync();
        save_history(self, &history)
    }

    /// Copies the incarnation log from `replaced/` into the new log directory, unless it is damaged too.
    fn copy_incarnations_back(&self) -> Result<()> {
        let old_log = self.path().join(REPLACED_DIR).join(LOG_DIR);
        let incarnations = old_log.join(INCARNATION_LOG_FILE);
        if !raft::offline::is_incarnation_log(&incarnations) {
            return Ok(());
        }

        let bytes = files::read(&incarnations, Secrecy::Public)?;
        files::replace_atomically(
            &self.path().join(LOG_DIR).join(INCARNATION_LOG_FILE),
            &bytes,
        )
    }

    /// Moves the log's or the store's directory to `replaced/`. If `replaced/` already has a directory of that name,
    /// the current one was created after the move, and is deleted instead.
    pub fn move_to_replaced(&self, name: &str) -> Result<()> {
        let current = self.path().join(name);
        let moved = self.path().join(REPLACED_DIR).join(name);
        if moved.exists() || !current.exists() {
            return files::remove(&current);
        }

        files::make_private_dir(&self.path().join(REPLACED_DIR))?;
        files::rename(&current, &moved)
    }

    /// Moves the log and the store to `replaced/` for a recovery. If one is missing, an empty placeholder goes there,
    /// so that a repeated recovery does not mistake the new files for the old ones.
    pub fn move_log_and_store_to_replaced(&self) -> Result<()> {
        let replaced = self.path().join(REPLACED_DIR);
        files::make_private_dir(&replaced)?;

        for name in [METADATA_DIR, LOG_DIR] {
            self.move_to_replaced(name)?;
            files::make_private_dir(&replaced.join(name))?;
        }

        files::sync_dir(&replaced)?;
        files::sync_dir(self.path())
    }

    /// Returns `replaced/`, `replaced.1/` and so on. The operator may have deleted any of them.
    pub fn replaced_directories(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.path())
            .into_iter()
            .flatten()
            .flatten();
        let paths = entries.map(|entry| entry.path());
        paths
            .filter(|path| path.file_stem().is_some_and(|stem| stem == REPLACED_DIR))
            .collect()
    }

    /// Returns the log's or the store's directory as it was before an unfinished recovery or resynchronisation. If
    /// none is unfinished, returns the current directory.
    pub fn before_replacement(&self, name: &str) -> Result<PathBuf> {
        let moved = self.path().join(REPLACED_DIR).join(name);
        if Phase::read(self.path())?.is_recovery() && moved.exists() {
            return Ok(moved);
        }
        self.before_resync(name)
    }

    /// Returns the log's or the store's directory as it was before an unfinished resynchronisation, or else the current
    /// directory.
    fn before_resync(&self, name: &str) -> Result<PathBuf> {
        let moved = self.path().join(REPLACED_DIR).join(name);
        let phase = Phase::read(self.path())?;
        let resyncs = matches!(phase, Phase::ResyncRequested(_) | Phase::Resyncing);
        if resyncs && moved.exists() {
            Ok(moved)
        } else {
            Ok(self.path().join(name))
        }
    }

    /// Undoes any unfinished resynchronisation, and puts the directory into `phase` until [`DataDir::end_recovery`].
    pub fn begin_recovery(&self, phase: Phase) -> Result<()> {
        // An unfinished resynchronisation may have only part of the metadata, so move the old files back.
        for name in [METADATA_DIR, LOG_DIR] {
            let before = self.before_resync(name)?;
            let current = self.path().join(name);
            if before != current {
                files::remove(&current)?;
                files::rename(&before, &current)?;
            }
        }

        // When a recovery is repeated, `replaced/` already holds the files that it recovers from.
        if !Phase::read(self.path())?.is_recovery() {
            archive(self.path())?;
        }
        phase.write(self.path())
    }

    /// Lets the node start again.
    pub fn end_recovery(&self) -> Result<()> {
        Phase::Normal.write(self.path())?;

        // Remove the empty placeholders that `move_log_and_store_to_replaced` has created.
        let replaced = self.path().join(REPLACED_DIR);
        for path in [
            replaced.join(METADATA_DIR),
            replaced.join(LOG_DIR),
            replaced,
        ] {
            if std::fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none()) {
                files::remove(&path)?;
            }
        }
        Ok(())
    }
}
