//! Streams folders and objects as a zip file. Each object is read with the session's key, and is forwarded in small
//! pieces.
//!
//! An archive is never silently incomplete. Objects that the key cannot read are listed in a final entry. After any
//! other failure the connection is aborted, so that the browser reports a failed download.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use hamster_client::net::http::s3_target;
use hyper::body::Incoming;
use parking_lot::Mutex;
use s3::http::uri::{Plus, decode_str};
use s3::name::{BucketName, KEY_BYTES_MAX};
use schemars::JsonSchema;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use zip::write::{SimpleFileOptions, StreamWriter};
use zip::{CompressionMethod, ZipWriter};

use super::objects::{exchange, make_inert, s3_failed};
use crate::web::App;
use crate::web::error::{ApiError, ApiResult};
use crate::web::session::Login;
use crate::web::session::auth::Caller;

/// The maximum number of archives that are sent concurrently, in total and to one key or person.
pub(crate) const ARCHIVES_MAX: usize = 8;
pub(crate) const ARCHIVES_PER_ACCOUNT: usize = 2;
/// How long a request beyond those limits waits for another archive to finish.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The limits on the number of objects in an archive, and on the total bytes of their names. They are needed because
/// the zip's directory stays in memory until the archive is complete.
const OBJECTS_MAX: usize = 50_000;
const KEYS_BYTES_MAX: usize = 8 << 20;
/// The maximum number of folders in a request. Each costs a listing, even if it is empty.
const FOLDERS_MAX: usize = 1000;
/// The size in bytes at which the list of missing objects is truncated.
const MISSING_BYTES_MAX: usize = 1 << 20;
/// The maximum size in bytes of one page of a listing.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// The time limit for receiving one piece of an object from a core, or for sending one to the browser.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The name of the entry that lists what is missing.
const MISSING_NAME: &str = "MISSING-FILES.txt";

/// The request for a zip file.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ArchiveRequest {
    bucket: String,
    /// The folder that the archive stands for. It is left out of the names, and all `keys` and `folders` must begin
    /// with it.
    prefix: String,
    /// Single objects.
    #[serde(default)]
    keys: Vec<String>,
    /// Prefixes, whose objects are all included.
    #[serde(default)]
    folders: Vec<String>,
}

impl ArchiveRequest {
    pub(crate) fn validate(&self) -> ApiResult<()> {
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

        if self.folders.len() > FOLDERS_MAX {
            return Err(ApiError::invalid(format!(
                "it names more than {FOLDERS_MAX} folders: download the folder that holds them"
            )));
        }
        Ok(())
    }

