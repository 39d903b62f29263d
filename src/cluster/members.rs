//! Connections to other members, for those who have something to say to them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Stream, resolve};
use engine::transport::wire;
use raft::state::record::MemberRecord;

use super::server::in_time;
use super::tls::{self, ClusterKeys};
use super::{CALL_BYTES_MAX, Hello, Kind, PURPOSE_CONTROL, REPLY_BYTES_MAX, decode_reply, encode};
use crate::identity::NodeRecord;

/// How long a member may take to answer the hello.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit of a control call to another member, including the connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an address of a host name may take to connect, if the name has further addresses.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// Resolves `HOST:PORT`, and connects to the first of its addresses that answers.
async fn dial(address: &str) -> io::Result<Stream> {
    let addresses = resolve(address).await?;
    let (last, others) = addresses.split_last().ok_or(io::ErrorKind::AddrNotAvailable)?;
    for other in others {
        match in_time(ADDRESS_TIMEOUT, Stream::connect(*other)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => tracing::debug!("cannot connect to {address} at {other}: {error}"),
        }
    }
    Stream::connect(*last).await
}

/// Connects this node to other members.
pub struct Members {
    keys: Arc<ClusterKeys>,
    /// What this node says first.
    hello: Hello,
}

impl Members {
    /// For a core of the node of this record, which has so many cores. `process` is the nonce of this process.
    pub fn new(
        keys: Arc<ClusterKeys>,
        record: &NodeRecord,
        core: usize,
        cores: usize,
        process: u64,
    ) -> Members {
        let hello = Hello {
            cluster: record.cluster.clone(),
            node: record.node.clone(),
            process,
            cores: cores as u32,
            number: record.number().into(),
            core: core as u32,
            ..Hello::default()
        };
        Members { keys, hello }
    }

    /// Connects to a member, which must show its pinned key at this address, for a purpose such as [`super::PURPOSE_RAFT`].
    /// Returns its hello as well.
    ///
    /// # Errors
    /// Those of the connection, and the node's refusal.
    pub async fn connect(
        &self,
        address: &str,
        member: &MemberRecord,
        purpose: u32,
        witness: Option<raft::Witness>,
    ) -> io::Result<(Stream, Hello)> {
        let node = NodeId(member.node_id.to_bytes());
        let connect = async {
            let stream = dial(address).await?;
            let mut stream = stream.connect_tls(self.keys.client.clone(), tls::name(node)?).await?;
            if !member.has_key(&tls::peer_key(&stream)) {
                return Err(io::Error::other(format!(
                    "the certificate at {address} lacks the pinned key of {}",
                    member.name
                )));
            }
            stream.write_all(&encode(Kind::Hello, &Hello { purpose, witness, ..self.hello.clone() })).await?;
            let (kind, body) = wire::receive(&mut stream, CALL_BYTES_MAX).await?;
            let hello: Hello = decode_reply(kind, &body, Kind::Hello as u16)?;
            // Where TLS is simulated, only the hello tells.
            if hello.node != node.0 {
                return Err(io::Error::other(format!("another node than {node} is at {address}")));
            }
            Ok((stream, hello))
        };
        in_time(CONNECT_TIMEOUT, connect).await
    }

    /// Sends an encoded request to a member over a new control connection, and returns the response of kind `expected`.
    ///
    /// # Errors
    /// Those of the connection, the member's error response, or a timeout after `CALL_TIMEOUT`.
    pub async fn call<M: prost::Message + Default>(
        &self,
        member: &MemberRecord,
        request: &[u8],
        expected: u16,
    ) -> io::Result<M> {
        let call = async {
            let (mut stream, _) = self.connect(&member.address, member, PURPOSE_CONTROL, None).await?;
            stream.write_all(request).await?;
            let (kind, body) = wire::receive(&mut stream, REPLY_BYTES_MAX).await?;
            decode_reply(kind, &body, expected)
        };
        in_time(CALL_TIMEOUT, call).await
    }
}
