//! Typed reads of targets, change logs and consumers from one consistent view of the store.

use std::ops::ControlFlow;

use crate::Result;
use crate::error::corrupt;
use crate::state::key::{self, Name};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read::{newest_row, next_older_row, record};
use crate::state::record::{
    BucketRecord, Bytes16, ChangeLog, ConsumerRecord, DeferredRecord, DeferredState, EventRecord,
    Record, ReplicationRule, TargetRecord, VersionRecord,
};

/// Bounds the work of [`newest_covered`].
pub const MARKERS_PASSED_MAX: usize = 10_000;

/// The value of `x-amz-replication-status` at the source. With several replicas, the greatest status is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicationStatus {
    /// The replica has the version, with its last change.
    Completed,
    /// The version or its last change has yet to be copied.
    Pending,
    /// Copying the version has failed, and is retried.
    Failed,
}

/// Reads all targets, by name.
pub fn targets(reader: &impl Reader) -> Result<Vec<TargetRecord>> {
    let mut targets = Vec::new();
    let end = key::prefix_end(key::TARGETS);
    reader.scan(key::TARGETS, &end, &mut |_, value| {
        targets.push(TargetRecord::from_row(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(targets)
}

/// Reads a bucket's change log; `None` if it has none.
pub fn change_log(reader: &impl Reader, bucket: &str) -> Result<Option<ChangeLog>> {
    record(reader, &key::change_log(bucket))
}

/// Reads a consumer; `None` if it was removed.
pub fn consumer(reader: &impl Reader, id: u64) -> Result<Option<ConsumerRecord>> {
    record(reader, &key::consumer(id))
}

/// Reads an event, which must still be in the log.
pub fn event(reader: &impl Reader, bucket: &str, sequence: u64) -> Result<EventRecord> {
    record(reader, &key::event(bucket, sequence))?
        .ok_or(corrupt("change log record", "an event is missing"))
}

/// Reads the events that follow the sequence number `after`, up to `through`. They must all still be in the log.
pub fn events(
    reader: &impl Reader,
    bucket: &str,
    after: u64,
    through: u64,
) -> Result<Vec<(u64, EventRecord)>> {
    let mut events = Vec::new();
    if after >= through {
        return Ok(events);
    }

    let mut sequence = after;
    let start = key::event(bucket, after + 1);
    let end = key::event(bucket, through + 1);
    reader.scan(&start, &end, &mut |_, value| {
        sequence += 1;
        events.push((sequence, EventRecord::from_row(value)?));
        Ok(ControlFlow::Continue(()))
    })?;

    if sequence != through {
        return Err(corrupt("change log record", "an event is missing"));
    }
    Ok(events)
}

/// Returns the sequence number of a bucket's last event before a time. Clock skew makes this approximate.
///
/// Returns the start of the log if every event is later, and 0 if the bucket has no change log.
pub fn last_event_before(reader: &impl Reader, bucket: &str, time_ms: u64) -> Result<u64> {
    let Some(log) = change_log(reader, bucket)? else {
        return Ok(0);
    };

    let mut low = log.trimmed;
    let mut high = log.last;
    while low < high {
        // In most calls even the first event is too recent, so test that event first.
        let middle = if low == log.trimmed {
            low + 1
        } else {
            low.midpoint(high + 1)
        };
        if event(reader, bucket, middle)?.at_ms < time_ms {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    Ok(low)
}

/// Rows that were decoded, and the row at which their scan continues.
pub type Chunk<T> = (Vec<T>, Option<Vec<u8>>);

/// Reads at most `max` of a consumer's deferred versions in one state, ordered by key and id. To continue after an
/// earlier chunk, pass the row key that it returned as `start`.
pub fn deferred(
    reader: &impl Reader,
    consumer: u64,
    state: DeferredState,
    start: Option<&[u8]>,
    max: usize,
) -> Result<Chunk<DeferredRecord>> {
    let prefix = key::deferred_in(consumer, state);
    let end = key::prefix_end(&prefix);

    let mut versions = Vec::new();
    let mut next = None;
    let paused =
        ScanBudget::default().scan(reader, start.unwrap_or(&prefix), &end, &mut |row, value| {
            if versions.len() == max {
                next = Some(row.to_vec());
                return Ok(ControlFlow::Break(()));
            }
            versions.push(DeferredRecord::from_row(value)?);
            Ok(ControlFlow::Continue(()))
        })?;
    Ok((versions, next.or(paused)))
}

/// Reads the oldest notifications that a consumer has deferred for a key. Returns at most `max` of them; `max` must not
/// be 0.
pub fn deferred_events(
    reader: &impl Reader,
    consumer: u64,
    key: &str,
    max: usize,
) -> Result<Vec<DeferredRecord>> {
    let prefix = key::deferred_of_key(consumer, DeferredState::Failed, key);
    let mut records = Vec::new();
    reader.scan(&prefix, &key::prefix_end(&prefix), &mut |_, value| {
        records.push(DeferredRecord::from_row(value)?);
        if records.len() == max {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(records)
}

/// Reads the row of a version by its id, even if it is the null version.
pub fn version_by_id(
    reader: &impl Reader,
    name: Name<'_>,
    id: Bytes16,
) -> Result<Option<VersionRecord>> {
    match newest_row(reader, name)? {
        Some(newest) if newest.version_id == id => Ok(Some(newest)),
        Some(_) => record(reader, &name.version(id)),
        None => Ok(None),
    }
}

/// Reads the row of a key's newest version that a rule covers. The search skips at most [`MARKERS_PASSED_MAX`] delete
/// markers.
pub fn newest_covered(
    reader: &impl Reader,
    name: Name<'_>,
    rule: &ReplicationRule,
) -> Result<Option<VersionRecord>> {
    let mut next = newest_row(reader, name)?;
    for _ in 0..MARKERS_PASSED_MAX {
        match next {
            Some(version) if !rule.covers(name.key(), &version) => {
                next = next_older_row(reader, name, &version)?
            }
            found => return Ok(found),
        }
    }
    Ok(None)
}

/// Returns whether a version has reached its replicas; `None` if no rule covers it.
pub fn replication_status(
    reader: &impl Reader,
    bucket: &BucketRecord,
    key: &str,
    version: &VersionRecord,
) -> Result<Option<ReplicationStatus>> {
    let mut worst = None;
    for rule in bucket.replication_rules() {
        if rule.covers(key, version)
            && let Some(consumer) = consumer(reader, rule.consumer)?
        {
            worst = worst.max(Some(status_at(reader, &consumer, key, version)?));
        }
    }
    Ok(worst)
}

/// Returns a sequence number up to which all versions have reached all replicas of a bucket. Returns `None` if the
/// cursors alone do not show this, because a consumer is missing, is scanning, or has deferred versions.
pub fn replicated_through(reader: &impl Reader, bucket: &BucketRecord) -> Result<Option<u64>> {
    let mut through = u64::MAX;
    for rule in bucket
        .replication_rules()
        .iter()
        .filter(|rule| rule.is_enabled)
    {
        let Some(consumer) = consumer(reader, rule.consumer)? else {
            return Ok(None);
        };
        if consumer.progress.scan.is_some() || consumer.waiting > 0 || consumer.failed > 0 {
            return Ok(None);
        }
        through = through.min(consumer.progress.cursor);
    }
    Ok(Some(through))
}

fn status_at(
    reader: &impl Reader,
    consumer: &ConsumerRecord,
    key: &str,
    version: &VersionRecord,
) -> Result<ReplicationStatus> {
    let has_row = |state| {
        let row = key::deferred_version(consumer.id, state, key, version.version_id);
        reader.get(&row).map(|value| value.is_some())
    };
    if consumer.failed > 0 && has_row(DeferredState::Failed)? {
        return Ok(ReplicationStatus::Failed);
    }

    let progress = &consumer.progress;
    let awaits_scan = progress
        .scan
        .as_ref()
        .is_some_and(|scan| scan.awaits(key, version.sequence));
    let is_pending = version.sequence > progress.cursor
        || awaits_scan
        || (consumer.waiting > 0 && has_row(DeferredState::Waiting)?);
    Ok(if is_pending {
        ReplicationStatus::Pending
    } else {
        ReplicationStatus::Completed
    })
}
