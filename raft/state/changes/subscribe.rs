//! Creates and stops a bucket's consumers when the bucket's rules change.

use std::collections::{BTreeMap, BTreeSet};

use crate::Result;
use crate::error::corrupt;
use crate::limits::{CONSUMERS_MAX, CONSUMERS_PER_BUCKET_MAX};
use crate::state::apply::Transaction;
use crate::state::command::TargetRefusal;
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BucketRecord, ConsumerProgress, ConsumerRecord, Notifications, Record, Replication,
    ReplicationRule, Scan, TargetRecord, is_valid_target_name,
};

impl<R: Reader> Transaction<'_, R> {
    /// Sets a bucket's notification rules, with one consumer for each target. If this returns a refusal, nothing has
    /// changed.
    pub(crate) fn set_notifications(
        &mut self,
        bucket: &mut BucketRecord,
        mut notifications: Notifications,
    ) -> Result<Option<TargetRefusal>> {
        let mut existing = BTreeMap::new();
        for consumer in self.consumers_of(&bucket.name)? {
            if consumer.rule.is_none() {
                existing.insert(consumer.target.clone(), consumer);
            }
        }

        let wanted: BTreeSet<String> = notifications
            .rules
            .iter()
            .map(|rule| rule.target.clone())
            .collect();
        let added: Vec<&str> = wanted
            .iter()
            .filter(|target| !existing.contains_key(*target))
            .map(String::as_str)
            .collect();
        if let Some(refusal) = self.refuse_consumers(&bucket.name, &added, false)? {
            return Ok(Some(refusal));
        }

        // Reuse or create a consumer for each wanted target, and stop the remaining consumers.
        let mut ids = BTreeMap::new();
        for target in wanted {
            let id = match existing.remove(&target) {
                Some(consumer) => self.revive_consumer(consumer)?,
                None => self.add_consumer(&bucket.name, &target, None)?,
            };
            ids.insert(target, id);
        }
        for consumer in existing.into_values() {
            self.end_consumer(consumer)?;
        }

        for rule in &mut notifications.rules {
            rule.consumer = ids[&rule.target];
        }
        bucket.notifications = (!notifications.rules.is_empty()).then_some(notifications);
        Ok(None)
    }

    /// Sets a bucket's replication rules, with one consumer for each enabled rule. If this returns a refusal, nothing
    /// has changed.
    pub(crate) fn set_replication(
        &mut self,
        bucket: &mut BucketRecord,
        mut replication: Replication,
    ) -> Result<Option<TargetRefusal>> {
        // A new rule inherits the consumer of an old rule that has the same replica.
        let mut unmatched: Vec<&ReplicationRule> = bucket
            .replication_rules()
            .iter()
            .filter(|old| old.is_enabled)
            .collect();
        let mut added = Vec::new();
        for rule in &mut replication.rules {
            rule.consumer = 0;
            if !rule.is_enabled {
                continue;
            }
            match unmatched.iter().position(|old| old.has_same_replica(rule)) {
                Some(index) => rule.consumer = unmatched.remove(index).consumer,
                None => added.push(rule.target.as_str()),
            }
        }

        if let Some(refusal) = self.refuse_consumers(&bucket.name, &added, true)? {
            return Ok(Some(refusal));
        }

        // Stop the consumers of the unmatched old rules. A new rule for the same replica bucket scans the source, but a
        // scan cannot find the deletions that the old rule had not yet replicated. Carry them over as missed events.
        let mut missed_by_replica: BTreeMap<(String, String), u64> = BTreeMap::new();
        for old in unmatched {
            let consumer = self.consumer_of_log(old.consumer)?;
            let mut count = consumer.progress.missed;
            if old.follows_removals() {
                let backlog = self
                    .change_log(&bucket.name)?
                    .last
                    .saturating_sub(consumer.progress.cursor);
                count += backlog + consumer.waiting + consumer.failed;
            }
            *missed_by_replica
                .entry((old.target.clone(), old.bucket.clone()))
                .or_default() += count;
            self.end_consumer(consumer)?;
        }

        // Create the missing consumers, and store each rule in its consumer.
        for rule in replication.rules.iter_mut().filter(|rule| rule.is_enabled) {
            if rule.consumer == 0 {
                rule.consumer = self.add_consumer(&bucket.name, &rule.target, Some(rule))?;
            }
            let mut consumer = self.consumer_of_log(rule.consumer)?;
            consumer.rule = Some(rule.clone());
            if let Some(count @ 1..) =
                missed_by_replica.remove(&(rule.target.clone(), rule.bucket.clone()))
            {
                consumer.progress.missed += count;
                consumer.release();
            }
            self.put_consumer(&consumer);
        }

        bucket.replication = (!replication.rules.is_empty()).then_some(replication);
        Ok(None)
    }

    /// Stops the consumers of a deleted bucket, and cancels its watchers' lease.
    pub(crate) fn end_readers(&mut self, bucket: &BucketRecord) -> Result<()> {
        if !self.has_change_log(&bucket.name)? {
            return Ok(());
        }
        for consumer in self.consumers_of(&bucket.name)? {
            self.end_consumer(consumer)?;
        }

        // The next bucket of this name may belong to someone else.
        self.change_log(&bucket.name)?.watch = None;
        Ok(())
    }

    fn consumers_of(&mut self, bucket: &str) -> Result<Vec<ConsumerRecord>> {
        if !self.has_change_log(bucket)? {
            return Ok(Vec::new());
        }
        let ids = self.change_log(bucket)?.consumers.clone();
        ids.into_iter().map(|id| self.consumer_of_log(id)).collect()
    }

    /// Reads a consumer that a log or a rule refers to, and that must therefore exist.
    pub(super) fn consumer_of_log(&self, id: u64) -> Result<ConsumerRecord> {
        self.record(&key::consumer(id))?
            .ok_or(corrupt("change log record", "its consumer is missing"))
    }

    pub(super) fn put_consumer(&mut self, consumer: &ConsumerRecord) {
        self.rows.put(key::consumer(consumer.id), consumer.to_row());
    }

    /// Returns a refusal if a bucket cannot get a new consumer for each of these targets. With `needs_s3`, the targets
    /// must be S3 servers, for replication. Otherwise they must receive notifications.
    fn refuse_consumers(
        &mut self,
        bucket: &str,
        targets: &[&str],
        needs_s3: bool,
    ) -> Result<Option<TargetRefusal>> {
        let of_bucket = self.consumers_of(bucket)?.len() + targets.len();
        let of_cluster = self.change_counters()?.consumers as usize + targets.len();
        if of_bucket > CONSUMERS_PER_BUCKET_MAX || of_cluster > CONSUMERS_MAX {
            return Ok(Some(TargetRefusal::TooManyConsumers));
        }

        for name in targets {
            if !is_valid_target_name(name) {
                return Ok(Some(TargetRefusal::NotFound));
            }
            match self.record::<TargetRecord>(&key::target(name))? {
                None => return Ok(Some(TargetRefusal::NotFound)),
                Some(target) if target.is_s3() != needs_s3 => {
                    return Ok(Some(TargetRefusal::WrongKind));
                }
                Some(_) => {}
            }
        }
        Ok(None)
    }

    /// Creates a consumer at the end of the log, and returns its id. Replication begins with a scan of the existing
    /// versions.
    fn add_consumer(
        &mut self,
        bucket: &str,
        target: &str,
        rule: Option<&ReplicationRule>,
    ) -> Result<u64> {
        let mut counters = self.change_counters()?;
        let id = counters.new_id();
        counters.consumers += 1;
        self.put_change_counters(counters);
        self.count_consumer(target, u32::saturating_add)?;

        let log = self.change_log(bucket)?;
        log.consumers.push(id);
        let cursor = log.last;
        let scan = Scan {
            until: cursor,
            since_ms: self.now_ms,
            ..Scan::default()
        };

        self.put_consumer(&ConsumerRecord {
            id,
            bucket: bucket.to_owned(),
            target: target.to_owned(),
            rule: rule.cloned(),
            epoch: read::settings(&self.rows)?.epoch,
            progress: ConsumerProgress {
                cursor,
                scan: rule.is_some().then_some(scan),
                ..ConsumerProgress::default()
            },
            ..ConsumerRecord::default()
        });
        Ok(id)
    }

    /// Lets a consumer of notifications continue, even if its rules had been removed. Returns the consumer's id.
    fn revive_consumer(&mut self, mut consumer: ConsumerRecord) -> Result<u64> {
        if consumer.has_ended() {
            // Trimming ignored the consumer after it had ended, so restart it at the end of the log.
            consumer.progress.cursor = self.change_log(&consumer.bucket)?.last;
            consumer.release();
        }
        consumer.end = None;
        self.put_consumer(&consumer);
        Ok(consumer.id)
    }

    /// Stops a consumer. A consumer of notifications first delivers the events logged so far. Replication stops
    /// immediately, because continuing may be harmful.
    fn end_consumer(&mut self, mut consumer: ConsumerRecord) -> Result<()> {
        if consumer.end.is_some() {
            return Ok(());
        }

        if consumer.rule.is_some() {
            consumer.end = Some(0);
            consumer.progress = ConsumerProgress::default();
            consumer.release();
        } else {
            consumer.end = Some(self.change_log(&consumer.bucket)?.last);
        }
        self.put_consumer(&consumer);
        Ok(())
    }

    pub(super) fn remove_consumer(&mut self, consumer: &ConsumerRecord) -> Result<()> {
        let mut counters = self.change_counters()?;
        counters.consumers = counters.consumers.saturating_sub(1);
        self.put_change_counters(counters);
        self.count_consumer(&consumer.target, u32::saturating_sub)?;

        let log = self.change_log(&consumer.bucket)?;
        log.consumers.retain(|id| *id != consumer.id);
        self.rows.delete(key::consumer(consumer.id));
        Ok(())
    }

    /// Adds a consumer to a target's count, or subtracts it.
    fn count_consumer(&mut self, target: &str, change: fn(u32, u32) -> u32) -> Result<()> {
        let row = key::target(target);
        if let Some(mut target) = self.record::<TargetRecord>(&row)? {
            target.consumers = change(target.consumers, 1);
            self.rows.put(row, target.to_row());
        }
        Ok(())
    }
}
