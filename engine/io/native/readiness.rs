//! The readiness state of a socket, shared between the socket and the driver (io_uring or epoll) that watches it.

use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};

/// A socket's last known readiness, and the tasks that wait for it.
#[derive(Default)]
pub struct Readiness {
    /// There may be something to read. A read that finds nothing clears it.
    pub readable: Cell<bool>,
    /// The peer has closed the connection or its sending direction: reads will not block.
    pub hung_up: Cell<bool>,
    pub reader: RefCell<Option<Waker>>,
    pub writer: RefCell<Option<Waker>>,
    /// The driver's keys of the polls in flight.
    pub reads: Cell<Option<usize>>,
    pub writes: Cell<Option<usize>>,
}

impl Readiness {
    /// Clears `readable` after a short read. A socket that has hung up stays readable, because no further event would
    /// report the end of the stream.
    pub fn drained(&self) {
        self.readable.set(self.hung_up.get());
    }

    /// Adds the task that waits to read, if any, to `wakers`.
    pub fn take_reader(&self, wakers: &mut Vec<Waker>) {
        if let Some(waker) = self.reader.take() {
            wakers.push(waker);
        }
    }

    /// Adds the task that waits to write, if any, to `wakers`.
    pub fn take_writer(&self, wakers: &mut Vec<Waker>) {
        if let Some(waker) = self.writer.take() {
            wakers.push(waker);
        }
    }

    /// Whether a wait for the socket to become writable is still in progress.
    pub fn is_write_blocked(&self) -> bool {
        self.writes.get().is_some()
    }
}

/// Stores the waker of the polling task.
pub fn keep_waker(slot: &RefCell<Option<Waker>>, cx: &Context<'_>) {
    let mut slot = slot.borrow_mut();
    if !slot
        .as_ref()
        .is_some_and(|waker| waker.will_wake(cx.waker()))
    {
        *slot = Some(cx.waker().clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_that_hung_up_stays_readable() {
        let readiness = Readiness::default();
        readiness.readable.set(true);
        readiness.drained();
        assert!(!readiness.readable.get());
        readiness.hung_up.set(true);
        readiness.drained();
        assert!(readiness.readable.get());
    }
}
