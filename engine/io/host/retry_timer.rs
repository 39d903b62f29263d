//! A timer for retrying a socket whose polls complete immediately although the socket is not ready.
//!
//! io_uring reports `POLLRDHUP` to every poll, regardless of the events that were requested. A poll for `POLLOUT`
//! therefore completes immediately if the peer has shut down its sending direction. If the core simply polled again,
//! one client could make it spin.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use crate::backoff::Backoff;
use crate::io::{Sleep, sleep};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(500));

/// Spaces out the attempts to use one direction of a socket.
#[derive(Default)]
pub struct RetryTimer(RefCell<Option<Box<Delay>>>);

struct Delay {
    failures: u32,
    timer: Sleep,
}

impl Delay {
    fn after(failures: u32) -> Delay {
        Delay {
            failures,
            timer: sleep(BACKOFF.pause(failures)),
        }
    }
}

impl RetryTimer {
    /// Registers the task to be woken when the next attempt is due.
    pub fn schedule_retry(&self, cx: &Context<'_>) {
        let mut cx = Context::from_waker(cx.waker());
        let mut current = self.0.borrow_mut();
        let delay = current.get_or_insert_with(|| Box::new(Delay::after(1)));
        while Pin::new(&mut delay.timer).poll(&mut cx).is_ready() {
            **delay = Delay::after(delay.failures.saturating_add(1));
        }
    }

    /// Resets the delay to its minimum. Call this method when an attempt did not block.
    pub fn reset(&self) {
        self.0.take();
    }
}
