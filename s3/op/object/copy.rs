//! CopyObject and UploadPartCopy (AWS, "CopyObject", "UploadPartCopy").
//!
//! A *blob* is the stored data of one PUT or one part. A copy is made in the first of these ways that is possible:
//! 1. A copy of an object onto itself that only changes metadata updates the version's record *in place*.
//! 2. A copy of a large object, or of exactly one of its parts, *shares* the source's blobs.
//! 3. The server reads the source, and writes the copy as a stream. Only this way moves bytes.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use engine::hash::{Checksum, ChecksumAlgorithm, Plan};
use engine::io::{self, Permit};
use engine::limits::SMALL_BLOB_BYTES;
use raft::state::command::{
    BlobSource, ChangeVersion, CommandKind, CopyPart, CopyVersion, NewMetadata, Outcome,
    Precondition, Selector, VersionChange,
};
use raft::state::generation::{FAILOVER_GENERATION, SHARING_GENERATION};
use raft::state::record::{
    BlobRecord, BucketRecord, Bytes16, ChecksumType, ObjectHeaders, ObjectLock, PartRecord,
    StorageClass, Tags, UploadRecord, VersionRecord, Versioning,
};

use crate::conn::object_stream::{BlobAccess, PreviousAttempt};
use crate::conn::{ObjectStream, Reply};
use crate::error::{Code, S3Result};
use crate::http::response::ResponseHead;
use crate::op::multipart::{part_destination, part_number, upload, upload_id};
use crate::pipeline::copy_source::find_source;
use crate::pipeline::receive::{self, Destination, NewObject, Received};
use crate::pipeline::{Exchange, expiry, headers, outcome};
use crate::request::copy_source::CopySource;
use crate::request::encryption::{self, CustomerKey};
use crate::request::object_headers::{self, MetadataDirective};
use crate::request::part_number::PartNumber;
use crate::request::range::ByteRange;
use crate::request::{checksum, tags};
use crate::service::Service;
use crate::service::fair_semaphore::{FairPermit, Share};
use crate::{limits, xml};

/// The maximum number of attempts at an in-place copy that conflicts with concurrent writes.
const IN_PLACE_ATTEMPTS_MAX: u64 = 20;
/// The upper limit of the random pause before the next attempt grows by this much with each conflict.
const IN_PLACE_BACKOFF_STEP_MS: u64 = 20;

/// Handles CopyObject.
pub(crate) async fn object(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let request = CopyRequest::parse(ex).await?;
    let onto_itself = request.source.bucket.as_str() == ex.bucket()?
        && request.source.key.as_str() == ex.key()?;
    if !onto_itself {
        return request.copy(ex).await;
    }

    let reencrypts = request.customer_key.is_some()
        || encryption::is_requested(ex.head)
        || ex.customer_key(&encryption::SOURCE_KEY_HEADERS)?.is_some();
    let changes_metadata = request.directive == MetadataDirective::Replace
        || ex.head.header("x-amz-storage-class").is_some()
        || ex.head.header(object_headers::WEBSITE_REDIRECT).is_some();
    let changes_object =
        changes_metadata || reencrypts || request.bucket.is_encryption_configured();
    if !changes_object && request.source.version_id.is_none() {
        return Err(Code::InvalidRequest.with(
            "This copy request is illegal because it is trying to copy an object to itself \
             without changing the object's metadata, storage class, website redirect location \
             or encryption attributes.",
        ));
    }

    if changes_metadata
        && !reencrypts
        && let Some(reply) = Box::pin(request.replace_metadata(ex)).await?
    {
        return Ok(reply);
    }

    // Re-encrypting is how an operator replaces a data key that has leaked. A shared blob would keep that key, so copy
    // the bytes.
    if reencrypts {
        return request.copy_bytes(ex).await;
    }
    request.copy(ex).await
}

/// Returns the headers that a copy inherits from its source. As at AWS, the source's website redirect is not inherited,
/// and the copy has one only if the request sets it.
fn copied_headers(
    ex: &Exchange<'_, '_>,
    source: &VersionRecord,
) -> S3Result<Option<ObjectHeaders>> {
    let website_redirect = object_headers::website_redirect(ex.head)?;
    if source.headers.is_none() && website_redirect.is_none() {
        return Ok(None);
    }
    Ok(Some(ObjectHeaders {
        website_redirect,
        ..source.headers.clone().unwrap_or_default()
    }))
}

