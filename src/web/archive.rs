//! Streams folders and objects as a zip file. Each object is read with the session's key, and passes through in small pieces.
//!
//! An archive is never silently incomplete. An object that the key cannot read is named in a last entry. After any other failure
//! the connection is broken off, so that the browser reports a failed download.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use hyper::body::Incoming;
use s3::http::uri::{Plus, decode_str};
use s3::name::{BucketName, KEY_BYTES_MAX};
use schemars::JsonSchema;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use zip::write::{SimpleFileOptions, StreamWriter};
use zip::{CompressionMethod, ZipWriter};

use super::auth::Caller;
use super::error::{ApiError, ApiResult};
use super::objects::{exchange, make_inert, s3_failed};
use super::sessions::Login;
use super::{App, lock};
use crate::net::http::s3_target;

/// The maximum number of archives that are sent at a time, in all and to one key or person.
pub(super) const ARCHIVES_MAX: usize = 8;
pub(super) const ARCHIVES_PER_ACCOUNT: usize = 2;
/// How long a further archive waits for one of those to end.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The limits on an archive's objects and on the bytes of their keys. The zip's directory stays in memory until its end.
const OBJECTS_MAX: usize = 50_000;
const KEYS_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a page of a listing, bytes.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// The time limit of each step: a piece of an object from a core, or to the browser.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The name of the entry that lists what is missing.
const MISSING_NAME: &str = "MISSING-FILES.txt";

/// The request for a zip file.
#[derive(Deserialize, JsonSchema)]
pub(super) struct ArchiveRequest {
    bucket: String,
    /// The folder that the archive stands for. It is left out of the names, and all `keys` and `folders` must begin with it.
    prefix: String,
    /// Single objects.
    #[serde(default)]
    keys: Vec<String>,
    /// Prefixes, whose objects are all included.
    #[serde(default)]
    folders: Vec<String>,
}

impl ArchiveRequest {
    pub(super) fn validate(&self) -> ApiResult<()> {
        BucketName::parse(&self.bucket).map_err(|error| ApiError::invalid(error.message()))?;
        let mut paths = self.keys.iter().chain(&self.folders);
        let are_inside =
            paths.all(|path| path.starts_with(&self.prefix) && path.len() <= KEY_BYTES_MAX);
        if !are_inside
            || self.keys.iter().any(String::is_empty)
            || self.prefix.len() > KEY_BYTES_MAX
        {
            return Err(ApiError::invalid(
                "a key or a folder is empty, too long, or outside the prefix",
            ));
        }
        Ok(())
    }

