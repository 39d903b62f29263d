//! Watches sockets with epoll where io_uring is unavailable.
//!
//! A socket is registered once, edge-triggered, for both directions. Every event updates its [`Readiness`], whether or
//! not a task waits.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{Shutdown, shutdown};
use slab::Slab;

use super::readiness::{Readiness, keep_waker};

/// Maximum number of events that one call fetches.
const EVENTS: usize = 512;
/// The event key of the doorbell, the eventfd with which other threads wake this thread.
const DOORBELL: u64 = u64::MAX;
/// `epoll_wait` rounds its timeout up to milliseconds, so shorter waits use `ppoll`.
const PRECISE_BELOW: Duration = Duration::from_millis(2);
/// The longest single wait. Longer timeouts need `epoll_pwait2`, which old kernels and sandboxes do not provide.
const WAIT_MAX: Duration = Duration::from_secs(3600);

const HUNG_UP: EventFlags = EventFlags::RDHUP
    .union(EventFlags::HUP)
    .union(EventFlags::ERR);
const READABLE: EventFlags = EventFlags::IN.union(HUNG_UP);
const WRITABLE: EventFlags = EventFlags::OUT
    .union(EventFlags::HUP)
    .union(EventFlags::ERR);

/// An epoll instance that belongs to the thread that created it.
pub struct Epoll {
    fd: OwnedFd,
    /// The registered sockets, by the key in [`Readiness::reads`].
    sockets: Slab<Rc<Readiness>>,
    events: Vec<Event>,
}

impl Epoll {
    /// Creates the instance. `doorbell` is an eventfd that outlives it.
    ///
    /// # Errors
    /// Fails if the process has no free file descriptor.
    pub fn new(doorbell: &OwnedFd) -> io::Result<Epoll> {
        let fd = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(
            &fd,
            doorbell,
            EventData::new_u64(DOORBELL),
            EventFlags::IN | EventFlags::ET,
        )?;

        Ok(Epoll {
            fd,
            sockets: Slab::new(),
            events: Vec::with_capacity(EVENTS),
        })
    }

    /// Registers the task to be woken when the socket is readable.
    pub fn watch_reads(&mut self, socket: &OwnedFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        keep_waker(&readiness.reader, cx);
        self.register(socket, readiness, cx);
    }

    /// Registers the task to be woken when the socket is writable or its connect completes. Call this method only right
    /// after finding that the socket is not writable.
    pub fn watch_writes(&mut self, socket: &OwnedFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        keep_waker(&readiness.writer, cx);
        self.register(socket, readiness, cx);
        readiness.writes.set(readiness.reads.get());
    }

    fn register(&mut self, socket: &OwnedFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        if readiness.reads.get().is_some() {
            return;
        }

        let entry = self.sockets.vacant_entry();
        let key = entry.key();
        let flags = READABLE | WRITABLE | EventFlags::ET;
        match epoll::add(&self.fd, socket, EventData::new_u64(key as u64), flags) {
            Ok(()) => {
                entry.insert(readiness.clone());
                readiness.reads.set(Some(key));
            }
            Err(error) => {
                // No event would ever wake the task, so shut the socket down. The task's next read or write then ends
                // the connection.
                let is_closed = shutdown(socket, Shutdown::Both).is_ok();
                tracing::error!(
                    is_closed,
                    "cannot watch a connection: {error}; raise fs.epoll.max_user_watches"
                );

                readiness.readable.set(true);
                readiness.hung_up.set(true);
                cx.waker().wake_by_ref();
            }
        }
    }

    /// Stops watching a socket that is about to be closed. Closing alone is not enough, because a duplicate of the
    /// descriptor would keep the socket registered.
    pub fn deregister(&mut self, socket: &OwnedFd, readiness: &Readiness) {
        let Some(key) = readiness.reads.take() else {
            return;
        };
        self.sockets.remove(key);
        if let Err(error) = epoll::delete(&self.fd, socket) {
            tracing::error!("cannot stop watching a connection: {error}");
        }
    }

    /// Waits until a socket or the doorbell has an event, for at most `timeout`, and collects the tasks to wake.
    ///
    /// # Errors
    /// Returns any error from the kernel except `EINTR`.
    pub fn wait(&mut self, timeout: Option<Duration>, wakers: &mut Vec<Waker>) -> io::Result<()> {
        match self.fetch(timeout.unwrap_or(WAIT_MAX).min(WAIT_MAX)) {
            Ok(()) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }

        for Event { flags, data, .. } in self.events.drain(..) {
            let key = usize::try_from(data.u64()).unwrap_or(usize::MAX);
            let Some(readiness) = self.sockets.get(key) else {
                continue;
            };

            if flags.intersects(READABLE) {
                readiness.readable.set(true);
                if flags.intersects(HUNG_UP) {
                    readiness.hung_up.set(true);
                }
                readiness.take_reader(wakers);
            }

            if flags.intersects(WRITABLE) {
                readiness.writes.set(None);
                readiness.take_writer(wakers);
            }
        }
        Ok(())
    }

    fn fetch(&mut self, timeout: Duration) -> rustix::io::Result<()> {
        let mut limit = Timespec::try_from(timeout).map_err(|_| Errno::INVAL)?;
        if !timeout.is_zero() && timeout < PRECISE_BELOW {
            let mut polled = [PollFd::from_borrowed_fd(self.fd.as_fd(), PollFlags::IN)];
            if poll(&mut polled, Some(&limit))? == 0 {
                return Ok(());
            }
            limit = Timespec::default();
        }

        epoll::wait(&self.fd, spare_capacity(&mut self.events), Some(&limit)).map(drop)
    }
}
