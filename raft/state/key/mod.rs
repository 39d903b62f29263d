//! Encodes and decodes the row keys of the metadata store. A row key is one tag byte followed by its components;
//! comments write "`v/` row" for a row with tag `v`.
//!
//! | row | key |
//! |---|---|
//! | cluster state | `s` name |
//! | bucket | `b` bucket NUL |
//! | newest version | `v` bucket NUL key NUL |
//! | older version | `v` bucket NUL key NUL id (16 bytes, complemented: newest first) |
//! | one blob of a version that has several | `w` bucket NUL key NUL id, position (2, big-endian) |
//! | null version, if it is not the newest | `n` bucket NUL key NUL |
//! | alias of a version | `n` bucket NUL key NUL alias (16) |
//! | upload | `u` bucket NUL key NUL upload id (16) |
//! | part | `u` bucket NUL key NUL upload id (16) number (2, big-endian) |
//! | undo record | `h` bucket NUL key NUL second (8, big-endian) |
//! | blob that a bucket's history retains | `x` bucket NUL key NUL id, arrival (8, big-endian), position (2, big-endian) |
//! | placement index | `p` placement group, data id (16) |
//! | census | `c` number (4, big-endian) |
//! | access key or role | `k` name |
//! | blobs to reclaim | `g` data id of the first (16) |
//! | event of a change log | `l` bucket NUL sequence number (8, big-endian) |
//! | deferred version of replication | `r` consumer (8, big-endian), state (1), key NUL id (16) |
//! | deferred notification | as for a deferred version, with the event's sequence number (16, big-endian) as the id |
//! | audit record | `a` `r` id (8, big-endian) |
//! | account of the audit log | `a` `c` account |
//! | entry that lists an audit record under its account | `a` `e` account NUL id (8, big-endian) |
//!
//! Rows of one kind sort in the order in which S3 lists them: by bucket, then by the key's UTF-8 bytes, then versions
//! newest first, uploads oldest first, parts by number. This holds because no component may contain a NUL, which a
//! [`Name`] guarantees.

use std::ffi::CStr;

use engine::placement::Partition;
use engine::placement::group::Group;

use super::record::{Bytes16, DeferredRecord, DeferredState, VersionIdentity};
use crate::{Error, Result};

/// The maximum length of an object key, in bytes of UTF-8.
pub const MAX_KEY_BYTES: usize = 1024;
/// The maximum length of a bucket name in a row key; the protocol's own limit (63) is stricter.
pub const MAX_BUCKET_BYTES: usize = 255;
/// The highest part number.
pub const MAX_PART_NUMBER: u32 = 10_000;

/// Tag of cluster state rows.
pub const TAG_CLUSTER: u8 = b's';
/// Tag of the rows of the audit log.
pub const TAG_AUDIT: u8 = b'a';
/// Tag of bucket rows.
pub const TAG_BUCKET: u8 = b'b';
/// Tag of version rows.
pub const TAG_VERSION: u8 = b'v';
/// Tag of the rows of the placement index.
pub const TAG_INDEX: u8 = b'p';
/// Tag of the rows of the census.
pub const TAG_CENSUS: u8 = b'c';
/// Tag of rows that hold one of several blobs of a version.
pub const TAG_VERSION_PART: u8 = b'w';
/// Tag of rows that point to a null version, or to a version with an alias.
pub const TAG_NULL: u8 = b'n';
/// Tag of upload and part rows.
pub const TAG_UPLOAD: u8 = b'u';
/// Tag of the rows of access keys and roles.
pub const TAG_CREDENTIAL: u8 = b'k';
/// Tag of reclaim rows.
pub const TAG_RECLAIM: u8 = b'g';
/// Tag of the events of change logs.
pub const TAG_EVENT: u8 = b'l';
/// Tag of the rows of deferred versions and notifications.
pub const TAG_DEFERRED: u8 = b'r';
/// Tag of the undo records in a bucket's history.
pub const TAG_UNDO_RECORD: u8 = b'h';
/// Tag of the rows that hold a blob of a bucket's history.
pub const TAG_RETAINED_BLOB: u8 = b'x';

