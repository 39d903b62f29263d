//! A node of Hamster: everything that the simulator runs.
//!
//! [`startup`] runs a node from a validated [`config::Config`]. This crate has no HTTP client and no web framework: the
//! binary passes in the admin port and the clients of other servers ([`startup::Outside`]).
//!
//! Each module imports only those listed after it: `startup`, `admin`, `metrics`, `health`, `changes`, `jobs`,
//! `cluster`, `recovery`, `identity`, `checks`, `tls`, `config`, `fatal`, `telemetry`, `data_dir`, and the leaves
//! `endpoint`, `error`, `json`, `latch`, `limits`, `minio`, `secret`, `target_secrets` and `text`.

#![forbid(unsafe_code)]

pub mod admin;
pub mod changes;
pub mod checks;
pub mod cluster;
pub mod config;
pub mod data_dir;
pub mod endpoint;
pub mod error;
pub mod fatal;
#[doc(hidden)]
pub mod generated_docs;
pub mod health;
pub mod identity;
mod jobs;
mod json;
pub mod latch;
pub mod limits;
pub mod metrics;
pub mod minio;
pub mod recovery;
mod secret;
pub mod startup;
mod target_secrets;
pub mod telemetry;
pub mod text;
pub mod tls;
