//! TCP listeners and streams, built on glommio's sockets.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_lite::{AsyncRead, AsyncWrite};
use glommio::io::{PollState, PollableFd};
use glommio::net::{AcceptedTcpStream, TcpListener, TcpStream};
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, send, sendmsg};

use super::executor;
use crate::io::host::backoff::Backoff;
use crate::io::host::{stream, tcp};

/// A listening socket. Several cores may listen on one address; the kernel distributes the connections among them.
pub struct Listener {
    inner: TcpListener,
}

impl Listener {
    /// Listens on `address`, shared with the other cores.
    pub fn bind(address: SocketAddr) -> io::Result<Listener> {
        // glommio's own `bind` sets neither `SO_REUSEADDR` nor a limit on unsent bytes.
        let socket = tcp::listen_on(address)?;
        // SAFETY: the socket is listening, and `socket` is its only owner.
        let inner = unsafe { TcpListener::from_raw_fd(socket.into_raw_fd()) };
        Ok(Listener { inner })
    }

    /// Returns the local address, including the port that the system chose.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.inner.local_addr()?)
    }

    /// Accepts the next connection and binds it to this core. Nagle's algorithm is off, so small writes are not
    /// delayed.
    pub async fn accept(&self) -> io::Result<Stream> {
        self.accept_unbound().await.map(Accepted::into_stream)
    }

    /// Accepts the next connection without binding it to a core.
    pub async fn accept_unbound(&self) -> io::Result<Accepted> {
        Ok(Accepted(Some(self.inner.shared_accept().await?)))
    }
}

/// A connection that no core reads or writes yet. It may be sent to another core. Dropping it on a core closes it.
pub struct Accepted(Option<AcceptedTcpStream>);

impl Accepted {
    /// Binds the connection to this core.
    pub fn into_stream(mut self) -> Stream {
        let accepted = self
            .0
            .take()
            .unwrap_or_else(|| unreachable!("the socket is taken only once"));
        Stream::plain(Socket::new(accepted.bind_to_executor()))
    }
}

impl Drop for Accepted {
    fn drop(&mut self) {
        // glommio closes only sockets that are bound to an executor. If no executor runs here, the process is ending.
        if let Some(accepted) = self.0.take()
            && executor::is_running()
        {
            drop(accepted.bind_to_executor());
        }
    }
}

/// Holds the waker of a task for as long as glommio's poll is in flight.
#[derive(Default)]
struct WakerSlot(Mutex<Option<Waker>>);

impl WakerSlot {
    fn replace(&self, waker: Option<Waker>) -> Option<Waker> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut slot, waker)
    }
}

impl Wake for WakerSlot {
    fn wake(self: Arc<Self>) {
        if let Some(waker) = self.replace(None) {
            waker.wake();
        }
    }
}

/// A wait for one direction of a socket. glommio keeps every waker that it is given, so it gets only
/// one per wait.
#[derive(Default)]
struct Wait {
    registration: RefCell<PollState>,
    task: Arc<WakerSlot>,
    backoff: Backoff,
}

impl Wait {
    /// Runs `attempt`, and waits for `event` if it would block.
    fn poll_io(
        &self,
        fd: BorrowedFd<'_>,
        event: PollFlags,
        cx: &Context<'_>,
        attempt: impl FnMut() -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let result = rustix::io::retry_on_intr(attempt);
        if result == Err(Errno::AGAIN) {
            self.watch(fd, event, cx);
            return Poll::Pending;
        }
        self.backoff.reset();
        Poll::Ready(result.map_err(io::Error::from))
    }

    /// Registers the task to be woken by `event`, which is `IN` or `OUT`.
    fn watch(&self, fd: BorrowedFd<'_>, event: PollFlags, cx: &Context<'_>) {
        let unwanted_event = if event == PollFlags::IN {
            PollFlags::PRI
        } else {
            PollFlags::RDHUP
        };
        if tcp::is_ready(fd, unwanted_event) {
            self.backoff.schedule_retry(cx);
            return;
        }
        let is_in_flight = self.task.replace(Some(cx.waker().clone())).is_some();
        if is_in_flight {
            return;
        }
        let waker = Waker::from(self.task.clone());
        let mut cx = Context::from_waker(&waker);
        let mut registration = self.registration.borrow_mut();
        *registration = PollState::new();
        let polled = match PollableFd::new(fd) {
            Ok(fd) if event == PollFlags::IN => fd.poll_readable(&mut cx, &mut registration),
            Ok(fd) => fd.poll_writable(&mut cx, &mut registration),
            Err(error) => Poll::Ready(Err(error)),
        };
        // A new wait ends at once only if the executor has stopped.
        if polled.is_ready() {
            waker.wake();
        }
    }
}

/// A connected socket. glommio's own reads and writes are not used, because they cannot wait without
/// a buffer, and a peer can make them spin (see [`Backoff`]).
pub struct Socket {
    // The waits are declared first, so that they are cancelled before the descriptor is closed.
    read_wait: Wait,
    write_wait: Wait,
    stream: TcpStream,
}

impl Socket {
    fn new(stream: TcpStream) -> Socket {
        Socket {
            read_wait: Wait::default(),
            write_wait: Wait::default(),
            stream,
        }
    }

    fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the stream keeps its descriptor open while it is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.stream.as_raw_fd()) }
    }

    fn poll_send(
        &self,
        cx: &Context<'_>,
        attempt: impl Fn(SendFlags) -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        self.write_wait
            .poll_io(self.fd(), PollFlags::OUT, cx, || attempt(flags))
    }
}

impl stream::Socket for Socket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.stream.peer_addr()?)
    }

    fn park(self) -> io::Result<OwnedFd> {
        // SAFETY: the descriptor is open, and the stream gives up its ownership.
        Ok(unsafe { OwnedFd::from_raw_fd(self.stream.into_raw_fd()) })
    }

    fn unpark(fd: OwnedFd) -> Socket {
        // SAFETY: the descriptor is open, and `fd` is its only owner.
        Socket::new(unsafe { TcpStream::from_raw_fd(fd.into_raw_fd()) })
    }

    fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        if tcp::is_ready(self.fd(), PollFlags::IN) {
            return Poll::Ready(());
        }
        self.read_wait.watch(self.fd(), PollFlags::IN, cx);
        Poll::Pending
    }

    fn poll_writable(&self, cx: &Context<'_>) -> Poll<()> {
        if tcp::is_ready(self.fd(), PollFlags::OUT) {
            return Poll::Ready(());
        }
        self.write_wait.watch(self.fd(), PollFlags::OUT, cx);
        Poll::Pending
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.read_wait.poll_io(self.fd(), PollFlags::IN, cx, || {
            recv(self.fd(), &mut *buf, RecvFlags::DONTWAIT).map(|(count, _)| count)
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |flags| send(self.fd(), bytes, flags))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, |flags| {
            sendmsg(
                self.fd(),
                pieces,
                &mut SendAncillaryBuffer::default(),
                flags,
            )
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// A connection.
pub type Stream = stream::Stream<Socket>;

impl Stream {
    /// Connects to `address`.
    pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        Ok(Stream::plain(Socket::new(socket)))
    }
}
