//! Streams an upload's body into a new blob (the bytes of one PUT or one part), verifies the
//! signatures and checksums that the client declared, and commits the blob as an object or a part.

use std::sync::Arc;

use engine::blob::write::{BlobWriter, Finished};
use engine::hash::{self, ChecksumAlgorithm, ChecksumState, Digests, Plan};
use engine::io;
use engine::placement::Partition;
use raft::state::command::{CommandKind, Outcome, Precondition, PutPart, PutVersion};
use raft::state::record::{
    BlobRecord, Bytes16, Checksum, ChecksumType, ObjectHeaders, ObjectLock, PartRecord,
    StorageClass, Tags, VersionKind, VersionRecord, WrappedKey,
};

use super::{Exchange, outcome};
use crate::auth::sigv4::PayloadMode;
use crate::conn::BodyEvent;
use crate::error::{Code, S3Error, S3Result};
use crate::limits;
use crate::operation::Operation;
use crate::request::checksum::{self, DeclaredDigests};
use crate::request::encryption::{CustomerKey, new_data_key, rewrap};
use crate::request::part_number::PartNumber;
use crate::service::stages::Stage;

/// A blob whose bytes have all arrived. Like [`NewObject`], it is passed in a box, because each `async fn` copies its
/// arguments and its result.
pub(crate) struct Received {
    blob: BlobRecord,
    /// The digests of the body. The checksum uses the client's algorithm, the upload's, or the
    /// default.
    digests: Digests,
    finished: Finished,
}

/// The metadata of a new object, and the write's precondition on the current object.
pub(crate) struct NewObject {
    pub(crate) version_id: Bytes16,
    pub(crate) headers: Option<ObjectHeaders>,
    pub(crate) storage_class: StorageClass,
    pub(crate) lock: Option<ObjectLock>,
    pub(crate) tags: Option<Tags>,
    /// The grants of the object's ACL.
    pub(crate) grants: u32,
    pub(crate) precondition: Option<Precondition>,
}

impl NewObject {
    /// The destination of the object's only blob.
    pub(crate) fn destination(&self, ex: &Exchange<'_, '_>) -> S3Result<Destination> {
        Ok(Destination {
            partition: ex.partition()?,
            storage_class: self.storage_class,
        })
    }
}

/// The inputs to the placement of a new blob, besides its size.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) partition: Partition,
    pub(crate) storage_class: StorageClass,
}

/// Reads the request's body into a new blob, which is encrypted with the customer key (SSE-C) if there is one.
///
/// `default_algorithm` is the checksum to compute if the client sent none. A part is always stored with a checksum of
/// that algorithm. After an error, nothing remains stored.
pub(crate) async fn receive(
    ex: &mut Exchange<'_, '_>,
    destination: Destination,
    default_algorithm: ChecksumAlgorithm,
    customer_key: Option<&CustomerKey>,
) -> S3Result<Box<Received>> {
    let declared = DeclaredDigests::from_head(ex.head)?;
    if !ex.head.is_chunked() && ex.head.content_length().is_none() {
        return Err(Code::MissingContentLength.into());
    }

    let size = ex.body.declared_length();
    if let Some(size) = size
        && size > limits::OBJECT_PUT_BYTES_MAX
    {
        return Err(too_large(size, limits::OBJECT_PUT_BYTES_MAX));
    }
    if let Some(size) = size
        && ex.needs_reservation(size)
    {
        Box::pin(ex.reserve_quota(size)).await?;
    }

    let plan = Plan {
        md5: true,
        sha256: matches!(ex.payload, PayloadMode::Signed(_)),
        chunks: ex.body.has_signed_chunks(),
        checksum: Some(declared.algorithm().unwrap_or(default_algorithm)),
    };
    let (mut writer, key) = new_writer(ex, destination, size, plan, customer_key)?;

    // A part is stored with its upload's algorithm, even if the client sends another checksum.
    let needs_two_checksums =
        ex.route.operation == Operation::UploadPart && plan.checksum != Some(default_algorithm);
    let mut upload_checksum =
        needs_two_checksums.then(|| Box::new(ChecksumState::new(default_algorithm)));

    ex.access.stopwatch.lap(Stage::Metadata);
    let read_result = read_body_into(ex, &mut writer, upload_checksum.as_deref_mut()).await;
    ex.access.stopwatch.lap(Stage::Receive);
    read_result?;

    let finished = Received::finish(writer, key).await;
    ex.access.stopwatch.lap(Stage::Sync);
    let mut received = finished?;
    received.hide_md5(ex, customer_key)?;
    if let Some(upload_checksum) = upload_checksum {
        received.blob.checksum = upload_checksum.finish().as_bytes().to_vec();
    }
    received.verify(ex, &declared).await
}

