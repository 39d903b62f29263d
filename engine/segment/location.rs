//! Where a stored extent or small shard is.

use crate::format::Class;

/// The location of one extent of a shard (a small blob has one extent). Any core of the node may read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Class of the segment.
    pub class: Class,
    /// Id of the segment. Ids are never reused, so a file handle cached under one stays valid.
    pub segment: u32,
    /// Offset of the first block, bytes: a multiple of 4096 in an extent, of 8 in a log.
    pub offset: u64,
    /// Framed length, bytes.
    pub length: u32,
    /// Index of the extent in the shard, from 0.
    pub extent: u16,
}
