//! The health of this node's links to each other node: one [`CircuitBreaker`] per peer, which all cores share.
//!
//! Pings are small, so they can get through a network that loses large packets, flaps or is nearly saturated. A peer is
//! therefore judged by what happens to its links while they carry real work.
//!
//! - A peer is *skipped* while its breaker is open: it is used only if other nodes cannot do its work.
//! - A *probe* is a large test request to a skipped peer. If the probe passes, the peer is used again.
//! - An *exercise* is a periodic test request to a peer that is not skipped. It exposes the loss of large packets on an
//!   idle link.
//! - A peer is on *probation* for a while after several failures. Large uploads then avoid it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::breaker::{BreakerState, CircuitBreaker, Probe};
use crate::io::{Instant, now};
use crate::limits::LINK_EXERCISE_INTERVAL;

/// How the links to a peer have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkFault {
    /// Connections break or time out, although new ones can be opened.
    #[default]
    Unstable,
    /// Messages wait much longer than messages to other peers.
    Slow,
}

/// The health of the links to all peers. Clones share it.
#[derive(Clone, Default)]
pub struct PeerHealthTable(Arc<Mutex<BTreeMap<u16, Arc<PeerHealth>>>>);

impl PeerHealthTable {
    /// Returns the health of the links to a node.
    pub fn of(&self, node: u16) -> Arc<PeerHealth> {
        self.0.lock().entry(node).or_default().clone()
    }
}

/// The health of the links to one peer.
#[derive(Default)]
pub struct PeerHealth {
    /// Copies of the breaker's state, so that requests take no lock.
    is_open: AtomicBool,
    is_half_open: AtomicBool,
    /// The end of the probation in nanoseconds; 0 if there is none.
    probation_end: AtomicU64,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    breaker: CircuitBreaker,
    last_fault: LinkFault,
    /// The time of the latest failure. Unlike the breaker, this also records failures that happen
    /// while the peer is skipped.
    failed_at: Instant,
    exercised_at: Instant,
}

impl PeerHealth {
    fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        let mut record = self.record.lock();
        let result = change(&mut record);

        let state = record.breaker.state();
        let probation_end = record.breaker.probation_end().map_or(0, Instant::as_nanos);
        self.is_open
            .store(state == BreakerState::Open, Ordering::Relaxed);
        self.is_half_open
            .store(state == BreakerState::HalfOpen, Ordering::Relaxed);
        self.probation_end.store(probation_end, Ordering::Relaxed);
        result
    }

    /// Whether large uploads avoid the peer, because its links have recently failed several times.
    /// Repair and reads still use it.
    pub fn is_on_probation(&self) -> bool {
        let end = self.probation_end.load(Ordering::Relaxed);
        end > 0 && now().as_nanos() < end
    }

    /// Whether the peer is skipped as long as other nodes can do its work.
    pub fn is_skipped(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    /// Returns when the links to the peer, or a probe of them, last failed.
    pub(super) fn failed_at(&self) -> Instant {
        self.update(|record| record.failed_at)
    }

    /// Returns the fault that an operator should know about. A single broken connection does not count, because the
    /// peer may simply have stopped.
    pub fn fault(&self) -> Option<LinkFault> {
        self.update(|record| {
            let is_slow = record.last_fault == LinkFault::Slow
                && record.breaker.state() == BreakerState::Open;
            (is_slow || record.breaker.keeps_failing(now())).then_some(record.last_fault)
        })
    }

    /// Forgets all failures. Call it when the peer has restarted, because the restart explains them.
    pub fn reset(&self) {
        self.update(|record| *record = Record::default());
    }

    /// Records that a shard was written to the peer.
    pub(crate) fn record_success(&self) {
        if self.is_half_open.load(Ordering::Relaxed) {
            self.update(|record| record.breaker.record_success());
        }
    }

    pub(super) fn record_failure(&self, fault: LinkFault) {
        self.update(|record| {
            record.failed_at = now();
            if record.breaker.record_failure(now()) {
                record.last_fault = fault;
            }
        });
    }

    /// Returns whether a probe of the peer is due; see [`CircuitBreaker::begin_probe`].
    pub(super) fn begin_probe(&self) -> bool {
        self.is_skipped() && self.update(|record| record.breaker.begin_probe(now()))
    }

    /// Returns whether an exercise is due. If so, the caller must send it, and no other core does.
    pub(super) fn begin_exercise(&self) -> bool {
        self.update(|record| {
            let is_due = record.breaker.state() != BreakerState::Open
                && record.exercised_at.elapsed() >= LINK_EXERCISE_INTERVAL;
            if is_due {
                record.exercised_at = now();
            }
            is_due
        })
    }

    pub(super) fn end_probe(&self, probe: Probe) {
        self.update(|record| {
            if probe == Probe::Failed {
                record.failed_at = now();
            }
            record.breaker.end_probe(probe, now());
        });
    }
}
