//! The location of a stored extent or small shard. An *extent* is a contiguous range of a segment file that holds part
//! of a large shard.

use crate::format::SegmentClass;

/// The location of one extent of a shard (a small blob has one extent). Any core of the node may read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Whether the bytes are in a log segment or in an extent segment.
    pub class: SegmentClass,
    /// Id of the segment. Ids are never reused, so a file handle that is cached under an id stays valid.
    pub segment: u32,
    /// Offset of the first block, in bytes. It is a multiple of 4096 in an extent segment, and of 8 in a log segment.
    pub offset: u64,
    /// Length on disk, including the blocks' checksums, bytes.
    pub length: u32,
    /// Index of the extent in the shard, from 0.
    pub extent: u16,
}
