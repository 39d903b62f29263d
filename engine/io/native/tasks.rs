//! Starts cores on the first [`Backend`] that works, and tasks on the executor of their thread.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::executor::{self, Priority};
use super::glommio;
use super::ring::is_unavailable;
use crate::io::host::cores::{Executors, LocalCore};
use crate::io::{Backend, Fallback};

/// Starts `cores` pinned executors. Each runs the future that `main(core)` builds on it. There may
/// be more executors than the machine has CPUs.
///
/// # Errors
/// Fails if a thread cannot be started, if no file descriptor is free, or if the [required](Backend::require) backend
/// cannot be set up.
pub fn run_executors<G, F>(cores: usize, main: G) -> io::Result<Executors>
where
    G: Fn(usize) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + 'static,
{
    loop {
        let backend = Backend::current();
        let started = match backend {
            Backend::Glommio => Executors::start::<glommio::Remote, G, F>(cores, main.clone()),
            Backend::IoUring | Backend::Epoll => {
                Executors::start::<executor::Remote, G, F>(cores, main.clone())
            }
        };
        match started {
            Ok(executors) => return Ok(executors),
            Err(error) => fall_back(backend, error)?,
        }
    }
}

/// Runs one future to completion on its own executor on this thread. For tests and tools.
///
/// # Errors
/// Fails in the same cases as [`run_executors`].
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    loop {
        let backend = Backend::current();
        let error = match backend {
            Backend::Glommio => match LocalCore::<glommio::Remote>::set_up() {
                Ok(core) => return Ok(core.run(future)),
                Err(error) => error,
            },
            Backend::IoUring | Backend::Epoll => match LocalCore::<executor::Remote>::set_up() {
                Ok(core) => return Ok(core.run(future)),
                Err(error) => error,
            },
        };
        fall_back(backend, error)?;
    }
}

/// Makes the process use the next backend after `failed`. Returns `error` if there is no next backend, or if that
/// backend would fail as well.
fn fall_back(failed: Backend, error: io::Error) -> io::Result<()> {
    if Backend::is_required() {
        return Err(error);
    }

    let lacks_locked_memory = error.kind() == io::ErrorKind::OutOfMemory;
    let advice = if lacks_locked_memory {
        "too little locked memory is left for this user: raise the limit with `ulimit -l` \
         (LimitMEMLOCK= under systemd)"
            .to_owned()
    } else {
        format!("the set-up failed with \"{error}\": check the kernel, the sandbox and `ulimit -a`")
    };

    match failed {
        Backend::Glommio => Fallback::OwnExecutor.enable(&advice),
        Backend::IoUring if lacks_locked_memory || is_unavailable(&error) => {
            Fallback::Epoll.enable(&advice);
        }
        Backend::IoUring | Backend::Epoll => return Err(error),
    }
    Ok(())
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

/// Starts a task on this core. The task begins once the caller yields, and runs to completion whether or not the handle
/// is kept.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_task(Box::pin(future), Priority::Ordinary)
}

/// Like [`spawn`], for a task that must not wait behind the requests of clients: consensus, liveness and
/// administration.
pub fn spawn_urgent<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_task(Box::pin(future), Priority::Urgent)
}

/// Starts a task. The future is a trait object, so that the task's code is compiled once for each output type, and not
/// once for each future.
fn spawn_task<T: 'static>(
    future: Pin<Box<dyn Future<Output = T>>>,
    priority: Priority,
) -> JoinHandle<T> {
    JoinHandle(match glommio::current() {
        None => Handle::Native(executor::with(|core| core.spawn(future, priority))),
        Some(scheduler) => Handle::Glommio(scheduler.spawn(future, priority)),
    })
}
