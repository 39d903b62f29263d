//! The [`Sleep`] future, built on the core's timer queue.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::executor;
use super::timer::TimerId;
use crate::io::Instant;
use crate::io::host::{now, recent_time};

/// A future that completes at its deadline.
pub struct Sleep {
    at: Instant,
    id: Option<TimerId>,
}

/// Waits for `duration`.
pub fn sleep(duration: Duration) -> Sleep {
    Sleep {
        at: now() + duration,
        id: None,
    }
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // The recent time is enough, because the core reads the clock before it wakes a timer.
        if recent_time() >= self.at {
            return Poll::Ready(());
        }

        let id = executor::with(|core| core.timers.borrow_mut().set(self.at, self.id, cx.waker()));
        self.id = Some(id);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            // The waker may be its task's last one, so drop it only after the timers are no longer borrowed.
            let waker = executor::try_with(|core| core.timers.borrow_mut().remove(id));
            drop(waker);
        }
    }
}
