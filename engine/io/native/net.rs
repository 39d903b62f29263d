//! Non-blocking TCP listeners and streams.
//!
//! A read or write is tried immediately; the driver watches the socket only when it would block. After a short read,
//! the next read waits for an event instead of making a system call that would fail.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncWrite};
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, accept_with, connect,
    getpeername, getsockname, recv, recvmsg, send, sendmsg, shutdown, sockopt,
};

use super::executor;
use super::readiness::Readiness;
use crate::io::host::os::limit_unsent;
use crate::io::host::retry_timer::RetryTimer;
use crate::io::host::stream;
use crate::io::host::tcp::{self, FLAGS, UNSENT_BYTES};
use crate::io::{Permit, Semaphore};

/// Replaces [`UNSENT_BYTES`] for a *bulk client*: a client that has accepted [`BULK_AFTER_BYTES`] of one response. The
/// value is as much as the kernel allows. With more bytes buffered, the core is woken less often, which saves a tenth
/// of the CPU time.
const UNSENT_BYTES_BULK: libc::c_int = 4 << 20;
const BULK_AFTER_BYTES: u64 = 2 << 20;
/// Maximum number of bulk clients of one core. Any of them may stop reading, and would then tie up
/// [`UNSENT_BYTES_BULK`] of the kernel's memory.
const BULK_SOCKETS_MAX: usize = 16;

thread_local! {
    /// One permit for each socket of this core that has the limit of a bulk client.
    static BULK_SOCKETS: Semaphore = Semaphore::new(BULK_SOCKETS_MAX);
}

/// A non-blocking socket and its readiness.
pub struct Socket {
    fd: OwnedFd,
    readiness: Rc<Readiness>,
    /// Bytes sent since the last receive.
    sent: Cell<u64>,
    bulk: Cell<Option<Permit>>,
    retry_timer: RetryTimer,
}

impl Socket {
    fn new(fd: OwnedFd) -> Socket {
        Socket {
            fd,
            readiness: Rc::default(),
            sent: Cell::new(0),
            bulk: Cell::new(None),
            retry_timer: RetryTimer::default(),
        }
    }

    /// Runs `attempt` when there may be something to read.
    fn poll_in<T>(
        &self,
        cx: &Context<'_>,
        mut attempt: impl FnMut(&OwnedFd) -> rustix::io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            if !self.readiness.readable.get() {
                self.watch_reads(cx);
                return Poll::Pending;
            }

            match attempt(&self.fd) {
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => self.readiness.readable.set(false),
                result => return Poll::Ready(result.map_err(io::Error::from)),
            }
        }
    }

    /// Runs `attempt` to receive at most `room` bytes.
    fn poll_recv(
        &self,
        cx: &Context<'_>,
        room: usize,
        attempt: impl FnMut(&OwnedFd) -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let polled = self.poll_in(cx, attempt);
        if let Poll::Ready(Ok(count)) = polled
            && count < room
        {
            self.readiness.drained();
        }

        if polled.is_ready() {
            self.end_response();
        }
        polled
    }

    /// Records that the client has sent something again, so that it no longer counts as a bulk client.
    fn end_response(&self) {
        let sent = self.sent.take();
        if sent > BULK_AFTER_BYTES && self.bulk.take().is_some() {
            let _ = limit_unsent(&self.fd, UNSENT_BYTES);
        }
    }

    fn watch_reads(&self, cx: &Context<'_>) {
        executor::with(|core| {
            core.driver
                .borrow_mut()
                .watch_reads(&self.fd, &self.readiness, cx)
        });
    }

    fn watch_writes(&self, cx: &Context<'_>) {
        if self.readiness.hung_up.get() {
            self.retry_timer.schedule_retry(cx);
            return;
        }
        executor::with(|core| {
            core.driver
                .borrow_mut()
                .watch_writes(&self.fd, &self.readiness, cx)
        });
    }

    /// Runs `attempt` to send something. If the socket is full, registers the task to be woken when there is room.
    fn poll_send(
        &self,
        cx: &Context<'_>,
        attempt: impl Fn(&OwnedFd, SendFlags) -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            match attempt(&self.fd, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.watch_writes(cx);
                    return Poll::Pending;
                }
                result => {
                    self.retry_timer.reset();
                    self.count_sent(*result.as_ref().unwrap_or(&0) as u64);
                    return Poll::Ready(result.map_err(io::Error::from));
                }
            }
        }
    }

    fn count_sent(&self, count: u64) {
        let before = self.sent.get();
        let after = before + count;
        self.sent.set(after);

        if before <= BULK_AFTER_BYTES
            && after > BULK_AFTER_BYTES
            && let Some(permit) = BULK_SOCKETS.with(|sockets| sockets.try_acquire(1))
            && limit_unsent(&self.fd, UNSENT_BYTES_BULK).is_ok()
        {
            self.bulk.set(Some(permit));
        }
    }
}

