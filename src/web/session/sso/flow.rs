//! The secrets of one sign-in through the provider, and the bookkeeping that lets each be used only once. Does no I/O.
//!
//! A *flow* is one sign-in. It has a token that only the browser's tab and this node see, and its `state`, `nonce` and
//! PKCE verifier are MACs of that token. The node therefore stores nothing for an unauthenticated client that begins a
//! sign-in, and someone who sees the provider's response cannot use it in another tab.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use engine::io::{Instant, fill_random};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

/// How long a person may take to sign in at the provider.
pub(super) const FLOW_LIFETIME: Duration = Duration::from_secs(600);
/// The maximum number of sign-ins that can succeed within [`FLOW_LIFETIME`].
const USED_MAX: usize = 1 << 16;
/// The number of flows whose attempt is remembered.
const ATTEMPTED_MAX: usize = 1 << 14;

/// A flow's start time in nanoseconds of this process's clock, big-endian, followed by random bytes.
type FlowBytes = [u8; 32];

/// One sign-in.
pub(super) struct Flow {
    bytes: FlowBytes,
    /// The parameter that ties the provider's response to this flow.
    pub(super) state: String,
    /// The claim that ties the ID token to this flow.
    pub(super) nonce: String,
    /// The secret that ties the authorisation code to this flow (RFC 7636).
    pub(super) verifier: String,
}

/// Why a flow cannot be finished.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FlowError {
    /// This process did not begin the flow, or the response belongs to another flow.
    Foreign,
    Expired,
    Used,
    /// Too many flows were finished recently to remember another.
    TooMany,
}

/// Begins flows, and recognises them.
pub(super) struct Flows {
    key: [u8; 32],
    /// The flows that were finished and have not expired, oldest first.
    used: BTreeSet<FlowBytes>,
    /// The newest flows for which the provider has been called. Unauthenticated clients can fill this set, so when it
    /// is full, the oldest flow is dropped instead of a new one being rejected.
    attempted: BTreeSet<FlowBytes>,
}

impl Flow {
    /// The token that the browser keeps.
    pub(super) fn token(&self) -> String {
        hex::encode(self.bytes)
    }

    /// The PKCE challenge, by the method S256.
    pub(super) fn challenge(&self) -> String {
        URL_SAFE_NO_PAD.encode(Sha256::digest(&self.verifier))
    }
}

fn has_expired(flow: &FlowBytes, now: Instant) -> bool {
    let began = flow
        .first_chunk()
        .map_or(0, |time| u64::from_be_bytes(*time));
    Duration::from_nanos(now.0.saturating_sub(began)) > FLOW_LIFETIME
}

impl Flows {
    pub(super) fn new() -> Flows {
        let mut key = [0; 32];
        fill_random(&mut key);
        Flows {
            key,
            used: BTreeSet::new(),
            attempted: BTreeSet::new(),
        }
    }

    pub(super) fn begin(&self, now: Instant) -> Flow {
        let mut bytes = FlowBytes::default();
        fill_random(&mut bytes);
        bytes[..8].copy_from_slice(&now.0.to_be_bytes());
        self.derive(bytes)
    }

    /// Returns the flow with this token, if the provider's `state` matches it and it can still be finished.
    pub(super) fn resume(&self, token: &str, state: &str, now: Instant) -> Result<Flow, FlowError> {
        let mut bytes = FlowBytes::default();
        hex::decode_to_slice(token, &mut bytes).map_err(|_| FlowError::Foreign)?;
        let flow = self.derive(bytes);

        // Compare hashes, so that the time taken reveals nothing about the state.
        if Sha256::digest(&flow.state) != Sha256::digest(state) {
            return Err(FlowError::Foreign);
        }
        if has_expired(&bytes, now) {
            return Err(FlowError::Expired);
        }
        if self.used.contains(&bytes) {
            return Err(FlowError::Used);
        }
        Ok(flow)
    }

    /// Records that the provider is being called for a flow. Fails if it has been called before.
    pub(super) fn attempt(&mut self, flow: &Flow) -> Result<(), FlowError> {
        if !self.attempted.insert(flow.bytes) {
            return Err(FlowError::Used);
        }
        if self.attempted.len() > ATTEMPTED_MAX {
            self.attempted.pop_first();
        }
        Ok(())
    }

    /// Records that a flow has signed someone in.
    pub(super) fn finish(&mut self, flow: &Flow, now: Instant) -> Result<(), FlowError> {
        while self
            .used
            .first()
            .is_some_and(|oldest| has_expired(oldest, now))
        {
            self.used.pop_first();
        }

        if has_expired(&flow.bytes, now) {
            return Err(FlowError::Expired);
        }
        if self.used.len() >= USED_MAX {
            return Err(FlowError::TooMany);
        }
        if !self.used.insert(flow.bytes) {
            return Err(FlowError::Used);
        }
        Ok(())
    }

    fn derive(&self, bytes: FlowBytes) -> Flow {
        Flow {
            bytes,
            state: self.mac(b"state", &bytes),
            nonce: self.mac(b"nonce", &bytes),
            verifier: self.mac(b"verifier", &bytes),
        }
    }

    fn mac(&self, purpose: &[u8], flow: &FlowBytes) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.key)
            .unwrap_or_else(|_| unreachable!("HMAC takes a key of any length"));
        mac.update(flow);
        mac.update(purpose);
        URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_is_finished_once_in_time_and_by_its_own_process() {
        let mut flows = Flows::new();
        let start = Instant(5);
        let late = start + FLOW_LIFETIME + Duration::from_secs(1);
        let flow = flows.begin(start);
        let resume = |flows: &Flows, token: &str, now| flows.resume(token, &flow.state, now).err();
        assert_eq!(resume(&flows, &flow.token(), start), None);
        assert_eq!(
            resume(&flows, &flow.token(), late),
            Some(FlowError::Expired)
        );
        assert_eq!(
            resume(&Flows::new(), &flow.token(), start),
            Some(FlowError::Foreign)
        );
        let postdated = format!("{:016x}{}", late.0, &flow.token()[16..]);
        assert_eq!(resume(&flows, &postdated, late), Some(FlowError::Foreign));
        assert_eq!(flows.finish(&flow, start), Ok(()));
        assert_eq!(flows.finish(&flow, start), Err(FlowError::Used));
        assert_eq!(resume(&flows, &flow.token(), start), Some(FlowError::Used));
        assert_eq!(flows.finish(&flows.begin(late), late), Ok(()));
        assert_eq!(flows.used.len(), 1, "expired flows are forgotten");
    }
}
