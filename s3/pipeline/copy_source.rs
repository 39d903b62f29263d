//! Finds and authorises the object that a copy reads.

use std::sync::Arc;

use raft::state::catalog::history::view::split_name;
use raft::state::command::{AccessVersion, BlobSource, Selector};
use raft::state::record::VersionRecord;

use super::authorise::Check;
use super::context::Details;
use super::lookup::parse_version_id;
use super::view::{View, require_history};
use super::view_name::{ViewName, view_name_with_stem};
use super::{Exchange, no_such_bucket};
use crate::error::{Code, S3Result};
use crate::iam::access::Object;
use crate::iam::action::Action;
use crate::operation::Operation;
use crate::request::condition::Conditions;
use crate::request::copy_source::CopySource;
use crate::request::encryption::{self, CustomerKey};
use crate::request::tags;
use crate::service::access::LoadedBucket;
use crate::service::audit;

/// The object that a copy reads, with the bucket whose settings allowed the read.
pub(crate) struct AuthorisedSource {
    name: CopySource,
    bucket: LoadedBucket,
    /// The view of that bucket, if the source is in a view.
    pub(crate) view: Option<View>,
    version: Arc<VersionRecord>,
}

impl AuthorisedSource {
    /// Returns a reference to all blobs of the source.
    pub(crate) fn blobs(&self) -> BlobSource {
        BlobSource::all_of(
            &self.bucket.record.name,
            self.name.key.as_str(),
            &self.version,
        )
    }

    pub(crate) fn access_version(&self) -> AccessVersion {
        AccessVersion {
            name: self.bucket.record.name.clone(),
            version: self.bucket.record.access_version,
        }
    }
}

/// The names that conditions on `s3:x-amz-copy-source` compare, for a source whose bucket name has the form of a view's
/// name. Both fields have the form `bucket/key`.
pub(crate) struct SourceNames {
    /// The source with the name of the bucket that it really belongs to.
    pub(super) in_bucket: String,
    /// The source with its view's name built from the whole bucket name, even if the request has used the [short
    /// stem](super::view_name).
    pub(super) in_view: String,
}

/// Whether the bucket name in `source` (`bucket/key`) has the form of a view's name. If so, the bucket must be looked
/// up before policies can compare the source.
pub(super) fn may_be_in_view(source: &str) -> bool {
    let bucket = source.split_once('/').map_or(source, |(bucket, _)| bucket);
    split_name(bucket).is_some()
}

/// Authorises the copy again if its first check had to defer the conditions on the source. `view` is `None` if the
/// source is in a real bucket. A real bucket can have the name of a view if version 0.3 created it.
fn authorise_source_name(
    ex: &mut Exchange<'_, '_>,
    name: &CopySource,
    view: Option<&View>,
) -> S3Result<()> {
    let names = match view {
        Some(View { bucket, second, .. }) => {
            let full_name = view_name_with_stem(bucket.as_str(), *second);
            SourceNames {
                in_bucket: format!("{bucket}/{}", name.key),
                in_view: format!("{full_name}/{}", name.key),
            }
        }
        None if may_be_in_view(name.bucket.as_str()) => SourceNames {
            in_bucket: name.canonical(),
            in_view: name.canonical(),
        },
        None => return Ok(()),
    };

    ex.access.source_names = Some(Box::new(names));
    ex.with_operation_check(Object::Missing, |check| ex.require(&check))
}

