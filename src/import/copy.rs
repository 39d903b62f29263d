//! Copies one version. A multipart object is copied with the same parts, which gives it the same ETag.
//!
//! The bytes are compared with the source's ETag before the commit. An encrypted object's ETag is no digest of its bytes: then
//! only their length is compared with the source, and their MD5 with the one that Hamster computes.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::Ordering;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use s3::IMPORT_HEADER;
use s3::http::time::iso8601_string;
use s3::http::uri::{Plus, decode_str};
use s3::limits::OBJECT_PUT_BYTES_MAX;
use serde::Deserialize;
use ureq::Body;
use ureq::http::{HeaderMap, Response};

use super::client::{Call, Failure, Outcome, header, parse, retry};
use super::key::{Attempt, HOLD, MODE, UNTIL};
use super::listing::{NULL, Version};
use super::{Bucket, Event, Importer, Severity};
use crate::net::http::s3_target;

/// The headers that are stored with an object, beside `x-amz-meta-*`.
const STORED_HEADERS: [&str; 7] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-website-redirect-location",
];
/// The storage classes that need no restore before a read.
const STORAGE_CLASSES: [&str; 6] = [
    "STANDARD",
    "REDUCED_REDUNDANCY",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
];
/// The size of the parts of an object whose own parts are unknown, bytes. 10,000 of them hold 10 TB.
const PART_BYTES: u64 = 1 << 30;
const ENCRYPTION: &str = "x-amz-server-side-encryption";
/// From this size on, in bytes, Hamster can refuse a body before it is sent, so that its reason is not lost in a broken pipe.
const EXPECT_BYTES: u64 = 256 << 10;

/// Splits an ETag into its digest and its number of parts.
fn split_etag(etag: &str) -> Option<([u8; 16], Option<u32>)> {
    let (digest, parts) = match etag.split_once('-') {
        Some((digest, parts)) => (digest, Some(parts.parse().ok()?)),
        None => (etag, None),
    };
    let digest = hex::decode(digest).ok()?.try_into().ok()?;
    Some((digest, parts))
}

/// Whether a version's ETag is a digest of its bytes that a copy has too, given the headers of a response for it.
pub(super) fn keeps_etag(version: &Version, headers: &HeaderMap) -> bool {
    let Some((_, parts)) = split_etag(&version.etag) else {
        return false;
    };
    // MinIO computes the ETag of a multipart object with SSE-S3 from the encrypted parts.
    let is_digest =
        header(headers, ENCRYPTION).is_none_or(|kind| kind == "AES256" && parts.is_none());
    let keeps_parts = parts.is_some() || version.size <= OBJECT_PUT_BYTES_MAX;
    is_digest && keeps_parts
}

/// Hashes and counts the bytes that pass from the source to Hamster.
struct Transfer<'a, R> {
    body: R,
    md5: Md5,
    left: u64,
    importer: &'a Importer,
}

