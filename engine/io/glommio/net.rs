//! TCP listeners and streams, built on glommio's sockets.

#![allow(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd};

use glommio::net::{AcceptedTcpStream, TcpListener, TcpStream};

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
        Stream::plain(accepted.bind_to_executor())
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

/// A connection.
pub type Stream = stream::Stream<TcpStream>;

impl stream::Socket for TcpStream {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(TcpStream::peer_addr(self)?)
    }

    fn park(self) -> io::Result<OwnedFd> {
        // SAFETY: the descriptor is open, and the stream gives up its ownership.
        Ok(unsafe { OwnedFd::from_raw_fd(self.into_raw_fd()) })
    }

    fn unpark(fd: OwnedFd) -> TcpStream {
        // SAFETY: the descriptor is open, and `fd` is its only owner.
        unsafe { TcpStream::from_raw_fd(fd.into_raw_fd()) }
    }
}

impl Stream {
    /// Connects to `address`.
    pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        Ok(Stream::plain(socket))
    }
}
