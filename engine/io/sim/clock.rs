//! The simulator's clocks and timers on virtual time, and its seeded randomness.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::world::{Event, current_process, try_with, with};
use crate::io::Instant;

/// Returns the monotonic time.
pub fn now() -> Instant {
    Instant(try_with(|world| world.monotonic()).unwrap_or_default())
}

/// Returns the Unix time in milliseconds by this machine's wall clock.
pub fn unix_ms() -> u64 {
    with(|world| world.unix_ms(current_process()))
}

/// Returns this core's CPU time (always zero: it is not simulated) and the time since the simulation started.
pub fn busy_share() -> (Duration, Duration) {
    (Duration::ZERO, now() - Instant(0))
}

/// Whether the bug with this name is planted in the current simulation.
pub fn is_planted(name: &str) -> bool {
    try_with(|world| world.planted == Some(name)).unwrap_or_default()
}

/// Fills `bytes` from the simulation's seeded random generator.
pub fn fill_random(bytes: &mut [u8]) {
    with(|world| world.random.fill(bytes));
}

/// A future that completes at its deadline.
pub struct Sleep {
    at: Instant,
    event: Option<(u64, u64)>,
}

/// Waits for `duration`.
pub fn sleep(duration: Duration) -> Sleep {
    Sleep {
        at: now() + duration,
        event: None,
    }
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        with(|world| {
            if let Some(event) = self.event.take() {
                world.events.remove(&event);
            }

            let now = world.monotonic();
            if now >= self.at.0 {
                return Poll::Ready(());
            }

            let wake_time = world.now.saturating_add(self.at.0 - now);
            self.event = Some(world.at(wake_time, Event::Wake(cx.waker().clone())));
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(event) = self.event {
            // If the world is borrowed, the event stays scheduled and fires harmlessly.
            try_with(|world| world.events.remove(&event));
        }
    }
}
