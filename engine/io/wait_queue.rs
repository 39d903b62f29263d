//! The tasks of one core that wait for a condition.
//!
//! Tasks are woken in the order in which they began to wait, so a run is repeatable. A cancelled wait is removed from
//! the queue. Otherwise its waker would keep its task's memory alive until the next wake-up, which may never come.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::task::{Poll, Waker};

/// A queue of waiting tasks. It has at most one entry for each wait in progress.
#[derive(Default)]
pub struct WaitQueue {
    /// Sorted by ticket.
    waiters: RefCell<VecDeque<(u64, Waker)>>,
    last_ticket: Cell<u64>,
}

impl WaitQueue {
    /// Waits until `check` returns a value. `check` is called at every poll, which includes after each
    /// [`WaitQueue::wake_all`].
    pub fn wait_for<T>(&self, mut check: impl FnMut() -> Option<T>) -> impl Future<Output = T> {
        let mut registration = Registration {
            queue: self,
            ticket: 0,
        };
        poll_fn(move |cx| {
            if let Some(value) = check() {
                return Poll::Ready(value);
            }
            registration.set_waker(cx.waker());
            Poll::Pending
        })
    }

    /// Wakes every waiting task, so that it checks its condition again.
    #[inline]
    pub fn wake_all(&self) {
        while let Some(waker) = self.pop() {
            waker.wake();
        }
    }

    #[inline]
    fn pop(&self) -> Option<Waker> {
        let (_, waker) = self.waiters.borrow_mut().pop_front()?;
        Some(waker)
    }
}

/// The place of one wait in the queue.
struct Registration<'a> {
    queue: &'a WaitQueue,
    /// Zero until the wait first enters the queue.
    ticket: u64,
}

impl Registration<'_> {
    #[inline]
    fn position(&self) -> Option<usize> {
        let waiters = self.queue.waiters.borrow();
        let (first_ticket, _) = waiters.front()?;
        if self.ticket < *first_ticket {
            return None;
        }

        waiters
            .binary_search_by_key(&self.ticket, |(ticket, _)| *ticket)
            .ok()
    }

    fn set_waker(&mut self, waker: &Waker) {
        let position = self.position();
        let mut waiters = self.queue.waiters.borrow_mut();
        if let Some(position) = position {
            waiters[position].1.clone_from(waker);
            return;
        }

        self.ticket = self.queue.last_ticket.get() + 1;
        self.queue.last_ticket.set(self.ticket);
        waiters.push_back((self.ticket, waker.clone()));
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        if let Some(position) = self.position() {
            self.queue.waiters.borrow_mut().remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake};

    use super::*;
    use crate::io::Event;

    /// Counts its wake-ups.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Task {
        fn poll(self: &Arc<Self>, wait: Pin<&mut impl Future<Output = ()>>) -> Poll<()> {
            wait.poll(&mut Context::from_waker(&Waker::from(self.clone())))
        }

        fn wakeups(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    /// Regression: each client that had listened to a bucket stayed in the event that announces the node's stop.
    #[test]
    fn a_cancelled_wait_releases_its_task() {
        let event = Event::new();
        let task = Arc::new(Task::default());
        let mut wait = Box::pin(event.wait());
        assert!(task.poll(wait.as_mut()).is_pending());
        drop(wait);
        assert_eq!(Arc::strong_count(&task), 1);
    }

    #[test]
    fn a_cancelled_wait_leaves_another_wait_of_the_same_task() {
        let queue = WaitQueue::default();
        let task = Arc::new(Task::default());
        let mut cancelled = Box::pin(queue.wait_for(|| None));
        let mut kept = pin!(queue.wait_for(|| None));
        assert!(task.poll(cancelled.as_mut()).is_pending());
        assert!(task.poll(kept.as_mut()).is_pending());
        drop(cancelled);
        queue.wake_all();
        assert_eq!(task.wakeups(), 1);
    }

    #[test]
    fn each_wakeup_reaches_the_task_that_polled_last_until_the_condition_holds() {
        let queue = WaitQueue::default();
        let value = Cell::new(None);
        let earlier = Arc::new(Task::default());
        let later = Arc::new(Task::default());
        let mut wait = pin!(queue.wait_for(|| value.get()));
        for round in 1..=2 {
            assert!(earlier.poll(wait.as_mut()).is_pending());
            assert!(later.poll(wait.as_mut()).is_pending());
            queue.wake_all();
            assert_eq!(earlier.wakeups(), 0);
            assert_eq!(later.wakeups(), round);
        }
        value.set(Some(()));
        assert!(later.poll(wait).is_ready());
    }
}
