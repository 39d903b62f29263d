//! Appends events to a bucket's change log, trims the log, and manages the lease of its watchers. Field numbers are
//! frozen.

use crate::Result;
use crate::limits::TRIM_EVENTS;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Outcome, TrimLog, WatchBucket};
use crate::state::generation::QUOTA_GENERATION;
use crate::state::key::{self, Name};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BucketRecord, ConsumerRecord, EventKind, EventRecord, Record, Requester, VersionRecord,
};

/// The extent of a bucket's change log, and its readers.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeLog {
    /// The events up to this sequence number have been deleted.
    #[prost(uint64, tag = "1")]
    pub trimmed: u64,
    /// The sequence number of the last event; `trimmed` if the log is empty.
    #[prost(uint64, tag = "2")]
    pub last: u64,
    /// The ids of the bucket's consumers.
    #[prost(uint64, repeated, tag = "3")]
    pub consumers: Vec<u64>,
    /// Set while every change is logged for watchers.
    #[prost(message, optional, tag = "4")]
    pub watch: Option<Watch>,
}

impl Record for ChangeLog {
    const NAME: &'static str = "change log record";

    fn check(&self) -> Result<(), &'static str> {
        if self.trimmed > self.last {
            return Err("more events are trimmed than were logged");
        }
        Ok(())
    }
}

impl ChangeLog {
    /// Whether the log contains every change after this sequence number, and will also record the next change.
    pub fn is_complete_after(&self, sequence: u64) -> bool {
        let Some(watch) = self.watch else {
            return false;
        };
        (watch.first.max(self.trimmed)..=self.last).contains(&sequence)
    }
}

/// The lease of a bucket's watchers. Times are milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Watch {
    /// The sequence number at which the lease began.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// When the lease ends.
    #[prost(uint64, tag = "2")]
    pub until_ms: u64,
    /// Until this time, a watcher may reconnect with a cursor, so events are kept for longer.
    #[prost(uint64, tag = "3")]
    pub resumable_until_ms: u64,
}

/// The counters that all change logs share.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeCounters {
    /// The last number that was assigned as a consumer's id or as a target's revision.
    #[prost(uint64, tag = "1")]
    pub last_id: u64,
    /// The highest sequence number of any deleted log. A new log begins after it.
    #[prost(uint64, tag = "2")]
    pub last_sequence: u64,
    /// The number of consumers.
    #[prost(uint32, tag = "3")]
    pub consumers: u32,
    /// The number of targets.
    #[prost(uint32, tag = "4")]
    pub targets: u32,
}

impl ChangeCounters {
    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Record for ChangeCounters {
    const NAME: &'static str = "counters of the change logs";
}

/// A version's position among its key's versions, at the time of an event.
pub(crate) enum Standing<'a> {
    Current,
    Noncurrent,
    /// The version was the newest, and its removal has made the given version the newest.
    Uncovers(&'a VersionRecord),
}

impl<R: Reader> Transaction<'_, R> {
    /// Appends an event, if a consumer or a watcher of the bucket needs it. Returns the event's sequence number if
    /// replication must handle the event.
    pub(crate) fn log_event(
        &mut self,
        bucket: &BucketRecord,
        name: Name<'_>,
        kind: EventKind,
        version: &VersionRecord,
        standing: Standing<'_>,
    ) -> Result<Option<u64>> {
        if !bucket.logs_changes() {
            return Ok(None);
        }

        // A form upload or a CopyObject may use the same command as a PUT, so take the kind of event from the request.
        let requester = self.requester.take();
        let kind = match requester.as_ref().map(Requester::creation) {
            Some(creation) if kind == EventKind::Put && creation.creates_object() => creation,
            _ => kind,
        };

        let mut recipients = bucket.followers(kind, name.key(), version);
        let is_followed = !recipients.is_empty();
        recipients.append(&mut bucket.notified(kind, name.key()));
        if recipients.is_empty() && !bucket.is_watched {
            return Ok(None);
        }

        let event = EventRecord {
            kind: kind.into(),
            at_ms: self.now_ms,
            key: name.key().to_owned(),
            version: version.into(),
            is_noncurrent: matches!(standing, Standing::Noncurrent),
            uncovered: match standing {
                Standing::Uncovers(older) => Some(older.into()),
                Standing::Current | Standing::Noncurrent => None,
            },
            requester,
            recipients,
        };

        let limit = self.events_max(name)?;
        let sequence = self.append(&bucket.name, &event, limit)?;
        Ok(is_followed.then_some(sequence))
    }

