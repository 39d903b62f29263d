//! The cluster port, which carries all traffic between nodes: protobuf [messages](engine::transport::wire) over mutual
//! TLS 1.3.
//!
//! A member's connection begins with a [`Hello`] that names the cluster, the node and the connection's purpose. A
//! *control connection* then carries one call at a time. Other connections become *links* (long-lived and multiplexed),
//! which [`peer_pool`] manages.
//!
//! A member's *pinned key* is the public key in its member record. A peer counts as that member only if its certificate
//! has this key.
//!
//! A node that is not a member has no certificate. It can send one request per connection, either to join
//! ([`join_server`]) or to obtain a token ([`discovery`]).

mod address_book;
pub mod client;
pub mod dialler;
pub mod discovery;
pub mod forming;
pub mod join_client;
pub mod join_server;
mod known_members;
pub mod peer_pool;
mod rpc_error;
pub mod server;
pub mod tls;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use engine::transport::wire::{self, Fault};
pub use known_members::REMOVED;
use raft::state::record::MemberRecord;
pub use rpc_error::{ErrorCode, RpcError, RpcResult};
use tls::ClusterKeys;

use crate::identity::NodeRecord;

/// The maximum size of a request body.
pub const CALL_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of a reply body. The metrics of 256 cores take about 3 MiB.
pub const REPLY_BYTES_MAX: usize = 16 << 20;

/// The message kinds of the cluster port. The admin operations in protobuf use other numbers. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RpcKind {
    /// [`Hello`], first from the client, then from the server.
    Hello = 1,
    /// [`RpcError`], instead of any response.
    Error = 2,
    /// Requests membership: [`join_server::Join`].
    Join = 7,
    /// [`join_server::Joined`].
    Joined = 8,
    /// Requests the list of members: an empty body.
    ListMembers = 15,
    /// [`MemberList`].
    MemberList = 16,
    /// Requests the key of the CA whose certificate is the body, a string.
    GetCaKey = 201,
    /// That key in PEM, a string.
    CaKey = 202,
    /// Asks whether a cluster exists: [`discovery::Discover`].
    Discover = 203,
    /// [`discovery::Discovered`].
    Discovered = 204,
    /// An admin operation: its name, a line feed, and its request in JSON. Version 0.4 does not accept it.
    JsonCall = 205,
    /// The operation's response in JSON.
    JsonReply = 206,
}

/// The first message of a connection. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Hello {
    /// The cluster's id, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub cluster: Vec<u8>,
    /// The id of the sending node, 16 bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub node: Vec<u8>,
    /// The connection's purpose: [`PURPOSE_CONTROL`], [`PURPOSE_RAFT`] or [`PURPOSE_DATA`].
    #[prost(uint32, tag = "3")]
    pub purpose: u32,
    /// The number of cores of the sending node.
    #[prost(uint32, tag = "4")]
    pub cores: u32,
    /// The sending node's number in the cluster.
    #[prost(uint32, tag = "5")]
    pub number: u32,
    /// The sending core. A data connection goes to the core with the same number, modulo the receiver's core count.
    #[prost(uint32, tag = "6")]
    pub core: u32,
    /// The nonce that identifies the sending process; 0 from a CLI command or an earlier version.
    #[prost(fixed64, tag = "7")]
    pub nonce: u64,
    /// With [`PURPOSE_RAFT`]: the sender's last known state of the receiver.
    #[prost(message, optional, tag = "8")]
    pub last_seen: Option<raft::LastSeen>,
    /// Set in a reply that rejects the connection, because another process of the dialling node is still connected.
    #[prost(bool, tag = "9")]
    pub duplicate: bool,
    /// The sender's [timeline](NodeRecord::timeline), which identifies the cluster's last recovery.
    #[prost(fixed64, tag = "10")]
    pub timeline: u64,
    /// Set by a CLI command: the user and the process that run it, for the log. The receiver cannot verify this text.
    #[prost(string, tag = "11")]
    pub user: String,
    /// The latest generation that the sending node's binary supports. It is 0 from a CLI command, and from versions
    /// 0.3 and 0.4.
    #[prost(uint32, tag = "12")]
    pub generation: u32,
}

/// The purpose of connections that carry calls, such as admin operations and queries of the status.
pub const PURPOSE_CONTROL: u32 = 1;
/// The purpose of connections that carry Raft messages.
pub const PURPOSE_RAFT: u32 = 2;
/// The purpose of connections that carry shard data.
pub const PURPOSE_DATA: u32 = 3;

/// The error message for a connection between nodes on different timelines.
const OTHER_TIMELINE: &str = "`hamster recover` has separated these two nodes: run `hamster join \
     --readmit` on the node that was left out, with a token from the recovered cluster";

/// The current members as one node knows them. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemberList {
    /// The members by number.
    #[prost(btree_map = "uint32, message", tag = "1")]
    pub members: BTreeMap<u32, MemberRecord>,
    /// The IP addresses of the members that advertise a host name and are connected to that node, by number. Version
    /// 0.4 sends none.
    #[prost(btree_map = "uint32, string", tag = "2")]
    pub ip_addresses: BTreeMap<u32, String>,
}

/// The identity that this node presents to other members.
pub struct LocalNode {
    /// The node's ids, name, addresses and labels.
    pub record: NodeRecord,
    /// The TLS configuration of the cluster port.
    pub cluster_tls: Arc<ClusterKeys>,
    /// The public key in the node's certificate.
    pub public_key: Vec<u8>,
}

/// Encodes a message.
pub fn encode<M: prost::Message>(kind: RpcKind, message: &M) -> Vec<u8> {
    wire::encode(kind as u16, |out| message.encode_raw(out))
}

/// Decodes a response, which should have the message kind `expected`.
///
/// # Errors
/// Returns the peer's [`RpcError`] if it sent one, and a [`Fault`] if the response is malformed or of another kind.
pub fn decode_reply<M: prost::Message + Default>(
    kind: u16,
    body: &[u8],
    expected: u16,
) -> io::Result<M> {
    check_reply(kind, body, expected)?;
    Ok(M::decode(body).map_err(|_| Fault::Body)?)
}

/// Checks that a response has the message kind `expected`. Returns the peer's [`RpcError`] if it has sent one.
fn check_reply(kind: u16, body: &[u8], expected: u16) -> io::Result<()> {
    if kind == RpcKind::Error as u16 {
        let error = <RpcError as prost::Message>::decode(body).map_err(|_| Fault::Body)?;
        return Err(io::Error::other(error));
    }
    if kind != expected {
        return Err(Fault::Kind(kind).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests;
