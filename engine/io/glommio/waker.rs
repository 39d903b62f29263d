//! Keeps glommio's wakers on their core.
//!
//! A thread that drops the last waker of another thread's task still uses that task afterwards (glommio-ng 0.12, `drop_waker`).
//! If the task's core drops the join handle at that moment, the task is freed too early. So futures get a proxy, which any
//! thread may wake and drop, and only the task itself drops the real waker.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// Polls the future of a glommio task with a proxy of the task's waker.
pub(super) async fn with_proxy_waker<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let real = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let guard = ProxyGuard(Arc::new(Proxy(Mutex::new(Some(real)))));
    let waker = Waker::from(guard.0.clone());
    poll_fn(|_| future.as_mut().poll(&mut Context::from_waker(&waker))).await
}

/// Holds the real waker until the task ends.
struct Proxy(Mutex<Option<Waker>>);

impl Proxy {
    fn real(&self) -> MutexGuard<'_, Option<Waker>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Proxy {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(real) = &*self.real() {
            real.wake_by_ref();
        }
    }
}

/// Drops the real waker when the task ends or is dropped.
struct ProxyGuard(Arc<Proxy>);

impl Drop for ProxyGuard {
    fn drop(&mut self) {
        let real = self.0.real().take();
        drop(real);
    }
}
