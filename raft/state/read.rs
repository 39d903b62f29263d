//! Point reads of the metadata, over one consistent view.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::command::Selector;
use super::key::{self, Name, RowKey};
use super::kv::Reader;
use super::record::{
    BlobListRecord, BucketRecord, Bytes16, EncryptionRecord, Member, MemberRecord, NullRecord, ProcessRecord,
    ReclaimRecord, Record, Released, UploadRecord, VersionRecord,
};
use crate::Result;
use crate::error::corrupt;

/// Maximum number of a key's versions to search for the one that a repeated Complete made; it bounds the work of
/// one command. A bucket that does not keep versions has just one per key.
const MAX_VERSIONS_OF_REPEAT: usize = 1000;

/// The record in a row.
pub(crate) fn record<T: Record>(reader: &impl Reader, row: &[u8]) -> Result<Option<T>> {
    reader.get(row)?.map(|value| T::from_row(&value)).transpose()
}

/// A bucket; `None` for a name that no bucket can have.
pub fn bucket(reader: &impl Reader, name: &str) -> Result<Option<BucketRecord>> {
    let Ok(row) = key::bucket(name) else { return Ok(None) };
    record(reader, &row)
}

/// A key's current object; `None` if its newest version is a delete marker.
pub fn current(reader: &impl Reader, name: Name<'_>) -> Result<Option<VersionRecord>> {
    Ok(version(reader, name, &Selector::Current(true))?.filter(|version| !version.is_delete_marker()))
}

/// The version that a request names, which may be a delete marker. [`Selector::Current`] gives the newest.
pub fn version(reader: &impl Reader, name: Name<'_>, selector: &Selector) -> Result<Option<VersionRecord>> {
    version_row(reader, name, selector)?.map(|version| with_blobs(reader, name, version)).transpose()
}

/// [`version`] as its row has it, without blobs that are apart.
pub(crate) fn version_row(
    reader: &impl Reader,
    name: Name<'_>,
    selector: &Selector,
) -> Result<Option<VersionRecord>> {
    let newest = newest_row(reader, name)?;
    match *selector {
        Selector::Current(_) => Ok(newest),
        Selector::Null(_) if newest.as_ref().is_some_and(|newest| !newest.null_version) => {
            older_null_row(reader, name)
        }
        Selector::Null(_) => Ok(newest),
        // The null version has an id too, by which clients cannot address it.
        Selector::Id(id) => {
            let found = match newest.filter(|newest| newest.version_id == id) {
                Some(newest) => Some(newest),
                None => record(reader, &name.version(id))?,
            };
            Ok(found.filter(|version| !version.null_version))
        }
    }
}

/// The row of a key's newest version.
pub(crate) fn newest_row(reader: &impl Reader, name: Name<'_>) -> Result<Option<VersionRecord>> {
    record(reader, &name.newest())
}

