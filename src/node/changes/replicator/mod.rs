//! Keeps a replica up to date with the versions that one rule covers.
//!
//! The unit of work is a *step*, which handles one version. An event only says which version to look at: the step reads
//! the version's current state, and makes the replica match it. Steps can therefore be repeated, delayed and reordered.
//! A copy is deleted at the replica only because of an event for that deletion, never because its original is missing.
//! The source may have lost versions that the replica should keep.
//!
//! Versions come from four sources. Each source has its own limit on concurrent tasks, so that none can block another:
//!
//! - The change log, through the [queues](super::queues). Large versions are deferred, so that the cursor keeps moving.
//! - The deferred versions that are waiting for their first attempt, also through the queues.
//! - The deferred versions whose copies have failed, also through the queues.
//! - A listing of the bucket (`scan.rs`). It is used for the versions that existed before the rule, after the change
//!   log has overflowed, and for a verification (`verify.rs`). It skips the versions that a listing of the replica
//!   shows to be up to date (`compare.rs`).
//!
//! Only one task at a time works on a key. While the replica as a whole is failing (`probe.rs`), all steps wait.

mod compare;
mod estimate;
mod log;
mod probe;
mod scan;
mod spot_check;
mod verify;

use std::rc::Rc;

use futures_lite::future;
use probe::Prober;
use raft::state::generation::FAILOVER_GENERATION;
use raft::state::record::{
    Bytes16, DeferredRecord, DeferredState, ReplicationRule, TargetServer, VersionRecord,
    VersionSummary,
};
use s3::request::encryption::check_customer_key;

use super::destination::{Action, CopyRequest, ReplicaKind, Step};
use super::queues::{Effect, Entry, Queues, follow_log, purge, retry_deferred};
use super::versions::AsOf;
use super::worker::{Forever, Stop, Worker, with_retries};
use crate::text::storable;

/// The number of times that a step is tried while the replica responds to probes. After that, the version counts as
/// failed.
const ATTEMPTS: u32 = 3;

/// The version that a step works on.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Entry(&'a Entry),
    /// The key's newest version that the rule covers; see [`Action::Copy`].
    Newest {
        is_restored: bool,
    },
}

/// The state that the tasks of one rule share.
struct Replicator {
    worker: Rc<Worker>,
    rule: ReplicationRule,
    prober: Prober,
    queues: Queues,
    scans: scan::State,
}

/// Replicates until the worker stops.
pub(super) async fn run(worker: Rc<Worker>, rule: ReplicationRule) -> Forever {
    let (consumer, _) = worker.read(0, 0).await?;
    if consumer.end.is_some() {
        return purge(&worker).await;
    }

    let replicator = Rc::new(Replicator {
        rule,
        prober: Prober::default(),
        queues: Queues::new(worker.clone(), &consumer),
        scans: scan::State::default(),
        worker,
    });

    let deferred = future::or(
        retry_deferred(&replicator, DeferredState::Waiting),
        retry_deferred(&replicator, DeferredState::Failed),
    );
    let scans = future::or(replicator.keep_estimating(), replicator.keep_scanning());
    let sources = future::or(future::or(follow_log(&replicator), scans), deferred);
    let work = future::or(replicator.keep_probing(), sources);
    replicator.queues.run(work).await
}

impl Replicator {
    /// Replicates the entries of a reserved key, oldest first, and releases the key. Returns the effect of each entry.
    async fn replicate_reserved(&self, key: &str, entries: &[Entry]) -> Result<Vec<Effect>, Stop> {
        self.queues.take_over(key).await;
        let effects = self.replicate(key, entries).await?;
        self.queues.release(key);
        Ok(effects)
    }

    /// Replicates some entries of one key, in order. Returns the effect of each entry.
    async fn replicate(&self, key: &str, entries: &[Entry]) -> Result<Vec<Effect>, Stop> {
        let kind = self.connection().await.replica.kind;
        let mut effects = Vec::new();
        for entry in entries {
            // An unversioned replica keeps only the current object, which is copied below.
            if kind == ReplicaKind::Unversioned && !entry.record.is_deleted {
                effects.push(Effect::Unchanged);
            } else {
                effects.push(self.step(key, Subject::Entry(entry)).await?);
            }
        }

        // Finish with a step for the key's newest version in two cases. At a server other than Hamster, the last copy
        // to arrive becomes the current object, so a copy that was out of order may have displaced the newest version.
        // At any server, the removal of a delete marker makes an older version current, whose copy must not stay
        // hidden.
        let is_in_order =
            kind == ReplicaKind::Versioned && entries.iter().all(|entry| entry.is_new);
        let is_restored = entries
            .iter()
            .any(|entry| entry.record.is_deleted && entry.record.version.is_delete_marker);
        if is_restored || (kind != ReplicaKind::Hamster && !is_in_order) {
            let effect = self.step(key, Subject::Newest { is_restored }).await?;
            if let Some(last) = effects.last_mut()
                && effect != Effect::Unchanged
                && !matches!(last, Effect::Failed(_))
            {
                *last = effect;
            }
        }

        Ok(effects)
    }