/// The parameters of a CopyObject.
struct CopyRequest {
    directive: MetadataDirective,
    /// `None` if the copy gets the default storage class of its bucket.
    storage_class: Option<StorageClass>,
    algorithm: Option<ChecksumAlgorithm>,
    /// `None` if the copy gets the tags of its source, and `Some(None)` if it gets no tags.
    new_tags: Option<Option<Tags>>,
    customer_key: Option<CustomerKey>,
    precondition: Option<Precondition>,
    bucket: Arc<BucketRecord>,
    lock: Option<ObjectLock>,
    source: CopySource,
}

impl CopyRequest {
    async fn parse(ex: &Exchange<'_, '_>) -> S3Result<CopyRequest> {
        let algorithm = ex.head.header_str("x-amz-checksum-algorithm");
        Ok(CopyRequest {
            directive: object_headers::metadata_directive(ex.head)?,
            storage_class: object_headers::storage_class(ex.head)?,
            algorithm: algorithm.map(checksum::parse_algorithm).transpose()?,
            new_tags: tags::for_copy(ex.head)?,
            customer_key: ex.customer_key_for_write()?,
            precondition: headers::checked_precondition(ex).await?,
            bucket: ex.bucket_record().await?,
            lock: ex.new_object_lock().await?,
            source: ex.copy_source()?,
        })
    }

    fn storage_class(&self) -> StorageClass {
        self.storage_class
            .unwrap_or_else(|| self.bucket.default_storage_class())
    }

    /// Returns and authorises the metadata that a copy of `source` gets.
    async fn metadata(
        &self,
        ex: &Exchange<'_, '_>,
        source: &VersionRecord,
    ) -> S3Result<NewMetadata> {
        let headers = match self.directive {
            MetadataDirective::Copy => copied_headers(ex, source)?,
            MetadataDirective::Replace => Some(object_headers::stored_headers(ex.head)?),
        };
        let tags = self.new_tags.as_ref().unwrap_or(&source.tags).clone();
        let grants = ex.authorise_new_object(tags.as_ref(), self.lock).await?;
        Ok(NewMetadata {
            headers,
            storage_class: self.storage_class().to_stored(),
            tags,
            grants,
        })
    }

    /// Executes a copy of an object onto itself by changing the version's record. Returns `None` if the bytes must be
    /// copied instead.
    async fn replace_metadata(&self, ex: &mut Exchange<'_, '_>) -> S3Result<Option<Reply>> {
        // The write id of the source whose change the last attempt could not commit. A write id identifies the write
        // that created a version, so it changes whenever the object is replaced.
        let mut rejected_write_id = None;
        for attempt in 0..IN_PLACE_ATTEMPTS_MAX {
            if attempt > 0 {
                let pause_ms = io::random_u64() % (attempt * IN_PLACE_BACKOFF_STEP_MS);
                io::sleep(Duration::from_millis(pause_ms)).await;
            }

            let source = find_source(ex, &self.source, None).await?;
            // Called only to reject a source that is too large.
            whole_source(&source)?;
            if self.precondition.is_some()
                && rejected_write_id.is_some_and(|id| id != source.write_id())
            {
                return Err(Code::ConditionalRequestConflict.into());
            }

            // If the last attempt was rejected although no other write came in between, then either the source is not
            // the current version, or versioning has been enabled. A retry cannot succeed.
            if rejected_write_id == Some(source.write_id())
                || !self.can_keep_bytes(ex.service, &source)
            {
                return Ok(None);
            }

            if let Some(reply) = self.change_record(ex, &source).await? {
                return Ok(Some(reply));
            }
            rejected_write_id = Some(source.write_id());
        }
        Err(Code::SlowDown.with("Other requests keep changing this object. Please try again."))
    }

