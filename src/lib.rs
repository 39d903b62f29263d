//! Hamster: an S3-compatible object store in one binary.
//!
//! A verb of [`cli`] turns the command line into a checked `config::Config`; `startup` checks the machine; [`node`]
//! runs the node, and [`core`] is the life of each of its cores.

#![forbid(unsafe_code)]

pub mod admin;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod data_dir;
mod error;
mod identity;
pub mod jobs;
pub mod net;
pub mod node;
pub mod telemetry;
