//! Turns the messages of a node into typed causes, on which the checks decide.
//!
//! The simulator sees what clients and operators see, and neither S3's error codes nor exit codes
//! tell these causes apart. The messages are the server's own constants, so rewording one cannot
//! change what a check accepts.

use engine::error::busy;
use hamster_node::cluster::REMOVED;
use raft::error::{METADATA_MISSING, NEWER_GENERATION, STALE_DIRECTORY, STOPPING};
use s3::error::{Code, retry};

/// Why a node asked a client to try again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RetryCause {
    /// The response has no message, because the request was a HEAD.
    Unstated,
    /// Memory, disk space or time is short, which slow clients alone can cause.
    Overload,
    KeyChanged,
    DrivesChanged,
    OutcomeUnknown,
    Stopping,
    DriveFailed,
    DriveMissing,
    DriveOpening,
    /// Another node has refused, for example because its drive is missing.
    PeerBusy,
    SyncFailed,
    SpillLost,
    Other,
}

impl RetryCause {
    /// Parses the message of an error response.
    pub fn parse(message: &str) -> RetryCause {
        const SLOW_DOWN: &str = Code::SlowDown.message();
        match message {
            "" => RetryCause::Unstated,
            SLOW_DOWN | retry::NO_RESPONSE_MEMORY | busy::SPACE_RESERVED => RetryCause::Overload,
            retry::KEY_CHANGED => RetryCause::KeyChanged,
            retry::DRIVES_CHANGED => RetryCause::DrivesChanged,
            retry::OUTCOME_UNKNOWN => RetryCause::OutcomeUnknown,
            STOPPING => RetryCause::Stopping,
            busy::DRIVE_FAILED => RetryCause::DriveFailed,
            busy::DRIVE_MISSING => RetryCause::DriveMissing,
            busy::DRIVE_OPENING => RetryCause::DriveOpening,
            busy::PEER_BUSY => RetryCause::PeerBusy,
            busy::SYNC_FAILED => RetryCause::SyncFailed,
            busy::SPILL_LOST => RetryCause::SpillLost,
            _ => RetryCause::Other,
        }
    }

    /// Whether this happens without any fault. `check/responses.rs` bounds how often.
    pub fn needs_no_fault(self) -> bool {
        matches!(
            self,
            RetryCause::Unstated | RetryCause::Overload | RetryCause::KeyChanged
        )
    }
}

/// Why a node's process exited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ExitCause {
    Removed,
    StaleDirectory,
    MetadataMissing,
    BinaryTooOld,
    Other,
}

impl ExitCause {
    /// Parses the last line that the process printed.
    pub fn parse(line: &str) -> ExitCause {
        let causes = [
            (REMOVED, ExitCause::Removed),
            (STALE_DIRECTORY, ExitCause::StaleDirectory),
            (METADATA_MISSING, ExitCause::MetadataMissing),
            (NEWER_GENERATION, ExitCause::BinaryTooOld),
        ];
        for (text, cause) in causes {
            if line.contains(text) {
                return cause;
            }
        }
        ExitCause::Other
    }
}
