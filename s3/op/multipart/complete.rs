//! CompleteMultipartUpload (AWS, "CompleteMultipartUpload").
//!
//! The operation is idempotent: a client that retries after a lost response gets the same response. By the time of a
//! retry the upload record has been deleted, so the checks that need the record run here only while the upload is open.
//! The state machine makes the remaining checks.

use engine::hash::{self, ChecksumAlgorithm};
use raft::state::command::{CommandKind, CompleteUpload, CompletedPart, Outcome, Precondition};
use raft::state::read::UploadState;
use raft::state::record::{Bytes16, Checksum, ChecksumSpec, ChecksumType, VersionRecord};

use super::{missing_upload, upload_id};
use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::http::uri;
use crate::pipeline::xml_body::{self, Document};
use crate::pipeline::{Exchange, expiry, headers, import, outcome};
use crate::request::checksum::{self, DeclaredDigests};
use crate::request::encryption::{self, CustomerKey};
use crate::xml;
use crate::xml::request::{self, CompletePart};

/// The maximum number of characters of a listed ETag that an error message repeats.
const SHOWN_ETAG_CHARS_MAX: usize = 64;

/// Handles CompleteMultipartUpload.
pub(crate) async fn complete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let upload_id = upload_id(ex).await?;
    let mut precondition = headers::parse_precondition(ex);
    if let Some(precondition) = &precondition {
        headers::authorise_precondition(ex, precondition, ex.current_object().await?.as_deref())?;
    }

    let kind = checksum::checksum_type_from_head(ex.head)?;
    let mut expected_checksum = object_checksum(ex)?;
    let expected_size = object_size(ex)?;
    // Some clients repeat the encryption headers here.
    let customer_key = ex.customer_key_for_write()?;

    // The document's memory stays reserved until the commit, so the reservation also covers the list of parts that is
    // parsed from it.
    let document = read_document(ex).await?;
    let parts = request::complete(&document).await?;

    // Look up the upload. If it is open, check it. If it is already completed, this request is a retry. Either way,
    // find the checksum algorithm that the upload was created with.
    let metadata = &ex.service.metadata;
    let state = ex
        .scan(metadata.upload_state(ex.bucket()?, ex.key()?, upload_id))
        .await?;
    let spec = match &state {
        Some(UploadState::Open(upload)) => {
            ex.access.upload = Some(Box::new(upload.clone()));
            ex.authorise_upload().await?;
            encryption::check_upload_key_if_needed(upload, customer_key.as_ref())?;
            if let Some((algorithm, kind)) = upload.checksum.and_then(ChecksumSpec::known) {
                check_parts(&parts, algorithm, kind)?;
            }

            // A conditional completion also fails if the key's object has changed since the upload was created.
            if precondition.is_some() || upload.is_conditional {
                precondition.get_or_insert_default().base_version = upload.base_version;
            }
            upload.checksum
        }
        Some(UploadState::Completed(version)) => {
            engine::reach!("complete-of-a-completed-upload");
            if customer_key.is_some() {
                encryption::check_customer_key(version, customer_key.as_ref())?;
            }
            // The version does not record whether its upload asked for the default algorithm or for
            // none, so assume none.
            let spec = version.checksum.as_ref().map(Checksum::spec);
            spec.filter(|spec| *spec != ChecksumSpec::DEFAULT)
        }
        None => return Err(missing_upload(ex).await),
    };

    let has_no_algorithm = spec.is_none();
    let spec = spec.unwrap_or(ChecksumSpec::DEFAULT);
    if kind.is_some_and(|kind| kind != spec.kind()) {
        let mode = if has_no_algorithm {
            "null"
        } else {
            checksum::type_name(spec.kind())
        };
        return Err(Code::InvalidRequest.with(format!(
            "The upload was created using the {mode} checksum mode. The complete request must use the same \
             checksum mode."
        )));
    }

    // The parts of an upload without an algorithm have only the default checksum, from which no other checksum can be
    // computed. So ignore an expected checksum of another algorithm, as AWS does. Returning BadDigest would report
    // intact data as damaged.
    if has_no_algorithm {
        expected_checksum.take_if(|(value, _)| Some(value.algorithm()) != spec.algorithm());
    }

    let command = CompleteUpload {
        bucket: ex.bucket()?.to_owned(),
        key: ex.key()?.to_owned(),
        upload_id,
        parts: parts
            .iter()
            .map(|part| to_completed_part(part, spec))
            .collect::<S3Result<_>>()?,
        version_id: ex.service.new_id(ex.now_ms).into(),
        precondition: import::add_to(ex, precondition)?,
        expected_checksum: expected_checksum
            .map(|(value, kind)| Checksum::new(&value, kind.unwrap_or(spec.kind()))),
        expected_size,
    };

    let outcome = match state {
        // Answer a retry without a commit. A command would make every node repeat the costly search for this version.
        Some(UploadState::Completed(version)) => command.repeated(version),
        _ => commit_or_find(ex, command).await?,
    };

    match outcome {
        Outcome::Written { version } => {
            let reports_checksum =
                !has_no_algorithm || ex.access.dialect.reports_default_checksum();
            let checksum = headers::checksum_of(&version).filter(|_| reports_checksum);
            reply(ex, &version, checksum, customer_key.as_ref())
        }
        refused => Err(rejection_error(ex, refused, &parts, spec)),
    }
}

