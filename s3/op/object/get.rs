//! GetObject and HeadObject (AWS, "GetObject", "HeadObject").

use std::ops::Range;
use std::sync::Arc;

use engine::ids::DataId;
use engine::limits::SMALL_BLOB_BYTES;
use raft::metadata::Resolved;
use raft::state::command::Selector;
use raft::state::record::{ChecksumType, ObjectHeaders, ObjectLock, StorageClass, VersionRecord};

use crate::conn::object_stream::{BlobAccess, PreviousAttempt};
use crate::conn::{ObjectStream, Reply, ReplyBody};
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;
use crate::http::response::ResponseHead;
use crate::http::time::http_date_string;
use crate::iam::action::Action;
use crate::operation::Operation;
use crate::pipeline::lookup::{FoundObject, Lookup, accept, find, version_selector};
use crate::pipeline::{Exchange, expiry, headers, replication};
use crate::request::condition::{Conditions, if_range_holds};
use crate::request::encryption::{self, CustomerKey};
use crate::request::object_headers::{self, Overrides};
use crate::request::part_number::PartNumber;
use crate::request::range::{ByteRange, ResolvedRange};
use crate::request::{checksum, object_lock};

/// Handles GetObject.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let read = ReadRequest::parse(ex)?;
    let mut previous_attempt = PreviousAttempt::default();
    if needs_round_trip(ex)
        && let Some(reply) = Box::pin(read_during_barrier(ex, &read, &mut previous_attempt)).await?
    {
        return Ok(reply);
    }

    // A concurrent write may replace the version between the lookup and the read, and its shards may then be
    // *reclaimed* (deleted). In that case, look the key up again.
    loop {
        let object = find(ex, &read.version, Lookup::RecordAndLocation).await?;
        let selection = read.select(&object)?;
        let mut head = read.reply_head(ex, &object, &selection);
        if replication::has_status(ex, &object.version) {
            Box::pin(replication::add_status(ex, &object.version, &mut head)).await?;
        }
        if let Some(body) = open_body(ex, &read, object, &selection, &mut previous_attempt).await? {
            return Ok(Reply { body, ..head });
        }
    }
}

/// An object, as the website port serves it.
pub(crate) enum Page {
    /// The reply with the object.
    Content(Reply),
    /// The object is a redirect to this path or URL.
    Moved(String),
}

/// Like [`get`] or [`head`], for the website port.
pub(crate) async fn page(ex: &Exchange<'_, '_>) -> S3Result<Page> {
    let read = ReadRequest::parse(ex)?;
    let mut previous_attempt = PreviousAttempt::default();
    loop {
        let object = find(ex, &read.version, Lookup::RecordAndLocation).await?;
        let headers = object.version.headers.as_ref();
        if let Some(target) = headers.and_then(|headers| headers.website_redirect.clone()) {
            return Ok(Page::Moved(target));
        }

        let selection = read.select(&object)?;
        let head = read.reply_head(ex, &object, &selection);
        let body = if ex.route.operation == Operation::HeadObject {
            Some(ReplyBody::LengthOnly(selection.length))
        } else {
            open_body(ex, &read, object, &selection, &mut previous_attempt).await?
        };
        if let Some(body) = body {
            return Ok(Page::Content(Reply { body, ..head }));
        }
    }
}

/// Whether the request still has to pass a [read barrier](crate::pipeline) that needs a round trip to other nodes.
fn needs_round_trip(ex: &Exchange<'_, '_>) -> bool {
    !ex.access.has_passed_barrier.get()
        && !ex.service.metadata.is_alone()
        && ex.access.view.is_none()
}

/// Passes the read barrier. If only few bytes are requested, concurrently reads them from the version that this node
/// knows. These bytes are used only if the barrier confirms the version and the caller. Returns `None` if the version
/// was reclaimed.
async fn read_during_barrier(
    ex: &mut Exchange<'_, '_>,
    read: &ReadRequest<'_>,
    previous_attempt: &mut PreviousAttempt,
) -> S3Result<Option<Reply>> {
    let read_early = async |resolved: Resolved| {
        let presumed = FoundObject {
            version: resolved.version?,
            version_id: None,
            located: resolved.located,
        };
        let selection = read.select(&presumed).ok()?;
        if selection.length > SMALL_BLOB_BYTES as u64 {
            return None;
        }
        Some(open_body(ex, read, presumed, &selection, previous_attempt).await)
    };

    let metadata = &ex.service.metadata;
    let (version, early_body) = metadata
        .resolve_while_fetching(ex.bucket()?, ex.key()?, read.selector(), read_early)
        .await?;

    let object = accept_after_barrier(ex, read, version).await?;
    let selection = read.select(&object)?;
    let mut head = read.reply_head(ex, &object, &selection);
    if replication::has_status(ex, &object.version) {
        Box::pin(replication::add_status(ex, &object.version, &mut head)).await?;
    }

    let body = match early_body.flatten() {
        Some(opened) => opened?,
        None => open_body(ex, read, object, &selection, previous_attempt).await?,
    };
    Ok(body.map(|body| Reply { body, ..head }))
}

