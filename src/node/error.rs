//! The binary's error type: one line for people and an exit code for scripts.
//!
//! A message states the problem and the next step on one line. It never contains a secret.

use std::fmt;

use raft::error::{RESTORE_ADVICE, STALE_ADVICE, STALE_DIRECTORY};

/// An error, classified by exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line or an environment variable is invalid: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// The machine, a file or another process prevents startup or another operation, or a node cannot be queried: exit
    /// code 3.
    #[error("{0}")]
    Refused(String),
    /// A stored file is lost, corrupt or unreadable: exit code 3. The message does not include a next step yet, because
    /// the remedy depends on the file and on the cluster.
    #[error("{0}")]
    Damaged(String),
    /// The data directory is missing metadata that the node once had: exit code 3. A single-node cluster needs
    /// different advice, which [`Remedy::advise`](crate::data_dir::remedy::Remedy::advise) substitutes.
    #[error("{problem}{advice}")]
    Lost {
        /// What is wrong, up to the place where the advice begins.
        problem: String,
        /// The next step for a member of a cluster.
        advice: &'static str,
    },
    /// An operation failed at run time: exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The command ran and has printed a negative result, as `can-stop` may: exit code 1.
    #[error("")]
    No,
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Creates an error for an invalid command line.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::Usage(one_line(message.into()))
    }

    /// Creates an error for an operation that the machine, a file or another process prevents.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::Refused(one_line(message.into()))
    }

    /// Creates an error for a damaged file.
    pub fn damaged(message: impl Into<String>) -> Self {
        Self::Damaged(one_line(message.into()))
    }

    /// Creates an error for a data directory that is missing metadata.
    pub fn lost(problem: impl Into<String>) -> Self {
        Self::Lost {
            problem: one_line(problem.into() + ": "),
            advice: RESTORE_ADVICE,
        }
    }

    /// Creates the error for metadata that cannot be opened.
    pub fn cannot_open_metadata(error: &raft::Error) -> Self {
        const CONTEXT: &str = "cannot open the metadata";
        match error {
            raft::Error::Lost(cause) => Self::lost(format!("{CONTEXT}: {cause}")),
            raft::Error::Stale(cause) => Self::Lost {
                problem: one_line(format!(
                    "{CONTEXT}: {STALE_DIRECTORY}: {cause}. Put this node's current directory back, or "
                )),
                advice: STALE_ADVICE,
            },
            other => Self::refused(format!("{CONTEXT}: {other}")),
        }
    }

    /// Creates an error for a failure at run time.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::Failed(one_line(message.into()))
    }

    /// The process exit code: 1 for a failure, 2 for a usage error, and 3 if an operation was refused, stored data is
    /// damaged or lost, or a node could not be queried.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) | Self::No => 1,
            Self::Usage(_) => 2,
            Self::Refused(_) | Self::Damaged(_) | Self::Lost { .. } => 3,
        }
    }
}

/// Prints a non-fatal message for the operator to standard error, on one line.
pub fn note(text: fmt::Arguments<'_>) {
    engine::io::log_line(&format!("hamster: {}", one_line(text.to_string())));
}

/// Replaces line breaks by spaces: operators grep for these lines, and supervisors show only the last one.
fn one_line(message: String) -> String {
    if message.contains(['\n', '\r']) {
        message.replace(['\n', '\r'], " ")
    } else {
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_line_and_the_variant_decides_the_exit_code() {
        assert_eq!(Error::usage("a\nb").to_string(), "a b");
        assert_eq!(Error::failed("x").exit_code(), 1);
        assert_eq!(Error::usage("x").exit_code(), 2);
        assert_eq!(Error::refused("x").exit_code(), 3);
    }
}
