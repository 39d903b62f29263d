//! Copies one version from a source bucket to a target bucket. A multipart object is copied with the same part
//! boundaries, so that the copy has the same ETag. In this module, the *target* is the bucket that receives the copy.
//!
//! The copied bytes are verified before the copy is committed. The method depends on the source's ETag:
//!
//! - Normally the ETag is a digest of the bytes, and the bytes are compared with it.
//! - The ETag of an encrypted object is not a digest of its bytes. Only their length is compared with the source, and
//!   their MD5 is compared with the MD5 that the target computes.
//! - An *opaque* ETag looks like a digest, but does not match the bytes. In that case, two reads of the source must
//!   agree.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hamster_node::changes::versions::{Attributes, Version};
use md5::{Digest, Md5};
use s3::http::time::iso8601_string;
use s3::limits::OBJECT_PUT_BYTES_MAX;
use serde::Deserialize;
use ureq::Body;
use ureq::http::{HeaderMap, Response};

use super::attributes::{HOLD, MODE, UNTIL};
use super::client::{Call, Failure, Result, header, parse};
use super::copy_mode::{
    CopyMode, ENCRYPTED_HEADER, ORIGINAL_ID_HEADER, harmless_name, version_id_of,
};
use super::remote::{RemoteBucket, Upload, UploadScope};
use crate::net::http::s3_target;

/// The headers that are stored with an object, in addition to `x-amz-meta-*`.
const STORED_HEADERS: [&str; 7] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-website-redirect-location",
];
/// The storage classes whose objects can be read without being restored first.
const STORAGE_CLASSES: [&str; 7] = [
    "EXPRESS_ONEZONE",
    "STANDARD",
    "REDUCED_REDUNDANCY",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
];
/// The part size for an object whose original parts are unknown, in bytes. 10,000 such parts hold 10 TB.
const PART_BYTES: u64 = 1 << 30;
/// AWS's limit on the number of parts in an upload.
const PARTS_MAX: usize = 10_000;
/// The header that asks for encryption at rest in a request, and reports it in a response.
pub const ENCRYPTION: &str = "x-amz-server-side-encryption";
/// Bodies of at least this many bytes use `Expect: 100-continue`. Otherwise a server that rejects the request could
/// close the connection during the upload, and a broken pipe would hide its error.
const EXPECT_BYTES: u64 = 256 << 10;

/// A transfer reads at most this many bytes at a time, so that all concurrent transfers keep moving under a bandwidth
/// limit.
const PIECE_BYTES: usize = 64 << 10;

const OPAQUE_ETAG: &str = "its ETag is not a digest of its bytes, although two reads agree: either the source does \
                           not compute digests, like MinIO with --no-compat, or the object is damaged at the source";

/// Splits an ETag into its digest and its number of parts.
fn split_etag(etag: &str) -> Option<([u8; 16], Option<u32>)> {
    let (digest, parts) = match etag.split_once('-') {
        Some((digest, parts)) => (digest, Some(parts.parse().ok()?)),
        None => (etag, None),
    };
    let digest = hex::decode(digest).ok()?.try_into().ok()?;
    Some((digest, parts))
}

/// Whether a copy of the version will have the same ETag, because that ETag is a digest of the version's bytes.
/// `headers` are those of the source's response for the version.
pub fn keeps_etag(version: &Version, headers: &HeaderMap) -> bool {
    let Some((_, parts)) = split_etag(&version.etag) else {
        return false;
    };

    // MinIO computes the ETag of a multipart object with SSE-S3 from the encrypted parts.
    let is_digest =
        header(headers, ENCRYPTION).is_none_or(|kind| kind == "AES256" && parts.is_none());
    let keeps_parts = parts.is_some() || version.size <= OBJECT_PUT_BYTES_MAX;
    is_digest && keeps_parts
}

/// Hashes and counts the bytes that pass from the source to the target.
struct Transfer<'a, R> {
    body: R,
    md5: Md5,
    bytes_left: u64,
    before_sending: &'a SendGate<'a>,
}