/// The row of the state machine's applied state, which has its own encoding.
pub const APPLIED: &[u8] = b"sapplied";
/// The row of the running hash of applied entries.
pub const DIGEST: &[u8] = b"sdigest";
/// The row of the fingerprint of the cluster's root credentials, and of its region.
pub const SIGNING: &[u8] = b"ssigning";
/// The row of the rotation of the cluster's CA.
pub const CA: &[u8] = b"sca";
/// The row that describes a backup.
pub const BACKUP: &[u8] = b"sbackup";
/// The row of the cluster's encryption settings.
pub const ENCRYPTION: &[u8] = b"sencryption";
/// The row of the named policies of `mc admin`.
pub const MINIO_POLICIES: &[u8] = b"sminio-policies";
/// The row of the fingerprints of revoked credentials.
pub const REVOKED_PAIRS: &[u8] = b"srevoked";

/// Refuses a bucket name that cannot be part of a row key.
pub fn check_bucket(bucket: &str) -> Result<()> {
    match bucket.len() {
        0 => Err(Error::InvalidName("the bucket name is empty")),
        1..=MAX_BUCKET_BYTES if !bucket.as_bytes().contains(&0) => Ok(()),
        1..=MAX_BUCKET_BYTES => Err(Error::InvalidName("the bucket name contains a NUL")),
        _ => Err(Error::InvalidName(
            "the bucket name is longer than 255 bytes",
        )),
    }
}

/// A bucket and a key that can be part of a row key: neither is empty, too long, or contains a NUL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    bucket: &'a str,
    key: &'a str,
}

impl<'a> Name<'a> {
    /// Validates the bucket name and the key.
    pub fn new(bucket: &'a str, key: &'a str) -> Result<Self> {
        check_bucket(bucket)?;
        match key.len() {
            0 => Err(Error::InvalidName("the key is empty")),
            1..=MAX_KEY_BYTES if !key.as_bytes().contains(&0) => Ok(Self { bucket, key }),
            1..=MAX_KEY_BYTES => Err(Error::InvalidName("the key contains a NUL")),
            _ => Err(Error::InvalidName("the key is longer than 1024 bytes")),
        }
    }

    /// The bucket.
    pub fn bucket(self) -> &'a str {
        self.bucket
    }

    /// The key.
    pub fn key(self) -> &'a str {
        self.key
    }

    /// The `n/` row of the null version.
    pub fn null(self) -> Vec<u8> {
        self.prefix(TAG_NULL, 0)
    }

    /// The `n/` row of an alias.
    pub fn alias(self, alias: Bytes16) -> Vec<u8> {
        let mut row = self.prefix(TAG_NULL, 16);
        row.extend_from_slice(&alias.to_bytes());
        row
    }

    /// The `v/` row of the newest version, which is also the prefix of the older versions' rows.
    pub fn newest(self) -> Vec<u8> {
        self.prefix(TAG_VERSION, 16)
    }

    /// The `v/` row of an older version.
    pub fn version(self, id: Bytes16) -> Vec<u8> {
        let mut row = self.newest();
        row.extend_from_slice(&id.complement().to_bytes());
        row
    }

    /// The `w/` row of the blob at this position in a version, from 0.
    pub fn version_part(self, id: Bytes16, position: u16) -> Vec<u8> {
        let mut row = self.version_parts(id);
        row.extend_from_slice(&position.to_be_bytes());
        row
    }

    /// The prefix of a version's `w/` rows.
    pub fn version_parts(self, id: Bytes16) -> Vec<u8> {
        let mut row = self.prefix(TAG_VERSION_PART, 18);
        row.extend_from_slice(&id.to_bytes());
        row
    }

    /// The prefix of the rows of the key's uploads and of their parts.
    pub fn uploads(self) -> Vec<u8> {
        self.prefix(TAG_UPLOAD, 18)
    }

    /// The `u/` row of one upload, which is also the prefix of its parts' rows.
    pub fn upload(self, id: Bytes16) -> Vec<u8> {
        let mut row = self.uploads();
        row.extend_from_slice(&id.to_bytes());
        row
    }

    /// The `u/` row of one part.
    pub fn part(self, id: Bytes16, number: u16) -> Vec<u8> {
        let mut row = self.upload(id);
        row.extend_from_slice(&number.to_be_bytes());
        row
    }

    /// The prefix of the key's `h/` rows.
    pub fn undo_records(self) -> Vec<u8> {
        self.prefix(TAG_UNDO_RECORD, 8)
    }

    /// The `h/` row of the key's undo record for this second.
    pub fn undo_record(self, second: u64) -> Vec<u8> {
        let mut row = self.undo_records();
        row.extend_from_slice(&second.to_be_bytes());
        row
    }

    /// The prefix of the key's `x/` rows.
    pub fn all_retained_blobs(self) -> Vec<u8> {
        self.prefix(TAG_RETAINED_BLOB, 26)
    }

    /// The prefix of a version's `x/` rows.
    pub fn retained_blobs(self, version: VersionIdentity) -> Vec<u8> {
        let mut row = self.all_retained_blobs();
        row.extend_from_slice(&version.id.to_bytes());
        row.extend_from_slice(&version.arrived_ms.to_be_bytes());
        row
    }

    /// The `x/` row of the blob at this position in a version, from 0.
    pub fn retained_blob(self, version: VersionIdentity, position: u16) -> Vec<u8> {
        let mut row = self.retained_blobs(version);
        row.extend_from_slice(&position.to_be_bytes());
        row
    }

    /// Returns the key's row prefix with this tag, with capacity for `spare` further bytes.
    fn prefix(self, tag: u8, spare: usize) -> Vec<u8> {
        let mut row = Vec::with_capacity(3 + self.bucket.len() + self.key.len() + spare);
        row.push(tag);
        row.extend_from_slice(self.bucket.as_bytes());
        row.push(0);
        row.extend_from_slice(self.key.as_bytes());
        row.push(0);
        row
    }
}

