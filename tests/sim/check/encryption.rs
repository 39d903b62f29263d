//! Once a rotation has ended, no record names the old master key.

use raft::state::kv::MemoryKv;
use raft::state::record::EncryptionRecord;

use super::blobs::each_blob;
use crate::operator;

/// How far the replacement of the master key is.
pub enum Rotation {
    /// It has not begun.
    None,
    Runs,
    Ended,
}

/// How far it is by the rows of a node.
///
/// # Errors
/// They can't be read.
pub fn rotation(kv: &MemoryKv) -> Result<Rotation, String> {
    let record = raft::state::read::encryption(&raft::state::kv::Kv::snapshot(kv))
        .map_err(|error| error.to_string())?;
    let new = operator::keys(true).fingerprints().next();
    Ok(match record {
        Some(EncryptionRecord { retiring: Some(_), .. }) => Rotation::Runs,
        Some(EncryptionRecord { master, .. }) if Some(master) == new => Rotation::Ended,
        _ => Rotation::None,
    })
}

/// Checks all records.
///
/// # Errors
/// A blob that would be lost with the old key.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let Rotation::Ended = rotation(kv)? else { return Ok(()) };
    let (new, mut stale) = (operator::keys(true).fingerprints().next(), None);
    each_blob(kv, |blob| {
        if blob.key.as_ref().and_then(|key| key.master()).is_some_and(|master| Some(master) != new) {
            stale = Some(blob.clone());
        }
    })?;
    stale.map_or(Ok(()), |blob| Err(format!("a blob still needs the old master key: {blob:?}")))
}
