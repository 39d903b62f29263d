//! TCP listeners and streams, built on glommio's sockets.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncWrite};
use glommio::io::{PollState, PollableFd};
use glommio::net::{AcceptedTcpStream, TcpListener, TcpStream};
use rustix::event::PollFlags;

use super::executor;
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

/// A connected socket, which can also wait for readiness without a buffer.
pub struct Socket {
    // The waits are declared first, so that they are cancelled before the descriptor is closed.
    read_wait: RefCell<PollState>,
    write_wait: RefCell<PollState>,
    stream: TcpStream,
}

impl Socket {
    fn new(stream: TcpStream) -> Socket {
        Socket {
            read_wait: RefCell::default(),
            write_wait: RefCell::default(),
            stream,
        }
    }

    /// Waits for `event`, which is `IN` or `OUT`. A wait that fails counts as ready, because the
    /// read or write that follows reports the error.
    fn poll_event(&self, cx: &Context<'_>, event: PollFlags, wait: &mut PollState) -> Poll<()> {
        // SAFETY: the stream keeps its descriptor open while it is borrowed.
        let fd = unsafe { BorrowedFd::borrow_raw(self.stream.as_raw_fd()) };
        if tcp::is_ready(fd, event) {
            *wait = PollState::new();
            return Poll::Ready(());
        }
        let Ok(pollable) = PollableFd::new(fd) else {
            return Poll::Ready(());
        };
        let mut cx = Context::from_waker(cx.waker());
        if event == PollFlags::IN {
            pollable.poll_readable(&mut cx, wait).map(drop)
        } else {
            pollable.poll_writable(&mut cx, wait).map(drop)
        }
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
        self.poll_event(cx, PollFlags::IN, &mut self.read_wait.borrow_mut())
    }

    fn poll_writable(&self, cx: &Context<'_>) -> Poll<()> {
        self.poll_event(cx, PollFlags::OUT, &mut self.write_wait.borrow_mut())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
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
