//! A blocking client of the cluster port, with which CLI commands call one node.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Instant, now};
use engine::transport::wire::{Fault, HEAD_BYTES, Head};
use prost::Message;
use raft::state::record::MemberRecord;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::{
    ErrorCode, Hello, PURPOSE_CONTROL, REPLY_BYTES_MAX, RpcError, RpcKind, check_reply, encode, tls,
};
use crate::error::{Error, Result};
use crate::identity::{Identity, public_key};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The total time limit of the handshake and all responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether a request can change the cluster. This decides what the user is advised to do if the response is lost.
#[derive(Clone, Copy)]
pub enum Effect {
    /// The request changes nothing.
    ReadOnly,
    /// The request may change the cluster.
    MayChange,
}

impl Effect {
    /// Returns the advice for the user when the node may have received the request, but has not responded.
    pub fn advice(self) -> &'static str {
        match self {
            Effect::ReadOnly => "check the node and its log",
            Effect::MayChange => "check whether the command took effect",
        }
    }
}

/// Sends an encoded request to the node that `identity` belongs to, and returns the body of the response, which must
/// have the message kind `expected`. `limit` is the time that the node may spend on the request.
///
/// # Errors
/// Returns `Error::Refused` if the node is unreachable or temporarily unavailable, `Error::Usage` if the request is
/// invalid or its target does not exist, and `Error::Failed` if the node rejects the request for another reason.
pub fn call_at(
    identity: &Identity,
    address: SocketAddr,
    request: &[u8],
    expected: u16,
    limit: Duration,
    effect: Effect,
) -> Result<Vec<u8>> {
    let address = dial_address(address);
    let hello = Hello {
        cluster: identity.record.cluster.clone(),
        node: identity.record.node.clone(),
        purpose: PURPOSE_CONTROL,
        timeline: identity.record.timeline,
        user: describe_user(),
        ..Hello::default()
    };

    let socket = dial(address).map_err(|error| cannot_connect(address, error))?;
    let mut connection = Connection::new(socket, tls::client(identity)?, identity.record.node_id())
        .map_err(|error| call_failed(address, error))?;
    let node_hello = connection
        .call::<Hello>(&encode(RpcKind::Hello, &hello), RpcKind::Hello as u16)
        .map_err(|error| call_failed(address, error))?;

    // Version 0.4 reports no generation, and accepts no JSON.
    if expected == RpcKind::JsonReply as u16 && node_hello.generation == 0 {
        return Err(Error::failed(format!(
            "the node at {address} still runs an earlier version of hamster, which does not understand this command: \
             restart the node when `hamster can-stop` allows it, or run the command on an upgraded node"
        )));
    }

    connection.extend_deadline(limit);
    connection
        .call_for_body(request, expected)
        .map_err(|error| request_failed(address, error, effect))
}

/// Classifies the failure of a request that the node may have received.
fn request_failed(address: SocketAddr, error: io::Error, effect: Effect) -> Error {
    if RpcError::from_io(&error).is_some() {
        return call_failed(address, error);
    }

    let cause = match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            "it may be frozen or overloaded".to_owned()
        }
        io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof => {
            "it closed the connection".to_owned()
        }
        _ => error.to_string(),
    };

    Error::refused(format!(
        "no response from the node at {address} ({cause}): {}",
        effect.advice()
    ))
}

fn cannot_connect(address: SocketAddr, error: io::Error) -> Error {
    Error::refused(format!(
        "cannot connect to the node at {address} ({error}): start its service, or repeat the `hamster serve` \
         command with which it was started"
    ))
}

