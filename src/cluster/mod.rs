//! The cluster port: [messages](engine::transport::wire) over mutual TLS 1.3, whose bodies are protobuf messages.
//!
//! A member's connection begins with a hello that names the cluster, the node and the connection's purpose. Control calls
//! are answered one after the other; what follows on connections for other purposes is left to those who use them.
//!
//! A node that is no member yet has no certificate. All it can do is to ask for one, once per connection ([`admission`]).

pub mod admission;
pub mod client;
pub mod joining;
pub mod members;
pub mod peer_pool;
mod roster;
pub mod server;
pub mod tls;

use std::io;

use engine::transport::wire::{self, Fault};

/// The longest body of a call.
pub const CALL_BYTES_MAX: usize = 64 * 1024;
/// The longest body of a reply: the metrics of 256 cores take about 3 MiB.
pub const REPLY_BYTES_MAX: usize = 16 << 20;

/// What a message holds. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Kind {
    /// [`Hello`], first from the client, then from the server.
    Hello = 1,
    /// A refusal: [`Refusal`].
    Refusal = 2,
    /// Asks for the node's status: [`StatusCall`].
    Status = 3,
    /// [`crate::admin::status::Status`].
    StatusReply = 4,
    /// Asks for the node's metrics: an empty body.
    Metrics = 5,
    /// [`MetricsReply`].
    MetricsReply = 6,
    /// Asks for membership: [`admission::Join`].
    Join = 7,
    /// [`admission::Joined`].
    Joined = 8,
    /// Changes settings of the node: [`Tuning`].
    Tune = 9,
    /// [`Tuning`], as it is now.
    Tuned = 10,
    /// Begins to encrypt, or to change the master key: [`EncryptionCall`].
    ChangeEncryption = 11,
    /// [`crate::admin::status::Encryption`].
    EncryptionReply = 12,
    /// Asks which blobs depend on a node: [`crate::jobs::redundancy::DependentsCall`].
    Dependents = 13,
    /// [`crate::jobs::redundancy::Dependents`].
    DependentsReply = 14,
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
    /// What the connection is for: [`PURPOSE_CONTROL`], [`PURPOSE_RAFT`] or [`PURPOSE_BYTES`].
    #[prost(uint32, tag = "3")]
    pub purpose: u32,
    /// The number of cores of the sending node.
    #[prost(uint32, tag = "4")]
    pub cores: u32,
    /// The sending node's number in the cluster.
    #[prost(uint32, tag = "5")]
    pub number: u32,
    /// The core that sends it. The bytes of objects go to the core of the same number, modulo the receiver's cores.
    #[prost(uint32, tag = "6")]
    pub core: u32,
    /// The nonce of the sending process; 0 from a command or an earlier version.
    #[prost(fixed64, tag = "7")]
    pub process: u64,
    /// With [`PURPOSE_RAFT`]: the sender's knowledge of the receiver.
    #[prost(message, optional, tag = "8")]
    pub witness: Option<raft::Witness>,
    /// In a reply: the connection is refused, because another process of the receiver's node is still connected.
    #[prost(bool, tag = "9")]
    pub duplicate: bool,
}

/// The purpose of connections that carry status and metrics calls.
pub const PURPOSE_CONTROL: u32 = 1;
/// The purpose of connections that carry the messages of the Raft group.
pub const PURPOSE_RAFT: u32 = 2;
/// The purpose of connections that carry the bytes of objects.
pub const PURPOSE_BYTES: u32 = 3;

/// Asks for a node's status. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct StatusCall {
    /// Without what the other members say of themselves.
    #[prost(bool, tag = "1")]
    pub alone: bool,
}

/// Asks for a change of how the cluster encrypts. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct EncryptionCall {
    /// The cluster encrypts already, and is to go on with the next master key.
    #[prost(bool, tag = "1")]
    pub rotate: bool,
}

/// Settings that change while a node runs. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Tuning {
    /// How many bytes a second it may repair.
    #[prost(uint64, optional, tag = "1")]
    pub repair_rate: Option<u64>,
}

/// Why a call was not answered.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Refusal {
    /// One line.
    #[prost(string, tag = "1")]
    pub message: String,
}

/// The metrics in the Prometheus text format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MetricsReply {
    /// The text.
    #[prost(string, tag = "1")]
    pub text: String,
}

/// Encodes a message.
pub fn encode<M: prost::Message>(kind: Kind, message: &M) -> Vec<u8> {
    wire::encode(kind as u16, |out| message.encode_raw(out))
}

/// Decodes the answer to a call.
///
/// # Errors
/// A refusal, with its line as the message, or a [`Fault`].
pub fn decode_reply<M: prost::Message + Default>(kind: u16, body: &[u8], expected: Kind) -> io::Result<M> {
    if kind == Kind::Refusal as u16 {
        let refusal = <Refusal as prost::Message>::decode(body).map_err(|_| Fault::Body)?;
        return Err(io::Error::other(refusal.message));
    }
    if kind != expected as u16 {
        return Err(Fault::Kind(kind).into());
    }
    Ok(M::decode(body).map_err(|_| Fault::Body)?)
}

#[cfg(test)]
mod tests;