/// Like [`find`], but looks the version up during the read barrier, and waits only for the cores that serve the key.
async fn find_during_barrier(
    ex: &mut Exchange<'_, '_>,
    read: &ReadRequest<'_>,
) -> S3Result<FoundObject> {
    let metadata = &ex.service.metadata;
    let (version, _) = metadata
        .resolve_while_fetching(ex.bucket()?, ex.key()?, read.selector(), async |_| ())
        .await?;
    accept_after_barrier(ex, read, version).await
}

/// Checks the caller again after the read barrier, and authorises the request for the version that the barrier has
/// confirmed.
async fn accept_after_barrier(
    ex: &mut Exchange<'_, '_>,
    read: &ReadRequest<'_>,
    version: Option<Arc<VersionRecord>>,
) -> S3Result<FoundObject> {
    ex.confirm_after_barrier().await?;
    let located = None;
    accept(ex, &read.version, Resolved { version, located }).await
}

/// Begins to read the selected bytes of an object. Returns `None` if its version was reclaimed.
async fn open_body(
    ex: &Exchange<'_, '_>,
    read: &ReadRequest<'_>,
    object: FoundObject,
    selection: &Selection,
    previous_attempt: &mut PreviousAttempt,
) -> S3Result<Option<ReplyBody>> {
    if selection.length == 0 {
        return Ok(Some(ReplyBody::Empty));
    }

    let range = selection.offset..selection.offset + selection.length;
    if selection.length <= SMALL_BLOB_BYTES as u64
        && let Some(blocks) = ex
            .service
            .shard_store
            .cached(ranges_in_blobs(&object.version, &range))
    {
        return Ok(Some(ReplyBody::Cached(selection.length, blocks)));
    }

    let opened = ObjectStream::open(
        BlobAccess::new(ex.service, read.customer_key.as_ref()),
        ex.holder,
        previous_attempt,
        object.version,
        object.located,
        range,
    );
    let Some(mut stream) = opened.await? else {
        return Ok(None);
    };

    let view_s = ex.access.view.as_ref().map(|view| view.second);
    stream.follow_moves(&ex.service.metadata, ex.bucket()?, ex.key()?, view_s);
    Ok(Some(ReplyBody::Object(selection.length, stream)))
}

/// Splits a byte range of a version into the corresponding ranges of its blobs.
fn ranges_in_blobs(
    version: &VersionRecord,
    range: &Range<u64>,
) -> impl Iterator<Item = (DataId, Range<u64>)> {
    assert!(!version.has_blob_list, "a resolved version has its blobs");
    let mut blob_offset = 0;
    version.blobs.iter().filter_map(move |blob| {
        let start = range.start.saturating_sub(blob_offset);
        let end = range.end.saturating_sub(blob_offset).min(blob.size);
        blob_offset += blob.size;
        (start < end).then(|| (DataId(blob.data_id.to_bytes()), start..end))
    })
}

/// Handles HeadObject: like GetObject, but without the body.
pub(crate) async fn head(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let read = ReadRequest::parse(ex)?;
    let object = if needs_round_trip(ex) {
        Box::pin(find_during_barrier(ex, &read)).await?
    } else {
        find(ex, &read.version, Lookup::Record).await?
    };

    let selection = read.select(&object)?;
    let mut reply = read.reply_head(ex, &object, &selection);
    if replication::has_status(ex, &object.version) {
        Box::pin(replication::add_status(ex, &object.version, &mut reply)).await?;
    }
    if ex.head.header(crate::WRITE_ID_HEADER).is_some() {
        let id = object.version.write_id();
        reply.lines().header(crate::WRITE_ID_HEADER, id.to_hex());
    }

    reply.body = ReplyBody::LengthOnly(selection.length);
    Ok(reply)
}

