//! The audit log, which records who changed an access key, a bucket's settings or the cluster, and how.
//!
//! The table of commands says which kinds are audited. The proposer attaches an [`AuditRecord`] to each such command,
//! and apply stores the record in the same batch as the change. A record therefore exists if and only if its change
//! took effect, whatever happens to the client or to the proposing node. The proposer writes the record's text, so
//! rewording it does not change the behaviour of apply. The exception is the description of `CreateBucket`, which
//! apply searches for when the bucket is deleted.
//!
//! - `record.rs` defines the record and its [`Actor`].
//! - `details.rs` defines which values of each command appear in its record.
//! - `store.rs` keeps the records within a size limit, in such a way that no caller can evict another caller's records.

mod details;
mod record;
mod store;

pub(crate) use details::Details;
pub use details::compact_json;
pub use record::{Actor, AuditRecord, DETAILS_BYTES_MAX, RecordOperation, Route};
pub(crate) use store::AccountIndex;
pub use store::{AuditTotals, DEFAULT_LIMIT_BYTES, LIMIT_BYTES_MIN, first_id_at};
