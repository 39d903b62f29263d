//! Opens authenticated connections to other members, and makes control calls to them.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Stream, resolve, timeout};
use engine::transport::wire;
use futures_lite::future;
use raft::state::generation::GENERATION;
use raft::state::record::MemberRecord;

use super::address_book::AddressBook;
use super::server::with_timeout;
use super::tls::{self, ClusterKeys};
use super::{
    CALL_BYTES_MAX, Hello, PURPOSE_CONTROL, REPLY_BYTES_MAX, RpcKind, decode_reply, encode,
};
use crate::identity::NodeRecord;

/// The time limit of a connection attempt, including the exchange of hellos.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit of a control call to another member, including the connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The connect timeout for each address of a host name except the last, and for the address at which a member was last
/// seen.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the advertised address is tried before the last seen address is tried too. RFC 8305 recommends this delay
/// between two attempts.
const HEAD_START: Duration = Duration::from_millis(250);

/// Resolves `HOST:PORT`, and connects to the first of its addresses that accepts the connection.
async fn dial(address: &str) -> io::Result<Stream> {
    let addresses = resolve(address).await?;
    let (last, others) = addresses
        .split_last()
        .ok_or(io::ErrorKind::AddrNotAvailable)?;

    for other in others {
        match with_timeout(ADDRESS_TIMEOUT, Stream::connect(*other)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => tracing::debug!("cannot connect to {address} at {other}: {error}"),
        }
    }
    Stream::connect(*last).await
}

/// Returns the result of the attempt that succeeds first, or the error of `preferred` if both fail. `fallback` begins
/// when `preferred` has failed or has used up its head start.
async fn first_success<T>(
    preferred: impl Future<Output = io::Result<T>>,
    fallback: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    enum Finished<T> {
        Preferred(io::Result<T>),
        Fallback(io::Result<T>),
    }

    let mut preferred = pin!(preferred);
    let mut fallback = pin!(fallback);
    let finished = match timeout(HEAD_START, &mut preferred).await {
        Ok(result) => Finished::Preferred(result),
        Err(_) => {
            let preferred = async { Finished::Preferred(preferred.as_mut().await) };
            let fallback = async { Finished::Fallback(fallback.as_mut().await) };
            future::or(preferred, fallback).await
        }
    };

    match finished {
        Finished::Preferred(Ok(value)) | Finished::Fallback(Ok(value)) => Ok(value),
        Finished::Preferred(Err(error)) => fallback.await.map_err(|_| error),
        Finished::Fallback(Err(_)) => preferred.await,
    }
}

/// Connects this node to other members.
pub struct Dialler {
    keys: Arc<ClusterKeys>,
    /// The fields that all hellos from this core share.
    hello: Hello,
    address_book: AddressBook,
}

impl Dialler {
    /// Creates the dialler of one core of the node that `record` describes. `nonce` identifies this process.
    pub fn new(
        keys: Arc<ClusterKeys>,
        record: &NodeRecord,
        core: usize,
        cores: usize,
        nonce: u64,
    ) -> Dialler {
        let hello = Hello {
            cluster: record.cluster.clone(),
            node: record.node.clone(),
            nonce,
            timeline: record.timeline,
            cores: cores as u32,
            number: record.number().into(),
            core: core as u32,
            generation: GENERATION,
            ..Hello::default()
        };

        Dialler {
            keys,
            hello,
            address_book: AddressBook::default(),
        }
    }

    /// Makes the dialler also try the addresses in `address_book`.
    pub(super) fn with_address_book(self, address_book: AddressBook) -> Dialler {
        Dialler {
            address_book,
            ..self
        }
    }

    /// Connects to a member for a purpose such as [`super::PURPOSE_RAFT`], and returns the stream and the member's
    /// hello. The peer must present the member's pinned key.
    ///
    /// # Errors
    /// Fails if the connection fails, if the peer is not that member, or if the peer rejects this node.
    pub async fn connect(
        &self,
        address: &str,
        member: &MemberRecord,
        purpose: u32,
        last_seen: Option<raft::LastSeen>,
    ) -> io::Result<(Stream, Hello)> {
        let node = NodeId(member.node_id.to_bytes());
        let connect = async {
            let mut stream = self.open(address, member).await?;

            let own_hello = Hello {
                purpose,
                last_seen,
                ..self.hello.clone()
            };
            stream
                .write_all(&encode(RpcKind::Hello, &own_hello))
                .await?;
            let (kind, body) = wire::receive(&mut stream, CALL_BYTES_MAX).await?;
            let hello: Hello = decode_reply(kind, &body, RpcKind::Hello as u16)?;

            // The simulator's TLS verifies nothing, so in the simulator only the hello identifies the peer.
            if hello.node != node.0 {
                return Err(io::Error::other(format!(
                    "the node at {address} is not {node}"
                )));
            }
            if hello.timeline != self.hello.timeline {
                return Err(io::Error::other(super::OTHER_TIMELINE));
            }

            Ok((stream, hello))
        };
        with_timeout(CONNECT_TIMEOUT, connect).await
    }

    /// Sends an encoded request to a member over a new control connection, and returns the response of kind `expected`.
    ///
    /// # Errors
    /// Fails if the connection fails, if the member responds with an error, or if the call exceeds `CALL_TIMEOUT`.
    pub async fn call<M: prost::Message + Default>(
        &self,
        member: &MemberRecord,
        request: &[u8],
        expected: u16,
    ) -> io::Result<M> {
        let call = async {
            let (mut stream, _) = self
                .connect(&member.address, member, PURPOSE_CONTROL, None)
                .await?;
            stream.write_all(request).await?;
            let (kind, body) = wire::receive(&mut stream, REPLY_BYTES_MAX).await?;
            decode_reply(kind, &body, expected)
        };
        with_timeout(CALL_TIMEOUT, call).await
    }

    /// Opens a TLS connection to a member at its advertised address, or failing that, at the address where it was last
    /// seen.
    async fn open(&self, address: &str, member: &MemberRecord) -> io::Result<Stream> {
        let at_advertised = async { self.secure(dial(address).await?, address, member).await };
        let Some(last_seen) = self.address_book.last_seen_at(member) else {
            return at_advertised.await;
        };

        // An old address may now belong to another process, so an attempt counts as successful only after the
        // handshake.
        let at_last_seen = async {
            let stream = with_timeout(ADDRESS_TIMEOUT, Stream::connect(last_seen)).await?;
            self.secure(stream, &last_seen.to_string(), member).await
        };
        Box::pin(first_success(at_advertised, at_last_seen)).await
    }

    /// Performs the TLS handshake with the peer at `address`, which must present the member's pinned key.
    async fn secure(
        &self,
        stream: Stream,
        address: &str,
        member: &MemberRecord,
    ) -> io::Result<Stream> {
        let name = tls::name(NodeId(member.node_id.to_bytes()))?;
        let stream = stream.connect_tls(self.keys.client(), name).await?;

        if !member.has_key(&tls::peer_key(&stream)) {
            return Err(io::Error::other(format!(
                "the certificate at {address} does not have the pinned key of {}",
                member.name
            )));
        }
        Ok(stream)
    }
}