impl<R: Read> Read for Transfer<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.body.read(into)?;
        let is_too_long = count as u64 > self.left;
        let is_too_short = count == 0 && self.left > 0 && !into.is_empty();
        if is_too_long || is_too_short {
            return Err(io::Error::other(
                "the body's length differs from the source's Content-Length",
            ));
        }
        self.md5.update(&into[..count]);
        self.left -= count as u64;
        self.importer.send(Event::Sent(count as u64));
        Ok(count)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Upload {
    key: String,
    upload_id: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct UploadPage {
    upload: Vec<Upload>,
    is_truncated: bool,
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

/// The size and the MD5 of parts, by number.
type Parts = BTreeMap<u32, (u64, [u8; 16])>;

/// Returns the mark by which a later run finds an upload of the same version with the same headers.
/// It becomes the end of the upload's id, so its encoding is frozen.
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

/// The copy of one version.
struct Copy<'a> {
    bucket: &'a Bucket<'a>,
    key: &'a str,
    version: &'a Version,
    /// The value of [`IMPORT_HEADER`] in the request that commits.
    import: String,
}

impl Bucket<'_> {
    /// Adds a version after the one with the id `follows`. Returns the id of the copy.
    pub(super) fn copy(
        &self,
        key: &str,
        version: &Version,
        follows: Option<&str>,
        attempt: &mut Attempt,
    ) -> Outcome<String> {
        let follows = follows
            .map(|id| format!("&follows={id}"))
            .unwrap_or_default();
        let import = format!(
            "modified={}{follows}{}",
            version.modified_ms,
            if version.id == NULL { "&null" } else { "" }
        );
        if version.is_marker {
            let marked = self
                .importer
                .target
                .call("DELETE", self.name, key, &[])
                .headers([(IMPORT_HEADER, import)])
                .send()?;
            return Ok(version_id_of(marked.headers()).to_owned());
        }
        let copy = Copy {
            bucket: self,
            key,
            version,
            import,
        };
        let mut notes = Vec::new();
        let parts = split_etag(&version.etag).and_then(|(_, parts)| parts);
        let (original, stored, etag) = if parts.is_some() || version.size > OBJECT_PUT_BYTES_MAX {
            copy.in_parts(parts, &mut notes)?
        } else {
            copy.at_once(&mut notes)?
        };
        if etag != version.etag {
            notes.push(format!("its ETag changes from {} to {etag}", version.etag));
        }
        attempt.findings.extend(
            notes
                .into_iter()
                .map(|note| (Severity::Differs, version.id.clone(), note)),
        );
        if original.contains_key(ENCRYPTION)
            && !stored.contains_key(ENCRYPTION)
            && !self.has_reported_encryption.swap(true, Ordering::Relaxed)
        {
            self.report(
                Severity::Differs,
                None,
                "encrypted objects were copied unencrypted, because encryption is off in this \
                 cluster (see `hamster encrypt`)"
                    .to_owned(),
            );
        }
        Ok(version_id_of(&stored).to_owned())
    }

    /// Returns the key and id of the open uploads that imports have begun, of one key or of all.
    fn uploads(&self, only: Option<&str>) -> Outcome<Vec<Upload>> {
        let mut found = Vec::new();
        let mut last = Upload::default();
        loop {
            let query = [
                ("uploads", ""),
                ("encoding-type", "url"),
                ("prefix", only.unwrap_or("")),
                ("key-marker", &last.key),
                ("upload-id-marker", &last.upload_id),
            ];
            let call = self.importer.target.call("GET", self.name, "", &query);
            let (_, xml) = call.fetch()?;
            let page: UploadPage = parse(&xml)?;
            for Upload { key, upload_id } in page.upload {
                let key = decode_str(key.as_bytes(), Plus::Space)
                    .map_err(|error| Failure::Invalid(error.to_string()))?
                    .into_owned();
                if only.is_some_and(|only| only != key) {
                    return Ok(found);
                }
                let is_from_import = upload_id.get(16..18) == Some("ff");
                if is_from_import {
                    found.push(Upload {
                        key: key.clone(),
                        upload_id: upload_id.clone(),
                    });
                }
                last = Upload { key, upload_id };
            }
            if !page.is_truncated {
                return Ok(found);
            }
        }
    }

    /// Aborts the uploads that interrupted runs have left, and that no version needs any more.
    pub(super) fn abort_uploads(&self) -> Outcome<()> {
        for upload in self.uploads(None)? {
            self.abort(&upload.key, &upload.upload_id)?;
        }
        Ok(())
    }

    fn abort(&self, key: &str, upload_id: &str) -> Outcome<()> {
        match self
            .importer
            .target
            .call("DELETE", self.name, key, &[("uploadId", upload_id)])
            .fetch()
        {
            Err(failure) if !failure.is("NoSuchUpload") => Err(failure),
            _ => Ok(()),
        }
    }
}

