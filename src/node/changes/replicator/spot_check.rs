//! Detects a replica that has lost objects. Each *spot check* takes the next page of the bucket's current objects as a
//! sample, and looks for them in the replica's listing.
//!
//! A loss is reported but not repaired, because after a failover the replica's own clients may have deleted the
//! objects.

use std::sync::Arc;

use engine::io::unix_ms;
use raft::state::changes::read::ReplicationStatus;
use raft::state::record::{Position, ReplicaLoss, VersionSummary};

use super::Replicator;
use super::compare::Original;
use crate::changes::destination::KeyPage;
use crate::changes::worker::{Stop, with_retries};

/// The maximum number of pages that one check reads to find current objects.
const PAGES_MAX: usize = 400;
/// The maximum number of objects that one check looks up individually at the replica.
const SUSPECTS_MAX: usize = 16;
/// A loss is widespread if at least this many objects of a sample are missing, and they make up at least three quarters
/// of the sample.
const WIDESPREAD_MIN: usize = 5;

/// A key with its current object.
type Object = (String, Original);

/// An object that the replica's listing does not show.
struct Suspect {
    key: String,
    written_ms: u64,
    /// Whether a delete marker hides the object. A few hidden objects are normal after a failover.
    is_hidden: bool,
}

/// Returns the objects of a sample that are missing from a page of the replica's listing, and whether the loss is
/// widespread. Objects beyond the end of the page are ignored.
fn suspects(mut sample: Vec<Object>, page: &KeyPage) -> (Vec<Suspect>, bool) {
    if !page.is_last {
        sample.retain(|(key, _)| {
            page.key_versions
                .last()
                .is_some_and(|last| *key <= last.key)
        });
    }

    let size = sample.len();
    let mut suspects = Vec::new();
    for (key, original) in sample {
        let index = page
            .key_versions
            .binary_search_by(|listed| listed.key.cmp(&key));
        let top = index
            .ok()
            .and_then(|index| page.key_versions[index].versions.last());
        if top.is_none_or(|top| top.is_marker && !top.expires(original.version.version_id)) {
            suspects.push(Suspect {
                key,
                written_ms: original.written_ms,
                is_hidden: top.is_some(),
            });
        }
    }

    let is_widespread = suspects.len() >= WIDESPREAD_MIN.max(size - size / 4);
    (suspects, is_widespread)
}

impl Replicator {
    /// Checks a sample of the objects whose keys follow `after`. Returns the key after which the next check continues.
    pub(super) async fn spot_check(&self, after: String) -> Result<String, Stop> {
        let worker = &self.worker;
        if !self.is_upgraded() {
            return Ok(after);
        }

        // Keep reporting an unacknowledged loss for as long as its object is missing.
        let known = worker.progress(|progress| progress.loss.clone());
        if let Some(loss) = known.as_ref().filter(|loss| loss.acknowledged_ms.is_none()) {
            if self.is_lost(&loss.key).await? {
                return Ok(after);
            }
            worker.update(|progress| progress.loss = None);
        }

        let (sample, next) = self.read_sample(after.clone()).await?;
        let Some((first, _)) = sample.first() else {
            return Ok(next);
        };
        let page = match self.list_replica(&self.marker_before(first)).await {
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(bucket = worker.bucket, %error,
                    "cannot list the replica, so this check for lost objects is skipped");
                return Ok(next);
            }
        };

        let (mut suspects, is_widespread) = suspects(sample, &page);
        // Ignore objects that were written before an operator acknowledged a loss, unless that loss was small and this
        // one is widespread.
        let accepted = known.filter(|loss| loss.is_widespread || !is_widespread);
        let accepted_ms = accepted.and_then(|loss| loss.acknowledged_ms);

        // Unless the loss is widespread, also ignore the objects that a delete marker hides.
        suspects.retain(|suspect| {
            (is_widespread || !suspect.is_hidden) && Some(suspect.written_ms) > accepted_ms
        });

        for Suspect { key, .. } in suspects.into_iter().take(SUSPECTS_MAX) {
            if self.is_lost(&key).await? {
                let loss = ReplicaLoss {
                    key,
                    is_widespread,
                    acknowledged_ms: None,
                };
                worker.update(|progress| progress.loss = Some(loss));
                // Repeat this sample next time. If the reported object is overwritten or deleted, other objects of the
                // sample may still be lost.
                return Ok(after);
            }
        }
        Ok(next)
    }

    /// Returns the next current objects after a key, and the key after which the next sample begins.
    async fn read_sample(&self, mut after: String) -> Result<(Vec<Object>, String), Stop> {
        let mut sample = Vec::new();
        for _ in 0..PAGES_MAX {
            let (keys, is_last) = self.read_keys(after.clone()).await?;
            for (key, mut versions) in keys {
                after.clone_from(&key);
                let current = versions.pop().filter(|last| !last.version.is_delete_marker);
                sample.extend(current.map(|current| (key, current)));
            }
            if is_last {
                return Ok((sample, String::new()));
            }
            if !sample.is_empty() {
                break;
            }
        }
        Ok((sample, after))
    }

    /// Returns a listing marker that sorts shortly before a key. The marker is empty if it would not start with the
    /// rule's prefix, because MinIO rejects such a marker.
    fn marker_before(&self, key: &str) -> String {
        let mut marker = key.to_owned();

        // Replace the last character with its predecessor, followed by `~`, the last printable ASCII character.
        if let Some(last) = marker.pop()
            && last.is_ascii_graphic()
        {
            marker.extend([char::from(last as u8 - 1), '~']);
        }
        if !marker.starts_with(&self.rule.prefix) {
            marker.clear();
        }
        marker
    }

    /// Whether a key's current object is missing at the replica, although it was copied and is not due to expire.
    async fn is_lost(&self, key: &str) -> Result<bool, Stop> {
        let metadata = self.worker.metadata();
        let bucket =
            with_retries(async || metadata.local_bucket(&self.worker.bucket).await).await?;
        let bucket = bucket.ok_or(Stop::Released)?;
        let (_, newest) = self.read_version(key, None).await?;
        let current = newest.filter(|newest| !newest.is_delete_marker() && newest.newer.is_none());
        let Some(current) = current.map(Arc::new) else {
            return Ok(false);
        };

        let position = Position::Current { is_only: false };
        let expiry = bucket
            .lifecycle
            .as_ref()
            .and_then(|rules| rules.expiry(key, &current, position));
        let is_due = expiry.is_some_and(|(due_ms, _)| due_ms <= unix_ms());
        let status =
            with_retries(async || metadata.replication_status(&bucket, key, &current).await)
                .await?;
        if is_due || status != Some(ReplicationStatus::Completed) {
            return Ok(false);
        }

        self.differs(key, VersionSummary::from(&*current)).await
    }
}
