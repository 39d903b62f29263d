//! Mailboxes: bounded multi-producer, single-consumer queues between cores, or between a core and an OS thread.
//!
//! A full mailbox makes the sender wait (back-pressure), and never drops a message. The receiver is woken only if it is
//! asleep, so under load a message costs only a push and a pop.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use crossbeam::queue::ArrayQueue;
use parking_lot::Mutex;

struct Mailbox<T> {
    queue: ArrayQueue<T>,
    receiver: Mutex<Option<Waker>>,
    receiver_sleeps: AtomicBool,
    receiver_dropped: AtomicBool,
    senders: AtomicUsize,
    blocked: Mutex<VecDeque<Waker>>,
    blocked_count: AtomicUsize,
}

/// The sending half of a mailbox. It can be cloned, and used from any thread.
pub struct Sender<T>(Arc<Mailbox<T>>);

/// The receiving half of a mailbox.
pub struct Receiver<T>(Arc<Mailbox<T>>);

/// The receiver was dropped. Contains the unsent message.
#[derive(Debug)]
pub struct SendError<T>(pub T);

/// Creates a mailbox that holds at most `capacity` messages.
pub fn mailbox<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Mailbox {
        queue: ArrayQueue::new(capacity),
        receiver: Mutex::new(None),
        receiver_sleeps: AtomicBool::new(false),
        receiver_dropped: AtomicBool::new(false),
        senders: AtomicUsize::new(1),
        blocked: Mutex::new(VecDeque::new()),
        blocked_count: AtomicUsize::new(0),
    });
    (Sender(shared.clone()), Receiver(shared))
}

/// Creates one mailbox per core, each for `capacity` messages.
pub fn mailboxes<T: Send>(cores: usize, capacity: usize) -> (Vec<Sender<T>>, Vec<Receiver<T>>) {
    (0..cores).map(|_| mailbox(capacity)).unzip()
}

impl<T> Mailbox<T> {
    fn wake_receiver(&self) {
        // Pairs with the fence in `poll_recv`: either this thread sees that the receiver sleeps, or the receiver sees
        // the message.
        std::sync::atomic::fence(Ordering::SeqCst);
        if self.receiver_sleeps.swap(false, Ordering::SeqCst) {
            let waker = self.receiver.lock().take();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    fn wake_blocked(&self) {
        if self.blocked_count.load(Ordering::SeqCst) == 0 {
            return;
        }

        let wakers = {
            let mut blocked = self.blocked.lock();
            self.blocked_count.store(0, Ordering::SeqCst);
            std::mem::take(&mut *blocked)
        };
        for waker in wakers {
            waker.wake();
        }
    }
}

impl<T> Sender<T> {
    /// Sends without waiting. Returns the message if the mailbox is full or the receiver was dropped.
    pub fn try_send(&self, message: T) -> Result<(), T> {
        if self.0.receiver_dropped.load(Ordering::Acquire) {
            return Err(message);
        }
        self.0.queue.push(message)?;
        self.0.wake_receiver();
        Ok(())
    }

    /// Sends, and waits for room if the mailbox is full.
    pub async fn send(&self, message: T) -> Result<(), SendError<T>> {
        let mut unsent = Some(message);
        poll_fn(|cx| self.poll_send(cx, &mut unsent)).await
    }

    fn poll_send(
        &self,
        cx: &mut Context<'_>,
        unsent: &mut Option<T>,
    ) -> Poll<Result<(), SendError<T>>> {
        // Try again after registering the waker: the receiver may have made room in between.
        for registered in [false, true] {
            let Some(message) = unsent.take() else {
                return Poll::Ready(Ok(()));
            };
            if self.0.receiver_dropped.load(Ordering::Acquire) {
                return Poll::Ready(Err(SendError(message)));
            }

            match self.try_send(message) {
                Ok(()) => return Poll::Ready(Ok(())),
                Err(message) => *unsent = Some(message),
            }

            if !registered {
                let mut blocked = self.0.blocked.lock();
                blocked.push_back(cx.waker().clone());
                self.0.blocked_count.store(blocked.len(), Ordering::SeqCst);
            }
        }
        Poll::Pending
    }

    /// Returns the number of queued messages.
    pub fn depth(&self) -> usize {
        self.0.queue.len()
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_receiver();
        }
    }
}

impl<T> Receiver<T> {
    /// Returns the next message without waiting, or `None` if the mailbox is empty.
    pub fn try_recv(&mut self) -> Option<T> {
        let message = self.0.queue.pop();
        if message.is_some() {
            self.0.wake_blocked();
        }
        message
    }

    /// Waits for the next message. Returns `None` once all senders are dropped and the mailbox is empty.
    pub async fn recv(&mut self) -> Option<T> {
        poll_fn(|cx| self.poll_recv(cx)).await
    }

    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        if let Some(message) = self.try_recv() {
            return Poll::Ready(Some(message));
        }

        // Announce the sleep, and then check again, because a sender may have pushed a message in between.
        *self.0.receiver.lock() = Some(cx.waker().clone());
        self.0.receiver_sleeps.store(true, Ordering::SeqCst);
        std::sync::atomic::fence(Ordering::SeqCst);
        if let Some(message) = self.try_recv() {
            self.0.receiver_sleeps.store(false, Ordering::SeqCst);
            return Poll::Ready(Some(message));
        }

        if self.0.senders.load(Ordering::Acquire) == 0 {
            // The last sender may have pushed a message since the check above.
            return Poll::Ready(self.try_recv());
        }
        Poll::Pending
    }

    /// Returns the number of queued messages.
    pub fn depth(&self) -> usize {
        self.0.queue.len()
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.0.receiver_dropped.store(true, Ordering::Release);
        while self.0.queue.pop().is_some() {}
        self.0.wake_blocked();
    }
}
