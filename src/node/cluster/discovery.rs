//! Asks a node whether it belongs to a cluster, and for a join token if it does. A shared secret authenticates both
//! sides.
//!
//! The caller has no certificate, and cannot verify the node's certificate. Instead, each side sends an HMAC-SHA-256
//! over its message, the caller's nonce and the public key that the node used in the TLS handshake. A man in the middle
//! has a different key, so it cannot relay the messages. It could try to guess the secret offline, so the secret must
//! be long and random.

use std::io;
use std::time::Duration;

use engine::ids::NodeId;
use hmac::{Hmac, KeyInit, Mac};
use prost::Message;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::client::{Connection, dial};
use super::{ErrorCode, RpcError, RpcKind, RpcResult, encode, tls};
use crate::error::{Error, Result};
use crate::identity::{Identity, Token};

/// The minimum length of the secret, in bytes.
const SECRET_BYTES_MIN: usize = 32;
/// The lifetime of a join token. The caller uses the token immediately.
const TOKEN_TTL: Duration = Duration::from_secs(300);
/// The time limit of one exchange, after the connection is made.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The secret that all nodes of a cluster are started with. Anyone who knows it can join the cluster.
#[derive(Clone)]
pub struct ClusterSecret(Zeroizing<String>);

impl ClusterSecret {
    /// Checks the length of a secret.
    pub fn new(text: &str) -> Result<ClusterSecret> {
        if text.trim().len() < SECRET_BYTES_MIN {
            return Err(Error::usage(format!(
                "HAMSTER_CLUSTER_SECRET has fewer than {SECRET_BYTES_MIN} characters: generate it \
                 with `openssl rand -hex 32`"
            )));
        }
        Ok(ClusterSecret(Zeroizing::new(text.trim().to_owned())))
    }

    fn mac(&self, kind: RpcKind, node_key: &[u8], nonce: &[u8], message: &[u8]) -> Hmac<Sha256> {
        let mut mac =
            Hmac::new_from_slice(self.0.as_bytes()).expect("HMAC takes a key of any length");
        for part in [
            &b"hamster-discovery"[..],
            &(kind as u16).to_le_bytes(),
            node_key,
            nonce,
            message,
        ] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac
    }
}

/// The request. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Discover {
    #[prost(bytes = "vec", tag = "1")]
    nonce: Vec<u8>,
    /// The address at which the caller reached the node. The node puts it into the token.
    #[prost(string, tag = "2")]
    address: String,
    #[prost(bytes = "vec", tag = "3")]
    mac: Vec<u8>,
}

/// The response. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Discovered {
    /// A [`NodeState`].
    #[prost(bytes = "vec", tag = "1")]
    state: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    mac: Vec<u8>,
}

/// A node's answer. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct NodeState {
    /// A join token. Set only by a member.
    #[prost(string, optional, tag = "1")]
    pub token: Option<String>,
    /// The first of the node's peers, which the node expects to found the cluster. Set only by a node that holds no
    /// data and is not joining.
    #[prost(string, optional, tag = "2")]
    pub expected_founder: Option<String>,
}

/// Queries the node at `address`, and returns its public key and its state. Blocks.
pub(super) fn ask(address: &str, secret: &ClusterSecret) -> io::Result<(Vec<u8>, NodeState)> {
    let socket = dial(address)?.with_time_limit(EXCHANGE_TIMEOUT);
    let mut connection = Connection::new(socket, tls::discovering_client()?, NodeId::default())?;
    let key = connection.peer_key();

    let nonce = engine::io::random_u128().to_le_bytes().to_vec();
    let mac = secret
        .mac(RpcKind::Discover, &key, &nonce, address.as_bytes())
        .finalize()
        .into_bytes()
        .to_vec();
    let request = Discover {
        nonce: nonce.clone(),
        address: address.to_owned(),
        mac,
    };
    let reply: Discovered = connection.call(
        &encode(RpcKind::Discover, &request),
        RpcKind::Discovered as u16,
    )?;

    let is_authentic = secret
        .mac(RpcKind::Discovered, &key, &nonce, &reply.state)
        .verify_slice(&reply.mac)
        .is_ok();
    if key.is_empty() || !is_authentic {
        return Err(io::Error::other(
            "the peer does not know HAMSTER_CLUSTER_SECRET",
        ));
    }

    Ok((key, NodeState::decode(&reply.state[..])?))
}

/// Authenticates an encoded [`Discover`] request at the node with this identity, and returns the encoded response.
/// `state` is called with the address at which the caller reached the node.
pub(super) fn answer(
    request: &[u8],
    secret: &ClusterSecret,
    identity: &Identity,
    state: impl FnOnce(String) -> Result<NodeState>,
) -> RpcResult<Vec<u8>> {
    let Discover {
        nonce,
        address,
        mac,
    } = Discover::decode(request)?;

    let key = identity.public_key().map_err(internal)?;
    let verified = secret
        .mac(RpcKind::Discover, &key, &nonce, address.as_bytes())
        .verify_slice(&mac);
    verified.map_err(|_| {
        ErrorCode::Denied.with("HAMSTER_CLUSTER_SECRET differs between the two nodes")
    })?;

    let state = state(address).map_err(internal)?.encode_to_vec();
    let mac = secret
        .mac(RpcKind::Discovered, &key, &nonce, &state)
        .finalize()
        .into_bytes()
        .to_vec();
    Ok(encode(RpcKind::Discovered, &Discovered { state, mac }))
}

/// Like [`answer`], but for a member, which responds with a join token.
pub(super) fn answer_as_member(
    request: &[u8],
    secret: Option<&ClusterSecret>,
    identity: &Identity,
) -> RpcResult<Vec<u8>> {
    let secret = secret
        .ok_or_else(|| ErrorCode::Denied.with("this member runs without HAMSTER_CLUSTER_SECRET"))?;
    answer(request, secret, identity, |address| {
        Ok(NodeState {
            token: Some(Token::issue(identity, address, TOKEN_TTL)?),
            expected_founder: None,
        })
    })
}

fn internal(error: Error) -> RpcError {
    ErrorCode::Internal.with(error.to_string())
}
