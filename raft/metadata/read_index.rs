//! The read barrier that makes reads linearizable, using Raft's read index.
//!
//! A read must see every write that any node acknowledged before the read began. It therefore obtains the commit index
//! from the leader, and waits until this node has applied that index and all cores have processed the changes. Waiting
//! reads share one request to the leader.
//!
//! A node whose group has never had other members skips the request, with one exception. After the node has told a
//! caller that a command's outcome is unknown, the next read must make the request, because that command must not take
//! effect after the read. A read that skips the request still waits for changes that every core caches, such as those
//! of buckets, because the cores learn of them one after another.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::io::{Event, OneshotSender, now, oneshot, sleep, spawn, timeout};
use futures_lite::future::{or, pending};

use super::{CoreReply, CoreRequest, FEED_TIMEOUT, Metadata, Resolved};
use crate::consensus::group::RaftHandle;
use crate::consensus::node::Node;
use crate::limits::{ABANDON_WAIT, READ_INDEXES_IN_FLIGHT};
use crate::state::command::Selector;
use crate::state::record::VersionRecord;
use crate::{Error, Result};

/// The minimum time between a request and the next while the first is unanswered, so that reads on a fast network still
/// share their requests.
const REQUEST_SPACING_MIN: Duration = Duration::from_micros(500);

/// In a cluster with more nodes than this, reducing the leader's load is worth delaying each read by a fraction of a
/// millisecond.
const SMALL_CLUSTER_NODES: usize = 5;
/// In such a large cluster, the minimum time between a request that serves at least [`MANY_READS`] reads and the next
/// request, even if the first was answered sooner.
const BUSY_REQUEST_SPACING: Duration = Duration::from_micros(250);
/// See [`BUSY_REQUEST_SPACING`].
const MANY_READS: usize = 4;

/// One core's reads that are waiting for a read index.
#[derive(Default)]
pub(super) struct ReadIndexQueue {
    reads: RefCell<Vec<OneshotSender<Result<u64>>>>,
    /// Whether a task is sending requests for these reads.
    is_sending: Cell<bool>,
    /// The number of unanswered requests.
    in_flight: Cell<u32>,
    answered: Event,
    /// How long the last request took.
    round_trip: Cell<Duration>,
    /// The number of unknown outcomes that had been reported when the latest completed barrier began. If more have been
    /// reported since, the next barrier must request a read index.
    settled: Cell<u64>,
    /// The connection to the leader. Set only on the Raft core, once the group has started.
    raft: OnceCell<RaftHandle>,
}

impl Metadata {
    /// Makes this core request read indexes from the leader on behalf of all cores. Call it on the Raft core.
    pub fn set_read_index_source(&self, node: &Node) {
        let raft = node.raft().clone();
        let was_unset = self.0.read_index_queue.raft.set(raft).is_ok();
        debug_assert!(was_unset, "the read index source is already set");
    }

    /// Whether no other node can commit, so that the read barrier needs no message.
    pub fn is_alone(&self) -> bool {
        self.0.alone.load(Ordering::Acquire)
    }

    /// Waits until this node has applied every write that any node acknowledged before this call.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no leader responds in time, or if this node is far behind.
    pub async fn read_barrier(&self) -> Result<()> {
        let unknown_outcomes = self.0.progress.unknown_outcomes();
        if self.is_alone() && unknown_outcomes == self.0.read_index_queue.settled.get() {
            // Another core may already have answered a request using a bucket change that has not reached this core
            // yet.
            if self.0.seen_index.get() < self.0.progress.broadcast() {
                engine::reach!("read-waits-for-a-changed-bucket");
                Box::pin(self.wait_for_cores()).await?;
            }
            return Ok(());
        }

        let index = self.read_index().await?;
        engine::reach!("read-waits-for-the-log", self.0.progress.applied() < index);
        let caught_up = async {
            self.0.progress.wait_for(index).await;
            self.0.progress.wait().await;
        };
        within_feed_timeout(caught_up).await?;

        self.0
            .read_index_queue
            .settled
            .update(|settled| settled.max(unknown_outcomes));
        Ok(())
    }