/// Creates a writer for a new blob. Also returns the wrapped data key if the blob is encrypted, by
/// SSE-C or by cluster encryption.
pub(crate) fn new_writer(
    ex: &Exchange<'_, '_>,
    destination: Destination,
    size: Option<u64>,
    plan: Plan,
    customer_key: Option<&CustomerKey>,
) -> S3Result<(Box<BlobWriter>, Option<Box<WrappedKey>>)> {
    let partition = destination.partition;
    let drive_class = destination.storage_class.drive_class();
    let data_id = ex.service.metadata.new_data_id();
    let master = ex.service.master_key();
    let (encryptor, key) = new_data_key(&ex.service.keys, master, customer_key, data_id)?.unzip();

    let mut writer = BlobWriter::new(
        &ex.service.shard_store,
        ex.service.cluster.place(partition, size, drive_class)?,
        ex.holder,
        partition,
        data_id,
        size,
        plan,
    )?;
    if let Some(encryptor) = encryptor {
        writer.encrypt(encryptor);
    }
    Ok((writer, key))
}

/// Reads the whole body into `writer`. `checksum` is computed in addition to the writer's digests.
async fn read_body_into(
    ex: &mut Exchange<'_, '_>,
    writer: &mut BlobWriter,
    mut checksum: Option<&mut ChecksumState>,
) -> S3Result<()> {
    let mut overflow = [0; 1];
    loop {
        if !writer.has_buffer() {
            ex.body.ready().await?;
        }

        let space = writer.space().await?;
        // Once the declared length has arrived, keep reading into one spare byte, to check that the body really ends.
        let is_full = space.is_empty();
        let target = if is_full { &mut overflow[..] } else { space };
        match ex.body.read(target).await? {
            BodyEvent::Data(_) if is_full => {
                return Err(
                    Code::InvalidRequest.with("The body is longer than its declared length.")
                );
            }
            BodyEvent::Data(count) => {
                if let Some(checksum) = &mut checksum {
                    checksum.update(&target[..count]);
                }
                writer.advance(count).await?;
                if writer.received() > limits::OBJECT_PUT_BYTES_MAX {
                    return Err(too_large(writer.received(), limits::OBJECT_PUT_BYTES_MAX));
                }
                if ex.needs_reservation(writer.received()) {
                    Box::pin(ex.reserve_quota(writer.received())).await?;
                }
            }
            BodyEvent::Shrink => Box::pin(writer.park()).await?,
            BodyEvent::ChunkEnd => writer.end_chunk().await,
            BodyEvent::End => return Ok(()),
        }

        while let Some(chunk) = writer.next_chunk() {
            ex.body.verify_chunk(&chunk)?;
        }
    }
}

/// Returns EntityTooLarge. If the size of a body was not declared, `size_bytes` is the number of bytes received so far.
#[cold]
pub(crate) fn too_large(size_bytes: u64, max_bytes: u64) -> S3Error {
    Code::EntityTooLarge
        .field("ProposedSize", size_bytes.to_string())
        .field("MaxSizeAllowed", max_bytes.to_string())
}

#[cold]
fn sha256_mismatch(signed: &[u8; 32], digests: &Digests) -> S3Error {
    let computed = digests.sha256.map(hex::encode).unwrap_or_default();
    Code::XAmzContentSHA256Mismatch
        .field("ClientComputedContentSHA256", hex::encode(signed))
        .field("S3ComputedContentSHA256", computed)
}

