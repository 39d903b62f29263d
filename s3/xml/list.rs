//! Writes the XML responses of ListBuckets, GetBucketLocation, ListObjects, ListObjectsV2 and
//! ListObjectVersions.
//!
//! Each function takes the request parameters that the response echoes, and the page of results. The functions that
//! list keys yield to other tasks, because a page can take several MiB.

use engine::io::yield_now;
use raft::state::catalog::list::{
    Listed, ListedBucket, ListedObject, ListedVersion, Page, VersionMarker,
};
use raft::state::record::{Checksum, ObjectLock, StorageClass, VersionRecord};

use super::write::{Xml, escaped_bytes_max};
use super::{Owner, write_spec, write_storage_class};
use crate::http::uri::{EncodeSet, encode_into};
use crate::request::object_headers::{Overrides, RESTORED_UNTIL_S, system_headers};
use crate::request::object_lock::{hold_name, mode_name};

/// A listing yields whenever it has written this many bytes.
const YIELD_BYTES: usize = 64 << 10;
/// The usual length of an entry's XML, in bytes.
const ENTRY_BYTES: usize = 384;
/// The maximum length of an entry's XML without its key, headers and tags, in bytes.
const MARKUP_BYTES_MAX: usize = 768;
/// For a key of up to this length, the size estimate assumes that every byte becomes the longest entity. Examining the
/// key's bytes would cost more.
const SHORT_KEY_BYTES: usize = 64;

/// Returns an upper bound on the bytes that the entries of [`buckets`] take.
pub fn buckets_bytes_max(region: &str, buckets: &[ListedBucket]) -> usize {
    const BUCKET_MARKUP_BYTES: usize = 128;

    let entry_bytes =
        |bucket: &ListedBucket| BUCKET_MARKUP_BYTES + bucket.name.len() + region.len();
    buckets.iter().map(entry_bytes).sum()
}

/// Returns an upper bound on the bytes that the entries of a listing of keys take. `parts_of` returns the key of a row.
/// It also returns the row's version if the document includes the headers or the tags of that version.
pub fn entries_bytes_max<T>(
    echo: ListEcho<'_>,
    entries: &[Listed<T>],
    parts_of: impl Fn(&T) -> (&str, Option<&VersionRecord>),
) -> usize {
    let mut bytes = 0;
    for entry in entries {
        let (key, version) = match entry {
            Listed::Row(row) => parts_of(row),
            Listed::CommonPrefix(prefix) => (prefix.as_str(), None),
        };

        // A byte becomes at most three bytes in a URL (`%22`), and at most six in XML (`&quot;`).
        let key_bytes = if echo.is_url_encoded {
            3 * key.len()
        } else if key.len() <= SHORT_KEY_BYTES {
            6 * key.len()
        } else {
            escaped_bytes_max(key)
        };
        bytes += MARKUP_BYTES_MAX + key_bytes + version.map_or(0, metadata_bytes_max);
    }
    bytes
}

/// Returns an upper bound on the bytes that [`write_metadata`] writes.
fn metadata_bytes_max(version: &VersionRecord) -> usize {
    const PAIR_MARKUP_BYTES: usize = 32;

    let element_bytes =
        |name: &str, value: &str| PAIR_MARKUP_BYTES + 2 * name.len() + escaped_bytes_max(value);
    let mut bytes = 0;
    if let Some(headers) = &version.headers {
        for (name, value) in system_headers(headers, &Overrides::default()) {
            bytes += element_bytes(name, value);
        }
        for entry in &headers.user_metadata {
            bytes += element_bytes(&entry.name, &entry.value);
        }
    }

    for tag in version.tags.iter().flat_map(|tags| &tags.all) {
        bytes += PAIR_MARKUP_BYTES + 3 * (tag.key.len() + tag.value.len());
    }
    bytes
}

