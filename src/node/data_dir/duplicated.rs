//! Records that are stored twice, as `NAME` and `NAME.copy`, because they cannot be reconstructed from anything else.
//! They say which node this is, and which drives belong to it.
//!
//! The copy is read only if the original is lost or damaged. After a crash between the two writes, the copy holds the
//! previous state. That is safe, because both files would hold that state after a slightly earlier crash. Each startup
//! calls [`repair`], which also updates the copy after an earlier version has written only the original.

use std::path::{Path, PathBuf};

use super::files::{self, Secrecy};
use super::record::{self, RecordType};
use crate::error::{Error, Result};

/// Reads a record or its copy; `None` if neither exists.
///
/// # Errors
/// Returns [`Error::Damaged`] if neither file is intact.
pub fn read<M: prost::Message + Default>(
    kind: RecordType,
    path: &Path,
    secrecy: Secrecy,
) -> Result<Option<M>> {
    match read_one(kind, path, secrecy) {
        Ok(None) => read_one(kind, &copy_of(path), secrecy),
        Err(damage @ Error::Damaged(_)) => match read_one(kind, &copy_of(path), secrecy) {
            Ok(None) | Err(Error::Damaged(_)) => Err(damage),
            copy => copy,
        },
        original => original,
    }
}

/// Durably replaces a record and its copy.
pub fn write<M: prost::Message>(kind: RecordType, path: &Path, message: &M) -> Result<()> {
    let bytes = record::encode(kind, message);
    files::replace_atomically(path, &bytes)?;
    files::replace_atomically(&copy_of(path), &bytes)
}

/// Rewrites each of the two files that does not hold `message`. A failure is only logged, because the other file is
/// still usable.
pub fn repair<M: prost::Message + Default + PartialEq>(kind: RecordType, path: &Path, message: &M) {
    for file in [path, &copy_of(path)] {
        match read_one::<M>(kind, file, Secrecy::Public) {
            Ok(Some(stored)) if stored == *message => continue,
            // This is expected after an upgrade or a crash.
            Ok(_) if file != path => {}
            Ok(_) => tracing::warn!(
                "{} is lost, and is written again from its copy; check the disk",
                file.display()
            ),
            Err(error) => {
                tracing::warn!("{error}, so it is written again from its copy; check the disk")
            }
        }

        if let Err(error) = files::replace_atomically(file, &record::encode(kind, message)) {
            tracing::warn!("{error}");
        }
    }
}

/// Returns the path of a record's copy.
pub fn copy_of(path: &Path) -> PathBuf {
    path.with_extension("copy")
}

fn read_one<M: prost::Message + Default>(
    kind: RecordType,
    path: &Path,
    secrecy: Secrecy,
) -> Result<Option<M>> {
    let bytes = files::read_optional(path, secrecy)?;
    bytes
        .map(|bytes| record::decode(kind, &bytes, path))
        .transpose()
}
