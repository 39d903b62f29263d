//! CopyObject and UploadPartCopy without moving any bytes. These commands make a new version or a new part an
//! additional owner of existing blobs.
//!
//! A command only identifies its source. Apply reads the blob records from the source's rows when it executes the
//! command, so it never undoes a repair that committed after the command was proposed. A refused command releases
//! nothing, because it has no blob of its own.
//!
//! The [placement index](crate::state::cluster::index) defines owners, and states their invariants.

use crate::Result;
use crate::limits::{OWNERS_FOR_COPIES_MAX, SHARED_BLOBS_PER_COMMAND};
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::version::apply::owner_of_blob;
use crate::state::command::{Outcome, Precondition};
use crate::state::key::{MAX_PART_NUMBER, Name};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BlobRecord, Bytes16, EventKind, PartRecord, Record, RetainedBlob, UploadRecord,
    VersionIdentity, VersionKind, VersionRecord,
};

/// Limits the total size of the owner names that one command writes: the limit is this many bytes, times the maximum
/// number of owners per blob. Only objects with thousands of parts, long keys and many copies reach it.
const NAME_BYTES_PER_OWNER_MAX: usize = 2 << 20;

/// Identifies consecutive blobs of a version. The version may have been replaced or deleted, so that only the bucket's
/// history keeps its blobs.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BlobSource {
    /// The version's bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The version's key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// See [`VersionIdentity::id`].
    #[prost(message, required, tag = "3")]
    pub version_id: Bytes16,
    /// See [`VersionIdentity::arrived_ms`].
    #[prost(uint64, tag = "4")]
    pub arrived_ms: u64,
    /// The position of the first blob in the version, from 0.
    #[prost(uint32, tag = "5")]
    pub first: u32,
    /// The number of blobs.
    #[prost(uint32, tag = "6")]
    pub count: u32,
}

/// Adds a version that shares all blobs of another version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct CopyVersion {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The version, without blobs.
    #[prost(message, required, tag = "3")]
    pub version: VersionRecord,
    /// The conditions that the current version of the destination must meet.
    #[prost(message, optional, tag = "4")]
    pub precondition: Option<Precondition>,
    #[prost(message, required, tag = "5")]
    pub source: BlobSource,
}

impl CopyVersion {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("copy to {}/{}", self.bucket, self.key))
    }
}

/// Adds or replaces a part that shares one blob of a version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct CopyPart {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    /// The part. Its blob is ignored.
    #[prost(message, required, tag = "4")]
    pub part: PartRecord,
    #[prost(message, required, tag = "5")]
    pub source: BlobSource,
}

impl CopyPart {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("copy a part to {}/{}", self.bucket, self.key))
    }
}

/// A blob of a version, and the row that holds its record.
#[derive(Clone, Debug)]
pub struct OwnedBlob {
    /// The key of the row that holds the record.
    pub row: Vec<u8>,
    /// The name of that row in the placement index.
    owner: Vec<u8>,
    /// The record.
    pub blob: BlobRecord,
}

impl BlobSource {
    /// Identifies all blobs of an object. `object` need not include its blobs, so it may come from an undo record.
    pub fn all_of(bucket: &str, key: &str, object: &VersionRecord) -> BlobSource {
        let identity = object.identity();
        BlobSource {
            bucket: bucket.to_owned(),
            key: key.to_owned(),
            version_id: identity.id,
            arrived_ms: identity.arrived_ms,
            first: 0,
            count: match object.blobs.len() {
                0 => object.part_count.max(1),
                count => count as u32,
            },
        }
    }

