//! The catalogue of everything that clients store: buckets, objects, uploads, and the permissions to access them.
//!
//! Each topic has a module with its stored records, its commands and the code that applies them. A small topic is one
//! file, and a large topic is divided into `record.rs`, `command.rs` and `apply.rs`. Other crates import the types from
//! [`record`](super::record) and [`command`](super::command).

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