impl Copy<'_> {
    fn source(&self, method: &'static str, query: &[(&str, &str)]) -> Call<'_> {
        let call = self.bucket.call_version(
            &self.bucket.importer.source,
            method,
            (self.key, self.version),
            query,
        );
        // A null version can be overwritten meanwhile.
        call.headers([("if-match", format!("\"{}\"", self.version.etag))])
            .headers([("accept-encoding", "identity")])
    }

    fn target(&self, method: &'static str, query: &[(&str, &str)]) -> Call<'_> {
        self.bucket
            .importer
            .target
            .call(method, self.bucket.name, self.key, query)
    }

    /// Returns the headers that give a new object the metadata, tags and lock of the original.
    fn describe(
        &self,
        original: &HeaderMap,
        notes: &mut Vec<String>,
    ) -> Outcome<Vec<(String, String)>> {
        let mut headers = Vec::new();
        for (name, value) in original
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
        let attributes = self
            .bucket
            .attributes(&self.bucket.importer.source, (self.key, self.version))?;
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

    /// Sends the body of a response to Hamster. Returns the headers of Hamster's response, and the MD5 of the bytes.
    fn transfer(
        &self,
        from: Response<Body>,
        length: u64,
        to: Call<'_>,
    ) -> Outcome<(HeaderMap, [u8; 16])> {
        let body = from.into_body().into_reader();
        let mut transfer = Transfer {
            body,
            md5: Md5::new(),
            left: length,
            importer: self.bucket.importer,
        };
        let to = to
            .transferring(length)
            .headers((length >= EXPECT_BYTES).then_some(("expect", "100-continue")));
        let (headers, _) = to.read(to.send_stream(&mut transfer, length)?)?;
        Ok((headers, transfer.md5.finalize().into()))
    }

    /// Copies the version with one PUT. Returns the headers of both servers, and the new ETag.
    fn at_once(&self, notes: &mut Vec<String>) -> Outcome<(HeaderMap, HeaderMap, String)> {
        let get = self
            .source("GET", &[])
            .headers([("x-amz-checksum-mode", "ENABLED")])
            .transferring(self.version.size);
        let response = get.send()?;
        let original = response.headers().clone();
        if length_of(&original)? != self.version.size {
            return Err(Failure::Invalid(
                "the source's Content-Length differs from the size in its listing".to_owned(),
            ));
        }
        let expected = if keeps_etag(self.version, &original) {
            split_etag(&self.version.etag)
        } else {
            None
        };
        let checksum = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"]
            .into_iter()
            .find_map(|algorithm| {
                let name = format!("x-amz-checksum-{algorithm}");
                header(&original, &name).map(|value| (name, value))
            });
        let put = self
            .target("PUT", &[])
            .headers(self.describe(&original, notes)?)
            .headers(checksum);
        let put = put
            .headers([(IMPORT_HEADER, &self.import)])
            .headers(expected.map(|(md5, _)| ("content-md5", STANDARD.encode(md5))));
        let (stored, md5) = self.transfer(response, self.version.size, put)?;
        if etag_of(&stored) != hex::encode(md5) {
            let id = version_id_of(&stored);
            let delete = self.target("DELETE", &[("versionId", id)]).fetch();
            let left = delete
                .err()
                .map(|why| format!(", and the copy {id} cannot be deleted: {why}"))
                .unwrap_or_default();
            return Err(Failure::Invalid(format!(
                "the bytes were damaged on their way to Hamster{left}"
            )));
        }
        Ok((original, stored, hex::encode(md5)))
    }

    /// Copies the version as a multipart upload; with the source's `count` parts if the source can send them singly.
    fn in_parts(
        &self,
        count: Option<u32>,
        notes: &mut Vec<String>,
    ) -> Outcome<(HeaderMap, HeaderMap, String)> {
        let size = self.version.size;
        // Unlike a HEAD, a GET states why it is refused.
        let original = self
            .source("GET", &[])
            .headers((size > 0).then_some(("range", "bytes=0-0")))
            .fetch_headers()?;
        let count = match count {
            Some(count @ 2..) => self.has_parts(count)?.then_some(count),
            Some(count) if size <= OBJECT_PUT_BYTES_MAX => Some(count),
            _ => None,
        };
        let (upload_id, mut present) = self.open_upload(self.describe(&original, notes)?)?;
        let mut offset = 0;
        let mut digests = Md5::new();
        let mut list = String::new();
        let total = count.unwrap_or(size.div_ceil(PART_BYTES).max(1) as u32);
        for number in 1..=total {
            let (length, md5) = match present.remove(&number) {
                Some(part) => part,
                None => retry(Failure::is_transient, || {
                    self.copy_part(&upload_id, number, count, offset)
                })?,
            };
            offset += length;
            digests.update(md5);
            list += &format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>",
                hex::encode(md5)
            );
        }
        let etag = format!("{}-{total}", hex::encode(digests.finalize()));
        let must_keep_etag = count.is_some() && keeps_etag(self.version, &original);
        if offset != size || (must_keep_etag && etag != self.version.etag) {
            self.bucket.abort(self.key, &upload_id)?;
            return Err(Failure::Invalid(format!(
                "the copied parts ({offset} bytes, ETag {etag}) do not match the source's listing"
            )));
        }
        let complete = self
            .target("POST", &[("uploadId", &upload_id)])
            .headers([(IMPORT_HEADER, &self.import)]);
        let (stored, _) = complete.send_document(&format!(
            "<CompleteMultipartUpload>{list}</CompleteMultipartUpload>"
        ))?;
        Ok((original, stored, etag))
    }

    /// Whether the source sends the parts of the version by the numbers 1 to `count`.
    fn has_parts(&self, count: u32) -> Outcome<bool> {
        match self
            .source("HEAD", &[("partNumber", &count.to_string())])
            .fetch()
        {
            Ok((headers, _)) => {
                let ends = header(&headers, "content-range").is_none_or(|range| {
                    range.ends_with(&format!(
                        "-{}/{}",
                        self.version.size.saturating_sub(1),
                        self.version.size
                    ))
                });
                Ok(ends && header(&headers, "x-amz-mp-parts-count") == Some(&count.to_string()))
            }
            Err(failure) if matches!(failure.status(), Some(400 | 416 | 501)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Finds the upload that an earlier run has begun for this version, or begins one. Returns its id and its parts.
    fn open_upload(&self, headers: Vec<(String, String)>) -> Outcome<(String, Parts)> {
        let mark = upload_mark(self.key, self.version, &headers);
        let mut parts = BTreeMap::new();
        let Some(Upload { upload_id, .. }) = self
            .bucket
            .uploads(Some(self.key))?
            .into_iter()
            .find(|upload| upload.upload_id.ends_with(&mark))
        else {
            let create = self
                .target("POST", &[("uploads", "")])
                .headers(headers)
                .headers([(IMPORT_HEADER, format!("mark={mark}"))]);
            let (_, xml) = create.read(create.send()?)?;
            let upload: Upload = parse(&xml)?;
            return Ok((upload.upload_id, parts));
        };
        loop {
            let after = parts.keys().next_back().unwrap_or(&0).to_string();
            let list = self.target(
                "GET",
                &[("uploadId", &upload_id), ("part-number-marker", &after)],
            );
            let (_, xml) = list.fetch()?;
            let page: PartPage = parse(&xml)?;
            for part in page.part {
                if let Some((md5, _)) = split_etag(part.etag.trim_matches('"')) {
                    parts.insert(part.part_number, (part.size, md5));
                }
            }
            if !page.is_truncated {
                return Ok((upload_id, parts));
            }
        }
    }

    /// Copies the part that begins at `offset`. Returns its size and its MD5.
    fn copy_part(
        &self,
        upload_id: &str,
        number: u32,
        count: Option<u32>,
        offset: u64,
    ) -> Outcome<(u64, [u8; 16])> {
        let text = number.to_string();
        let left = self.version.size.saturating_sub(offset);
        let put = self.target("PUT", &[("partNumber", &text), ("uploadId", upload_id)]);
        if left == 0 {
            put.send()?;
            return Ok((0, Md5::digest([]).into()));
        }
        let get = match count {
            Some(1) => self.source("GET", &[]),
            Some(_) => self.source("GET", &[("partNumber", &text)]),
            None => self.source("GET", &[]).headers([(
                "range",
                format!("bytes={offset}-{}", offset + left.min(PART_BYTES) - 1),
            )]),
        };
        let response = get.transferring(left.min(OBJECT_PUT_BYTES_MAX)).send()?;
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
        let (stored, md5) = self.transfer(response, length, put)?;
        if etag_of(&stored) != hex::encode(md5) {
            self.bucket.abort(self.key, upload_id)?;
            return Err(Failure::Invalid(format!(
                "part {number} was damaged on its way to Hamster"
            )));
        }
        Ok((length, md5))
    }
}

fn length_of(headers: &HeaderMap) -> Outcome<u64> {
    let length = header(headers, "content-length").and_then(|length| length.parse().ok());
    length.ok_or_else(|| Failure::Invalid("the source's response has no Content-Length".to_owned()))
}

fn version_id_of(headers: &HeaderMap) -> &str {
    header(headers, "x-amz-version-id").unwrap_or(NULL)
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
            is_marker: false,
        };
        let headers = [
            ("b".to_owned(), "2".to_owned()),
            ("a".to_owned(), "1".to_owned()),
        ];
        assert_eq!(upload_mark("k", &version, &headers), "6e36a964aaaf2c");
    }
}
