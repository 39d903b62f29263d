//! Lets the most frequent requests begin before their [read barrier](super), which saves them a round trip to the
//! leader.
//!
//! Such a request is authenticated and authorised with this node's keys and policies, which may be missing a change
//! that another node has already acknowledged. Its caller is *unconfirmed* until one of two things has happened:
//! - Apply has executed the request's command, which shows that those records are unchanged ([`super::commit`]).
//! - The request has passed the read barrier, and has been checked again if the records had changed.
//!
//! The only final reply that an unconfirmed caller can get is a server error. In particular, such a caller is never
//! rejected for a missing permission.

use super::Exchange;
use crate::error::S3Result;
use crate::http::head::RequestHead;
use crate::operation::Operation;
use crate::service::Service;
use crate::service::access::Barrier;

/// The change counters of this core's tables of access keys and of buckets, at the time when an unconfirmed caller was
/// checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KnownVersions {
    keys: u64,
    buckets: u64,
}

impl KnownVersions {
    pub(crate) fn of(service: &Service) -> KnownVersions {
        KnownVersions {
            keys: service.metadata.keys().version(),
            buckets: service.metadata.buckets_version(),
        }
    }
}

/// Decides when a request passes the read barrier.
pub(crate) fn barrier_for(
    service: &Service,
    operation: Option<Operation>,
    head: &RequestHead,
) -> Barrier {
    if service.metadata.is_alone() {
        return Barrier::First;
    }

    // Do not defer the barrier for a conditional write, because its `100 Continue` would tell the caller about the
    // current object.
    let is_conditional =
        || head.header("if-match").is_some() || head.header("if-none-match").is_some();
    match operation {
        Some(Operation::GetObject | Operation::HeadObject) => Barrier::Deferred,
        Some(Operation::PutObject) if !is_conditional() => Barrier::Deferred,
        _ => Barrier::First,
    }
}

impl Exchange<'_, '_> {
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.access.unconfirmed.is_some()
    }

    /// Passes the read barrier, and confirms the caller.
    pub(crate) async fn confirm(&mut self) -> S3Result<()> {
        self.service.metadata.read_barrier().await?;
        self.confirm_after_barrier().await
    }

    /// Confirms the caller of a request that has passed the read barrier.
    pub(crate) async fn confirm_after_barrier(&mut self) -> S3Result<()> {
        let has_changed = self
            .access
            .unconfirmed
            .is_some_and(|known| known != KnownVersions::of(self.service));
        self.confirm_identity()?;

        if has_changed {
            engine::reach!("unconfirmed-caller-checked-again");
            self.access.has_passed_barrier.set(true);
            Box::pin(self.authorise()).await?;
            self.access.has_passed_barrier.set(false);
        }
        Ok(())
    }

    /// Verifies the signature of an unconfirmed caller again if any access key has changed.
    ///
    /// Before the call, this core must have seen every change that was acknowledged before the request began. After the
    /// call, the request must be authorised again.
    pub(super) fn confirm_identity(&mut self) -> S3Result<()> {
        if let Some(known) = self.access.unconfirmed.take()
            && known.keys != self.service.metadata.keys().version()
        {
            let verified = self.service.verify_again(self.head, self.now_ms / 1000)?;
            self.access.principal = verified.principal;
        }
        Ok(())
    }

    /// Whether the caller must be confirmed before it may see this result of its request.
    pub(crate) fn must_confirm_before<T>(&self, result: &S3Result<T>) -> bool {
        // A server error reveals nothing. It may also report that the outcome of a write is unknown, and such an error
        // must not be replaced by another.
        let is_server_error = result.as_ref().is_err_and(|error| error.status() >= 500);
        self.is_unconfirmed() && !is_server_error
    }
}
