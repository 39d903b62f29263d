//! Hamster: an S3-compatible object store in one binary.
//!
//! A subcommand of [`cli`] turns the command line into a validated [`config::Config`], and [`node`] runs a node from it.
//! Each module imports only those listed after it: `cli`, `import`, `node`, `outbound`, `web`, `admin`, `health`, `jobs`,
//! `cluster`, `identity`, `copier`, `net`, `config`, `fatal`, `telemetry`, `data_dir`, and the leaves `error`, `latch`, `limits` and `text`.

#![forbid(unsafe_code)]

pub mod admin;
pub mod cli;
pub mod cluster;
pub mod config;
mod copier;
pub mod data_dir;
pub mod error;
mod fatal;
#[cfg(test)]
mod generated_docs;
pub mod health;
pub mod identity;
mod import;
mod jobs;
pub mod latch;
mod limits;
mod net;
pub mod node;
mod outbound;
pub mod telemetry;
mod text;
pub mod web;

pub use fatal::abort_on_panic;
pub use jobs::consumers::destination;
pub use outbound::run_if_kafka_producer;