    /// Gives `source` its new metadata. Returns `None` if it can no longer be changed in place.
    async fn change_record(
        &self,
        ex: &mut Exchange<'_, '_>,
        source: &VersionRecord,
    ) -> S3Result<Option<Reply>> {
        let source_id = headers::reported_version_id(ex, ex.bucket()?, source).await?;
        let metadata = self.metadata(ex, source).await?;
        let change = CommandKind::ChangeVersion(Box::new(ChangeVersion {
            bucket: ex.bucket()?.to_owned(),
            key: ex.key()?.to_owned(),
            selector: Some(Selector::Current(true)),
            change: Some(VersionChange::Metadata(Box::new(metadata))),
            expected: Some(source.write_id()),
            as_of_ms: None,
        }));

        let outcome = ex.try_commit(change, None).await?;
        if matches!(outcome, Outcome::VersionReplaced | Outcome::NoSuchKey) {
            return Ok(None);
        }
        let Outcome::Written { version } = outcome::to_result(outcome)? else {
            return Err(Code::InternalError.into());
        };

        // The outcome omits the blobs of a multipart object, but the reply needs them to report how the object is
        // encrypted.
        let version = VersionRecord {
            blobs: source.blobs.clone(),
            ..Arc::unwrap_or_clone(version)
        };
        Ok(Some(self.reply(ex, &version, source_id.as_deref())))
    }

    /// Whether the copy can keep the stored bytes of `source` and change that version in place.
    fn can_keep_bytes(&self, service: &Service, source: &VersionRecord) -> bool {
        let has_checksum = self.algorithm.is_none()
            || (source.part_count == 0 && self.algorithm == algorithm_of(source));
        let is_encrypted =
            !source.blobs.is_empty() && source.blobs.iter().all(|blob| blob.key.is_some());
        let meets_precondition = self
            .precondition
            .as_ref()
            .is_none_or(|checked| checked.base_version == Some(source.write_id()));

        // A change of the drive class would move a shared blob for the other objects that use it too.
        let old_class = StorageClass::from_stored(source.storage_class.as_deref());
        let moves_shared_blob = old_class.drive_class() != self.storage_class().drive_class()
            && source.blobs.iter().any(|blob| blob.is_shared);

        source.is_replaced_by_writes(&self.bucket)
            && !moves_shared_blob
            && self.lock.is_none()
            && has_checksum
            && is_encrypted == service.master_key().is_some()
            && meets_precondition
    }

    /// Adds a version with the source's bytes.
    async fn copy(self, ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
        if may_share(ex, self.customer_key.as_ref())?
            && let Some(reply) = Box::pin(self.share_blobs(ex)).await?
        {
            return Ok(reply);
        }
        self.copy_bytes(ex).await
    }

    /// Adds a version that shares the source's blobs, and therefore has the same parts, ETag and checksum. Returns
    /// `None` if the bytes must be copied instead.
    async fn share_blobs(&self, ex: &mut Exchange<'_, '_>) -> S3Result<Option<Reply>> {
        let source = find_source(ex, &self.source, None).await?;
        // Called only to reject a source that is too large.
        whole_source(&source)?;

        // A client that specifies an algorithm expects a checksum of the whole object.
        let is_full_object = source
            .checksum
            .as_ref()
            .is_some_and(|checksum| checksum.kind() == ChecksumType::FullObject);
        let has_checksum =
            self.algorithm.is_none() || (is_full_object && self.algorithm == algorithm_of(&source));
        let is_small = source.size <= SMALL_BLOB_BYTES as u64;
        if is_small || !has_checksum || !have_all_shards(ex.service, &source.blobs) {
            return Ok(None);
        }

        let source_id =
            headers::reported_version_id(ex, self.source.bucket.as_str(), &source).await?;
        let metadata = self.metadata(ex, &source).await?;
        let version = VersionRecord {
            version_id: ex.service.new_id(ex.now_ms).into(),
            size: source.size,
            md5: source.md5,
            part_count: source.part_count,
            checksum: source.checksum.clone(),
            headers: metadata.headers,
            storage_class: metadata.storage_class,
            lock: self.lock,
            tags: metadata.tags,
            grants: metadata.grants,
            ..VersionRecord::default()
        };
        let copy = CommandKind::CopyVersion(Box::new(CopyVersion {
            bucket: ex.bucket()?.to_owned(),
            key: ex.key()?.to_owned(),
            version,
            precondition: self.precondition.clone(),
            source: source_blobs(ex)?,
        }));

        let outcome = ex.try_commit(copy, None).await?;
        if outcome == Outcome::CannotShare {
            return Ok(None);
        }
        let Outcome::Written { version } = outcome::to_result(outcome)? else {
            return Err(Code::InternalError.into());
        };
        Ok(Some(self.reply(ex, &version, source_id.as_deref())))
    }

