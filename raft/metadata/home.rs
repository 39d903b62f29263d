//! The work of a key's home core (the core that owns the key's partition): proposing commands and awaiting their
//! outcomes, resolving versions through the cache, and consuming the change feed.

use std::sync::Arc;
use std::time::Duration;

use engine::ids::Origin;
use engine::io::{Instant, Receiver, now, oneshot, sleep, spawn, timeout, yield_if_needed};

use super::audit::log_change;
use super::cache::PendingRead;
use super::{CacheKey, CancellationToken, Lifetime, Metadata, PendingCommand, Submission};
use crate::consensus::feed::{Applied, Feed, may_receive};
use crate::consensus::proposal::EncodedCommand;
use crate::state::apply::Change;
use crate::state::audit::Actor;
use crate::state::command::{Command, CommandKind, Outcome, Selector};
use crate::state::key::Name;
use crate::state::read;
use crate::state::record::{VersionRecord, Versioning};
use crate::{Error, Result};

const QUEUE_FULL: Error = Error::Unavailable("too many commands are pending");
const NOT_COMMITTED: Error =
    Error::Unavailable("no leader with a quorum accepted the write in time");

/// Calls `use_key` with the cache key of an object.
fn with_cache_key<T>(bucket: &str, key: &str, use_key: impl FnOnce(&[u8]) -> T) -> T {
    use_key(CacheKey::new(bucket, key).as_bytes())
}

impl Metadata {
    /// Proposes a command whose home is this core, and waits for its outcome.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does.
    ///
    /// # Panics
    /// In debug builds, if this core is not the command's home: the outcome would go to another core.
    pub async fn commit_here(&self, kind: CommandKind) -> Result<Outcome> {
        let _writer = self.0.writers.enter();
        self.propose(kind, Lifetime::begin(CancellationToken::NEVER))
            .await
    }

    /// Proposes a command whose home is this core, and waits for as long as the command may still be executed. The
    /// caller must already have entered `writers`.
    pub(super) async fn propose_until_resolved_here(
        &self,
        kind: CommandKind,
        lifetime: Lifetime,
    ) -> Result<Outcome> {
        self.submit(kind, None, lifetime, None).await
    }

    /// Proposes a command and waits for its outcome. The caller must already have entered `writers`.
    pub(super) async fn propose(&self, kind: CommandKind, lifetime: Lifetime) -> Result<Outcome> {
        let give_up_at = lifetime.give_up_at();
        self.submit(kind, None, lifetime, Some(give_up_at)).await
    }

    /// Like [`Metadata::propose`], for a command that the audit log attributes to `actor`.
    pub(super) async fn propose_as(
        &self,
        actor: Option<Box<Actor>>,
        kind: CommandKind,
        lifetime: Lifetime,
    ) -> Result<Outcome> {
        let give_up_at = lifetime.give_up_at();
        self.submit(kind, actor, lifetime, Some(give_up_at)).await
    }

    /// Hands a command to the proposer and waits for its outcome, indefinitely if `give_up_at` is `None`.
    async fn submit(
        &self,
        kind: CommandKind,
        actor: Option<Box<Actor>>,
        lifetime: Lifetime,
        give_up_at: Option<Instant>,
    ) -> Result<Outcome> {
        debug_assert_eq!(
            self.home_of_command(&kind),
            self.0.core,
            "commands are committed on their home core"
        );

        // Use the later of this core's generation and the node's, because the caller's core may have seen a new
        // generation before this core has.
        if kind.generation() > self.generation().max(self.0.progress.generation()) {
            engine::reach!("command-awaits-the-upgrade");
            return Err(Error::UpgradeIncomplete(kind.generation()));
        }
        if self.0.shards.node_drives().is_metadata_full()
            && !Box::pin(self.is_admitted_when_full(&kind)).await?
        {
            return Err(Error::MetadataFull);
        }

        let affects_all_cores = kind.scope().affects_all_cores();
        let deadline = lifetime.deadline;
        let _permit = self
            .0
            .pending_permits
            .acquire_within(1, deadline - now())
            .await
            .ok_or(QUEUE_FULL)?;

        let number = self.0.next_command.get();
        let mut audit = self.begin_audit(&kind, actor);
        let mut command = Command::new(self.origin().id(number), kind);
        command.audit = audit.as_ref().and_then(|audit| audit.carried_record());
        let command_id = command.command_id;
        let command = EncodedCommand::new(command)?;
        self.0.next_command.set(number + 1);

        let (sender, outcome) = oneshot();
        let pending = PendingCommand {
            outcome: sender,
            give_up_at,
        };
        self.0.pending.borrow_mut().insert(command_id, pending);

        let submission = Submission {
            command,
            core: self.0.core,
            lifetime,
        };
        if let Err(submission) = self.0.submit.try_send(submission) {
            let sent = Box::pin(timeout(deadline - now(), self.0.submit.send(submission))).await;
            if !matches!(sent, Ok(Ok(()))) {
                self.0.pending.borrow_mut().remove(&command_id);
                return Err(match sent {
                    Ok(_) => Error::Unavailable(crate::error::STOPPING),
                    Err(_) => QUEUE_FULL,
                });
            }
        }

        let outcome = outcome.await.unwrap_or(Err(Error::OutcomeUnknown));
        if let Some(audit) = &mut audit {
            audit.finish(&outcome);
        }
        let outcome = outcome?;
        if outcome == Outcome::Cancelled {
            return Err(NOT_COMMITTED);
        }

        if affects_all_cores {
            // Each core serves buckets, access keys and encryption settings from its own cache, so wait until all cores
            // have seen the change. Wait even if the command was refused: a bucket that already exists may have been
            // created only a moment ago.
            Box::pin(self.wait_for_cores())
                .await
                .map_err(|_| self.give_up())?;
        }
        Ok(outcome)
    }

