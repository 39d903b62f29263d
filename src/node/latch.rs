//! A one-shot latch: tasks on any core or thread can wait until it is opened, after which it stays open.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

/// Opens its latch when dropped.
pub struct Opener(Latch);

impl Drop for Opener {
    fn drop(&mut self) {
        self.0.open();
    }
}

/// Usable on any core; cheap to clone.
#[derive(Clone)]
pub struct Latch {
    sender: Arc<Mutex<Option<flume::Sender<Infallible>>>>,
    receiver: flume::Receiver<Infallible>,
}

/// Creates a closed latch and its opener.
pub fn latch() -> (Opener, Latch) {
    let latch = Latch::closed();
    (Opener(latch.clone()), latch)
}

impl Latch {
    /// Creates a latch that stays closed until [`Latch::open`] is called.
    pub fn closed() -> Latch {
        let (sender, receiver) = flume::bounded(1);
        Latch {
            sender: Arc::new(Mutex::new(Some(sender))),
            receiver,
        }
    }

    /// Opens the latch, unless it is open already.
    pub fn open(&self) {
        *self.sender.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Whether the latch is open.
    pub fn is_open(&self) -> bool {
        self.receiver.is_disconnected()
    }

    /// Waits until the latch is open.
    pub async fn wait(&self) {
        // Nothing is ever sent. Closing the channel wakes all receivers.
        let _ = self.receiver.recv_async().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_clone_wakes_even_one_that_waits_late() {
        let (opener, latch) = latch();
        let other = latch.clone();
        engine::io::block_on(async {
            let early =
                engine::io::timeout(std::time::Duration::from_millis(5), latch.wait()).await;
            assert!(early.is_err());
            drop(opener);
            latch.wait().await;
            other.wait().await;
            other.clone().wait().await;
        })
        .unwrap();
    }
}
