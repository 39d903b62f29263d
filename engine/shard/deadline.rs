//! Timeouts for operations on this node's disk and on peers. A wait can also end early, for example on a disk fault.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use crate::drives::Disk;
use crate::error::{Error, Result};
use crate::io::sleep;
use crate::limits::DISK_TIMEOUT;

/// How often a wait checks whether to abort.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for `operation`. Returns `None` after `limit`, or soon after `should_abort` becomes true. If this process is
/// paused, the whole pause counts as only one [`CHECK_INTERVAL`].
pub(super) async fn wait<F: Future>(
    mut operation: Pin<&mut F>,
    mut limit: Duration,
    should_abort: impl Fn() -> bool,
) -> Option<F::Output> {
    let mut timer = None;
    poll_fn(|cx| {
        if let Poll::Ready(output) = operation.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }

        loop {
            // The timer is created only if the operation does not complete immediately.
            let interval = timer.get_or_insert_with(|| sleep(CHECK_INTERVAL));
            ready!(Pin::new(interval).poll(cx));
            timer = None;

            limit = limit.saturating_sub(CHECK_INTERVAL);
            if limit.is_zero() || should_abort() {
                return Poll::Ready(None);
            }
        }
    })
    .await
}

/// Waits for an operation that writes to a disk.
pub(super) async fn wait_for_write<F: Future>(
    disk: &Disk,
    write: Pin<&mut F>,
) -> Result<F::Output> {
    wait(write, DISK_TIMEOUT, || disk.is_hung())
        .await
        .ok_or(Error::DiskStalled)
}
