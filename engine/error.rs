//! The error type of the whole `engine` crate, with variants grouped by cause.
//!
//! Errors are cheap to clone, because one failed group commit is reported to many writers, also on other cores.

use std::fmt;
use std::sync::Arc;

/// Result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation of the shard store failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An invalid argument, such as a length over its limit or an empty list.
    #[error("invalid call: {0}")]
    Invalid(&'static str),
    /// A blob is larger than a node can store.
    #[error("blob size {size} exceeds the limit of {max} bytes")]
    TooLarge {
        /// The size of the blob with its block trailers, bytes.
        size: u64,
        /// The limit, bytes.
        max: u64,
    },
    /// The requested shard is not stored here.
    #[error("shard not found")]
    NotFound,
    /// There is no disk space for new data. Deletes still work, and they free space.
    #[error("out of disk space: delete objects or add disk space")]
    Full,
    /// Temporarily unavailable; the same call may succeed later.
    #[error("temporarily unavailable: {0}")]
    Busy(&'static str),
    /// A disk of this node does not respond. Like [`Error::Busy`], this may be temporary.
    #[error("temporarily unavailable: a disk of this node does not respond")]
    DiskStalled,
    /// The store is shutting down.
    #[error("the store is shutting down")]
    Closed,
    /// The peer node is unreachable.
    #[error("a peer node is unreachable")]
    Unreachable,
    /// Stored data is corrupt.
    #[error("stored data is corrupt: {0}")]
    Corrupt(#[from] Corrupt),
    /// Stored bytes or a peer's message come from a newer version, or use a feature that this version does not have.
    #[error("this version of Hamster does not support {0}; upgrade this node")]
    Unsupported(&'static str),
    /// An I/O error from the operating system.
    #[error("cannot {during}: {message}")]
    Io {
        /// The operation that failed.
        during: IoOperation,
        /// The kind of the error.
        kind: std::io::ErrorKind,
        /// The operating system's message.
        message: Arc<str>,
    },
}

/// The reasons for [`Error::Busy`] that the simulator's clients recognise.
pub mod busy {
    /// A shard could not be written, and too few others remain.
    pub const DRIVE_FAILED: &str = "a drive failed";
    /// The drive is not mounted, or was removed from the cluster.
    pub const DRIVE_MISSING: &str = "a drive is missing";
    /// The drive's index is still being loaded.
    pub const DRIVE_OPENING: &str = "a drive is still opening";
    /// Another node has rejected a shard for one of the reasons in this module.
    pub const PEER_BUSY: &str = "another node is busy";
    /// A stalled upload could not read back the bytes that it had moved from memory to disk (*spilled*).
    pub const SPILL_LOST: &str = "the spilled part of the upload was lost on disk";
    /// Other uploads have reserved all the disk space that unfinished uploads may take.
    pub const SPACE_RESERVED: &str = "the disk space for bodies in progress is reserved";
    /// A failed sync may have lost earlier writes of the upload.
    pub const SYNC_FAILED: &str = "an earlier sync of the extent's segment failed";
}

/// The operation of an [`Error::Io`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoOperation {
    /// Opening a segment file. It can fail for reasons that say nothing about the stored data, such as running out of
    /// file descriptors.
    OpenSegment,
    /// An operation that no caller treats specially, with its description for messages.
    Other(&'static str),
}

/// How stored bytes fail their checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Corrupt {
    /// There are fewer bytes than the structure needs.
    #[error("truncated")]
    Short,
    /// The magic bytes are wrong.
    #[error("wrong magic bytes")]
    Magic,
    /// A header's checksum does not match.
    #[error("header checksum mismatch")]
    Header,
    /// A body's checksum does not match.
    #[error("body checksum mismatch")]
    Body,
    /// A block's checksum does not match, or its trailer is impossible.
    #[error("bad checksum or trailer in block {0}")]
    Block(u32),
    /// A field holds an impossible value, though the checksum matches.
    #[error("invalid {0}")]
    Field(&'static str),
    /// The disk cannot read the bytes back.
    #[error("the disk returned a read error")]
    Unreadable,
}

impl Error {
    /// Wraps an operating system's error; a full file system becomes [`Error::Full`]. `description`
    /// is a verb phrase that follows "cannot" in the message.
    pub fn io(description: &'static str, error: &std::io::Error) -> Error {
        Error::io_during(IoOperation::Other(description), error)
    }

    /// Like [`Error::io`], for an operation that callers need to recognise.
    pub fn io_during(during: IoOperation, error: &std::io::Error) -> Error {
        match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => Error::Full,
            kind => Error::Io {
                during,
                kind,
                message: error.to_string().into(),
            },
        }
    }
}

impl fmt::Display for IoOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IoOperation::OpenSegment => "open a segment",
            IoOperation::Other(description) => description,
        })
    }
}
