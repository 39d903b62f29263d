//! Waits on a timer for a socket whose polls complete at once although it is not ready.
//!
//! io_uring reports `POLLRDHUP` to every poll, whichever events were asked for. A poll for `POLLOUT`
//! therefore completes at once if the peer has shut down its sending direction. Polling again
//! would let one client spin the core.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use crate::io::{Sleep, sleep};

const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(500);

/// An exponential backoff between the attempts to use one direction of a socket.
#[derive(Default)]
pub struct Backoff(RefCell<Option<Box<Delay>>>);

struct Delay {
    length: Duration,
    timer: Sleep,
}

impl Delay {
    fn new(length: Duration) -> Delay {
        Delay {
            length,
            timer: sleep(length),
        }
    }
}

impl Backoff {
    /// Registers the task to be woken when the next attempt is due.
    pub fn schedule_retry(&self, cx: &Context<'_>) {
        let mut cx = Context::from_waker(cx.waker());
        let mut current = self.0.borrow_mut();
        let delay = current.get_or_insert_with(|| Box::new(Delay::new(DELAY_MIN)));
        while Pin::new(&mut delay.timer).poll(&mut cx).is_ready() {
            **delay = Delay::new(DELAY_MAX.min(2 * delay.length));
        }
    }

    /// Returns to the shortest delay. Call it when an attempt did not block.
    pub fn reset(&self) {
        self.0.take();
    }
}
