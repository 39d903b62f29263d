//! Reads targets, change logs and consumers, which [`crate::state::changes`] defines. In this file, a *log* is a
//! bucket's change log, not the Raft log. Unless stated otherwise, these reads do not pass the read barrier. A node's
//! rows hold only committed changes, so a node that lags behind merely sees the changes later.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now};
use md5::{Digest, Md5};

use super::Metadata;
use crate::Result;
use crate::consensus::log_signals::LogSignal;
use crate::consensus::reader_pool::View;
use crate::limits::JOB_BATCH;
use crate::state::changes::read::{self, ReplicationStatus};
use crate::state::key::{self, Name};
use crate::state::kv::ScanBudget;
use crate::state::record::{
    BucketRecord, Bytes16, ChangeLog, ConsumerRecord, DeferredRecord, DeferredState, EventRecord,
    Record, ReplicationRule, Sequencer, TargetOutage, VersionRecord,
};

/// A bucket's change log with its consumers.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct LogState {
    /// The bucket, which may have been deleted.
    pub bucket: String,
    pub log: ChangeLog,
    pub consumers: Vec<ConsumerState>,
}

/// A consumer, with a summary of the events that it has yet to handle.
#[derive(Clone, Debug)]
pub struct ConsumerState {
    /// The consumer.
    pub record: ConsumerRecord,
    /// The number of events after the consumer's cursor that are still in the log.
    pub backlog: u64,
    /// The number of events after the consumer's cursor that have already been trimmed from the log.
    pub overrun: u64,
    /// The time of the first event of the backlog, milliseconds since 1970.
    pub oldest_event_ms: Option<u64>,
    /// An example of a failure: a version that could not be replicated, or a notification that the target rejected.
    pub first_failure: Option<DeferredRecord>,
}

impl ConsumerState {
    /// Returns the time of the oldest change that has not reached the target, in milliseconds since 1970.
    pub fn oldest_pending_ms(&self) -> Option<u64> {
        let ConsumerRecord {
            progress,
            waiting,
            failed,
            ..
        } = &self.record;
        let scan_ms = progress.scan.as_ref().map(|scan| scan.since_ms);
        let deferred_ms = if waiting + failed > 0 {
            progress.deferred_since_ms
        } else {
            None
        };

        [self.oldest_event_ms, scan_ms, deferred_ms]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the outage of the consumer's target, unless the consumer has ended and no longer needs the target.
    pub fn outage(&self) -> Option<&TargetOutage> {
        if self.record.has_ended() && self.record.held() == 0 {
            return None;
        }
        self.record.progress.outage.as_ref()
    }

    /// Returns the number of changes that the consumer has yet to handle, not counting versions whose replication has
    /// failed.
    pub fn pending(&self) -> u64 {
        self.backlog + self.record.waiting + self.record.held()
    }

    /// Returns the key of an object that the replica has lost, unless an operator has acknowledged the loss.
    pub fn lost_key(&self) -> Option<&str> {
        let loss = self.record.progress.loss.as_ref()?;
        loss.acknowledged_ms.is_none().then_some(&loss.key)
    }

    /// Returns the number of changes that may never reach the target. Trimmed events do not count for a replication
    /// rule that ignores removals, because replication finds all versions that still exist by listing the bucket.
    pub fn missed(&self) -> u64 {
        let rule = self.record.rule.as_ref();
        if rule.is_some_and(|rule| !rule.follows_removals()) {
            return self.record.progress.missed;
        }
        self.record.progress.missed + self.overrun
    }
}

/// Consecutive events of a log.
#[derive(Debug, Default)]
pub struct EventPage {
    /// The log; `None` if the bucket has none.
    pub log: Option<ChangeLog>,
    /// The cluster's epoch, which each recovery raises.
    pub epoch: u32,
    /// The events, with their sequence numbers. If events were trimmed, the list begins later than requested.
    pub events: Vec<(u64, EventRecord)>,
}

impl EventPage {
    /// Whether a watcher that has seen all changes up to `position` misses none by reading this page.
    pub fn continues(&self, position: Sequencer) -> bool {
        let log = self.log.as_ref();
        self.epoch == position.epoch
            && log.is_some_and(|log| log.is_complete_after(position.sequence))
    }
}

fn event_page(view: &View<'_>, bucket: &str, after: u64, max: usize) -> Result<EventPage> {
    let log = read::change_log(view, bucket)?;
    let mut events = Vec::new();
    if let Some(log) = &log {
        let after = after.max(log.trimmed);
        let through = log.last.min(after.saturating_add(max as u64));
        events = read::events(view, bucket, after, through)?;
    }

    let epoch = crate::state::read::settings(view)?.epoch;
    Ok(EventPage { log, epoch, events })
}

fn log_state(view: &View<'_>, bucket: String, log: ChangeLog) -> Result<LogState> {
    let mut consumers = Vec::new();
    for id in &log.consumers {
        let Some(record) = read::consumer(view, *id)? else {
            continue;
        };

        let goal = record.goal(log.last);
        let position = record.progress.cursor.max(log.trimmed);
        let backlog = goal.saturating_sub(position);

        let mut oldest_event_ms = None;
        if backlog > 0 {
            oldest_event_ms = Some(read::event(view, &bucket, position + 1)?.at_ms);
        }

        let mut first_failure = None;
        if record.failed > 0 {
            let (mut failures, _) = read::deferred(view, *id, DeferredState::Failed, None, 1)?;
            first_failure = failures.pop();
        }

        consumers.push(ConsumerState {
            overrun: goal.min(log.trimmed).saturating_sub(record.progress.cursor),
            record,
            backlog,
            oldest_event_ms,
            first_failure,
        });
    }

    Ok(LogState {
        bucket,
        log,
        consumers,
    })
}

impl Metadata {
    /// Returns a signal that fires when a bucket's log changes. Subscribe before reading the log, so that no change is
    /// missed.
    pub fn log_signal(&self, bucket: &str) -> LogSignal {
        self.0.progress.log_signals.subscribe(bucket)
    }