    /// Returns the selected version if it is cached.
    pub(super) fn cached(
        &self,
        cache_key: &[u8],
        selector: &Selector,
    ) -> Option<Arc<VersionRecord>> {
        let cached_version = self.0.rows.borrow_mut().get(cache_key).flatten()?;
        let is_selected = match selector {
            Selector::Current(_) => true,
            Selector::Null(_) => cached_version.null_version,
            Selector::Id(id) => cached_version.is_known_as(*id),
        };
        is_selected.then_some(cached_version)
    }

    /// Returns the selected version of a key whose home is this core. The requesting core must have passed the read
    /// barrier.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, or if the store cannot be read.
    pub async fn resolve_here(
        &self,
        bucket: &str,
        key: &str,
        selector: &Selector,
    ) -> Result<Option<Arc<VersionRecord>>> {
        let name = Name::new(bucket, key)?;

        if let Selector::Current(_) = selector {
            if let Some(current) = self.current(name).await? {
                return Ok(Some(current));
            }

            // The key has no current object. If the bucket has ever kept versions, the newest version may be a delete
            // marker.
            let keeps_versions = self
                .local_bucket(bucket)
                .await?
                .is_some_and(|bucket| bucket.versioning() != Versioning::Unversioned);
            if !keeps_versions {
                return Ok(None);
            }
        } else if let Some(cached_version) =
            with_cache_key(bucket, key, |key| self.cached(key, selector))
        {
            return Ok(Some(cached_version));
        }

        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let selector = selector.clone();
        let (_, version) = self
            .read_and_await_cores(move |view| {
                read::version(view, Name::new(&bucket, &key)?, &selector)
            })
            .await?;
        Ok(version.map(Arc::new))
    }

    async fn current(&self, name: Name<'_>) -> Result<Option<Arc<VersionRecord>>> {
        let bucket = name.bucket();
        let key = name.key();
        let cache_key = CacheKey::new(bucket, key);
        if let Some(cached_version) = self.0.rows.borrow_mut().get(cache_key.as_bytes()) {
            return Ok(cached_version);
        }

        let pending = PendingRead::begin(&self.0.rows, cache_key.as_bytes());
        let owned_bucket = bucket.to_owned();
        let owned_key = key.to_owned();
        let (index, version) = self
            .0
            .readers
            .read(move |view| {
                let name = Name::new(&owned_bucket, &owned_key)?;
                Ok(read::current(view, name)?.map(Arc::new))
            })
            .await?;
        Ok(pending.finish(index, version))
    }

