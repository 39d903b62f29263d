//! Paginated listings of objects, versions, uploads, parts and buckets, over one consistent view of the store.
//!
//! Order, markers and delimiters follow S3 (AWS, "ListObjectsV2", "ListObjectVersions", "ListMultipartUploads"):
//! - Keys sort by their UTF-8 bytes. Markers are exclusive.
//! - Keys that share the text between the prefix and the end of the next delimiter form one common prefix, which
//!   counts as one entry of the page.
//! - A marker equal to a common prefix, or inside it, skips the whole common prefix.
//! - A page is marked as truncated only if at least one more entry exists.
//! - A page may have fewer entries than were asked for, because it ends at [`PAGE_BYTES_MAX`].
//!
//! Within a common prefix that is already listed, the scan steps over the first few rows and seeks past the rest.
//!
//! Any number of delete markers and tombstones may lie between two entries. A function that takes a [`Cursor`]
//! therefore scans one chunk, limited by a [`ScanBudget`], and returns `None` if it must be called again with the same
//! view and arguments.
//!
//! The S3 layer handles encoding-type, continuation tokens and their secrecy, and the limits of max-keys.

use std::cell::Cell;
use std::ops::ControlFlow;

use crate::Result;
use crate::error::corrupt;
use crate::limits::{PAGE_BYTES_MAX, STEPS_BEFORE_SEEK};
use crate::state::command::Selector;
use crate::state::key::{self, Name};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read;
use crate::state::record::{
    BucketRecord, Bytes16, ListedFields, ObjectHeaders, PartRecord, Record, Tags, UploadRecord,
    VersionRecord,
};

/// The parameters of a listing of a bucket's keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Query<'a> {
    /// Only keys with this prefix are listed.
    pub prefix: &'a str,
    /// Groups keys into common prefixes, unless it is `None` or empty.
    pub delimiter: Option<&'a str>,
    /// Only keys and common prefixes after this marker are listed. If it is empty, the listing starts at the beginning.
    pub marker: &'a str,
    /// Maximum number of entries on a page. 0 gives an empty page that is not truncated.
    pub max: usize,
}

/// One entry of a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listed<T> {
    /// A row.
    Row(T),
    /// Keys that share this prefix.
    CommonPrefix(String),
}

/// A page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T, M> {
    /// The entries, in order.
    pub entries: Vec<Listed<T>>,
    /// The marker of the next page, if there is more.
    pub next: Option<M>,
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The object's key.
    pub key: String,
    /// The fields of the object's current version that a listing shows.
    pub version: ListedFields,
    /// The whole record of that version. Only [`objects_with_records`] sets it.
    pub record: Option<Box<VersionRecord>>,
}

/// A version in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedVersion {
    /// The version's key.
    pub key: String,
    /// The version, possibly a delete marker, without its blobs if there are several.
    pub version: VersionRecord,
    /// Whether this is the key's newest version.
    pub is_latest: bool,
}

/// A bucket in a listing, without its settings, which can take hundreds of KiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedBucket {
    /// The bucket's name.
    pub name: String,
    /// When the bucket was created, milliseconds since 1970.
    pub created_ms: u64,
    /// Whether the bucket's policy contains the text that the listing searches for.
    pub policy_matches: bool,
}

/// The fields of a [`BucketRecord`] that a listing needs. Decoding a `b/` row into this type skips the other fields.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct BucketFields {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    created_ms: u64,
    #[prost(string, tag = "9")]
    policy: String,
}

impl Record for BucketFields {
    const NAME: &'static str = BucketRecord::NAME;
}

impl ListedBucket {
    /// Decodes the value of a `b/` row, and searches its policy for `policy_text`. Also returns the memory that the
    /// entry takes, bytes.
    pub(crate) fn decode(value: &[u8], policy_text: Option<&str>) -> Result<(ListedBucket, usize)> {
        let fields = BucketFields::from_row(value)?;
        let bytes = size_of::<ListedBucket>() + fields.name.len();

        let bucket = ListedBucket {
            name: fields.name,
            created_ms: fields.created_ms,
            policy_matches: policy_text.is_some_and(|text| fields.policy.contains(text)),
        };
        Ok((bucket, bytes))
    }
}