    /// Returns all change logs with their consumers, by bucket.
    pub async fn change_logs(&self) -> Result<Vec<LogState>> {
        let mut logs = Vec::new();
        let mut start = key::CHANGE_LOGS.to_vec();
        let end = key::prefix_end(key::CHANGE_LOGS);

        self.scan_for_job(move |view| {
            // Use a small budget, because each log needs further reads for its consumers.
            let mut budget = ScanBudget {
                rows_left: JOB_BATCH,
            };
            let resume = budget.scan(view, &start, &end, &mut |row, value| {
                let bucket = String::from_utf8_lossy(&row[key::CHANGE_LOGS.len()..]).into_owned();
                logs.push(log_state(view, bucket, ChangeLog::from_row(value)?)?);
                Ok(ControlFlow::Continue(()))
            })?;

            let Some(next) = resume else {
                return Ok(Some(std::mem::take(&mut logs)));
            };
            start = next;
            Ok(None)
        })
        .await
    }

    /// Returns one bucket's change log with its consumers, after a read barrier.
    pub async fn change_log(&self, bucket: &str) -> Result<Option<LogState>> {
        let bucket = bucket.to_owned();
        let read = move |view: &View<'_>| match read::change_log(view, &bucket)? {
            Some(log) => log_state(view, bucket, log).map(Some),
            None => Ok(None),
        };
        let (_, state) = self.read_latest_with_index(read).await?;
        Ok(state)
    }

    /// Returns at most `max` events after a sequence number, for a watcher.
    pub async fn watched_events(&self, bucket: &str, after: u64, max: usize) -> Result<EventPage> {
        let bucket = bucket.to_owned();
        let read = move |view: &View<'_>| event_page(view, &bucket, after, max).map(Some);
        self.0.readers.scan(read).await
    }