impl<R: Read> Read for Transfer<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let room = into.len().min(PIECE_BYTES);
        let count = self.body.read(&mut into[..room])?;

        let is_too_long = count as u64 > self.bytes_left;
        let is_too_short = count == 0 && self.bytes_left > 0 && !into.is_empty();
        if is_too_long || is_too_short {
            return Err(io::Error::other(
                "the body's length differs from the source's Content-Length",
            ));
        }

        self.md5.update(&into[..count]);
        self.bytes_left -= count as u64;
        (self.before_sending)(count as u64)?;
        Ok(count)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Part {
    part_number: u32,
    #[serde(rename = "ETag")]
    etag: String,
    size: u64,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PartPage {
    part: Vec<Part>,
    is_truncated: bool,
}

/// A part's size in bytes, and its MD5.
pub type PartDigest = (u64, [u8; 16]);

/// The parts of an open upload, by number.
type Parts = BTreeMap<u32, PartDigest>;

/// How a version is divided into parts.
#[derive(Clone, Copy)]
enum Division<'a> {
    /// Into the parts that the caller has described.
    Known(&'a [PartDigest]),
    /// Into this many parts, which the source sends by part number, starting at 1.
    Numbered(u32),
    /// Into parts of [`PART_BYTES`].
    Even,
}

/// Returns the mark of an upload: a hash by which a later run recognises an upload of the same version with the same
/// headers. The mark becomes the end of the upload's id, so its encoding must never change.
fn upload_mark(key: &str, version: &Version, headers: &[(String, String)]) -> String {
    let mut headers = headers.to_vec();
    headers.sort();

    let modified_ms = version.modified_ms.to_string();
    let size = version.size.to_string();
    let mut fields = vec![key, &version.id, &modified_ms, &size, &version.etag];
    for (name, value) in &headers {
        fields.push(name);
        fields.push(value);
    }

    let mut encoded = Vec::new();
    for field in fields {
        encoded.extend_from_slice(&(field.len() as u64).to_le_bytes());
        encoded.extend_from_slice(field.as_bytes());
    }
    hex::encode(&Md5::digest(encoded)[..7])
}

/// A callback that receives the number of bytes that are about to be sent. It may block, and it cancels the copy by
/// returning an error.
pub type SendGate<'a> = dyn Fn(u64) -> io::Result<()> + 'a;

/// Copies versions from one bucket to another.
pub struct Copier<'a> {
    pub source: RemoteBucket<'a>,
    pub target: RemoteBucket<'a>,
    /// Whether the last version that was copied with one PUT had an opaque ETag. The next copy then starts with a
    /// separate read, instead of first failing with a wrong MD5.
    pub has_opaque_etags: &'a AtomicBool,
    pub before_sending: &'a SendGate<'a>,
    /// Whether copies request SSE-S3. A server that has no encryption key rejects such requests.
    pub asks_for_encryption: bool,
}

/// A version to copy. If its attributes or parts are not given here, they are requested from the source.
pub struct Original<'a> {
    pub key: &'a str,
    pub version: &'a Version,
    pub attributes: Option<&'a Attributes>,
    pub parts: Option<&'a [PartDigest]>,
}

/// A copy that was committed.
pub struct Copied {
    /// The version id of the copy.
    pub id: String,
    /// The ways in which the copy differs from its original.
    pub notes: Vec<String>,
    /// Whether the original is encrypted, and the copy is not.
    pub has_lost_encryption: bool,
}

/// The job of copying one version.
struct VersionCopy<'a> {
    copier: &'a Copier<'a>,
    original: &'a Original<'a>,
    key: &'a str,
    version: &'a Version,
    mode: CopyMode<'a>,
}

/// The result of copying a version.
struct CopyResult {
    source_headers: HeaderMap,
    target_headers: HeaderMap,
    /// The ETag of the copy.
    etag: String,
}