/// Appends `ListAllMyBucketsResult`.
pub fn buckets(
    owner: Owner<'_>,
    prefix: Option<&str>,
    region: &str,
    buckets: &[ListedBucket],
    next_token: Option<&str>,
    out: &mut Vec<u8>,
) {
    let mut xml = Xml::document(out);
    xml.root("ListAllMyBucketsResult");
    owner.write("Owner", &mut xml);

    xml.open("Buckets");
    for bucket in buckets {
        xml.open("Bucket");
        xml.text("Name", &bucket.name);
        xml.whole_second("CreationDate", bucket.created_ms);
        xml.text("BucketRegion", region);
        xml.close("Bucket");
    }
    xml.close("Buckets");

    xml.optional("Prefix", prefix);
    xml.optional("ContinuationToken", next_token);
    xml.close("ListAllMyBucketsResult");
}

/// Appends `LocationConstraint`, which is empty for us-east-1.
pub fn location(region: &str, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("LocationConstraint");
    xml.content(if region == "us-east-1" { "" } else { region });
    xml.close("LocationConstraint");
}

/// The request parameters that the response to a list echoes.
#[derive(Debug, Clone, Copy, Default)]
#[allow(missing_docs)]
pub struct ListEcho<'a> {
    pub bucket: &'a str,
    pub prefix: &'a str,
    pub delimiter: Option<&'a str>,
    /// The maximum number of entries per page.
    pub max: u32,
    /// `encoding-type=url` was requested.
    pub is_url_encoded: bool,
    /// [`crate::MILLISECONDS_PARAMETER`] was given.
    pub has_milliseconds: bool,
    /// [`crate::TAGS_PARAMETER`] was given by a caller who may use it.
    pub has_tags: bool,
    /// A listing of versions has `metadata=true`.
    pub has_metadata: bool,
    /// `RestoreStatus` was requested.
    pub has_restore_status: bool,
}

impl ListEcho<'_> {
    /// Writes the elements that precede a listing's markers.
    fn write(&self, xml: &mut Xml<'_>) {
        xml.text("Name", self.bucket);
        xml.key("Prefix", self.prefix, self.is_url_encoded);
    }

    /// Writes the elements that follow a listing's markers.
    fn write_rest(&self, truncated: bool, xml: &mut Xml<'_>) {
        if let Some(delimiter) = self.delimiter {
            xml.key("Delimiter", delimiter, self.is_url_encoded);
        }
        xml.number("MaxKeys", self.max.into());
        if self.is_url_encoded {
            xml.text("EncodingType", "url");
        }
        xml.boolean("IsTruncated", truncated);
    }

    fn write_restore_status(&self, storage_class: Option<&str>, xml: &mut Xml<'_>) {
        if self.has_restore_status && StorageClass::from_stored(storage_class).is_archive() {
            xml.open("RestoreStatus");
            xml.boolean("IsRestoreInProgress", false);
            xml.time("RestoreExpiryDate", RESTORED_UNTIL_S * 1000);
            xml.close("RestoreStatus");
        }
    }
}

