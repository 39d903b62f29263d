//! Typed reads of metadata records from one consistent view of the store: point reads and short scans.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::command::Selector;
use super::key::{self, Name, RowKey};
use super::kv::Reader;
use super::record::{
    BlobRecord, BucketRecord, Bytes16, ClockRecord, EncryptionRecord, IncarnationRecord, KeyRecord,
    Member, MemberRecord, MinioPolicies, PrefixRecord, QuotaPrefix, ReclaimEntry, ReclaimRecord,
    Record, RevokedPairs, ScrubRecord, SettingsRecord, UploadRecord, UsageRecord, VersionIdentity,
    VersionPointer, VersionRecord,
};
use crate::Result;
use crate::error::corrupt;

/// Reads and decodes one row.
pub(crate) fn record<T: Record>(reader: &impl Reader, row: &[u8]) -> Result<Option<T>> {
    match reader.get(row)? {
        Some(value) => T::from_row(&value).map(Some),
        None => Ok(None),
    }
}

/// Reads a bucket; `None` if it does not exist or the name is invalid.
pub fn bucket(reader: &impl Reader, name: &str) -> Result<Option<BucketRecord>> {
    let Ok(row) = key::bucket(name) else {
        return Ok(None);
    };
    record(reader, &row)
}

/// A key's current object; `None` if its newest version is a delete marker.
pub fn current(reader: &impl Reader, name: Name<'_>) -> Result<Option<VersionRecord>> {
    match newest_row(reader, name) {
        Ok(Some(newest)) if newest.is_delete_marker() => Ok(None),
        Ok(Some(newest)) if newest.has_blob_list => with_blobs(reader, name, newest).map(Some),
        complete => complete,
    }
}

/// Reads the selected version, which may be a delete marker. [`Selector::Current`] selects the newest.
pub fn version(
    reader: &impl Reader,
    name: Name<'_>,
    selector: &Selector,
) -> Result<Option<VersionRecord>> {
    version_row(reader, name, selector)?
        .map(|version| with_blobs(reader, name, version))
        .transpose()
}

/// Like [`version`], but does not load a separate blob list.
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
        Selector::Id(known_id) => {
            let is_selected = |version: &VersionRecord| version.is_known_as(known_id);
            if newest.as_ref().is_some_and(is_selected) {
                return Ok(newest);
            }
            if let Some(older) = record(reader, &name.version(known_id))?.filter(is_selected) {
                return Ok(Some(older));
            }
            match id_of_alias(reader, name, known_id)? {
                Some(id) => record(reader, &name.version(id)),
                None => Ok(None),
            }
        }
    }
}

/// Returns the row key and the record of the version with this identity; `None` if the version no longer exists.
pub(crate) fn version_with_identity(
    reader: &impl Reader,
    name: Name<'_>,
    identity: VersionIdentity,
) -> Result<Option<(Vec<u8>, VersionRecord)>> {
    for row in [name.newest(), name.version(identity.id)] {
        if let Some(version) = record::<VersionRecord>(reader, &row)?
            && version.identity() == identity
        {
            return Ok(Some((row, version)));
        }
    }
    Ok(None)
}

/// Returns the id of the version that has this alias; `None` if no version of the key has the alias.
pub(crate) fn id_of_alias(
    reader: &impl Reader,
    name: Name<'_>,
    alias: Bytes16,
) -> Result<Option<Bytes16>> {
    let pointer: Option<VersionPointer> = record(reader, &name.alias(alias))?;
    Ok(pointer.map(|pointer| pointer.version_id))
}

/// The row of a key's newest version.
pub(crate) fn newest_row(reader: &impl Reader, name: Name<'_>) -> Result<Option<VersionRecord>> {
    record(reader, &name.newest())
}

/// Reads the row of the version that is next older than `version`. Scans only if `version` has no usable link to that
/// row.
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

