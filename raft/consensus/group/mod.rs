//! Raft between nodes: RPCs, snapshot transfer, membership and voter selection, and cluster time.

mod clock;
mod deadline;
mod decoder;
mod handle;
mod handler;
mod membership;
pub(crate) mod message;
mod monitor;
mod network;
mod peers;
mod pipeline;
mod protocol;
mod read_index;
mod snapshot_transfer;
mod succession;
mod validate;
mod voters;

pub(crate) use handle::RaftHandle;
pub use handler::RpcHandler;
pub(crate) use membership::maintain_membership;
pub use message::LastSeen;
pub(crate) use message::ProposalResult;
pub(crate) use monitor::Monitor;
pub use monitor::Unavailable;
pub(crate) use network::Network;
pub(crate) use peers::LEADER_RETRY_PAUSE;
pub use peers::{Peers, PendingResponse};
pub(crate) use protocol::ProtocolState;
pub(crate) use snapshot_transfer::Outbox;
