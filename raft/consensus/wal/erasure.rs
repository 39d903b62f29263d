//! Erases the bytes of earlier records from the log's files. A purge alone does not erase them: purged entries remain
//! in the active segment, in spare segments, and in the unused end of a recycled segment.
//!
//! The segments that exist when an erasure begins are called *old*. Writes switch to a new segment. Once the entries of
//! an old segment are purged, the segment is either removed, or zeroed before it is recycled. The log stays complete at
//! every step. The state of an erasure does not survive a restart, so the caller must then begin it again.

use std::io;
use std::time::Duration;

use engine::io::sleep;

use super::segment::Verification;
use super::{LogState, MAX_SPARES, Wal};

/// Interval between checks of whether a segment has been prepared or removed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of the latest erasure.
#[derive(Default)]
pub(super) struct Erasure {
    /// The segments with lower ids are old.
    first_new_id: u64,
    /// Whether old segments are no longer kept as spares.
    removes_spares: bool,
}

impl Erasure {
    pub(super) fn is_old(&self, segment_id: u64) -> bool {
        segment_id < self.first_new_id
    }
}

impl LogState {
    /// Whether the oldest spare segment should be removed.
    pub(super) fn has_surplus_spare(&self) -> bool {
        // Startup reads the spare segments too, and would mistake a damaged spare for damage to the log.
        let has_damaged_spare = self
            .spares
            .iter()
            .any(|spare| spare.verification == Verification::Failed);
        has_damaged_spare
            || self.spares.len() > MAX_SPARES
            || (self.erasure.removes_spares && self.has_old_spare())
    }

    fn has_old_spare(&self) -> bool {
        let oldest = self.spares.front();
        oldest.is_some_and(|spare| self.erasure.is_old(spare.id))
    }

    fn writes_to_new_segment(&self) -> bool {
        let active = self.segments.back();
        active.is_some_and(|active| !self.erasure.is_old(active.id))
    }
}

impl Wal {
    /// Begins erasing all records that have been appended so far. Returns once later records are written to a new
    /// segment.
    ///
    /// # Errors
    /// Fails if the log has failed or has been abandoned. Abandoning the log also interrupts a wait for disk space.
    pub async fn begin_erasure(&self) -> io::Result<()> {
        self.flush().await?;

        {
            // A segment that is being prepared counts as old, because it may be a recycled segment that has not been
            // zeroed.
            let mut state = self.state_unless_failed()?;
            state.erasure = Erasure {
                first_new_id: state.next_id + u64::from(self.0.preparing.get()),
                removes_spares: false,
            };
        }

        // A batch switches away from an old segment if the next segment is ready. If the log is idle, rewriting the
        // commit marker forces a batch.
        while !self.state_unless_failed()?.writes_to_new_segment() {
            if self.state_unless_failed()?.next.is_some() {
                self.state_unless_failed()?.committed_dirty = true;
                self.flush().await?;
            } else {
                self.wait_for_files().await?;
            }
        }
        Ok(())
    }

    /// Returns the index up to which the log must be purged before [`Wal::finish_erasure`].
    pub fn last_index_to_erase(&self) -> u64 {
        let state = self.0.state.borrow();
        let segments = state.segments.iter();
        let old = segments.filter(|segment| state.erasure.is_old(segment.id));
        old.map(|segment| segment.max_index).max().unwrap_or(0)
    }

    /// Removes the old segments, and returns once their removal is durable.
    ///
    /// # Errors
    /// Fails like [`Wal::begin_erasure`]. Also fails if an old segment has entries that have not been purged.
    pub async fn finish_erasure(&self) -> io::Result<()> {
        self.state_unless_failed()?.erasure.removes_spares = true;
        self.release_purged();
        while self.state_unless_failed()?.has_old_spare() || self.0.preparing.get() {
            self.wait_for_files().await?;
        }

        let state = self.state_unless_failed()?;
        let oldest = state.segments.front();
        if oldest.is_some_and(|segment| state.erasure.is_old(segment.id)) {
            return Err(io::Error::other("cannot erase entries that are not purged"));
        }
        Ok(())
    }

    /// Starts the preparation and removal of segments, and waits briefly for them to make progress.
    async fn wait_for_files(&self) -> io::Result<()> {
        self.check_nothing_lost()?;
        self.prepare_next();
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use engine::drives::Disk;
    use engine::io::block_on;
    use openraft::storage::IOFlushed;

    use crate::consensus::proposal::Proposal;
    use crate::consensus::types::{Entry, Payload, log_id};
    use crate::consensus::wal::{Wal, WalConfig};

    const OLD: u8 = b'o';
    const NEW: u8 = b'n';

    async fn append(wal: &Wal, indexes: std::ops::Range<u64>, filler: u8) {
        for index in indexes {
            let entry = Entry {
                log_id: log_id(1, 1, index),
                payload: Payload::Normal(Proposal::from_bytes(vec![filler; 6000])),
            };
            wal.append([entry], IOFlushed::noop()).unwrap();
            wal.flush().await.unwrap();
        }
    }

    fn holds_old_bytes(directory: &Path) -> bool {
        let mut files = std::fs::read_dir(directory).unwrap();
        files.any(|file| {
            let bytes = std::fs::read(file.unwrap().path()).unwrap_or_default();
            bytes.chunks(64).any(|chunk| chunk == [OLD; 64])
        })
    }

    #[test]
    fn an_erasure_leaves_no_byte_of_earlier_entries_in_active_spare_or_recycled_segments() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let directory = directory.path().join("raft");
        let config = WalConfig {
            segment_bytes: 64 << 10,
            ..WalConfig::new(directory.clone(), Disk::new(&directory))
        };

        let test = async {
            let wal = Wal::open(config.clone(), |_| ()).await.unwrap();
            append(&wal, 0..40, OLD).await;
            wal.purge(log_id(1, 1, 35)).await.unwrap();
            append(&wal, 40..45, OLD).await;

            wal.begin_erasure().await.unwrap();
            append(&wal, 45..47, NEW).await;
            assert_eq!(wal.last_index_to_erase(), 44);
            assert!(wal.finish_erasure().await.is_err());

            wal.purge(log_id(1, 1, 44)).await.unwrap();
            wal.finish_erasure().await.unwrap();
            assert!(!holds_old_bytes(&directory));

            wal.close().await.unwrap();
            let wal = Wal::open(config, |_| ()).await.unwrap();
            assert_eq!(wal.read(45, 47).await.unwrap().len(), 2);
        };
        block_on(test).unwrap();
    }
}
