//! A log index that one thread raises, and that other threads wait for.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// A log index that tasks of any core can wait for.
#[derive(Debug, Default)]
pub(crate) struct Watermark {
    index: AtomicU64,
    changed: Notify,
}

impl Watermark {
    pub fn get(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }

    pub fn set(&self, index: u64) {
        self.index.store(index, Ordering::Release);
        self.changed.notify_waiters();
    }

    pub async fn wait_for(&self, index: u64) {
        loop {
            // Register the waiter before reading the index, so that a change in between is not missed.
            let changed = self.changed.notified();
            if self.get() >= index {
                return;
            }
            changed.await;
        }
    }
}
