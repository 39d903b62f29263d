//! Wakes the tasks, on any core, that wait for a bucket's change log.
//!
//! Using the change feed for this would wake every core for each batch of events. A signal wakes only the tasks that
//! read the log that has changed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The signals of the logs that have readers on this node.
#[derive(Debug, Default)]
pub struct LogSignals(Mutex<BTreeMap<String, Arc<Signal>>>);

/// The signal of one log. It does not use tokio's watch channel, which wakes its receivers in a random order that the
/// simulator cannot reproduce.
#[derive(Debug, Default)]
struct Signal {
    /// The number of times that the signal was raised.
    count: AtomicU64,
    raised: Notify,
}

/// One reader's end of a log's signal.
pub struct LogSignal {
    signal: Arc<Signal>,
    seen: u64,
}

impl LogSignals {
    /// Returns a signal that reports future changes to a bucket's log.
    pub fn subscribe(&self, bucket: &str) -> LogSignal {
        let mut signals = self.0.lock();
        if !signals.contains_key(bucket) {
            signals.retain(|_, signal| Arc::strong_count(signal) > 1);
            signals.insert(bucket.to_owned(), Arc::default());
        }

        let signal = signals[bucket].clone();
        let seen = signal.count.load(Ordering::SeqCst);
        LogSignal { signal, seen }
    }

    /// Wakes the readers of these buckets' logs. Call this once the changes are visible in the store.
    pub(crate) fn raise(&self, buckets: &[String]) {
        for bucket in buckets {
            if let Some(signal) = self.0.lock().get(bucket) {
                signal.raise();
            }
        }
    }

    /// Wakes all readers, after a snapshot has replaced the rows.
    pub(crate) fn raise_all(&self) {
        for signal in self.0.lock().values() {
            signal.raise();
        }
    }
}

impl Signal {
    fn raise(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.raised.notify_waiters();
    }
}

impl LogSignal {
    /// Waits until the log or one of its consumers has changed since the last call.
    pub async fn changed(&mut self) {
        loop {
            // Register the waiter before reading the count, so that a signal raised in between is not missed.
            let mut raised = pin!(self.signal.raised.notified());
            raised.as_mut().enable();
            let count = self.signal.count.load(Ordering::SeqCst);
            if count != self.seen {
                self.seen = count;
                return;
            }
            raised.await;
        }
    }
}