    /// Consumes the change feed until the node stops.
    pub(super) async fn consume_feed(self, mut feed: Receiver<Feed>) {
        while let Some(message) = feed.recv().await {
            match message {
                Feed::Applied(applied) => self.on_applied(applied),
                Feed::Installed(index) => self.on_snapshot_installed(index),
                Feed::Members(members) => self.set_members(members),
                Feed::Keys(keys) => self.0.keys.replace(&keys),
                Feed::Settings(settings) => self.set_settings(settings),
                Feed::Encryption(encryption) => {
                    self.0.encryption.set(encryption);
                    self.0.loaded.notify();
                }
                Feed::Refused(ids) => {
                    for id in ids {
                        if let Some(pending) = self.0.pending.borrow_mut().remove(&id) {
                            engine::reach!("proposal-refused");
                            pending.outcome.send(Err(NOT_COMMITTED));
                        }
                    }
                }
            }
            yield_if_needed().await;
        }
    }

    fn on_applied(&self, applied: Applied) {
        let index = applied.index;
        for change in applied.changes {
            debug_assert!(
                may_receive(self.0.core, self.0.cores, &change),
                "only a key's home core caches it"
            );
            match change {
                Change::Bucket { name, record } => {
                    self.0
                        .buckets
                        .borrow_mut()
                        .update(name.as_bytes(), record, index);
                    self.0.buckets_version.update(|version| version + 1);
                }
                Change::AccessKey { name, record } => self.0.keys.set(&name, record),
                Change::Key {
                    bucket,
                    key,
                    current,
                } => {
                    with_cache_key(&bucket, &key, |key| {
                        self.0.rows.borrow_mut().update(key, current, index)
                    });
                }
                Change::Reclaim(record) => self.0.reclaim.push(record),
                Change::Blobs { bucket, key } => with_cache_key(&bucket, &key, |key| {
                    self.0.rows.borrow_mut().invalidate(key, index)
                }),
                Change::Members(members) => self.set_members(members),
                Change::Settings(settings) => self.set_settings(settings),
                Change::Encryption(encryption) => self.0.encryption.set(Some(encryption)),
                Change::Audited(record) => log_change(&record, record.result()),
                Change::Upload { .. } => {}
            }
        }

        self.0.seen_index.set(index);
        self.0.progress.set_seen(self.0.core, index);

        // Deliver outcomes last: a caller that receives an outcome must find the change in the cache.
        let mut pending = self.0.pending.borrow_mut();
        for (id, outcome) in applied.outcomes {
            if let Some(waiting) = pending.remove(&id) {
                waiting.outcome.send(Ok(outcome));
            }
        }
    }

    /// Invalidates the in-memory state after a snapshot was installed.
    fn on_snapshot_installed(&self, index: u64) {
        self.0.rows.borrow_mut().begin_epoch(index);
        self.0.buckets.borrow_mut().begin_epoch(index);
        self.0.buckets_version.update(|version| version + 1);
        self.0.reclaim.refill();
        self.0.seen_index.set(index);
        self.0.progress.set_seen(self.0.core, index);

        if !self.0.pending.borrow().is_empty() {
            spawn(self.clone().fail_lost_commands());
        }
    }

    /// Fails the pending commands that an installed snapshot covers with [`Error::OutcomeLost`]. Other nodes executed
    /// or cancelled those commands, so no outcome will arrive.
    async fn fail_lost_commands(self) {
        let node = self.0.incarnation.node;
        let incarnation = loop {
            // Once this read returns, the outcomes of all commands that this node executed itself have been delivered.
            match self
                .read_latest_with_index(move |view| read::incarnation(view, node))
                .await
            {
                Ok((_, latest)) => break latest.unwrap_or_default(),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot resolve pending commands after a snapshot; retrying"
                    );
                    sleep(Duration::from_secs(1)).await;
                }
            }
        };

        let lost: Vec<PendingCommand> = self
            .0
            .pending
            .borrow_mut()
            .extract_if(|id, _| {
                Origin::of(id.to_bytes())
                    .is_some_and(|(origin, number)| incarnation.has_executed(origin, number))
            })
            .map(|(_, pending)| pending)
            .collect();
        for pending in lost {
            engine::reach!("outcome-lost");
            pending.outcome.send(Err(Error::OutcomeLost));
        }
    }

    /// Periodically fails the pending commands that have passed their `give_up_at` time.
    pub(super) async fn expire_pending(self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            let now = now();
            let expired: Vec<PendingCommand> = {
                let mut pending = self.0.pending.borrow_mut();
                let expired = pending.extract_if(|_, pending| {
                    pending.give_up_at.is_some_and(|deadline| deadline < now)
                });
                expired.map(|(_, pending)| pending).collect()
            };

            for pending in expired {
                pending.outcome.send(Err(self.give_up()));
            }
        }
    }
}