impl stream::Socket for Socket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(getpeername(&self.fd)?.ok_or(Errno::NOTCONN)?.try_into()?)
    }

    fn park(self) -> io::Result<OwnedFd> {
        // Duplicate the descriptor, because `drop` still has to deregister the original.
        self.fd.try_clone()
    }

    fn unpark(fd: OwnedFd) -> Socket {
        Socket::new(fd)
    }

    fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        if self.readiness.readable.get() {
            return Poll::Ready(());
        }
        self.watch_reads(cx);
        Poll::Pending
    }

    fn poll_writable(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.readiness.is_write_blocked() && tcp::is_ready(&self.fd, PollFlags::OUT) {
            return Poll::Ready(());
        }
        self.watch_writes(cx);
        Poll::Pending
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        executor::try_with(|core| {
            core.driver
                .borrow_mut()
                .deregister(&self.fd, &self.readiness)
        });
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_recv(cx, buf.len(), |fd| {
            recv(fd, &mut *buf, RecvFlags::DONTWAIT).map(|(count, _)| count)
        })
    }

    fn poll_read_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_recv(cx, bufs.iter().map(|buf| buf.len()).sum(), |fd| {
            recvmsg(
                fd,
                bufs,
                &mut RecvAncillaryBuffer::default(),
                RecvFlags::DONTWAIT,
            )
            .map(|message| message.bytes)
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |fd, flags| send(fd, bytes, flags))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |fd, flags| {
            sendmsg(fd, pieces, &mut SendAncillaryBuffer::default(), flags)
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(shutdown(&self.fd, Shutdown::Write).map_err(io::Error::from))
    }
}

/// A listening socket. Several cores may listen on one address; the kernel distributes the connections among them.
pub struct Listener {
    socket: Socket,
}

impl Listener {
    /// Listens on `address`, shared with the other cores.
    pub fn bind(address: SocketAddr) -> io::Result<Listener> {
        let socket = Socket::new(tcp::listen_on(address)?);
        socket.readiness.readable.set(true);
        Ok(Listener { socket })
    }

    /// Returns the local address, including the port that the system chose.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(getsockname(&self.socket.fd)?.try_into()?)
    }

    /// Accepts the next connection and binds it to this core. Nagle's algorithm is off, so small writes are not
    /// delayed.
    pub async fn accept(&self) -> io::Result<Stream> {
        self.accept_unbound().await.map(Accepted::into_stream)
    }

    /// Accepts the next connection without binding it to a core.
    pub async fn accept_unbound(&self) -> io::Result<Accepted> {
        let fd = poll_fn(|cx| self.socket.poll_in(cx, |fd| accept_with(fd, FLAGS))).await?;
        Ok(Accepted(fd))
    }
}

/// A connection that is not yet bound to a core, and so may be sent to another core. Dropping it closes the connection.
pub struct Accepted(OwnedFd);

impl Accepted {
    /// Binds the connection to this core.
    pub fn into_stream(self) -> Stream {
        Stream::plain(Socket::new(self.0))
    }
}

/// A connection.
pub type Stream = stream::Stream<Socket>;

impl Stream {
    /// Connects to `address`.
    pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
        let socket = Socket::new(tcp::open(address)?);
        sockopt::set_tcp_nodelay(&socket.fd, true)?;

        match connect(&socket.fd, &address) {
            Err(Errno::INPROGRESS) => {
                let mut begun = false;
                poll_fn(|cx| {
                    if std::mem::replace(&mut begun, true) && !socket.readiness.is_write_blocked() {
                        return Poll::Ready(());
                    }
                    socket.watch_writes(cx);
                    Poll::Pending
                })
                .await;

                let connected = sockopt::socket_error(&socket.fd)?;
                connected?;
            }
            result => result?,
        }

        Ok(Stream::plain(socket))
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

    use super::*;
    use crate::io::block_on;

    /// Returns sockets that have each sent enough to be a bulk client.
    fn fast_downloads(count: usize) -> Vec<Socket> {
        let address = "127.0.0.1:0".parse().expect("address");
        let download = |_| {
            let socket = Socket::new(tcp::open(address).expect("socket"));
            socket.count_sent(BULK_AFTER_BYTES + 1);
            socket
        };
        (0..count).map(download).collect()
    }

    #[test]
    fn each_core_has_its_own_bulk_clients() {
        let bulk_clients = || {
            let sockets = fast_downloads(2 * BULK_SOCKETS_MAX);
            let permits = sockets.iter().filter_map(|socket| socket.bulk.take());
            permits.collect::<Vec<_>>()
        };
        let held = bulk_clients();
        let on_other_core = std::thread::spawn(move || bulk_clients().len());
        assert_eq!(held.len(), BULK_SOCKETS_MAX);
        assert_eq!(on_other_core.join().expect("no panic"), BULK_SOCKETS_MAX);
    }

    #[test]
    fn a_client_that_reads_nothing_leaves_little_in_the_kernel() {
        block_on(async {
            let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("listen");
            let client = socket_with(
                AddressFamily::INET,
                SocketType::STREAM,
                SocketFlags::CLOEXEC,
                None,
            );
            let client = client.expect("socket");
            sockopt::set_socket_recv_buffer_size(&client, 4096).expect("a small receive buffer");
            connect(&client, &listener.local_addr().expect("address")).expect("connected");
            let server = Socket::new(listener.accept_unbound().await.expect("accepted").0);
            let mut sent = 0;
            let mut blocked = false;
            while !blocked {
                let write = |cx: &mut Context<'_>| {
                    let send = |fd: &OwnedFd, flags| send(fd, &[0; 16 << 10], flags);
                    Poll::Ready(server.poll_send(cx, send))
                };
                match poll_fn(write).await {
                    Poll::Ready(count) => sent += count.expect("sent"),
                    Poll::Pending => blocked = true,
                }
            }
            assert!(
                sent < 2 * UNSENT_BYTES as usize,
                "the kernel took {sent} bytes"
            );
        })
        .expect("executor");
    }
}
