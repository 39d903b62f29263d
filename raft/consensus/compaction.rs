//! Purges the Raft log up to the checkpoints. Entries are kept while they are still needed by the store, by a mirror,
//! or by a member that is catching up after a snapshot transfer.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sleep;
use openraft::async_runtime::WatchReceiver;

use super::group::Outbox;
use super::recovery::checker::Checker;
use super::recovery::mirrors::Mirrors;

/// Interval between checks for log entries that can be purged.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically purges the log, until Raft stops.
pub async fn compact_log(checker: Rc<Checker>, mirrors: Rc<Mirrors>, outbox: Outbox) {
    let raft = &checker.raft;
    let group = &raft.group;
    let mut purged_index = 0;
    raft.wal.expect_purges();

    while raft.is_running() {
        sleep(PURGE_INTERVAL).await;
        let limit = checker.purge_limit();

        // openraft purges only entries that its snapshot covers. Here that snapshot is simply the store as it was last
        // persisted, so triggering a snapshot persists the store.
        let snapshot = group
            .metrics()
            .borrow_watched()
            .snapshot
            .map_or(0, |last| last.index);
        if snapshot < limit
            && let Err(error) = group.trigger().snapshot().await
        {
            tracing::warn!("cannot persist the metadata store, and will retry: {error}");
        }
        let purge_index = snapshot.min(limit);

        // Keep the entries that a member needs after its snapshot transfer.
        let mut needed_after = outbox.needed_after(snapshot, |member| {
            let metrics = group.metrics();
            let metrics = metrics.borrow_watched();
            *metrics.replication.as_ref()?.get(&member)?
        });
        if raft.wal.stats().disk_full {
            // Freeing space matters more than a member that is catching up.
            needed_after = None;
        }
        engine::reach!(
            "purge-waits-for-a-transfer",
            needed_after.is_some_and(|needed_after| needed_after < purge_index)
        );

        let purge_index = purge_index.min(needed_after.unwrap_or(purge_index));
        let purge_index = purge_index.min(mirrors.needed_after().unwrap_or(purge_index));
        if purge_index > purged_index {
            purged_index = purge_index;
            if let Err(error) = group.trigger().purge_log(purge_index).await {
                tracing::warn!("cannot purge the Raft log up to entry {purge_index}: {error}");
            }
        }
    }
}
