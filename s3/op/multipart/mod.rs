//! CreateMultipartUpload, UploadPart, AbortMultipartUpload (AWS, "CreateMultipartUpload",
//! "UploadPart", "AbortMultipartUpload").

pub(super) mod complete;

use crate::pipeline::receive::Destination;
use std::sync::Arc;

use engine::placement;
use raft::state::command::{AbortUpload, CommandKind, CreateUpload, Precondition};
use raft::state::record::{Bytes16, ChecksumSpec, StorageClass, UploadRecord};

use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::pipeline::{Exchange, context, expiry, headers, import, receive};
use crate::request::encryption::{self, CustomerKey};
use crate::request::part_number::PartNumber;
use crate::request::{checksum, object_headers, tags};
use crate::xml;

/// Handles CreateMultipartUpload.
pub(crate) async fn create(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let checksum_spec = checksum::multipart_from_head(ex.head)?;
    let headers = object_headers::stored_headers(ex.head)?;
    let storage_class = object_headers::storage_class(ex.head)?;
    let tags = tags::from_head(ex.head)?;
    let customer_key = ex.customer_key_for_write()?;

    let current = ex.current_object().await?;
    let precondition = headers::parse_precondition(ex);
    if let Some(precondition) = &precondition {
        headers::check_precondition(ex, precondition, current.as_deref())?;
    }

    let bucket_default = ex.bucket_for_write().await?.default_storage_class();
    let lock = ex.new_object_lock().await?;
    let grants = ex.authorise_new_object(tags.as_ref(), lock).await?;

    let bucket = ex.bucket()?.to_owned();
    let key = ex.key()?.to_owned();
    let upload_id = import::upload_id(ex)?;
    let policy_headers = Some(context::policy_headers(ex.head)?);
    let upload = UploadRecord {
        upload_id,
        bucket: bucket.clone(),
        key: key.clone(),
        created_ms: ex.now_ms,
        headers: Some(headers),
        checksum: checksum_spec,
        storage_class: storage_class.unwrap_or(bucket_default).to_stored(),
        lock,
        tags,
        grants,
        customer_key: customer_key.as_ref().map(CustomerKey::fingerprint),
        base_version: Some(Precondition::base_version_of(current.as_deref())),
        is_conditional: precondition.is_some(),
        policy_headers,
        authorised_ms: None,
    };
    ex.commit(CommandKind::CreateUpload(Box::new(CreateUpload { upload })))
        .await?;

    let mut reply =
        Reply::xml(|out| xml::multipart::initiated(&bucket, &key, &upload_id.to_hex(), out));
    let mut lines = reply.lines();
    expiry::write_abort_headers(ex, ex.now_ms, &mut lines);
    let encrypts = ex.service.master_key().is_some();
    encryption::write_upload_headers(encrypts, customer_key.as_ref(), &mut lines);
    if let Some((algorithm, kind)) = checksum_spec.and_then(ChecksumSpec::known) {
        lines
            .header("x-amz-checksum-algorithm", checksum::name(algorithm))
            .header("x-amz-checksum-type", checksum::type_name(kind));
    }
    Ok(reply)
}

/// Parses the `uploadId` of a request. Returns NoSuchUpload if it does not have the form of Hamster's upload ids.
pub(crate) async fn upload_id(ex: &Exchange<'_, '_>) -> S3Result<Bytes16> {
    let text = ex.head.query().get("uploadId")?.unwrap_or_default();
    match Bytes16::from_hex(&text) {
        Some(id) => Ok(id),
        None => Err(missing_upload(ex).await),
    }
}

/// The error for a missing upload. A missing bucket takes precedence.
pub(crate) async fn missing_upload(ex: &Exchange<'_, '_>) -> S3Error {
    match ex.existing_bucket().await {
        Ok(_) => Code::NoSuchUpload.into(),
        Err(error) => error,
    }
}

/// The `partNumber` of a request.
pub(crate) fn part_number(ex: &Exchange<'_, '_>) -> S3Result<PartNumber> {
    PartNumber::parse(&ex.head.query().get("partNumber")?.unwrap_or_default())
}

/// Looks up the upload of a request. Fails if the upload does not exist.
pub(crate) async fn upload(ex: &Exchange<'_, '_>, id: Bytes16) -> S3Result<Arc<UploadRecord>> {
    let metadata = &ex.service.metadata;
    match metadata.upload(ex.bucket()?, ex.key()?, id).await? {
        Some(upload) => Ok(upload),
        None => Err(missing_upload(ex).await),
    }
}

/// The destination of a part's blob.
pub(crate) fn part_destination(
    ex: &Exchange<'_, '_>,
    upload: &UploadRecord,
    number: PartNumber,
) -> S3Result<Destination> {
    Ok(Destination {
        partition: placement::partition_of_part(ex.bucket()?, ex.key()?.as_bytes(), number.get()),
        storage_class: StorageClass::from_stored(upload.storage_class.as_deref()),
    })
}

/// Handles UploadPart.
pub(crate) async fn upload_part(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let number = part_number(ex)?;
    let id = upload_id(ex).await?;
    let customer_key = ex.customer_key(&encryption::OBJECT_KEY_HEADERS)?;

    let upload = upload(ex, id).await?;
    encryption::check_upload_key(upload.customer_key, customer_key.as_ref())?;
    let upload_algorithm = upload.checksum.and_then(|spec| spec.algorithm());
    let part_algorithm = checksum::DeclaredDigests::from_head(ex.head)?.algorithm();
    if let Some(upload_algorithm) = upload_algorithm
        && let Some(part_algorithm) = part_algorithm
        && upload_algorithm != part_algorithm
    {
        return Err(Code::InvalidRequest.with(format!(
            "Checksum Type mismatch occurred, expected checksum Type: {}, actual checksum Type: {}",
            checksum::name(upload_algorithm).to_lowercase(),
            checksum::name(part_algorithm).to_lowercase()
        )));
    }

    let destination = part_destination(ex, &upload, number)?;
    let algorithm = upload_algorithm.unwrap_or(checksum::DEFAULT);
    let received = receive::receive(ex, destination, algorithm, customer_key.as_ref()).await?;
    let checksum = received.checksum();
    let part = received.put_part(ex, id, number).await?;

    let mut reply = Reply::empty(200);
    let mut lines = reply.lines();
    lines.etag(part.md5, 0);
    encryption::write_headers(part.blob.key.as_deref(), customer_key.as_ref(), &mut lines);
    if let Some(checksum) = &checksum {
        headers::write_checksum(&mut lines, checksum);
    }
    Ok(reply)
}

/// Handles AbortMultipartUpload.
pub(crate) async fn abort(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let upload_id = upload_id(ex).await?;
    let abort = AbortUpload {
        bucket: ex.bucket()?.to_owned(),
        key: ex.key()?.to_owned(),
        upload_id,
    };
    ex.commit(CommandKind::AbortUpload(abort)).await?;
    Ok(Reply::empty(204))
}