/// Returns the error for a completion that the state machine has rejected, and adds details that are known only from
/// the request.
fn rejection_error(
    ex: &Exchange<'_, '_>,
    refused: Outcome,
    parts: &[CompletePart],
    spec: ChecksumSpec,
) -> S3Error {
    let detail = match &refused {
        Outcome::BadChecksum => {
            let algorithm = spec.algorithm().map_or("checksum", checksum::name);
            return Code::BadDigest.with(format!(
                "The {} you specified did not match the calculated checksum.",
                algorithm.to_lowercase()
            ));
        }
        Outcome::SizeMismatch => {
            let size = ex
                .head
                .header_str("x-amz-mp-object-size")
                .unwrap_or_default();
            return Code::InvalidRequest.with(format!(
                "The provided 'x-amz-mp-object-size' header value {size} does not match what was computed"
            ));
        }
        Outcome::InvalidPart { number } | Outcome::EntityTooSmall { number, .. } => {
            let part = parts.iter().find(|part| u32::from(part.number) == *number);
            part.map(|part| ("ETag", part.etag.as_str()))
        }
        Outcome::Conflict if headers::parse_precondition(ex).is_none() => {
            Some(("Condition", condition_of_creation(ex)))
        }
        _ => None,
    };

    let error = outcome::to_result(refused).err();
    let error = error.unwrap_or_else(|| Code::InternalError.into());
    match detail {
        Some((name, value)) => error.field(name, value),
        None => error,
    }
}

/// Returns the name of the conditional header that the CreateMultipartUpload had. The name must be inferred, because
/// the upload records only which object, if any, met the condition.
fn condition_of_creation(ex: &Exchange<'_, '_>) -> &'static str {
    let base_version = ex
        .access
        .upload
        .as_ref()
        .and_then(|upload| upload.base_version);
    if base_version == Some(Precondition::base_version_of(None)) {
        "If-None-Match"
    } else {
        "If-Match"
    }
}

/// Commits the command. If the upload no longer exists, a concurrent request may have completed it, so this looks for
/// that request's version. The state machine may have missed the version, because it searches only the key's newest few
/// versions.
async fn commit_or_find(ex: &mut Exchange<'_, '_>, command: CompleteUpload) -> S3Result<Outcome> {
    let proposed = CommandKind::CompleteUpload(Box::new(command.clone()));
    let outcome = ex.try_commit(proposed, None).await?;
    if outcome != Outcome::NoSuchUpload {
        return Ok(outcome);
    }

    let metadata = &ex.service.metadata;
    let state = metadata.upload_state(&command.bucket, &command.key, command.upload_id);
    match ex.scan(state).await? {
        Some(UploadState::Completed(version)) => Ok(command.repeated(version)),
        Some(UploadState::Open(_)) | None => Ok(outcome),
    }
}

/// Builds the reply that describes the completed object.
fn reply(
    ex: &Exchange<'_, '_>,
    version: &VersionRecord,
    checksum: Option<xml::Checksum>,
    customer_key: Option<&CustomerKey>,
) -> S3Result<Reply> {
    let bucket = ex.bucket()?;
    let key = ex.key()?;
    let location = location(ex, bucket, key);

    // The checksum of an SSE-C object would help a caller without the key to guess its bytes.
    let may_read = encryption::check_customer_key(version, customer_key).is_ok();
    let checksum = checksum.filter(|_| may_read);

    let etag = version.etag();
    let mut reply = Reply::xml(|out| {
        xml::multipart::completed(&location, bucket, key, &etag, checksum.as_ref(), out)
    });
    let mut lines = reply.lines();
    headers::write_version_id(&mut lines, version);
    expiry::write_expiration_header(ex, version, &mut lines);
    encryption::write_version_headers(version, customer_key, &mut lines);
    Ok(reply)
}