    /// Reads the blobs from their version's rows or, if the version no longer exists, from the history. Returns fewer
    /// than `count` blobs if the rest do not exist.
    pub fn read(&self, rows: &impl Reader) -> Result<Vec<OwnedBlob>> {
        let Ok(name) = Name::new(&self.bucket, &self.key) else {
            return Ok(Vec::new());
        };
        let identity = VersionIdentity {
            id: self.version_id,
            arrived_ms: self.arrived_ms,
        };
        let version = read::version_with_identity(rows, name, identity)?;

        let mut blobs = Vec::new();
        let end = self.first.saturating_add(self.count).min(MAX_PART_NUMBER);
        for position in (self.first..end).map(|position| position as u16) {
            let blob = match &version {
                Some((row, version)) => read_blob(rows, name, (row, version), position)?,
                None => read_retained_blob(rows, name.retained_blob(identity, position))?,
            };
            let Some(blob) = blob else { break };
            blobs.push(blob);
        }
        Ok(blobs)
    }
}

fn read_blob(
    rows: &impl Reader,
    name: Name<'_>,
    (version_row, version): (&[u8], &VersionRecord),
    position: u16,
) -> Result<Option<OwnedBlob>> {
    let owner = owner_of_blob(name, version, position);
    let (row, blob) = if version.has_blob_list {
        (owner.clone(), read::record(rows, &owner)?)
    } else {
        let blob = version.blobs.get(usize::from(position));
        (version_row.to_vec(), blob.cloned())
    };
    Ok(blob.map(|blob| OwnedBlob { row, owner, blob }))
}

fn read_retained_blob(rows: &impl Reader, row: Vec<u8>) -> Result<Option<OwnedBlob>> {
    let retained = read::record::<RetainedBlob>(rows, &row)?;
    Ok(retained.map(|retained| OwnedBlob {
        owner: row.clone(),
        row,
        blob: retained.blob,
    }))
}