/// The `b/` row of a bucket.
pub fn bucket(name: &str) -> Result<Vec<u8>> {
    check_bucket(name)?;
    Ok(in_bucket(TAG_BUCKET, name))
}

/// The prefix of all rows with this tag in this bucket. The caller has checked the name.
pub(crate) fn in_bucket(tag: u8, bucket: &str) -> Vec<u8> {
    let mut row = Vec::with_capacity(2 + bucket.len());
    row.push(tag);
    row.extend_from_slice(bucket.as_bytes());
    row.push(0);
    row
}

/// The `g/` row with this id, which is usually the data id of its first blob.
pub fn reclaim(data_id: Bytes16) -> Vec<u8> {
    let mut row = Vec::with_capacity(17);
    row.push(TAG_RECLAIM);
    row.extend_from_slice(&data_id.to_bytes());
    row
}

/// The prefix of the incarnation rows.
pub const INCARNATIONS: &[u8] = b"sprocess";

/// The row of a node's latest incarnation.
pub fn incarnation(node: u16) -> Vec<u8> {
    [INCARNATIONS, &node.to_be_bytes()].concat()
}

/// The prefix of the rows of members.
pub const MEMBERS: &[u8] = b"smember";
/// The prefix of the rows of used tokens.
pub const TOKENS: &[u8] = b"stoken";

/// The row of a member.
pub fn member(number: u16) -> Vec<u8> {
    [MEMBERS, &number.to_be_bytes()].concat()
}

/// The row of a used token.
pub fn token(id: Bytes16) -> Vec<u8> {
    [TOKENS, &id.to_bytes()].concat()
}

/// The row of the cluster's settings.
pub const SETTINGS: &[u8] = b"ssettings";
/// The row of the latest recoveries.
pub const RECOVERIES: &[u8] = b"srecoveries";
/// The prefix of the rows of the nodes' scrub progress.
pub const SCRUBS: &[u8] = b"sscrub";

/// The row of a node's scrub progress.
pub fn scrub(node: u16) -> Vec<u8> {
    [SCRUBS, &node.to_be_bytes()].concat()
}

/// The row of a node's latest consistency check.
pub fn check(node: u16) -> Vec<u8> {
    [&b"scheck"[..], &node.to_be_bytes()].concat()
}

/// The prefix of the rows of the buckets' usage.
pub const USAGES: &[u8] = b"susage";
/// The prefix of the rows of the usage of tenants and folders.
pub const PREFIXES: &[u8] = b"sprefix";
/// The row of the clock that the lifecycle job last saw.
pub const CLOCK: &[u8] = b"sclock";

/// The row of a bucket's usage and quota.
pub fn usage(bucket: &str) -> Vec<u8> {
    [USAGES, bucket.as_bytes()].concat()
}

/// The row of an access key's last use.
pub fn key_use(name: &str) -> Vec<u8> {
    [b"slastuse", name.as_bytes()].concat()
}

