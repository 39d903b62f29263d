//! The server of the cluster port: authenticates each connection, then serves its calls or hands it over as a link.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Event, Listener, Stream, sleep, spawn_urgent, timeout, yield_if_needed};
use engine::transport::wire;
use futures_lite::future;
use prost::Message;
use raft::state::audit::{Actor, Route};
use raft::state::generation::GENERATION;
use s3::accept::{Connections, Slot};

use super::discovery::{self, ClusterSecret};
use super::join_server::{self, Admission, Candidate};
use super::tls::{self, ClusterKeys};
use super::{
    CALL_BYTES_MAX, ErrorCode, Hello, MemberList, PURPOSE_CONTROL, PURPOSE_DATA, PURPOSE_RAFT,
    RpcError, RpcKind, RpcResult, encode,
};
use crate::identity::NodeRecord;
use crate::telemetry::event_log::{AUDIT, REFUSAL};

/// The time limit of a handshake, a hello, and each reply.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle between calls.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of connections that have not shown a member's certificate.
const UNAUTHENTICATED_MAX: usize = 64;
/// The delay after a failed accept, which usually means that the process is out of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The node behind the cluster port.
pub(crate) trait Handler: 'static {
    /// Decides whether a peer with this hello and public key is a member. Returns the fields to add to the server's
    /// hello.
    async fn authorize(&self, hello: &Hello, key: &[u8]) -> RpcResult<Hello>;

    /// Takes over an authorised connection whose purpose is not control calls.
    fn adopt(&self, hello: Hello, stream: Stream);

    /// Returns the current members.
    fn members(&self) -> MemberList;

    /// Commits a new member. A candidate that retries with the same id and key gets the same number.
    async fn admit(&self, candidate: Candidate) -> RpcResult<Admission>;

    /// Runs an admin operation for an authorised peer, and returns the encoded response. `caller` describes the peer
    /// for the audit log. `key` is the peer's public key, or `None` if the peer uses this node's own key.
    async fn call(
        &self,
        caller: &Actor,
        key: Option<&[u8]>,
        kind: u16,
        body: &[u8],
    ) -> RpcResult<Vec<u8>>;
}

/// The cluster port of a node.
pub(crate) struct Server<H> {
    /// The node's identity.
    pub record: NodeRecord,
    /// The node's number of cores.
    pub cores: u16,
    /// The node's TLS configuration.
    pub keys: Arc<ClusterKeys>,
    /// The secret with which new nodes obtain a token, if this node has one.
    pub secret: Option<ClusterSecret>,
    /// Handles the requests.
    pub handler: H,
}

impl<H: Handler> Server<H> {
    /// Serves the cluster port on this core, with one task per connection. Never returns.
    pub async fn run(self, listener: Listener) {
        let server = Rc::new(self);
        let mut connections = Connections::new("cluster", UNAUTHENTICATED_MAX);
        loop {
            let stream = match listener.accept().await {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!("cannot accept a connection on the cluster port: {error}");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };

            // Yield, so that a flood of connections cannot keep the core from its other work.
            yield_if_needed().await;

            // Make room for the connection by evicting other unauthenticated connections, if there are too many.
            let slot = Arc::<Slot>::default();
            slot.set_address(stream.peer_addr().ok());
            let evicted = Rc::new(Event::new());
            for other in connections.add(&slot, evicted.clone()) {
                other.notify();
            }

            let server = server.clone();
            let connection = async move {
                // A peer that disconnects or misbehaves affects only its own connection.
                if let Err(error) = server.connection(stream, slot).await {
                    tracing::debug!("a connection to the cluster port ended: {error}");
                }
            };
            spawn_urgent(future::or(connection, async move { evicted.wait().await }));
        }
    }

