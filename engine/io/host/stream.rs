//! A TCP stream with optional TLS, generic over the backend's socket type.
//!
//! The S3 port uses rustls's record layer, because it must serve any client, including those with TLS 1.2. The cluster
//! port uses [`super::tls`].

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncWrite, AsyncWriteExt};
use futures_rustls::TlsAcceptor;
use futures_rustls::server::TlsStream;
use rustls::pki_types::{CertificateDer, ServerName};
use smallvec::SmallVec;

use super::tls::{Session, handshake};
use crate::io::{ALIGNMENT, Permit, Semaphore};

/// A connected socket of an executor.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Sized {
    /// Returns the peer's address.
    fn peer_addr(&self) -> io::Result<SocketAddr>;

    /// Detaches the socket from this core.
    fn park(self) -> io::Result<OwnedFd>;

    /// Binds a socket to this core.
    fn unpark(fd: OwnedFd) -> Self;

    /// Returns `Pending` while there is certainly nothing to read. `Ready` is only a hint.
    fn poll_readable(&self, cx: &Context<'_>) -> Poll<()>;

    /// Returns `Pending` while a write would certainly block. `Ready` is only a hint, as for [`Socket::poll_readable`].
    fn poll_writable(&self, cx: &Context<'_>) -> Poll<()>;
}

/// Read-ahead size of a TLS connection. rustls reads 4 KiB at a time, which would cost one system call each.
const READ_AHEAD_BYTES: usize = 32 << 10;

/// Length of the first piece of a large TLS write whose data is page-aligned.
const FIRST_BYTES: usize = (12 << 10) + 64;

/// Returns the part of `bytes` to encrypt first.
///
/// rustls copies plaintext in pieces of 16 KiB to a destination that is 5 bytes past a page boundary. If the source is
/// page-aligned, that copy takes fifteen times as long on Zen 3 and 4, where glibc before 2.40 copies with `rep movsb`
/// (glibc bug 30994). Making the first piece shorter ensures that no later piece is page-aligned.
fn first_part(bytes: &[u8]) -> &[u8] {
    let is_slow = bytes.len() > FIRST_BYTES && bytes.as_ptr().addr().is_multiple_of(ALIGNMENT);
    if is_slow {
        &bytes[..FIRST_BYTES]
    } else {
        bytes
    }
}

/// The number of encrypted bytes that any TLS connection may buffer. Each system call sends at most this much.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The corresponding limit for a connection with a large send buffer. It holds four blocks and the overhead of their
/// records, and fits in the L2 cache.
const LARGE_SEND_BUFFER_BYTES: usize = 260 << 10;
/// The number of large send buffers per core. A connection keeps one only while its socket is full.
const LARGE_SEND_BUFFERS: usize = 16;

thread_local! {
    /// One permit for each large send buffer of this core.
    static LARGE_BUFFERS: Semaphore = Semaphore::new(LARGE_SEND_BUFFERS);
    /// A spare read-ahead buffer of [`READ_AHEAD_BYTES`], shared by the connections of this core.
    static SPARE: Cell<Box<[u8]>> = Cell::default();
}

/// A socket with a read buffer. Reads first return the bytes that were put back or read ahead.
struct Buffered<S> {
    socket: S,
    buffer: Box<[u8]>,
    /// The range of `buffer` that has not been read yet.
    unread: Range<usize>,
    reads_ahead: bool,
    /// The number of bytes that the socket has accepted in vectored writes. rustls makes no other kind of write.
    sent_bytes: u64,
    /// The permit for a large send buffer, held while TLS may buffer more than [`SEND_BUFFER_BYTES`].
    large_buffer: Option<Permit>,
}

impl<S: Socket> Buffered<S> {
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.buffer = SPARE.take();
        if self.buffer.is_empty() {
            self.buffer = vec![0; READ_AHEAD_BYTES].into();
        }

        let polled = Pin::new(&mut self.socket).poll_read(cx, &mut self.buffer);
        self.unread = match polled {
            Poll::Ready(Ok(count)) => 0..count,
            _ => 0..0,
        };
        self.release_if_empty();
        polled.map_ok(drop)
    }

    /// Releases the buffer if it is empty, so that an idle connection needs no memory.
    fn release_if_empty(&mut self) {
        if self.unread.is_empty() {
            self.unread = 0..0;
            let buffer = std::mem::take(&mut self.buffer);
            if buffer.len() == READ_AHEAD_BYTES {
                SPARE.set(buffer);
            }
        }
    }
}