/// The row of the lifecycle job's progress in a bucket.
pub fn lifecycle(bucket: &str) -> Vec<u8> {
    [b"slifecycle", bucket.as_bytes()].concat()
}

/// The prefix of the rows of the buckets' rewinds.
pub const REWINDS: &[u8] = b"srewind";

/// The row of a bucket's latest rewind.
pub fn rewind(bucket: &str) -> Vec<u8> {
    [REWINDS, bucket.as_bytes()].concat()
}

/// The row of the counters that all change logs share.
pub const CHANGE_COUNTERS: &[u8] = b"schangecounters";
/// The prefix of the rows of the change logs' extents.
pub const CHANGE_LOGS: &[u8] = b"schangelog";
/// The prefix of the rows of targets.
pub const TARGETS: &[u8] = b"starget";

/// The row of the extent of a bucket's change log.
pub fn change_log(bucket: &str) -> Vec<u8> {
    [CHANGE_LOGS, bucket.as_bytes()].concat()
}

/// The row of a target.
pub fn target(name: &str) -> Vec<u8> {
    [TARGETS, name.as_bytes()].concat()
}

/// The row of a consumer.
pub fn consumer(id: u64) -> Vec<u8> {
    [&b"sconsumer"[..], &id.to_be_bytes()].concat()
}

/// The `l/` row of an event.
pub fn event(bucket: &str, sequence: u64) -> Vec<u8> {
    [
        &[TAG_EVENT],
        bucket.as_bytes(),
        &[0],
        &sequence.to_be_bytes(),
    ]
    .concat()
}

/// The prefix of a consumer's `r/` rows in one state.
pub fn deferred_in(consumer: u64, state: DeferredState) -> Vec<u8> {
    [&[TAG_DEFERRED], &consumer.to_be_bytes()[..], &[state as u8]].concat()
}

/// The prefix of a key's `r/` rows.
pub fn deferred_of_key(consumer: u64, state: DeferredState, key: &str) -> Vec<u8> {
    [&deferred_in(consumer, state), key.as_bytes(), &[0]].concat()
}

/// The `r/` row of a version.
pub fn deferred_version(consumer: u64, state: DeferredState, key: &str, id: Bytes16) -> Vec<u8> {
    [&deferred_of_key(consumer, state, key)[..], &id.to_bytes()].concat()
}

/// The `r/` row in which a consumer stores this record.
pub fn deferred(consumer: u64, record: &DeferredRecord) -> Vec<u8> {
    let id = match record.event {
        Some(_) => u128::from(record.sequence).to_be_bytes().into(),
        None => record.version.version_id,
    };
    deferred_version(consumer, record.state(), &record.key, id)
}

/// The row of the audit log's totals.
pub const AUDIT_TOTALS: &[u8] = b"saudit";

/// The `a/` row of an audit record.
pub fn audit_record(id: u64) -> Vec<u8> {
    [&[TAG_AUDIT, b'r'], &id.to_be_bytes()[..]].concat()
}

/// The `a/` row of an account of the audit log.
pub fn audit_account(name: &str) -> Vec<u8> {
    [&[TAG_AUDIT, b'c'], name.as_bytes()].concat()
}

/// The `a/` row that lists an audit record under its account, whose name has no NUL.
pub fn audit_entry(account: &str, id: u64) -> Vec<u8> {
    let id = id.to_be_bytes();
    [&[TAG_AUDIT, b'e'], account.as_bytes(), &[0], &id].concat()
}

/// Decodes the id in the key of an audit record or of its entry.
pub fn audit_id(row: &[u8]) -> Result<u64> {
    let id = row.last_chunk().ok_or(Error::Corrupt {
        what: "row key",
        why: "an audit record has no id",
    })?;
    Ok(u64::from_be_bytes(*id))
}

/// The `c/` row with this number.
pub fn census(number: u32) -> Vec<u8> {
    [&[TAG_CENSUS], &number.to_be_bytes()[..]].concat()
}

/// The prefix of a partition's `p/` rows.
pub fn index_of_partition(partition: Partition) -> Vec<u8> {
    [&[TAG_INDEX], &partition.to_be_bytes()[..]].concat()
}

/// The partition of a `p/` row or prefix; 0 for any other key.
pub fn partition_in_index(row: &[u8]) -> Partition {
    match row {
        [TAG_INDEX, high, low, ..] => Partition::from_be_bytes([*high, *low]),
        _ => 0,
    }
}

