//! A bucket at an S3 server. This module builds the bucket's requests, and lists and aborts its open uploads. It can
//! also hash a version in a second read, which distinguishes bytes that were damaged in transit from an ETag that is
//! not a digest.

use std::io::Read;
use std::ops::Range;

use hamster_node::changes::versions::Version;
use md5::{Digest, Md5};
use raft::state::record::Bytes16;
use s3::http::uri::{Plus, decode_str};
use serde::Deserialize;
use ureq::http::HeaderMap;

use super::client::{Call, Client, DELETE_MARKER, Failure, Result, parse};
use super::copy_mode::{is_from_s3, version_id_of};

const BUFFER_BYTES: usize = 256 << 10;
/// The maximum number of pages in a listing of the open uploads of one key, and of a whole prefix.
const KEY_PAGES_MAX: usize = 10;
const PREFIX_PAGES_MAX: usize = 10_000;

/// A bucket, and the client of its server.
#[derive(Clone, Copy)]
pub struct RemoteBucket<'a> {
    pub client: &'a Client,
    pub name: &'a str,
    /// Whether requests for a version include its version id.
    pub is_versioned: bool,
    /// Whether the bucket has Object Lock, so that the locks of its versions are read.
    pub has_lock: bool,
    /// The identity that the bucket must have if the server is a Hamster, so that a different bucket with the same name
    /// cannot answer.
    pub identity: Option<Bytes16>,
}

/// The result of a HEAD.
pub enum Head {
    Object(HeaderMap),
    Marker,
    Nothing,
}

/// How sure a caller must be that a version does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// Any 404 is enough, because a mistake only causes a needless copy.
    Presumed,
    /// The server must confirm it with an S3 error code. The 404 of a HEAD has no body, and may come from a proxy that
    /// has lost its route to the server.
    Confirmed,
}

