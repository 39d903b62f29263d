//! Opens authenticated connections to other members, and makes control calls to them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Stream, resolve};
use engine::transport::wire;
use raft::state::record::MemberRecord;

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

/// The connect timeout for each address of a host name except the last.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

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

/// Connects this node to other members.
pub struct Dialler {
    keys: Arc<ClusterKeys>,
    /// The fields that all hellos from this core share.
    hello: Hello,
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
            ..Hello::default()
        };
        Dialler { keys, hello }
    }

    /// Connects to a member for a purpose such as [`super::PURPOSE_RAFT`], and returns the stream and the member's
    /// hello. The peer must present the member's pinned key.
    ///
    /// # Errors
    /// The connection fails, the peer is not that member, or the peer refuses this node.
    pub async fn connect(
        &self,
        address: &str,
        member: &MemberRecord,
        purpose: u32,
        last_seen: Option<raft::LastSeen>,
    ) -> io::Result<(Stream, Hello)> {
        let node = NodeId(member.node_id.to_bytes());
        let connect = async {
            let stream = dial(address).await?;
            let mut stream = stream
                .connect_tls(self.keys.client(), tls::name(node)?)
                .await?;
            if !member.has_key(&tls::peer_key(&stream)) {
                return Err(io::Error::other(format!(
                    "the certificate at {address} does not have the pinned key of {}",
                    member.name
                )));
            }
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
            // Simulated TLS verifies nothing, so there only the hello identifies the peer.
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
    /// The connection fails, the member responds with an error, or the call exceeds `CALL_TIMEOUT`.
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
}
