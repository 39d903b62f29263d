//! TLS 1.3 on the cluster port, with records encrypted and decrypted in place in pooled buffers.
//!
//! rustls performs the [handshake] and derives all keys. It then hands over the record layer (RFC 8446, section 5), as
//! it does for kernel TLS. rustls's own record layer copies each received byte three times and reads 4 KiB at a time,
//! and its unbuffered API copies twice in each direction. This module copies each byte once per direction, and
//! transfers many records with one system call.
//!
//! Guarantees:
//! - A nonce is never reused, and the key changes long before the cipher's limit.
//! - After an error, nothing more is decrypted.
//! - An idle connection holds no buffer.
//!
//! Written bytes may stay buffered until a flush.

pub mod handshake;
mod record;

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncWrite};
use record::{
    ALERT, APPLICATION_DATA, HANDSHAKE, HEADER_BYTES, Keys, OVERHEAD_BYTES, PLAINTEXT_BYTES,
    invalid,
};
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::pki_types::CertificateDer;
use rustls::server::ServerConnectionData;

use crate::buf::Buf;

/// Size of the receive buffer and of the send buffer, in bytes. Both fit in the L2 cache.
const BUFFER_BYTES: usize = 260 << 10;
/// The offset at which records begin in the send buffer. It avoids copying from a page boundary to a few bytes past a
/// page boundary, which is fifteen times slower on Zen 3 and 4 (glibc bug 30994).
const SEND_OFFSET: usize = 128;
/// The number of records that are sent with one key: half the limit of AES-GCM (RFC 8446, section 5.5). The debug
/// builds that tests use change the key much sooner.
const RECORDS_PER_KEY: u64 = if cfg!(debug_assertions) {
    1 << 9
} else {
    1 << 23
};
/// Maximum number of consecutive records without data, so that a peer cannot keep the core busy with them.
const EMPTY_RECORDS_MAX: u8 = 32;

const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
/// A key update that does not request one from the peer.
const OWN_KEY_UPDATE: [u8; 5] = [KEY_UPDATE, 0, 0, 1, 0];
const CLOSE_NOTIFY: [u8; 2] = [1, 0];

/// Derives the keys that follow a key update.
enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

impl KeySchedule {
    fn next_sending(&mut self) -> io::Result<Keys> {
        let secrets = match self {
            KeySchedule::Client(client) => client.update_tx_secret(),
            KeySchedule::Server(server) => server.update_tx_secret(),
        };
        Keys::new(secrets.map_err(invalid)?)
    }

    fn next_receiving(&mut self) -> io::Result<Keys> {
        let secrets = match self {
            KeySchedule::Client(client) => client.update_rx_secret(),
            KeySchedule::Server(server) => server.update_rx_secret(),
        };
        Keys::new(secrets.map_err(invalid)?)
    }
}

/// An established TLS connection, without its socket. It may be sent to another core.
pub struct Session {
    /// The certificate with which the peer authenticated.
    pub peer_certificate: Option<CertificateDer<'static>>,
    /// The protocol negotiated by ALPN.
    pub protocol: Option<Vec<u8>>,
    schedule: KeySchedule,
    incoming: Incoming,
    outgoing: Outgoing,
}

struct Incoming {
    keys: Keys,
    buf: Buf,
    /// The decrypted bytes in `buf` that have not been read yet.
    plaintext: Range<usize>,
    /// The received bytes in `buf` that have not been decrypted yet.
    ciphertext: Range<usize>,
    empty_records: u8,
    /// Set once the peer has closed the connection, or a record was invalid.
    end: Option<Result<(), rustls::Error>>,
}

struct Outgoing {
    keys: Keys,
    /// Encrypted records. The bytes before offset `sent` need not be written to the socket any more.
    buf: Buf,
    sent: usize,
    /// Whether the peer has requested a key update.
    owes_update: bool,
    is_closed: bool,
}

impl Session {
    /// Whether a read can make progress without the socket.
    pub fn has_input(&self) -> bool {
        let Incoming {
            plaintext,
            ciphertext,
            end,
            ..
        } = &self.incoming;
        !plaintext.is_empty() || !ciphertext.is_empty() || end.is_some()
    }

    /// Reads decrypted bytes. Returns 0 after the peer's `close_notify`.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidData`] with a [`rustls::Error`] for an invalid record or an alert, and
    /// [`io::ErrorKind::UnexpectedEof`] if the connection ends without `close_notify`. Also fails if the socket fails.
    pub fn poll_read(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let polled = self.poll_records(socket, cx, into);

        // Release the buffer once it is empty, so that an idle connection needs no memory.
        let incoming = &mut self.incoming;
        if incoming.plaintext.is_empty() && incoming.ciphertext.is_empty() {
            incoming.buf = Buf::empty();
            incoming.plaintext = 0..0;
            incoming.ciphertext = 0..0;
        }
        polled
    }

    fn poll_records(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut filled = 0;
        loop {
            let Incoming {
                buf,
                plaintext,
                end,
                ..
            } = &mut self.incoming;
            let count = plaintext.len().min(into.len() - filled);
            into[filled..][..count].copy_from_slice(&buf[plaintext.start..][..count]);
            plaintext.start += count;
            filled += count;

            // Return the bytes that were read before reporting the end of the stream or an error.
            if filled == into.len() || (filled > 0 && end.is_some()) {
                return Poll::Ready(Ok(filled));
            }
            if let Some(end) = end {
                return Poll::Ready(end.clone().map(|()| 0).map_err(invalid));
            }

            match self.decrypt_next() {
                Ok(true) => {}
                Ok(false) if filled > 0 => return Poll::Ready(Ok(filled)),
                Ok(false) => ready!(self.incoming.poll_receive(socket, cx))?,
                Err(error) => self.incoming.end = Some(Err(error)),
            }
        }
    }

