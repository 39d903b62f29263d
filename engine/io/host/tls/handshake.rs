//! Drives rustls's unbuffered handshake over a socket, and turns its result into a [`Session`].
//!
//! Records are read one at a time, so that all data after the handshake stays in the socket. The rustls configuration
//! must allow only TLS 1.3, and must enable secret extraction. The caller applies the timeout.

use std::io;
use std::ops::Deref;
use std::sync::Arc;

use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::pki_types::ServerName;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{ClientConfig, CommonState, ExtractedSecrets, ProtocolVersion, ServerConfig};

use super::record::{HEADER_BYTES, Keys, invalid, record_bytes};
use super::{Incoming, KeySchedule, Outgoing, Session};
use crate::buf::Buf;

/// Maximum number of bytes that the peer may send during a handshake.
const HANDSHAKE_BYTES: usize = 64 << 10;

/// Performs the client side of a handshake. `name` is the expected name of the server.
pub async fn connect(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<Session> {
    let connection = UnbufferedClientConnection::new(config, name).map_err(invalid)?;
    run(connection, socket).await
}

/// Performs the server side of a handshake.
pub async fn accept(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    config: Arc<ServerConfig>,
) -> io::Result<Session> {
    let connection = UnbufferedServerConnection::new(config).map_err(invalid)?;
    run(connection, socket).await
}

/// The methods that rustls provides for both clients and servers, but not in a common trait.
trait Side: Deref<Target: Deref<Target = CommonState>> {
    type Data;
    const SCHEDULE: fn(KernelConnection<Self::Data>) -> KeySchedule;

    fn process<'a>(&'a mut self, input: &'a mut [u8]) -> UnbufferedStatus<'a, 'a, Self::Data>;
    fn finish(self) -> Result<(ExtractedSecrets, KernelConnection<Self::Data>), rustls::Error>;
}

macro_rules! side {
    ($connection:ty, $data:ty, $schedule:expr) => {
        impl Side for $connection {
            type Data = $data;
            const SCHEDULE: fn(KernelConnection<$data>) -> KeySchedule = $schedule;

            fn process<'a>(&'a mut self, input: &'a mut [u8]) -> UnbufferedStatus<'a, 'a, $data> {
                self.process_tls_records(input)
            }

            fn finish(self) -> Result<(ExtractedSecrets, KernelConnection<$data>), rustls::Error> {
                self.dangerous_into_kernel_connection()
            }
        }
    };
}

side!(
    UnbufferedClientConnection,
    ClientConnectionData,
    KeySchedule::Client
);
side!(
    UnbufferedServerConnection,
    ServerConnectionData,
    KeySchedule::Server
);

async fn run<C: Side>(
    mut connection: C,
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Session> {
    let mut input = Vec::new();
    let mut output = Vec::new();
    let mut received = 0;

    loop {
        match step(&mut connection, &mut input, &mut output) {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => {
                // Only fetch the queued alert: rustls may panic if it parses input again after an error.
                while connection.wants_write()
                    && step(&mut connection, &mut input, &mut output).is_ok()
                {}
                // The alert only tells the peer the reason, so a failure to send it must not hide the original error.
                socket.write_all(&output).await.ok();
                return Err(invalid(error));
            }
        }

        socket.write_all(&std::mem::take(&mut output)).await?;
        if !connection.is_handshaking() {
            break;
        }

        let mut header = [0; HEADER_BYTES];
        socket.read_exact(&mut header).await?;
        // TLS's content types are 20 to 23. Reject other protocols immediately. Otherwise their bytes would be taken
        // for a record length, and the handshake would wait for that much data.
        if !(20..=23).contains(&header[0]) {
            return Err(invalid(rustls::InvalidMessage::InvalidContentType.into()));
        }

        let start = input.len();
        let length = record_bytes(&header).map_err(invalid)?;
        received += length;
        if received > HANDSHAKE_BYTES {
            return Err(invalid(
                rustls::InvalidMessage::HandshakePayloadTooLarge.into(),
            ));
        }

        input.extend(header);
        input.resize(start + length, 0);
        socket
            .read_exact(&mut input[start + HEADER_BYTES..])
            .await?;
    }

    if !input.is_empty() || connection.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
        return Err(invalid(
            rustls::PeerMisbehaved::KeyEpochWithPendingFragment.into(),
        ));
    }

    let peer_certificate = connection
        .peer_certificates()
        .and_then(<[_]>::first)
        .cloned();
    let protocol = connection.alpn_protocol().map(<[u8]>::to_vec);
    let (ExtractedSecrets { tx, rx }, schedule) = connection.finish().map_err(invalid)?;

    let incoming = Incoming {
        keys: Keys::new(rx)?,
        buf: Buf::empty(),
        plaintext: 0..0,
        ciphertext: 0..0,
        empty_records: 0,
        end: None,
    };
    let outgoing = Outgoing {
        keys: Keys::new(tx)?,
        buf: Buf::empty(),
        sent: 0,
        owes_update: false,
        is_closed: false,
    };

    Ok(Session {
        peer_certificate,
        protocol,
        schedule: C::SCHEDULE(schedule),
        incoming,
        outgoing,
    })
}

/// Lets rustls consume some of `input`, or append a record to `output`. Returns false if it needs more input, or the
/// handshake is complete.
fn step(
    connection: &mut impl Side,
    input: &mut Vec<u8>,
    output: &mut Vec<u8>,
) -> Result<bool, rustls::Error> {
    let UnbufferedStatus { discard, state } = connection.process(input);
    let has_progressed = match state? {
        ConnectionState::EncodeTlsData(mut record) => {
            let start = output.len();
            if let Err(EncodeError::InsufficientSize(size)) = record.encode(&mut []) {
                output.resize(start + size.required_size, 0);
                record
                    .encode(&mut output[start..])
                    .map_err(|_| rustls::Error::EncryptError)?;
            }
            true
        }
        ConnectionState::TransmitTlsData(transmit) => {
            transmit.done();
            true
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => false,
        _ => return Err(rustls::Error::HandshakeNotComplete),
    };

    input.drain(..discard);
    Ok(has_progressed)
}