/// Returns BadDigest. As at AWS, the declared digest is in hexadecimal, and the calculated digest in base64.
#[cold]
fn md5_mismatch(declared: &DeclaredDigests, digests: &Digests) -> S3Error {
    let expected = declared.content_md5.map(hex::encode);
    let calculated = digests.md5.map(|md5| checksum::base64_encode(&md5));
    Code::BadDigest
        .field("ExpectedDigest", expected.unwrap_or_default())
        .field("CalculatedDigest", calculated.unwrap_or_default())
}

/// Verifies the body against its declared signatures and checksums. `digests` includes the hashes of the signed chunks
/// that have not been verified yet.
pub(crate) fn verify_body(
    ex: &mut Exchange<'_, '_>,
    declared: &DeclaredDigests,
    digests: &Digests,
) -> S3Result<()> {
    for chunk in &digests.chunks {
        ex.body.verify_chunk(chunk)?;
    }
    ex.body.verify_end()?;

    if let PayloadMode::Signed(expected) = &ex.payload
        && digests.sha256.as_ref() != Some(expected)
    {
        return Err(sha256_mismatch(expected, digests));
    }
    if declared.content_md5.is_some() && declared.content_md5 != digests.md5 {
        return Err(md5_mismatch(declared, digests));
    }

    let expected = match (declared.value, declared.trailer) {
        (Some(value), _) => Some(value),
        (None, Some(algorithm)) => {
            let header = checksum::header(algorithm);
            let mut trailers = ex.body.trailers();
            let Some((_, text)) = trailers.find(|(name, _)| name.eq_ignore_ascii_case(header))
            else {
                return Err(Code::MalformedTrailerError
                    .with("The checksum trailer listed in x-amz-trailer is missing."));
            };
            Some(checksum::parse(algorithm, text.as_bytes())?)
        }
        (None, None) => None,
    };
    match expected {
        Some(expected) if digests.checksum != Some(expected) => Err(Code::BadDigest.with(format!(
            "The {} you specified did not match the calculated checksum.",
            checksum::name(expected.algorithm())
        ))),
        _ => Ok(()),
    }
}

impl Received {
    /// Finishes a writer. `key` is the blob's wrapped data key. If the writer did not compute the MD5, call
    /// [`Received::set_md5`] afterwards.
    pub(crate) async fn finish(
        writer: Box<BlobWriter>,
        key: Option<Box<WrappedKey>>,
    ) -> S3Result<Box<Received>> {
        let size = writer.received();
        let (finished, digests) = writer.finish().await?;

        let blob_ref = finished.blob_ref();
        let mut blob = BlobRecord {
            data_id: blob_ref.data_id.0.into(),
            size,
            partition: u32::from(blob_ref.partition),
            k: u32::from(blob_ref.profile.k),
            m: u32::from(blob_ref.profile.m),
            codec: u32::from(blob_ref.codec),
            part_number: 0,
            md5: digests.md5.map(Bytes16::from),
            checksum: digests
                .checksum
                .map(|value| value.as_bytes().to_vec())
                .unwrap_or_default(),
            key,
            ..BlobRecord::default()
        };
        blob.set_drives(&finished.drives());

        Ok(Box::new(Received {
            blob,
            digests,
            finished,
        }))
    }

    /// Verifies the request's body, which this blob holds, and discards the blob if that fails.
    pub(crate) async fn verify(
        self: Box<Self>,
        ex: &mut Exchange<'_, '_>,
        declared: &DeclaredDigests,
    ) -> S3Result<Box<Received>> {
        if let Err(error) = verify_body(ex, declared, &self.digests) {
            if let Finished::Stored(durable) = self.finished {
                durable.discard().await;
            }
            return Err(error);
        }
        Ok(self)
    }

    /// With SSE-C, replaces the MD5 with a keyed hash, because it is stored and shown as the ETag.
    pub(crate) fn hide_md5(
        &mut self,
        ex: &Exchange<'_, '_>,
        customer_key: Option<&CustomerKey>,
    ) -> S3Result<()> {
        if let Some(customer_key) = customer_key {
            let etag = customer_key.etag(ex.bucket()?, ex.key()?, self.md5().to_bytes());
            self.blob.md5 = Some(etag.into());
        }
        Ok(())
    }

