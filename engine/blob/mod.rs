//! Whole blobs: writes, reads and rebuilds the bytes of one PUT or one part across their shards.

pub mod read;
pub mod rebuild;
pub mod write;