    /// Like [`Metadata::resolve`], but overlaps the read barrier with `fetch`. While the leader is being queried,
    /// `fetch` runs on the version that this node already knows. Returns the confirmed version, and the output of
    /// `fetch` if `fetch` ran on that same version. Otherwise `fetch` is dropped.
    ///
    /// Afterwards, this core's access keys and buckets are as current as after [`Metadata::read_barrier`].
    ///
    /// # Errors
    /// Fails as [`Metadata::read_barrier`] and [`Metadata::resolve`] do.
    pub async fn resolve_while_fetching<T>(
        &self,
        bucket: &str,
        key: &str,
        selector: Selector,
        fetch: impl AsyncFnOnce(Resolved) -> T,
    ) -> Result<(Option<Arc<VersionRecord>>, Option<T>)> {
        let index = self.read_index();

        // Note up to which log index the home core and this core are current, before resolving. The version that is
        // resolved next then reflects at least that index.
        let progress = &self.0.progress;
        let home = self.home_of(bucket, key);
        let visible = progress
            .visible_to(home)
            .min(progress.visible_to(self.0.core));
        let resolved = self.resolve_located(bucket, key, selector.clone()).await?;
        let presumed = resolved.version.clone();

        let confirm = async {
            let index = index.await?;
            if index <= visible {
                return Ok(presumed.clone());
            }
            let caught_up = async {
                progress.wait_for(index).await;
                progress.wait_for_core(home).await;
                progress.wait_for_core(self.0.core).await;
            };
            within_feed_timeout(caught_up).await?;
            self.resolve_after_barrier(bucket, key, selector).await
        };

        let mut fetching = pin!(fetch(resolved));
        let mut fetched = None;
        let fetch_meanwhile = async {
            fetched = Some(fetching.as_mut().await);
            pending().await
        };
        let confirmed = or(confirm, fetch_meanwhile).await?;

        if confirmed != presumed {
            engine::reach!("early-read-discarded");
            return Ok((confirmed, None));
        }
        match fetched {
            Some(output) => Ok((confirmed, Some(output))),
            None => Ok((confirmed, Some(fetching.await))),
        }
    }

    /// Returns the error for a command whose outcome is still unknown after its deadline, and makes later reads wait
    /// for that command.
    pub(super) fn give_up(&self) -> Error {
        engine::reach!("outcome-unknown");
        self.0.progress.count_unknown_outcome();
        Error::OutcomeUnknown
    }

    /// Waits for [`ABANDON_WAIT`], after which an abandoned command either takes effect before
    /// every later command and read, or never does. Call this after dropping a future that may have
    /// been waiting for a command, and before reporting the failure.
    pub async fn abandon_commands(&self) {
        sleep(ABANDON_WAIT).await;
        self.give_up();
    }

    /// Requests the log index that must be applied before a read that begins now may proceed. The request is sent even
    /// if the returned future has not been polled yet.
    pub(super) fn read_index(&self) -> impl Future<Output = Result<u64>> + use<> {
        let (sender, index) = oneshot();
        self.0.read_index_queue.reads.borrow_mut().push(sender);
        if !self.0.read_index_queue.is_sending.replace(true) {
            spawn(self.clone().send_requests());
        }
        async {
            index
                .await
                .unwrap_or(Err(Error::Unavailable(crate::error::STOPPING)))
        }
    }

    /// Requests read indexes until no reads are waiting. A read cannot use a request that was sent before the read
    /// began, so the next request is sent when the previous one is answered, or after a fraction of a round trip.
    async fn send_requests(self) {
        let queue = &self.0.read_index_queue;
        while !queue.reads.borrow().is_empty() {
            while queue.in_flight.get() == READ_INDEXES_IN_FLIGHT {
                queue.answered.wait().await;
            }
            engine::reach!("read-index-requests-overlap", queue.in_flight.get() > 0);
            queue.in_flight.update(|count| count + 1);

            let began = now();
            let reads = queue.reads.take();
            let is_busy = reads.len() >= MANY_READS && queue.raft.get().is_some();
            let request = spawn(self.clone().answer_reads(reads));
            let spacing = queue.round_trip.get() / READ_INDEXES_IN_FLIGHT;
            // The request runs in its own task, so it continues after the timeout.
            let _ = timeout(spacing.max(REQUEST_SPACING_MIN), request).await;

            let rest = BUSY_REQUEST_SPACING.saturating_sub(began.elapsed());
            if is_busy && !rest.is_zero() && self.members().len() > SMALL_CLUSTER_NODES {
                sleep(rest).await;
            }
        }
        queue.is_sending.set(false);
    }

    /// Makes one request for a read index, and gives the result to all `reads`.
    async fn answer_reads(self, reads: Vec<OneshotSender<Result<u64>>>) {
        let queue = &self.0.read_index_queue;
        let began = now();
        let index = match queue.raft.get() {
            Some(raft) => raft.read_index().await,
            None => match self.call(0, CoreRequest::ReadIndex).await {
                Ok(Some(CoreReply::Index(index))) => index,
                Err(error) => Err(error),
                Ok(_) => Err(Error::Unavailable(crate::error::STOPPING)),
            },
        };

        queue.round_trip.set(began.elapsed());
        queue.in_flight.update(|count| count - 1);
        queue.answered.notify();
        for read in reads {
            read.send(index.clone());
        }
    }
}

/// Waits until this node has `caught_up` with a read index.
async fn within_feed_timeout(caught_up: impl Future<Output = ()>) -> Result<()> {
    timeout(FEED_TIMEOUT, caught_up).await.map_err(|_| {
        engine::reach!("read-gives-up-on-the-log");
        Error::Unavailable("this node lags behind the Raft log")
    })
}
