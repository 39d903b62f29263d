//! Checks the version rows. A key's versions are in order, and at most one is the null version. A key in an unversioned
//! bucket has only one version. Exactly the versions that store their blobs separately have a blob list row.

use std::collections::BTreeSet;

use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{BlobListRecord, BucketRecord, Record, VersionRecord, Versioning};

use super::each_row;

/// Checks all rows of versions.
///
/// # Errors
/// The first row that is wrong.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let mut wrong = None;
    let (mut apart, mut lists, mut keeping) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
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
                    apart.insert((name.blob_list(version.version_id), version.size));
                }
                let newer = last.take().filter(|_| matches!(decode(row), Ok(RowKey::Version(..))));
                let (newer_id, had_null) = newer.unzip();
                let had_null = had_null.unwrap_or(false);
                let follows =
                    newer_id.is_none_or(|id| id > version.version_id && keeping.contains(name.bucket()));
                if !follows || had_null && version.null_version {
                    wrong.get_or_insert_with(|| {
                        format!("{}/{} has the unexpected version {version:?}", name.bucket(), name.key())
                    });
                }
                last = Some((version.version_id, had_null || version.null_version));
            }
            RowKey::BlobList(..) => {
                let blobs = BlobListRecord::from_row(value)?.blobs;
                lists.insert((row.to_vec(), blobs.iter().map(|blob| blob.size).sum()));
            }
            _ => {}
        }
        Ok(())
    })?;
    if let Some((row, _)) = apart.symmetric_difference(&lists).next() {
        wrong.get_or_insert_with(|| format!("the blobs listed in {row:?} do not match its version"));
    }
    wrong.map_or(Ok(()), Err)
}
