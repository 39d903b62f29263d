//! The other members of the group: what they are asked, how they catch up, which of them vote.

mod clock;
mod fence;
mod handler;
mod membership;
mod message;
mod monitor;
mod network;
mod transfer;
mod validate;
mod voters;

pub(crate) use fence::Fence;
pub use handler::Answers;
pub(crate) use membership::tend;
pub(crate) use message::Fate;
pub use message::Witness;
pub(crate) use monitor::Monitor;
pub use monitor::Unavailable;
pub use network::Peers;
pub(crate) use network::{LEADER_PAUSE, Line, Network, Shared};
pub(crate) use transfer::Outbox;
