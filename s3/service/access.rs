//! Authenticates requests against current keys, and caches the parsed policies of buckets.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use raft::Metadata;
use raft::state::record::BucketRecord;

use super::Service;
use crate::auth::sigv4::{Verified, Verifier};
use crate::error::{Code, S3Result};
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

/// Verifies a request. Unless the root credential has signed it, this passes the read barrier
/// first, so that keys and policies include every change that was acknowledged before: a node that
/// cannot know of a revocation accepts no key.
pub async fn authenticate(
    metadata: &Metadata,
    verifier: &RefCell<Verifier>,
    verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
) -> S3Result<Verified> {
    authenticate_with(metadata, verifier, Barrier::First, verify).await
}

/// When a request with a valid signature passes the read barrier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Barrier {
    /// During its authentication.
    First,
    /// Before its reply, unless apply checks its rights; see [`crate::pipeline::confirm`].
    Deferred,
}

async fn authenticate_with(
    metadata: &Metadata,
    verifier: &RefCell<Verifier>,
    barrier: Barrier,
    verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
) -> S3Result<Verified> {
    let version = metadata.keys().version();
    let verified = verify(&mut verifier.borrow_mut());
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
    }?;
    if let Some(identity) = verified.principal.identity() {
        metadata.keys().note_use(&identity.name);
    }
    Ok(verified)
}

impl Service {
    /// Calls [`authenticate`] with this core's verifier, and throttles a client that fails too
    /// often.
    pub(crate) async fn authenticate(
        &self,
        client: Option<SocketAddr>,
        barrier: Barrier,
        verify: impl Fn(&mut Verifier) -> S3Result<Verified>,
    ) -> S3Result<Verified> {
        let began = engine::io::now();
        let is_guess = Cell::new(false);
        let verified = authenticate_with(&self.metadata, &self.verifier, barrier, |verifier| {
            // Clear what an earlier use of the verifier has recorded.
            verifier.identities.take_guessable();
            let verified = verify(verifier);
            let guessable = verifier.identities.take_guessable();
            is_guess.set(guessable.is_some());
            // Throttle guesses before the read barrier. Only a correct secret reaches the barrier,
            // so its delay would reveal a correct guess.
            if is_guess.get() {
                self.throttled(client, guessable, began, verified)
            } else {
                verified
            }
        });
        let verified = verified.await;
        // Any other failure counts only now, because the barrier may have revealed a new key.
        if is_guess.get() {
            verified
        } else {
            self.throttled(client, None, began, verified)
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
        let bytes = 8 * text.len() + prost::Message::encoded_len(&*record);
        let loaded = LoadedBucket {
            record,
            policy: Some(policy),
        };
        policies.insert(name.as_bytes(), loaded.clone(), bytes, |_| true);
        Ok(Some(loaded))
    }
}
