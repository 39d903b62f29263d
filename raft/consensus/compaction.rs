//! Purges the Raft log behind the snapshots, except for the entries that a member needs after a snapshot transfer.

use std::time::Duration;

use engine::io::{now, sleep};
use openraft::async_runtime::WatchReceiver;

use super::group::{Outbox, RaftHandle};
use super::wal::Wal;

/// A snapshot is taken early once more segments than this are in use.
const MAX_SEGMENTS: usize = 4;
/// Interval between checks for log entries that can be purged.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two early snapshots.
const EARLY_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(10);

/// Purges entries that a snapshot covers, except the last `kept_entries`, from which a briefly down member catches up.
/// When large entries have filled the log, takes a snapshot early and purges all entries before it.
pub async fn compact_log(raft: RaftHandle, wal: Wal, outbox: Outbox, kept_entries: u64) {
    let group = &raft.group;
    let mut last_early_snapshot = now();
    let mut purged_index = 0;
    while group.metrics().borrow_watched().running_state.is_ok() {
        sleep(PURGE_INTERVAL).await;
        let log = wal.stats();
        // On a full disk, the log can continue only in segments that a snapshot frees.
        let is_long = log.segments > MAX_SEGMENTS || log.disk_full;
        if is_long && last_early_snapshot.elapsed() >= EARLY_SNAPSHOT_INTERVAL {
            engine::reach!("early-snapshot");
            last_early_snapshot = now();
            if let Err(error) = group.trigger().snapshot().await {
                tracing::warn!("cannot take a snapshot of the metadata: {error}");
            }
        }
        let snapshot = group
            .metrics()
            .borrow_watched()
            .snapshot
            .map_or(0, |last| last.index);
        let purge_index = if is_long {
            snapshot
        } else {
            snapshot.saturating_sub(kept_entries)
        };
        let mut needed_after = outbox.needed_after(snapshot, |member| {
            let metrics = group.metrics();
            let metrics = metrics.borrow_watched();
            *metrics.replication.as_ref()?.get(&member)?
        });
        if log.disk_full {
            // Freeing space matters more than a member that is catching up.
            needed_after = None;
        }
        engine::reach!(
            "purge-waits-for-a-transfer",
            needed_after.is_some_and(|needed_after| needed_after < purge_index)
        );
        let purge_index = purge_index.min(needed_after.unwrap_or(purge_index));
        if purge_index > purged_index {
            purged_index = purge_index;
            if let Err(error) = group.trigger().purge_log(purge_index).await {
                tracing::warn!("cannot purge the Raft log up to entry {purge_index}: {error}");
            }
        }
    }
}
