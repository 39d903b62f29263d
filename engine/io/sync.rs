//! Synchronisation between the tasks of one core: a oneshot channel, an event and a counting semaphore. None of them is
//! `Send`. Waiters are served in FIFO order, so a run is repeatable.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::WaitQueue;

struct Slot<T> {
    value: RefCell<Option<T>>,
    waker: RefCell<Option<Waker>>,
    sender_dropped: Cell<bool>,
}

/// The sending half of [`oneshot`].
pub struct OneshotSender<T>(Rc<Slot<T>>);

/// The receiving half of [`oneshot`]: a future that yields the value.
pub struct OneshotReceiver<T>(Rc<Slot<T>>);

/// The sender was dropped without sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canceled;

/// Creates a channel for one value between two tasks of one core.
pub fn oneshot<T>() -> (OneshotSender<T>, OneshotReceiver<T>) {
    let slot = Rc::new(Slot {
        value: RefCell::new(None),
        waker: RefCell::new(None),
        sender_dropped: Cell::new(false),
    });
    (OneshotSender(slot.clone()), OneshotReceiver(slot))
}

impl<T> OneshotSender<T> {
    /// Sends the value, or drops it if the receiver was dropped.
    pub fn send(self, value: T) {
        *self.0.value.borrow_mut() = Some(value);
    }
}

impl<T> Drop for OneshotSender<T> {
    fn drop(&mut self) {
        self.0.sender_dropped.set(true);
        let waker = self.0.waker.borrow_mut().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Future for OneshotReceiver<T> {
    type Output = Result<T, Canceled>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(value) = self.0.value.borrow_mut().take() {
            return Poll::Ready(Ok(value));
        }
        if self.0.sender_dropped.get() {
            return Poll::Ready(Err(Canceled));
        }

        *self.0.waker.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Wakes all tasks that wait on it. One notification is remembered while there is no waiter.
#[derive(Default)]
pub struct Event {
    set: Cell<bool>,
    waiters: WaitQueue,
}

impl Event {
    /// Creates an event that is not set.
    pub fn new() -> Event {
        Event::default()
    }

    /// Sets the event and wakes every waiter.
    pub fn notify(&self) {
        self.set.set(true);
        self.waiters.wake_all();
    }

    /// Waits for a notification and consumes it. If there are several waiters, one consumes it and the others keep
    /// waiting.
    pub async fn wait(&self) {
        self.waiters
            .wait_for(|| self.set.replace(false).then_some(()))
            .await;
    }
}

struct SemaphoreState {
    free: Cell<usize>,
    waiters: RefCell<VecDeque<Rc<Waiter>>>,
}

struct Waiter {
    requested_units: usize,
    granted: Cell<bool>,
    cancelled: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

/// A counting semaphore of one core. Waiters are served first come, first served.
#[derive(Clone)]
pub struct Semaphore(Rc<SemaphoreState>);

/// Units acquired from a [`Semaphore`]. They are released on drop.
pub struct Permit {
    semaphore: Semaphore,
    units: usize,
}

impl Semaphore {
    /// Creates a semaphore with `units` available.
    pub fn new(units: usize) -> Semaphore {
        Semaphore(Rc::new(SemaphoreState {
            free: Cell::new(units),
            waiters: RefCell::default(),
        }))
    }

    /// Returns the number of available units.
    pub fn available(&self) -> usize {
        self.0.free.get()
    }

    /// Acquires `units` without waiting, if they are available and no task is queued.
    pub fn try_acquire(&self, units: usize) -> Option<Permit> {
        if !self.0.waiters.borrow().is_empty() || self.0.free.get() < units {
            return None;
        }

        self.0.free.set(self.0.free.get() - units);
        Some(Permit {
            semaphore: self.clone(),
            units,
        })
    }

    /// Acquires `units`, waiting for at most `limit`. Returns `None` on timeout.
    pub async fn acquire_within(&self, units: usize, limit: Duration) -> Option<Permit> {
        match self.try_acquire(units) {
            // The future is boxed, so that the state of this rare wait does not enlarge the future of every caller.
            None => Box::pin(super::timeout(limit, self.acquire(units)))
                .await
                .ok(),
            permit => permit,
        }
    }

    /// Acquires `units`, and waits until they are free.
    pub async fn acquire(&self, units: usize) -> Permit {
        if let Some(permit) = self.try_acquire(units) {
            return permit;
        }

        let waiter = Rc::new(Waiter {
            requested_units: units,
            granted: Cell::new(false),
            cancelled: Cell::new(false),
            waker: RefCell::new(None),
        });
        self.0.waiters.borrow_mut().push_back(waiter.clone());
        let guard = WaitGuard {
            semaphore: self.clone(),
            waiter,
        };

        std::future::poll_fn(|cx| {
            if guard.waiter.granted.get() {
                return Poll::Ready(());
            }
            *guard.waiter.waker.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;

        // The permit now owns the units, so the guard must not release them.
        guard.waiter.granted.set(false);
        Permit {
            semaphore: self.clone(),
            units,
        }
    }

    fn release(&self, units: usize) {
        self.0.free.update(|free| free + units);
        self.grant();
    }

    fn grant(&self) {
        loop {
            let next = {
                let mut waiters = self.0.waiters.borrow_mut();
                match waiters.front() {
                    Some(waiter)
                        if waiter.cancelled.get()
                            || waiter.requested_units <= self.0.free.get() =>
                    {
                        waiters.pop_front()
                    }
                    _ => None,
                }
            };
            let Some(waiter) = next else { return };

            if waiter.cancelled.get() {
                continue;
            }

            self.0.free.set(self.0.free.get() - waiter.requested_units);
            waiter.granted.set(true);
            if let Some(waker) = waiter.waker.borrow_mut().take() {
                waker.wake();
            }
        }
    }
}

/// Guards a queued waiter. Dropping it cancels the wait and releases any units granted in the meantime.
struct WaitGuard {
    semaphore: Semaphore,
    waiter: Rc<Waiter>,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.waiter.cancelled.set(true);
        if self.waiter.granted.replace(false) {
            self.semaphore.release(self.waiter.requested_units);
        } else {
            self.semaphore.grant();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.semaphore.release(self.units);
    }
}
