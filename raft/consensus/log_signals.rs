//! Wakes the tasks, on any core, that wait for a bucket's change log.
//!
//! The change feed would wake every core for each batch of events. A signal wakes only those who read that log.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// The signals of the logs that have readers on this node.
#[derive(Debug, Default)]
pub struct LogSignals(Mutex<BTreeMap<String, watch::Sender<()>>>);

/// One reader's end of a log's signal.
pub struct LogSignal(watch::Receiver<()>);

impl LogSignals {
    /// Returns a signal for the changes of a bucket's log from now on.
    pub fn subscribe(&self, bucket: &str) -> LogSignal {
        let mut senders = self.senders();
        if let Some(sender) = senders.get(bucket) {
            return LogSignal(sender.subscribe());
        }
        senders.retain(|_, sender| !sender.is_closed());
        let (sender, receiver) = watch::channel(());
        senders.insert(bucket.to_owned(), sender);
        LogSignal(receiver)
    }

    /// Wakes the readers of these buckets' logs. Call it once the changes are visible in the store.
    pub(crate) fn raise(&self, buckets: &[String]) {
        for bucket in buckets {
            if let Some(sender) = self.senders().get(bucket) {
                sender.send_replace(());
            }
        }
    }

    /// Wakes all readers, after a snapshot has replaced the rows.
    pub(crate) fn raise_all(&self) {
        for sender in self.senders().values() {
            sender.send_replace(());
        }
    }

    fn senders(&self) -> MutexGuard<'_, BTreeMap<String, watch::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogSignal {
    /// Waits until the log or one of its consumers has changed since the last call.
    pub async fn changed(&mut self) {
        // The sender is dropped only with the node.
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