    /// Appends an event to a log that may keep `limit` events, and returns its sequence number.
    fn append(&mut self, bucket: &str, event: &EventRecord, limit: u64) -> Result<u64> {
        let log = self.change_log(bucket)?;
        log.last += 1;
        let sequence = log.last;

        // Dropping up to two events for each new event lets the log shrink after its limit has been lowered.
        let excess = (log.last - log.trimmed).saturating_sub(limit).min(2);
        engine::reach!("change-log-overflows", excess > 0);
        self.rows.put(key::event(bucket, sequence), event.to_row());
        self.drop_oldest(bucket, excess)?;
        Ok(sequence)
    }

    /// Returns the maximum number of events that a bucket's log keeps.
    ///
    /// Any access key that may read the bucket can watch it. A log that has no consumers and no resumable watchers is
    /// therefore also limited by the quotas that apply to `name`. The events never cause a write to be refused.
    fn events_max(&mut self, name: Name<'_>) -> Result<u64> {
        let bucket = name.bucket();
        let limit = self.applier.derived.change_log_limit;
        let now_ms = self.now_ms;
        let log = self.change_log(bucket)?;
        let is_resumable = log.watch.is_some_and(|it| it.resumable_until_ms > now_ms);
        if is_resumable || !log.consumers.is_empty() || !self.has_generation(QUOTA_GENERATION) {
            return Ok(limit);
        }

        self.load_usage(bucket)?;
        let for_watchers = self.watcher_events_max(name);
        Ok(for_watchers.map_or(limit, |events| events.min(limit)))
    }

    fn drop_oldest(&mut self, bucket: &str, count: u64) -> Result<()> {
        if count == 0 {
            return Ok(());
        }

        let log = self.change_log(bucket)?;
        debug_assert!(
            count <= log.last - log.trimmed,
            "only logged events are dropped"
        );

        let first = log.trimmed + 1;
        log.trimmed += count;
        for sequence in first..first + count {
            self.rows.delete(key::event(bucket, sequence));
        }
        Ok(())
    }

    /// Returns a bucket's log for modification, and creates the log if there is none. [`Transaction::finish`] writes
    /// it.
    pub(super) fn change_log(&mut self, bucket: &str) -> Result<&mut ChangeLog> {
        if !self.change_logs.contains_key(bucket) {
            let start = self.change_counters()?.last_sequence;
            let empty = ChangeLog {
                trimmed: start,
                last: start,
                ..ChangeLog::default()
            };
            let log = self.record(&key::change_log(bucket))?.unwrap_or(empty);
            self.change_logs.insert(bucket.to_owned(), log);
        }
        let log = self.change_logs.get_mut(bucket);
        Ok(log.expect("the log was just loaded"))
    }

    pub(super) fn has_change_log(&self, bucket: &str) -> Result<bool> {
        Ok(self.change_logs.contains_key(bucket)
            || self.rows.get(&key::change_log(bucket))?.is_some())
    }

    /// Writes the logs that this transaction has changed, and records their buckets so that waiting readers can be
    /// woken.
    pub(crate) fn write_change_logs(&mut self) {
        self.applier.changed_logs.clear();
        for (bucket, log) in std::mem::take(&mut self.change_logs) {
            debug_assert_eq!(log.check(), Ok(()), "the record can be read again");
            self.rows.put(key::change_log(&bucket), log.to_row());
            self.applier.changed_logs.push(bucket);
        }
    }

