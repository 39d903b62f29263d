//! Receives a body into its blob and verifies it against everything that the client declared about it.

use std::sync::Arc;

use engine::blob::write::{BlobWriter, Finished};
use engine::hash::{self, ChecksumAlgorithm, ChecksumState, Digests, Plan};
use engine::io;
use engine::placement::Partition;
use raft::state::command::{Kind, Outcome, Precondition, PutPart, PutVersion};
use raft::state::record::{
    BlobRecord, Bytes16, Checksum, ChecksumType, ObjectHeaders, ObjectLock, PartRecord, Tags, VersionKind,
    VersionRecord, WrappedKey,
};

use super::Exchange;
use crate::auth::sigv4::PayloadMode;
use crate::conn::Piece;
use crate::error::{Code, S3Error, S3Result};
use crate::limits;
use crate::operation::Operation;
use crate::request::checksum::{self, DeclaredDigests};
use crate::request::encryption::{ClientKey, new_blob_key, rewrap};
use crate::request::part_number::PartNumber;

/// A blob whose bytes have all arrived.
pub(super) struct Received {
    blob: BlobRecord,
    /// The checksum among them is computed with the algorithm of the client, of the upload, or the default.
    digests: Digests,
    finished: Finished,
}

/// What a new object has besides its bytes, and its precondition on the current one.
pub(super) struct NewObject {
    pub(super) version_id: Bytes16,
    pub(super) headers: Option<ObjectHeaders>,
    /// `None` means STANDARD.
    pub(super) storage_class: Option<String>,
    pub(super) lock: Option<ObjectLock>,
    pub(super) tags: Option<Tags>,
    pub(super) precondition: Option<Precondition>,
}

/// Reads the request's body into a new blob of `partition`, encrypted with the client's key if it sends one. `default` is the
/// checksum to compute if the client sent none; a part is always stored with it. An error leaves nothing behind.
pub(super) async fn receive(
    ex: &mut Exchange<'_, '_>,
    partition: Partition,
    default: ChecksumAlgorithm,
    client_key: Option<&ClientKey>,
) -> S3Result<Received> {
    let declared = DeclaredDigests::from_head(ex.head)?;
    if !ex.head.is_chunked() && ex.head.content_length().is_none() {
        return Err(Code::MissingContentLength.into());
    }
    let size = ex.body.announced();
    if size.is_some_and(|size| size > limits::OBJECT_PUT_BYTES_MAX) {
        return Err(too_large());
    }
    let plan = Plan {
        md5: true,
        sha256: matches!(ex.payload, PayloadMode::Signed(_)),
        chunks: ex.body.has_signed_chunks(),
        checksum: Some(declared.algorithm().unwrap_or(default)),
    };
    let (mut writer, key) = writer(ex, partition, size, plan, client_key)?;
    let needs_both = ex.route.operation == Operation::UploadPart && plan.checksum != Some(default);
    let mut second = needs_both.then(|| Box::new(ChecksumState::new(default)));
    fill(ex, &mut writer, second.as_deref_mut()).await?;
    let mut received = Received::finish(writer, key).await?;
    received.hide_md5(ex, client_key)?;
    if let Some(second) = second {
        received.blob.checksum = second.finish().as_bytes().to_vec();
    }
    if let Err(error) = check(ex, &declared, &received.digests) {
        if let Finished::Stored(durable) = received.finished {
            durable.discard().await;
        }
        return Err(error);
    }
    Ok(received)
}

/// Creates a writer for a new blob. Also returns its key, if the blob will be encrypted: with the client's key, or as the
/// cluster does.
pub(super) fn writer(
    ex: &Exchange<'_, '_>,
    partition: Partition,
    size: Option<u64>,
    plan: Plan,
    client_key: Option<&ClientKey>,
) -> S3Result<(Box<BlobWriter>, Option<Box<WrappedKey>>)> {
    let data_id = ex.service.metadata.new_data_id();
    let master = ex.service.master_key();
    let (sealer, key) = new_blob_key(&ex.service.keys, master, client_key, data_id)?.unzip();
    let mut writer = BlobWriter::new(
        &ex.service.bytes,
        ex.service.fleet.place(partition)?,
        ex.holder,
        partition,
        data_id,
        size,
        plan,
    )?;
    if let Some(sealer) = sealer {
        writer.encrypt(sealer);
    }
    Ok((writer, key))
}

async fn fill(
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
        let full = space.is_empty();
        let target = if full { &mut overflow[..] } else { space };
        match ex.body.read(target).await? {
            Piece::Data(_) if full => {
                return Err(Code::InvalidRequest.with("The body is longer than announced."));
            }
            Piece::Data(count) => {
                if let Some(checksum) = &mut checksum {
                    checksum.update(&target[..count]);
                }
                writer.advance(count).await?;
                if writer.received() > limits::OBJECT_PUT_BYTES_MAX {
                    return Err(too_large());
                }
            }
            Piece::Shrink => Box::pin(writer.park()).await?,
            Piece::ChunkEnd => writer.end_chunk().await,
            Piece::End => return Ok(()),
        }
        while let Some(chunk) = writer.next_chunk() {
            ex.body.verify_chunk(&chunk)?;
        }
    }
}

fn too_large() -> S3Error {
    Code::EntityTooLarge.field("MaxSizeAllowed", limits::OBJECT_PUT_BYTES_MAX.to_string())
}

