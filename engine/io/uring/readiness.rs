//! The state of a socket that a driver watches.

use std::cell::{Cell, RefCell};
use std::task::{Context, Waker};

/// What the polls on a socket have shown.
#[derive(Default)]
pub struct Readiness {
    /// There may be something to read. A read that finds nothing clears it.
    pub readable: Cell<bool>,
    /// The other end is gone or has ended its direction: reads will not block.
    pub hung_up: Cell<bool>,
    pub reader: RefCell<Option<Waker>>,
    pub writer: RefCell<Option<Waker>>,
    /// The driver's keys of the polls in flight.
    pub reads: Cell<Option<usize>>,
    pub writes: Cell<Option<usize>>,
}

impl Readiness {
    /// Notes that a read returned less than it asked for. Once the other end has ended its direction, no further event
    /// reports the end of the stream, so reading goes on.
    pub fn drained(&self) {
        self.readable.set(self.hung_up.get());
    }

    /// Whether a wait for room to write is still in progress.
    pub fn waits_for_room(&self) -> bool {
        self.writes.get().is_some()
    }
}

/// Stores the waker of the polling task.
pub fn keep_waker(slot: &RefCell<Option<Waker>>, cx: &Context<'_>) {
    let mut slot = slot.borrow_mut();
    if !slot.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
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
