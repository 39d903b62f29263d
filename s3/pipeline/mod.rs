//! The steps that a request takes on its way through a handler: authorisation, looking up a version, receiving a body,
//! and committing a write. Nothing here calls a handler of [`crate::op`].
//!
//! These modules use three terms:
//! - The *exchange* is the context of one request and its reply ([`Exchange`]).
//! - To pass the *read barrier* is to wait until this node has applied every write that any node had acknowledged
//!   before. Reads of this node's metadata are linearisable after that. In a cluster, the barrier costs a round trip to
//!   the leader.
//! - *Apply* is the execution of a committed Raft command by the state machine. It checks a write again, and decides
//!   its outcome.

pub(crate) mod authorise;
pub(crate) mod commit;
pub(crate) mod confirm;
pub(crate) mod context;
pub(crate) mod copy_source;
mod error_fields;
mod exchange;
pub(crate) mod expiry;
pub(crate) mod headers;
pub(crate) mod import;
pub(crate) mod listing;
pub(crate) mod lookup;
pub(crate) mod minio_keys;
pub(crate) mod outcome;
mod quota;
pub(crate) mod receive;
pub(crate) mod replication;
pub(crate) mod targets;
pub(crate) mod view;
pub(crate) mod view_name;
pub(crate) mod write_checks;
pub(crate) mod xml_body;

pub(crate) use self::authorise::Access;
pub(crate) use self::context::HeadValues;
pub(crate) use self::exchange::{Exchange, check_head, no_such_bucket};
