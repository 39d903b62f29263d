//! Connection timeouts, without a timer per read or write.
//!
//! Each connection has a [`Deadline`]. One task per core checks all deadlines every second and wakes the expired
//! connections, so a request costs two memory writes and no timer. A connection that timed out may set a new deadline,
//! so that it can still send the timeout error to its client. The list of deadlines also serves to close idle
//! connections at shutdown, and to mark them as inactive for the balancer.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use engine::io::{self as eio, Instant};

use super::balancer::ConnectionPermit;
use crate::accept::Slot;

/// How often deadlines are checked: a timeout is late by at most this much.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether and why a deadline has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry {
    /// The deadline has not expired.
    Pending,
    /// The connection waited past its deadline.
    TimedOut,
    /// The node is stopping, or has evicted the connection.
    Stopped,
}

/// The deadline of one connection.
pub(crate) struct Deadline {
    expires_at: Cell<Instant>,
    expiry: Cell<Expiry>,
    idle: Cell<bool>,
    /// Whether the connection was already idle at the previous check.
    was_idle: Cell<bool>,
    permit: ConnectionPermit,
    pub(crate) slot: Arc<Slot>,
    waker: RefCell<Option<Waker>>,
}

impl Deadline {
    /// Moves the deadline to `timeout` from now.
    pub(crate) fn extend(&self, timeout: Duration) {
        self.expires_at.set(eio::recent_time() + timeout);
        if self.expiry.get() == Expiry::TimedOut {
            self.expiry.set(Expiry::Pending);
        }
    }

    /// Sets whether the connection is waiting between two requests.
    pub(crate) fn set_idle(&self, idle: bool) {
        self.idle.set(idle);
        if !idle {
            self.was_idle.set(false);
            self.permit.set_active(true);
        }
    }

    /// Expires the connection if its deadline has passed, and marks it inactive if it is idle for
    /// the second check in a row.
    fn check(&self, now: Instant) {
        if self.expires_at.get() <= now && self.waker.borrow().is_some() {
            self.expire(Expiry::TimedOut);
        }
        if self.idle.get() && self.was_idle.replace(true) {
            self.permit.set_active(false);
        }
    }

    /// Makes the connection's current wait and all later waits fail.
    pub(crate) fn evict(&self) {
        self.expire(Expiry::Stopped);
    }

    fn expire(&self, expiry: Expiry) {
        if self.expiry.get() != Expiry::Stopped {
            self.expiry.set(expiry);
        }
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Runs `work` until it ends, `timeout` has passed or the connection is evicted.
    pub(crate) async fn limit<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        self.extend(timeout);
        let mut work = pin!(work);
        self.guard(|cx| work.as_mut().poll(cx).map(Ok)).await
    }

    /// Polls `io` until it is ready or the deadline has passed.
    pub(crate) async fn guard<T>(
        &self,
        mut io: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> io::Result<T> {
        poll_fn(|cx| {
            if self.expiry.get() != Expiry::Pending {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }

            let result = io(cx);
            // Only a connection that waits for I/O can time out: a handler may run for any time.
            *self.waker.borrow_mut() = result.is_pending().then(|| cx.waker().clone());
            result
        })
        .await
    }
}

/// The deadlines of all connections of a core.
#[derive(Clone, Default)]
pub(crate) struct Deadlines(Rc<RefCell<Vec<Weak<Deadline>>>>);

impl Deadlines {
    /// Creates the deadline of a new connection.
    pub(crate) fn register(&self, timeout: Duration, permit: ConnectionPermit) -> Rc<Deadline> {
        let deadline = Rc::new(Deadline {
            expires_at: Cell::new(eio::now() + timeout),
            expiry: Cell::new(Expiry::Pending),
            idle: Cell::new(false),
            was_idle: Cell::new(false),
            permit,
            slot: Arc::default(),
            waker: RefCell::new(None),
        });
        self.0.borrow_mut().push(Rc::downgrade(&deadline));
        deadline
    }

    /// Starts the task that wakes expired connections.
    pub(crate) fn start(&self) {
        let deadlines = Rc::downgrade(&self.0);
        eio::spawn(async move {
            loop {
                eio::sleep(CHECK_INTERVAL).await;
                let Some(deadlines) = deadlines.upgrade() else {
                    return;
                };

                let now = eio::now();
                // The same pass removes the connections that have closed from the list.
                deadlines.borrow_mut().retain(|entry| {
                    let Some(deadline) = entry.upgrade() else {
                        return false;
                    };
                    deadline.check(now);
                    true
                });
            }
        });
    }

    /// Expires the connections that are waiting between two requests.
    pub(crate) fn expire_idle(&self) {
        for deadline in self.0.borrow().iter().filter_map(Weak::upgrade) {
            if deadline.idle.get() {
                deadline.expire(Expiry::TimedOut);
            }
        }
    }

    /// Expires every connection: the node is stopping.
    pub(crate) fn expire_all(&self) {
        for deadline in self.0.borrow().iter().filter_map(Weak::upgrade) {
            deadline.expire(Expiry::Stopped);
        }
    }
}
