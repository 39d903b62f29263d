//! Serves the views of a bucket. A view is a read-only bucket such as `photos--at-20270102t140000z`, which shows the
//! bucket as it was at the start of that second.
//!
//! A request for a view is authorised like a request for its bucket, so that every Deny applies. It also needs
//! `s3:ReadBucketHistory`. An anonymous caller never has that permission, because a deleted object must not stay
//! public.

use std::sync::Arc;

use raft::metadata::{ListQuery, Resolved, ViewRefusal};
use raft::state::catalog::list::{ListedObject, Page};
use raft::state::command::Selector;
use raft::state::record::VersionRecord;

use super::authorise::Check;
use super::view_name::ViewName;
use super::{Exchange, no_such_bucket};
use crate::error::{Code, S3Result};
use crate::http::time::iso8601_seconds;
use crate::iam::access::{self, Object, Reason};
use crate::iam::action::Action;
use crate::iam::principal::Principal;
use crate::name::BucketName;
use crate::operation::Operation;
use crate::service::access::LoadedBucket;

/// A view that a request addresses.
#[derive(Clone)]
pub(crate) struct View {
    pub(crate) name: BucketName,
    pub(crate) bucket: BucketName,
    /// Seconds since 1970.
    pub(crate) second: u64,
}

impl View {
    /// Authorises the caller to read the bucket's history, checks that the history covers this view, and returns the
    /// bucket. The request must have passed the read barrier.
    pub(crate) async fn open(&self, ex: &Exchange<'_, '_>) -> S3Result<LoadedBucket> {
        let name = self.bucket.as_str();
        let Some(bucket) = ex.service.load_bucket(name).await? else {
            return Err(no_such_bucket(name));
        };
        require_history(ex, &bucket)?;

        let why = match ex.service.metadata.open_view(name, self.second).await? {
            Ok(()) => return Ok(bucket),
            Err(ViewRefusal::NoWindow) => format!(
                "The bucket {name} keeps no history. An administrator can enable it with \
                 `hamster history`."
            ),
            Err(ViewRefusal::Outside(window)) => format!(
                "The bucket {name} has no view of {}. Its window is from {} to {}.",
                iso8601_seconds(self.second),
                iso8601_seconds(window.from_s),
                iso8601_seconds(window.to_s)
            ),
            Err(ViewRefusal::Dropped(span)) => format!(
                "The bucket {name} has no view of {}. An operator has dropped its history after {} \
                 and up to {}.",
                iso8601_seconds(self.second),
                iso8601_seconds(span.after_s),
                iso8601_seconds(span.until_s)
            ),
            Err(ViewRefusal::Misdated(newest_s)) => format!(
                "The bucket {name} has no reliable view of {}. The clock was wrong, so its latest \
                 changes are dated shortly before {}.",
                iso8601_seconds(self.second),
                iso8601_seconds(newest_s)
            ),
        };

        // Do not return 404: a backup tool whose view has just expired could conclude that the objects were deleted.
        Err(Code::InvalidArgument
            .with(why)
            .field("BucketName", self.name.as_str()))
    }

    /// Returns the selected object of a key. A view has no versions and no locks, and its objects are private.
    pub(crate) async fn resolve(
        &self,
        ex: &Exchange<'_, '_>,
        key: &str,
        selector: &Selector,
    ) -> S3Result<Resolved> {
        if let Selector::Id(_) = selector {
            return Ok(Resolved::default());
        }

        let metadata = &ex.service.metadata;
        let _permit = ex.service.admission.admit_lookup(ex.share()).await?;
        let object = metadata
            .resolve_in_view(self.bucket.as_str(), key, self.second)
            .await?;

        let version = object.map(|object| {
            Arc::new(VersionRecord {
                null_version: true,
                lock: None,
                grants: 0,
                arrived_ms: None,
                ..Arc::unwrap_or_clone(object)
            })
        });
        Ok(Resolved {
            version,
            located: None,
        })
    }
}

/// Fails unless the caller may read the history of a bucket.
pub(crate) fn require_history(ex: &Exchange<'_, '_>, bucket: &LoadedBucket) -> S3Result<()> {
    let bucket_name = bucket.record.name.as_str();
    if ex.access.principal == Principal::Anonymous {
        let resource = access::arn(bucket_name, None);
        return Err(ex.deny(Action::READ_BUCKET_HISTORY, &resource, &Reason::NoAllow));
    }
    ex.require(&Check {
        bucket_name,
        bucket: Some(bucket),
        key: None,
        ..ex.check(Action::READ_BUCKET_HISTORY)
    })
}

fn check_operation(operation: Operation, name: &BucketName) -> S3Result<()> {
    match operation {
        Operation::GetObject
        | Operation::HeadObject
        | Operation::GetObjectAttributes
        | Operation::GetObjectAcl
        | Operation::GetObjectTagging
        | Operation::ListObjects
        | Operation::ListObjectsV2
        | Operation::HeadBucket
        | Operation::GetBucketLocation
        | Operation::GetBucketPolicy
        | Operation::GetBucketVersioning => Ok(()),
        _ => Err(Code::AccessDenied.with(format!(
            "{name} is the name of a read-only view of a bucket, and does not allow {}.",
            operation.name()
        ))),
    }
}

impl Exchange<'_, '_> {
    /// Authorises a request for a view. Afterwards, the request's route refers to the view's bucket.
    pub(super) async fn authorise_view(&mut self, view: ViewName) -> S3Result<()> {
        self.read_barrier().await?;
        self.confirm_identity()?;
        check_operation(self.route.operation, &view.name)?;

        let view = view.find(self).await?;
        self.access.bucket = Some(view.open(self).await?);
        self.route.bucket = Some(view.bucket.clone());
        self.access.view = Some(Box::new(view));

        // The read of the view passes its own barrier, so the handler need not pass one first.
        self.access.has_passed_barrier.set(true);
        let decision = self.with_operation_check(Object::Unknown, |check| self.decide(&check));

        // If the decision depends on the object, the handler checks it once it has found the object.
        self.access.depends_on_object = decision.depends_on_object;
        if decision.is_allowed || (decision.depends_on_object && self.route.key.is_some()) {
            return Ok(());
        }
        self.with_operation_check(Object::Missing, |check| self.require(&check))
    }

    /// Returns the name of the bucket or the view as the request gave it.
    pub(crate) fn requested_bucket(&self) -> S3Result<&str> {
        match &self.access.view {
            Some(view) => Ok(view.name.as_str()),
            None => self.bucket(),
        }
    }

    /// Lists the objects of the request's bucket or view.
    pub(crate) async fn list_objects(
        &self,
        query: ListQuery,
        has_records: bool,
    ) -> raft::Result<Page<ListedObject, String>> {
        let metadata = &self.service.metadata;
        match &self.access.view {
            Some(view) => metadata.list_view(query, view.second, has_records).await,
            None if has_records => metadata.list_objects_with_records(query).await,
            None => metadata.list_objects(query).await,
        }
    }
}