    /// Returns a consumer with at most `max` events after a sequence number; `None` if the consumer was removed.
    pub async fn consumer_events(
        &self,
        id: u64,
        after: u64,
        max: usize,
    ) -> Result<Option<(ConsumerRecord, EventPage)>> {
        self.refuse_failed_rows()?;

        let read = move |view: &View<'_>| {
            let Some(consumer) = read::consumer(view, id)? else {
                return Ok(None);
            };
            let page = event_page(view, &consumer.bucket, after, max)?;
            Ok(Some((consumer, page)))
        };
        self.0.readers.background(read).await
    }

    /// Returns a replication consumer together with one version of `key`, after a read barrier. The version is the one
    /// with `version_id` if that is given, and otherwise the newest version that the consumer's rule covers.
    pub async fn consumer_version(
        &self,
        id: u64,
        key: &str,
        version_id: Option<Bytes16>,
    ) -> Result<Option<(ConsumerRecord, Option<VersionRecord>)>> {
        self.read_barrier().await?;
        self.refuse_failed_rows()?;

        let key = key.to_owned();
        let read = move |view: &View<'_>| {
            let Some(consumer) = read::consumer(view, id)? else {
                return Ok(None);
            };

            let name = Name::new(&consumer.bucket, &key)?;
            let row = match (version_id, &consumer.rule) {
                (Some(version_id), _) => read::version_by_id(view, name, version_id)?,
                (None, Some(rule)) => read::newest_covered(view, name, rule)?,
                (None, None) => None,
            };
            let version = row
                .map(|row| crate::state::read::with_blobs(view, name, row))
                .transpose()?;
            Ok(Some((consumer, version)))
        };
        self.0.readers.background(read).await
    }

    /// Returns, for each key, the row of the newest version that `rule` covers, after a read barrier.
    pub async fn newest_covered(
        &self,
        bucket: &str,
        rule: &ReplicationRule,
        keys: &[String],
    ) -> Result<Vec<Option<VersionRecord>>> {
        self.read_barrier().await?;

        let bucket = bucket.to_owned();
        let rule = rule.clone();
        let keys = keys.to_vec();
        let read = move |view: &View<'_>| {
            let newest = |key: &String| match Name::new(&bucket, key) {
                Ok(name) => read::newest_covered(view, name, &rule),
                Err(_) => Ok(None),
            };
            keys.iter().map(newest).collect()
        };
        self.0.readers.background(read).await
    }

    /// Returns the result of `summarise` for each version of a key, oldest first.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, or if the store cannot be read.
    pub async fn key_versions<T: Send + 'static>(
        &self,
        bucket: &str,
        key: &str,
        summarise: fn(&VersionRecord) -> T,
    ) -> Result<Vec<T>> {
        let mut start = Name::new(bucket, key)?.newest();
        let end = key::prefix_end(&start);
        let mut versions = Vec::new();

        self.scan_for_job(move |view| {
            let resume = ScanBudget::default().scan(view, &start, &end, &mut |_, value| {
                versions.push(summarise(&VersionRecord::from_row(value)?));
                Ok(ControlFlow::Continue(()))
            })?;

            let Some(next) = resume else {
                versions.reverse();
                return Ok(Some(std::mem::take(&mut versions)));
            };
            start = next;
            Ok(None)
        })
        .await
    }

    /// Returns whether a version has reached its replicas; `None` if no rule covers the version. The answer may be up
    /// to a second old.
    pub async fn replication_status(
        &self,
        bucket: &Arc<BucketRecord>,
        key: &str,
        version: &Arc<VersionRecord>,
    ) -> Result<Option<ReplicationStatus>> {
        if !bucket
            .replication_rules()
            .iter()
            .any(|rule| rule.covers(key, version))
        {
            return Ok(None);
        }
        if self.0.replicated.has(bucket, version.sequence) {
            return Ok(Some(ReplicationStatus::Completed));
        }

        let record = bucket.clone();
        let key = key.to_owned();
        let version = version.clone();
        let read = move |view: &View<'_>| {
            let status = read::replication_status(view, &record, &key, &version)?;
            Ok((status, read::replicated_through(view, &record)?))
        };
        let (_, (status, through)) = self.0.readers.read(read).await?;

        if let Some(through) = through {
            self.0.replicated.insert(bucket, through);
        }
        Ok(status)
    }

    /// Returns a value that distinguishes a bucket from all other buckets, including those of other clusters. The value
    /// changes when the cluster is recovered, because the bucket may have lost versions in the recovery.
    pub fn bucket_identity(&self, bucket: &BucketRecord) -> Bytes16 {
        let founder = self.members().first().map(|member| member.record.node_id);
        let digest: [u8; 16] = Md5::new()
            .chain_update(founder.unwrap_or_default().to_bytes())
            .chain_update(self.settings().epoch.to_be_bytes())
            .chain_update(bucket.created_ms.to_be_bytes())
            .chain_update(&bucket.name)
            .finalize()
            .into();
        digest.into()
    }
}

/// Caches the sequence number up to which each bucket is fully replicated, so that most requests for a version's
/// replication status need not read the store.
#[derive(Default)]
pub(super) struct ReplicatedCache(RefCell<BTreeMap<String, ReplicatedThrough>>);

struct ReplicatedThrough {
    /// The bucket record whose rules `sequence` was computed for.
    bucket: Arc<BucketRecord>,
    sequence: u64,
    read_at: Instant,
}

impl ReplicatedCache {
    const BUCKETS_MAX: usize = 64;
    /// Entries expire, because a later verification may find that a version is missing from the replica after all.
    const TTL: Duration = Duration::from_secs(1);

    fn has(&self, bucket: &Arc<BucketRecord>, sequence: u64) -> bool {
        self.0.borrow().get(&bucket.name).is_some_and(|entry| {
            Arc::ptr_eq(&entry.bucket, bucket)
                && sequence <= entry.sequence
                && entry.read_at.elapsed() < Self::TTL
        })
    }

    fn insert(&self, bucket: &Arc<BucketRecord>, sequence: u64) {
        let mut entries = self.0.borrow_mut();
        if entries.len() >= Self::BUCKETS_MAX {
            entries.clear();
        }

        let entry = ReplicatedThrough {
            bucket: bucket.clone(),
            sequence,
            read_at: now(),
        };
        entries.insert(bucket.name.clone(), entry);
    }
}