/// Reads the null version of a key that also has newer versions. A null version is one that was written while
/// versioning was not enabled.
pub(crate) fn older_null_row(
    reader: &impl Reader,
    name: Name<'_>,
) -> Result<Option<VersionRecord>> {
    let Some(VersionPointer { version_id }) = record(reader, &name.null())? else {
        return Ok(None);
    };
    let version = record(reader, &name.version(version_id))?;
    version
        .ok_or(corrupt(VersionPointer::NAME, "its version is missing"))
        .map(Some)
}

/// Loads a version's separate blob list, if it has one.
pub(crate) fn with_blobs(
    reader: &impl Reader,
    name: Name<'_>,
    mut version: VersionRecord,
) -> Result<VersionRecord> {
    if version.has_blob_list {
        let parts = name.version_parts(version.version_id);
        reader.scan(&parts, &key::prefix_end(&parts), &mut |_, value| {
            version.blobs.push(BlobRecord::from_row(value)?);
            Ok(ControlFlow::Continue(()))
        })?;

        version.has_blob_list = false;
        version
            .check()
            .map_err(|why| corrupt("version record", why))?;
    }
    Ok(version)
}

/// An upload in progress.
pub fn upload(
    reader: &impl Reader,
    name: Name<'_>,
    upload_id: Bytes16,
) -> Result<Option<UploadRecord>> {
    record(reader, &name.upload(upload_id))
}

/// The state of a multipart upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UploadState {
    /// It is in progress.
    Open(UploadRecord),
    /// It was completed, and the resulting version still exists.
    Completed(VersionRecord),
}

/// Returns the version that resulted from completing this upload, if it is among the key's newest `versions_max`
/// versions. Does not load a separate blob list.
pub(crate) fn completed_row(
    reader: &impl Reader,
    name: Name<'_>,
    upload_id: Bytes16,
    versions_max: usize,
) -> Result<Option<VersionRecord>> {
    let mut next = newest_row(reader, name)?;
    for _ in 0..versions_max {
        let Some(version) = next else { break };
        if version.upload_id == Some(upload_id) {
            return Ok(Some(VersionRecord {
                newer: None,
                ..version
            }));
        }
        next = next_older_row(reader, name, &version)?;
    }
    Ok(None)
}

/// Reads a node's latest incarnation; `None` if the node has never started.
pub fn incarnation(reader: &impl Reader, node: u16) -> Result<Option<IncarnationRecord>> {
    record(reader, &key::incarnation(node))
}

