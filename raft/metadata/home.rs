//! What a home core does for its keys: propose, wait, resolve, and follow apply's feed.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use engine::ids::Origin;
use engine::io::{Receiver, now, oneshot, sleep, spawn, timeout, yield_if_needed};
use engine::limits::QUEUE_TIMEOUT;

use super::feed::{Applied, Feed};
use super::{Metadata, OUTCOME_PATIENCE, PendingCommand, Submission};
use crate::consensus::proposal::Proposal;
use crate::state::apply::Change;
use crate::state::command::{Command, Kind, Outcome, Selector};
use crate::state::key::Name;
use crate::state::read;
use crate::state::record::{Bytes16, VersionRecord, Versioning};
use crate::{Error, Result};

const QUEUE_FULL: Error = Error::Unavailable("too many commands are waiting");

thread_local! {
    /// Cache keys are built here, so that a lookup allocates nothing.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Calls `with` with the cache key of an object.
fn keyed<T>(bucket: &str, key: &str, with: impl FnOnce(&[u8]) -> T) -> T {
    SCRATCH.with(|scratch| {
        let mut bytes = scratch.borrow_mut();
        bytes.clear();
        bytes.extend_from_slice(bucket.as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(key.as_bytes());
        with(&bytes)
    })
}

impl Metadata {
    /// Proposes a command whose home is this core, and waits for its outcome.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: nothing was done. [`Error::OutcomeUnknown`]: the command may have been executed, or
    /// may still be.
    ///
    /// # Panics
    /// In debug builds, if this core is not the command's home: the outcome would go to another core.
    pub async fn commit_here(&self, kind: Kind) -> Result<Outcome> {
        let _writer = self.0.writers.enter();
        self.propose(kind, Some(OUTCOME_PATIENCE)).await
    }

    /// Like [`Metadata::see_through`], for a command whose home is this core.
    pub(super) async fn see_through_here(&self, kind: Kind) -> Result<Outcome> {
        let _writer = self.0.writers.enter();
        self.propose(kind, None).await
    }

    /// Proposes a command for a writer that is counted already. Without patience, the outcome is awaited until it is known.
    pub(super) async fn propose(&self, kind: Kind, patience: Option<Duration>) -> Result<Outcome> {
        debug_assert_eq!(
            self.home_of_command(&kind),
            self.0.core,
            "commands are committed on their home core"
        );
        let is_for_all = matches!(
            kind,
            Kind::CreateBucket(_) | Kind::DeleteBucket(_) | Kind::ChangeBucket(_) | Kind::ChangeEncryption(_)
        );
        let _room = self.0.room.acquire_within(1, QUEUE_TIMEOUT).await.ok_or(QUEUE_FULL)?;
        let number = self.0.next_command.get();
        let command = Command::new(self.origin().id(number), kind);
        let command_id = command.command_id;
        let bytes = Proposal::bytes_of(&command)?;
        self.0.next_command.set(number + 1);
        let (sender, outcome) = oneshot();
        let pending = PendingCommand { outcome: sender, deadline: patience.map(|patience| now() + patience) };
        self.0.pending.borrow_mut().insert(command_id, pending);
        let submission = Submission { command: Box::new(command), bytes, core: self.0.core };
        if let Err(submission) = self.0.submit.try_send(submission) {
            let sent = Box::pin(timeout(QUEUE_TIMEOUT, self.0.submit.send(submission))).await;
            if !matches!(sent, Ok(Ok(()))) {
                self.0.pending.borrow_mut().remove(&command_id);
                return Err(sent.map_or(QUEUE_FULL, |_| Error::Unavailable("the node is stopping")));
            }
        }
        let outcome = outcome.await.unwrap_or(Err(Error::OutcomeUnknown))?;
        if is_for_all {
            // Each core answers from its own memory. A bucket that exists already may be as new as one created here.
            Box::pin(self.seen_by_all()).await.map_err(|_| Error::OutcomeUnknown)?;
        }
        Ok(outcome)
    }

    /// The version that a request names, if it is in memory.
    pub(super) fn cached(&self, name: Name<'_>, selector: &Selector) -> Option<Arc<VersionRecord>> {
        let known = keyed(name.bucket(), name.key(), |key| self.0.rows.borrow_mut().get(key))??;
        let named = match selector {
            Selector::Current(_) => true,
            Selector::Null(_) => known.null_version,
            Selector::Id(id) => known.version_id == *id && !known.null_version,
        };
        named.then_some(known)
    }

    /// The version that a request names, for a key whose home is this core. The core that was asked has caught up.
    ///
    /// # Errors
    /// No key can have this name, or the store can't be read.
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
            // No current object. If the bucket ever kept versions, a delete marker may hide some.
            let keeps_versions = self
                .bucket_seen(bucket)
                .await?
                .is_some_and(|bucket| bucket.versioning() != Versioning::Unversioned);
            if !keeps_versions {
                return Ok(None);
            }
        } else if let Some(known) = self.cached(name, selector) {
            return Ok(Some(known));
        }
        let (bucket, key, selector) = (bucket.to_owned(), key.to_owned(), selector.clone());
        let read =
            move |view: &super::reads::View<'_>| read::version(view, Name::new(&bucket, &key)?, &selector);
        Ok(self.read_seen(read).await?.1.map(Arc::new))
    }

    async fn current(&self, name: Name<'_>) -> Result<Option<Arc<VersionRecord>>> {
        let (bucket, key) = (name.bucket(), name.key());
        if let Some(known) = keyed(bucket, key, |key| self.0.rows.borrow_mut().get(key)) {
            return Ok(known);
        }
        keyed(bucket, key, |key| self.0.rows.borrow_mut().begin_read(key));
        let (owned_bucket, owned_key) = (bucket.to_owned(), key.to_owned());
        let read =
            move |view: &super::reads::View<'_>| read::current(view, Name::new(&owned_bucket, &owned_key)?);
        let found = self.0.readers.read(read).await;
        keyed(bucket, key, |key| {
            let mut rows = self.0.rows.borrow_mut();
            match found {
                Ok((index, version)) => Ok(rows.end_read(key, Some((index, version.map(Arc::new))))),
                Err(error) => {
                    rows.end_read(key, None);
                    Err(error)
                }
            }
        })
    }

    /// Follows apply's feed for as long as the node lives.
    pub(super) async fn follow(self, mut feed: Receiver<Feed>) {
        while let Some(message) = feed.recv().await {
            match message {
                Feed::Applied(applied) => self.applied(applied),
                Feed::Installed(index) => self.installed(index),
                Feed::Members(members) => self.set_members(members),
                Feed::Encryption(encryption) => self.0.encryption.set(encryption),
                Feed::Refused(ids) => {
                    for id in ids {
                        if let Some(pending) = self.0.pending.borrow_mut().remove(&id) {
                            engine::reach!("proposal-refused");
                            pending.outcome.send(Err(Error::Unavailable("the group has no leader")));
                        }
                    }
                }
            }
            yield_if_needed().await;
        }
    }

    fn applied(&self, applied: Applied) {
        let index = applied.index;
        for change in applied.changes {
            match change {
                Change::Bucket { name, record } => {
                    self.0.buckets.borrow_mut().update(name.as_bytes(), record, index);
                }
                Change::Key { bucket, key, current } => {
                    keyed(&bucket, &key, |key| self.0.rows.borrow_mut().update(key, current, index));
                }
                Change::Reclaim(record) => self.0.reclaim.push(record),
                Change::Members(members) => self.set_members(members),
                Change::Encryption(encryption) => self.0.encryption.set(Some(encryption)),
                Change::Upload { .. } => {}
            }
        }
        self.0.seen.set(index);
        self.0.progress.saw(self.0.core, index);
        // Only now: whoever gets the outcome must find the change in memory.
        let mut pending = self.0.pending.borrow_mut();
        for (mut id, outcome) in applied.outcomes {
            if engine::canary!("outcome-of-another-command")
                && let Some(other) = pending.keys().min()
            {
                id = *other;
            }
            if let Some(waiting) = pending.remove(&id) {
                waiting.outcome.send(Ok(outcome));
            }
        }
    }

    /// Forgets what the rows of a snapshot may contradict.
    fn installed(&self, index: u64) {
        self.0.rows.borrow_mut().begin_epoch(index);
        self.0.buckets.borrow_mut().begin_epoch(index);
        self.0.reclaim.refill();
        self.0.seen.set(index);
        self.0.progress.saw(self.0.core, index);
        self.expire(|pending| pending.deadline.is_some());
        if !self.0.pending.borrow().is_empty() {
            spawn(self.clone().tell_of_lost_outcomes());
        }
    }

    /// Tells those whose commands were executed by others, as a snapshot shows, that the outcome will never come.
    async fn tell_of_lost_outcomes(self) {
        let node = self.0.process.node;
        let process = loop {
            // The outcomes of everything that was executed here have come once this returns.
            match self.read_store(move |view| read::process(view, node)).await {
                Ok((_, process)) => break process.unwrap_or_default(),
                Err(error) => {
                    tracing::warn!(%error, "cannot resolve pending commands after a snapshot; retrying");
                    sleep(Duration::from_secs(1)).await;
                }
            }
        };
        let is_lost = |id: &Bytes16, _: &mut PendingCommand| {
            Origin::of(id.to_bytes()).is_some_and(|(origin, number)| process.has_executed(origin, number))
        };
        let lost: Vec<PendingCommand> =
            self.0.pending.borrow_mut().extract_if(is_lost).map(|(_, pending)| pending).collect();
        for pending in lost {
            engine::reach!("outcome-lost");
            pending.outcome.send(Err(Error::OutcomeLost));
        }
    }

    /// Reports an unknown outcome to those who have waited too long.
    pub(super) async fn expire_pending(self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            if self.0.pending.borrow().is_empty() {
                continue;
            }
            let now = now();
            self.expire(|pending| pending.deadline.is_some_and(|deadline| deadline < now));
        }
    }

    /// Reports an unknown outcome to some who wait.
    fn expire(&self, whom: impl Fn(&PendingCommand) -> bool) {
        let expired: Vec<PendingCommand> = {
            let mut pending = self.0.pending.borrow_mut();
            pending.extract_if(|_, pending| whom(pending)).map(|(_, pending)| pending).collect()
        };
        for pending in expired {
            engine::reach!("outcome-unknown");
            pending.outcome.send(Err(Error::OutcomeUnknown));
        }
    }
}