impl<S: Socket> AsyncRead for Buffered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.unread.is_empty() {
            if !self.reads_ahead {
                return Pin::new(&mut self.socket).poll_read(cx, buf);
            }
            ready!(self.read_ahead(cx))?;
        }

        let count = self.unread.len().min(buf.len());
        buf[..count].copy_from_slice(&self.buffer[self.unread.clone()][..count]);
        self.unread.start += count;
        self.release_if_empty();
        Poll::Ready(Ok(count))
    }
}

impl<S: Socket> AsyncWrite for Buffered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, pieces))?;
        self.sent_bytes += count as u64;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(cx)
    }
}

/// A connection of the cluster port that is detached from its core, so that it can move to another core. Dropping it
/// closes it. This is unrelated to parking a stalled transfer.
pub struct Parked {
    fd: OwnedFd,
    session: Box<Session>,
}

impl Parked {
    /// Binds the connection to this core.
    pub fn into_stream<S: Socket>(self) -> Stream<S> {
        Stream::new(Transport::Cluster(S::unpark(self.fd), self.session))
    }
}

enum Transport<S> {
    Plain(Buffered<S>),
    Tls(Box<TlsStream<Buffered<S>>>),
    Cluster(S, Box<Session>),
}

/// A TCP connection, with or without TLS.
pub struct Stream<S> {
    inner: Transport<S>,
    /// An error that occurred after some bytes had been read successfully. It is kept for the next read, because TLS
    /// reports some errors only once.
    late_error: Option<io::Error>,
}

impl<S: Socket> Stream<S> {
    /// Binds a connected, non-blocking stream socket to this core. The socket was created by another thread.
    ///
    /// # Errors
    /// Fails only in the simulator, which has no file descriptors.
    pub fn adopt(socket: OwnedFd) -> io::Result<Stream<S>> {
        Ok(Stream::plain(S::unpark(socket)))
    }

    /// Creates an unencrypted stream.
    pub(in crate::io) fn plain(socket: S) -> Stream<S> {
        let buffered = Buffered {
            socket,
            buffer: Box::default(),
            unread: 0..0,
            reads_ahead: false,
            sent_bytes: 0,
            large_buffer: None,
        };
        Stream::new(Transport::Plain(buffered))
    }

    fn new(inner: Transport<S>) -> Stream<S> {
        Stream {
            inner,
            late_error: None,
        }
    }

    /// Performs the server side of a TLS handshake on a new connection of the S3 port.
    pub async fn accept_tls(self, config: Arc<rustls::ServerConfig>) -> io::Result<Stream<S>> {
        let buffered = Buffered {
            reads_ahead: true,
            ..self.into_plain()?
        };
        let stream = TlsAcceptor::from(config).accept(buffered).await?;
        Ok(Stream::new(Transport::Tls(Box::new(stream))))
    }

    /// Performs the server side of a TLS 1.3 handshake on a new connection of the cluster port. `config` must enable
    /// secret extraction.
    pub async fn accept_cluster_tls(
        self,
        config: Arc<rustls::ServerConfig>,
    ) -> io::Result<Stream<S>> {
        let mut socket = self.into_plain()?.socket;
        let session = Box::pin(handshake::accept(&mut socket, config)).await?;
        Ok(Stream::new(Transport::Cluster(socket, Box::new(session))))
    }

    /// Performs the client side of a TLS handshake on the cluster port. `name` is the expected name of the server.
    pub async fn connect_tls(
        self,
        config: Arc<rustls::ClientConfig>,
        name: ServerName<'static>,
    ) -> io::Result<Stream<S>> {
        let mut socket = self.into_plain()?.socket;
        let session = Box::pin(handshake::connect(&mut socket, config, name)).await?;
        Ok(Stream::new(Transport::Cluster(socket, Box::new(session))))
    }