    /// Writes the source's bytes as a new version.
    async fn copy_bytes(mut self, ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
        // The reply to a long copy may begin before the commit, and must then already contain the version id.
        let reserved_id = if self.bucket.versioning() == Versioning::Enabled {
            Some(reserve_version_id(ex).await?)
        } else {
            None
        };

        let customer_key = self.customer_key.as_ref();
        let early_lines = early_headers(ex, reserved_id, customer_key);
        let source = Source::open(ex, &self.source, &early_lines, whole_source).await?;
        let source_id = source.id.clone();
        let metadata = self.metadata(ex, &source.version).await?;

        // A copy keeps the checksum algorithm of its source. The value is computed again, since a composite checksum
        // does not apply to a single blob.
        let algorithm = self
            .algorithm
            .or(algorithm_of(&source.version))
            .unwrap_or(checksum::DEFAULT);
        let destination = Destination {
            partition: ex.partition()?,
            storage_class: StorageClass::from_stored(metadata.storage_class.as_deref()),
        };
        let new_blob = source
            .copy(ex, destination, algorithm, customer_key)
            .await?;

        let mut version_id = ex.service.new_id(ex.now_ms).into();
        let mut precondition = self.precondition.take();
        match reserved_id {
            Some(reserved_id) if ex.early_reply.has_begun() => {
                version_id = reserved_id;
                precondition.get_or_insert_default().keeps_version_id = true;
            }
            // The reply has not begun, so the state machine chooses the id. The reply must then wait for the commit.
            Some(_) => ex.early_reply.forbid(),
            None => {}
        }

        let new_object = NewObject {
            version_id,
            headers: metadata.headers,
            storage_class: destination.storage_class,
            lock: self.lock,
            tags: metadata.tags,
            grants: metadata.grants,
            precondition,
        };
        let version = new_blob.put_version(ex, Box::new(new_object)).await?;
        Ok(self.reply(ex, &version, source_id.as_deref()))
    }

    fn reply(
        &self,
        ex: &Exchange<'_, '_>,
        version: &VersionRecord,
        source_id: Option<&str>,
    ) -> Reply {
        let checksum = headers::checksum_of(version);
        let mut reply = Reply::xml(|out| {
            xml::object::copied(&version.etag(), version.modified_ms, checksum.as_ref(), out)
        });

        let mut lines = reply.lines();
        // Unlike PutObject, a copy reports the id `null` while versioning is suspended.
        if !version.null_version || self.bucket.versioning() != Versioning::Unversioned {
            lines.header("x-amz-version-id", version.public_id());
        }
        expiry::write_expiration_header(ex, version, &mut lines);
        encryption::write_version_headers(version, self.customer_key.as_ref(), &mut lines);
        write_source_id(&mut lines, source_id);
        reply
    }
}

/// Whether the copy may share blobs with its source. It may not if either side uses a customer key (SSE-C), because the
/// ETag of such an object depends on the object's name. Nor may it before the cluster's format has reached
/// [`SHARING_GENERATION`].
fn may_share(ex: &Exchange<'_, '_>, customer_key: Option<&CustomerKey>) -> S3Result<bool> {
    let has_source_key = ex.customer_key(&encryption::SOURCE_KEY_HEADERS)?.is_some();
    let has_generation = ex.service.metadata.generation() >= SHARING_GENERATION;
    Ok(has_generation && customer_key.is_none() && !has_source_key)
}

/// Whether every shard of these blobs is on a working drive. A copy must be as safe as an upload, because it may
/// replace a healthy object. A degraded source is therefore not shared. Its bytes are copied, which fails if the source
/// is unreadable.
fn have_all_shards(service: &Service, blobs: &[BlobRecord]) -> bool {
    let topology = service.cluster.topology();
    let mut groups = blobs.iter().filter_map(BlobRecord::group);
    groups.all(|group| topology.availability(&group).is_none())
}

/// Returns a reference to all blobs of the source that [`find_source`] found last.
fn source_blobs(ex: &Exchange<'_, '_>) -> S3Result<BlobSource> {
    let source = ex.access.source.as_ref().ok_or(Code::InternalError)?;
    Ok(source.blobs())
}

fn algorithm_of(version: &VersionRecord) -> Option<ChecksumAlgorithm> {
    version.checksum.as_ref()?.spec().algorithm()
}

/// Returns the range that a CopyObject reads: all of its source.
fn whole_source(version: &VersionRecord) -> S3Result<Range<u64>> {
    if version.size > limits::OBJECT_PUT_BYTES_MAX {
        return Err(Code::InvalidRequest.with(
            "The specified copy source is larger than the maximum allowable size for a copy \
             source: 5368709120",
        ));
    }
    Ok(0..version.size)
}