/// Where in a key's version list a page starts (exclusive).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionMarker {
    /// After this version, which may have been deleted since.
    Id(Bytes16),
    /// After the null version. If that has been deleted, the rest of the key's versions is skipped.
    Null,
}

/// The state of an unfinished page between two chunks of a scan.
pub struct Cursor<T> {
    entries: Vec<T>,
    /// The approximate memory that the entries take, bytes.
    page_bytes: usize,
    /// The row at which the next chunk starts.
    resume: Option<Vec<u8>>,
    /// The budget of each chunk.
    budget: ScanBudget,
}

impl<T> Default for Cursor<T> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            page_bytes: 0,
            resume: None,
            budget: ScanBudget::default(),
        }
    }
}

/// Runs all chunks of a listing without yielding, for callers that share their thread with no other reads.
pub fn run_to_end<T, P>(mut chunk: impl FnMut(&mut Cursor<T>) -> Result<Option<P>>) -> Result<P> {
    let mut cursor = Cursor::default();
    loop {
        if let Some(page) = chunk(&mut cursor)? {
            return Ok(page);
        }
    }
}

/// A page of versions.
pub type VersionsPage = Page<ListedVersion, (String, Option<VersionMarker>)>;
/// A page of uploads.
pub type UploadsPage = Page<UploadRecord, (String, Option<Bytes16>)>;

/// A page of an upload's parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartsPage {
    /// The upload.
    pub upload: UploadRecord,
    /// The upload's parts, by number.
    pub parts: Vec<PartRecord>,
    /// The part-number marker of the next page, if there is more.
    pub next: Option<u32>,
}

/// Lists the current objects of a bucket. The next marker is the last entry's key or common prefix.
pub fn objects(
    reader: &impl Reader,
    bucket: &str,
    query: Query<'_>,
    cursor: &mut Cursor<Listed<ListedObject>>,
) -> Result<Option<Page<ListedObject, String>>> {
    current_objects(reader, bucket, query, cursor, |_| Ok(None))
}

/// Like [`objects`], but also decodes the whole record of each object.
pub fn objects_with_records(
    reader: &impl Reader,
    bucket: &str,
    query: Query<'_>,
    cursor: &mut Cursor<Listed<ListedObject>>,
) -> Result<Option<Page<ListedObject, String>>> {
    current_objects(reader, bucket, query, cursor, |row| {
        Ok(Some(Box::new(VersionRecord::from_row(row)?)))
    })
}

fn current_objects(
    reader: &impl Reader,
    bucket: &str,
    query: Query<'_>,
    cursor: &mut Cursor<Listed<ListedObject>>,
    record_of: impl Fn(&[u8]) -> Result<Option<Box<VersionRecord>>>,
) -> Result<Option<Page<ListedObject, String>>> {
    let scan = BucketScan {
        tag: key::TAG_VERSION,
        bucket,
        query,
    };
    let page = scan.run(reader, cursor, scan.after_marker(), |key, older, value| {
        if !older.is_empty() {
            return Ok(RowAction::Skip { same_tail: 0 });
        }

        let version = ListedFields::from_row(value)?;
        if version.is_delete_marker() {
            return Ok(RowAction::Skip { same_tail: 0 });
        }

        let record = record_of(value)?;
        let bytes = record.as_deref().map_or(0, |record| {
            size_of_val(record) + heap_bytes(value, record.headers.as_ref(), record.tags.as_ref())
        });
        let object = ListedObject {
            key: key.to_owned(),
            version,
            record,
        };
        Ok(RowAction::Take(object, bytes))
    })?;

    let Some((entries, truncated)) = page else {
        return Ok(None);
    };
    let next = last_if_truncated(&entries, truncated).map(|last| match last {
        Listed::Row(object) => object.key.clone(),
        Listed::CommonPrefix(common) => common.clone(),
    });
    Ok(Some(Page { entries, next }))
}