    /// Returns an encoded path whose last segment is the archive's file name.
    pub(super) fn file_path(&self) -> String {
        let folder = match (&self.keys[..], &self.folders[..]) {
            ([], [folder]) => folder,
            _ => &self.prefix,
        };
        s3_target(&self.bucket, folder.trim_end_matches('/'), &[]) + ".zip"
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listing {
    #[serde(default)]
    contents: Vec<Listed>,
    next_continuation_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    key: String,
}

/// The bytes that the zip writer has produced, and that are yet to be sent.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads objects with a session's key.
struct Source {
    app: Arc<App>,
    login: Login,
    /// The browser's request, without the headers that would apply to each object.
    original: Parts,
    request: Arc<ArchiveRequest>,
}

/// An archive that is being sent.
struct Archive {
    zip: ZipWriter<StreamWriter<Output>>,
    output: Output,
    pieces: flume::Sender<io::Result<Bytes>>,
    /// The hashes of the entries' names.
    names: BTreeSet<[u8; 32]>,
    object_count: usize,
    keys_bytes: usize,
    /// A line for each object or folder that is left out.
    missing: String,
}

/// Begins to send an archive.
pub(super) async fn start(
    app: Arc<App>,
    login: Login,
    caller: &Caller,
    mut original: Parts,
    request: Arc<ArchiveRequest>,
) -> ApiResult<Response> {
    let busy = || {
        ApiError::unavailable(
            "too many zip files are being downloaded: try again when one has ended",
        )
    };
    let own_permit = app
        .account_archives
        .acquire_within(caller.account(), ADMISSION_TIMEOUT)
        .await
        .ok_or_else(busy)?;
    let permit = timeout(ADMISSION_TIMEOUT, app.archives.clone().acquire_owned())
        .await
        .map_err(|_| busy())?;
    original.method = Method::GET;
    for name in [
        header::RANGE,
        header::IF_MATCH,
        header::IF_NONE_MATCH,
        header::CONTENT_LENGTH,
    ] {
        original.headers.remove(name);
    }
    let source = Source {
        app,
        login,
        original,
        request,
    };
    let (pieces, received) = flume::bounded(2);
    // The stream has an end only if the archive was finished, however its task ends.
    let (finished, is_finished) = flume::bounded(1);
    tokio::spawn(async move {
        let _permits = (own_permit, permit);
        match Archive::new(pieces).write(&source).await {
            Ok(()) => drop(finished.send(())),
            Err(error) => tracing::warn!(
                bucket = source.request.bucket,
                "the download of a zip file was broken off: {}",
                error.body.message
            ),
        }
    });
    let end = futures_lite::stream::once_future(async move {
        is_finished
            .recv_async()
            .await
            .map(|()| Bytes::new())
            .map_err(io::Error::other)
    });
    let mut response = Response::new(Body::from_stream(futures_lite::StreamExt::chain(
        received.into_stream(),
        end,
    )));
    make_inert(response.headers_mut());
    Ok(response)
}

impl Source {
    /// Makes a GET. Returns its response, or the status that says that the key cannot have it.
    async fn get(
        &self,
        key: &str,
        query: &[(&str, &str)],
    ) -> ApiResult<Result<Response<Incoming>, StatusCode>> {
        let target = s3_target(&self.request.bucket, key, query);
        let response = exchange(
            &self.app,
            &self.login,
            &self.original,
            &target,
            Body::empty(),
        );
        let response = timeout(STEP_TIMEOUT, response).await.map_err(s3_failed)??;
        match response.status() {
            StatusCode::OK => Ok(Ok(response)),
            status if status.is_client_error() => {
                // A key that has been revoked is no reason to go on without the object.
                self.app
                    .verify_login(&self.original, self.login.clone())
                    .await?;
                Ok(Err(status))
            }
            status => Err(s3_failed(status)),
        }
    }

    async fn list(
        &self,
        prefix: &str,
        token: Option<&str>,
    ) -> ApiResult<Result<Listing, StatusCode>> {
        let mut query = vec![
            ("list-type", "2"),
            ("encoding-type", "url"),
            ("prefix", prefix),
        ];
        query.extend(token.map(|token| ("continuation-token", token)));
        let response = match self.get("", &query).await? {
            Ok(response) => response,
            Err(status) => return Ok(Err(status)),
        };
        let page = timeout(
            STEP_TIMEOUT,
            to_bytes(Body::new(response.into_body()), PAGE_BYTES_MAX),
        )
        .await;
        let page = page.map_err(s3_failed)?.map_err(s3_failed)?;
        quick_xml::de::from_reader(&page[..])
            .map(Ok)
            .map_err(s3_failed)
    }
}

impl Archive {
    fn new(pieces: flume::Sender<io::Result<Bytes>>) -> Archive {
        let output = Output::default();
        Archive {
            zip: ZipWriter::new_stream(output.clone()),
            output,
            pieces,
            names: BTreeSet::new(),
            object_count: 0,
            keys_bytes: 0,
            missing: String::new(),
        }
    }

    async fn write(mut self, source: &Source) -> ApiResult<()> {
        for key in &source.request.keys {
            self.add_object(source, key).await?;
        }
        for folder in &source.request.folders {
            self.add_folder(source, folder).await?;
        }
        if !self.missing.is_empty() {
            let name = self.unique_name(MISSING_NAME.to_owned());
            self.zip.start_file(name, stored()).map_err(s3_failed)?;
            self.zip
                .write_all(self.missing.as_bytes())
                .map_err(s3_failed)?;
        }
        self.zip.finish().map_err(s3_failed)?;
        send_output(&self.output, &self.pieces).await
    }

    async fn add_folder(&mut self, source: &Source, folder: &str) -> ApiResult<()> {
        let mut token = None;
        loop {
            let listing = match source.list(folder, token.as_deref()).await? {
                Ok(listing) => listing,
                Err(status) => return self.leave_out(folder, status),
            };
            for listed in &listing.contents {
                let key = decode_str(listed.key.as_bytes(), Plus::Space).map_err(s3_failed)?;
                self.add_object(source, &key).await?;
            }
            token = listing.next_continuation_token;
            if token.is_none() {
                return Ok(());
            }
        }
    }

    async fn add_object(&mut self, source: &Source, key: &str) -> ApiResult<()> {
        let (head, mut body) = match source.get(key, &[]).await? {
            Ok(response) => response.into_parts(),
            Err(status) => return self.leave_out(key, status),
        };
        self.count(key)?;
        let size = body.size_hint().exact().unwrap_or(u64::MAX);
        let path = key.strip_prefix(&source.request.prefix).unwrap_or(key);
        let modified = head
            .headers
            .get(header::LAST_MODIFIED)
            .and_then(|date| zip_time(date.as_bytes()));
        let options = stored().last_modified_time(modified.unwrap_or_default());
        if size == 0 && key.ends_with('/') {
            // The object stands for a folder, which may be the archive's own.
            if let Some(folder) = path.strip_suffix('/') {
                let name = self.unique_name(safe_name(folder) + "/");
                self.zip
                    .start_file(name, options.unix_permissions(0o755))
                    .map_err(s3_failed)?;
            }
            return send_output(&self.output, &self.pieces).await;
        }
        let name = self.unique_name(safe_name(path));
        self.zip
            .start_file(name, options.large_file(size >= u32::MAX.into()))
            .map_err(s3_failed)?;
        loop {
            send_output(&self.output, &self.pieces).await?;
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
            let Some(frame) = timeout(STEP_TIMEOUT, frame).await.map_err(s3_failed)? else {
                return Ok(());
            };
            if let Some(data) = frame.map_err(s3_failed)?.data_ref() {
                self.zip.write_all(data).map_err(s3_failed)?;
            }
        }
    }

    fn leave_out(&mut self, path: &str, status: StatusCode) -> ApiResult<()> {
        self.count(path)?;
        self.missing
            .push_str(&format!("{}: {status}\n", path.escape_debug()));
        // Nothing is sent meanwhile, so nothing else would notice.
        if self.pieces.is_disconnected() {
            return Err(browser_gone());
        }
        Ok(())
    }

    fn count(&mut self, key: &str) -> ApiResult<()> {
        self.object_count += 1;
        self.keys_bytes += key.len();
        if self.object_count > OBJECTS_MAX || self.keys_bytes > KEYS_BYTES_MAX {
            return Err(ApiError::invalid(format!(
                "it has more than {OBJECTS_MAX} objects, or more than {KEYS_BYTES_MAX} bytes of keys"
            )));
        }
        Ok(())
    }

    /// Numbers a name if an entry has it already. Different keys can have the same safe name.
    fn unique_name(&mut self, mut name: String) -> String {
        while !self.names.insert(Sha256::digest(&name).into()) {
            name.push_str(&format!(" ({})", self.names.len()));
        }
        name
    }
}

fn stored() -> SimpleFileOptions {
    SimpleFileOptions::default().compression_method(CompressionMethod::Stored)
}

fn browser_gone() -> ApiError {
    ApiError::unavailable("the browser has stopped reading")
}

async fn send_output(output: &Output, pieces: &flume::Sender<io::Result<Bytes>>) -> ApiResult<()> {
    let piece = std::mem::take(&mut *lock(&output.0));
    match timeout(STEP_TIMEOUT, pieces.send_async(Ok(piece.into()))).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(browser_gone()),
    }
}

/// Converts an HTTP date to the time of an entry, in UTC.
fn zip_time(date: &[u8]) -> Option<zip::DateTime> {
    let time = jiff::fmt::rfc2822::parse(str::from_utf8(date).ok()?).ok()?;
    zip::DateTime::from_date_and_time(
        time.year().try_into().ok()?,
        time.month().unsigned_abs(),
        time.day().unsigned_abs(),
        time.hour().unsigned_abs(),
        time.minute().unsigned_abs(),
        time.second().unsigned_abs(),
    )
    .ok()
}

/// Returns a name that stays inside the folder into which the archive is unpacked, on any system.
fn safe_name(path: &str) -> String {
    let safe_segment = |segment: &str| {
        // Windows ignores the dots and spaces at the end of a name.
        if segment.trim_end_matches(['.', ' ']).is_empty() {
            return format!("_{segment}_");
        }
        segment.replace(
            |letter: char| matches!(letter, '\\' | ':') || letter.is_control(),
            "_",
        )
    };
    path.split('/')
        .map(safe_segment)
        .collect::<Vec<_>>()
        .join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leaves_its_folder() {
        for (path, name) in [
            ("a/b.txt", "a/b.txt"),
            ("../x", "_.._/x"),
            ("/etc/x", "__/etc/x"),
            ("C:\\..\\x", "C__.._x"),
            ("a/.. /x\n", "a/_.. _/x_"),
        ] {
            assert_eq!(safe_name(path), name);
        }
    }
}
