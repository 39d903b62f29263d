//! Starts cores on the [selected](ExecutorKind::selected) executor, and tasks on the executor of their thread.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::executor::{self, Priority};
use super::glommio;
use crate::io::ExecutorKind;
use crate::io::host::cores::{self, Executors};

/// Starts `cores` pinned executors. Each runs the future that `main(core)` builds on it. There may
/// be more executors than the machine has CPUs.
///
/// # Errors
/// The ring cannot be set up (io_uring is forbidden, the limit on locked memory is too low), or a thread cannot be
/// started.
pub fn run_executors<G, F>(cores: usize, main: G) -> io::Result<Executors>
where
    G: Fn(usize) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + 'static,
{
    match ExecutorKind::selected() {
        ExecutorKind::Native => Executors::start::<executor::Remote, G, F>(cores, main),
        ExecutorKind::Glommio => Executors::start::<glommio::Remote, G, F>(cores, main),
    }
}

/// Runs one future to completion on its own executor on this thread. For tests and tools.
///
/// # Errors
/// The ring cannot be set up.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    match ExecutorKind::selected() {
        ExecutorKind::Native => cores::block_on::<executor::Remote, T>(future),
        ExecutorKind::Glommio => cores::block_on::<glommio::Remote, T>(future),
    }
}

/// A future for a task's result. Dropping it detaches the task.
pub struct JoinHandle<T>(Handle<T>);

enum Handle<T> {
    Native(executor::JoinHandle<T>),
    Glommio(glommio::JoinHandle<T>),
}

impl<T> Future for JoinHandle<T> {
    type Output = Option<T>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        match &mut self.0 {
            Handle::Native(task) => Pin::new(task).poll(cx),
            Handle::Glommio(task) => Pin::new(task).poll(cx).map(Option::flatten),
        }
    }
}

/// Starts a task on this core, once the caller yields. It runs to completion whether or not the handle is kept.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_task(Box::pin(future), Priority::Ordinary)
}

/// Like [`spawn`], for a task that must not wait behind the requests of clients: consensus, liveness and administration.
pub fn spawn_urgent<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_task(Box::pin(future), Priority::Urgent)
}

/// Takes a trait object, so that the code of a task is compiled once for each type of output, and not for each future.
fn spawn_task<T: 'static>(
    future: Pin<Box<dyn Future<Output = T>>>,
    priority: Priority,
) -> JoinHandle<T> {
    JoinHandle(match glommio::current() {
        None => Handle::Native(executor::with(|core| core.spawn(future, priority))),
        Some(scheduler) => Handle::Glommio(scheduler.spawn(future, priority)),
    })
}