/// Lists a bucket's versions by key, newest first within a key. If `version` is set, the page starts inside the version
/// list of `query.marker`.
pub fn versions(
    reader: &impl Reader,
    bucket: &str,
    query: Query<'_>,
    version: Option<VersionMarker>,
    cursor: &mut Cursor<Listed<ListedVersion>>,
) -> Result<Option<VersionsPage>> {
    let scan = BucketScan {
        tag: key::TAG_VERSION,
        bucket,
        query,
    };
    let start = match (version, Name::new(bucket, query.marker)) {
        (Some(marker), Ok(name)) => after_version(reader, name, marker)?,
        _ => scan.after_marker(),
    };

    // The scan reads one row beyond a truncated page. If that row is an older version, the page ends inside a key's
    // versions.
    let mut ends_inside_key = false;
    let page = scan.run(reader, cursor, start, |key, older, value| {
        ends_inside_key = !older.is_empty();
        let version = VersionRecord::from_row(value)?;
        let bytes = heap_bytes(value, version.headers.as_ref(), version.tags.as_ref());
        let listed = ListedVersion {
            key: key.to_owned(),
            version,
            is_latest: older.is_empty(),
        };
        Ok(RowAction::Take(listed, bytes))
    })?;

    let Some((entries, truncated)) = page else {
        return Ok(None);
    };
    let next = last_if_truncated(&entries, truncated).map(|last| match last {
        Listed::Row(ListedVersion {
            key,
            version,
            is_latest,
        }) => {
            // If the key has other versions, use the id as the marker. A `null` marker would lose its position when the
            // null version is deleted or replaced.
            let is_lone_null = version.null_version && *is_latest && !ends_inside_key;
            let marker = if is_lone_null {
                VersionMarker::Null
            } else {
                VersionMarker::Id(version.version_id)
            };
            (key.clone(), Some(marker))
        }
        Listed::CommonPrefix(common) => (common.clone(), None),
    });
    Ok(Some(Page { entries, next }))
}

/// Estimates the memory that a record's strings and lists take once its row's `value` is decoded, bytes.
fn heap_bytes(value: &[u8], headers: Option<&ObjectHeaders>, tags: Option<&Tags>) -> usize {
    const PAIR_BYTES: usize = 64;

    let metadata_pairs = headers.map_or(0, |headers| headers.user_metadata.len());
    let tag_pairs = tags.map_or(0, |tags| tags.all.len());
    value.len() + PAIR_BYTES * (metadata_pairs + tag_pairs)
}

/// Returns the entry after which the next page starts; `None` if this page is the last.
fn last_if_truncated<T>(entries: &[T], truncated: bool) -> Option<&T> {
    if truncated { entries.last() } else { None }
}

/// Returns the row key at which to resume after a version marker.
fn after_version(reader: &impl Reader, name: Name<'_>, marker: VersionMarker) -> Result<Vec<u8>> {
    let id = match marker {
        // The id may be an alias, because a client may continue after the last version that it saw instead of using the
        // page's marker.
        VersionMarker::Id(id) => Some(read::id_of_alias(reader, name, id)?.unwrap_or(id)),
        VersionMarker::Null => {
            read::version_row(reader, name, &Selector::Null(true))?.map(|null| null.version_id)
        }
    };

    let newest = read::newest_row(reader, name)?;
    Ok(match id {
        // If versions were deleted since the previous page, the newest may be a version that was not listed yet.
        Some(id) if newest.is_some_and(|newest| newest.version_id >= id) => {
            key::prefix_end(&name.version(id))
        }
        Some(_) => name.newest(),
        None => key::prefix_end(&name.newest()),
    })
}

/// Lists a bucket's uploads in progress by key, oldest first within a key. If `upload` is set, the page starts inside
/// the uploads of `query.marker`.
pub fn uploads(
    reader: &impl Reader,
    bucket: &str,
    query: Query<'_>,
    upload: Option<Bytes16>,
    cursor: &mut Cursor<Listed<UploadRecord>>,
) -> Result<Option<UploadsPage>> {
    let scan = BucketScan {
        tag: key::TAG_UPLOAD,
        bucket,
        query,
    };
    let start = match (upload, Name::new(bucket, query.marker)) {
        (Some(id), Ok(name)) => key::prefix_end(&name.upload(id)),
        _ => scan.after_marker(),
    };

    let page = scan.run(reader, cursor, start, |_, tail, value| match tail.len() {
        // After the object key, an upload's row has the upload id. A part's row also has two bytes for its number.
        16 => {
            let upload = UploadRecord::from_row(value)?;
            let bytes = heap_bytes(value, upload.headers.as_ref(), upload.tags.as_ref());
            Ok(RowAction::Take(upload, bytes))
        }
        // Skip the upload's parts; there may be ten thousand.
        18 => Ok(RowAction::Skip { same_tail: 16 }),
        _ => Err(corrupt("row key", "not the key of an upload or a part")),
    })?;

    let Some((entries, truncated)) = page else {
        return Ok(None);
    };
    let next = last_if_truncated(&entries, truncated).map(|last| match last {
        Listed::Row(upload) => (upload.key.clone(), Some(upload.upload_id)),
        Listed::CommonPrefix(common) => (common.clone(), None),
    });
    Ok(Some(Page { entries, next }))
}

