//! A one-shot latch: tasks on any core or thread can wait until it is opened, after which it stays open.

use std::sync::Arc;

use tokio::sync::SetOnce;

/// Opens its latch when dropped.
pub struct Opener(Latch);

impl Drop for Opener {
    fn drop(&mut self) {
        self.0.open();
    }
}

/// A latch. It can be used on any core, and is cheap to clone.
#[derive(Clone)]
pub struct Latch(Arc<SetOnce<()>>);

/// Creates a closed latch and its opener.
pub fn latch() -> (Opener, Latch) {
    let latch = Latch::closed();
    (Opener(latch.clone()), latch)
}

impl Latch {
    /// Creates a latch that stays closed until [`Latch::open`] is called.
    pub fn closed() -> Latch {
        Latch(Arc::default())
    }

    /// Opens the latch, unless it is open already.
    pub fn open(&self) {
        self.0.set(()).ok();
    }

    /// Whether the latch is open.
    pub fn is_open(&self) -> bool {
        self.0.initialized()
    }

    /// Waits until the latch is open.
    pub async fn wait(&self) {
        self.0.wait().await;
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