/// The parameters of a GET or HEAD. All of them are parsed, and rejected if invalid, before the key is looked up.
struct ReadRequest<'h> {
    head: &'h RequestHead,
    version: Option<Selector>,
    part: Option<PartNumber>,
    range: Option<ByteRange>,
    conditions: Conditions,
    overrides: Overrides<'h>,
    customer_key: Option<CustomerKey>,
}

/// The bytes of an object to send.
struct Selection {
    offset: u64,
    length: u64,
    /// A part or a range was requested.
    partial: bool,
    /// The number of the part, if the bytes are a part of a multipart object.
    part: Option<u32>,
}

impl<'h> ReadRequest<'h> {
    fn parse(ex: &Exchange<'h, '_>) -> S3Result<ReadRequest<'h>> {
        let head = ex.head;
        let query = head.query();
        let part = query
            .get("partNumber")?
            .map(|text| PartNumber::parse(&text))
            .transpose()?;
        let mut ranges = head.header_all("range");
        let range = ranges.next();
        if part.is_some() && range.is_some() {
            return Err(Code::InvalidRequest
                .with("Cannot specify both Range header and partNumber query parameter"));
        }

        let overrides = Overrides::from_query(query)?;
        // Anonymous callers may not override headers, because a link could then make a browser run any public object as
        // a web page.
        if ex.access.principal.name().is_none() && !overrides.is_empty() {
            return Err(Code::InvalidRequest.with(
                "Request specific response headers cannot be used for anonymous GET requests.",
            ));
        }

        // Several ranges are ignored, even if they are on separate lines.
        let range = match range {
            Some(line) if ranges.next().is_none() => ByteRange::parse(line),
            _ => None,
        };

        Ok(ReadRequest {
            head,
            version: version_selector(query)?,
            part,
            range,
            conditions: Conditions::from_head(head).without_future_date(ex.now_ms),
            overrides,
            customer_key: ex.customer_key(&encryption::OBJECT_KEY_HEADERS)?,
        })
    }

    fn selector(&self) -> Selector {
        self.version.clone().unwrap_or(Selector::Current(true))
    }

    /// Checks the customer key (SSE-C) and the conditions, then selects the requested bytes.
    fn select(&self, object: &FoundObject) -> S3Result<Selection> {
        let version = &*object.version;
        encryption::check_customer_key(version, self.customer_key.as_ref())?;
        if self.conditions != Conditions::default() {
            self.conditions
                .check_read(&version.etag(), version.modified_ms)
                .map_err(|error| match error.code() {
                    Code::NotModified => self.not_modified(error, object),
                    _ => error,
                })?;
        }

        if let Some(number) = self.part {
            return select_part(version, number.into());
        }
        if let Some(range) = self.range
            && if_range_holds(self.head, &version.etag(), version.modified_ms)
        {
            let ResolvedRange { start, length } = range.resolve(version.size)?;
            return Ok(Selection {
                offset: start,
                length,
                partial: true,
                part: None,
            });
        }

        Ok(Selection {
            offset: 0,
            length: version.size,
            partial: false,
            part: None,
        })
    }

    /// Adds to a 304 the headers of the corresponding 200 that caches use (RFC 9110, 15.4.5). Vary
    /// is omitted: no reply depends on headers that caches would have to compare.
    fn not_modified(&self, error: S3Error, object: &FoundObject) -> S3Error {
        let version = &object.version;
        let mut error = error
            .header("ETag", format!("\"{}\"", version.etag()))
            .header(
                "Last-Modified",
                http_date_string(version.modified_ms / 1000),
            );
        if let Some(id) = &object.version_id {
            error = error.header("x-amz-version-id", id);
        }

        let no_headers = ObjectHeaders::default();
        let stored_headers = version.headers.as_ref().unwrap_or(&no_headers);
        for (name, value) in object_headers::system_headers(stored_headers, &self.overrides) {
            if matches!(name, "Cache-Control" | "Expires") {
                error = error.header(name, value);
            }
        }
        error
    }

    /// Builds the reply's status and headers, without a body.
    fn reply_head(
        &self,
        ex: &Exchange<'_, '_>,
        object: &FoundObject,
        selection: &Selection,
    ) -> Reply {
        let version = &*object.version;
        // A 206 must state its range, and an empty range cannot be expressed.
        let partial = selection.partial && selection.length > 0;
        let mut reply = Reply::empty(if partial { 206 } else { 200 });

        let mut lines = reply.lines();
        lines
            .etag(version.md5, version.part_count)
            .last_modified(version.modified_ms)
            .constant("Accept-Ranges", "bytes");
        if partial {
            let last = selection.offset + selection.length - 1;
            lines.header(
                "Content-Range",
                format!("bytes {}-{last}/{}", selection.offset, version.size),
            );
        }
        if let Some(id) = &object.version_id {
            lines.header("x-amz-version-id", id);
        }
        if selection.part.is_some() {
            lines.number("x-amz-mp-parts-count", u64::from(version.part_count));
        }

        let no_headers = ObjectHeaders::default();
        let stored_headers = version.headers.as_ref().unwrap_or(&no_headers);
        object_headers::write_headers(stored_headers, &self.overrides, &mut lines);
        if let Some(class) = &version.storage_class {
            lines.header("x-amz-storage-class", class);
            if StorageClass::from_stored(Some(class)).is_archive() {
                let until = http_date_string(object_headers::RESTORED_UNTIL_S);
                let status = format!("ongoing-request=\"false\", expiry-date=\"{until}\"");
                lines.header("x-amz-restore", status);
            }
        }

        if self.version.is_none() {
            expiry::write_expiration_header(ex, version, &mut lines);
        }
        if let Some(lock) = version.lock {
            object_lock::write_headers(&visible_lock(ex, version, lock), &mut lines);
        }
        if let Some(tags) = &version.tags
            && ex.may_also(Action::GET_OBJECT_TAGGING, version)
        {
            lines.number("x-amz-tagging-count", tags.all.len() as u64);
        }

        encryption::write_version_headers(version, self.customer_key.as_ref(), &mut lines);
        write_checksum(&mut lines, self.head, version, selection);
        reply
    }
}

