//! A core's source of I/O events: io_uring, or epoll where io_uring is unavailable.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use super::epoll::Epoll;
use super::readiness::Readiness;
use super::ring::{Ring, retry_set_up};
use crate::io::Backend;

/// The kernel interface from which a core gets its I/O events.
pub enum Driver {
    Ring(Box<Ring>),
    Epoll(Epoll),
}

impl Driver {
    /// Sets up the kernel interface of the [current backend](Backend::current). `doorbell` is an eventfd that outlives
    /// the driver.
    ///
    /// # Errors
    /// Fails if [`Ring::new`] or [`Epoll::new`] fails.
    pub fn new(doorbell: &OwnedFd) -> io::Result<Driver> {
        if Backend::current() == Backend::Epoll {
            return Epoll::new(doorbell).map(Driver::Epoll);
        }
        let ring = retry_set_up(|| Ring::new(doorbell.as_raw_fd()))?;
        Ok(Driver::Ring(Box::new(ring)))
    }

    /// Returns the ring, or `None` with epoll, in which case a thread pool reads the files.
    pub fn ring(&mut self) -> Option<&mut Ring> {
        match self {
            Driver::Ring(ring) => Some(ring),
            Driver::Epoll(_) => None,
        }
    }

    /// Registers the task to be woken when the socket is readable.
    pub fn watch_reads(&mut self, socket: &OwnedFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        match self {
            Driver::Ring(ring) => ring.watch_reads(socket.as_raw_fd(), readiness, cx),
            Driver::Epoll(epoll) => epoll.watch_reads(socket, readiness, cx),
        }
    }

    /// Registers the task to be woken when the socket is writable or its connect completes.
    pub fn watch_writes(&mut self, socket: &OwnedFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        match self {
            Driver::Ring(ring) => ring.watch_writes(socket.as_raw_fd(), readiness, cx),
            Driver::Epoll(epoll) => epoll.watch_writes(socket, readiness, cx),
        }
    }

    /// Stops watching a socket that is about to be closed.
    pub fn deregister(&mut self, socket: &OwnedFd, readiness: &Readiness) {
        match self {
            Driver::Ring(ring) => ring.deregister(readiness),
            Driver::Epoll(epoll) => epoll.deregister(socket, readiness),
        }
    }

    /// Fetches events without waiting.
    pub fn poll_events(&mut self, wakers: &mut Vec<Waker>) -> io::Result<()> {
        match self {
            Driver::Ring(ring) => ring.poll_events(wakers),
            Driver::Epoll(epoll) => epoll.wait(Some(Duration::ZERO), wakers),
        }
    }

    /// Waits until something completes, for at most `timeout`; see [`Ring::wait`]. epoll ignores `batch`.
    pub fn wait(
        &mut self,
        timeout: Option<Duration>,
        batch: Option<(usize, Duration)>,
        wakers: &mut Vec<Waker>,
    ) -> io::Result<()> {
        match self {
            Driver::Ring(ring) => ring.wait(timeout, batch, wakers),
            Driver::Epoll(epoll) => epoll.wait(timeout, wakers),
        }
    }
}
