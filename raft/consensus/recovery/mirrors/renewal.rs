//! Renews a mirror in place when its files hold what they should not: plain metadata after encryption was turned on,
//! metadata under an earlier master key, or earlier ciphertexts of secrets.
//!
//! The mirror stays complete and current throughout, so a renewal costs no redundancy:
//! 1. From the moment that the node knows the new [`Protection`], it writes entries and checkpoints with it.
//! 2. The mirror catches up with the entries of that moment, and its log moves on to a new segment.
//! 3. The node writes a checkpoint that covers the old segments, and the mirror copies it as it copies any other.
//! 4. The old segments are removed, and a file records the protection. After a crash before that, the renewal begins again.

use std::io;
use std::path::Path;

use engine::io::sync_dir;

use super::Source;
use crate::consensus::recovery::checkpoint::{self, Checkpoint};
use crate::consensus::recovery::twin_page::{self, TwinPageRecord};
use crate::consensus::wal::Wal;

/// The file in a mirror's directory that records its [`Protection`]. Without it, the mirror has the default one.
const FILE_NAME: &str = "protection";

/// What all files of a mirror comply with. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Protection {
    /// The fingerprint of the master key that encrypts the mirror, if one does.
    #[prost(fixed64, optional, tag = "1")]
    pub master_key: Option<u64>,
    /// The mirror holds nothing from before this value of
    /// [`SettingsRecord::erasures`](crate::state::record::SettingsRecord::erasures).
    #[prost(uint64, tag = "2")]
    pub erasures: u64,
}

impl Protection {
    /// Returns the protection of the mirror in a directory. A mirror whose renewal has not ended has the default one.
    pub async fn read(directory: &Path) -> Protection {
        let stored = twin_page::read(&directory.join(FILE_NAME)).await;
        stored.unwrap_or_default()
    }
}

impl TwinPageRecord for Protection {
    const MAGIC: &'static [u8; 8] = b"HAMPROT1";
}

/// How far a mirror is on its way to a protection.
#[derive(Clone, Copy)]
pub struct Renewal {
    goal: Protection,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The mirror copies the entries up to this index, at which the data directory's log ended when the goal was set.
    CatchingUp(u64),
    /// The mirror waits for a checkpoint that covers this index and its old segments.
    AwaitingCheckpoint(u64),
    Done,
}

impl Renewal {
    /// Finds the protection of a mirror that has just been opened. Call it before the mirror gets an entry.
    ///
    /// # Errors
    /// The drive fails.
    pub async fn load(source: &Source, log: &Wal) -> io::Result<Renewal> {
        let directory = &log.config().directory;
        let mut goal = Protection::read(directory).await;

        // An empty mirror needs no renewal, if the checkpoint at which it begins has nothing to erase.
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

    /// Takes the next step, if one is due, and returns the new state. The mirror's `log` equals the data directory's up to
    /// `matched_index`, and is purged up to the checkpoint that the mirror has `held`.
    ///
    /// # Errors
    /// The drive fails, or the mirror is stopped.
    pub async fn advance(
        self,
        source: &Source,
        log: &Wal,
        matched_index: u64,
        held: Option<&Checkpoint>,
    ) -> io::Result<Renewal> {
        let directory = &log.config().directory;
        let goal = source.protection();
        // The data directory's log may have been truncated since the goal was set.
        let last_index = source.last_index();

        let stage = match self.stage {
            _ if goal != self.goal => {
                // The record would be wrong if the cluster returned to its protection before this renewal has ended.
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
