//! TCP.
//!
//! A read or write is tried at once; the driver watches the socket only when it would block. After a read that returned
//! less than it had room for, the next read waits for an event instead of trying in vain.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncWrite};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, SocketFlags, SocketType, accept_with,
    bind, connect, getpeername, getsockname, listen, recv, send, sendmsg, shutdown, socket_with, sockopt,
};

use super::executor;
use super::readiness::Readiness;
use crate::io::host::stream;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 1024;
const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

/// Approximate limit on the bytes that a connection leaves unsent in the kernel. Without it, the kernel takes 2.5 MiB
/// for a client that reads nothing: thousands of them would use up the memory that it has for TCP, which slows down
/// everybody's connections. Bytes in flight to the client are not limited, so a long distance costs no speed.
const UNSENT_BYTES: libc::c_int = 128 << 10;
/// The same for a client that has taken [`TAKEN_BYTES`] of one answer: as much as the kernel takes. The core is woken less
/// often for it, which saves a tenth of the CPU.
const UNSENT_BYTES_WIDE: libc::c_int = 4 << 20;
const TAKEN_BYTES: u64 = 2 << 20;
/// Maximum number of such clients in the process: they may stop taking anything.
const WIDE_SOCKETS: usize = 32;

/// One of the [`WIDE_SOCKETS`].
struct Wide;

static WIDE_OPEN: AtomicUsize = AtomicUsize::new(0);

impl Wide {
    fn new() -> Option<Wide> {
        let more = |count| Some(count + 1).filter(|count| *count <= WIDE_SOCKETS);
        WIDE_OPEN.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).ok().map(|_| Wide)
    }
}

impl Drop for Wide {
    fn drop(&mut self) {
        WIDE_OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A non-blocking socket and its readiness.
pub struct Socket {
    fd: OwnedFd,
    readiness: Rc<Readiness>,
    /// Bytes sent since the last ones were received.
    sent: Cell<u64>,
    wide: Cell<Option<Wide>>,
}

impl Socket {
    fn new(fd: OwnedFd) -> Socket {
        Socket { fd, readiness: Rc::default(), sent: Cell::new(0), wide: Cell::new(None) }
    }

    fn fresh(address: SocketAddr) -> io::Result<Socket> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        Ok(Socket::new(socket_with(family, SocketType::STREAM, FLAGS, None)?))
    }

    /// Runs `attempt` when there may be something to read.
    fn poll_in<T>(
        &self,
        cx: &Context<'_>,
        mut attempt: impl FnMut(&OwnedFd) -> rustix::io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            if !self.readiness.readable.get() {
                executor::with(|core| core.driver.borrow_mut().watch_reads(&self.fd, &self.readiness, cx));
                return Poll::Pending;
            }
            match attempt(&self.fd) {
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => self.readiness.readable.set(false),
                result => return Poll::Ready(result.map_err(io::Error::from)),
            }
        }
    }

    fn poll_recv(&self, cx: &Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        let room = buf.len();
        let polled = self.poll_in(cx, |fd| recv(fd, &mut *buf, RecvFlags::DONTWAIT).map(|(count, _)| count));
        if let Poll::Ready(Ok(count)) = polled
            && count < room
        {
            self.readiness.drained();
        }
        if polled.is_ready() && self.sent.take() > TAKEN_BYTES && self.wide.take().is_some() {
            let _ = limit_unsent(&self.fd, UNSENT_BYTES);
        }
        polled
    }

    fn poll_room(&self, cx: &Context<'_>) {
        executor::with(|core| core.driver.borrow_mut().watch_writes(&self.fd, &self.readiness, cx));
    }

    /// Runs `attempt` to send something, and again when there is room for it.
    fn poll_send(
        &self,
        cx: &Context<'_>,
        attempt: impl Fn(&OwnedFd, SendFlags) -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            match attempt(&self.fd, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.poll_room(cx);
                    return Poll::Pending;
                }
                result => {
                    self.count_sent(*result.as_ref().unwrap_or(&0) as u64);
                    return Poll::Ready(result.map_err(io::Error::from));
                }
            }
        }
    }

    fn count_sent(&self, count: u64) {
        let (before, after) = (self.sent.get(), self.sent.get() + count);
        self.sent.set(after);
        if before <= TAKEN_BYTES
            && after > TAKEN_BYTES
            && let Some(wide) = Wide::new()
            && limit_unsent(&self.fd, UNSENT_BYTES_WIDE).is_ok()
        {
            self.wide.set(Some(wide));
        }
    }
}

