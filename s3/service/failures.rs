//! Throttles failed authentication on the S3 port, per client address.
//!
//! An address that has failed too often gets a late 503 in place of each further error. That makes
//! a flood of bad requests cheap, and does not affect valid requests from the same address.
//!
//! Delaying errors alone would not stop guessing, since a correct guess would still succeed. So the
//! attempts of an address on a short secret are counted separately, and while they are over the
//! limit, that address gets the same late 503 for the right secret too. A legitimate client is
//! affected only if it shares the attacker's address and uses the short secret under attack. A
//! longer secret avoids this.
//!
//! Nothing that an attacker can observe may depend on whether a throttled guess was right: neither
//! the response time nor any metric.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use engine::io::{self, Instant};

use super::Service;
use crate::auth::throttle::{Source, Throttle};
use crate::error::{Code, S3Result};
use crate::limits::{AUTH_FAILURE_BURST, AUTH_FAILURE_INTERVAL, THROTTLED_DELAY};

/// The recent failures of a node's S3 port, shared by its cores.
pub struct AuthFailures {
    throttle: Mutex<Throttle>,
    /// The time at which the last block ends, in nanoseconds. After that time, valid requests need
    /// not take the lock.
    blocks_until: AtomicU64,
}

impl Default for AuthFailures {
    fn default() -> AuthFailures {
        let throttle = Mutex::new(Throttle::new(AUTH_FAILURE_BURST, AUTH_FAILURE_INTERVAL));
        AuthFailures {
            throttle,
            blocks_until: AtomicU64::new(0),
        }
    }
}

impl AuthFailures {
    /// Returns whether a source may learn the result of an attempt. A failure is counted only if
    /// the source is not throttled.
    fn admits(&self, source: Source, has_failed: bool, now: Instant) -> bool {
        if !has_failed && now.as_nanos() >= self.blocks_until.load(Ordering::Relaxed) {
            return true;
        }
        let mut throttle = self.throttle.lock().unwrap_or_else(PoisonError::into_inner);
        if !throttle.delay(source, now).is_zero() {
            return false;
        }
        if has_failed {
            throttle.fail(source, now);
            let blocked_until = now + throttle.delay(source, now);
            self.blocks_until
                .fetch_max(blocked_until.as_nanos(), Ordering::Relaxed);
        }
        true
    }
}

/// Whether an error says that credentials are wrong, rather than malformed or expired.
fn is_wrong_credential(code: Code) -> bool {
    matches!(
        code,
        Code::SignatureDoesNotMatch
            | Code::InvalidAccessKeyId
            | Code::InvalidToken
            | Code::InvalidIdentityToken
    )
}

impl Service {
    /// Passes on the result of an attempt to authenticate, unless its client has failed too often.
    /// `guessable` identifies the short secret that the attempt has tested, if any, and `began` is
    /// the time before the attempt.
    ///
    /// # Errors
    /// The attempt's own error, or a `SlowDown` that is sent [`THROTTLED_DELAY`] after `began`.
    pub(crate) fn throttled<T>(
        &self,
        client: Option<SocketAddr>,
        guessable: Option<u64>,
        began: Instant,
        result: S3Result<T>,
    ) -> S3Result<T> {
        let has_failed = result
            .as_ref()
            .is_err_and(|error| is_wrong_credential(error.code()));
        if !has_failed && guessable.is_none() {
            return result;
        }
        if let Some(address) = client.map(|client| client.ip())
            && !self
                .auth_failures
                .admits(Source::of(address).on(guessable), has_failed, io::now())
        {
            self.counters.auth_throttled.update(|count| count + 1);
            tracing::warn!(
                %address,
                "throttling an address with 503 SlowDown because it sends wrong credentials to \
                 the S3 port too often"
            );
            let error = Code::SlowDown.with(
                "Too many requests from this address had wrong credentials. Check them, and \
                 try again later.",
            );
            return Err(error.delayed_until(began + THROTTLED_DELAY));
        }
        if has_failed {
            self.counters.auth_failures.update(|count| count + 1);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_blocked_source_learns_nothing_and_is_not_blocked_for_longer_by_trying() {
        let failures = AuthFailures::default();
        let guesser = Source::of([10, 0, 0, 1].into()).on(Some(7));
        let now = Instant(1);
        for _ in 0..AUTH_FAILURE_BURST {
            assert!(failures.admits(guesser, true, now));
        }
        for has_failed in [true, false, true] {
            assert!(!failures.admits(
                guesser,
                has_failed,
                now + AUTH_FAILURE_INTERVAL - Duration::from_nanos(1)
            ));
        }
        assert!(failures.admits(guesser.on(Some(8)), false, now));
        assert!(failures.admits(Source::of([10, 0, 0, 2].into()).on(Some(7)), false, now));
        assert!(failures.admits(guesser, false, now + AUTH_FAILURE_INTERVAL));
    }
}