/// Writes the rows, then the common prefixes, in the order in which AWS sends them.
pub(super) async fn entries<T>(
    xml: &mut Xml<'_>,
    is_url_encoded: bool,
    entries: &[Listed<T>],
    row: impl Fn(&mut Xml<'_>, &T),
) {
    xml.reserve(entries.len() * ENTRY_BYTES);

    let is_row = |entry: &&Listed<T>| matches!(entry, Listed::Row(_));
    let rows = entries.iter().filter(is_row);
    let prefixes = entries.iter().filter(|entry| !is_row(entry));

    let mut yielded_at_bytes = xml.written_bytes();
    for entry in rows.chain(prefixes) {
        match entry {
            Listed::Row(listed) => row(xml, listed),
            Listed::CommonPrefix(prefix) => {
                xml.open("CommonPrefixes");
                xml.key("Prefix", prefix, is_url_encoded);
                xml.close("CommonPrefixes");
            }
        }

        if xml.written_bytes() - yielded_at_bytes >= YIELD_BYTES {
            yielded_at_bytes = xml.written_bytes();
            yield_now().await;
        }
    }
}

async fn objects(
    xml: &mut Xml<'_>,
    echo: ListEcho<'_>,
    owner: Option<Owner<'_>>,
    page_entries: &[Listed<ListedObject>],
) {
    entries(
        xml,
        echo.is_url_encoded,
        page_entries,
        |xml,
         ListedObject {
             key,
             version,
             record,
         }| {
            xml.open("Contents");
            xml.key("Key", key, echo.is_url_encoded);
            xml.whole_second("LastModified", version.modified_ms);
            xml.etag_of(version.md5, version.part_count);
            write_spec(version.checksum, xml);
            xml.number("Size", version.size);

            if let Some(owner) = owner {
                owner.write("Owner", xml);
            }
            write_storage_class(version.storage_class.as_deref(), xml);
            echo.write_restore_status(version.storage_class.as_deref(), xml);
            if let Some(record) = record {
                write_metadata(record, xml);
            }
            xml.close("Contents");
        },
    )
    .await;
}

/// Appends `ListBucketResult` of ListObjects, which includes the owner of each object.
pub async fn objects_v1(
    echo: ListEcho<'_>,
    marker: &str,
    page: &Page<ListedObject, String>,
    owner: Owner<'_>,
    out: &mut Vec<u8>,
) {
    let mut xml = Xml::document(out);
    xml.root("ListBucketResult");
    echo.write(&mut xml);
    xml.key("Marker", marker, echo.is_url_encoded);
    // Without a delimiter, clients continue after the last key (AWS, "ListObjects").
    if echo.delimiter.is_some()
        && let Some(next) = &page.next
    {
        xml.key("NextMarker", next, echo.is_url_encoded);
    }
    echo.write_rest(page.next.is_some(), &mut xml);

    objects(&mut xml, echo, Some(owner), &page.entries).await;
    xml.close("ListBucketResult");
}

/// The additional fields of ListObjectsV2.
#[derive(Debug, Clone, Copy, Default)]
#[allow(missing_docs)]
pub struct Continuation<'a> {
    pub start_after: Option<&'a str>,
    pub token: Option<&'a str>,
    pub next_token: Option<&'a str>,
}

/// Appends `ListBucketResult` of ListObjectsV2. It includes the owner of each object if `owner` is given.
pub async fn objects_v2(
    echo: ListEcho<'_>,
    continuation: Continuation<'_>,
    page_entries: &[Listed<ListedObject>],
    owner: Option<Owner<'_>>,
    out: &mut Vec<u8>,
) {
    let mut xml = Xml::document(out);
    xml.root("ListBucketResult");
    echo.write(&mut xml);
    if let Some(start_after) = continuation.start_after {
        xml.key("StartAfter", start_after, echo.is_url_encoded);
    }
    xml.optional("ContinuationToken", continuation.token);
    xml.optional("NextContinuationToken", continuation.next_token);
    echo.write_rest(continuation.next_token.is_some(), &mut xml);

    objects(&mut xml, echo, owner, page_entries).await;
    xml.number("KeyCount", page_entries.len() as u64);
    xml.close("ListBucketResult");
}

/// Appends `ListVersionsResult`.
pub async fn versions(
    echo: ListEcho<'_>,
    (key_marker, version_marker): (&str, &str),
    page: &Page<ListedVersion, (String, Option<VersionMarker>)>,
    owner: Owner<'_>,
    out: &mut Vec<u8>,
) {
    let mut xml = Xml::document(out);
    xml.root("ListVersionsResult");
    echo.write(&mut xml);
    xml.key("KeyMarker", key_marker, echo.is_url_encoded);
    xml.text("VersionIdMarker", version_marker);
    if let Some((key, version)) = &page.next {
        xml.key("NextKeyMarker", key, echo.is_url_encoded);
        xml.optional("NextVersionIdMarker", version.map(marker_text).as_deref());
    }
    echo.write_rest(page.next.is_some(), &mut xml);

    entries(
        &mut xml,
        echo.is_url_encoded,
        &page.entries,
        |xml, listed| write_version(listed, echo, owner, xml),
    )
    .await;
    xml.close("ListVersionsResult");
}

