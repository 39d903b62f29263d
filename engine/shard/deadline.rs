//! Timeouts for operations on this node's disk and on peers. A wait can also end early, for example on a disk fault.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};
use std::time::Duration;

use super::LocalDrive;
use crate::drives::Disk;
use crate::error::{Error, Result};
use crate::io::sleep;
use crate::limits::DISK_TIMEOUT;

/// How often a wait checks whether to abort.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A read times out after this many checks in which its drive was hung.
const HUNG_READ_CHECKS: u32 = 4;

/// Waits for `operation`. Returns `None` after `limit`, or soon after `should_abort` becomes true. A pause of this
/// process counts as one interval.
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
            // The timer is created only if the operation does not complete at once.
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

impl LocalDrive {
    /// Refuses work for a missing drive, or work that would only queue up behind a hung drive.
    pub(super) fn check_disk(&self) -> Result<()> {
        if self.disk().is_hung() {
            Err(Error::DiskStalled)
        } else {
            self.check_present()
        }
    }

    /// Waits for an operation that writes to this drive.
    ///
    /// # Errors
    /// [`Error::DiskStalled`] once the drive is hung, or after [`DISK_TIMEOUT`]. The write may
    /// still happen.
    pub async fn wait_for_write<F: Future>(&self, write: Pin<&mut F>) -> Result<F::Output> {
        wait_for_write(self.disk(), write).await
    }

    /// Waits for a task that writes to this drive.
    pub(crate) async fn wait_for_task<T>(
        &self,
        task: impl Future<Output = Option<T>>,
    ) -> Result<T> {
        self.wait_for_write(pin!(task)).await?.ok_or(Error::Closed)
    }

    /// Waits for a read from this drive. A frozen file system still serves reads, so a hung drive is tried until one read
    /// has timed out. No more are started then, because each would keep its caller waiting.
    pub(super) async fn wait_for_read<F: Future>(&self, read: Pin<&mut F>) -> Result<F::Output> {
        let timed_out = &self.state().read_timed_out;
        if timed_out.get() {
            self.check_disk()?;
            timed_out.set(false);
        }
        let hung_checks = Cell::new(0);
        let is_stuck = || {
            hung_checks.update(|checks| checks + u32::from(self.disk().is_hung()));
            hung_checks.get() >= HUNG_READ_CHECKS
        };
        let Some(output) = wait(read, DISK_TIMEOUT, is_stuck).await else {
            timed_out.set(true);
            return Err(Error::DiskStalled);
        };
        Ok(output)
    }
}