/// The prefix of a group's `p/` rows.
pub fn index_of_group(group: &Group) -> Vec<u8> {
    let mut row = Vec::with_capacity(24 + 4 * group.drives.len());
    row.push(TAG_INDEX);
    group.encode(&mut row);
    row
}

/// The `p/` row of a blob.
pub fn index(group: &Group, data_id: Bytes16) -> Vec<u8> {
    let mut row = index_of_group(group);
    row.extend_from_slice(&data_id.to_bytes());
    row
}

/// Decodes the key of a `p/` row.
pub fn decode_index(row: &[u8]) -> Result<(Group, Bytes16)> {
    parse_index(row).ok_or(Error::Corrupt {
        what: "row key",
        why: "malformed placement group or data id",
    })
}

fn parse_index(row: &[u8]) -> Option<(Group, Bytes16)> {
    let (group, rest) = Group::decode(row.strip_prefix(&[TAG_INDEX])?)?;
    Some((group, Bytes16::from_slice(rest)?))
}

/// The `k/` row of an access key or a role.
pub fn credential(name: &str) -> Vec<u8> {
    let mut row = Vec::with_capacity(1 + name.len());
    row.push(TAG_CREDENTIAL);
    row.extend_from_slice(name.as_bytes());
    row
}

/// The first key after all keys that start with `prefix`: the exclusive end of its range.
///
/// # Panics
///
/// If `prefix` is empty or all 0xff. That cannot happen for a row's prefix, which starts with a
/// tag.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let last_index = prefix
        .iter()
        .rposition(|&byte| byte != 0xff)
        .expect("a row starts with a tag below 0xff");
    let mut end = prefix[..=last_index].to_vec();
    end[last_index] += 1;
    end
}