/// Returns the parts of a version's lock that the caller may read.
fn visible_lock(
    ex: &Exchange<'_, '_>,
    version: &VersionRecord,
    mut lock: ObjectLock,
) -> ObjectLock {
    if lock.retention.is_some() && !ex.may_also(Action::GET_OBJECT_RETENTION, version) {
        lock.retention = None;
    }
    if lock.legal_hold.is_some() && !ex.may_also(Action::GET_OBJECT_LEGAL_HOLD, version) {
        lock.legal_hold = None;
    }
    lock
}

/// Selects the bytes of the part with this number. An object from a single PUT is its own part 1.
fn select_part(version: &VersionRecord, number: u32) -> S3Result<Selection> {
    if version.part_count == 0 && number == 1 {
        return Ok(Selection {
            offset: 0,
            length: version.size,
            partial: true,
            part: None,
        });
    }

    let mut offset = 0;
    for blob in &version.blobs {
        if blob.part_number == number {
            return Ok(Selection {
                offset,
                length: blob.size,
                partial: true,
                part: Some(number),
            });
        }
        offset += blob.size;
    }

    Err(Code::InvalidPartNumber
        .field("PartNumberRequested", number.to_string())
        .field("ActualPartCount", version.part_count.max(1).to_string()))
}

/// Writes the stored checksum if the client asked for it: of the whole object, or of the part that
/// is read.
fn write_checksum(
    lines: &mut ResponseHead<'_>,
    head: &RequestHead,
    version: &VersionRecord,
    selection: &Selection,
) {
    let enabled = head
        .header("x-amz-checksum-mode")
        .is_some_and(|mode| mode.eq_ignore_ascii_case(b"enabled"));
    if !enabled {
        return;
    }

    let Some(object_checksum) = headers::checksum_of(version) else {
        return;
    };
    // As at AWS, the parts of an object with a full-object checksum have none of their own.
    let part = match object_checksum.kind {
        ChecksumType::Composite => selection
            .part
            .and_then(|number| version.blobs.iter().find(|blob| blob.part_number == number))
            .map(|blob| &blob.checksum),
        ChecksumType::FullObject => None,
    };

    let text = match part {
        Some(value) if value.is_empty() => return,
        Some(value) => checksum::base64_encode(value),
        // The checksum of the whole object does not apply to a range.
        None if selection.partial && selection.length != version.size => return,
        None => object_checksum.text,
    };

    lines
        .header(checksum::header(object_checksum.algorithm), text)
        .header(
            "x-amz-checksum-type",
            checksum::type_name(object_checksum.kind),
        );
}
