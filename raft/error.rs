//! The crate's only error type.
//!
//! S3 request errors (no such bucket, a failed precondition) are not part of it: they are regular results of a
//! committed command, and apply returns them as an [`Outcome`](crate::state::command::Outcome).

use std::fmt;

/// Why a call into the metadata layer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A bucket name or object key can't be part of a row key: it is empty, too long, or contains a NUL.
    #[error("invalid name: {0}")]
    InvalidName(&'static str),
    /// The time of a requested view is no longer in its bucket's window, or the window was removed.
    #[error("the time is no longer in the bucket's window")]
    NoView,
    /// A command is longer than [`MAX_COMMAND_BYTES`](crate::state::command::MAX_COMMAND_BYTES).
    #[error("command size {bytes} exceeds the limit of {limit} bytes: split the request")]
    TooLarge {
        /// The command's encoded length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// The metadata is temporarily unavailable. The call had no effect and can be retried.
    #[error("metadata is temporarily unavailable ({0}): try again")]
    Unavailable(&'static str),
    /// The outcome of the command is unknown. The command either takes effect before every later command and read, or
    /// never takes effect.
    #[error("the command's outcome is not known yet: try again")]
    OutcomeUnknown,
    /// The command was applied or cancelled, but this node caught up from a snapshot and so missed its outcome.
    #[error(
        "the command's outcome was lost while this node caught up: check whether the command \
         took effect"
    )]
    OutcomeLost,
    /// The shard store failed to store the blob that belongs to a command.
    #[error(transparent)]
    Bytes(engine::shard::Error),
    /// The metadata store failed and accepts no more writes; the process must restart.
    #[error("the metadata store failed ({0}): check the disk, then restart")]
    Store(String),
    /// A thread of the metadata layer cannot be started.
    #[error(
        "cannot start the thread {name} ({cause}): free memory or raise the limit on threads \
         (`ulimit -u`, or TasksMax in systemd), then restart"
    )]
    Thread {
        /// The thread's name.
        name: String,
        /// The system's error.
        cause: String,
    },
    /// openraft failed or has stopped. The cause may be an I/O error of the log or the store.
    #[error("Raft failed ({0}): restart the node; after an I/O error, check its disk first")]
    Raft(String),
    /// The node can't run on this data directory. The message gives the operator's next step.
    #[error("{0}")]
    Refused(String),
    /// The cluster uses a [generation](crate::state::generation) that this binary does not support.
    #[error(
        "{NEWER_GENERATION} {needed}, but this binary supports only up to generation \
         {supported}: start a later version of Hamster"
    )]
    TooOld {
        /// The generation of the data.
        needed: u32,
        /// The latest generation of this binary.
        supported: u32,
    },
    /// The command needs this generation, which some member does not support yet. It had no effect.
    #[error(
        "this operation needs generation {0}, which some members do not support: finish the \
         upgrade (see `hamster status`)"
    )]
    UpgradeIncomplete(u32),
    /// The files of the metadata store cannot be read or written. Rebuilding the store fixes this.
    #[error("the metadata store is damaged ({0})")]
    StoreDamaged(String),
    /// The disk of the metadata store has no room for more files.
    #[error("the disk of the data directory is full: free some space")]
    StoreFull,
    /// The command would add metadata, but too many nodes have no disk space for more metadata. The command had no
    /// effect.
    #[error(
        "the disks of the data directories are full, so only deletions and revocations are accepted: delete versions, \
         uploads or history, or enlarge the disks"
    )]
    MetadataFull,
    /// The rows can be read, but contradict each other or those of the other members.
    #[error("the metadata is inconsistent ({0})")]
    Inconsistent(String),
    /// The log and the checkpoints of this data directory do not suffice to rebuild the store.
    #[error("{0}: {RESTORE_ADVICE}")]
    Lost(String),
    /// The node needs the metadata mirrors on its drives, but does not have the master key that encrypts them. The
    /// value is that key's fingerprint.
    #[error(
        "the copies of the metadata on the drives are encrypted with the master key {0:016x}, which \
         was not given: repeat the command with that key in --master-key-file, --master-key-command \
         or --master-passphrase-file, and during a rotation give the other key in --new-master-key-file"
    )]
    MissingMasterKey(u64),
    /// The data directory is missing state that this node once had, or contradicts the cluster.
    #[error("{STALE_DIRECTORY}: {0}. Put this node's current directory back, or {STALE_ADVICE}")]
    Stale(String),
    /// Stored or received bytes are corrupt, or were written by a later version.
    #[error("corrupt {what}: {why}")]
    Corrupt {
        /// The item that was being read.
        what: &'static str,
        /// The cause.
        why: &'static str,
    },
}

/// The reason for [`Error::Unavailable`] during a shutdown.
pub const STOPPING: &str = "the node is stopping";
/// The reason for [`Error::Unavailable`] while a damaged store is rebuilt.
pub const REBUILDING: &str = "the metadata store is being rebuilt";
/// The beginning of each error about a data directory that must not take part in Raft.
pub const STALE_DIRECTORY: &str = "this data directory is stale";
/// The beginning of each error about a binary that is too old. The cluster's generation follows.
pub const NEWER_GENERATION: &str = "the cluster has reached generation";
/// The cause in the error about a node that has only its shards left.
pub const METADATA_MISSING: &str = "the log and the metadata store are missing";

/// The operator's next step when part of a node's data is lost. It does not suggest restoring only that part, because
/// the restored part would be older than the rest.
pub const RESTORE_ADVICE: &str = "run `hamster join --readmit` with a join token, or `hamster \
    recover` if the other members no longer form a quorum";
/// The operator's next step for a stale member whose current directory is lost.
pub const STALE_ADVICE: &str = "run `hamster join --readmit` to keep this directory and its \
    shards. To replace the node instead, start it on an empty directory with --token and --replaces";

impl Error {
    /// Returns the error for a thread that cannot be started.
    pub(crate) fn thread(name: impl Into<String>, cause: impl fmt::Display) -> Error {
        Error::Thread {
            name: name.into(),
            cause: cause.to_string(),
        }
    }

    /// Returns the error for a data directory that is missing state that this node once had, or contradicts the
    /// cluster.
    pub(crate) fn stale(cause: impl fmt::Display) -> Error {
        Error::Stale(cause.to_string())
    }

    /// Returns the error for a log entry that only a later version of this program can apply.
    pub(crate) fn later_version() -> Error {
        Error::Refused(
            "the Raft log has entries from a later version of Hamster: start that version"
                .to_owned(),
        )
    }
}

/// Shorthand for [`Error::Corrupt`].
pub(crate) fn corrupt(what: &'static str, why: &'static str) -> Error {
    Error::Corrupt { what, why }
}
