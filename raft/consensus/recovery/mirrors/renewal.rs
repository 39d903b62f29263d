//! Renews a mirror in place when its files contain data that must be erased: unencrypted metadata after encryption was
//! turned on, metadata under an earlier master key, or earlier ciphertexts of secrets.
//!
//! The mirror stays complete and current throughout, so a renewal does not reduce redundancy:
//! 1. As soon as the node knows the new [`Protection`], it writes all entries and checkpoints with that protection.
//! 2. The mirror catches up with the entries that existed at that moment, and its log switches to a new segment.
//! 3. The node writes a checkpoint that covers the old segments, and the mirror copies it like any other checkpoint.
//! 4. The old segments are removed, and a file records the new protection. If the node crashes before this step, the
//!    renewal starts again.

use std::io;
use std::path::Path;

use engine::io::sync_dir;

use super::Source;
use crate::consensus::recovery::checkpoint::{self, Checkpoint};
use crate::consensus::recovery::twin_page::{self, TwinPageRecord};
use crate::consensus::wal::Wal;

/// The file in a mirror's directory that records its [`Protection`]. Without this file, the mirror has the default
/// protection.
const FILE_NAME: &str = "protection";

/// The guarantees that hold for all files of a mirror. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Protection {
    /// The fingerprint of the master key that encrypts the mirror; `None` if the mirror is not encrypted.
    #[prost(fixed64, optional, tag = "1")]
    pub master_key: Option<u64>,
    /// The mirror contains no data from before this value of
    /// [`SettingsRecord::erasures`](crate::state::record::SettingsRecord::erasures).
    #[prost(uint64, tag = "2")]
    pub erasures: u64,
}

impl Protection {
    /// Returns the protection of the mirror in a directory. A mirror whose renewal has not finished has the default
    /// protection.
    pub async fn read(directory: &Path) -> Protection {
        let stored = twin_page::read(&directory.join(FILE_NAME)).await;
        stored.unwrap_or_default()
    }
}

impl TwinPageRecord for Protection {
    const MAGIC: &'static [u8; 8] = b"HAMPROT1";
}

/// The progress of a mirror towards a protection, its goal.
#[derive(Clone, Copy)]
pub struct Renewal {
    goal: Protection,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The mirror is copying the entries up to this index, where the data directory's log ended when the goal was set.
    CatchingUp(u64),
    /// The mirror is waiting for a checkpoint that covers both this index and the mirror's old segments.
    AwaitingCheckpoint(u64),
    Done,
}

impl Renewal {
    /// Determines the protection of a mirror that has just been opened. Call this before the mirror receives an entry.
    pub async fn load(source: &Source, log: &Wal) -> io::Result<Renewal> {
        let directory = &log.config().directory;
        let mut goal = Protection::read(directory).await;

        // An empty mirror needs no renewal, provided that the checkpoint from which it starts contains nothing to
        // erase.
        let wanted = source.protection();
        let base = source.newest_checkpoint();
        if goal != wanted
            && base.map_or(0, |base| base.erasures) == wanted.erasures
            && log.last().is_none()
            && checkpoint::list(directory).await?.is_empty()
        {
            twin_page::write(directory, FILE_NAME, &wanted).await?;
            goal = wanted;
        }

        let stage = Stage::Done;
        Ok(Renewal { goal, stage })
    }

    /// Whether all files of the mirror have this protection.
    pub fn has_reached(self, protection: Protection) -> bool {
        self.stage == Stage::Done && self.goal == protection
    }

    /// Takes the next step, if one is due, and returns the new state. The mirror's `log` equals the data directory's
    /// log up to `matched_index`, and is purged up to `held`, the mirror's checkpoint.
    ///
    /// # Errors
    /// Fails if the drive fails, or the mirror has been stopped.
    pub async fn advance(
        self,
        source: &Source,
        log: &Wal,
        matched_index: u64,
        held: Option<&Checkpoint>,
    ) -> io::Result<Renewal> {
        let directory = &log.config().directory;
        let goal = source.protection();
        // The data directory's log may have been truncated since the goal was set, so never wait for an index beyond
        // its end.
        let last_index = source.last_index();

        let stage = match self.stage {
            _ if goal != self.goal => {
                // Remove the record of the old protection first. It would be wrong if the cluster returned to that
                // protection before this renewal has finished.
                checkpoint::remove_if_present(&directory.join(FILE_NAME)).await?;
                sync_dir(directory).await?;
                Stage::CatchingUp(last_index)
            }
            Stage::CatchingUp(index) if matched_index >= index.min(last_index) => {
                log.begin_erasure().await?;
                Stage::AwaitingCheckpoint(index)
            }
            Stage::AwaitingCheckpoint(index) => {
                let needed_index = index.min(last_index).max(log.last_index_to_erase());
                let covers = |held: &Checkpoint| {
                    held.last.index >= needed_index && held.master_key == goal.master_key
                };
                if !held.is_some_and(covers) {
                    source.request_checkpoint(needed_index);
                    return Ok(self);
                }

                log.finish_erasure().await?;
                twin_page::write(directory, FILE_NAME, &goal).await?;
                engine::reach!("metadata-copy-renewed");
                tracing::info!(
                    "renewed the copy of the metadata in {}",
                    directory.display()
                );
                Stage::Done
            }
            Stage::CatchingUp(_) | Stage::Done => self.stage,
        };
        Ok(Renewal { goal, stage })
    }
}
