//! The table of admin operations. Each row gives an operation's number on the wire, its request and response types, its
//! time limit and its handler. The server's dispatch and the CLI's typed calls are both generated from it.

use std::time::Duration;

use engine::io::timeout;
use engine::transport::wire;
use prost::Message;

use super::status::{Encryption, Status};
use super::{Admin, encryption, node, status};
use crate::cluster::{ErrorCode, RpcResult};
use crate::jobs::dependents::Dependents;
use crate::limits::SCAN_TIMEOUT;

/// The time limit of an operation that does not scan the metadata.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A row of the table.
pub trait Operation {
    /// The name in error messages.
    const NAME: &str;
    /// The message kind of the request. The response has the next number. Numbers are frozen, and shared with
    /// [`crate::cluster::RpcKind`].
    const KIND: u16;
    /// The time after which the node gives up with [`ErrorCode::Unavailable`].
    const TIMEOUT: Duration;
    /// The request.
    type Request: Message + Default;
    /// The response.
    type Response: Message + Default;
}

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident = $kind:literal: $request:ty => $response:ty, $timeout:expr, $handler:path;)*) => {
        $(
            $(#[$doc])*
            pub struct $name;

            impl Operation for $name {
                const NAME: &str = stringify!($name);
                const KIND: u16 = $kind;
                const TIMEOUT: Duration = $timeout;
                type Request = $request;
                type Response = $response;
            }
        )*

        #[cfg(test)]
        const KINDS: &[u16] = &[$($kind),*];

        /// Runs the operation with this message kind, and returns the encoded response.
        pub(super) async fn dispatch(admin: &Admin, kind: u16, body: &[u8]) -> RpcResult<Vec<u8>> {
            match kind {
                $($kind => run::<$name>(body, async |request| $handler(admin, request).await).await,)*
                _ => Err(ErrorCode::InvalidRequest
                    .with(format!("this node has no operation {kind}: use the same version of hamster as the node"))),
            }
        }
    };
}

operations! {
    /// Reports the state of the node and of the members.
    GetStatus = 3: StatusRequest => Status, TIMEOUT, status::get;
    /// Reports the node's metrics.
    GetMetrics = 5: () => Metrics, TIMEOUT, node::metrics;
    /// Changes the given settings of the node, and reports all of them.
    Tune = 9: Settings => Settings, TIMEOUT, node::tune;
    /// Turns encryption on, or starts a rotation of the master key.
    ChangeEncryption = 11: EncryptionRequest => Encryption, TIMEOUT, encryption::change;
    /// Finds the blobs that cannot be read without a node.
    FindDependents = 13: DependentsRequest => Dependents, SCAN_TIMEOUT.saturating_add(TIMEOUT), node::dependents;
}

async fn run<O: Operation>(
    body: &[u8],
    handler: impl AsyncFnOnce(O::Request) -> RpcResult<O::Response>,
) -> RpcResult<Vec<u8>> {
    let timed_out = |_| {
        ErrorCode::Unavailable.with(format!(
            "{} timed out after {:?}, and may still take effect; check `hamster status` and try again",
            O::NAME,
            O::TIMEOUT
        ))
    };
    let response = timeout(O::TIMEOUT, handler(O::Request::decode(body)?)).await.map_err(timed_out)??;
    Ok(wire::encode(O::KIND + 1, |out| response.encode_raw(out)))
}

/// The request of [`GetStatus`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct StatusRequest {
    /// Do not fetch the statuses of the other members.
    #[prost(bool, tag = "1")]
    pub local_only: bool,
}

/// The response of [`GetMetrics`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Metrics {
    /// The metrics in the Prometheus text format.
    #[prost(string, tag = "1")]
    pub text: String,
}

/// The settings that can change while a node runs. In a request, an absent field stays as it is. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Settings {
    /// The repair bandwidth limit, bytes per second.
    #[prost(uint64, optional, tag = "1")]
    pub repair_rate: Option<u64>,
}

/// The request of [`ChangeEncryption`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct EncryptionRequest {
    /// Rotate to the next master key, instead of turning encryption on.
    #[prost(bool, tag = "1")]
    pub rotate: bool,
}

/// The request of [`FindDependents`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DependentsRequest {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::RpcKind;

    #[test]
    fn no_two_messages_of_the_cluster_port_share_a_kind() {
        let kinds: BTreeSet<u16> = KINDS.iter().flat_map(|kind| [*kind, kind + 1]).collect();
        assert_eq!(kinds.len(), 2 * KINDS.len());
        assert!(kinds.into_iter().all(|kind| wire::kind::<RpcKind>(kind).is_err()));
    }
}