    /// Rewraps the data key if the cluster changed its master key while the body was arriving.
    fn rewrap_key(&mut self, ex: &Exchange<'_, '_>) {
        if let Some(master) = ex.service.master_key() {
            rewrap(&ex.service.keys, master, &mut self.blob);
        }
    }

    /// The checksum of the bytes.
    pub(crate) fn checksum(&self) -> Option<hash::Checksum> {
        self.digests.checksum
    }

    /// Sets the MD5 of the bytes, which was known in advance.
    pub(crate) fn set_md5(&mut self, md5: Bytes16) {
        self.blob.md5 = Some(md5);
    }

    /// The MD5 of the bytes, or the keyed hash with which [`Received::hide_md5`] has replaced it.
    pub(crate) fn md5(&self) -> Bytes16 {
        debug_assert!(
            self.blob.md5.is_some(),
            "the MD5 was neither computed nor set"
        );
        self.blob.md5.unwrap_or_default()
    }

    /// Commits the blob as a new version of the request's key. Returns the version as written.
    pub(crate) async fn put_version(
        mut self: Box<Self>,
        ex: &mut Exchange<'_, '_>,
        new_object: Box<NewObject>,
    ) -> S3Result<Arc<VersionRecord>> {
        let NewObject {
            version_id,
            headers,
            storage_class,
            lock,
            tags,
            grants,
            precondition,
        } = *new_object;
        self.rewrap_key(ex);

        // An empty object needs a blob only if it is encrypted, to hold its wrapped data key.
        let has_blob = self.blob.size > 0 || self.blob.key.is_some();
        // Only the blob of a part needs digests of its own. Here they are stored in the version instead.
        let md5 = self.md5();
        self.blob.md5 = None;
        self.blob.checksum = Vec::new();

        let version = VersionRecord {
            version_id,
            kind: VersionKind::Object.into(),
            size: self.blob.size,
            md5,
            headers,
            storage_class: storage_class.to_stored(),
            lock,
            tags,
            grants,
            checksum: self
                .digests
                .checksum
                .map(|value| Checksum::new(&value, ChecksumType::FullObject)),
            blobs: if has_blob {
                vec![self.blob]
            } else {
                Vec::new()
            },
            ..VersionRecord::default()
        };

        let bucket = ex.bucket()?.to_owned();
        let key = ex.key()?.to_owned();
        let put = CommandKind::PutVersion(Box::new(PutVersion {
            bucket,
            key,
            version,
            precondition,
        }));

        ex.access.stopwatch.lap(Stage::Receive);
        let outcome = ex.try_commit(put, Some(self.finished)).await;
        ex.access.stopwatch.lap(Stage::Commit);
        match outcome::to_result(outcome?)? {
            Outcome::Written { version } => Ok(version),
            _ => Err(Code::InternalError.into()),
        }
    }

    /// Commits the blob as a part of an upload. Returns the part as written.
    pub(crate) async fn put_part(
        mut self: Box<Self>,
        ex: &mut Exchange<'_, '_>,
        upload_id: Bytes16,
        number: PartNumber,
    ) -> S3Result<PartRecord> {
        self.rewrap_key(ex);
        let md5 = self.md5();
        let blob = BlobRecord {
            part_number: number.into(),
            ..self.blob
        };
        let part = PartRecord {
            number: number.into(),
            size: blob.size,
            md5,
            modified_ms: io::unix_ms(),
            checksum: blob.checksum.clone(),
            blob,
        };

        let bucket = ex.bucket()?.to_owned();
        let key = ex.key()?.to_owned();
        let put = PutPart {
            bucket,
            key,
            upload_id,
            part: part.clone(),
        };
        let put = CommandKind::PutPart(Box::new(put));

        ex.access.stopwatch.lap(Stage::Receive);
        let outcome = ex.try_commit(put, Some(self.finished)).await;
        ex.access.stopwatch.lap(Stage::Commit);
        outcome::to_result(outcome?)?;
        Ok(part)
    }
}

#[cfg(test)]
mod tests;
