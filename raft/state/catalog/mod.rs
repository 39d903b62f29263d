//! What clients store: buckets, objects, uploads, and who may access them.
//!
//! Each topic holds its stored records, its commands and their execution: in one file, or if it is large in `record.rs`,
//! `command.rs` and `apply.rs`. Other crates import them from [`record`](super::record) and [`command`](super::command).

pub(crate) mod access_key;
pub(crate) mod authority;
pub(crate) mod bucket;
pub(crate) mod caller;
pub mod copy;
pub(crate) mod encryption;
pub mod history;
pub(crate) mod lifecycle;
pub mod list;
pub(crate) mod lock;
pub(crate) mod minio;
pub(crate) mod multipart;
pub(crate) mod object;
pub(crate) mod storage_class;
pub(crate) mod usage;
pub(crate) mod version;
