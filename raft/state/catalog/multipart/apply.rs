//! Applies the multipart upload commands (AWS, "Uploading and copying objects using multipart upload").

use std::ops::ControlFlow;
use std::slice;

use engine::hash::ChecksumAlgorithm;
use md5::{Digest, Md5};

use super::checksum;
use crate::Result;
use crate::limits::MIN_PART_BYTES;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{
    AbortUpload, CompleteUpload, CompletedPart, CreateUpload, Outcome, PutPart,
};
use crate::state::generation::{QUOTA_GENERATION, is_legacy};
use crate::state::key::{self, MAX_PART_NUMBER, Name};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BlobRecord, Bytes16, Checksum, ChecksumSpec, EventKind, PartRecord, Record, UploadRecord,
    Usage, VersionKind, VersionRecord,
};

/// The maximum size of an object, bytes: 10,000 parts of 5 GiB.
pub const MAX_OBJECT_BYTES: u64 = 10_000 * 5 * 1024 * 1024 * 1024;

/// The outcome of a refused command.
type Refused = Outcome;

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn create_upload(
        &mut self,
        command: &CreateUpload,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let upload = &command.upload;
        let Ok(name) = Name::new(&upload.bucket, &upload.key) else {
            return Ok(Outcome::InvalidKey);
        };
        if upload.check().is_err() {
            return Ok(Outcome::InvalidRecord);
        }

        let Some(bucket) = self.bucket(&upload.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        if upload.lock.is_some() && bucket.object_lock.is_none() {
            return Ok(Outcome::NoObjectLock);
        }
        if upload.grants != 0 && !bucket.has_acls() {
            return Ok(Outcome::AclsDisabled);
        }

        // A node never reuses an upload id, but the usage must stay correct even if one did.
        let replaced = self.record::<UploadRecord>(&name.upload(upload.upload_id))?;
        let freed = replaced.map(|replaced| Usage::of_upload(name, &replaced));
        let charge = Usage::of_upload(name, upload) - freed.unwrap_or_default();
        if !self.fits_quota(name, charge) {
            return Ok(Outcome::QuotaExceeded);
        }

        self.clear_delete_fence(&bucket, changes)?;
        if self.has_generation(QUOTA_GENERATION) {
            self.count_usage(name, charge);
        }

        let mut stored = upload.clone();
        // If the proposer's clock is behind, a lifecycle rule would abort the upload early.
        if !is_legacy(self.applier.derived.generation) && upload.created_ms < self.now_ms {
            stored.created_ms = self.now_ms;
            stored.authorised_ms = Some(upload.created_ms);
        }
        self.rows
            .put(name.upload(upload.upload_id), stored.to_row());
        changes.push(Change::Upload {
            upload_id: upload.upload_id,
            open: true,
        });
        Ok(Outcome::Done)
    }

    pub(crate) fn put_part(
        &mut self,
        mut command: PutPart,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let fits_layout = self.accept_blobs(slice::from_mut(&mut command.part.blob));
        let part = &command.part;
        let new_blobs = slice::from_ref(&part.blob);
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(self.refuse(Outcome::InvalidKey, new_blobs, changes));
        };
        if part.check().is_err() {
            return Ok(self.refuse(Outcome::InvalidRecord, new_blobs, changes));
        }
        let number = match u16::try_from(part.number) {
            Ok(number) if (1..=MAX_PART_NUMBER).contains(&part.number) => number,
            _ => {
                return Ok(self.refuse(
                    Outcome::InvalidPart {
                        number: part.number,
                    },
                    new_blobs,
                    changes,
                ));
            }
        };

        if self.bucket(&command.bucket)?.is_none() {
            return Ok(self.refuse(Outcome::NoSuchBucket, new_blobs, changes));
        }
        let Some(upload) = self.record::<UploadRecord>(&name.upload(command.upload_id))? else {
            engine::reach!("part-of-an-ended-upload");
            return Ok(self.refuse(Outcome::NoSuchUpload, new_blobs, changes));
        };

        if !self.meet_encryption_settings(new_blobs)? {
            return Ok(self.refuse(Outcome::NotEncrypted, new_blobs, changes));
        }
        if !fits_layout {
            return Ok(self.refuse(Outcome::LayoutChanged, new_blobs, changes));
        }

        let row = name.part(command.upload_id, number);
        let replaced = self.record::<PartRecord>(&row)?;
        if !self.part_fits_quota(name, part.size, replaced.as_ref()) {
            return Ok(self.refuse(Outcome::QuotaExceeded, new_blobs, changes));
        }

        let mut part = command.part;
        part.blob.has_other_class =
            self.has_other_class(upload.storage_class.as_deref(), part.blob.size);
        self.write_part(name, row, &part, replaced, changes)?;
        Ok(Outcome::Done)
    }

    /// Whether the quotas allow a part of `size` bytes, which takes the place of the `replaced` part.
    pub(crate) fn part_fits_quota(
        &self,
        name: Name<'_>,
        size: u64,
        replaced: Option<&PartRecord>,
    ) -> bool {
        let freed = replaced.map(|replaced| Usage::of_part(name, replaced.size));
        self.fits_quota(name, Usage::of_part(name, size) - freed.unwrap_or_default())
    }

    /// Writes and indexes the row of a part, and releases the part that it replaces.
    pub(crate) fn write_part(
        &mut self,
        name: Name<'_>,
        row: Vec<u8>,
        part: &PartRecord,
        replaced: Option<PartRecord>,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        if let Some(replaced) = replaced {
            engine::reach!("part-replaced");
            self.count_usage(name, -Usage::of_part(name, replaced.size));
            self.release(|| row.clone(), &replaced.blob, changes)?;
        }

        self.count_usage(name, Usage::of_part(name, part.size));
        self.index_blob(row.clone(), &part.blob)?;
        self.rows.put(row, part.to_row());
        Ok(())
    }

    pub(crate) fn abort_upload(
        &mut self,
        command: &AbortUpload,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        if self.bucket(&command.bucket)?.is_none() {
            return Ok(Outcome::NoSuchBucket);
        }
        let Some(upload) = self.record::<UploadRecord>(&name.upload(command.upload_id))? else {
            return Ok(Outcome::NoSuchUpload);
        };

        if self.has_generation(QUOTA_GENERATION) {
            self.count_usage(name, -Usage::of_upload(name, &upload));
        }
        let parts = self.parts(name, command.upload_id)?;
        self.end_upload(name, command.upload_id, &parts, |_| true, changes)?;
        Ok(Outcome::Done)
    }

    /// Completes an upload. A refusal releases no blobs and leaves the upload unchanged, so that the client can retry.
    ///
    /// A client can repeat a refused command indefinitely, so the checks read only the listed
    /// parts. The other parts are read once, when they are released.
    pub(crate) fn complete_upload(
        &mut self,
        command: &CompleteUpload,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };

        // Look for a repeated request before reporting a failed precondition, because the version that the first
        // request wrote may be the reason why the precondition fails.
        let (state, refused) =
            self.state_for_write(name, &bucket, command.precondition.as_ref())?;
        let Some(upload) = self.record::<UploadRecord>(&name.upload(command.upload_id))? else {
            return self.repeated_complete(name, command);
        };
        if let Some(outcome) = refused {
            return Ok(outcome);
        }

        let chosen_parts = match self.listed_parts(name, command)? {
            Ok(chosen_parts) => chosen_parts,
            Err(refused) => return Ok(refused),
        };
        let upload_usage = Usage::of_upload(name, &upload);
        let version = match assemble(command, upload, &chosen_parts) {
            Ok(version) => version,
            Err(refused) => return Ok(refused),
        };

        // The upload and its parts are already counted, so the growth is normally 0. Before generation 10, however,
        // uploads were not counted.
        let mut freed = upload_usage + state.replaced_usage(name);
        for part in &chosen_parts {
            freed = freed + Usage::of_part(name, part.size);
        }
        let growth = Usage::of_version(name, &version) - freed;
        if let Some(refusal) = self.refuse_write_over_quota(name, &bucket, growth) {
            return Ok(refusal);
        }

        self.count_usage(name, -upload_usage);
        let parts = self.parts(name, command.upload_id)?;
        // Both lists are sorted by part number, so one pass finds the unused parts.
        let mut kept = chosen_parts.iter().map(|part| part.number).peekable();
        let unused = |part: &PartRecord| kept.next_if_eq(&part.number).is_none();
        self.end_upload(name, command.upload_id, &parts, unused, changes)?;

        let version = self.add_version(
            name,
            &bucket,
            state,
            version,
            EventKind::CompleteUpload,
            changes,
        )?;
        Ok(Outcome::Written { version })
    }

    /// Handles a `CompleteUpload` command whose upload no longer exists. If an identical request created a version that
    /// still exists, returns the same outcome again, because the client may have missed the first response. Apply
    /// searches only the newest few versions; the proposer searches the older ones.
    fn repeated_complete(&self, name: Name<'_>, command: &CompleteUpload) -> Result<Outcome> {
        let versions_max = self.versions_walked_max();
        let Some(row) = read::completed_row(&self.rows, name, command.upload_id, versions_max)?
        else {
            return Ok(Outcome::NoSuchUpload);
        };

        // Refuse before loading the blobs if the version has more blobs than the command lists, so
        // that a small command cannot make apply read 10,000 rows.
        let first_unlisted_row = name.version_part(
            row.version_id,
            u16::try_from(command.parts.len()).unwrap_or(u16::MAX),
        );
        if row.has_blob_list && self.rows.get(&first_unlisted_row)?.is_some() {
            return Ok(Outcome::NoSuchUpload);
        }

        let version = read::with_blobs(&self.rows, name, row)?;
        Ok(command.repeated(version))
    }

    /// Returns the stored parts that the client listed, or the refusal for the first invalid part.
    fn listed_parts(
        &self,
        name: Name<'_>,
        command: &CompleteUpload,
    ) -> Result<Result<Vec<PartRecord>, Refused>> {
        let listed = &command.parts;
        if listed.is_empty() {
            return Ok(Err(Outcome::InvalidPart { number: 0 }));
        }
        if !listed.is_sorted_by(|a, b| a.number < b.number) {
            return Ok(Err(Outcome::InvalidPartOrder));
        }

        let mut chosen_parts = Vec::new();
        for (index, part) in listed.iter().enumerate() {
            let number = part.number;
            let stored_part = match u16::try_from(number) {
                Ok(number) => self.record::<PartRecord>(&name.part(command.upload_id, number))?,
                Err(_) => None,
            };
            let Some(stored_part) = stored_part else {
                return Ok(Err(Outcome::InvalidPart { number }));
            };

            let same_checksum = part.checksum.is_empty() || part.checksum == stored_part.checksum;
            let same_md5 = part.md5 == stored_part.md5;
            if !same_md5 || !same_checksum {
                return Ok(Err(Outcome::InvalidPart { number }));
            }
            if stored_part.size < MIN_PART_BYTES && index + 1 < listed.len() {
                return Ok(Err(Outcome::EntityTooSmall {
                    number,
                    size: stored_part.size,
                }));
            }
            chosen_parts.push(stored_part);
        }
        Ok(Ok(chosen_parts))
    }

    /// An upload's parts, by ascending number.
    fn parts(&self, name: Name<'_>, upload_id: Bytes16) -> Result<Vec<PartRecord>> {
        let start = name.part(upload_id, 0);
        let end = key::prefix_end(&name.upload(upload_id));
        let mut parts = Vec::new();
        self.rows.scan(&start, &end, &mut |_, value| {
            parts.push(PartRecord::from_row(value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(parts)
    }

    /// Deletes an upload's rows, and releases the blobs of its unused parts.
    fn end_upload(
        &mut self,
        name: Name<'_>,
        upload_id: Bytes16,
        parts: &[PartRecord],
        mut unused: impl FnMut(&PartRecord) -> bool,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.rows.delete(name.upload(upload_id));
        for part in parts {
            let number =
                u16::try_from(part.number).expect("apply stores part numbers up to 10,000 only");
            self.rows.delete(name.part(upload_id, number));
            self.count_usage(name, -Usage::of_part(name, part.size));

            let owner = || name.part(upload_id, number);
            if unused(part) {
                self.release(owner, &part.blob, changes)?;
            } else {
                // The blob is indexed again when the new version's row is written.
                self.unindex_blob(owner, &part.blob)?;
            }
        }
        changes.push(Change::Upload {
            upload_id,
            open: false,
        });
        Ok(())
    }
}

impl CompleteUpload {
    /// Returns the outcome of this command for an upload that has already been completed as `version`. `version` must
    /// include its blobs. A repeated command changes nothing, so a caller that has read the version need not propose
    /// the command.
    pub fn repeated(&self, version: VersionRecord) -> Outcome {
        if !matches_version(self, &version) {
            return Outcome::NoSuchUpload;
        }
        engine::reach!("complete-repeated");
        Outcome::Written {
            version: version.into(),
        }
    }
}

/// Whether `command` lists exactly the parts of `version`, and any size or checksum that the
/// command expects matches too.
fn matches_version(command: &CompleteUpload, version: &VersionRecord) -> bool {
    let same_parts = command.parts.len() == version.blobs.len()
        && command
            .parts
            .iter()
            .zip(&version.blobs)
            .all(|(part, blob)| matches_blob(part, blob));
    let same_size = command
        .expected_size
        .is_none_or(|size| size == version.size);
    let same_checksum =
        command.expected_checksum.is_none() || command.expected_checksum == version.checksum;
    same_parts && same_size && same_checksum
}

/// Whether a part that the client has listed describes this blob of a version.
fn matches_blob(part: &CompletedPart, blob: &BlobRecord) -> bool {
    part.number == blob.part_number
        && Some(part.md5) == blob.md5
        && (part.checksum.is_empty() || part.checksum == blob.checksum)
}

/// Assembles the version from the parts that the client listed.
fn assemble(
    command: &CompleteUpload,
    upload: UploadRecord,
    chosen_parts: &[PartRecord],
) -> Result<VersionRecord, Refused> {
    let size = chosen_parts
        .iter()
        .try_fold(0u64, |sum, part| sum.checked_add(part.size));
    let size = size
        .filter(|&size| size <= MAX_OBJECT_BYTES)
        .ok_or(Outcome::EntityTooLarge)?;
    if command
        .expected_size
        .is_some_and(|expected| expected != size)
    {
        return Err(Outcome::SizeMismatch);
    }

    let checksum = checksum_of(upload.checksum, chosen_parts)?;
    if command.expected_checksum.is_some() && command.expected_checksum != checksum {
        return Err(Outcome::BadChecksum);
    }

    let mut md5 = Md5::new();
    for part in chosen_parts {
        md5.update(part.md5.to_bytes());
    }
    let md5: [u8; 16] = md5.finalize().into();

    Ok(VersionRecord {
        version_id: command.version_id,
        kind: VersionKind::Object.into(),
        upload_id: Some(command.upload_id),
        size,
        md5: md5.into(),
        part_count: u32::try_from(chosen_parts.len()).expect("part numbers are 10,000 at most"),
        headers: upload.headers,
        checksum,
        blobs: chosen_parts.iter().map(blob_of).collect(),
        storage_class: upload.storage_class,
        lock: upload.lock,
        tags: upload.tags,
        grants: upload.grants,
        ..VersionRecord::default()
    })
}

/// Combines the checksums of the chosen parts. An upload that requested no checksum gets the default algorithm,
/// provided that every part has such a checksum. Parts stored by earlier releases may have none.
fn checksum_of(
    requested: Option<ChecksumSpec>,
    chosen_parts: &[PartRecord],
) -> Result<Option<Checksum>, Refused> {
    let spec = requested.unwrap_or(ChecksumSpec::DEFAULT);
    let len = spec.algorithm().map_or(0, ChecksumAlgorithm::value_len);
    let part_without_checksum = chosen_parts.iter().find(|part| part.checksum.len() != len);
    match (part_without_checksum, requested) {
        (Some(_), None) => return Ok(None),
        (Some(part), Some(_)) => {
            return Err(Outcome::InvalidPart {
                number: part.number,
            });
        }
        (None, _) => {}
    }

    let parts: Vec<_> = chosen_parts
        .iter()
        .map(|part| (part.checksum.as_slice(), part.size))
        .collect();
    checksum::combine(spec, &parts)
        .map(Some)
        .ok_or(Outcome::BadChecksum)
}

/// Returns a part's blob record in the form that a version stores.
fn blob_of(part: &PartRecord) -> BlobRecord {
    BlobRecord {
        part_number: part.number,
        md5: Some(part.md5),
        checksum: part.checksum.clone(),
        ..part.blob.clone()
    }
}
