//! Sets a node's Raft log and metadata store aside, for a resynchronisation or a recovery. They move to `replaced/`, which the next
//! such event renames to `replaced.1/`, and so on. They may be the only copy of some writes, so only the operator deletes them.
//!
//! A marker file makes each step safe to interrupt:
//!
//! |     | found          | meaning                                            | action                                               |
//! |-----|----------------|----------------------------------------------------|------------------------------------------------------|
//! | R1  | `resync.begin` | a crash while the log and the store were moved     | `serve` completes the move                           |
//! | R2  | `resync`       | the node has not caught up with the cluster yet    | go on; further damage leaves `replaced/` as it is    |
//! | R3  | either         | the other members never came                       | `recover` moves the log and the store back first     |
//! | R4  | `recovering`   | `recover` was interrupted                          | `serve` refuses; `recover` starts over               |

use std::path::{Path, PathBuf};

use raft::offline::HISTORY_FILE;

use super::files::{self, Secrecy};
use super::{DataDir, FOUNDING_MARK, LOG_DIR, METADATA_DIR};
use crate::error::{Error, Result};

/// The directory that holds the former log and store.
pub const REPLACED_DIR: &str = "replaced";
/// The marker of a node that gets its metadata from the leader again. It is removed before the node serves.
pub const RESYNC_MARK: &str = "resync";
const RESYNC_BEGIN_MARK: &str = "resync.begin";
const RECOVERY_MARK: &str = "recovering";
/// The contents of [`RESYNC_BEGIN_MARK`] if the node keeps the history of its starts, by which it detects a stale directory.
const KEEPS_HISTORY: &[u8] = b"keep the history\n";

/// Makes the next start of the node in this data directory resynchronise. `keeps_history` is false if an operator has vouched
/// for the directory.
pub fn request_resync(data_dir: &Path, keeps_history: bool) -> Result<()> {
    if ![RESYNC_BEGIN_MARK, RESYNC_MARK, RECOVERY_MARK]
        .iter()
        .any(|mark| data_dir.join(mark).exists())
    {
        archive(data_dir)?;
    }
    files::replace_secret(
        &data_dir.join(RESYNC_BEGIN_MARK),
        if keeps_history { KEEPS_HISTORY } else { b"" },
    )?;
    files::remove(&data_dir.join(RECOVERY_MARK))
}

/// Renames `replaced/` to the first free name of `replaced.1/`, `replaced.2/`, and so on.
fn archive(data_dir: &Path) -> Result<()> {
    let current = data_dir.join(REPLACED_DIR);
    let name = |number| data_dir.join(format!("{REPLACED_DIR}.{number}"));
    match (1..u32::MAX).map(name).find(|path| !path.exists()) {
        Some(free)
            if [METADATA_DIR, LOG_DIR]
                .iter()
                .any(|name| current.join(name).exists()) =>
        {
            files::rename(&current, &free)
        }
        _ => Ok(()),
    }
}

impl DataDir {
    fn has(&self, name: &str) -> bool {
        self.path.join(name).exists()
    }

    /// Completes a requested move of the log and the store. Returns whether the node resynchronises.
    ///
    /// # Errors
    /// A recovery was interrupted, or a file cannot be moved.
    pub fn prepare_resync(&self) -> Result<bool> {
        if self.has(RECOVERY_MARK) {
            return Err(Error::refused(format!(
                "a recovery of {} was interrupted: run the same `hamster recover` again",
                self.path.display()
            )));
        }
        let begin = self.path.join(RESYNC_BEGIN_MARK);
        if begin.exists() {
            [METADATA_DIR, LOG_DIR]
                .into_iter()
                .try_for_each(|name| self.set_aside(name))?;
            self.create_private_dirs()?;
            let history = self
                .path
                .join(REPLACED_DIR)
                .join(LOG_DIR)
                .join(HISTORY_FILE);
            if files::read(&begin, Secrecy::Public)? == KEEPS_HISTORY
                && raft::offline::is_history(&history)
            {
                let bytes = files::read(&history, Secrecy::Public)?;
                files::replace_secret(&self.path.join(LOG_DIR).join(HISTORY_FILE), &bytes)?;
            }
            files::remove(&self.path.join(FOUNDING_MARK))?;
            files::rename(&begin, &self.path.join(RESYNC_MARK))?;
        }
        Ok(self.has(RESYNC_MARK))
    }

    /// Moves the log's or the store's directory to `replaced/`. If an earlier step has done that, deletes the newer one.
    pub fn set_aside(&self, name: &str) -> Result<()> {
        let current = self.path.join(name);
        let aside = self.path.join(REPLACED_DIR).join(name);
        if aside.exists() || !current.exists() {
            return files::remove(&current);
        }
        files::make_private_dir(&self.path.join(REPLACED_DIR))?;
        files::rename(&current, &aside)
    }

    /// Returns the log's or the store's directory from before a resynchronisation that has not ended, or else the current one.
    pub fn before_resync(&self, name: &str) -> PathBuf {
        let aside = self.path.join(REPLACED_DIR).join(name);
        let resyncs = self.has(RESYNC_MARK) || self.has(RESYNC_BEGIN_MARK);
        if resyncs && aside.exists() {
            aside
        } else {
            self.path.join(name)
        }
    }

    /// Undoes a resynchronisation that has not ended, and keeps the node from starting until [`DataDir::end_recovery`].
    pub fn begin_recovery(&self) -> Result<()> {
        for name in [METADATA_DIR, LOG_DIR] {
            let before = self.before_resync(name);
            let current = self.path.join(name);
            if before != current {
                files::remove(&current)?;
                files::rename(&before, &current)?;
            }
        }
        if !self.has(RECOVERY_MARK) {
            archive(&self.path)?;
            files::replace_secret(&self.path.join(RECOVERY_MARK), b"")?;
        }
        [RESYNC_BEGIN_MARK, RESYNC_MARK, FOUNDING_MARK]
            .iter()
            .try_for_each(|mark| files::remove(&self.path.join(mark)))
    }

    /// Lets the node start again.
    pub fn end_recovery(&self) -> Result<()> {
        files::remove(&self.path.join(RECOVERY_MARK))
    }
}