/// Returns the range that an UploadPartCopy reads.
fn part_of_source(version: &VersionRecord, requested: Option<ByteRange>) -> S3Result<Range<u64>> {
    let range = match requested {
        None => 0..version.size,
        Some(requested) => {
            let resolved = requested.resolve_copy_source(version.size)?;
            resolved.start..resolved.start + resolved.length
        }
    };
    let size = range.end - range.start;
    if size > limits::OBJECT_PUT_BYTES_MAX {
        return Err(receive::too_large(size, limits::OBJECT_PUT_BYTES_MAX));
    }
    Ok(range)
}

/// Returns the version id for a copy whose reply begins before its commit. Another write may get a higher id in the
/// meantime, and the state machine then gives the copy a new id. It stores the id from the reply as the version's
/// *alias*, so that the client can still use it.
async fn reserve_version_id(ex: &Exchange<'_, '_>) -> S3Result<Bytes16> {
    let metadata = &ex.service.metadata;
    let id = Bytes16::from(ex.service.new_id(ex.now_ms));
    if metadata.generation() >= FAILOVER_GENERATION {
        return Ok(id);
    }

    // Older generations of the cluster's format have no aliases, so the id must be the highest of its key at the time
    // of the commit.
    let newest = metadata
        .resolve(ex.bucket()?, ex.key()?, Selector::Current(true))
        .await?;
    Ok(newest.map_or(id, |newest| id.or_after(newest.version_id)))
}

/// Returns the header lines that describe the destination, for a reply that begins before the copy has finished.
fn early_headers(
    ex: &Exchange<'_, '_>,
    version_id: Option<Bytes16>,
    key: Option<&CustomerKey>,
) -> Vec<u8> {
    let mut out = Vec::new();
    let mut lines = ResponseHead::lines(&mut out);
    if let Some(id) = version_id {
        lines.header("x-amz-version-id", id.to_hex());
    }
    encryption::write_upload_headers(ex.service.master_key().is_some(), key, &mut lines);
    out
}

fn write_source_id(lines: &mut ResponseHead<'_>, id: Option<&str>) {
    if let Some(id) = id {
        lines.header("x-amz-copy-source-version-id", id);
    }
}

/// Handles UploadPartCopy.
pub(crate) async fn part(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let number = part_number(ex)?;
    let id = upload_id(ex).await?;
    let source_name = ex.copy_source()?;
    let range = ex
        .head
        .header("x-amz-copy-source-range")
        .map(ByteRange::parse_copy_source)
        .transpose()?;

    let customer_key = ex.customer_key(&encryption::OBJECT_KEY_HEADERS)?;
    let upload = upload(ex, id).await?;
    encryption::check_upload_key(upload.customer_key, customer_key.as_ref())?;

    let part_copy = PartCopy {
        source: &source_name,
        range,
        upload: &upload,
        number,
    };
    if may_share(ex, customer_key.as_ref())?
        && let Some(reply) = Box::pin(part_copy.share_blob(ex)).await?
    {
        return Ok(reply);
    }

    let early_lines = early_headers(ex, None, customer_key.as_ref());
    let source = Source::open(ex, &source_name, &early_lines, |version| {
        part_of_source(version, range)
    })
    .await?;
    let source_id = source.id.clone();

    let algorithm = upload
        .checksum
        .and_then(|spec| spec.algorithm())
        .unwrap_or(checksum::DEFAULT);
    let destination = part_destination(ex, &upload, number)?;
    let new_blob = source
        .copy(ex, destination, algorithm, customer_key.as_ref())
        .await?;

    // As at AWS, the reply has a checksum only if the upload was created with a checksum algorithm.
    let checksum = upload.checksum.and(new_blob.checksum());
    let part = new_blob.put_part(ex, id, number).await?;

    let mut reply = Reply::xml(|out| {
        xml::multipart::part_copied(&part.md5.to_hex(), part.modified_ms, checksum.as_ref(), out);
    });
    let mut lines = reply.lines();
    encryption::write_headers(part.blob.key.as_deref(), customer_key.as_ref(), &mut lines);
    write_source_id(&mut lines, source_id.as_deref());
    Ok(reply)
}

/// The parameters of an UploadPartCopy.
struct PartCopy<'a> {
    source: &'a CopySource,
    range: Option<ByteRange>,
    upload: &'a UploadRecord,
    number: PartNumber,
}