    /// Makes the replica match the current state of one version, with retries.
    async fn step(&self, key: &str, subject: Subject<'_>) -> Result<Effect, Stop> {
        let entry = match subject {
            Subject::Entry(entry) => Some(entry),
            Subject::Newest { .. } => None,
        };
        let mut failures = 0;
        loop {
            let connection = self.connection().await;
            let version_id = entry.map(|entry| entry.record.version.version_id);
            let (rule, version) = self.read_version(key, version_id).await?;
            if let Err(reason) = connection.replica.check_markers(&rule) {
                return Ok(Effect::Failed(reason));
            }

            let action = match (version, entry) {
                (Some(version), _) if check_customer_key(&version, None).is_err() => {
                    let reason = "it is encrypted with a client's key (SSE-C), which the cluster does not have";
                    return Ok(Effect::Failed(reason.to_owned()));
                }
                (Some(version), _) => Action::Copy(Box::new(CopyRequest {
                    releases_hold: rule.deletes_versions
                        && VersionSummary::from(&version).is_hold_off,
                    needs_encryption: self.needs_encryption(&version)?,
                    as_of: self.is_upgraded().then(|| AsOf {
                        tags_ms: version.tagged_ms.max(self.verified_ms()),
                        hold_ms: version.hold_changed_ms.max(self.verified_ms()),
                    }),
                    version,
                    is_new: failures == 0 && entry.is_some_and(|entry| entry.is_new),
                    is_restored: matches!(subject, Subject::Newest { is_restored: true }),
                })),
                (None, Some(entry))
                    if self
                        .follows_deletion(&entry.record, &rule, connection.replica.kind)
                        .await? =>
                {
                    Action::Delete(entry.record.version)
                }
                (None, _) => return Ok(Effect::Unchanged),
            };

            let step = Step {
                source: self.worker.bucket.clone(),
                replica: connection.replica.clone(),
                key: key.to_owned(),
                action,
            };
            let error = match connection.site.apply(step).await {
                Ok(false) => return Ok(Effect::Unchanged),
                Ok(true) => {
                    self.worker.update(|progress| progress.done += 1);
                    return Ok(Effect::Changed);
                }
                Err(error) => error,
            };

            // A failure counts against the version only if the replica works. During an outage, wait and try again.
            if self.is_replica_working(&error).await {
                failures += 1;
                if failures == ATTEMPTS || !error.is_transient {
                    return Ok(Effect::Failed(storable(&error.text)));
                }
            }
        }
    }

    fn is_upgraded(&self) -> bool {
        self.worker.metadata().generation() >= FAILOVER_GENERATION
    }

    /// Whether a version's copy must be encrypted. This is not required during the upgrade from 0.3, because the
    /// operator cannot yet consent to unencrypted copies.
    fn needs_encryption(&self, version: &VersionRecord) -> Result<bool, Stop> {
        let (target, _) = self.worker.client()?;
        let has_consent =
            matches!(target.server, Some(TargetServer::S3(server)) if server.allows_unencrypted);
        Ok(self.is_upgraded()
            && !has_consent
            && version.blobs.iter().any(|blob| blob.key.is_some()))
    }

    /// Whether to delete the copy of a version that no longer exists.
    ///
    /// If the rule deletes versions, every deletion is replicated. Otherwise only the removal of a delete marker is,
    /// only to a Hamster, and only while the key still has an object here. Without such an object, removing the marker
    /// would make the copies of deleted objects reappear.
    async fn follows_deletion(
        &self,
        record: &DeferredRecord,
        rule: &ReplicationRule,
        kind: ReplicaKind,
    ) -> Result<bool, Stop> {
        if !record.is_deleted || rule.deletes_versions {
            return Ok(record.is_deleted);
        }
        if kind != ReplicaKind::Hamster || !record.version.is_delete_marker {
            return Ok(false);
        }

        let versions = self.read_key_versions(&record.key).await?;
        Ok(versions
            .iter()
            .any(|original| !original.version.is_delete_marker))
    }

    /// Returns the current state of the rule and of a version. If `id` is `None`, the version is the newest that the
    /// rule covers. The read first catches up with the leader (the read barrier), so a node that has lost its claim
    /// finds that out before it acts.
    async fn read_version(
        &self,
        key: &str,
        id: Option<Bytes16>,
    ) -> Result<(ReplicationRule, Option<VersionRecord>), Stop> {
        let worker = &self.worker;
        let found =
            with_retries(async || worker.metadata().consumer_version(worker.id, key, id).await)
                .await?;
        let (consumer, version) = worker.require_claim(found)?;
        Ok((consumer.rule.ok_or(Stop::Released)?, version))
    }

    /// Defers the entries whose copies have failed. The entries must not have a `Failed` row yet.
    fn record_failures(&self, entries: &[Entry], effects: &[Effect]) {
        for (entry, effect) in entries.iter().zip(effects) {
            if let Effect::Failed(error) = effect {
                engine::reach!("copy-failed");
                self.queues.record_failure(&entry.record, error);
            }
        }
    }
}