    async fn connection(&self, stream: Stream, slot: Arc<Slot>) -> io::Result<()> {
        let peer = stream.peer_addr().ok();
        let mut stream = self.handshake(stream, peer).await?;
        let has_certificate = tls::has_certificate(&stream);
        if !has_certificate && !tls::is_applicant(&stream) {
            log_refusal(peer, &"the peer has no certificate");
            return Ok(());
        }

        let (kind, body) =
            with_timeout(EXCHANGE_TIMEOUT, wire::receive(&mut stream, CALL_BYTES_MAX)).await?;

        // A node without a certificate may send one request, either to join or to obtain a token.
        if !has_certificate {
            let reply = match wire::kind(kind)? {
                RpcKind::Join => join_server::admit(&body, self)
                    .await
                    .map(|joined| encode(RpcKind::Joined, &joined)),
                RpcKind::Discover => {
                    discovery::answer_as_member(&body, self.secret.as_ref(), &self.keys.identity())
                }
                _ => {
                    Err(ErrorCode::Denied
                        .with("this call is for members only: join the cluster first"))
                }
            };
            let reply =
                reply.inspect_err(|error| log_refusal(peer, &format_args!("cannot join: {error}")));
            return reply_and_close(&mut stream, reply).await;
        }

        let hello = match self.check_hello(&stream, kind, &body) {
            Ok(hello) => hello,
            Err(error) => return refuse(&mut stream, error).await,
        };

        // Release the slot before authorising. A data link waits there for the member's Raft link, which may need the
        // slot.
        drop(slot);
        let key = tls::peer_key(&stream);
        let reply = match self.authorize(&hello, &key).await {
            Ok(reply) => reply,
            Err(error) => return refuse(&mut stream, error).await,
        };

        let own_hello = Hello {
            cluster: self.record.cluster.clone(),
            node: self.record.node.clone(),
            purpose: hello.purpose,
            timeline: self.record.timeline,
            cores: self.cores.into(),
            number: self.record.number().into(),
            generation: GENERATION,
            ..reply
        };
        if own_hello.duplicate {
            return reply_and_close(&mut stream, Ok(encode(RpcKind::Hello, &own_hello))).await;
        }
        with_timeout(
            EXCHANGE_TIMEOUT,
            stream.write_all(&encode(RpcKind::Hello, &own_hello)),
        )
        .await?;

        if hello.purpose != PURPOSE_CONTROL {
            self.handler.adopt(hello, stream);
            return Ok(());
        }

        // A control connection carries one call at a time, until a call fails or the connection becomes idle.
        let caller = describe_caller(&hello, &stream, &self.handler.members());
        let foreign_key = (hello.node != self.record.node).then_some(&key[..]);
        loop {
            let (kind, body) =
                with_timeout(IDLE_TIMEOUT, wire::receive(&mut stream, CALL_BYTES_MAX)).await?;

            // Authorise every call, because the caller may have been removed since its last call.
            let reply = match self.authorize(&hello, &key).await {
                Ok(_) if kind == RpcKind::ListMembers as u16 => {
                    Ok(encode(RpcKind::MemberList, &self.handler.members()))
                }
                Ok(_) if kind == RpcKind::GetCaKey as u16 => self.ca_key(&body),
                Ok(_) => self.handler.call(&caller, foreign_key, kind, &body).await,
                Err(error) => Err(error),
            };

            match reply {
                Ok(reply) => with_timeout(EXCHANGE_TIMEOUT, stream.write_all(&reply)).await?,
                error => return reply_and_close(&mut stream, error).await,
            }
        }
    }

    async fn handshake(&self, stream: Stream, peer: Option<SocketAddr>) -> io::Result<Stream> {
        let accepted = stream.accept_cluster_tls(self.keys.server());
        let result = with_timeout(EXCHANGE_TIMEOUT, accepted).await;

        // Log only TLS errors. A probe that merely connects and disconnects was not rejected.
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::InvalidData
        {
            log_refusal(peer, error);
        }
        result
    }

    /// Handles [`RpcKind::GetCaKey`].
    fn ca_key(&self, request: &[u8]) -> RpcResult<Vec<u8>> {
        let ca = self.keys.identity().ca_of(&String::decode(request)?);
        let ca = ca.ok_or_else(|| {
            ErrorCode::NotFound.with("this node does not have the key of that CA")
        })?;
        Ok(encode(RpcKind::CaKey, &ca.key()))
    }

