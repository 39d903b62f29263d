//! Commits the write of a request, and makes sure that the write is still authorised when it takes effect.
//!
//! Much time can pass between authorisation and commit: a client can delay its body for as long as it likes, and a copy
//! can take hours. The command therefore carries an [`Authority`], which lists the revisions of the records that
//! allowed the write: those of the access key and of the buckets. If one of those records has changed, apply (the
//! execution of committed Raft commands) does not execute the command, but hands it back as [`Outcome::Stale`].
//!
//! Every check that the write needs is then repeated. If the write is still allowed, it is proposed again with the same
//! blob. Otherwise the blob is deleted.

use std::pin::{Pin, pin};
use std::time::Duration;

use engine::blob::write::Finished;
use engine::io;
use raft::state::audit::{Actor, Route};
use raft::state::command::{Authority, CommandKind, Outcome};
use raft::state::generation::CALLER_GENERATION;
use raft::state::record::{Caller, CallerKind, EventKind, Requester};

use super::exchange::poll_alongside;
use super::{Exchange, import, outcome};
use crate::error::{Code, S3Result};
use crate::operation::Operation;
use crate::service::{Port, audit};

/// An authorisation older than this is repeated before the commit, because a policy may depend on
/// the time.
const AUTHORISATION_TTL: Duration = Duration::from_secs(1);
/// The interval at which a request that waits for a commit checks that its client is still connected. A commit that
/// takes less time is never cancelled, so a client that closes only its sending half of the connection is still served.
const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of times that a write is proposed while its permissions keep changing. After
/// that the client gets SlowDown.
pub(crate) const ATTEMPTS_MAX: usize = 20;

impl Exchange<'_, '_> {
    /// Commits a write that the handler has authorised. Returns its outcome, or an error if it was rejected.
    pub(crate) async fn commit(&mut self, write: CommandKind) -> S3Result<Outcome> {
        outcome::to_result(self.try_commit(write, None).await?)
    }

    /// Like [`Exchange::commit`], but returns a rejection by apply as an outcome, for the caller to handle. The write
    /// may refer to a new blob, which is deleted if the write is not allowed.
    pub(crate) async fn try_commit(
        &mut self,
        mut write: CommandKind,
        mut blob: Option<Finished>,
    ) -> S3Result<Outcome> {
        if let Some((key, replica)) = import::replica_of(&mut write) {
            Box::pin(import::find_place(self, key, replica)).await?;
        }

        if self.is_authorisation_due() {
            Box::pin(self.renew_authorisation()).await?;
            Box::pin(self.authorise_write(&mut write)).await?;
        }

        let mut attempts = 1;
        loop {
            let claim = blob.as_ref().and_then(Finished::claim);
            let outcome = self
                .propose(write.under(self.authority()), &mut blob)
                .await?;
            if let Outcome::Written { version } = &outcome {
                self.access.audit.get_mut().version = audit::id_of(version);
            }
            let Outcome::Stale(returned) = outcome else {
                // Apply has found that the records which allowed the write are unchanged, which
                // [confirms](super::confirm) the caller.
                self.access.unconfirmed = None;
                return Ok(outcome);
            };

            // Apply has handed the command back. Keep the blob for the next attempt.
            blob = claim.map(|claim| Finished::Stored(claim.take_back()));
            if attempts == ATTEMPTS_MAX {
                return Err(outcome::permissions_keep_changing());
            }
            attempts += 1;

            write = *returned;
            Box::pin(self.authorise_after_change()).await?;
            Box::pin(self.authorise_write(&mut write)).await?;
        }
    }

    /// Proposes a command once, and consumes `blob`. A small blob has not been stored yet, so the same call first
    /// stores it and then commits the command. Its bytes never enter the Raft log.
    async fn propose(
        &mut self,
        command: CommandKind,
        blob: &mut Option<Finished>,
    ) -> S3Result<Outcome> {
        let metadata = &self.service.metadata;
        let admission = &self.service.admission;
        let share = self.share();
        let cost_bytes = self.cost_bytes(&command);
        let actor = command.is_audited().then(|| Box::new(self.actor()));
        let cancellation = self.body.wire().cancellation();

        let work = pin!(async {
            let _in_flight = admission.admit_command_bytes(share, cost_bytes).await?;
            let outcome = match blob.take() {
                // An empty object has a record but no bytes.
                Some(Finished::Small {
                    blob,
                    placement,
                    held: _held,
                }) if !blob.framed.is_empty() => {
                    metadata
                        .store_and_commit(placement, blob, command, cancellation)
                        .await
                }
                Some(Finished::Stored(durable)) => {
                    metadata
                        .commit_durable(durable, command, cancellation)
                        .await
                }
                Some(Finished::Small { .. }) | None => {
                    metadata
                        .commit_cancellable_as(actor, command, cancellation)
                        .await
                }
            };
            Ok(outcome?)
        });
        self.wait_for_commit(work).await
    }

    /// Waits for work that commits this request's commands. While waiting, cancels the commands if
    /// the client disconnects, and sends the keepalives that are due.
    pub(crate) async fn wait_for_commit<T>(
        &mut self,
        mut work: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        let mut until_keepalive = self.early_reply.next_keepalive();
        loop {
            let pause = until_keepalive
                .unwrap_or(Duration::MAX)
                .min(DISCONNECT_CHECK_INTERVAL);
            if let Ok(output) = io::timeout(pause, work.as_mut()).await {
                return output;
            }

            if until_keepalive == Some(pause) {
                let keepalive = self.early_reply.send_keepalive(self.body);
                if let Some(output) = poll_alongside(work.as_mut(), keepalive).await {
                    return output;
                }
                until_keepalive = self.early_reply.next_keepalive();
            } else {
                self.body.wire().cancel_if_disconnected().await;
                until_keepalive = until_keepalive.map(|remaining| remaining - pause);
            }
        }
    }

