//! What a node must have seen of the log before a read may answer.
//!
//! A read sees everything that was acknowledged before it began, at whatever node. So it first learns from the leader up
//! to which entry the log is committed, and waits until this node has executed that much and its cores know. One question
//! serves all reads that wait for the next answer. Only a node that never had others in its group knows it all by itself.

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::atomic::Ordering;

use engine::io::{OneshotSender, oneshot, spawn, timeout};

use super::{FEED_PATIENCE, Metadata, Reply, Request};
use crate::consensus::group::Line;
use crate::{Error, Result};

/// The reads of a core that wait for an answer.
#[derive(Default)]
pub(super) struct Waiting {
    reads: RefCell<Vec<OneshotSender<Result<u64>>>>,
    asking: Cell<bool>,
    /// On the Raft core, once the group has started.
    line: OnceCell<Line>,
}

impl Metadata {
    /// Makes this core the one that asks the leader for all others.
    pub(crate) fn ask_leader_by(&self, line: Line) {
        let first = self.0.waiting.line.set(line).is_ok();
        debug_assert!(first, "one group");
    }

    /// Waits until this node knows everything that was acknowledged anywhere before this call.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader answers in time, or this node is far behind.
    pub async fn catch_up(&self) -> Result<()> {
        if self.0.alone.load(Ordering::Acquire) || engine::canary!("follower-reads-at-once") {
            return Ok(());
        }
        let index = self.read_index().await?;
        engine::reach!("read-waits-for-the-log", self.0.progress.applied() < index);
        let caught_up = async {
            self.0.progress.wait_for(index).await;
            if !engine::canary!("follower-reads-before-its-cores-know") {
                self.0.progress.wait().await;
            }
        };
        timeout(FEED_PATIENCE, caught_up).await.map_err(|_| {
            engine::reach!("read-gives-up-on-the-log");
            Error::Unavailable("the node is behind")
        })
    }

    /// The index up to which a read that begins now must see the log.
    pub(super) async fn read_index(&self) -> Result<u64> {
        let (sender, index) = oneshot();
        self.0.waiting.reads.borrow_mut().push(sender);
        if !self.0.waiting.asking.replace(true) {
            spawn(self.clone().ask_for_all());
        }
        index.await.unwrap_or(Err(Error::Unavailable("the node is stopping")))
    }

    /// Asks as long as reads wait. Those that come while a question is under way need the answer to the next one.
    async fn ask_for_all(self) {
        let waiting = &self.0.waiting;
        loop {
            let reads = waiting.reads.take();
            if reads.is_empty() {
                waiting.asking.set(false);
                return;
            }
            let index = match waiting.line.get() {
                Some(line) => line.read_index().await,
                None => match self.ask(0, Request::ReadIndex).await {
                    Some(Reply::Index(index)) => index,
                    _ => Err(Error::Unavailable("the node is stopping")),
                },
            };
            reads.into_iter().for_each(|read| read.send(index.clone()));
        }
    }
}
