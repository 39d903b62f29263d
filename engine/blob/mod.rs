//! Writes, reads and rebuilds blobs across their shards. A blob is the bytes of one PUT or one multipart part.

pub mod read;
pub mod rebuild;
mod recoverable;
mod run;
pub mod write;

pub use recoverable::{Source, is_recoverable};
pub use run::{Verdict, is_damage, verify_shard};
