//! Writes, reads and rebuilds blobs across their shards. A blob is the bytes of one PUT or one multipart part.

pub mod read;
pub mod rebuild;
pub mod write;