impl Copier<'_> {
    /// Copies a version or a delete marker.
    pub fn copy(&self, original: &Original<'_>, mode: CopyMode<'_>) -> Result<Copied> {
        let Original { key, version, .. } = *original;
        let mut notes = Vec::new();

        if version.is_marker {
            let delete = self.target.call("DELETE", key, &[]);
            let response = delete.headers(mode.commit_header(version)).send()?;
            mode.check_response(self.target, version, response.headers())?;
            return Ok(Copied {
                id: version_id_of(response.headers()).to_owned(),
                notes,
                has_lost_encryption: false,
            });
        }

        let copy = VersionCopy {
            copier: self,
            original,
            key,
            version,
            mode,
        };
        let parts = split_etag(&version.etag).and_then(|(_, parts)| parts);
        let CopyResult {
            source_headers,
            target_headers,
            etag,
        } = if parts.is_some() || version.size > OBJECT_PUT_BYTES_MAX {
            copy.copy_multipart(parts, &mut notes)?
        } else {
            copy.copy_with_put(&mut notes)?
        };

        mode.check_response(self.target, version, &target_headers)?;
        if etag != version.etag {
            notes.insert(
                0,
                format!("its ETag changes from {} to {etag}", version.etag),
            );
        }

        Ok(Copied {
            id: version_id_of(&target_headers).to_owned(),
            notes,
            has_lost_encryption: source_headers.contains_key(ENCRYPTION)
                && !target_headers.contains_key(ENCRYPTION),
        })
    }
}

