//! Raft between nodes: RPCs, snapshot transfer, membership and voter selection, cluster time, and fencing of stale data
//! directories.

mod clock;
mod deadline;
mod decoder;
mod fence;
mod handler;
mod membership;
mod message;
mod monitor;
mod network;
mod pipeline;
mod read_index;
mod snapshot_transfer;
mod succession;
mod validate;
mod voters;

pub(crate) use fence::Fence;
pub use handler::RpcHandler;
pub(crate) use membership::maintain_membership;
pub use message::LastSeen;
pub(crate) use message::ProposalResult;
pub(crate) use monitor::Monitor;
pub use monitor::Unavailable;
pub(crate) use network::{LEADER_RETRY_PAUSE, Network, ProtocolState, RaftHandle};
pub use network::{Peers, PendingResponse};
pub(crate) use snapshot_transfer::Outbox;
