//! Replicates the entries that the queues take from the change log, and the deferred entries.

use raft::state::record::{
    ChangeLog, ConsumerRecord, DeferredRecord, DeferredState, EventKind, EventRecord,
    ReplicationRule,
};

use super::Replicator;
use crate::changes::queues::{Courier, Entry, Pace, Queues};
use crate::changes::worker::Stop;
use crate::limits::{
    LARGE_COPY_BYTES, LOGGED_COPY_CONCURRENCY, REPLICATION_PAGE_EVENTS, REPLICATION_WINDOW_EVENTS,
};

impl Courier for Replicator {
    const SLOTS: usize = LOGGED_COPY_CONCURRENCY;
    const KEEPS_ORDER: bool = false;

    fn queues(&self) -> &Queues {
        &self.queues
    }

    fn pace(&self) -> Result<Pace, Stop> {
        Ok(Pace {
            page: REPLICATION_PAGE_EVENTS,
            unfinished_max: REPLICATION_WINDOW_EVENTS,
            keys: 1,
        })
    }

    fn entry_of(&self, sequence: u64, event: EventRecord) -> Entry {
        let kind = event.kind();
        Entry {
            is_new: kind.creates_object() || kind.creates_marker(),
            record: DeferredRecord {
                key: event.key,
                version: event.version,
                state: DeferredState::Waiting.into(),
                sequence,
                since_ms: event.at_ms,
                is_deleted: kind == EventKind::Delete,
                ..DeferredRecord::default()
            },
        }
    }

    /// If the log has lost unread events, starts a [scan](super::scan) of the bucket to make up for them. A scan cannot
    /// find deleted versions, so the events count as missed if the rule replicates removals.
    async fn review(&self, consumer: &ConsumerRecord, log: &ChangeLog) -> bool {
        let from = self.queues.position.get();
        if log.trimmed <= from {
            return true;
        }

        engine::reach!("replication-resynchronises");
        self.queues.position.set(log.trimmed);
        let count = log.trimmed - from;
        tracing::warn!(
            bucket = self.worker.bucket,
            count,
            "the change log was full and has dropped changes, so replication scans the bucket for the versions to copy"
        );

        self.rescan(Some(from), log.trimmed);
        let rule = consumer.rule.as_ref();
        if rule.is_some_and(ReplicationRule::follows_removals) {
            self.worker.update(|progress| progress.missed += count);
        }
        true
    }

    async fn wait_for_target(&self) {
        self.connection().await;
    }

    /// Replicates the entries of one key. Defers them instead if they would occupy a slot for a long time, because a
    /// version is large or because the key has older versions that the scan has yet to copy.
    async fn handle(&self, entries: Vec<Entry>) -> Result<(), Stop> {
        let key = &entries[0].record.key;
        let is_large = |entry: &Entry| {
            !entry.record.is_deleted && entry.record.version.size >= LARGE_COPY_BYTES
        };
        if entries.iter().any(is_large) || !self.unscanned_entries(key).await?.is_empty() {
            engine::reach!("copy-set-aside");
            for entry in entries {
                self.queues.defer(entry.record);
            }
            return Ok(());
        }

        let effects = self.replicate(key, &entries).await?;
        self.record_failures(&entries, &effects);
        Ok(())
    }

    /// Replicates the key's deferred entries, after first replicating any of its versions that a scan has yet to reach.
    async fn retry(&self, records: Vec<DeferredRecord>) -> Result<(), Stop> {
        let key = records[0].key.clone();
        let scan = self.scans.number();
        let mut entries = self.unscanned_entries(&key).await?;
        let unscanned = entries.len();
        for record in records {
            entries.push(Entry {
                record,
                is_new: false,
            });
        }

        let effects = self.replicate_reserved(&key, &entries).await?;
        self.scans.note_caught_up(scan, &key);
        self.record_failures(&entries[..unscanned], &effects);
        for (entry, effect) in entries.into_iter().zip(effects).skip(unscanned) {
            self.queues.conclude(entry.record, effect);
        }
        Ok(())
    }
}
