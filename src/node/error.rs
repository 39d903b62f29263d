//! The binary's error type: one line for people and an exit code for scripts.
//!
//! A message states the problem and the next step on one line. It never contains a secret.

use std::fmt;

/// An error, classified by exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line or an environment variable is invalid: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// The machine, a file or another process prevents the start, or a node cannot be asked: exit code 3.
    #[error("{0}")]
    Refused(String),
    /// A stored file is lost, corrupt or unreadable: exit code 3. The message has no next step yet,
    /// because that depends on the file and on the cluster.
    #[error("{0}")]
    Damaged(String),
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

    /// Creates an error that prevents the start.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::Refused(one_line(message.into()))
    }

    /// Creates an error for a damaged file.
    pub fn damaged(message: impl Into<String>) -> Self {
        Self::Damaged(one_line(message.into()))
    }

    /// Creates an error for a failure at run time.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::Failed(one_line(message.into()))
    }

    /// The process exit code: 1 failed, 2 usage, 3 refused to start or could not ask.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) | Self::No => 1,
            Self::Usage(_) => 2,
            Self::Refused(_) | Self::Damaged(_) => 3,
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
