//! Authenticates requests against the current access keys, and caches the parsed policies of buckets.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use engine::io;
use raft::Metadata;
use raft::state::record::BucketRecord;

use super::Service;
use crate::accept::{Client, Proof, Throttle};
use crate::auth::sigv4::{Verified, Verifier, Version};
use crate::error::{Code, S3Error, S3Result};
use crate::iam::access::Bucket;
use crate::iam::policy::{Holder, Policy};

/// The memory for the bucket policies that a core has parsed, in bytes.
pub(super) const POLICY_CACHE_BYTES: usize = 16 << 20;

/// A bucket with its parsed policy.
#[derive(Clone)]
pub(crate) struct LoadedBucket {
    pub(crate) record: Arc<BucketRecord>,
    policy: Option<Rc<Policy>>,
}

impl LoadedBucket {
    pub(crate) fn borrowed(&self) -> Bucket<'_> {
        Bucket {
            record: &self.record,
            policy: self.policy.as_deref(),
        }
    }
}

/// Verifies a request's credentials. Unless the root credential has signed the request, this also passes the [read
/// barrier](Metadata::read_barrier), so that access keys and policies include every change that was acknowledged
/// earlier. A node that might have missed a revocation therefore accepts no access key.
///
/// `throttled` is `None` for credentials that the client has not chosen, such as those of a session.
///
/// # Errors
/// Returns the errors of `verify`, of the read barrier and of [`Throttle::count_failure`].
pub async fn authenticate(
    metadata: &Metadata,
    verifier: &RefCell<Verifier>,
    throttled: Option<(&Throttle, Client<'_>)>,
    verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
) -> S3Result<Verified> {
    authenticate_with(metadata, verifier, Barrier::First, || throttled, verify).await
}

/// When a request with a valid signature passes the read barrier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Barrier {
    /// During the request's authentication.
    First,
    /// Before the request's reply, unless apply checks the caller's rights; see [`crate::pipeline::confirm`].
    Deferred,
}

/// Whether an error says that credentials are wrong, rather than malformed or expired.
fn is_wrong_credential(error: &S3Error) -> bool {
    matches!(
        error.code(),
        Code::SignatureDoesNotMatch
            | Code::InvalidAccessKeyId
            | Code::InvalidToken
            | Code::InvalidIdentityToken
    )
}

/// Returns what an attempt to authenticate has proved about the client's knowledge of a secret, or `None` if it has
/// proved nothing.
fn proof_of(verified: &S3Result<Verified>) -> Option<Proof> {
    match verified {
        Ok(verified) => Some(Proof::of(&verified.principal, verified.signature)),
        // Only a genuine token can expire.
        Err(error) => (error.code() == Code::ExpiredToken).then_some(Proof::Delegated),
    }
}

/// Like [`authenticate`], with a choice of when to pass the read barrier. `throttled` is called only if the secret is
/// short enough to guess, or if the verification fails.
async fn authenticate_with<'t, 'c>(
    metadata: &Metadata,
    verifier: &RefCell<Verifier>,
    barrier: Barrier,
    throttled: impl Fn() -> Option<(&'t Throttle, Client<'c>)>,
    verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
) -> S3Result<Verified> {
    let began = io::now();
    let version = metadata.keys().version();

    // Clear the guessable credential that an earlier use of the verifier may have recorded.
    verifier.borrow().identities.take_guessable();
    let verified = verify(&mut verifier.borrow_mut());
    let guessable = verifier.borrow().identities.take_guessable();

    // Throttle guesses before the read barrier. Only a correct secret reaches the barrier, so its
    // delay would reveal a correct guess.
    if let Some(credential) = guessable
        && let Some((throttle, client)) = throttled()
    {
        throttle
            .await_turn(client, credential, proof_of(&verified), began)
            .await?;
    }

    // Pass the barrier if this node's keys may be out of date in a way that matters: an accepted key may have been
    // revoked, and an unknown key may be new.
    let depends_on_keys = match &verified {
        Ok(verified) => barrier == Barrier::First && !verified.principal.is_root(),
        Err(error) => matches!(error.code(), Code::InvalidAccessKeyId | Code::ExpiredToken),
    };
    if depends_on_keys {
        metadata.read_barrier().await?;
    }

    // If the keys have changed meanwhile, the first result may be stale.
    let verified = if metadata.keys().version() == version {
        verified
    } else {
        verify(&mut verifier.borrow_mut())
    };

    // Count other failures only now, because the barrier may have revealed a new key that makes the credentials valid.
    if guessable.is_none()
        && verified.as_ref().is_err_and(is_wrong_credential)
        && let Some((throttle, client)) = throttled()
    {
        throttle.count_failure(client, began)?;
    }

    let verified = verified?;
    if let Some(identity) = verified.principal.identity() {
        metadata.keys().note_use(&identity.name);
    }
    Ok(verified)
}