    pub(super) fn change_counters(&self) -> Result<ChangeCounters> {
        Ok(self.record(key::CHANGE_COUNTERS)?.unwrap_or_default())
    }

    pub(super) fn put_change_counters(&mut self, counters: ChangeCounters) {
        self.rows
            .put(key::CHANGE_COUNTERS.to_vec(), counters.to_row());
    }

    pub(crate) fn watch_bucket(
        &mut self,
        command: &WatchBucket,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let bucket = command.bucket.as_str();
        if self.bucket_record(bucket)?.is_none() {
            return Ok(Outcome::NoSuchBucket);
        }

        let mut watch = match self.change_log(bucket)?.watch {
            Some(watch) => watch,
            None => {
                // Changes since an earlier lease may not have been logged. Use up a sequence number, so that the last
                // cursor of that lease is not valid for the new lease.
                let blank = EventRecord {
                    at_ms: self.now_ms,
                    ..EventRecord::default()
                };
                Watch {
                    first: self.append(bucket, &blank, self.applier.derived.change_log_limit)?,
                    ..Watch::default()
                }
            }
        };

        let until_ms = self.now_ms.saturating_add(command.lease_ms);
        watch.until_ms = watch.until_ms.max(until_ms);
        if command.is_resumable {
            watch.resumable_until_ms = watch.resumable_until_ms.max(until_ms);
        }
        self.set_watch(bucket, Some(watch), changes)?;
        Ok(Outcome::Done)
    }

    /// Stores the watchers' lease in the log, and updates `is_watched` in the bucket's record.
    fn set_watch(
        &mut self,
        bucket: &str,
        watch: Option<Watch>,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.change_log(bucket)?.watch = watch;
        if let Some(old) = self.bucket_record(bucket)?
            && old.is_watched != watch.is_some()
        {
            let new = BucketRecord {
                is_watched: watch.is_some(),
                ..BucketRecord::clone(&old)
            };
            self.replace_bucket(&old, new, changes)?;
        }
        Ok(())
    }

    pub(crate) fn trim_log(
        &mut self,
        command: &TrimLog,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let bucket = command.bucket.as_str();
        if key::check_bucket(bucket).is_err() || !self.has_change_log(bucket)? {
            return Ok(Outcome::NoSuchBucket);
        }

        let log = self.change_log(bucket)?.clone();
        if log
            .watch
            .is_some_and(|watch| watch.until_ms <= self.passed_ms)
        {
            self.set_watch(bucket, None, changes)?;
        }

        // Remove the consumers that have finished, and keep the events that the others still need.
        let epoch = read::settings(&self.rows)?.epoch;
        let mut through = command.through.min(log.last);
        for id in log.consumers {
            let consumer: ConsumerRecord = self.consumer_of_log(id)?;
            if consumer.is_removable(epoch) {
                self.remove_consumer(&consumer)?;
            } else if !consumer.has_ended() {
                through = through.min(consumer.progress.cursor);
            }
        }

        let count = through.saturating_sub(log.trimmed).min(TRIM_EVENTS);
        self.drop_oldest(bucket, count)?;
        self.remove_log_if_unused(bucket)?;
        Ok(Outcome::Done)
    }

    fn remove_log_if_unused(&mut self, bucket: &str) -> Result<()> {
        let mut counters = self.change_counters()?;
        let log = self.change_log(bucket)?;
        if log.trimmed == log.last && log.consumers.is_empty() && log.watch.is_none() {
            engine::reach!("change-log-removed");
            counters.last_sequence = counters.last_sequence.max(log.last);
            self.put_change_counters(counters);
            self.change_logs.remove(bucket);
            self.rows.delete(key::change_log(bucket));
        }
        Ok(())
    }
}