/// Reads the body. The request's checksum headers describe the object, so only Content-MD5 is checked against the body.
async fn read_document(ex: &mut Exchange<'_, '_>) -> S3Result<Document> {
    let content_md5 = ex
        .head
        .header("content-md5")
        .map(checksum::parse_content_md5)
        .transpose()?;
    let declared = DeclaredDigests {
        content_md5,
        ..DeclaredDigests::default()
    };
    xml_body::read_with_digests(ex, &declared).await
}

/// Checks the part list of an upload that was created with a checksum: its numbers have no gaps,
/// and for a composite checksum each part includes its checksum (AWS, "CompletedPart"; "Checking
/// object integrity").
fn check_parts(
    parts: &[CompletePart],
    algorithm: ChecksumAlgorithm,
    kind: ChecksumType,
) -> S3Result<()> {
    for (part, number) in parts.iter().zip(1_u32..) {
        match part.checksum.map(|checksum| checksum.algorithm()) {
            Some(other) if other != algorithm => return Err(invalid_part(part)),
            None if kind == ChecksumType::Composite => {
                return Err(Code::InvalidRequest.with(format!(
                    "The upload was created using a {} checksum. The complete request must \
                     include the checksum for each part. It was missing for part {} in the \
                     request.",
                    checksum::name(algorithm).to_lowercase(),
                    u32::from(part.number)
                )));
            }
            _ => {}
        }

        if u32::from(part.number) != number {
            return Err(Code::InvalidPartOrder.with(
                "The part numbers of an upload with a checksum must start at 1 and have no gaps.",
            ));
        }
    }
    Ok(())
}

/// Converts a listed part to the form that the state machine compares. Drops a checksum whose
/// algorithm differs from the upload's, since no such value is stored.
fn to_completed_part(part: &CompletePart, spec: ChecksumSpec) -> S3Result<CompletedPart> {
    let checksum = part
        .checksum
        .filter(|checksum| Some(checksum.algorithm()) == spec.algorithm());
    Ok(CompletedPart {
        number: part.number.into(),
        md5: Bytes16::from_hex(&part.etag).ok_or_else(|| invalid_part(part))?,
        checksum: checksum
            .map(|checksum| checksum.as_bytes().to_vec())
            .unwrap_or_default(),
    })
}

fn invalid_part(part: &CompletePart) -> S3Error {
    // An ETag that Hamster did not issue can be as long as the whole document, so shorten it.
    let etag: String = part.etag.chars().take(SHOWN_ETAG_CHARS_MAX).collect();
    Code::InvalidPart
        .field("PartNumber", u32::from(part.number).to_string())
        .field("ETag", etag)
}

/// Returns the object's URL in the request's addressing style (path or virtual host).
pub(crate) fn location(ex: &Exchange<'_, '_>, bucket: &str, key: &str) -> String {
    let scheme = if ex.is_secure() { "https" } else { "http" };
    let mut url = format!("{scheme}://{}/", String::from_utf8_lossy(ex.head.host())).into_bytes();
    if !ex.route.virtual_host {
        url.extend_from_slice(bucket.as_bytes());
        url.push(b'/');
    }
    uri::encode_into(key.as_bytes(), uri::EncodeSet::Path, &mut url);
    String::from_utf8_lossy(&url).into_owned()
}

/// The size that the client expects the object to have, in bytes.
fn object_size(ex: &Exchange<'_, '_>) -> S3Result<Option<u64>> {
    let Some(text) = ex.head.header_str("x-amz-mp-object-size") else {
        return Ok(None);
    };
    match text.parse() {
        Ok(size) => Ok(Some(size)),
        Err(_) => Err(Code::InvalidArgument.with("x-amz-mp-object-size must be a number of bytes")),
    }
}

/// The checksum that the client expects the object to have, from a header; a composite checksum may
/// end in `-N`.
fn object_checksum(
    ex: &Exchange<'_, '_>,
) -> S3Result<Option<(hash::Checksum, Option<ChecksumType>)>> {
    let mut expected_checksum = None;
    for algorithm in ChecksumAlgorithm::ALL {
        let Some(text) = ex.head.header(checksum::header(algorithm)) else {
            continue;
        };

        let text = String::from_utf8_lossy(text);
        let (value, parts) = checksum::split_composite(&text);
        let value = checksum::parse(algorithm, value.as_bytes())?;
        let kind = parts.map(|_| ChecksumType::Composite);
        if checksum::is_placeholder(ex.head, &value) {
            continue;
        }
        if expected_checksum.is_some() {
            return Err(checksum::multiple_checksums_error());
        }
        expected_checksum = Some((value, kind));
    }
    Ok(expected_checksum)
}