    /// Decrypts and processes the next record. Returns false if it has not arrived completely.
    fn decrypt_next(&mut self) -> Result<bool, rustls::Error> {
        let Incoming {
            keys,
            buf,
            plaintext,
            ciphertext,
            empty_records,
            end,
        } = &mut self.incoming;
        let Some(record) = keys.decrypt(&mut buf[ciphertext.clone()])? else {
            return Ok(false);
        };
        let start = ciphertext.start + HEADER_BYTES;
        let content = start..start + record.content_bytes;
        ciphertext.start += record.total_bytes;

        *empty_records = if record.kind == APPLICATION_DATA && !content.is_empty() {
            0
        } else {
            *empty_records + 1
        };
        if *empty_records > EMPTY_RECORDS_MAX {
            return Err(rustls::PeerMisbehaved::TooManyEmptyFragments.into());
        }

        match (record.kind, &buf[content.clone()]) {
            (APPLICATION_DATA, _) => *plaintext = content,
            (ALERT, [_, 0]) => *end = Some(Ok(())),
            (ALERT, [_, description]) => {
                return Err(rustls::Error::AlertReceived((*description).into()));
            }
            (HANDSHAKE, [KEY_UPDATE, 0, 0, 1, requested @ (0 | 1)]) => {
                self.outgoing.owes_update |= *requested == 1;
                *keys = self
                    .schedule
                    .next_receiving()
                    .map_err(|error| rustls::Error::General(error.to_string()))?;
            }
            // Earlier releases send session tickets, all in one record. Ignore them, because sessions are never
            // resumed.
            (HANDSHAKE, [NEW_SESSION_TICKET, ..])
                if matches!(self.schedule, KeySchedule::Client(_)) => {}
            _ => return Err(rustls::InvalidMessage::InvalidContentType.into()),
        }
        Ok(true)
    }

    /// Encrypts some of `bytes` into the send buffer, and returns the number of bytes consumed. If the send buffer is
    /// full, it is first written to the socket.
    ///
    /// # Errors
    /// Fails if the socket fails. Returns [`io::ErrorKind::BrokenPipe`] after [`Session::poll_close`].
    pub fn poll_write(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.outgoing.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        let mut written = 0;
        for piece in bytes.chunks(PLAINTEXT_BYTES) {
            // Leave room for a key update before the record.
            let needed = piece.len() + 2 * OVERHEAD_BYTES + OWN_KEY_UPDATE.len();
            if self.outgoing.buf.len() + needed > BUFFER_BYTES {
                if written > 0 {
                    break;
                }
                ready!(self.poll_flush(socket, cx))?;
            }

            // The key update is the last record that is encrypted with the old key.
            let outgoing = &mut self.outgoing;
            if outgoing.owes_update || outgoing.keys.records() >= RECORDS_PER_KEY {
                let next = self.schedule.next_sending()?;
                outgoing.push(HANDSHAKE, &OWN_KEY_UPDATE)?;
                outgoing.keys = next;
                outgoing.owes_update = false;
            }

            outgoing.push(APPLICATION_DATA, piece)?;
            written += piece.len();
        }
        Poll::Ready(Ok(written))
    }

    /// Buffers an authentic record of any content type, as a hostile peer could send it.
    #[cfg(fuzzing)]
    pub fn push_record(&mut self, kind: u8, content: &[u8]) -> io::Result<()> {
        self.outgoing.push(kind, content)
    }

    /// Makes the next write begin with a key update.
    #[cfg(fuzzing)]
    pub fn update_key(&mut self) {
        self.outgoing.owes_update = true;
    }

    /// Writes the send buffer to the socket.
    pub fn poll_flush(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let Outgoing { buf, sent, .. } = &mut self.outgoing;
        while *sent < buf.len() {
            match ready!(Pin::new(&mut *socket).poll_write(cx, &buf[*sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => *sent += count,
            }
        }

        *buf = Buf::empty();
        *sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Sends `close_notify`, and shuts down the sending direction.
    pub fn poll_close(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.outgoing.is_closed {
            ready!(self.poll_flush(socket, cx))?;
            self.outgoing.push(ALERT, &CLOSE_NOTIFY)?;
            self.outgoing.is_closed = true;
        }

        ready!(self.poll_flush(socket, cx))?;
        Pin::new(socket).poll_close(cx)
    }
}

impl Incoming {
    /// Receives more bytes, and appends them to the incomplete record. All plaintext must have been read.
    fn poll_receive(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buf.capacity() == 0 {
            self.buf = Buf::with_capacity(BUFFER_BYTES);
            self.buf.set_len(BUFFER_BYTES);
        }

        // Move the incomplete record to the start of the buffer, to make room.
        self.buf.copy_within(self.ciphertext.clone(), 0);
        self.plaintext = 0..0;
        self.ciphertext = 0..self.ciphertext.len();

        match ready!(Pin::new(socket).poll_read(cx, &mut self.buf[self.ciphertext.end..]))? {
            0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            count => self.ciphertext.end += count,
        }
        Poll::Ready(Ok(()))
    }
}

impl Outgoing {
    fn push(&mut self, kind: u8, content: &[u8]) -> io::Result<()> {
        if self.buf.capacity() == 0 {
            self.buf = Buf::with_capacity(BUFFER_BYTES);
            self.buf.set_len(SEND_OFFSET);
            self.sent = SEND_OFFSET;
        }
        self.keys.encrypt(kind, content, &mut self.buf)
    }
}