/// The keys whose uploads are wanted.
#[derive(Clone, Copy)]
pub(super) enum UploadScope<'a> {
    Key(&'a str),
    Prefix(&'a str),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Upload {
    key: String,
    pub(super) upload_id: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct UploadPage {
    upload: Vec<Upload>,
    is_truncated: bool,
}

pub(super) fn misrouted(method: &str) -> Failure {
    Failure::Transport(format!(
        "the response to a {method} is not that of an S3 server with this bucket: check the proxy in front of it"
    ))
}

impl<'a> RemoteBucket<'a> {
    /// Starts building a request to the bucket, or to one of its keys.
    pub fn call(&self, method: &'static str, key: &str, query: &[(&str, &str)]) -> Call<'a> {
        self.client
            .call(method, self.name, key, query)
            .in_bucket(self.identity)
    }

    /// Starts building a request for a version, with the additional parameters in `query`.
    pub fn call_version(
        &self,
        method: &'static str,
        (key, version): (&str, &Version),
        query: &[(&str, &str)],
    ) -> Call<'a> {
        let mut query = query.to_vec();
        if self.is_versioned {
            query.push(("versionId", &version.id));
        }
        self.call(method, key, &query)
    }

    /// Looks up a version, or the key's current version if `version` is `None`.
    pub fn head(&self, key: &str, version: Option<&Version>, absence: Absence) -> Result<Head> {
        let call = |method| match version {
            Some(version) => self.call_version(method, (key, version), &[]),
            None => self.call(method, key, &[]),
        };
        // An ETag proves nothing, because a proxy's own page has one too.
        let is_genuine = |headers: &HeaderMap| match version {
            Some(version) if self.is_versioned => {
                version_id_of(headers) == version.id && is_from_s3(headers)
            }
            _ => is_from_s3(headers),
        };

        match call("HEAD").fetch_headers() {
            Ok(headers) if is_genuine(&headers) => return Ok(Head::Object(headers)),
            Ok(_) => return Err(misrouted("HEAD")),
            Err(failure) if failure.is(DELETE_MARKER) => return Ok(Head::Marker),
            Err(failure) if failure.status() != Some(404) => return Err(failure),
            Err(_) if absence == Absence::Presumed => return Ok(Head::Nothing),
            Err(_) => {}
        }

        // Confirm the 404 with a GET, whose response has an error code.
        match call("GET")
            .headers([("range", "bytes=0-0")])
            .fetch_headers()
        {
            Err(failure) if failure.is("NoSuchKey") || failure.is("NoSuchVersion") => {
                Ok(Head::Nothing)
            }
            Err(failure) if failure.status() != Some(404) => Err(failure),
            Ok(_) | Err(_) => Err(misrouted("HEAD")),
        }
    }

    /// Deletes a version. `header` is added to the request.
    pub fn delete(&self, version: (&str, &Version), header: Option<(&str, &str)>) -> Result<()> {
        let (headers, _) = self
            .call_version("DELETE", version, &[])
            .headers(header)
            .fetch()?;
        if self.is_versioned && !is_from_s3(&headers) {
            return Err(misrouted("DELETE"));
        }
        Ok(())
    }

    /// Returns the key and id of each open upload that an import or replication has started.
    pub(super) fn uploads(&self, scope: UploadScope<'_>) -> Result<Vec<Upload>> {
        let (UploadScope::Key(prefix) | UploadScope::Prefix(prefix)) = scope;
        let mut uploads = Vec::new();
        let mut last = Upload::default();
        let pages_max = match scope {
            UploadScope::Key(_) => KEY_PAGES_MAX,
            UploadScope::Prefix(_) => PREFIX_PAGES_MAX,
        };

        for _ in 0..pages_max {
            let query = [
                ("uploads", ""),
                ("encoding-type", "url"),
                ("prefix", prefix),
                ("key-marker", &last.key),
                ("upload-id-marker", &last.upload_id),
            ];
            let call = self.call("GET", "", &query);
            let (_, xml) = call.fetch()?;
            let page: UploadPage = parse(&xml)?;

            for Upload { key, upload_id } in page.upload {
                let key = decode_str(key.as_bytes(), Plus::Space)
                    .map_err(|error| Failure::Invalid(error.to_string()))?
                    .into_owned();
                if matches!(scope, UploadScope::Key(only_key) if only_key != key) {
                    return Ok(uploads);
                }

                // Hamster sets byte 8 of the id (hexadecimal digits 16 and 17) to 0xff in the uploads that a copier has
                // marked.
                let is_marked = upload_id.get(16..18) == Some("ff");
                if is_marked {
                    uploads.push(Upload {
                        key: key.clone(),
                        upload_id: upload_id.clone(),
                    });
                }
                last = Upload { key, upload_id };
            }

            if !page.is_truncated {
                return Ok(uploads);
            }
        }

        Err(Failure::Invalid(format!(
            "a listing of open uploads has more than {pages_max} pages: abort some"
        )))
    }

    /// Aborts the uploads that interrupted runs have left under a prefix. Call it only when no upload will be resumed.
    pub fn abort_uploads(&self, prefix: &str) -> Result<()> {
        for upload in self.uploads(UploadScope::Prefix(prefix))? {
            self.abort(&upload.key, &upload.upload_id)?;
        }
        Ok(())
    }

    pub(super) fn abort(&self, key: &str, upload_id: &str) -> Result<()> {
        match self.call("DELETE", key, &[("uploadId", upload_id)]).fetch() {
            Err(failure) if !failure.is("NoSuchUpload") => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns the MD5 of a range of a version. The range is read with two requests of unequal length, so that a fault
    /// in transit is unlikely to damage the same bytes as it does during a copy.
    pub fn md5_of_range(&self, version: (&str, &Version), range: Range<u64>) -> Result<[u8; 16]> {
        let split = range.start + (range.end - range.start) / 3;
        let mut md5 = Md5::new();
        for piece in [range.start..split, split..range.end] {
            if !piece.is_empty() {
                self.hash_range(version, piece, &mut md5)?;
            }
        }
        Ok(md5.finalize().into())
    }

    fn hash_range(
        &self,
        (key, version): (&str, &Version),
        range: Range<u64>,
        md5: &mut Md5,
    ) -> Result<()> {
        let length = range.end - range.start;
        let get = self.call_version("GET", (key, version), &[]).headers([
            ("range", format!("bytes={}-{}", range.start, range.end - 1)),
            ("if-match", format!("\"{}\"", version.etag)),
            ("accept-encoding", "identity".to_owned()),
        ]);
        let mut body = get
            .transferring(length)
            .send()?
            .into_body()
            .into_reader()
            .take(length + 1);

        let mut buffer = vec![0; BUFFER_BYTES];
        let mut received = 0;
        loop {
            let count = body
                .read(&mut buffer)
                .map_err(|error| Failure::Transport(format!("a GET failed: {error}")))?;
            if count == 0 {
                break;
            }
            md5.update(&buffer[..count]);
            received += count as u64;
            self.client.note_progress();
        }

        if received != length {
            return Err(Failure::Invalid(format!(
                "a GET of {length} bytes returned a different number of bytes"
            )));
        }
        Ok(())
    }
}
