//! A blocking S3 client that lists buckets and copies versions between them. `hamster import` and replication share it.

#![allow(missing_docs, reason = "plain records have the names of the S3 API")]

pub mod attributes;
pub mod client;
pub mod copy;
pub mod copy_mode;
pub mod listing;
pub mod remote;
