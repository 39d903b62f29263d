//! Checks that no record refers to the old master key once a key rotation has finished.

use raft::state::kv::MemoryKv;
use raft::state::record::EncryptionRecord;

use super::blobs::each_blob;
use crate::operator;

/// The progress of the master key rotation.
pub enum Rotation {
    /// It has not begun.
    None,
    Running,
    Finished,
}

/// Reads the progress of the rotation from a node's metadata.
///
/// # Errors
/// The metadata cannot be read.
pub fn rotation(kv: &MemoryKv) -> Result<Rotation, String> {
    let record = raft::state::read::encryption(&raft::state::kv::Kv::snapshot(kv))
        .map_err(|error| error.to_string())?;
    let new = operator::new_key().fingerprints().next();
    Ok(match record {
        Some(EncryptionRecord {
            retiring: Some(_), ..
        }) => Rotation::Running,
        Some(EncryptionRecord { master, .. }) if Some(master) == new => Rotation::Finished,
        _ => Rotation::None,
    })
}

/// Checks all records.
///
/// # Errors
/// A blob still needs the old key.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let Rotation::Finished = rotation(kv)? else {
        return Ok(());
    };
    let new = operator::new_key().fingerprints().next();
    let mut stale = None;
    each_blob(kv, |blob| {
        if blob
            .key
            .as_ref()
            .and_then(|key| key.master())
            .is_some_and(|master| Some(master) != new)
        {
            stale = Some(blob.clone());
        }
    })?;
    match stale {
        Some(blob) => Err(format!("a blob still needs the old master key: {blob:?}")),
        None => Ok(()),
    }
}