    /// Returns an encoded path whose last segment is the archive's file name.
    pub(crate) fn file_path(&self) -> String {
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
        self.0.lock().extend_from_slice(bytes);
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
    names: Names,
    object_count: usize,
    keys_bytes: usize,
    /// A line for each object or folder that is left out.
    missing: String,
    /// The number of further omissions that do not fit into `missing`.
    unlisted_count: usize,
}

/// The names of an archive's entries. Names that differ only in case count as the same, as they do on macOS and
/// Windows.
struct Names {
    /// The hashes of the files' names.
    hashes: BTreeSet<[u8; 32]>,
    /// The hashes of the first [`OBJECTS_MAX`] folders, with or without an entry of their own.
    folders: BTreeSet<[u8; 32]>,
}

/// The permits that an archive holds while it is sent.
type Permits = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// Waits until the limits allow the caller another archive.
pub(crate) async fn admit(app: &App, caller: &Caller) -> ApiResult<Permits> {
    let busy = || {
        ApiError::unavailable(
            "too many zip files are being downloaded: try again when one has finished",
        )
    };

    let own_permit = app
        .account_archives
        .acquire_within(caller.account(), ADMISSION_TIMEOUT)
        .await
        .ok_or_else(busy)?;
    let permit = timeout(ADMISSION_TIMEOUT, app.archives.clone().acquire_owned()).await;
    Ok((
        own_permit,
        permit.ok().and_then(Result::ok).ok_or_else(busy)?,
    ))
}

/// Begins to send an archive.
pub(crate) async fn start(
    app: Arc<App>,
    login: Login,
    caller: &Caller,
    mut original: Parts,
    request: Arc<ArchiveRequest>,
) -> ApiResult<Response> {
    let permits = admit(&app, caller).await?;

    // These headers would otherwise be applied to the request for each object.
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
    // The body ends normally only if the archive was finished. If the task stops in any other way, the body fails.
    let (finished, is_finished) = flume::bounded(1);
    tokio::spawn(async move {
        let _permits = permits;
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
    /// Makes a GET request. Returns the response, or the status if it is a client error.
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
                // If the cause is that the session's key was revoked, fail the whole archive instead of leaving the
                // object out.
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
            names: Names::new(),
            object_count: 0,
            keys_bytes: 0,
            missing: String::new(),
            unlisted_count: 0,
        }
    }

    async fn write(mut self, source: &Source) -> ApiResult<()> {
        for key in &source.request.keys {
            self.add_object(source, key).await?;
        }
        for folder in &source.request.folders {
            self.add_folder(source, folder).await?;
        }

        if self.unlisted_count > 0 {
            self.missing += &format!("and {} more\n", self.unlisted_count);
        }
        if !self.missing.is_empty() {
            self.zip
                .start_file(MISSING_NAME, stored())
                .map_err(s3_failed)?;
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
            self.check_browser()?;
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

        let size = body.size_hint().exact().unwrap_or(u64::MAX);
        let path = key.strip_prefix(&source.request.prefix).unwrap_or(key);
        let modified = head
            .headers
            .get(header::LAST_MODIFIED)
            .and_then(|date| zip_time(date.as_bytes()));
        let options = stored().last_modified_time(modified.unwrap_or_default());

        if size == 0 && key.ends_with('/') {
            // The object stands for a folder, which may be the archive's root folder.
            let name = path
                .strip_suffix('/')
                .and_then(|folder| self.names.add_folder(folder));
            self.count(name.as_deref().unwrap_or(key))?;
            if let Some(name) = name {
                self.zip
                    .start_file(name, options.unix_permissions(0o755))
                    .map_err(s3_failed)?;
            }
            return send_output(&self.output, &self.pieces).await;
        }

        let name = self.names.add_file(path);
        self.count(&name)?;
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
        if self.missing.len() < MISSING_BYTES_MAX {
            self.missing += &format!("{}: {status}\n", path.escape_debug());
        } else {
            self.unlisted_count += 1;
        }
        self.check_browser()
    }

    /// Fails if the browser has disconnected. A step that sends nothing would not otherwise notice.
    fn check_browser(&self) -> ApiResult<()> {
        if self.pieces.is_disconnected() {
            return Err(browser_gone());
        }
        Ok(())
    }

    /// Counts an object with this name towards the limits.
    fn count(&mut self, name: &str) -> ApiResult<()> {
        self.object_count += 1;
        self.keys_bytes += name.len();
        if self.object_count > OBJECTS_MAX || self.keys_bytes > KEYS_BYTES_MAX {
            return Err(ApiError::invalid(format!(
                "it has more than {OBJECTS_MAX} objects, or more than {KEYS_BYTES_MAX} bytes of names"
            )));
        }
        Ok(())
    }
}

impl Names {
    fn new() -> Names {
        let mut names = Names {
            hashes: BTreeSet::new(),
            folders: BTreeSet::new(),
        };
        names.add_file(MISSING_NAME);
        names
    }

    /// Returns the name for a folder; `None` if the archive has that folder already.
    fn add_folder(&mut self, path: &str) -> Option<String> {
        let (name, hash) = self.folder_name(path);
        self.hashes.insert(hash.finalize().into()).then_some(name)
    }

    /// Returns a name for a file that no other entry has. Different keys can map to the same sanitised name.
    fn add_file(&mut self, path: &str) -> String {
        let (folder, folder_hash) = match path.rsplit_once('/') {
            Some((folder, _)) => self.folder_name(folder),
            None => (String::new(), Sha256::new()),
        };

        let mut file = safe_segment(path.rsplit('/').next().unwrap_or(path));
        loop {
            let hash = hash_with(&folder_hash, &file);
            if !self.folders.contains(&hash) && self.hashes.insert(hash) {
                return folder + &file;
            }
            let stem_bytes = file.rfind('.').filter(|dot| *dot > 0).unwrap_or(file.len());
            file.insert_str(stem_bytes, &format!(" ({})", self.hashes.len()));
        }
    }

    /// Returns a folder's name with its trailing slash, and the state of the hash after that name. A segment that
    /// collides with an earlier file is renamed, because a bucket can have both `a` and `a/b`.
    fn folder_name(&mut self, path: &str) -> (String, Sha256) {
        let mut name = String::new();
        let mut hash = Sha256::new();
        for segment in path.split('/') {
            let mut segment = safe_segment(segment);
            while self.hashes.contains(&hash_with(&hash, &segment)) {
                segment.push_str(" (folder)");
            }
            if self.folders.len() < OBJECTS_MAX {
                self.folders.insert(hash_with(&hash, &segment));
            }
            hash.update(comparable(&segment) + "/");
            name.push_str(&segment);
            name.push('/');
        }
        (name, hash)
    }
}

/// Returns the hash of a segment's path, given the hash state of its folder.
fn hash_with(folder_hash: &Sha256, segment: &str) -> [u8; 32] {
    let hash = folder_hash.clone().chain_update(comparable(segment));
    hash.finalize().into()
}

/// Normalises a segment by removing what some file systems ignore: case, and trailing dots and spaces.
fn comparable(segment: &str) -> String {
    segment.trim_end_matches(['.', ' ']).to_lowercase()
}

fn stored() -> SimpleFileOptions {
    SimpleFileOptions::default().compression_method(CompressionMethod::Stored)
}

fn browser_gone() -> ApiError {
    ApiError::unavailable("the browser has stopped reading")
}

async fn send_output(output: &Output, pieces: &flume::Sender<io::Result<Bytes>>) -> ApiResult<()> {
    let piece = std::mem::take(&mut *output.0.lock());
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

/// Sanitises a segment of a name, so that on any system the entry stays inside the folder into which the archive is
/// unpacked.
fn safe_segment(segment: &str) -> String {
    // Windows ignores the dots and spaces at the end of a name.
    if segment.trim_end_matches(['.', ' ']).is_empty() {
        return format!("_{segment}_");
    }
    segment.replace(
        |letter: char| matches!(letter, '\\' | ':') || letter.is_control(),
        "_",
    )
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
            assert_eq!(Names::new().add_file(path), name);
        }
    }

    #[test]
    fn no_entry_replaces_or_blocks_another_when_it_is_unpacked() {
        let mut names = Names::new();
        for (path, name) in [
            ("a", "a"),
            ("a/b", "a (folder)/b"),
            ("A/B", "A (folder)/B (3)"),
            ("missing-files.txt", "missing-files (4).txt"),
            ("c:/d", "c_/d"),
            ("C_.", "C_ (6)."),
        ] {
            assert_eq!(names.add_file(path), name);
        }
        assert_eq!(names.add_folder("a").unwrap(), "a (folder)/");
        assert_eq!(names.add_folder("A"), None);
    }
}