/// Lists an upload's parts after number `after`; `None` if there is no such upload.
pub fn parts(
    reader: &impl Reader,
    name: Name<'_>,
    upload_id: Bytes16,
    after: u32,
    max: usize,
) -> Result<Option<PartsPage>> {
    let Some(upload) = read::upload(reader, name, upload_id)? else {
        return Ok(None);
    };

    let mut page = PartsPage {
        upload,
        parts: Vec::new(),
        next: None,
    };
    let Some(first) = u16::try_from(after)
        .ok()
        .and_then(|after| after.checked_add(1))
    else {
        return Ok(Some(page));
    };
    if max == 0 {
        return Ok(Some(page));
    }

    let end = key::prefix_end(&name.upload(upload_id));
    reader.scan(&name.part(upload_id, first), &end, &mut |_, value| {
        if page.parts.len() == max {
            page.next = page.parts.last().map(|part: &PartRecord| part.number);
            return Ok(ControlFlow::Break(()));
        }
        page.parts.push(PartRecord::from_row(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Some(page))
}

/// Lists the buckets after `marker` whose names start with `prefix`, and returns whether there are more. `decode` turns
/// the value of a row into an entry. It also returns the entry's size in bytes, which counts towards
/// [`PAGE_BYTES_MAX`].
pub fn buckets<T>(
    reader: &impl Reader,
    prefix: &str,
    marker: &str,
    max: usize,
    cursor: &mut Cursor<T>,
    decode: impl Fn(&[u8]) -> Result<(T, usize)>,
) -> Result<Option<(Vec<T>, bool)>> {
    let buckets = &mut cursor.entries;
    let mut budget = cursor.budget;
    let mut truncated = false;

    let mut first_row = vec![key::TAG_BUCKET];
    first_row.extend_from_slice(prefix.as_bytes());
    let start = if marker.is_empty() {
        first_row.clone()
    } else {
        key::prefix_end(&key::in_bucket(key::TAG_BUCKET, marker))
    };

    if max > 0 && !prefix.contains('\0') {
        let start = cursor
            .resume
            .take()
            .unwrap_or_else(|| start.max(first_row.clone()));
        cursor.resume = budget.scan(
            reader,
            &start,
            &key::prefix_end(&first_row),
            &mut |_, value| {
                if buckets.len() == max || cursor.page_bytes >= PAGE_BYTES_MAX {
                    truncated = true;
                    return Ok(ControlFlow::Break(()));
                }
                let (entry, bytes) = decode(value)?;
                cursor.page_bytes += bytes;
                buckets.push(entry);
                Ok(ControlFlow::Continue(()))
            },
        )?;
    }

    if cursor.resume.is_some() {
        return Ok(None);
    }
    Ok(Some((std::mem::take(buckets), truncated)))
}

/// What to do with a row.
enum RowAction<T> {
    /// List the row as an entry. The number is the memory that the entry owns in addition to its key, bytes.
    Take(T, usize),
    /// Skip the row, and all rows that share its object key and the first `same_tail` bytes after that key.
    Skip { same_tail: usize },
}

/// A scan of a bucket's rows that have one tag.
struct BucketScan<'a> {
    tag: u8,
    bucket: &'a str,
    query: Query<'a>,
}

impl BucketScan<'_> {
    /// Returns the first row key after the marker's rows. In those rows a NUL follows the marker, so the result is the
    /// marker followed by the byte 1.
    fn after_marker(&self) -> Vec<u8> {
        // No key contains a NUL, so the keys after `a\0b` are the keys after `a`.
        let marker = self.query.marker.split('\0').next().unwrap_or_default();
        let mut start = key::in_bucket(self.tag, self.bucket);
        if !marker.is_empty() {
            start.extend_from_slice(marker.as_bytes());
            start.push(1);
        }
        start
    }

    /// Returns the page that begins at row `start`, and whether it is truncated. `on_row` receives the object key, the
    /// rest of the row key, and the row's value.
    fn run<T>(
        &self,
        reader: &impl Reader,
        cursor: &mut Cursor<Listed<T>>,
        start: Vec<u8>,
        mut on_row: impl FnMut(&str, &[u8], &[u8]) -> Result<RowAction<T>>,
    ) -> Result<Option<(Vec<Listed<T>>, bool)>> {
        let Query {
            prefix,
            delimiter,
            marker,
            max,
        } = self.query;
        let entries = &mut cursor.entries;
        let mut budget = cursor.budget;
        if max == 0 || prefix.contains('\0') || key::check_bucket(self.bucket).is_err() {
            return Ok(Some((Vec::new(), false)));
        }

        let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty());
        let mut first_row = key::in_bucket(self.tag, self.bucket);
        let key_offset = first_row.len();
        first_row.extend_from_slice(prefix.as_bytes());
        let end = key::prefix_end(&first_row);

        // Returns the length of a key's common prefix, if it has one.
        let group_of = |key: &str| {
            let delimiter = delimiter?;
            Some(prefix.len() + key.strip_prefix(prefix)?.find(delimiter)? + delimiter.len())
        };
        // The last common prefix that was listed, on this page or the previous page.
        let mut common = match entries.last() {
            Some(Listed::CommonPrefix(last)) => last.clone(),
            _ => marker[..group_of(marker).unwrap_or(0)].to_owned(),
        };

        // Each iteration is one scan. After several consecutive skipped rows, `skip` stops the scan, and the next scan
        // starts after the whole group of rows.
        let mut truncated = false;
        let mut next_start = cursor.resume.take().or(Some(start.max(first_row)));
        while let Some(start) = next_start.take() {
            let skipped = Cell::new(0);
            let mut skip = |group: &[u8]| {
                skipped.set(skipped.get() + 1);
                if skipped.get() <= STEPS_BEFORE_SEEK {
                    return ControlFlow::Continue(());
                }
                next_start = Some(key::prefix_end(group));
                ControlFlow::Break(())
            };

            cursor.resume = budget.scan(reader, &start, &end, &mut |row, value| {
                let (key, tail) = key::component(&row[key_offset..]).ok_or(corrupt(
                    "row key",
                    "the object key is not NUL-terminated UTF-8",
                ))?;

                let group = group_of(key);
                if let Some(len) = group.filter(|len| common == key[..*len]) {
                    return Ok(skip(&row[..key_offset + len]));
                }

                let (entry, bytes) = match (on_row(key, tail, value)?, group) {
                    (RowAction::Take(..), Some(len)) => {
                        (Listed::CommonPrefix(key[..len].to_owned()), 0)
                    }
                    (RowAction::Take(entry, bytes), None) => (Listed::Row(entry), bytes),
                    (RowAction::Skip { same_tail }, _) => {
                        return Ok(skip(&row[..key_offset + key.len() + 1 + same_tail]));
                    }
                };

                // Check for a full page only after finding another entry, so that the last page is never marked as
                // truncated.
                if entries.len() == max || cursor.page_bytes >= PAGE_BYTES_MAX {
                    truncated = true;
                    return Ok(ControlFlow::Break(()));
                }

                if let Listed::CommonPrefix(new) = &entry {
                    common.clone_from(new);
                }
                cursor.page_bytes += size_of_val(&entry) + key.len() + bytes;
                entries.push(entry);
                skipped.set(0);
                Ok(ControlFlow::Continue(()))
            })?;
        }

        if cursor.resume.is_some() {
            return Ok(None);
        }
        Ok(Some((std::mem::take(entries), truncated)))
    }
}

#[cfg(test)]
mod tests;