/// Verifies what was received against what was declared. `digests` include the chunks that are not yet verified.
pub(super) fn check(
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
        return Err(Code::XAmzContentSHA256Mismatch.into());
    }
    if declared.content_md5.is_some() && declared.content_md5 != digests.md5 {
        return Err(Code::BadDigest.into());
    }
    let expected = match (declared.value, declared.trailer) {
        (Some(value), _) => Some(value),
        (None, Some(_)) if engine::canary!("unsigned-trailer-ignored") && !ex.body.has_signed_chunks() => {
            None
        }
        (None, Some(algorithm)) => {
            let text = ex
                .body
                .trailers()
                .find(|(name, _)| name.eq_ignore_ascii_case(checksum::header(algorithm)))
                .map(|(_, text)| text)
                .ok_or_else(|| Code::MalformedTrailerError.with("The announced trailer is missing."))?;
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
    /// Finishes a writer that computes the MD5 among others. `key` is that of the blob.
    pub(super) async fn finish(writer: Box<BlobWriter>, key: Option<Box<WrappedKey>>) -> S3Result<Received> {
        let size = writer.received();
        let (finished, digests) = writer.finish().await?;
        let place = finished.blob_ref();
        let nodes = finished.nodes().iter().map(|node| u32::from(*node)).collect();
        let blob = BlobRecord {
            data_id: place.data_id.0.into(),
            size,
            partition: u32::from(place.partition),
            k: u32::from(place.profile.k),
            m: u32::from(place.profile.m),
            codec: u32::from(place.codec),
            part_number: 0,
            md5: digests.md5.map(Bytes16::from),
            checksum: digests.checksum.map(|value| value.as_bytes().to_vec()).unwrap_or_default(),
            nodes,
            key,
        };
        Ok(Received { blob, digests, finished })
    }

    /// With SSE-C, replaces the MD5 that is stored and shown as the ETag by a keyed hash.
    pub(super) fn hide_md5(&mut self, ex: &Exchange<'_, '_>, client_key: Option<&ClientKey>) -> S3Result<()> {
        if let Some(client_key) = client_key {
            self.blob.md5 = Some(client_key.etag(ex.bucket()?, ex.key()?, self.md5().to_bytes()).into());
        }
        Ok(())
    }

    /// Keeps up with the cluster, which may have begun to use another master key while the body arrived.
    fn renew_key(&mut self, ex: &Exchange<'_, '_>) {
        if let Some(master) = ex.service.master_key() {
            rewrap(&ex.service.keys, master, &mut self.blob);
        }
    }

    /// The checksum of the bytes.
    pub(super) fn checksum(&self) -> Option<hash::Checksum> {
        self.digests.checksum
    }

    /// The MD5 of the bytes.
    pub(super) fn md5(&self) -> Bytes16 {
        self.blob.md5.unwrap_or_default()
    }

    /// Makes the blob the object of the request's key. Returns the version as written.
    pub(super) async fn put_version(
        mut self,
        ex: &mut Exchange<'_, '_>,
        new: NewObject,
    ) -> S3Result<Arc<VersionRecord>> {
        let NewObject { version_id, headers, storage_class, lock, tags, precondition } = new;
        self.renew_key(ex);
        // An empty object needs a blob for its key.
        let has_blob = self.blob.size > 0 || self.blob.key.is_some();
        let version = VersionRecord {
            version_id,
            kind: VersionKind::Object.into(),
            size: self.blob.size,
            md5: self.md5(),
            headers,
            storage_class,
            lock,
            tags,
            checksum: self.digests.checksum.map(|value| Checksum::new(&value, ChecksumType::FullObject)),
            blobs: if has_blob { vec![self.blob] } else { Vec::new() },
            ..VersionRecord::default()
        };
        let (bucket, key) = (ex.bucket()?.to_owned(), ex.key()?.to_owned());
        let put = Kind::PutVersion(Box::new(PutVersion { bucket, key, version, precondition }));
        match commit(ex, self.finished, put).await? {
            Outcome::Written { version } => Ok(version),
            _ => Err(Code::InternalError.into()),
        }
    }

    /// Makes the blob a part of an upload. Returns the part as written.
    pub(super) async fn put_part(
        mut self,
        ex: &mut Exchange<'_, '_>,
        upload_id: Bytes16,
        number: PartNumber,
    ) -> S3Result<PartRecord> {
        self.renew_key(ex);
        let md5 = self.md5();
        let blob = BlobRecord { part_number: number.into(), ..self.blob };
        let part = PartRecord {
            number: number.into(),
            size: blob.size,
            md5,
            modified_ms: io::unix_ms(),
            checksum: blob.checksum.clone(),
            blob,
        };
        let (bucket, key) = (ex.bucket()?.to_owned(), ex.key()?.to_owned());
        let put = PutPart { bucket, key, upload_id, part: part.clone() };
        commit(ex, self.finished, Kind::PutPart(Box::new(put))).await?;
        Ok(part)
    }
}

/// Commits a finished blob with the command that refers to it; the bytes of a small blob travel with the command.
/// Returns the outcome, or an error if the command was refused.
async fn commit(ex: &mut Exchange<'_, '_>, finished: Finished, kind: Kind) -> S3Result<Outcome> {
    let metadata = &ex.service.metadata;
    let mut work = Box::pin(async {
        match finished {
            // An empty object has a record but no bytes.
            Finished::Small { blob, placement, held: _held } if !blob.framed.is_empty() => {
                metadata.store_and_commit(placement, blob, kind).await
            }
            Finished::Small { .. } => metadata.commit(kind).await,
            Finished::Stored(durable) => metadata.commit_durable(durable, kind).await,
        }
    });
    let outcome = ex.with_keepalive(work.as_mut()).await;
    if outcome.is_err() {
        // Perhaps nothing refers to the blob, and nothing ever will.
        ex.service.bytes.home().segments().note_leftovers();
    }
    super::outcome::accepted(outcome?)
}

#[cfg(test)]
mod tests;
