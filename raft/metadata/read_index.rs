//! The read barrier that makes reads linearizable, using Raft's read index.
//!
//! A read must see every write that any node acknowledged before the read began. It therefore obtains the commit index
//! from the leader, and waits until this node has applied that index and all cores have processed the changes. Waiting
//! reads share one request to the leader. Only a node whose group has never had other members skips the request, and only
//! while it has told no caller that an outcome is unknown: such a command must not take effect after a later read. It still
//! waits for the changes that every core caches, because the cores learn of them one after another.

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::atomic::Ordering;

use engine::io::{OneshotSender, oneshot, sleep, spawn, timeout};

use super::{CoreReply, CoreRequest, FEED_TIMEOUT, Metadata};
use crate::consensus::group::RaftHandle;
use crate::consensus::node::Node;
use crate::limits::ABANDON_WAIT;
use crate::{Error, Result};

/// One core's reads that are waiting for a read index.
#[derive(Default)]
pub(super) struct ReadIndexQueue {
    reads: RefCell<Vec<OneshotSender<Result<u64>>>>,
    in_flight: Cell<bool>,
    /// The number of unknown outcomes that a completed barrier has covered.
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

    /// Waits until this node has applied every write that any node acknowledged before this call.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader responds in time, or this node is far behind.
    pub async fn read_barrier(&self) -> Result<()> {
        let unknown_outcomes = self.0.progress.unknown_outcomes();
        if self.0.alone.load(Ordering::Acquire)
            && unknown_outcomes == self.0.read_index_queue.settled.get()
        {
            // Another core may already have answered from a changed bucket that this core has yet to learn of.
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
        timeout(FEED_TIMEOUT, caught_up).await.map_err(|_| {
            engine::reach!("read-gives-up-on-the-log");
            Error::Unavailable("this node lags behind the Raft log")
        })?;
        self.0
            .read_index_queue
            .settled
            .update(|settled| settled.max(unknown_outcomes));
        Ok(())
    }

    /// Returns the error for a command whose outcome is still unknown after its deadline, and makes later reads wait for it.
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

    /// Returns the log index that must be applied before a read that begins now may proceed.
    pub(super) async fn read_index(&self) -> Result<u64> {
        let (sender, index) = oneshot();
        self.0.read_index_queue.reads.borrow_mut().push(sender);
        if !self.0.read_index_queue.in_flight.replace(true) {
            spawn(self.clone().fetch_read_indexes());
        }
        index
            .await
            .unwrap_or(Err(Error::Unavailable(crate::error::STOPPING)))
    }

    /// Requests read indexes until no reads are waiting. Reads that arrive while a request is in flight must wait for
    /// the next request.
    async fn fetch_read_indexes(self) {
        let queue = &self.0.read_index_queue;
        loop {
            let reads = queue.reads.take();
            if reads.is_empty() {
                queue.in_flight.set(false);
                return;
            }
            let index = match queue.raft.get() {
                Some(raft) => raft.read_index().await,
                None => match self.call(0, CoreRequest::ReadIndex).await {
                    Ok(Some(CoreReply::Index(index))) => index,
                    Err(error) => Err(error),
                    Ok(_) => Err(Error::Unavailable(crate::error::STOPPING)),
                },
            };
            for read in reads {
                read.send(index.clone());
            }
        }
    }
}
