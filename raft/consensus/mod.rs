//! Raft consensus: the log, replication of commands, and membership. Only this module uses openraft directly.

pub(crate) mod applied_state;
pub(crate) mod applier;
pub(crate) mod compaction;
pub mod debts;
pub(crate) mod feed;
pub(crate) mod group;
pub(crate) mod lifetime;
pub(crate) mod log;
pub mod log_signals;
pub mod node;
pub(crate) mod prefetch;
pub mod proposal;
pub(crate) mod proposer;
pub mod reader_pool;
pub(crate) mod recovery;
pub(crate) mod role;
pub(crate) mod runtime;
pub mod snapshot;
pub(crate) mod state_machine;
pub(crate) mod types;
pub mod wal;
pub(crate) mod watermark;