/// Authorises the reading of a copy's source; `source_version` is `None` if the object does not
/// exist.
fn authorise_source(
    ex: &Exchange<'_, '_>,
    name: &CopySource,
    bucket: &LoadedBucket,
    source_version: Option<&VersionRecord>,
) -> S3Result<()> {
    let mut read_action = Action::GET_OBJECT;
    let mut read_tags_action = Action::GET_OBJECT_TAGGING;
    if name.version_id.is_some() {
        read_action = read_action.of_version();
        read_tags_action = read_tags_action.of_version();
    }

    let check = Check {
        action: read_action,
        bucket_name: &bucket.record.name,
        bucket: Some(bucket),
        key: Some(name.key.as_str()),
        object: source_version.map_or(Object::Missing, Object::Found),
        details: Details {
            version_id: name.version_id.as_deref(),
            ..Details::default()
        },
    };

    let Some(version) = source_version else {
        return ex.require_listing(&check);
    };
    ex.require(&check)?;

    let copies_tags = version.tags.is_some()
        && ex.route.operation == Operation::CopyObject
        && tags::for_copy(ex.head)?.is_none();
    if copies_tags {
        ex.require(&Check {
            action: read_tags_action,
            ..check
        })?;
    }
    Ok(())
}

/// Authorises the request's source again, if it is a copy, with the current settings of the
/// source's bucket.
pub(crate) async fn authorise_source_again(ex: &mut Exchange<'_, '_>) -> S3Result<()> {
    let Some(source) = &mut ex.access.source else {
        return Ok(());
    };
    // If the bucket was deleted after the source was read, its last known settings apply.
    if let Some(bucket) = ex.service.load_bucket(&source.bucket.record.name).await? {
        source.bucket = bucket;
    }

    if let Some(source) = &ex.access.source {
        if source.view.is_some() {
            require_history(ex, &source.bucket)?;
        }
        authorise_source(ex, &source.name, &source.bucket, Some(&source.version))?;
    }
    Ok(())
}

/// Resolves and authorises the source version, and checks its SSE-C key and the
/// `x-amz-copy-source-if-*` conditions.
pub(crate) async fn find_source(
    ex: &mut Exchange<'_, '_>,
    name: &CopySource,
    customer_key: Option<&CustomerKey>,
) -> S3Result<Arc<VersionRecord>> {
    let bucket = name.bucket.as_str();
    let key = name.key.as_str();
    let selector = match &name.version_id {
        Some(id) => parse_version_id(id)?,
        None => Selector::Current(true),
    };

    let metadata = &ex.service.metadata;
    let permit = ex.admit_lookup(&selector).await?;
    let mut resolved_version = metadata.resolve(bucket, key, selector.clone()).await?;
    drop(permit);

    let (source_bucket, view) = match ex.service.load_bucket(bucket).await? {
        Some(source_bucket) => {
            authorise_source_name(ex, name, None)?;
            (source_bucket, None)
        }
        None => {
            let view = ViewName::parse(&name.bucket)?.ok_or_else(|| no_such_bucket(bucket))?;
            let view = Box::pin(view.find(ex)).await?;
            authorise_source_name(ex, name, Some(&view))?;

            let source_bucket = Box::pin(view.open(ex)).await?;
            resolved_version = Box::pin(view.resolve(ex, key, &selector)).await?.version;
            (source_bucket, Some(view))
        }
    };

    let object = resolved_version
        .as_deref()
        .filter(|version| !version.is_delete_marker());
    authorise_source(ex, name, &source_bucket, object)?;

    let version = match resolved_version {
        Some(version) if !version.is_delete_marker() => version,
        Some(_) if name.version_id.is_some() => {
            return Err(Code::InvalidRequest.with(
                "The source of a copy request may not specifically refer to a delete marker by \
                 version id.",
            ));
        }
        _ => {
            return Err(match name.version_id.as_deref() {
                Some(id) => Code::NoSuchVersion.field("Key", key).field("VersionId", id),
                None => Code::NoSuchKey.field("Key", key),
            });
        }
    };

    encryption::check_customer_key(&version, customer_key)?;
    let conditions = Conditions::from_copy_source(ex.head).without_future_date(ex.now_ms);
    conditions.check_copy_source(&version.etag(), version.modified_ms)?;

    ex.access.audit.get_mut().source_version = audit::id_of(&version);
    ex.access.source = Some(Box::new(AuthorisedSource {
        name: name.clone(),
        bucket: source_bucket,
        view,
        version: version.clone(),
    }));
    Ok(version)
}
