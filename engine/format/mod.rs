//! The on-disk formats of segment files ([`crate::segment`]): pure encoders and decoders. Everything is little-endian.
//!
//! A log segment is a [`SegmentHeader`] page, followed by batches, and by a footer if the segment is sealed:
//!
//! ```text
//! 0        4096                                            length - 4096
//! | header | batch | batch | ... | batch | footer entries ... | footer trailer |
//! ```
//!
//! A batch is one group commit. It starts and ends on a page boundary and is a run of records, each with a
//! [`RecordHeader`] of 96 bytes and a body padded to 8 bytes; zeros fill its last page. An extent segment has no
//! structure of its own: publish records in log segments describe its extents.
//!
//! Compatibility: bytes that are zero here are reserved, and readers of this version ignore them. A change that readers
//! must not ignore raises the version or adds a record kind, and older readers refuse it. [`crate::frame`] defines the
//! body of a blob record.

mod body;
mod footer;
mod header;
mod segment_header;
mod summary;

pub use body::{Publish, TOMBSTONE_BYTES, Tombstone, decode_tombstones, encode_tombstones};
pub use footer::{
    ENTRY_BYTES, EntryKind, FooterTrailer, SegmentEntry, TRAILER_BYTES, decode_entries,
    encode_entries,
};
pub use header::{BlobHeader, HEADER_BYTES, RecordHeader, RecordKind, Salt};
pub use segment_header::{SEGMENT_HEADER_BYTES, SegmentHeader};
pub use summary::{LogSummary, decode_summary, encode_summary};

/// Page size of the formats, bytes.
pub const PAGE_BYTES: usize = 4096;
/// Unit of offsets inside a segment, bytes.
pub const UNIT_BYTES: u64 = 8;

/// Whether a segment is a log segment or an extent segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SegmentClass {
    /// Holds small shards, delete records and publish records.
    Log,
    /// Holds the extents of large shards.
    Extent,
}

/// Length of a record on disk: header and body, padded to whole units.
pub const fn record_bytes(body_bytes: usize) -> usize {
    (HEADER_BYTES + body_bytes).next_multiple_of(UNIT_BYTES as usize)
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes([
        bytes[offset],
        bytes[offset + 1],
        bytes[offset + 2],
        bytes[offset + 3],
    ])
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from(u32_at(bytes, offset)) | (u64::from(u32_at(bytes, offset + 4)) << 32)
}

fn id_at(bytes: &[u8], offset: usize) -> [u8; 16] {
    let mut id = [0; 16];
    id.copy_from_slice(&bytes[offset..offset + 16]);
    id
}

#[cfg(test)]
mod tests;