/// Writes a `Version` or a `DeleteMarker`.
fn write_version(listed: &ListedVersion, echo: ListEcho<'_>, owner: Owner<'_>, xml: &mut Xml<'_>) {
    let version = &listed.version;
    let element = if version.is_delete_marker() {
        "DeleteMarker"
    } else {
        "Version"
    };

    xml.open(element);
    xml.key("Key", &listed.key, echo.is_url_encoded);
    xml.text("VersionId", &version.public_id());
    xml.boolean("IsLatest", listed.is_latest);
    if echo.has_milliseconds {
        xml.time("LastModified", version.modified_ms);
    } else {
        xml.whole_second("LastModified", version.modified_ms);
    }

    if !version.is_delete_marker() {
        write_content_fields(version, xml);
        echo.write_restore_status(version.storage_class.as_deref(), xml);
        if echo.has_metadata {
            write_metadata(version, xml);
        } else if echo.has_tags {
            xml.text("UserTags", &tags_as_query(version));
            write_lock(version.lock.unwrap_or_default(), xml);
        }
    }

    owner.write("Owner", xml);
    xml.close(element);
}

/// Writes the children of `Retention` and of `LegalHold` in one element, which is empty for a version without a lock.
fn write_lock(lock: ObjectLock, xml: &mut Xml<'_>) {
    xml.open("ObjectLock");
    if let Some(retention) = lock.retention {
        xml.text("Mode", mode_name(retention.mode()));
        xml.time("RetainUntilDate", retention.until_ms);
    }
    xml.optional("Status", lock.legal_hold.map(hold_name));
    xml.close("ObjectLock");
}

/// Writes the version's headers and tags, if it has any, as MinIO does. Each header becomes an element that is named
/// after the header.
fn write_metadata(version: &VersionRecord, xml: &mut Xml<'_>) {
    if let Some(headers) = &version.headers {
        xml.open("UserMetadata");
        for (name, value) in system_headers(headers, &Overrides::default()) {
            xml.text(&name.to_ascii_lowercase(), value);
        }
        for entry in &headers.user_metadata {
            if let Some(element) = metadata_element(&entry.name) {
                xml.text(&element, &entry.value);
            }
        }
        xml.close("UserMetadata");
    }

    if version.tags.is_some() {
        xml.text("UserTags", &tags_as_query(version));
    }
}

/// Returns the element name for an entry of user metadata: its header name with each word capitalised, which is how
/// `mc` looks it up. Returns `None` if that is not a valid element name.
fn metadata_element(name: &str) -> Option<String> {
    let mut element = String::from("X-Amz-Meta-");
    for character in name.chars() {
        if !character.is_ascii_alphanumeric() && !matches!(character, '-' | '_' | '.') {
            return None;
        }
        if element.ends_with('-') {
            element.push(character.to_ascii_uppercase());
        } else {
            element.push(character);
        }
    }
    Some(element)
}

fn tags_as_query(version: &VersionRecord) -> String {
    let mut query = Vec::new();
    for tag in version.tags.iter().flat_map(|tags| &tags.all) {
        if !query.is_empty() {
            query.push(b'&');
        }
        encode_into(tag.key.as_bytes(), EncodeSet::Unreserved, &mut query);
        query.push(b'=');
        encode_into(tag.value.as_bytes(), EncodeSet::Unreserved, &mut query);
    }
    String::from_utf8_lossy(&query).into_owned()
}

/// Writes a version's ETag, checksum algorithm, size and storage class.
fn write_content_fields(version: &VersionRecord, xml: &mut Xml<'_>) {
    xml.etag_of(version.md5, version.part_count);
    write_spec(version.checksum.as_ref().map(Checksum::spec), xml);
    xml.number("Size", version.size);
    write_storage_class(version.storage_class.as_deref(), xml);
}

fn marker_text(marker: VersionMarker) -> String {
    match marker {
        VersionMarker::Null => "null".to_owned(),
        VersionMarker::Id(id) => id.to_hex(),
    }
}