    /// Returns the revisions of the records that allowed the request. Also describes the caller, if apply needs that
    /// for an event or must record who made the write.
    pub(crate) fn authority(&self) -> Authority {
        let bucket = self.access.bucket.as_ref();
        let source = self.access.source.as_ref();
        Authority {
            bucket: bucket.and_then(|bucket| bucket.record.access_version),
            source: source.map(|source| source.access_version()),
            requester: bucket
                .is_some_and(|bucket| bucket.record.logs_changes())
                .then(|| self.requester()),
            caller: self.records_caller().then(|| self.caller()),
            ..self.access.principal.authority()
        }
    }

    /// Describes the request's sender for the audit log.
    pub(crate) fn actor(&self) -> Actor {
        let route = match self.access.peer.port {
            Port::Admin => Route::Console,
            Port::S3 | Port::Website | Port::Replication => Route::S3,
        };
        self.access.principal.actor(route, self.access.client)
    }

    /// Whether apply records who made the request's write, either in the bucket's history or with the changed setting.
    fn records_caller(&self) -> bool {
        let bucket = self.access.bucket.as_ref();
        let keeps_history = bucket.is_some_and(|bucket| bucket.record.keeps_history());
        // Neither the root credential nor an anonymous client has a stored key, so only the command's `caller`
        // distinguishes them.
        let is_anonymous = self.access.principal.name().is_none();
        (keeps_history || is_anonymous || self.is_change_of_a_bucket())
            && self.service.metadata.generation() >= CALLER_GENERATION
    }

    /// Whether the request changes its bucket, and not the objects in it.
    fn is_change_of_a_bucket(&self) -> bool {
        let changes_objects = matches!(
            self.route.operation,
            Operation::DeleteObjects | Operation::PostObject
        );
        self.route.key.is_none() && !changes_objects
    }

    fn caller(&self) -> Box<Caller> {
        let mut caller = self.access.principal.caller();
        // `import::fields` succeeds only for a caller that may replicate, so nobody else can pose as replication.
        if import::fields(self).is_ok_and(|fields| fields.is_some_and(|it| it.is_replica)) {
            caller.set_kind(CallerKind::Replication);
        }
        Box::new(caller)
    }

    /// Describes the request for the event of its write.
    fn requester(&self) -> Box<Requester> {
        let creation = match self.route.operation {
            Operation::PostObject => EventKind::Post,
            Operation::CopyObject => EventKind::Copy,
            _ => EventKind::Blank,
        };
        let address = self
            .access
            .client
            .map(|client| client.ip().to_canonical().to_string());
        Box::new(Requester {
            principal: self.access.principal.name().unwrap_or_default().to_owned(),
            address: address.unwrap_or_default(),
            request_id: self.early_reply.request_id.as_str().to_owned(),
            creation: creation.into(),
        })
    }

    /// Whether the request must be authorised again before its first commit.
    pub(crate) fn is_authorisation_due(&self) -> bool {
        let authorised_at = self.access.authorised_at;
        authorised_at.is_some_and(|time| time.elapsed() > AUTHORISATION_TTL)
    }

    /// Authorises the request's operation again, against this node's current state.
    pub(crate) async fn renew_authorisation(&mut self) -> S3Result<()> {
        let needs_barrier = self.is_unconfirmed();
        if needs_barrier {
            self.service.metadata.read_barrier().await?;
        }
        self.access.has_passed_barrier.set(needs_barrier);
        self.authorise_again().await
    }

    /// Authorises the request's operation again, after apply has handed back its command.
    pub(crate) async fn authorise_after_change(&mut self) -> S3Result<()> {
        // The change of permissions precedes the command in the Raft log, so this node has applied it. This core may
        // not have seen it yet, though.
        self.service.metadata.wait_for_cores().await?;
        self.access.has_passed_barrier.set(true);
        self.authorise_again().await
    }

    /// Authorises the operation of a request that succeeds without a command, because it would
    /// change nothing.
    pub(crate) async fn authorise_without_commit(&mut self) -> S3Result<()> {
        self.service.metadata.read_barrier().await?;
        self.access.has_passed_barrier.set(true);
        self.authorise_again().await
    }

    /// Looks up the caller again, and authorises the request's operation.
    async fn authorise_again(&mut self) -> S3Result<()> {
        let now_ms = io::unix_ms();
        if self.access.has_passed_barrier.get() {
            self.confirm_identity()?;
        }
        self.access.reauthorised_ms = Some(now_ms);

        if let Some(old_identity) = self.access.principal.identity() {
            let token = old_identity
                .session
                .as_ref()
                .map(|session| &session.token[..]);
            let signer = self.service.verifier.borrow_mut().identities.find(
                &old_identity.access_key,
                token,
                now_ms / 1000,
            )?;

            // If the access key id now has another secret, the request's signature is no longer valid.
            let new_identity = signer.principal.identity();
            let has_same_secret = new_identity
                .is_some_and(|new_identity| new_identity.secret_id == old_identity.secret_id);
            if !has_same_secret {
                return Err(
                    Code::InvalidAccessKeyId.field("AWSAccessKeyId", &*old_identity.access_key)
                );
            }
            self.access.principal = signer.principal;
        }

        self.authorise().await
    }
}
