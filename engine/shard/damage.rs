//! Reports the missing and corrupt shards that reads find. They are logged, counted in the metrics, and reported to the
//! shard's node, which verifies the shard and records the damage in the metadata.

use super::{Drive, ShardReader, ShardStore};
use crate::drives::UnconfirmedShard;
use crate::error::{Error, busy};
use crate::io::spawn;

impl ShardStore {
    /// Number of corrupt blocks that reads on this core have found.
    pub fn corrupt_reads(&self) -> u64 {
        self.0.corrupt_reads.get()
    }

    /// Logs a failed read of a shard. If the shard may be missing or corrupt, also asks its node to verify it. The
    /// client may not notice the failure, because another shard can replace this one.
    pub(crate) fn note_failed_read(&self, shard: &ShardReader, error: &Error) {
        let drive = shard.drive();
        let blob = shard.blob().data_id;
        match error {
            Error::Corrupt(_) => {
                self.0.corrupt_reads.set(self.0.corrupt_reads.get() + 1);
                tracing::error!(%blob, drive = %drive.id(), %error, "a read found a corrupt shard; check the drive");
            }
            // The shard may just have been deleted or moved.
            Error::NotFound => {}
            Error::Io { .. } => {
                tracing::warn!(%blob, drive = %drive.id(), %error, "cannot read a shard; check the drive")
            }
            // An opening drive and a peer that goes down are logged once elsewhere, rather than for every read.
            Error::Busy(busy::DRIVE_OPENING) => return,
            Error::Unreachable | Error::Closed => return,
            _ => {
                tracing::warn!(%blob, drive = %drive.id(), %error, "cannot read a shard");
                return;
            }
        }

        let suspect = UnconfirmedShard {
            drive: drive.id(),
            partition: shard.blob().partition,
            data_id: blob,
        };
        if shard.is_known_damaged() || !self.0.reported.borrow_mut().admit(suspect) {
            return;
        }

        match drive {
            Drive::Local(_) => self.add_suspect(suspect),
            Drive::Remote(drive) => {
                spawn(async move {
                    if let Err(error) = drive.report_suspect(suspect).await {
                        tracing::warn!(
                            %blob,
                            drive = %drive.id,
                            %error,
                            "cannot report an unreadable shard to its node; a later read or the scrub will find it"
                        );
                    }
                });
            }
        }
    }

    /// Queues a shard of this node for verification.
    pub(super) fn add_suspect(&self, shard: UnconfirmedShard) {
        if !self.0.drives.suspects.add(shard) {
            tracing::warn!(drive = %shard.drive, "the queue of suspect shards is full; run \
                 `hamster scrub` to verify the rest");
        }
    }
}
