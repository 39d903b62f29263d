//! Checks that every part belongs to a multipart upload in progress: a completed or aborted upload leaves no part rows.

use std::collections::BTreeSet;

use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;

use super::each_row;

/// Checks all rows of parts.
///
/// # Errors
/// A part without an upload.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let mut open = BTreeSet::new();
    let mut wrong = None;
    each_row(kv, |key, _| {
        match decode(key)? {
            // An upload comes before its parts.
            RowKey::Upload(_, id) => {
                open.insert(id.to_bytes());
            }
            RowKey::Part(name, id, number) if !open.contains(&id.to_bytes()) => {
                wrong.get_or_insert_with(|| {
                    format!("part {number} of an upload to {:?} outlived it", name.key())
                });
            }
            _ => {}
        }
        Ok(())
    })?;
    wrong.map_or(Ok(()), Err)
}
