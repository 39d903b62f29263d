//! Hamster: an S3-compatible object store in one binary.
//!
//! A command of [`cli`] turns the command line into a validated configuration, and [`hamster_node`] runs a node from it. This crate
//! adds what the simulator leaves out: the admin port (`web`), and the clients of notifications and replication (`outbound`).

#![forbid(unsafe_code)]

pub mod cli;
mod outbound;
mod web;

pub use outbound::run_if_kafka_producer;
