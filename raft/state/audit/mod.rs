//! The audit log: who has changed a key, a bucket's settings or the cluster, and how.
//!
//! The table of commands says which kinds are audited. The proposer attaches an [`AuditRecord`] to each such command, and
//! apply stores it in the same batch as the change. A record therefore exists exactly if its change has taken effect, whatever
//! happens to the client or to the proposing node. The proposer writes the record's text, so a new wording does not change apply.
//!
//! - `record.rs` defines the record and its [`Actor`].
//! - `details.rs` says what each command reveals of its values.
//! - `store.rs` stores the records within a limit, so that no caller can push out those of another.

mod details;
mod record;
mod store;

pub(crate) use details::Details;
pub use details::compact_json;
pub use record::{Actor, AuditRecord, DETAILS_BYTES_MAX, RecordOperation, Route};
pub(crate) use store::AccountIndex;
pub use store::{AuditTotals, DEFAULT_LIMIT_BYTES, LIMIT_BYTES_MIN, first_id_at};
