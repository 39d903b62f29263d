//! MinIO's parameter `metadata=true`, with which ListObjectsV2 and ListObjectVersions return each object's stored
//! headers and tags (minio-go, `ListObjectsOptions.WithMetadata`).
//!
//! The caller's permissions are checked for each object. As at MinIO, headers and tags that the caller may not read are
//! left out. Rejecting the request would be worse, because `mc mirror --preserve` then copies nothing and exits with 0.

use engine::io::yield_if_needed;
use prost::Message;
use raft::state::catalog::list::{
    Listed, ListedObject, ListedVersion, Page, VersionMarker, VersionsPage,
};
use raft::state::record::VersionRecord;

use crate::iam::access::Object;
use crate::iam::action::Action;
use crate::iam::context::ConditionCache;
use crate::pipeline::Exchange;

/// A page ends once its objects have this many bytes of headers and tags. Escaping can make them six times as long,
/// which is about the size of a page of the longest keys.
const PAGE_BYTES: usize = 1 << 20;

/// Prepares a page of objects with their records: shortens it to [`PAGE_BYTES`], and removes the
/// headers and tags that the caller may not read.
pub(super) async fn prepare_objects(ex: &Exchange<'_, '_>, page: &mut Page<ListedObject, String>) {
    let mut filter = Filter::new(ex);
    let count = page.entries.len();
    for (index, entry) in page.entries.iter_mut().enumerate() {
        let Listed::Row(ListedObject {
            key,
            record: Some(version),
            ..
        }) = entry
        else {
            continue;
        };

        filter.apply(key, version, None).await;
        if filter.is_full() && index + 1 < count {
            page.next = Some(key.clone());
            page.entries.truncate(index + 1);
            break;
        }
    }
}

/// Like [`prepare_objects`], but for a page of versions.
pub(super) async fn prepare_versions(ex: &Exchange<'_, '_>, page: &mut VersionsPage) {
    let mut filter = Filter::new(ex);
    let count = page.entries.len();
    for (index, entry) in page.entries.iter_mut().enumerate() {
        let Listed::Row(ListedVersion {
            key,
            version,
            is_latest,
        }) = entry
        else {
            continue;
        };
        if version.is_delete_marker() {
            continue;
        }

        // The current version can be read without its id.
        let id = (!*is_latest).then(|| version.public_id());
        filter.apply(key, version, id.as_deref()).await;
        if filter.is_full() && index + 1 < count {
            page.next = Some((key.clone(), Some(VersionMarker::Id(version.version_id))));
            page.entries.truncate(index + 1);
            break;
        }
    }
}

/// Applies the caller's permissions to the objects of one page.
struct Filter<'a, 'r, 'w> {
    ex: &'a Exchange<'r, 'w>,
    cache: ConditionCache,
    /// The size of the headers and tags on the page so far.
    listed_bytes: usize,
}

impl<'a, 'r, 'w> Filter<'a, 'r, 'w> {
    fn new(ex: &'a Exchange<'r, 'w>) -> Self {
        Filter {
            ex,
            cache: ConditionCache::default(),
            listed_bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.listed_bytes >= PAGE_BYTES
    }

    /// Removes the headers and tags that the caller may not read. Afterwards, `version.headers` is `Some` if and only
    /// if the caller may read the headers.
    async fn apply(&mut self, key: &str, version: &mut VersionRecord, version_id: Option<&str>) {
        let check_of = |action: Action| {
            let mut check = self.ex.check(action);
            check.key = Some(key);
            check.object = Object::Found(version);
            check.details.version_id = version_id;
            check.details.cache = Some(&self.cache);
            check.for_action(action)
        };
        let allows = |action| self.ex.decide(&check_of(action)).is_allowed;

        let may_read_tags = version.tags.is_some() && allows(Action::GET_OBJECT_TAGGING);
        // Headers are listed for SSE-C objects too, because the customer key does not protect them. If a header were
        // omitted, `mc find --metadata 'keep='` would treat it as absent.
        let may_read = allows(Action::GET_OBJECT);

        if !may_read_tags {
            version.tags = None;
        }
        if may_read {
            self.listed_bytes += version.headers.get_or_insert_default().encoded_len();
        } else {
            version.headers = None;
        }
        self.listed_bytes += version.tags.as_ref().map_or(0, Message::encoded_len);
        yield_if_needed().await;
    }
}
