//! The drive flags that startup ignores, and the warning for each.

use std::fmt;
use std::path::Path;

/// A flag that has no effect. A `--drive` whose drive is missing does not count as ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IgnoredFlag {
    /// A `--drive` whose directory is not used.
    Drive {
        /// The absolute path of the directory.
        path: String,
        /// Why it is not used, as the end of a sentence.
        cause: String,
    },
    /// A `--drive` that names the data directory, whose drive was removed.
    RemovedDataDir,
    /// A `--replaces-drive` with this number, for which no new drive was found.
    ReplacesDrive(u32),
}

impl IgnoredFlag {
    /// Whether this is an [`IgnoredFlag::Drive`] for this directory.
    pub fn is_for(&self, directory: &Path) -> bool {
        matches!(self, IgnoredFlag::Drive { path, .. } if Path::new(path) == directory)
    }

    /// Returns the message for an operator who gave the path as the argument of a command rather than with `--drive`.
    pub(super) fn command_message(&self) -> String {
        match self {
            IgnoredFlag::Drive { path, cause } => format!("{path} is not used: {cause}"),
            IgnoredFlag::RemovedDataDir | IgnoredFlag::ReplacesDrive(_) => self.to_string(),
        }
    }
}

impl fmt::Display for IgnoredFlag {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IgnoredFlag::Drive { path, cause } => {
                write!(out, "--drive {path} is not used: {cause}")
            }
            IgnoredFlag::RemovedDataDir => out.write_str(
                "the data directory is not used as a drive, because that drive was removed: leave \
                 out its --drive flag",
            ),
            IgnoredFlag::ReplacesDrive(number) => write!(
                out,
                "--replaces-drive {number} found no new drive, so the next new --drive will \
                 replace that drive: leave out the flag, or run `hamster drive replace`"
            ),
        }
    }
}
