//! A single-threaded, deterministic watch channel: it holds only the latest value, and wakes receivers in the order in
//! which they began to wait. tokio's watch channel wakes them in a randomly seeded order, so a run could not be
//! reproduced.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

use engine::io::WaitQueue;

struct Channel<T> {
    value: RefCell<T>,
    /// The number of times that the value has been set.
    version: Cell<u64>,
    senders: Cell<usize>,
    receivers: Cell<usize>,
    waiting: WaitQueue,
}

/// Sets the value.
pub struct Sender<T>(Rc<Channel<T>>);

/// Reads the value and waits for changes.
pub struct Receiver<T> {
    shared: Rc<Channel<T>>,
    seen: u64,
}

/// Creates a channel that holds `initial`, marked as seen.
pub fn channel<T>(initial: T) -> (Sender<T>, Receiver<T>) {
    let shared = Rc::new(Channel {
        value: RefCell::new(initial),
        version: Cell::new(0),
        senders: Cell::new(1),
        receivers: Cell::new(1),
        waiting: WaitQueue::default(),
    });
    (Sender(shared.clone()), Receiver { shared, seen: 0 })
}

impl<T> Sender<T> {
    /// Sets the value; returns it as the error if there is no receiver.
    pub fn send(&self, value: T) -> Result<(), T> {
        if self.0.receivers.get() == 0 {
            return Err(value);
        }

        let old_value = self.0.value.replace(value);
        self.changed();
        drop(old_value);
        Ok(())
    }

    /// Calls `modify` on the value, and wakes the receivers if it returns true.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let modified = modify(&mut self.0.value.borrow_mut());
        if modified {
            self.changed();
        }
        modified
    }

    fn changed(&self) {
        self.0.version.set(self.0.version.get() + 1);
        self.0.waiting.wake_all();
    }

    /// Borrows the value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.0.value.borrow()
    }

    /// Creates a receiver for which the current value counts as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        self.0.receivers.set(self.0.receivers.get() + 1);
        Receiver {
            shared: self.0.clone(),
            seen: self.0.version.get(),
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.set(self.0.senders.get() + 1);
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.senders.set(self.0.senders.get() - 1);
        if self.0.senders.get() == 0 {
            self.0.waiting.wake_all();
        }
    }
}

impl<T> Receiver<T> {
    /// Waits for an unseen value and marks it as seen; returns false once all senders are dropped.
    pub async fn changed(&mut self) -> bool {
        self.shared
            .waiting
            .wait_for(|| {
                let version = self.shared.version.get();
                if version != self.seen {
                    self.seen = version;
                    return Some(true);
                }
                if self.shared.senders.get() == 0 {
                    return Some(false);
                }
                None
            })
            .await
    }

    /// Borrows the value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.shared.value.borrow()
    }

    /// Borrows the value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = self.shared.version.get();
        self.shared.value.borrow()
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receivers.set(self.shared.receivers.get() + 1);
        Receiver {
            shared: self.shared.clone(),
            seen: self.seen,
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.set(self.shared.receivers.get() - 1);
    }
}