impl stream::Socket for Socket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(getpeername(&self.fd)?.ok_or(Errno::NOTCONN)?.try_into()?)
    }

    fn park(self) -> io::Result<OwnedFd> {
        // The driver still has to forget the descriptor itself.
        self.fd.try_clone()
    }

    fn unpark(fd: OwnedFd) -> Socket {
        Socket::new(fd)
    }

    fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        if self.readiness.readable.get() {
            return Poll::Ready(());
        }
        executor::with(|core| core.driver.borrow_mut().watch_reads(&self.fd, &self.readiness, cx));
        Poll::Pending
    }

    fn poll_writable(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.readiness.waits_for_room() {
            let mut polled = [PollFd::new(&self.fd, PollFlags::OUT)];
            // A failed poll counts as room: the write will report the error.
            if poll(&mut polled, Some(&Timespec::default())) != Ok(0) {
                return Poll::Ready(());
            }
        }
        self.poll_room(cx);
        Poll::Pending
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        executor::try_with(|core| core.driver.borrow_mut().forget(&self.fd, &self.readiness));
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_recv(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |fd, flags| send(fd, bytes, flags))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |fd, flags| sendmsg(fd, pieces, &mut SendAncillaryBuffer::default(), flags))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(shutdown(&self.fd, Shutdown::Write).map_err(io::Error::from))
    }
}

/// Sets `TCP_NOTSENT_LOWAT` (Linux, tcp(7)), which rustix lacks.
fn limit_unsent(fd: &OwnedFd, value: libc::c_int) -> io::Result<()> {
    let length = size_of_val(&value) as libc::socklen_t;
    let (level, option) = (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT);
    // SAFETY: the descriptor is open, and `value` has `length` bytes.
    let result =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, option, (&raw const value).cast(), length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A listening socket. Several cores may listen on one address; the kernel distributes the connections among them.
pub struct Listener {
    socket: Socket,
}

impl Listener {
    /// Listens on `address`, shared with the other cores.
    pub fn bind(address: SocketAddr) -> io::Result<Listener> {
        let socket = Socket::fresh(address)?;
        sockopt::set_socket_reuseaddr(&socket.fd, true)?;
        sockopt::set_socket_reuseport(&socket.fd, true)?;
        bind(&socket.fd, &address)?;
        // Accepted sockets inherit both options.
        sockopt::set_tcp_nodelay(&socket.fd, true)?;
        limit_unsent(&socket.fd, UNSENT_BYTES)?;
        listen(&socket.fd, BACKLOG)?;
        socket.readiness.readable.set(true);
        Ok(Listener { socket })
    }

    /// The local address, including the port that the system chose.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(getsockname(&self.socket.fd)?.try_into()?)
    }

    /// The next connection, for this core. Nagle's algorithm is off, so small writes are sent at once.
    pub async fn accept(&self) -> io::Result<Stream> {
        self.accept_unbound().await.map(Accepted::into_stream)
    }

    /// The next connection, for any core.
    pub async fn accept_unbound(&self) -> io::Result<Accepted> {
        let fd = poll_fn(|cx| self.socket.poll_in(cx, |fd| accept_with(fd, FLAGS))).await?;
        Ok(Accepted(fd))
    }
}

/// A connection that no core reads or writes yet. It may be sent to another core. Dropping it closes it.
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
        let socket = Socket::fresh(address)?;
        sockopt::set_tcp_nodelay(&socket.fd, true)?;
        match connect(&socket.fd, &address) {
            Err(Errno::INPROGRESS) => {
                let mut begun = false;
                poll_fn(|cx| {
                    if std::mem::replace(&mut begun, true) && !socket.readiness.waits_for_room() {
                        return Poll::Ready(());
                    }
                    socket.poll_room(cx);
                    Poll::Pending
                })
                .await;
                sockopt::socket_error(&socket.fd)??;
            }
            result => result?,
        }
        Ok(Stream::plain(socket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::block_on;

    #[test]
    fn a_client_that_reads_nothing_leaves_little_in_the_kernel() {
        block_on(async {
            let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("listen");
            let client = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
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
            assert!(sent < 2 * UNSENT_BYTES as usize, "the kernel took {sent} bytes");
        })
        .expect("executor");
    }
}