/// Returns each node's latest incarnation number, by node number.
pub fn incarnations(reader: &impl Reader) -> Result<BTreeMap<u16, u32>> {
    let mut incarnations = BTreeMap::new();
    reader.scan(
        key::INCARNATIONS,
        &key::prefix_end(key::INCARNATIONS),
        &mut |row, value| {
            incarnations.insert(
                node_number(row, key::INCARNATIONS)?,
                IncarnationRecord::from_row(value)?.incarnation,
            );
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(incarnations)
}

/// Parses the node number that follows `prefix` in a row key.
fn node_number(row: &[u8], prefix: &[u8]) -> Result<u16> {
    let number = row[prefix.len()..].try_into().map(u16::from_be_bytes);
    number.map_err(|_| corrupt("row key", "the node number is not two bytes long"))
}

/// The cluster's members by number, including those that were removed.
pub fn members(reader: &impl Reader) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    reader.scan(
        key::MEMBERS,
        &key::prefix_end(key::MEMBERS),
        &mut |row, value| {
            let number = node_number(row, key::MEMBERS)?;
            members.push(Member {
                number,
                record: MemberRecord::from_row(value)?,
            });
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(members)
}

/// Reads all access keys and roles, by name.
pub fn keys(reader: &impl Reader) -> Result<Vec<KeyRecord>> {
    let mut keys = Vec::new();
    reader.scan(
        &[key::TAG_CREDENTIAL],
        &[key::TAG_CREDENTIAL + 1],
        &mut |_, value| {
            keys.push(KeyRecord::from_row(value)?);
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(keys)
}

/// Reads the cluster's settings.
pub fn settings(reader: &impl Reader) -> Result<SettingsRecord> {
    Ok(record(reader, key::SETTINGS)?.unwrap_or_default())
}

/// Reads a bucket's usage and quota. Returns the default record if the bucket does not exist.
pub fn usage(reader: &impl Reader, bucket: &str) -> Result<UsageRecord> {
    Ok(record(reader, &key::usage(bucket))?.unwrap_or_default())
}

/// Reads the usage and quota of a tenant or a folder; `None` if that prefix is not tracked.
pub fn prefix_usage(reader: &impl Reader, prefix: &QuotaPrefix) -> Result<Option<PrefixRecord>> {
    record(reader, &prefix.row())
}

/// Reads the clock that the lifecycle job last saved.
pub fn saved_clock(reader: &impl Reader) -> Result<ClockRecord> {
    Ok(record(reader, key::CLOCK)?.unwrap_or_default())
}

/// Reads the named policies of `mc admin`.
pub fn minio_policies(reader: &impl Reader) -> Result<MinioPolicies> {
    Ok(record(reader, key::MINIO_POLICIES)?.unwrap_or_default())
}

/// Reads the fingerprints of the revoked credentials.
pub fn revoked_pairs(reader: &impl Reader) -> Result<RevokedPairs> {
    Ok(record(reader, key::REVOKED_PAIRS)?.unwrap_or_default())
}

/// Reads the latest recoveries, oldest first.
pub fn recoveries(reader: &impl Reader) -> Result<Vec<super::record::RecoveryRecord>> {
    let row: Option<super::record::RecoveriesRecord> = record(reader, key::RECOVERIES)?;
    Ok(row.unwrap_or_default().recoveries)
}

/// Reads the description of a backup; `None` if the rows do not come from a backup.
pub fn backup(reader: &impl Reader) -> Result<Option<super::record::BackupRecord>> {
    record(reader, key::BACKUP)
}

/// Reads the state of the CA's rotation.
pub fn ca(reader: &impl Reader) -> Result<super::record::CaRecord> {
    Ok(record(reader, key::CA)?.unwrap_or_default())
}

/// Reads the saved progress of each node's scrub, by node number.
pub fn scrubs(reader: &impl Reader) -> Result<BTreeMap<u16, ScrubRecord>> {
    let mut scrubs = BTreeMap::new();
    reader.scan(
        key::SCRUBS,
        &key::prefix_end(key::SCRUBS),
        &mut |row, value| {
            scrubs.insert(
                node_number(row, key::SCRUBS)?,
                ScrubRecord::from_row(value)?,
            );
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(scrubs)
}

/// Reads the cluster's encryption settings; `None` if encryption is off.
pub fn encryption(reader: &impl Reader) -> Result<Option<EncryptionRecord>> {
    record(reader, key::ENCRYPTION)
}

/// Reads whole rows of the reclaim queue, starting after the row `after`, until `max` blobs and tombstones have been
/// read. Also returns the next `after`, or `None` at the end of the queue.
pub fn reclaim_queue(
    reader: &impl Reader,
    after: Option<Bytes16>,
    max: usize,
) -> Result<(Vec<ReclaimEntry>, Option<Bytes16>)> {
    let mut entries = Vec::new();
    let mut tombstones = 0;
    let mut next = None;
    let start = after.map_or(vec![key::TAG_RECLAIM], |id| {
        key::prefix_end(&key::reclaim(id))
    });

    reader.scan_with_tombstones(&start, &[key::TAG_RECLAIM + 1], &mut |row, value| {
        let RowKey::Reclaim(row) = key::decode(row)? else {
            return Ok(ControlFlow::Continue(()));
        };
        if value.is_empty() {
            tombstones += 1;
        } else {
            entries.extend(
                ReclaimRecord::from_row(value)?
                    .blobs
                    .into_iter()
                    .map(|blob| ReclaimEntry { row, blob }),
            );
        }

        if entries.len() + tombstones >= max {
            next = Some(row);
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((entries, next))
}