/// Returns the total size of the blobs, bytes.
pub(crate) fn size_of_blobs(blobs: &[OwnedBlob]) -> u64 {
    let sizes = blobs.iter().map(|owned| owned.blob.size);
    sizes.fold(0, u64::saturating_add)
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn copy_version(
        &mut self,
        command: CopyVersion,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let precondition = command.precondition.as_ref();
        let mut version = command.version;
        if version.kind() != VersionKind::Object || Precondition::import_of(precondition).is_some()
        {
            return Ok(Outcome::InvalidRecord);
        }
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };

        // Check the destination first, because the source may have a thousand rows.
        let (state, refused) = self.state_for_write(name, &bucket, precondition)?;
        if let Some(refusal) =
            refused.or_else(|| self.refuse_object(name, &bucket, &version, &state))
        {
            return Ok(refusal);
        }

        let storage_class = version.storage_class.as_deref();
        let Some(source) = self.source_for_copy(&command.source, version.size, storage_class)?
        else {
            return Ok(Outcome::CannotShare);
        };
        version.blobs = source.iter().map(|owned| owned.blob.clone()).collect();
        if version.check().is_err() || version.has_blob_list {
            return Ok(Outcome::InvalidRecord);
        }

        // The source may be a version of the same key, and `share` rewrites its row. So read the key's state again
        // afterwards.
        version.blobs = self.share(source, changes)?;
        let state = self.key_state(name, bucket.versioning())?;
        let version = self.add_version(name, &bucket, state, version, EventKind::Copy, changes)?;
        engine::reach!("version-shares-blobs");
        Ok(Outcome::Written { version })
    }

    pub(crate) fn copy_part(
        &mut self,
        command: CopyPart,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let mut part = command.part;
        if !(1..=MAX_PART_NUMBER).contains(&part.number) || command.source.count != 1 {
            return Ok(Outcome::InvalidRecord);
        }
        if self.bucket(&command.bucket)?.is_none() {
            return Ok(Outcome::NoSuchBucket);
        }
        let Some(upload) = self.record::<UploadRecord>(&name.upload(command.upload_id))? else {
            return Ok(Outcome::NoSuchUpload);
        };

        let row = name.part(command.upload_id, part.number as u16);
        let replaced = self.record::<PartRecord>(&row)?;
        if !self.part_fits_quota(name, part.size, replaced.as_ref()) {
            return Ok(Outcome::QuotaExceeded);
        }

        let storage_class = upload.storage_class.as_deref();
        let source = self.source_for_copy(&command.source, part.size, storage_class)?;
        let Some(blob) = self.share(source.unwrap_or_default(), changes)?.pop() else {
            return Ok(Outcome::CannotShare);
        };

        part.blob = BlobRecord {
            part_number: part.number,
            md5: Some(part.md5),
            checksum: part.checksum.clone(),
            ..blob
        };
        self.write_part(name, row, &part, replaced, changes)?;
        engine::reach!("part-shares-a-blob");
        Ok(Outcome::Done)
    }

    /// Reads the blobs for a client's copy of `size` bytes. Returns `None` if they cannot be shared, so that the bytes
    /// must be copied instead.
    fn source_for_copy(
        &mut self,
        source: &BlobSource,
        size: u64,
        storage_class: Option<&str>,
    ) -> Result<Option<Vec<OwnedBlob>>> {
        if source.count as usize > SHARED_BLOBS_PER_COMMAND {
            return Ok(None);
        }

        let blobs = source.read(&self.rows)?;
        if blobs.len() != source.count as usize || size_of_blobs(&blobs) != size {
            return Ok(None);
        }

        for OwnedBlob { blob, .. } in &blobs {
            let is_in_its_class =
                blob.has_other_class == self.has_other_class(storage_class, blob.size);
            // Key rotation scans the rows only once, and may already have passed the row of the new owner.
            let has_current_key = self.meet_encryption_settings(std::slice::from_ref(blob))?;
            if blob.damaged != 0 || !is_in_its_class || !has_current_key {
                return Ok(None);
            }
        }

        let has_room = self.can_add_owner(&blobs, OWNERS_FOR_COPIES_MAX)?;
        Ok(has_room.then_some(blobs))
    }

    /// Whether each entry of `blobs` can get one more owner. No blob may end up with more than `owners_max` owners, and
    /// the owner names that the command writes must stay within [`NAME_BYTES_PER_OWNER_MAX`].
    pub(crate) fn can_add_owner(&self, blobs: &[OwnedBlob], owners_max: usize) -> Result<bool> {
        let mut shared: Vec<&BlobRecord> = blobs.iter().map(|owned| &owned.blob).collect();
        shared.retain(|blob| blob.is_shared);
        shared.sort_unstable_by_key(|blob| blob.data_id);

        // Every index row that gains an owner is rewritten, with the names of all its owners.
        let mut name_bytes = 0;

        // An object contains the same blob several times if a client copied one source part into several parts.
        for occurrences in shared.chunk_by(|one, other| one.data_id == other.data_id) {
            let record = self.index_record(occurrences[0])?;
            let Some(record) = record else { continue };
            name_bytes += record.other_owners.iter().map(Vec::len).sum::<usize>();

            let owners = 1 + record.other_owners.len() + occurrences.len();
            if owners > owners_max || name_bytes > owners_max * NAME_BYTES_PER_OWNER_MAX {
                engine::reach!("blob-has-too-many-owners");
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Marks blobs as shared in the rows of their current owner, and returns their records for the new owner. This
    /// rewrites the current owner's rows, so any record that the caller read from them earlier is out of date.
    pub(crate) fn share(
        &mut self,
        source: Vec<OwnedBlob>,
        changes: &mut Vec<Change>,
    ) -> Result<Vec<BlobRecord>> {
        let mut blobs = Vec::with_capacity(source.len());
        for OwnedBlob { row, owner, blob } in source {
            let shared = BlobRecord {
                is_shared: true,
                ..blob.clone()
            };

            // An empty blob has neither shards nor an index row, so its owners need not be tracked.
            if !blob.is_shared && blob.size > 0 {
                self.edit_blob_in(&row, |stored| stored.is_shared = true, changes)?;
                self.reindex_blob(&blob, &shared, vec![owner]);
            }
            blobs.push(shared);
        }
        Ok(blobs)
    }
}