    fn into_plain(self) -> io::Result<Buffered<S>> {
        match self.inner {
            Transport::Plain(buffered) => Ok(buffered),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot start TLS: the connection is already encrypted",
            )),
        }
    }

    /// Detaches a connection of the cluster port from this core, so that another core can take it over.
    ///
    /// # Errors
    /// Fails if the stream is not a connection of the cluster port, or if no file descriptors are left. The connection
    /// is then closed.
    pub fn park(self) -> io::Result<Parked> {
        let Transport::Cluster(socket, session) = self.inner else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        Ok(Parked {
            fd: socket.park()?,
            session,
        })
    }

    /// Returns the certificate with which a peer of the cluster port authenticated.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        let Transport::Cluster(_, session) = &self.inner else {
            return None;
        };
        session.peer_certificate.as_ref()
    }

    /// Returns the protocol negotiated in the TLS handshake (ALPN) of the cluster port.
    pub fn protocol(&self) -> Option<&[u8]> {
        let Transport::Cluster(_, session) = &self.inner else {
            return None;
        };
        session.protocol.as_deref()
    }

    /// Returns the negotiated version of TLS; `None` if the connection is not encrypted.
    pub fn tls_version(&self) -> Option<rustls::ProtocolVersion> {
        match &self.inner {
            Transport::Plain(_) => None,
            Transport::Tls(stream) => stream.get_ref().1.protocol_version(),
            Transport::Cluster(..) => Some(rustls::ProtocolVersion::TLSv1_3),
        }
    }

    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        !matches!(self.inner, Transport::Plain(_))
    }

    /// Returns the peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket().peer_addr()
    }

    fn socket(&self) -> &S {
        match &self.inner {
            Transport::Plain(plain) => &plain.socket,
            Transport::Tls(stream) => &stream.get_ref().0.socket,
            Transport::Cluster(socket, _) => socket,
        }
    }

    /// Puts back bytes that were read from a connection without TLS. The next reads return them
    /// first, including the reads of [`Stream::accept_tls`].
    ///
    /// # Panics
    /// If the connection is encrypted.
    pub fn unread(&mut self, bytes: &[u8]) {
        match &mut self.inner {
            Transport::Plain(plain) => {
                plain.buffer = [bytes, &plain.buffer[plain.unread.clone()]].concat().into();
                plain.unread = 0..plain.buffer.len();
            }
            _ => panic!("cannot unread bytes of a TLS stream"),
        }
    }

    /// Polls whether there may be something to read, so that the caller can delay allocating a buffer. `Ready` is only
    /// a hint.
    pub fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let has_input = match &self.inner {
            Transport::Plain(plain) => !plain.unread.is_empty(),
            Transport::Tls(stream) => {
                let (buffered, session) = stream.get_ref();
                self.late_error.is_some() || !session.wants_read() || !buffered.unread.is_empty()
            }
            Transport::Cluster(_, session) => session.has_input(),
        };

        if has_input {
            Poll::Ready(())
        } else {
            self.socket().poll_readable(cx)
        }
    }

    /// Polls whether a write may succeed without blocking. `Ready` is only a hint.
    pub fn poll_writable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.socket().poll_writable(cx)
    }

    /// Reads the available bytes, at most `buf.len()`. Returns 0 at the end of the stream.
    pub async fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, buf)).await
    }

    /// Polls for a read. The caller need not keep `buf` while it waits, so an idle connection needs no memory.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        match &mut self.inner {
            Transport::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            Transport::Tls(stream) => match self.late_error.take() {
                Some(error) => Poll::Ready(Err(error)),
                None => poll_records(stream, &mut self.late_error, cx, buf),
            },
            Transport::Cluster(socket, session) => session.poll_read(socket, cx, buf),
        }
    }

    /// Reads into `buf`, and then into `overflow` if `buf` is full and more bytes are available. Returns the total
    /// number of bytes read.
    pub fn poll_read_vectored(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
        overflow: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.inner {
            Transport::Plain(plain) if plain.unread.is_empty() => Pin::new(&mut plain.socket)
                .poll_read_vectored(cx, &mut [IoSliceMut::new(buf), IoSliceMut::new(overflow)]),
            _ => self.poll_read(cx, buf),
        }
    }

    /// Writes some of `bytes`, and returns the number of bytes written.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.inner {
            Transport::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            Transport::Tls(stream) => poll_write_records(stream, cx, &[IoSlice::new(bytes)]),
            Transport::Cluster(socket, session) => session.poll_write(socket, cx, bytes),
        }
    }

    /// Writes some bytes from consecutive slices, none of which may be empty. Returns the number of bytes written.
    pub fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match (&mut self.inner, slices) {
            (Transport::Plain(socket), [_, _, ..]) => {
                Pin::new(socket).poll_write_vectored(cx, slices)
            }
            (Transport::Tls(stream), _) => poll_write_records(stream, cx, slices),
            _ => self.poll_write(cx, slices.first().map_or(&[], |first| first)),
        }
    }

    /// Flushes the data that TLS has buffered.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.inner {
            Transport::Plain(_) => Poll::Ready(Ok(())),
            Transport::Tls(stream) => poll_flush_records(stream, cx),
            Transport::Cluster(socket, session) => session.poll_flush(socket, cx),
        }
    }

    /// Returns the number of encrypted bytes that a connection of the S3 port has sent. It shows whether a flush is
    /// making progress.
    pub fn encrypted_bytes_sent(&self) -> u64 {
        match &self.inner {
            Transport::Tls(stream) => stream.get_ref().0.sent_bytes,
            Transport::Plain(_) | Transport::Cluster(..) => 0,
        }
    }

    /// Writes all of `bytes`.
    pub async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match poll_fn(|cx| self.poll_write(cx, bytes)).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => bytes = &bytes[count..],
            }
        }
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Shuts down the sending direction.
    pub async fn close(&mut self) -> io::Result<()> {
        match &mut self.inner {
            Transport::Plain(socket) => socket.close().await,
            Transport::Tls(stream) => stream.close().await,
            Transport::Cluster(socket, session) => {
                poll_fn(|cx| session.poll_close(socket, cx)).await
            }
        }
    }
}

