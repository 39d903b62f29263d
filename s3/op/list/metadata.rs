//! MinIO's parameter `metadata=true`, with which ListObjectsV2 and ListObjectVersions give each
//! object's stored headers and tags (minio-go, `ListObjectsOptions.WithMetadata`).
//!
//! The caller's rights are judged for each object. MinIO leaves out what the caller may not read, so
//! that `mc find --tags keep= --exec 'mc rm {}'` takes a tagged object for one without tags. Hamster
//! refuses such a page instead.

use engine::io::yield_if_needed;
use prost::Message;
use raft::state::catalog::list::{
    Listed, ListedObject, ListedVersion, Page, VersionMarker, VersionsPage,
};
use raft::state::record::VersionRecord;

use crate::error::S3Result;
use crate::iam::access::Object;
use crate::iam::action::Action;
use crate::iam::context::ConditionCache;
use crate::pipeline::Exchange;

/// A page ends once its objects have this many bytes of headers and tags. Escaping can make them six
/// times as long, which is as much as a page of the longest keys takes.
const PAGE_BYTES: usize = 1 << 20;

/// Prepares a page of objects with their records: shortens it to [`PAGE_BYTES`], and removes the
/// headers that the caller may not read.
///
/// # Errors
/// AccessDenied if the page would mislead the caller.
pub(super) async fn prepare_objects(
    ex: &Exchange<'_, '_>,
    page: &mut Page<ListedObject, String>,
) -> S3Result<()> {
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
        filter.apply(key, version, None).await?;
        if filter.is_full() && index + 1 < count {
            page.next = Some(key.clone());
            page.entries.truncate(index + 1);
            break;
        }
    }
    Ok(())
}

/// [`prepare_objects`] for a page of versions.
pub(super) async fn prepare_versions(
    ex: &Exchange<'_, '_>,
    page: &mut VersionsPage,
) -> S3Result<()> {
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
        filter.apply(key, version, id.as_deref()).await?;
        if filter.is_full() && index + 1 < count {
            page.next = Some((key.clone(), Some(VersionMarker::Id(version.version_id))));
            page.entries.truncate(index + 1);
            break;
        }
    }
    Ok(())
}

/// Applies the caller's rights to the objects of one page.
struct Filter<'a, 'r, 'w> {
    ex: &'a Exchange<'r, 'w>,
    cache: ConditionCache,
    may_delete: bool,
    /// The headers and tags on the page so far.
    listed_bytes: usize,
}

impl<'a, 'r, 'w> Filter<'a, 'r, 'w> {
    fn new(ex: &'a Exchange<'r, 'w>) -> Self {
        Filter {
            ex,
            cache: ConditionCache::default(),
            may_delete: ex.may_delete_some_object(),
            listed_bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.listed_bytes >= PAGE_BYTES
    }

    /// Afterwards, the version has headers if and only if the caller may read them.
    async fn apply(
        &mut self,
        key: &str,
        version: &mut VersionRecord,
        version_id: Option<&str>,
    ) -> S3Result<()> {
        let check_of = |action: Action| {
            let mut check = self.ex.check(action);
            check.key = Some(key);
            check.object = Object::Found(version);
            check.details.version_id = version_id;
            check.details.cache = Some(&self.cache);
            check.for_action(action)
        };
        if version
            .tags
            .as_ref()
            .is_some_and(|tags| !tags.all.is_empty())
        {
            self.ex.require(&check_of(Action::GET_OBJECT_TAGGING))?;
        }
        let read = check_of(Action::GET_OBJECT);
        let has_user_metadata = version
            .headers
            .as_ref()
            .is_some_and(|headers| !headers.user_metadata.is_empty());
        // `mc mirror --watch` lists its target with metadata, and must work with a key that may only
        // list and add objects.
        let may_read = if has_user_metadata && self.may_delete {
            self.ex.require(&read)?;
            true
        } else {
            self.ex.decide(&read).is_allowed
        };
        if may_read {
            self.listed_bytes += version.headers.get_or_insert_default().encoded_len();
        } else {
            version.headers = None;
        }
        self.listed_bytes += version.tags.as_ref().map_or(0, Message::encoded_len);
        yield_if_needed().await;
        Ok(())
    }
}
