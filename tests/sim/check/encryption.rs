//! Checks that no record refers to the old master key once a key rotation has finished, and that none begins to while
//! it runs.

use std::collections::BTreeMap;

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

/// The number of rows that have each data key under the old master key, during a rotation.
///
/// No number may rise. The job scans the rows in order, so it could miss a new owner of a blob, and then find no other.
pub struct RetiringKeys(BTreeMap<Vec<u8>, usize>);

impl RetiringKeys {
    /// Counts the keys in the rows of one replica.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn of(kv: &MemoryKv) -> Result<RetiringKeys, String> {
        let new = operator::new_key().fingerprints().next();
        let mut counts = BTreeMap::new();
        each_blob(kv, |blob| {
            if let Some(key) = &blob.key
                && key.master().is_some_and(|master| Some(master) != new)
            {
                *counts.entry(key.bytes.clone()).or_default() += 1;
            }
        })?;
        Ok(RetiringKeys(counts))
    }

    /// Whether all keys are rewrapped.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Compares the numbers with those at an earlier entry of the log.
    ///
    /// # Errors
    /// One of them has risen.
    pub fn check_after(&self, earlier: &RetiringKeys) -> Result<(), String> {
        let mut counts = self.0.iter();
        if counts.any(|(key, count)| Some(count) > earlier.0.get(key)) {
            return Err(
                "a blob has got an owner with the old master key during its rotation".to_owned(),
            );
        }
        Ok(())
    }
}
