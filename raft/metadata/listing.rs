//! Async listings of objects, versions, uploads, parts and buckets. Each passes the read barrier, then scans the store
//! on a reader thread.

use super::Metadata;
use crate::Result;
use crate::state::catalog::list::{
    self, Cursor, ListedBucket, ListedObject, ListedVersion, Page, PartsPage, Query, VersionMarker,
};
use crate::state::key::Name;
use crate::state::record::{Bytes16, UploadRecord};

/// The parameters of a listing of a bucket's keys; an owned [`Query`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListQuery {
    /// The bucket.
    pub bucket: String,
    /// Only keys with this prefix are listed.
    pub prefix: String,
    /// Groups keys into common prefixes.
    pub delimiter: Option<String>,
    /// Only keys and common prefixes after this marker are listed.
    pub marker: String,
    /// Maximum number of entries on a page.
    pub max: usize,
}

impl ListQuery {
    pub(super) fn borrowed(&self) -> Query<'_> {
        let delimiter = self.delimiter.as_deref();
        Query {
            prefix: &self.prefix,
            delimiter,
            marker: &self.marker,
            max: self.max,
        }
    }
}

impl Metadata {
    /// Lists current objects; see [`list::objects`].
    pub async fn list_objects(&self, query: ListQuery) -> Result<Page<ListedObject, String>> {
        let mut cursor = Cursor::default();
        self.scan_latest(move |view| {
            list::objects(view, &query.bucket, query.borrowed(), &mut cursor)
        })
        .await
    }

    /// Lists current objects with their records; see [`list::objects_with_records`].
    pub async fn list_objects_with_records(
        &self,
        query: ListQuery,
    ) -> Result<Page<ListedObject, String>> {
        let mut cursor = Cursor::default();
        self.scan_latest(move |view| {
            list::objects_with_records(view, &query.bucket, query.borrowed(), &mut cursor)
        })
        .await
    }

    /// Lists versions; see [`list::versions`].
    pub async fn list_versions(
        &self,
        query: ListQuery,
        version: Option<VersionMarker>,
    ) -> Result<Page<ListedVersion, (String, Option<VersionMarker>)>> {
        let mut cursor = Cursor::default();
        self.scan_latest(move |view| {
            list::versions(view, &query.bucket, query.borrowed(), version, &mut cursor)
        })
        .await
    }

    /// Lists uploads in progress; see [`list::uploads`].
    pub async fn list_uploads(
        &self,
        query: ListQuery,
        upload: Option<Bytes16>,
    ) -> Result<Page<UploadRecord, (String, Option<Bytes16>)>> {
        let mut cursor = Cursor::default();
        self.scan_latest(move |view| {
            list::uploads(view, &query.bucket, query.borrowed(), upload, &mut cursor)
        })
        .await
    }

    /// Lists an upload's parts after number `after`; `None` if there is no such upload. See [`list::parts`].
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, if no leader responds, or if the store cannot be read.
    pub async fn list_parts(
        &self,
        bucket: &str,
        key: &str,
        upload_id: Bytes16,
        after: u32,
        max: usize,
    ) -> Result<Option<PartsPage>> {
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        self.scan_latest(move |view| {
            list::parts(view, Name::new(&bucket, &key)?, upload_id, after, max).map(Some)
        })
        .await
    }

    /// Lists the buckets after `marker` whose names start with `prefix`, and returns whether there are more; see
    /// [`list::buckets`]. Each entry says whether the bucket's policy contains `policy_text`.
    pub async fn list_buckets(
        &self,
        prefix: &str,
        marker: &str,
        max: usize,
        policy_text: Option<&str>,
    ) -> Result<(Vec<ListedBucket>, bool)> {
        let prefix = prefix.to_owned();
        let marker = marker.to_owned();
        let policy_text = policy_text.map(str::to_owned);
        let mut cursor = Cursor::default();

        self.scan_latest(move |view| {
            let decode = |value: &[u8]| ListedBucket::decode(value, policy_text.as_deref());
            list::buckets(view, &prefix, &marker, max, &mut cursor, decode)
        })
        .await
    }
}