/// The row of the next older version of a key. It scans only if `version` has no link to that row.
pub(crate) fn next_older_row(
    reader: &impl Reader,
    name: Name<'_>,
    version: &VersionRecord,
) -> Result<Option<VersionRecord>> {
    if let Some(id) = version.older.filter(|id| *id < version.version_id) {
        let linked = record(reader, &name.version(id))?;
        if linked.is_some() || id == Bytes16::default() {
            return Ok(linked);
        }
    }
    let mut next = None;
    let start = key::prefix_end(&name.version(version.version_id));
    reader.scan(&start, &key::prefix_end(&name.newest()), &mut |_, value| {
        next = Some(VersionRecord::from_row(value)?);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(next)
}

/// The row of the null version below newer ones: it was written while its bucket kept none.
pub(crate) fn older_null_row(reader: &impl Reader, name: Name<'_>) -> Result<Option<VersionRecord>> {
    let Some(NullRecord { version_id }) = record(reader, &name.null())? else { return Ok(None) };
    let version = record(reader, &name.version(version_id))?;
    version.ok_or(corrupt("null-version record", "its version is missing")).map(Some)
}

/// A version with its blobs, from its row.
pub(crate) fn with_blobs(
    reader: &impl Reader,
    name: Name<'_>,
    mut version: VersionRecord,
) -> Result<VersionRecord> {
    if version.blobs_apart {
        let list: Option<BlobListRecord> = record(reader, &name.blob_list(version.version_id))?;
        version.blobs = list.ok_or(corrupt("version record", "its blobs are missing"))?.blobs;
        version.blobs_apart = false;
    }
    Ok(version)
}

/// An upload in progress.
pub fn upload(reader: &impl Reader, name: Name<'_>, upload_id: Bytes16) -> Result<Option<UploadRecord>> {
    record(reader, &name.upload(upload_id))
}

/// What became of an upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UploadState {
    /// It is in progress.
    Open(UploadRecord),
    /// It was completed, and this version made of it is still there.
    Completed(VersionRecord),
}

/// What became of an upload; `None` if nothing is known of it (any more).
pub fn upload_state(reader: &impl Reader, name: Name<'_>, upload_id: Bytes16) -> Result<Option<UploadState>> {
    Ok(match upload(reader, name, upload_id)? {
        Some(upload) => Some(UploadState::Open(upload)),
        None => made_by_upload(reader, name, upload_id)?.map(UploadState::Completed),
    })
}

/// The version that was completed from this upload, if it is among the newest of its key.
pub fn made_by_upload(
    reader: &impl Reader,
    name: Name<'_>,
    upload_id: Bytes16,
) -> Result<Option<VersionRecord>> {
    if engine::canary!("completed-upload-forgotten") {
        return Ok(None);
    }
    let mut next = newest_row(reader, name)?;
    for _ in 0..MAX_VERSIONS_OF_REPEAT {
        let Some(version) = next else { break };
        if version.upload_id == Some(upload_id) {
            return with_blobs(reader, name, VersionRecord { newer: None, ..version }).map(Some);
        }
        next = next_older_row(reader, name, &version)?;
    }
    Ok(None)
}

/// The latest process of a node that started.
pub fn process(reader: &impl Reader, node: u16) -> Result<Option<ProcessRecord>> {
    record(reader, &key::process(node))
}

/// The number of each node's latest process, by the node's number.
pub fn processes(reader: &impl Reader) -> Result<BTreeMap<u16, u32>> {
    let mut out = BTreeMap::new();
    reader.scan(key::PROCESSES, &key::prefix_end(key::PROCESSES), &mut |row, value| {
        out.insert(numbered(row, key::PROCESSES)?, ProcessRecord::from_row(value)?.incarnation);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(out)
}

/// The number in a row's key, after this prefix.
fn numbered(row: &[u8], prefix: &[u8]) -> Result<u16> {
    let number = row[prefix.len()..].try_into().map(u16::from_be_bytes);
    number.map_err(|_| corrupt("numbered record", "its key has another length"))
}

/// The cluster's members by number, including those that were removed.
pub fn members(reader: &impl Reader) -> Result<Vec<Member>> {
    let mut out = Vec::new();
    reader.scan(key::MEMBERS, &key::prefix_end(key::MEMBERS), &mut |row, value| {
        let number = numbered(row, key::MEMBERS)?;
        out.push(Member { number, record: MemberRecord::from_row(value)? });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(out)
}

/// How the cluster encrypts; `None` if it does not.
pub fn encryption(reader: &impl Reader) -> Result<Option<EncryptionRecord>> {
    record(reader, key::ENCRYPTION)
}

/// Blobs to reclaim, of whole rows after that with the id `after`, until `max` blobs and tombstones were read. Also
/// returns the next `after`, unless the queue has ended.
pub fn reclaim_queue(
    reader: &impl Reader,
    after: Option<Bytes16>,
    max: usize,
) -> Result<(Vec<Released>, Option<Bytes16>)> {
    let (mut out, mut tombstones, mut next) = (Vec::new(), 0, None);
    let start = after.map_or(vec![key::TAG_RECLAIM], |id| key::prefix_end(&key::reclaim(id)));
    reader.scan_with_tombstones(&start, &[key::TAG_RECLAIM + 1], &mut |row, value| {
        let RowKey::Reclaim(row) = key::decode(row)? else { return Ok(ControlFlow::Continue(())) };
        if value.is_empty() {
            tombstones += 1;
        } else {
            out.extend(ReclaimRecord::from_row(value)?.blobs.into_iter().map(|blob| Released { row, blob }));
        }
        next = (out.len() + tombstones >= max).then_some(row);
        Ok(if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok((out, next))
}