/// Classifies the failure of a call, which decides the exit code.
fn call_failed(address: SocketAddr, error: io::Error) -> Error {
    let code = RpcError::from_io(&error).map(RpcError::code);
    match (code, error.kind()) {
        (Some(ErrorCode::InvalidRequest | ErrorCode::NotFound), _) => {
            Error::usage(error.to_string())
        }
        (Some(ErrorCode::Unavailable), _) => Error::refused(error.to_string()),
        (Some(_), _) => Error::failed(error.to_string()),
        (None, io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => Error::refused(format!(
            "the node at {address} did not respond in time: it may be frozen or overloaded"
        )),
        // The kernel closes a node's port shortly after the process has exited.
        (None, io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof) => {
            cannot_connect(address, error)
        }
        (None, _) => Error::refused(format!("no response from the node at {address}: {error}")),
    }
}

/// Describes the user of this process.
fn describe_user() -> String {
    let name = ["SUDO_USER", "USER"]
        .into_iter()
        .find_map(|variable| std::env::var(variable).ok());
    format!(
        "{} (uid {}, pid {})",
        name.as_deref().unwrap_or("a user"),
        rustix::process::getuid().as_raw(),
        std::process::id()
    )
}

/// A socket with an overall deadline, which a slow sender cannot extend.
pub struct Socket {
    tcp: TcpStream,
    deadline: Instant,
}

/// Connects to the first address that accepts the connection.
pub fn dial(addresses: impl ToSocketAddrs) -> io::Result<Socket> {
    let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses.to_socket_addrs()? {
        connected = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        if connected.is_ok() {
            break;
        }
    }
    Socket::new(connected?)
}

impl Socket {
    /// Wraps a connection, and sets its deadline to `RESPONSE_TIMEOUT` from now.
    pub(super) fn new(tcp: TcpStream) -> io::Result<Socket> {
        tcp.set_nodelay(true)?;
        Ok(Socket {
            tcp,
            deadline: now() + RESPONSE_TIMEOUT,
        })
    }

    /// Moves the deadline to `limit` from now.
    pub(super) fn with_time_limit(self, limit: Duration) -> Socket {
        Socket {
            deadline: now() + limit,
            ..self
        }
    }

    /// Returns this machine's address on the connection.
    pub fn local_ip(&self) -> io::Result<IpAddr> {
        Ok(self.tcp.local_addr()?.ip())
    }

    fn apply_deadline(&self) -> io::Result<&TcpStream> {
        let time_left = self.deadline - now();
        if time_left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.tcp.set_read_timeout(Some(time_left))?;
        self.tcp.set_write_timeout(Some(time_left))?;
        Ok(&self.tcp)
    }
}

impl Read for Socket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.apply_deadline()?.read(bytes)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.apply_deadline()?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A TLS connection to an authenticated node.
pub struct Connection {
    stream: StreamOwned<ClientConnection, Socket>,
}

impl Connection {
    /// Performs the handshake with a node.
    pub fn new(
        mut socket: Socket,
        config: Arc<ClientConfig>,
        node: NodeId,
    ) -> io::Result<Connection> {
        let mut session =
            ClientConnection::new(config, tls::name(node)?).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut socket)?;
        }

        Ok(Connection {
            stream: StreamOwned::new(session, socket),
        })
    }

    /// Returns the public key in the node's certificate.
    pub fn peer_key(&self) -> Vec<u8> {
        self.stream
            .conn
            .peer_certificates()
            .and_then(|chain| public_key(chain.first()?))
            .unwrap_or_default()
    }

    /// Gives the node `limit` to handle the next request, in addition to `RESPONSE_TIMEOUT`.
    pub fn extend_deadline(&mut self, limit: Duration) {
        self.stream.sock.deadline = now() + RESPONSE_TIMEOUT + limit;
    }

    /// Sends an encoded request and returns the response of kind `expected`.
    pub fn call<M: Message + Default>(&mut self, request: &[u8], expected: u16) -> io::Result<M> {
        let body = self.call_for_body(request, expected)?;
        Ok(M::decode(&body[..]).map_err(|_| Fault::Body)?)
    }

    /// Like [`Connection::call`], but returns the body of the response without decoding it.
    fn call_for_body(&mut self, request: &[u8], expected: u16) -> io::Result<Vec<u8>> {
        self.stream.write_all(request)?;
        self.stream.flush()?;
        let (kind, body) = receive(&mut self.stream, REPLY_BYTES_MAX)?;
        check_reply(kind, &body, expected)?;
        Ok(body)
    }
}

/// Reads one message of at most `limit` bytes, and returns its kind and its body.
pub(super) fn receive(stream: &mut impl Read, limit: usize) -> io::Result<(u16, Vec<u8>)> {
    let mut head = [0; HEAD_BYTES];
    stream.read_exact(&mut head)?;
    let head = Head::decode(head, limit)?;

    let mut body = vec![0; head.length];
    stream.read_exact(&mut body)?;
    head.check(&body)?;
    Ok((head.kind, body))
}

/// Whether the member with this id answers at `address`, and has a certificate that `identity` trusts.
pub fn answers(identity: &Identity, address: &str, node: NodeId) -> bool {
    let Ok(config) = tls::client(identity) else {
        return false;
    };
    let Ok(socket) = dial(address) else {
        return false;
    };
    Connection::new(socket.with_time_limit(CONNECT_TIMEOUT), config, node).is_ok()
}

/// Returns the public key of the node that answers at `address`, without verifying its certificate.
pub fn key_at(address: &str) -> Option<Vec<u8>> {
    let socket = dial(address).ok()?.with_time_limit(CONNECT_TIMEOUT);
    let config = tls::discovering_client().ok()?;
    let connection = Connection::new(socket, config, NodeId::default()).ok()?;
    Some(connection.peer_key())
}

/// Returns the address to dial for a listen address: the wildcard address becomes loopback.
pub fn dial_address(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        return SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), address.port());
    }
    address
}

/// Whether a connection to the address is refused. Blocks for up to a second.
pub fn is_closed(address: SocketAddr) -> bool {
    std::net::TcpStream::connect_timeout(&dial_address(address), Duration::from_secs(1))
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Whether a member is running: a node answers at its address, with the member's recorded key or with a certificate
/// that `identity` trusts. Blocks.
pub fn is_running(member: &MemberRecord, identity: Option<&Identity>) -> bool {
    let Some(key) = key_at(&member.address) else {
        return false;
    };
    if key == member.public_key {
        return true;
    }

    let id = NodeId(member.node_id.to_bytes());
    identity.is_some_and(|identity| answers(identity, &member.address, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: `key create` reported that it could not connect, although the key was created.
    #[test]
    fn a_request_without_a_response_has_an_unknown_outcome() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        for kind in [io::ErrorKind::UnexpectedEof, io::ErrorKind::TimedOut] {
            let message = request_failed(address, kind.into(), Effect::MayChange).to_string();
            assert!(message.ends_with("took effect"), "{message}");
        }
    }
}
