//! Checks the version rows. A key's versions are in order, and at most one is the null version. A key in an unversioned
//! bucket has only one version. Exactly the versions that store their blobs separately have rows for them,
//! numbered without a gap.

use std::collections::{BTreeMap, BTreeSet};

use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{BlobRecord, BucketRecord, Record, VersionRecord, Versioning};

use super::each_row;

/// Checks all rows of versions.
///
/// # Errors
/// The first row that is wrong.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let mut wrong = None;
    let mut apart = BTreeSet::new();
    let mut lists = BTreeMap::new();
    let mut keeping = BTreeSet::new();
    // The id of the previous version, and whether its key has had a null version so far.
    let mut last = None;
    each_row(kv, |row, value| {
        match decode(row)? {
            RowKey::Bucket(name)
                if BucketRecord::from_row(value)?.versioning() != Versioning::Unversioned =>
            {
                keeping.insert(name.to_owned());
            }
            RowKey::Newest(name) | RowKey::Version(name, _) => {
                let version = VersionRecord::from_row(value)?;
                if version.has_blob_list {
                    apart.insert((name.version_parts(version.version_id), version.size));
                }
                // The row of a key's newest version comes before those of its older ones.
                let is_older = matches!(decode(row), Ok(RowKey::Version(..)));
                let (newer_id, had_null) = match last.take() {
                    Some((id, had_null)) if is_older => (Some(id), had_null),
                    _ => (None, false),
                };
                let follows = newer_id
                    .is_none_or(|id| id > version.version_id && keeping.contains(name.bucket()));
                if !follows || (had_null && version.null_version) {
                    wrong.get_or_insert_with(|| {
                        format!(
                            "{}/{} has the unexpected version {version:?}",
                            name.bucket(),
                            name.key()
                        )
                    });
                }
                last = Some((version.version_id, had_null || version.null_version));
            }
            RowKey::VersionPart(name, id, position) => {
                let (count, bytes) = lists.entry(name.version_parts(id)).or_insert((0, 0));
                if position != *count {
                    wrong.get_or_insert_with(|| format!("blob {count} is missing before {row:?}"));
                }
                *bytes += BlobRecord::from_row(value)?.size;
                *count += 1;
            }
            _ => {}
        }
        Ok(())
    })?;
    let lists = lists
        .into_iter()
        .map(|(row, (_, bytes))| (row, bytes))
        .collect();
    if let Some((row, _)) = apart.symmetric_difference(&lists).next() {
        wrong
            .get_or_insert_with(|| format!("the blobs listed in {row:?} do not match its version"));
    }
    wrong.map_or(Ok(()), Err)
}