impl PartCopy<'_> {
    /// If the range covers exactly one blob of the source, adds a part that shares this blob. Returns `None` if the
    /// bytes must be copied instead.
    async fn share_blob(&self, ex: &mut Exchange<'_, '_>) -> S3Result<Option<Reply>> {
        let source = find_source(ex, self.source, None).await?;
        let range = part_of_source(&source, self.range)?;
        let found = blob_at(&source, &range).filter(|_| source.size > SMALL_BLOB_BYTES as u64);
        let Some((position, blob)) = found else {
            return Ok(None);
        };
        if !have_all_shards(ex.service, std::slice::from_ref(blob)) {
            return Ok(None);
        }

        // For an object that was written by a single PUT, the digests are in the version's record and not in the
        // blob's.
        let (md5, stored_checksum) = match (blob.md5, &source.checksum) {
            (Some(md5), _) => (md5, &blob.checksum[..]),
            (None, Some(checksum)) => (source.md5, &checksum.value[..]),
            (None, None) => (source.md5, &[][..]),
        };
        let requested = self.upload.checksum.and_then(|spec| spec.algorithm());
        let algorithm = requested.unwrap_or(checksum::DEFAULT);
        let checksum = Checksum::new(algorithm, stored_checksum)
            .filter(|_| algorithm_of(&source) == Some(algorithm));
        if requested.is_some() && checksum.is_none() {
            return Ok(None);
        }

        let source_id =
            headers::reported_version_id(ex, self.source.bucket.as_str(), &source).await?;
        let modified_ms = io::unix_ms();
        let part = PartRecord {
            number: self.number.into(),
            size: blob.size,
            md5,
            modified_ms,
            checksum: checksum.map_or(Vec::new(), |value| value.as_bytes().to_vec()),
            ..PartRecord::default()
        };
        let copy = CommandKind::CopyPart(Box::new(CopyPart {
            bucket: ex.bucket()?.to_owned(),
            key: ex.key()?.to_owned(),
            upload_id: self.upload.upload_id,
            part,
            source: BlobSource {
                first: position,
                count: 1,
                ..source_blobs(ex)?
            },
        }));

        let outcome = ex.try_commit(copy, None).await?;
        if outcome == Outcome::CannotShare {
            return Ok(None);
        }
        outcome::to_result(outcome)?;

        let checksum = requested.and(checksum);
        let mut reply = Reply::xml(|out| {
            xml::multipart::part_copied(&md5.to_hex(), modified_ms, checksum.as_ref(), out);
        });
        let mut lines = reply.lines();
        encryption::write_headers(blob.key.as_deref(), None, &mut lines);
        write_source_id(&mut lines, source_id.as_deref());
        Ok(Some(reply))
    }
}

/// Returns the blob of a version that has exactly the bytes in `range`, and its index in the version's blobs.
fn blob_at<'a>(version: &'a VersionRecord, range: &Range<u64>) -> Option<(u32, &'a BlobRecord)> {
    let mut start = 0;
    for (position, blob) in (0..).zip(&version.blobs) {
        if *range == (start..start + blob.size) {
            return Some((position, blob));
        }
        start += blob.size;
    }
    None
}

/// The source of a copy.
struct Source {
    version: Arc<VersionRecord>,
    /// The version id reported to the client.
    id: Option<String>,
    stream: Box<ObjectStream>,
    size: u64,
    /// The MD5 of the bytes to copy, if the version's record has it.
    md5: Option<Bytes16>,
    /// Limits the number of concurrent copies. Each copy holds read buffers while it waits for write buffers, so too
    /// many copies could deadlock.
    _permit: (FairPermit, Permit),
}

/// Waits for a permit to copy `size` bytes. Access keys take turns, so one key's long copies do not
/// block other keys.
async fn copy_permit(service: &Service, share: Share, size: u64) -> S3Result<(FairPermit, Permit)> {
    let is_small = size <= SMALL_BLOB_BYTES as u64;
    let acquire_permits = async {
        let share_permit = service.admission.admit_copy(share, is_small).await?;
        Some((share_permit, service.shard_store.copy_permit(size).await))
    };
    match engine::io::timeout(limits::COPY_QUEUE_TIMEOUT, acquire_permits).await {
        Ok(Some(permits)) => Ok(permits),
        Ok(None) | Err(_) => Err(Code::SlowDown.with("Too many copies are in progress.")),
    }
}

