//! Defines the *charge* of each kind of row: the amounts that the row adds to a [`Usage`].
//!
//! A charge depends only on what the client has chosen: the name, the headers, the tags and the number of parts.
//! Repair, key rotation and the links between versions change a row, but never its charge. The formulas must never
//! change, because the stored sums would no longer match their rows.

use prost::Message;

use super::Usage;
use crate::Result;
use crate::state::key::{self, Name, RowKey};
use crate::state::record::{
    BucketRecord, PartRecord, Record, RetainedBlob, UploadRecord, VersionRecord,
};

/// The charge for the fields of a row that no client chooses, such as ids, times and digests, bytes.
const ROW_BYTES: u64 = 128;
/// The minimum charge for a bucket, bytes. Ordinary settings fit within it, so a tenant that is above its quota can
/// still change them.
const BUCKET_BYTES_MIN: u64 = 32 << 10;

impl Usage {
    /// Returns the charge for a version or a delete marker, with the rows of its blobs.
    pub fn of_version(name: Name<'_>, version: &VersionRecord) -> Usage {
        let row_bytes = ROW_BYTES + name_bytes(name);
        if version.is_delete_marker() {
            return Usage {
                delete_markers: 1,
                metadata_bytes: row_bytes,
                ..Usage::default()
            };
        }

        let chosen_bytes =
            encoded_bytes(version.headers.as_ref()) + encoded_bytes(version.tags.as_ref());
        let blobs = u64::from(version.part_count.max(1));
        Usage {
            objects: 1,
            object_bytes: version.size,
            metadata_bytes: row_bytes + chosen_bytes + blobs * blob_bytes(name),
            ..Usage::default()
        }
    }

    /// Returns the charge for an upload, without its parts. It covers the row of the version that the upload becomes,
    /// so completing an upload adds nothing.
    pub fn of_upload(name: Name<'_>, upload: &UploadRecord) -> Usage {
        let chosen_bytes = encoded_bytes(upload.headers.as_ref())
            + encoded_bytes(upload.tags.as_ref())
            + encoded_bytes(upload.policy_headers.as_ref());
        Usage {
            uploads: 1,
            metadata_bytes: ROW_BYTES + 2 * name_bytes(name) + chosen_bytes,
            ..Usage::default()
        }
    }

    /// Returns the charge for a part of `size` bytes.
    pub fn of_part(name: Name<'_>, size: u64) -> Usage {
        Usage {
            part_bytes: size,
            metadata_bytes: blob_bytes(name),
            ..Usage::default()
        }
    }

    /// Returns the charge for a bucket and its settings, which counts towards the bucket's tenant.
    pub fn of_bucket(bucket: &BucketRecord) -> Usage {
        Usage {
            buckets: 1,
            metadata_bytes: encoded_bytes(Some(bucket)).max(BUCKET_BYTES_MIN),
            ..Usage::default()
        }
    }

    /// Returns the charge for this many bytes of a bucket's history.
    pub fn of_history(history_bytes: u64) -> Usage {
        Usage {
            history_bytes,
            ..Usage::default()
        }
    }

    /// Returns the charge for a stored row. It is 0 for rows that are included in another row's charge, such as the
    /// rows of the placement index.
    pub fn of_row(row: &[u8], value: &[u8]) -> Result<Usage> {
        Ok(match key::decode(row)? {
            RowKey::Bucket(_) => Usage::of_bucket(&BucketRecord::from_row(value)?),
            RowKey::Newest(name) | RowKey::Version(name, _) => {
                Usage::of_version(name, &VersionRecord::from_row(value)?)
            }
            RowKey::Upload(name, _) => Usage::of_upload(name, &UploadRecord::from_row(value)?),
            RowKey::Part(name, ..) => Usage::of_part(name, PartRecord::from_row(value)?.size),
            RowKey::UndoRecord(..) => Usage::of_history(undo_record_bytes(row, value)),
            RowKey::RetainedBlob(..) => Usage::of_history(RetainedBlob::from_row(value)?.blob.size),
            _ => Usage::default(),
        })
    }
}

/// Returns the number of bytes that an undo record adds to the size of its history.
pub(crate) fn undo_record_bytes(row: &[u8], value: &[u8]) -> u64 {
    (row.len() + value.len()) as u64
}

/// Returns the charge for a blob's record and for its row in the placement index. Both contain the bucket's name and
/// the key.
fn blob_bytes(name: Name<'_>) -> u64 {
    ROW_BYTES + 2 * name_bytes(name)
}

fn name_bytes(name: Name<'_>) -> u64 {
    (name.bucket().len() + name.key().len()) as u64
}

fn encoded_bytes(message: Option<&impl Message>) -> u64 {
    message.map_or(0, Message::encoded_len) as u64
}