impl VersionCopy<'_> {
    fn source(&self, method: &'static str, query: &[(&str, &str)]) -> Call<'_> {
        let call = self
            .copier
            .source
            .call_version(method, (self.key, self.version), query);
        // The source may overwrite a null version during the copy.
        call.headers([("if-match", format!("\"{}\"", self.version.etag))])
            .headers([("accept-encoding", "identity")])
    }

    fn target(&self, method: &'static str, query: &[(&str, &str)]) -> Call<'_> {
        self.copier.target.call(method, self.key, query)
    }

    /// Returns the headers that give a new object the metadata, tags and lock of the original.
    fn headers_for_copy(
        &self,
        source_headers: &HeaderMap,
        notes: &mut Vec<String>,
    ) -> Result<Vec<(String, String)>> {
        let mut headers = Vec::new();
        for (name, value) in source_headers
            .iter()
            .map(|(name, value)| (name.as_str(), str::from_utf8(value.as_bytes())))
        {
            let is_stored = STORED_HEADERS.contains(&name) || name.starts_with("x-amz-meta-");
            match (name, value) {
                ("x-amz-storage-class", Ok(class)) if !STORAGE_CLASSES.contains(&class) => {
                    notes.push(format!("its storage class {class} becomes STANDARD"));
                }
                (_, Ok(value)) if is_stored || name == "x-amz-storage-class" => {
                    headers.push((name.to_owned(), value.to_owned()))
                }
                (_, Err(_)) if is_stored => {
                    notes.push(format!("its header {name} is not UTF-8, and is left out"))
                }
                ("x-amz-missing-meta", _) => {
                    notes.push("the source cannot send some of its metadata".to_owned())
                }
                _ => {}
            }
        }

        // Servers other than Hamster get no storage class, and no metadata that they could act on.
        if let CopyMode::Plain { original_id } = self.mode {
            headers.retain(|(name, _)| name != "x-amz-storage-class");
            for (name, _) in &mut headers {
                *name = harmless_name(std::mem::take(name));
            }
            headers.push((ORIGINAL_ID_HEADER.to_owned(), original_id.to_owned()));
            if self.copier.asks_for_encryption {
                headers.push((ENCRYPTED_HEADER.to_owned(), "true".to_owned()));
            }
        }
        if self.copier.asks_for_encryption {
            headers.push((ENCRYPTION.to_owned(), "AES256".to_owned()));
        }

        let attributes = match self.original.attributes {
            Some(attributes) => attributes.clone(),
            None => self.copier.source.attributes((self.key, self.version))?,
        };
        let tags: Vec<_> = attributes
            .tags
            .iter()
            .map(|tag| (tag.key.as_str(), tag.value.as_str()))
            .collect();
        // The header has the encoding of a query string.
        if let Some(tags) = s3_target("", "", &tags).strip_prefix("/?") {
            headers.push(("x-amz-tagging".to_owned(), tags.to_owned()));
        }

        if let Some((mode, until_ms)) = attributes.retention {
            headers.extend([
                (MODE.to_owned(), mode),
                (UNTIL.to_owned(), iso8601_string(until_ms)),
            ]);
        }
        if attributes.has_hold {
            headers.push((HOLD.to_owned(), "ON".to_owned()));
        }
        Ok(headers)
    }

    /// Sends the body of a response to the target. Returns the headers of the target's response, and the MD5 of the
    /// bytes.
    fn transfer(
        &self,
        response: Response<Body>,
        length: u64,
        put: Call<'_>,
    ) -> Result<(HeaderMap, [u8; 16])> {
        let body = response.into_body().into_reader();
        let mut transfer = Transfer {
            body,
            md5: Md5::new(),
            bytes_left: length,
            before_sending: self.copier.before_sending,
        };
        let put = put
            .transferring(length)
            .headers((length >= EXPECT_BYTES).then_some(("expect", "100-continue")));
        let (headers, _) = put.read(put.send_stream(&mut transfer, length)?)?;
        Ok((headers, transfer.md5.finalize().into()))
    }

    fn md5_of_range(&self, range: Range<u64>) -> Result<[u8; 16]> {
        self.copier
            .source
            .md5_of_range((self.key, self.version), range)
    }

    /// Copies the version with one PUT. If its bytes do not match its ETag, they must match a second read of the
    /// source.
    fn copy_with_put(&self, notes: &mut Vec<String>) -> Result<CopyResult> {
        let has_opaque_etags = self.copier.has_opaque_etags;
        if !has_opaque_etags.load(Ordering::Relaxed) {
            match self.put(None, notes) {
                Err(failure) if failure.is("BadDigest") => notes.clear(),
                result => return result,
            }
        }

        // The ETag may be opaque, so compute the expected MD5 from a separate read.
        let md5 = self.md5_of_range(0..self.version.size)?;
        let result = self.put(Some(md5), notes)?;

        let is_opaque =
            result.etag != self.version.etag && keeps_etag(self.version, &result.source_headers);
        if is_opaque {
            notes.push(OPAQUE_ETAG.to_owned());
        }
        has_opaque_etags.store(is_opaque, Ordering::Relaxed);
        Ok(result)
    }

    /// Sends the version with one PUT. The target commits it only if its MD5 is `expected`. If `expected` is `None` and
    /// the ETag is a digest, the MD5 in the ETag is used.
    fn put(&self, expected: Option<[u8; 16]>, notes: &mut Vec<String>) -> Result<CopyResult> {
        let get = self
            .source("GET", &[])
            .headers([("x-amz-checksum-mode", "ENABLED")])
            .transferring(self.version.size);
        let response = get.send()?;
        let source_headers = response.headers().clone();
        if length_of(&source_headers)? != self.version.size {
            return Err(Failure::Invalid(
                "the source's Content-Length differs from the size in its listing".to_owned(),
            ));
        }

        let mut expected_digest = expected;
        if expected.is_none() && keeps_etag(self.version, &source_headers) {
            expected_digest = split_etag(&self.version.etag).map(|(md5, _)| md5);
        }
        let checksum = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"]
            .into_iter()
            .find_map(|algorithm| {
                let name = format!("x-amz-checksum-{algorithm}");
                header(&source_headers, &name).map(|value| (name, value))
            });

        let put = self
            .target("PUT", &[])
            .headers(self.headers_for_copy(&source_headers, notes)?)
            .headers(checksum.filter(|_| !self.mode.is_plain()));
        let put = put
            .headers(self.mode.commit_header(self.version))
            .headers(expected_digest.map(|md5| ("content-md5", STANDARD.encode(md5))));
        let (target_headers, md5) = self.transfer(response, self.version.size, put)?;

        // If the copy is not confirmed, replication reports a transient failure and tries again. An import deletes the
        // copy, because its next attempt would take it for a good one.
        if !self.has_arrived(&target_headers, md5, expected_digest) {
            if !matches!(self.mode, CopyMode::Import { .. }) {
                return Err(Failure::Transport(
                    "the target's response does not confirm the bytes of the copy".to_owned(),
                ));
            }
            let id = version_id_of(&target_headers);
            let delete = self.target("DELETE", &[("versionId", id)]).fetch();
            let cleanup_note = delete
                .err()
                .map(|why| format!(", and the copy {id} cannot be deleted: {why}"))
                .unwrap_or_default();
            return Err(Failure::Invalid(format!(
                "the bytes were damaged in transit{cleanup_note}"
            )));
        }

        Ok(CopyResult {
            source_headers,
            target_headers,
            etag: hex::encode(md5),
        })
    }

    /// Whether the target's response confirms that it stored the bytes with this MD5. A server that encrypts may
    /// compute a different ETag, but it has verified the `announced` MD5 in the request.
    fn has_arrived(
        &self,
        response: &HeaderMap,
        md5: [u8; 16],
        announced: Option<[u8; 16]>,
    ) -> bool {
        let etag = etag_of(response);
        etag == hex::encode(md5)
            || (self.mode.is_plain() && !etag.is_empty() && announced == Some(md5))
    }

    /// Copies the version as a multipart upload. Keeps the source's part boundaries if the source
    /// can send each part separately.
    fn copy_multipart(
        &self,
        source_parts: Option<u32>,
        notes: &mut Vec<String>,
    ) -> Result<CopyResult> {
        let size = self.version.size;

        // Use a GET, because the response to a HEAD would not state the reason for an error.
        let source_headers = self
            .source("GET", &[])
            .headers((size > 0).then_some(("range", "bytes=0-0")))
            .fetch_headers()?;

        let division = match (self.original.parts, source_parts) {
            (Some(parts), _) => Division::Known(parts),
            (None, Some(count @ 2..)) if self.has_parts(count)? => Division::Numbered(count),
            (None, Some(count @ ..2)) if size <= OBJECT_PUT_BYTES_MAX => Division::Numbered(count),
            _ => Division::Even,
        };

        let (upload_id, uploaded_parts) =
            self.open_upload(self.headers_for_copy(&source_headers, notes)?)?;
        let result =
            self.finish_upload(&upload_id, uploaded_parts, division, source_headers, notes);
        if let Err(failure) = &result
            && !self.mode.keeps_upload(failure)
            && let Err(cause) = self.copier.target.abort(self.key, &upload_id)
        {
            tracing::warn!(key = self.key, %cause,
                "cannot abort an upload at the replica: its parts take up space there until it is aborted");
        }
        result
    }

    /// Copies the parts that are missing from an upload, and completes the upload.
    fn finish_upload(
        &self,
        upload_id: &str,
        mut uploaded_parts: Parts,
        division: Division<'_>,
        source_headers: HeaderMap,
        notes: &mut Vec<String>,
    ) -> Result<CopyResult> {
        let size = self.version.size;
        let (part_count, must_keep_etag) = match division {
            Division::Known(parts) => (parts.len() as u32, true),
            Division::Numbered(count) => (count, keeps_etag(self.version, &source_headers)),
            Division::Even => (size.div_ceil(PART_BYTES).max(1) as u32, false),
        };

        let mut offset = 0;
        let mut digests = Md5::new();
        let mut parts_xml = String::new();
        let mut copied_parts = Vec::new();
        for number in 1..=part_count {
            let ((length, md5), etag) = match uploaded_parts.remove(&number) {
                Some((length, md5)) => ((length, md5), hex::encode(md5)),
                None => self
                    .copier
                    .target
                    .client
                    .retry(|| self.copy_part(upload_id, number, division, offset))?,
            };
            copied_parts.push((offset..offset + length, md5));
            offset += length;
            digests.update(md5);
            let etag = quick_xml::escape::escape(etag);
            parts_xml +=
                &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }

        // Verify the parts before completing the upload, which commits the copy.
        let etag = format!("{}-{part_count}", hex::encode(digests.finalize()));
        let lacks_etag = must_keep_etag && etag != self.version.etag;
        if offset != size || (lacks_etag && !self.matches_second_read(copied_parts)?) {
            self.copier.target.abort(self.key, upload_id)?;
            return Err(Failure::Invalid(format!(
                "the copied parts ({offset} bytes, ETag {etag}) do not match the source's listing"
            )));
        }
        if lacks_etag {
            notes.push(OPAQUE_ETAG.to_owned());
        }

        let complete = self
            .target("POST", &[("uploadId", upload_id)])
            .headers(self.mode.commit_header(self.version))
            .transferring(size);
        let (target_headers, document) = complete.send_document(&format!(
            "<CompleteMultipartUpload>{parts_xml}</CompleteMultipartUpload>"
        ))?;
        // AWS, "CompleteMultipartUpload": a response with the status 200 can contain an error.
        if !document.contains("CompleteMultipartUploadResult") {
            return Err(Failure::Transport(
                "the target has not confirmed that an upload was completed".to_owned(),
            ));
        }
        Ok(CopyResult {
            source_headers,
            target_headers,
            etag,
        })
    }

    /// Reads these ranges from the source again, and returns whether each still has the given MD5.
    fn matches_second_read(&self, parts: Vec<(Range<u64>, [u8; 16])>) -> Result<bool> {
        for (range, md5) in parts {
            if self.md5_of_range(range)? != md5 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the source sends the parts of the version, in order, for the part numbers 1 to `count`. If the part
    /// numbers of the original upload had gaps, MinIO rejects some of these numbers, and sends the wrong part for
    /// others.
    fn has_parts(&self, count: u32) -> Result<bool> {
        let mut offset = 0;
        for number in 1..=count {
            let head = self.source("HEAD", &[("partNumber", &number.to_string())]);
            let headers = match head.fetch_headers() {
                Ok(headers) => headers,
                Err(failure) if matches!(failure.status(), Some(400 | 416 | 501)) => {
                    return Ok(false);
                }
                Err(failure) => return Err(failure),
            };

            let length = length_of(&headers)?;
            let range = header(&headers, "content-range");
            let follows = length == 0
                || range.is_none_or(|range| range.starts_with(&format!("bytes {offset}-")));
            if !follows || header(&headers, "x-amz-mp-parts-count") != Some(&count.to_string()) {
                return Ok(false);
            }
            offset = length.saturating_add(offset);
        }

        Ok(offset == self.version.size)
    }

    /// Finds the upload that an earlier run started for this version, or starts a new one. Returns the upload's id and
    /// the parts that it already has.
    fn open_upload(&self, headers: Vec<(String, String)>) -> Result<(String, Parts)> {
        let mark = upload_mark(self.key, self.version, &headers);
        let mut parts = BTreeMap::new();
        let mark_header = self.mode.mark_header();
        let mut uploads = Vec::new();
        if mark_header.is_some() {
            uploads = self.copier.target.uploads(UploadScope::Key(self.key))?;
        }

        let Some(Upload { upload_id, .. }) = uploads
            .into_iter()
            .find(|upload| upload.upload_id.ends_with(&mark))
        else {
            let create = self
                .target("POST", &[("uploads", "")])
                .headers(headers)
                .headers(mark_header.map(|name| (name, format!("mark={mark}"))));
            let (_, xml) = create.read(create.send()?)?;
            let upload: Upload = parse(&xml)?;
            return Ok((upload.upload_id, parts));
        };

        // List the parts that the earlier run uploaded.
        loop {
            let after = parts.keys().next_back().unwrap_or(&0).to_string();
            let list = self.target(
                "GET",
                &[("uploadId", &upload_id), ("part-number-marker", &after)],
            );
            let (_, xml) = list.fetch()?;
            let page: PartPage = parse(&xml)?;

            let known = parts.len();
            for part in page.part {
                if let Some((md5, _)) = split_etag(part.etag.trim_matches('"')) {
                    parts.insert(part.part_number, (part.size, md5));
                }
            }

            if !page.is_truncated {
                return Ok((upload_id, parts));
            }
            if parts.len() == known || parts.len() > PARTS_MAX {
                return Err(Failure::Invalid(
                    "the target's listing of an upload's parts does not end".to_owned(),
                ));
            }
        }
    }

    /// Copies the part that starts at `offset`. Returns its size and MD5, and the ETag that the target gave it.
    fn copy_part(
        &self,
        upload_id: &str,
        number: u32,
        division: Division<'_>,
        offset: u64,
    ) -> Result<(PartDigest, String)> {
        let number_text = number.to_string();
        let mut bytes_left = self.version.size.saturating_sub(offset);
        let mut expected = None;
        if let Division::Known(parts) = division {
            let (size, md5) = parts[number as usize - 1];
            bytes_left = size;
            expected = Some(md5);
        }

        let put = self
            .target(
                "PUT",
                &[("partNumber", &number_text), ("uploadId", upload_id)],
            )
            .headers(expected.map(|md5| ("content-md5", STANDARD.encode(md5))));
        if bytes_left == 0 {
            let etag = etag_of(put.send()?.headers()).to_owned();
            return Ok(((0, Md5::digest([]).into()), etag));
        }

        let get_range = |length| {
            self.source("GET", &[])
                .headers([("range", format!("bytes={offset}-{}", offset + length - 1))])
        };
        let get = match division {
            Division::Known(_) => get_range(bytes_left),
            Division::Numbered(1) => self.source("GET", &[]),
            Division::Numbered(_) => self.source("GET", &[("partNumber", &number_text)]),
            Division::Even => get_range(bytes_left.min(PART_BYTES)),
        };
        let response = get
            .transferring(bytes_left.min(OBJECT_PUT_BYTES_MAX))
            .send()?;

        let length = length_of(response.headers())?;
        let starts_at_offset = match header(response.headers(), "content-range") {
            Some(range) => range.starts_with(&format!("bytes {offset}-")),
            None => offset == 0,
        };
        if !starts_at_offset {
            return Err(Failure::Invalid(format!(
                "the source sent the wrong byte range for part {number}"
            )));
        }

        let (target_headers, md5) = self.transfer(response, length, put)?;
        if !self.has_arrived(&target_headers, md5, expected) {
            self.copier.target.abort(self.key, upload_id)?;
            return Err(Failure::Invalid(format!(
                "part {number} was damaged in transit"
            )));
        }
        Ok(((length, md5), etag_of(&target_headers).to_owned()))
    }
}

fn length_of(headers: &HeaderMap) -> Result<u64> {
    let length = header(headers, "content-length").and_then(|length| length.parse().ok());
    length.ok_or_else(|| Failure::Invalid("the source's response has no Content-Length".to_owned()))
}

fn etag_of(headers: &HeaderMap) -> &str {
    header(headers, "etag")
        .unwrap_or_default()
        .trim_matches('"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_of_an_upload_is_frozen_and_ignores_the_order_of_headers() {
        let version = Version {
            id: "v".to_owned(),
            modified_ms: 5,
            size: 7,
            etag: "e".to_owned(),
            ..Version::default()
        };
        let headers = [
            ("b".to_owned(), "2".to_owned()),
            ("a".to_owned(), "1".to_owned()),
        ];
        assert_eq!(upload_mark("k", &version, &headers), "6e36a964aaaf2c");
    }
}