impl Source {
    /// Resolves the version that `name` refers to, checks the request's conditions on it, and opens the bytes that
    /// `range` selects. Once the version is resolved, an early reply may begin, with the header lines `early_lines` and
    /// the version id of the source.
    async fn open(
        ex: &mut Exchange<'_, '_>,
        name: &CopySource,
        early_lines: &[u8],
        range: impl Fn(&VersionRecord) -> S3Result<Range<u64>>,
    ) -> S3Result<Source> {
        let key = ex.customer_key(&encryption::SOURCE_KEY_HEADERS)?;
        let mut previous_attempt = PreviousAttempt::default();
        // The permit from an earlier iteration, and whether it is for a small copy.
        let mut held_permit = None;
        // The version whose id an early reply has already sent.
        let mut announced_version = None;

        // The loop repeats after waiting for a permit, and after finding that the version's shards were deleted or
        // moved.
        loop {
            // Resolve first, so that an invalid or missing source fails without waiting for a
            // permit. After a wait, the key may resolve to another version.
            let version = match announced_version.take() {
                Some(version) => version,
                None => find_source(ex, name, key.as_ref()).await?,
            };
            let range = range(&version)?;

            let id = headers::reported_version_id(ex, name.bucket.as_str(), &version).await?;
            let mut lines = early_lines.to_vec();
            write_source_id(&mut ResponseHead::lines(&mut lines), id.as_deref());
            if !ex.early_reply.allow(lines) {
                return Err(
                    Code::SlowDown.with("The source changed while the copy waited. Try again.")
                );
            }

            let size = range.end - range.start;
            // Small and large copies have separate permits, and the size may have changed during
            // the wait.
            let is_small = size <= SMALL_BLOB_BYTES as u64;
            let Some((_, permit)) = held_permit
                .take()
                .filter(|(for_small, _)| *for_small == is_small)
            else {
                let permit = pin!(copy_permit(ex.service, ex.share(), size));
                held_permit = Some((is_small, ex.with_keepalive(permit).await?));
                // An early reply has already sent the source's version id, so keep that version.
                announced_version =
                    (ex.early_reply.has_begun() && !version.null_version).then_some(version);
                continue;
            };

            let opened = ObjectStream::open(
                BlobAccess::new(ex.service, key.as_ref()),
                ex.holder,
                &mut previous_attempt,
                version.clone(),
                None,
                range,
            );
            if let Some(mut stream) = opened.await? {
                let view = ex
                    .access
                    .source
                    .as_ref()
                    .and_then(|source| source.view.as_ref());
                stream.follow_moves(
                    &ex.service.metadata,
                    view.map_or(&name.bucket, |view| &view.bucket).as_str(),
                    name.key.as_str(),
                    view.map(|view| view.second),
                );

                // The record of a multipart or SSE-C object does not hold the MD5 of its bytes.
                let has_md5 = size == version.size && version.part_count == 0 && key.is_none();
                return Ok(Source {
                    md5: has_md5.then_some(version.md5),
                    version,
                    id,
                    stream,
                    size,
                    _permit: permit,
                });
            }
        }
    }

    /// Copies the source into a new blob.
    async fn copy(
        mut self,
        ex: &mut Exchange<'_, '_>,
        destination: Destination,
        checksum: ChecksumAlgorithm,
        customer_key: Option<&CustomerKey>,
    ) -> S3Result<Box<Received>> {
        if ex.needs_reservation(self.size) {
            Box::pin(ex.reserve_quota(self.size)).await?;
        }

        let plan = Plan {
            md5: self.md5.is_none(),
            checksum: Some(checksum),
            ..Plan::default()
        };
        let (mut writer, key) =
            receive::new_writer(ex, destination, Some(self.size), plan, customer_key)?;

        let known_md5 = self.md5;
        let copy = async move {
            while self.stream.left() > 0 {
                let slice = self.stream.fill().await?;
                let space = writer.space().await?;
                let count = space.len().min(slice.len());
                space[..count].copy_from_slice(&slice[..count]);
                self.stream.consume(count);
                writer.advance(count).await?;
                engine::io::yield_if_needed().await;
            }
            Received::finish(writer, key).await
        };

        let mut copied = ex.with_keepalive(pin!(copy)).await?;
        if let Some(md5) = known_md5 {
            copied.set_md5(md5);
        }
        copied.hide_md5(ex, customer_key)?;
        Ok(copied)
    }
}
