//! One semaphore for each key that is in use.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the concurrent work of each key. It forgets a key that has neither holders nor waiters.
pub(super) struct KeyedSemaphore<K> {
    permits_per_key: usize,
    semaphores: Mutex<BTreeMap<K, Weak<Semaphore>>>,
}

impl<K: Ord> KeyedSemaphore<K> {
    pub(super) fn new(permits_per_key: usize) -> KeyedSemaphore<K> {
        KeyedSemaphore {
            permits_per_key,
            semaphores: Mutex::default(),
        }
    }

    /// Takes one of a key's permits. Returns `None` if none becomes free within `limit`.
    pub(super) async fn acquire_within(
        &self,
        key: K,
        limit: Duration,
    ) -> Option<OwnedSemaphorePermit> {
        tokio::time::timeout(limit, self.semaphore_of(key).acquire_owned())
            .await
            .ok()?
            .ok()
    }

    fn semaphore_of(&self, key: K) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        if let Some(semaphore) = semaphores.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }

        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(self.permits_per_key));
        semaphores.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }

    #[cfg(test)]
    pub(super) fn key_count(&self) -> usize {
        self.semaphores.lock().len()
    }
}
