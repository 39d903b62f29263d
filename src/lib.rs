//! Hamster: an S3-compatible object store in one binary.
//!
//! A command in [`cli`] turns the command line into a validated configuration, from which [`hamster_node`] runs a node.
//! This crate adds the parts that the simulator omits: the admin port (`web`), and the clients for notifications and
//! replication (`outbound`).

#![forbid(unsafe_code)]

pub mod cli;
mod outbound;
mod web;

pub use outbound::run_if_kafka_producer;
