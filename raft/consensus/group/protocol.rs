//! The protocol state that a member keeps in addition to openraft's: clocks, deadlines, confirmations and awaited
//! commits.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use engine::io::{Instant, WaitQueue, now};
use tokio::sync::Notify;

use super::clock::Clocks;
use super::deadline::{Deadlines, SteadyTime};
use super::message::{ClockReading, PeerState, Probe, RpcKind};
use super::peers::{Peers, call, message};
use crate::consensus::feed::Progress;
use crate::consensus::recovery::fence::Fence;
use crate::consensus::types::LeaderId;

/// The state that this member's senders and handlers share.
pub struct ProtocolState {
    /// The other members.
    pub peers: Rc<dyn Peers>,
    /// Whether this node has had no contact with another member. Cleared before the first message is sent or handled.
    pub alone: Arc<AtomicBool>,
    /// How far the log is applied.
    pub progress: Arc<Progress>,
    /// This node's permission to take part in Raft.
    pub fence: Fence,
    /// Set before this node shuts Raft down. If Raft stops for any other reason, it has failed.
    pub is_shut_down: Cell<bool>,
    /// The members' clocks.
    pub clocks: RefCell<Clocks>,
    /// The leader's rounds of confirmation for reads.
    pub(super) confirmations: Confirmations,
    /// The commits that the leader must announce immediately.
    pub(super) awaited_commits: AwaitedCommits,
    /// The members that do not vote. No commit waits for them. Each round of membership reconciliation refreshes the
    /// set, so it may be out of date.
    pub(super) learners: RefCell<BTreeSet<u64>>,
    /// The deadlines of commands.
    pub(super) deadlines: RefCell<Deadlines>,
    /// The nonce of this process.
    process: u64,
}

impl ProtocolState {
    /// Creates the state of a member that has exchanged no message yet.
    pub fn new(
        peers: Rc<dyn Peers>,
        alone: Arc<AtomicBool>,
        progress: Arc<Progress>,
        fence: Fence,
        process: u64,
    ) -> ProtocolState {
        ProtocolState {
            peers,
            alone,
            progress,
            fence,
            is_shut_down: Cell::default(),
            clocks: RefCell::default(),
            confirmations: Confirmations::default(),
            awaited_commits: AwaitedCommits::default(),
            learners: RefCell::default(),
            deadlines: RefCell::default(),
            process,
        }
    }

    /// Requests a member's state, and records its clock. Returns `None` if it does not answer within `limit`.
    pub(super) async fn probe(
        &self,
        member: u64,
        probe: Probe,
        limit: Duration,
    ) -> Option<PeerState> {
        let request = message(RpcKind::Probe, &probe, &[]);
        let sent = self.steady_now();
        let state = call(&*self.peers, member, request, RpcKind::PeerState, limit).await;
        let state: PeerState = state
            .inspect_err(|error| tracing::debug!("cannot probe member {member}: {error}"))
            .ok()?;

        self.record_clock(member, Some(state.unix_ms));
        self.record_monotonic(member, state.monotonic, sent);
        Some(state)
    }

    /// Converts a time on this process's monotonic clock to its form in a message.
    pub(super) fn reading(&self, time: Instant) -> ClockReading {
        ClockReading {
            process: self.process,
            nanos: time.as_nanos(),
        }
    }

    /// Returns the current time on the clock against which this node checks deadlines.
    pub(super) fn steady_now(&self) -> SteadyTime {
        self.deadlines.borrow().steady(now())
    }

    /// Records the monotonic clock in a member's response to a request that was sent at `sent`.
    pub(super) fn record_monotonic(
        &self,
        member: u64,
        reading: Option<ClockReading>,
        sent: SteadyTime,
    ) {
        if let Some(reading) = reading {
            self.deadlines
                .borrow_mut()
                .record_response(member, reading, sent, now());
        }
    }

    /// Records the clock reading in a member's response. Earlier versions send none.
    pub(super) fn record_clock(&self, member: u64, unix_ms: Option<u64>) {
        if let Some(unix_ms) = unix_ms {
            self.clocks.borrow_mut().record(member, unix_ms, now());
        }
    }
}

/// The rounds in which the leader confirms its leadership for reads. Each read begins a round, and the response to a
/// probe counts for all rounds that began before the probe was sent. At most one probe per voter is in flight, no
/// matter how many reads are waiting.
#[derive(Default)]
pub(super) struct Confirmations {
    pub latest_round: Cell<u64>,
    pub voters: RefCell<BTreeMap<u64, Answer>>,
    pub answered: Notify,
}

/// The result of the last probe of a voter.
#[derive(Clone, Copy, Default)]
pub(super) struct Answer {
    pub round: u64,
    /// The leader that the voter last voted for; `None` if the voter did not answer, or may have forgotten a later
    /// vote.
    pub leader: Option<LeaderId>,
    pub is_probe_in_flight: bool,
}

/// For each member, the last log index that it is waiting to apply: the index of its own proposal, or a read index.
#[derive(Default)]
pub(super) struct AwaitedCommits {
    indexes: RefCell<BTreeMap<u64, u64>>,
    raised: WaitQueue,
}

impl AwaitedCommits {
    /// Records that a member waits until it has applied `index`.
    pub(super) fn raise(&self, member: u64, index: u64) {
        let mut indexes = self.indexes.borrow_mut();
        let awaited = indexes.entry(member).or_default();
        if index > *awaited {
            *awaited = index;
            self.raised.wake_all();
        }
    }

    /// Completes once a member is waiting for the commit of an entry after `index`.
    pub(super) async fn exceeds(&self, member: u64, index: u64) {
        let check = || {
            let indexes = self.indexes.borrow();
            indexes.get(&member).filter(|awaited| **awaited > index)?;
            Some(())
        };
        self.raised.wait_for(check).await;
    }
}
