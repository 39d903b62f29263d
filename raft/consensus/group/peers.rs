//! Requests to the other members. Every request has a deadline.
//!
//! The implementation of [`Peers`] connects to the members and authenticates them.

use std::future::Future;
use std::io;
use std::time::Duration;

use engine::buf::Buf;
use engine::io::{now, timeout};
use engine::transport::link::Message;
use engine::transport::wire::Fault;
use futures_lite::future::BoxedLocal;
use openraft::errors::{RPCError, Unreachable};

use super::message::RpcKind;
use crate::consensus::types::TypeConfig;

/// The timeout of a request to a member. The member may have to sync its log first.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a snapshot chunk. The response to the last chunk is sent only after the snapshot is installed.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval at which a pending request to the leader checks whether the leader has changed.
pub(super) const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between attempts to reach the leader.
pub(crate) const LEADER_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The response to a request that has been sent.
pub type PendingResponse = BoxedLocal<io::Result<Message>>;

/// The transport to the other members.
pub trait Peers {
    /// Sends a request to a member and returns the response.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::NotConnected`] if nothing was sent. Any other error means that the connection broke
    /// before the response arrived.
    fn call(&self, member: u64, request: Message) -> BoxedLocal<io::Result<Message>>;

    /// Like [`Peers::call`], but completes as soon as no later request can overtake this one.
    ///
    /// # Errors
    /// Fails like [`Peers::call`].
    fn send(&self, member: u64, request: Message) -> BoxedLocal<io::Result<PendingResponse>>;

    /// Returns the round-trip time to a member without queueing; zero if it is unknown.
    fn round_trip(&self, member: u64) -> Duration;

    /// Returns the other members that are currently connected.
    fn connected(&self) -> Vec<u64>;

    /// Returns the other members to which this node's links keep failing.
    fn faulty_links(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Returns the subset of [`Peers::faulty_links`] that work again, but are still *on probation*: they have not
    /// worked for long enough to be trusted.
    fn links_on_probation(&self) -> Vec<u64> {
        Vec::new()
    }
}

pub(super) fn message(kind: RpcKind, body: &impl prost::Message, bytes: &[u8]) -> Message {
    let mut bulk = if bytes.is_empty() {
        Buf::empty()
    } else {
        Buf::with_capacity(bytes.len())
    };
    bulk.extend_from_slice(bytes);

    Message {
        kind: kind as u16,
        body: body.encode_to_vec(),
        bulk,
    }
}

pub(super) async fn call<A: prost::Message + Default>(
    peers: &dyn Peers,
    member: u64,
    request: Message,
    expected: RpcKind,
    limit: Duration,
) -> io::Result<A> {
    let response = within(limit, peers.call(member, request)).await?;
    decode_response(&response, expected)
}

/// Like [`call`], but returns a future for the response as soon as the next request may be sent. `limit` covers both
/// the sending and the response.
pub(super) async fn send<A: prost::Message + Default + 'static>(
    peers: &dyn Peers,
    member: u64,
    request: Message,
    expected: RpcKind,
    limit: Duration,
) -> io::Result<BoxedLocal<io::Result<A>>> {
    let deadline = now() + limit;
    let response = within(limit, peers.send(member, request)).await?;
    Ok(Box::pin(async move {
        let response = within(deadline - now(), response).await?;
        decode_response(&response, expected)
    }))
}

/// Awaits an operation, and fails with [`io::ErrorKind::TimedOut`] if it takes longer than `limit`.
async fn within<T>(
    limit: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, operation)
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?
}

pub(super) fn decode_response<A: prost::Message + Default>(
    response: &Message,
    expected: RpcKind,
) -> io::Result<A> {
    if response.kind != expected as u16 {
        return Err(Fault::Kind(response.kind).into());
    }
    Ok(decode(&response.body)?)
}

pub(super) fn decode<M: prost::Message + Default>(body: &[u8]) -> Result<M, Fault> {
    M::decode(body).map_err(|_| Fault::Body)
}

pub(super) fn unreachable_error(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}