impl Service {
    /// Calls [`authenticate`] with this core's verifier and the node's throttle. Rejects Signature Version 2 if the
    /// cluster has turned it off.
    pub(crate) async fn authenticate<'a>(
        &self,
        client: impl Fn() -> Client<'a>,
        barrier: Barrier,
        verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
    ) -> S3Result<Verified> {
        let throttled = || Some((&*self.throttle, client()));
        let verified =
            authenticate_with(&self.metadata, &self.verifier, barrier, throttled, verify)
                .await
                .inspect_err(|error| self.count_refusal(error))?;

        let is_version_2 = verified
            .signature
            .is_some_and(|signature| signature.version == Version::V2);
        if is_version_2 && self.metadata.settings().refuses_signature_v2 {
            return Err(Code::InvalidRequest.with(
                "Signature Version 2 is turned off in this cluster. Please use AWS4-HMAC-SHA256.",
            ));
        }
        Ok(verified)
    }

    /// Counts a rejected web identity token. Returns `error`, or the throttle's error instead if the client has failed
    /// too often.
    pub(crate) fn refuse_token(&self, client: Client<'_>, mut error: S3Error) -> S3Error {
        if is_wrong_credential(&error)
            && let Err(throttled) = self.throttle.count_failure(client, io::now())
        {
            error = throttled;
        }
        self.count_refusal(&error);
        error
    }

    fn count_refusal(&self, error: &S3Error) {
        if error.not_before().is_some() {
            self.counters.auth_throttled.update(|count| count + 1);
        } else if is_wrong_credential(error) {
            self.counters.auth_failures.update(|count| count + 1);
        }
    }

    /// Returns a bucket from this node's applied state.
    pub(crate) async fn load_bucket(&self, name: &str) -> S3Result<Option<LoadedBucket>> {
        let Some(record) = self.metadata.local_bucket(name).await? else {
            return Ok(None);
        };
        let Some(text) = &record.policy else {
            return Ok(Some(LoadedBucket {
                record,
                policy: None,
            }));
        };

        // If only another setting of the bucket has changed, its policy need not be parsed again.
        let mut policies = self.policies.borrow_mut();
        let cached_bucket = match policies.get(name.as_bytes()) {
            Some(cached_bucket) if Arc::ptr_eq(&cached_bucket.record, &record) => {
                return Ok(Some(cached_bucket));
            }
            cached_bucket => {
                cached_bucket.filter(|cached_bucket| cached_bucket.record.policy == record.policy)
            }
        };
        let policy = cached_bucket
            .and_then(|cached_bucket| cached_bucket.policy)
            .unwrap_or_else(|| Rc::new(Policy::stored(text, Holder::Bucket(name))));

        // An estimate: a parsed policy is several times as large as its text.
        let bytes = 8 * text.len() + record.memory_bytes();
        let loaded = LoadedBucket {
            record,
            policy: Some(policy),
        };
        policies.insert(name.as_bytes(), loaded.clone(), bytes, |_| true);
        Ok(Some(loaded))
    }
}