/// A decoded row key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKey<'a> {
    /// `s/`: a row of the cluster's state, with its name.
    Cluster(&'a [u8]),
    /// `a/`: a row of the audit log, with the rest of its key.
    Audit(&'a [u8]),
    /// `b/`: the bucket.
    Bucket(&'a str),
    /// `v/`: a key's newest version.
    Newest(Name<'a>),
    /// `v/`: an older version.
    Version(Name<'a>, Bytes16),
    /// `w/`: the blob at a position in a version.
    VersionPart(Name<'a>, Bytes16, u16),
    /// `p/`: a blob in the placement index; see [`decode_index`].
    Index,
    /// `c/`: counts of the census.
    Census(u32),
    /// `n/`: a null version that is not the newest.
    Null(Name<'a>),
    /// `n/`: the alias of a version.
    Alias(Name<'a>, Bytes16),
    /// `u/`: an upload.
    Upload(Name<'a>, Bytes16),
    /// `u/`: one part of an upload.
    Part(Name<'a>, Bytes16, u16),
    /// `k/`: an access key.
    Credential(&'a [u8]),
    /// `g/`: blobs to reclaim, keyed by the data id of the first.
    Reclaim(Bytes16),
    /// `l/`: an event, with its bucket and its sequence number.
    Event(&'a str, u64),
    /// `r/`: a deferred version or notification, with its consumer, state, key and id.
    Deferred(u64, DeferredState, &'a str, Bytes16),
    /// `h/`: an undo record, which holds the state of a key at the start of a second.
    UndoRecord(Name<'a>, u64),
    /// `x/`: the blob at a position in a version that was replaced or deleted.
    RetainedBlob(Name<'a>, VersionIdentity, u16),
}

impl<'a> RowKey<'a> {
    /// Returns the bucket and the key, if the row belongs to one key.
    pub fn name(self) -> Option<Name<'a>> {
        match self {
            RowKey::Newest(name)
            | RowKey::Version(name, _)
            | RowKey::VersionPart(name, ..)
            | RowKey::Null(name)
            | RowKey::Alias(name, _)
            | RowKey::Upload(name, _)
            | RowKey::Part(name, ..)
            | RowKey::UndoRecord(name, _)
            | RowKey::RetainedBlob(name, ..) => Some(name),
            _ => None,
        }
    }
}

/// Returns the bucket and key of the object to which a row belongs; `None` if that kind of row cannot hold a blob.
pub fn object_name(row: &[u8]) -> Option<Name<'_>> {
    match parse(row)? {
        RowKey::Newest(name)
        | RowKey::Version(name, _)
        | RowKey::VersionPart(name, ..)
        | RowKey::RetainedBlob(name, ..)
        | RowKey::Part(name, ..) => Some(name),
        _ => None,
    }
}

/// Decodes a row key.
pub fn decode(row: &[u8]) -> Result<RowKey<'_>> {
    parse(row).ok_or(Error::Corrupt {
        what: "row key",
        why: "unknown tag or malformed components",
    })
}

fn parse(row: &[u8]) -> Option<RowKey<'_>> {
    let (&tag, rest) = row.split_first()?;
    match tag {
        TAG_CLUSTER => Some(RowKey::Cluster(rest)),
        TAG_AUDIT => Some(RowKey::Audit(rest)),
        TAG_INDEX => decode_index(row).ok().map(|_| RowKey::Index),
        TAG_CENSUS => Some(RowKey::Census(u32::from_be_bytes(rest.try_into().ok()?))),
        TAG_CREDENTIAL => Some(RowKey::Credential(rest)),
        TAG_RECLAIM => Some(RowKey::Reclaim(Bytes16::from_slice(rest)?)),
        TAG_EVENT => {
            let (bucket, tail) = component(rest)?;
            Some(RowKey::Event(
                bucket,
                u64::from_be_bytes(tail.try_into().ok()?),
            ))
        }
        TAG_DEFERRED => {
            let (consumer, tail) = rest.split_first_chunk()?;
            let (&state, tail) = tail.split_first()?;
            let state = DeferredState::try_from(i32::from(state)).ok()?;
            let (key, id) = component(tail)?;
            Some(RowKey::Deferred(
                u64::from_be_bytes(*consumer),
                state,
                key,
                Bytes16::from_slice(id)?,
            ))
        }
        TAG_BUCKET => {
            let (bucket, tail) = component(rest)?;
            (tail.is_empty() && check_bucket(bucket).is_ok()).then_some(RowKey::Bucket(bucket))
        }
        TAG_NULL | TAG_VERSION | TAG_VERSION_PART | TAG_UPLOAD | TAG_UNDO_RECORD
        | TAG_RETAINED_BLOB => {
            let (bucket, tail) = component(rest)?;
            let (key, tail) = component(tail)?;
            let name = Name::new(bucket, key).ok()?;

            // The length of the rest of the row key distinguishes the kinds of rows that share a tag.
            match (tag, tail.len()) {
                (TAG_NULL, 0) => Some(RowKey::Null(name)),
                (TAG_NULL, 16) => Some(RowKey::Alias(name, Bytes16::from_slice(tail)?)),
                (TAG_VERSION, 0) => Some(RowKey::Newest(name)),
                (TAG_VERSION_PART, 18) => {
                    let position = u16::from_be_bytes([tail[16], tail[17]]);
                    Some(RowKey::VersionPart(
                        name,
                        Bytes16::from_slice(&tail[..16])?,
                        position,
                    ))
                }
                (TAG_VERSION, 16) => Some(RowKey::Version(
                    name,
                    Bytes16::from_slice(tail)?.complement(),
                )),
                (TAG_UNDO_RECORD, 8) => Some(RowKey::UndoRecord(
                    name,
                    u64::from_be_bytes(tail.try_into().ok()?),
                )),
                (TAG_RETAINED_BLOB, 26) => {
                    let version = VersionIdentity {
                        id: Bytes16::from_slice(&tail[..16])?,
                        arrived_ms: u64::from_be_bytes(tail[16..24].try_into().ok()?),
                    };
                    let position = u16::from_be_bytes([tail[24], tail[25]]);
                    Some(RowKey::RetainedBlob(name, version, position))
                }
                (TAG_UPLOAD, 16) => Some(RowKey::Upload(name, Bytes16::from_slice(tail)?)),
                (TAG_UPLOAD, 18) => {
                    let number = u16::from_be_bytes([tail[16], tail[17]]);
                    Some(RowKey::Part(
                        name,
                        Bytes16::from_slice(&tail[..16])?,
                        number,
                    ))
                }
                _ => None,
            }
        }
        _ => None,
    }
}

/// Splits at the next NUL: the text before it, and the bytes after it.
pub(crate) fn component(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let text = CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()?;
    Some((text, &bytes[text.len() + 1..]))
}

#[cfg(test)]
mod tests;
