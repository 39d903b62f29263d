//! Writes, reads and rebuilds blobs across their shards. A blob is the bytes of one PUT or one multipart part.
//!
//! # Terms
//!
//! - A shard is a sequence of *blocks* of up to 64 KiB. *Framed* bytes are blocks as they are stored, each with the
//!   *trailer* that holds its checksum ([`crate::frame`]). The *payload* is the blob's own bytes.
//! - A *stripe* is k data blocks and their m parity blocks, one in each shard ([`crate::erasure`]).
//! - A *piece* is consecutive blocks that are read or written together, up to [`crate::limits::PIECE_BLOCKS`] of
//!   each shard. A *slice* is a smaller unit, of up to [`crate::limits::SLICE_BLOCKS`] blocks.
//! - A [`Holder`](crate::shard::Holder) is the drive that holds one shard. A
//!   [`BudgetHolder`](crate::budget::BudgetHolder) is unrelated: it is a request's handle to the memory budget.
//! - To *pin* a shard is to keep its disk space from being reused, so that it stays readable if its blob is deleted.
//! - A *hedged read* is a read of another shard, which is started while a slow read is still running.

pub mod read;
pub mod rebuild;
mod recoverable;
mod run;
pub mod write;

pub use recoverable::{Source, is_recoverable};
pub use run::{Verdict, is_damage, verify_shard};