/// Encrypts as much of `slices` as fits in the send buffer, and begins to send it with one system call. Returns the
/// number of bytes consumed from `slices`.
fn poll_write_records<S: Socket>(
    stream: &mut TlsStream<Buffered<S>>,
    cx: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let offered_bytes: usize = slices.iter().map(|slice| slice.len()).sum();
    if offered_bytes == 0 {
        return Poll::Ready(Ok(0));
    }

    loop {
        let (buffered, session) = stream.get_mut();
        if offered_bytes > SEND_BUFFER_BYTES && buffered.large_buffer.is_none() {
            buffered.large_buffer = LARGE_BUFFERS.with(|buffers| buffers.try_acquire(1));
        }
        let limit = if buffered.large_buffer.is_some() {
            LARGE_SEND_BUFFER_BYTES
        } else {
            SEND_BUFFER_BYTES
        };
        session.set_buffer_limit(Some(limit));

        let count = encrypt(session, slices)?;
        let sent_before = buffered.sent_bytes;
        let flushed = poll_flush_records(stream, cx)?;
        if count > 0 {
            return Poll::Ready(Ok(count));
        }

        // The send buffer was full. Try again if the flush has made room in it.
        let has_made_room = stream.get_ref().0.sent_bytes > sent_before;
        if !has_made_room {
            ready!(flushed);
            return Poll::Ready(Ok(0));
        }
    }
}

/// Encrypts the start of `slices` into the send buffer. Returns the number of bytes that fit.
fn encrypt(session: &mut rustls::ServerConnection, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let first = first_part(&slices[0]);
    if first.len() == slices[0].len() {
        return session.writer().write_vectored(slices);
    }

    let count = session.writer().write(first)?;
    let mut rest: SmallVec<IoSlice<'_>, 16> = slices.into();
    rest[0].advance(count);
    Ok(count + session.writer().write_vectored(&rest)?)
}

/// Sends the buffered records, and then releases the large send buffer.
fn poll_flush_records<S: Socket>(
    stream: &mut TlsStream<Buffered<S>>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    ready!(Pin::new(&mut *stream).poll_flush(cx))?;
    stream.get_mut().0.large_buffer = None;
    Poll::Ready(Ok(()))
}

/// Reads decrypted bytes from at least one TLS record, until `buf` is full or the read-ahead buffer is empty.
fn poll_records<S: Socket>(
    stream: &mut TlsStream<Buffered<S>>,
    late_error: &mut Option<io::Error>,
    cx: &mut Context<'_>,
    buf: &mut [u8],
) -> Poll<io::Result<usize>> {
    let mut filled = ready!(Pin::new(&mut *stream).poll_read(cx, buf))?;
    while filled < buf.len() && !stream.get_ref().0.unread.is_empty() {
        match Pin::new(&mut *stream).poll_read(cx, &mut buf[filled..]) {
            Poll::Ready(Ok(count)) if count > 0 => filled += count,
            Poll::Ready(Err(error)) => {
                *late_error = Some(error);
                break;
            }
            // The next read reports the end of the stream again.
            _ => break,
        }
    }
    Poll::Ready(Ok(filled))
}