    /// Decodes the client's hello, and checks it against the client's certificate.
    fn check_hello(&self, stream: &Stream, kind: u16, body: &[u8]) -> RpcResult<Hello> {
        if kind != RpcKind::Hello as u16 {
            return Err(ErrorCode::InvalidRequest.with("a connection must begin with a hello"));
        }
        let hello = Hello::decode(body)?;

        if hello.cluster != self.record.cluster {
            let cluster = self.record.cluster_id();
            return Err(
                ErrorCode::Denied.with(format!("this node belongs to the cluster {cluster}"))
            );
        }

        let node = NodeId(hello.node.as_slice().try_into().unwrap_or_default());
        if !tls::is_node(stream, node) {
            return Err(ErrorCode::Denied.with(format!(
                "your certificate does not belong to the node {node}"
            )));
        }

        if hello.timeline != self.record.timeline {
            return Err(ErrorCode::Denied.with(super::OTHER_TIMELINE));
        }

        match hello.purpose {
            PURPOSE_CONTROL | PURPOSE_RAFT | PURPOSE_DATA => Ok(hello),
            other => {
                Err(ErrorCode::InvalidRequest.with(format!("unknown connection purpose {other}")))
            }
        }
    }

    async fn authorize(&self, hello: &Hello, key: &[u8]) -> RpcResult<Hello> {
        let verdict = timeout(EXCHANGE_TIMEOUT, self.handler.authorize(hello, key)).await;
        verdict.unwrap_or_else(|_| Err(ErrorCode::Unavailable.with("the handshake timed out")))
    }
}

/// Describes a caller: the user that it claims to be, the member whose certificate it has, and its address.
fn describe_caller(hello: &Hello, stream: &Stream, members: &MemberList) -> Actor {
    let member = members
        .members
        .values()
        .find(|member| member.node_id.to_bytes()[..] == hello.node[..]);
    let node = member.map_or_else(|| hex::encode(&hello.node), |member| member.name.clone());

    let user: String = hello
        .user
        .chars()
        .filter(|letter| letter.is_ascii_graphic() || *letter == ' ')
        .take(100)
        .collect();
    let user = if user.is_empty() { "a program" } else { &user };

    Actor {
        route: Route::Node.into(),
        is_session: false,
        key: String::new(),
        person: format!("{user} with the certificate of {node}"),
        address: address_of(stream.peer_addr().ok()),
    }
}

/// Returns a peer's IP address, or an empty string if the address is unknown.
fn address_of(peer: Option<SocketAddr>) -> String {
    let address = peer.map(|peer| peer.ip().to_canonical().to_string());
    address.unwrap_or_default()
}

fn log_refusal(peer: Option<SocketAddr>, reason: &dyn Display) {
    tracing::warn!(
        name: REFUSAL,
        target: AUDIT,
        port = "cluster",
        caller = address_of(peer),
        %reason,
        "the cluster port refused a peer"
    );
}

/// Rejects a peer that has a certificate.
async fn refuse(stream: &mut Stream, error: RpcError) -> io::Result<()> {
    // Only a denial goes to the audit log. The other errors close a member's connection while this node is starting or
    // has no quorum.
    if error.code() == ErrorCode::Denied {
        log_refusal(stream.peer_addr().ok(), &error);
    }
    reply_and_close(stream, Err(error)).await
}

/// Sends the last response of a connection, and closes it.
async fn reply_and_close(stream: &mut Stream, reply: RpcResult<Vec<u8>>) -> io::Result<()> {
    let reply = reply.unwrap_or_else(|error| encode(RpcKind::Error, &error));
    let send_and_close = async {
        stream.write_all(&reply).await?;
        stream.close().await
    };
    with_timeout(EXCHANGE_TIMEOUT, send_and_close).await
}

/// Awaits a future, or fails with [`io::ErrorKind::TimedOut`] after `limit`.
pub async fn with_timeout<T>(
    limit: Duration,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, future)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
