//! The one table of S3's operations. Each row states:
//!
//! - how a request selects the operation;
//! - its name in logs and metrics;
//! - the action by which a policy allows it;
//! - the class under which its latency is counted;
//! - the features that it supports;
//! - its handler, as a path relative to `op`.
//!
//! [`crate::route`], `dispatch` in `op`, metrics, authorisation and the rejection of unsupported headers all use this
//! table. A new operation therefore needs only a row here and a handler in `op/`.
//!
//! The table lists all of AWS's operations, the three operations of S3 Control for tags, and MinIO's two for listening
//! to events. `not_implemented::not_implemented` handles the operations that Hamster does not have. A request for a
//! subresource is therefore never mistaken for a request for the bucket or object itself.
//!
//! Source: AWS, "Amazon S3 API Reference", "Actions"; "Actions, resources, and condition keys for
//! Amazon S3".

use crate::error::{Code, S3Error};
use crate::http::head::Method;
use crate::iam::action::Action;

/// The kind of resource that a request's path refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The service itself: `/`.
    Service,
    /// A bucket.
    Bucket,
    /// A key in a bucket.
    Object,
    /// A bucket, identified by its ARN in the path of an S3 Control request for tags.
    Control,
    /// Any of these.
    Any,
}

/// A feature that a request can ask for with `x-amz-*` headers, in addition to its operation. If the operation does not
/// support the feature, a request with such a header is rejected. Ignoring the header would report success for
/// something that was not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Feature {
    Acl,
    BucketLock,
    CustomerKey,
    Encryption,
    ObjectLock,
    ObjectOwnership,
    Tags,
    WebsiteRedirect,
}

/// The classes of requests. Each class has its own latency histogram and its own admission queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestClass {
    /// Object reads.
    Get,
    /// Object and part writes.
    Put,
    /// Lists.
    List,
    /// Deletes.
    Delete,
    /// Everything else.
    Other,
}

impl RequestClass {
    /// Every class, in order.
    pub const ALL: [RequestClass; 5] = [
        RequestClass::Get,
        RequestClass::Put,
        RequestClass::List,
        RequestClass::Delete,
        RequestClass::Other,
    ];

    /// The class's name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            RequestClass::Get => "get",
            RequestClass::Put => "put",
            RequestClass::List => "list",
            RequestClass::Delete => "delete",
            RequestClass::Other => "other",
        }
    }
}

/// A row of the table.
#[derive(Debug)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Row {
    pub operation: Operation,
    /// AWS's name for the operation.
    pub name: &'static str,
    /// The kind of resource that the path must refer to.
    pub target: Target,
    pub method: Method,
    /// Further conditions on the request, the subresource first: a query parameter (`uploads`), a
    /// parameter with a value (`list-type=2`), or a header (`x-amz-…`). The first row that matches
    /// a request wins.
    pub selectors: &'static [&'static str],
    /// The action that authorises the operation. `None` if the handler authenticates and authorises
    /// the request itself, because its credentials are in its body, or because it needs none.
    pub action: Option<Action>,
    /// The class under which the operation is admitted, and its latency is counted.
    pub class: RequestClass,
    /// The features that the operation supports.
    pub features: &'static [Feature],
}

/// Calls the macro `$then` with all rows: `Operation Target Method [selectors] "action" Class
/// [features] handler;`.
macro_rules! operations {
    ($then:ident) => {
        $then! {
            ListDirectoryBuckets Service Get ["directory-buckets"] "s3express:ListAllMyDirectoryBuckets" Other [] not_implemented::not_implemented;
            ListenNotification Service Get ["events"] "s3:ListAllMyBuckets" Other [] not_implemented::not_implemented;
            ListBuckets Service Get [] "s3:ListAllMyBuckets" List [] list::buckets::list;
            WriteGetObjectResponse Service Post ["x-amz-request-route"] "s3-object-lambda:WriteGetObjectResponse" Other [] not_implemented::not_implemented;
            SecurityTokenService Service Post [] "in the handler" Other [] query_api::call;

            PreflightRequest Any Options [] "in the handler" Other [] bucket::cors::preflight;

            GetBucketAccelerateConfiguration Bucket Get ["accelerate"] "s3:GetAccelerateConfiguration" Other [] bucket::unconfigured::accelerate;
            PutBucketAccelerateConfiguration Bucket Put ["accelerate"] "s3:PutAccelerateConfiguration" Other [] bucket::unconfigured::put_accelerate;
            GetBucketAcl Bucket Get ["acl"] "s3:GetBucketAcl" Other [] acl::get;
            PutBucketAcl Bucket Put ["acl"] "s3:PutBucketAcl" Other [Acl] acl::put;
            GetBucketAnalyticsConfiguration Bucket Get ["analytics", "id"] "s3:GetAnalyticsConfiguration" Other [] bucket::unconfigured::by_id;
            ListBucketAnalyticsConfigurations Bucket Get ["analytics"] "s3:GetAnalyticsConfiguration" Other [] bucket::unconfigured::list_analytics;
            PutBucketAnalyticsConfiguration Bucket Put ["analytics"] "s3:PutAnalyticsConfiguration" Other [] not_implemented::not_implemented;
            DeleteBucketAnalyticsConfiguration Bucket Delete ["analytics"] "s3:PutAnalyticsConfiguration" Other [] bucket::unconfigured::by_id;
            GetBucketAbac Bucket Get ["abac"] "s3:GetBucketAbac" Other [] bucket::unconfigured::abac;
            PutBucketAbac Bucket Put ["abac"] "s3:PutBucketAbac" Other [] bucket::unconfigured::put_abac;
            GetBucketCors Bucket Get ["cors"] "s3:GetBucketCORS" Other [] bucket::cors::get;
            PutBucketCors Bucket Put ["cors"] "s3:PutBucketCORS" Other [] bucket::cors::put;
            DeleteBucketCors Bucket Delete ["cors"] "s3:PutBucketCORS" Other [] bucket::cors::delete;
            GetBucketDefaultStorageClass Bucket Get ["default-storage-class"] "s3:GetBucketDefaultStorageClass" Other [] bucket::storage_class::get;
            PutBucketDefaultStorageClass Bucket Put ["default-storage-class"] "s3:PutBucketDefaultStorageClass" Other [] bucket::storage_class::put;
            GetBucketEncryption Bucket Get ["encryption"] "s3:GetEncryptionConfiguration" Other [] bucket::encryption::get;
            PutBucketEncryption Bucket Put ["encryption"] "s3:PutEncryptionConfiguration" Other [] bucket::encryption::put;
            DeleteBucketEncryption Bucket Delete ["encryption"] "s3:PutEncryptionConfiguration" Other [] bucket::encryption::delete;
            GetBucketIntelligentTieringConfiguration Bucket Get ["intelligent-tiering", "id"] "s3:GetIntelligentTieringConfiguration" Other [] bucket::unconfigured::by_id;
            ListBucketIntelligentTieringConfigurations Bucket Get ["intelligent-tiering"] "s3:GetIntelligentTieringConfiguration" Other [] bucket::unconfigured::list_tiering;
            PutBucketIntelligentTieringConfiguration Bucket Put ["intelligent-tiering"] "s3:PutIntelligentTieringConfiguration" Other [] not_implemented::not_implemented;
            DeleteBucketIntelligentTieringConfiguration Bucket Delete ["intelligent-tiering"] "s3:PutIntelligentTieringConfiguration" Other [] bucket::unconfigured::by_id;
            GetBucketInventoryConfiguration Bucket Get ["inventory", "id"] "s3:GetInventoryConfiguration" Other [] bucket::unconfigured::by_id;
            ListBucketInventoryConfigurations Bucket Get ["inventory"] "s3:GetInventoryConfiguration" Other [] bucket::unconfigured::list_inventory;
            PutBucketInventoryConfiguration Bucket Put ["inventory"] "s3:PutInventoryConfiguration" Other [] not_implemented::not_implemented;
            DeleteBucketInventoryConfiguration Bucket Delete ["inventory"] "s3:PutInventoryConfiguration" Other [] bucket::unconfigured::by_id;
            GetBucketLifecycleConfiguration Bucket Get ["lifecycle"] "s3:GetLifecycleConfiguration" Other [] bucket::lifecycle::get;
            PutBucketLifecycleConfiguration Bucket Put ["lifecycle"] "s3:PutLifecycleConfiguration" Other [] bucket::lifecycle::put;
            DeleteBucketLifecycle Bucket Delete ["lifecycle"] "s3:PutLifecycleConfiguration" Other [] bucket::lifecycle::delete;
            GetBucketLogging Bucket Get ["logging"] "s3:GetBucketLogging" Other [] bucket::unconfigured::logging;
            PutBucketLogging Bucket Put ["logging"] "s3:PutBucketLogging" Other [] bucket::unconfigured::put_logging;
            GetBucketMetadataConfiguration Bucket Get ["metadataConfiguration"] "s3:GetBucketMetadataTableConfiguration" Other [] not_implemented::not_implemented;
            CreateBucketMetadataConfiguration Bucket Post ["metadataConfiguration"] "s3:CreateBucketMetadataTableConfiguration" Other [] not_implemented::not_implemented;
            DeleteBucketMetadataConfiguration Bucket Delete ["metadataConfiguration"] "s3:DeleteBucketMetadataTableConfiguration" Other [] not_implemented::not_implemented;
            UpdateBucketMetadataAnnotationTableConfiguration Bucket Put ["metadataAnnotationTable"] "s3:UpdateBucketMetadataAnnotationTableConfiguration" Other [] not_implemented::not_implemented;
            UpdateBucketMetadataInventoryTableConfiguration Bucket Put ["metadataInventoryTable"] "s3:UpdateBucketMetadataInventoryTableConfiguration" Other [] not_implemented::not_implemented;
            UpdateBucketMetadataJournalTableConfiguration Bucket Put ["metadataJournalTable"] "s3:UpdateBucketMetadataJournalTableConfiguration" Other [] not_implemented::not_implemented;
            GetBucketMetadataTableConfiguration Bucket Get ["metadataTable"] "s3:GetBucketMetadataTableConfiguration" Other [] not_implemented::not_implemented;
            CreateBucketMetadataTableConfiguration Bucket Post ["metadataTable"] "s3:CreateBucketMetadataTableConfiguration" Other [] not_implemented::not_implemented;
            DeleteBucketMetadataTableConfiguration Bucket Delete ["metadataTable"] "s3:DeleteBucketMetadataTableConfiguration" Other [] not_implemented::not_implemented;
            GetBucketMetricsConfiguration Bucket Get ["metrics", "id"] "s3:GetMetricsConfiguration" Other [] bucket::unconfigured::by_id;
            ListBucketMetricsConfigurations Bucket Get ["metrics"] "s3:GetMetricsConfiguration" Other [] bucket::unconfigured::list_metrics;
            PutBucketMetricsConfiguration Bucket Put ["metrics"] "s3:PutMetricsConfiguration" Other [] not_implemented::not_implemented;
            DeleteBucketMetricsConfiguration Bucket Delete ["metrics"] "s3:PutMetricsConfiguration" Other [] bucket::unconfigured::by_id;
            GetBucketNotificationConfiguration Bucket Get ["notification"] "s3:GetBucketNotification" Other [] bucket::notification::get;
            PutBucketNotificationConfiguration Bucket Put ["notification"] "s3:PutBucketNotification" Other [] bucket::notification::put;
            GetObjectLockConfiguration Bucket Get ["object-lock"] "s3:GetBucketObjectLockConfiguration" Other [] bucket::object_lock::get;
            PutObjectLockConfiguration Bucket Put ["object-lock"] "s3:PutBucketObjectLockConfiguration" Other [] bucket::object_lock::put;
            GetBucketOwnershipControls Bucket Get ["ownershipControls"] "s3:GetBucketOwnershipControls" Other [] bucket::ownership::get;
            PutBucketOwnershipControls Bucket Put ["ownershipControls"] "s3:PutBucketOwnershipControls" Other [] bucket::ownership::put;
            DeleteBucketOwnershipControls Bucket Delete ["ownershipControls"] "s3:PutBucketOwnershipControls" Other [] bucket::ownership::delete;
            GetBucketPolicy Bucket Get ["policy"] "s3:GetBucketPolicy" Other [] bucket::policy::get;
            PutBucketPolicy Bucket Put ["policy"] "s3:PutBucketPolicy" Other [] bucket::policy::put;
            DeleteBucketPolicy Bucket Delete ["policy"] "s3:DeleteBucketPolicy" Other [] bucket::policy::delete;
            GetBucketPolicyStatus Bucket Get ["policyStatus"] "s3:GetBucketPolicyStatus" Other [] bucket::policy::status;
            GetPublicAccessBlock Bucket Get ["publicAccessBlock"] "s3:GetBucketPublicAccessBlock" Other [] bucket::policy::get_block;
            PutPublicAccessBlock Bucket Put ["publicAccessBlock"] "s3:PutBucketPublicAccessBlock" Other [] bucket::policy::put_block;
            DeletePublicAccessBlock Bucket Delete ["publicAccessBlock"] "s3:PutBucketPublicAccessBlock" Other [] bucket::policy::delete_block;
            GetBucketReplication Bucket Get ["replication"] "s3:GetReplicationConfiguration" Other [] bucket::replication::get;
            PutBucketReplication Bucket Put ["replication"] "s3:PutReplicationConfiguration" Other [] bucket::replication::put;
            DeleteBucketReplication Bucket Delete ["replication"] "s3:PutReplicationConfiguration" Other [] bucket::replication::delete;
            GetBucketRequestPayment Bucket Get ["requestPayment"] "s3:GetBucketRequestPayment" Other [] bucket::unconfigured::request_payment;
            PutBucketRequestPayment Bucket Put ["requestPayment"] "s3:PutBucketRequestPayment" Other [] bucket::unconfigured::put_request_payment;
            CreateSession Bucket Get ["session"] "s3express:CreateSession" Other [] not_implemented::not_implemented;
            GetBucketTagging Bucket Get ["tagging"] "s3:GetBucketTagging" Other [] bucket::tagging::get;
            PutBucketTagging Bucket Put ["tagging"] "s3:PutBucketTagging" Other [] bucket::tagging::put;
            DeleteBucketTagging Bucket Delete ["tagging"] "s3:PutBucketTagging" Other [] bucket::tagging::delete;
            GetBucketVersioning Bucket Get ["versioning"] "s3:GetBucketVersioning" Other [] bucket::versioning::get;
            PutBucketVersioning Bucket Put ["versioning"] "s3:PutBucketVersioning" Other [] bucket::versioning::put;
            GetBucketWebsite Bucket Get ["website"] "s3:GetBucketWebsite" Other [] bucket::website::get;
            PutBucketWebsite Bucket Put ["website"] "s3:PutBucketWebsite" Other [] bucket::website::put;
            DeleteBucketWebsite Bucket Delete ["website"] "s3:DeleteBucketWebsite" Other [] bucket::website::delete;
            GetBucketLocation Bucket Get ["location"] "s3:GetBucketLocation" Other [] bucket::location;
            ListenBucketNotification Bucket Get ["events"] "s3:ListBucket" List [] bucket::listen::listen;
            ListMultipartUploads Bucket Get ["uploads"] "s3:ListBucketMultipartUploads" List [] list::uploads::uploads;
            ListObjectVersions Bucket Get ["versions"] "s3:ListBucketVersions" List [] list::versions::list;
            ListObjectsV2 Bucket Get ["list-type=2"] "s3:ListBucket" List [] list::objects::v2;
            ListObjects Bucket Get [] "s3:ListBucket" List [] list::objects::v1;
            DeleteObjects Bucket Post ["delete"] "s3:DeleteObject" Delete [] object::delete::many;
            PostObject Bucket Post [] "in the handler" Put [Acl, CustomerKey, Encryption, ObjectLock, Tags, WebsiteRedirect] object::post::post;
            CreateBucket Bucket Put [] "s3:CreateBucket" Other [Acl, BucketLock, ObjectOwnership] bucket::create;
            HeadBucket Bucket Head [] "s3:ListBucket" Other [] bucket::head;
            DeleteBucket Bucket Delete [] "s3:DeleteBucket" Delete [] bucket::delete;

            GetObjectAcl Object Get ["acl"] "s3:GetObjectAcl" Other [] acl::get;
            PutObjectAcl Object Put ["acl"] "s3:PutObjectAcl" Other [Acl] acl::put;
            GetObjectAnnotation Object Get ["annotation", "annotationName"] "s3:GetObjectAnnotation" Other [] not_implemented::not_implemented;
            ListObjectAnnotations Object Get ["annotation"] "s3:ListObjectAnnotations" Other [] not_implemented::not_implemented;
            PutObjectAnnotation Object Put ["annotation"] "s3:PutObjectAnnotation" Other [] not_implemented::not_implemented;
            DeleteObjectAnnotation Object Delete ["annotation"] "s3:DeleteObjectAnnotation" Other [] not_implemented::not_implemented;
            GetObjectAttributes Object Get ["attributes"] "s3:GetObject" Other [CustomerKey] object::attributes::get;
            UpdateObjectEncryption Object Put ["encryption"] "s3:UpdateObjectEncryption" Other [] not_implemented::not_implemented;
            GetObjectLegalHold Object Get ["legal-hold"] "s3:GetObjectLegalHold" Other [] object::lock::get_legal_hold;
            PutObjectLegalHold Object Put ["legal-hold"] "s3:PutObjectLegalHold" Other [] object::lock::put_legal_hold;
            RenameObject Object Put ["renameObject"] "s3express:CreateSession" Other [] not_implemented::not_implemented;
            RestoreObject Object Post ["restore"] "s3:RestoreObject" Other [] object::restore::restore;
            GetObjectRetention Object Get ["retention"] "s3:GetObjectRetention" Other [] object::lock::get_retention;
            PutObjectRetention Object Put ["retention"] "s3:PutObjectRetention" Other [] object::lock::put_retention;
            SelectObjectContent Object Post ["select"] "s3:GetObject" Other [] not_implemented::not_implemented;
            GetObjectTagging Object Get ["tagging"] "s3:GetObjectTagging" Other [] object::tagging::get;
            PutObjectTagging Object Put ["tagging"] "s3:PutObjectTagging" Other [] object::tagging::put;
            DeleteObjectTagging Object Delete ["tagging"] "s3:DeleteObjectTagging" Other [] object::tagging::delete;
            GetObjectTorrent Object Get ["torrent"] "s3:GetObjectTorrent" Other [] not_implemented::not_implemented;
            CreateMultipartUpload Object Post ["uploads"] "s3:PutObject" Other [Acl, CustomerKey, Encryption, ObjectLock, Tags, WebsiteRedirect] multipart::create;
            GetPart Object Get ["uploadId", "part"] "s3:GetObject" Other [] not_implemented::not_implemented;
            ListParts Object Get ["uploadId"] "s3:ListMultipartUploadParts" List [CustomerKey] list::uploads::parts;
            UploadPartCopy Object Put ["uploadId", "partNumber", "x-amz-copy-source"] "s3:PutObject" Put [CustomerKey] object::copy::part;
            UploadPart Object Put ["uploadId", "partNumber"] "s3:PutObject" Put [CustomerKey] multipart::upload_part;
            CompleteMultipartUpload Object Post ["uploadId"] "s3:PutObject" Other [CustomerKey, Encryption] multipart::complete::complete;
            AbortMultipartUpload Object Delete ["uploadId"] "s3:AbortMultipartUpload" Other [] multipart::abort;
            AppendObject Object Put ["append"] "s3:PutObject" Other [] not_implemented::not_implemented;
            GetObject Object Get [] "s3:GetObject" Get [CustomerKey] object::get::get;
            HeadObject Object Head [] "s3:GetObject" Get [CustomerKey] object::get::head;
            CopyObject Object Put ["x-amz-copy-source"] "s3:PutObject" Put [Acl, CustomerKey, Encryption, ObjectLock, Tags, WebsiteRedirect] object::copy::object;
            PutObject Object Put [] "s3:PutObject" Put [Acl, CustomerKey, Encryption, ObjectLock, Tags, WebsiteRedirect] object::put::put;
            DeleteObject Object Delete [] "s3:DeleteObject" Delete [] object::delete::one;

            ListTagsForResource Control Get [] "s3:ListTagsForResource" Other [] bucket::control::list_tags;
            TagResource Control Post [] "s3:TagResource" Other [] bucket::control::tag;
            UntagResource Control Delete [] "s3:UntagResource" Other [] bucket::control::untag;
        }
    };
}
pub(crate) use operations;

/// Interprets the action of a row. An unknown or empty name fails the build, so no operation can miss its authorisation
/// check by mistake.
const fn action(name: &str) -> Option<Action> {
    if name.eq_ignore_ascii_case("in the handler") {
        None
    } else {
        Some(Action::of(name))
    }
}

macro_rules! rows {
    ($($name:ident $target:ident $method:ident $selectors:tt $action:literal $class:ident [$($feature:ident),*]
       $handler:path;)+) => {
        /// An S3 operation, by AWS's name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[allow(missing_docs)]
        pub enum Operation {
            $($name,)+
        }

        /// All operations, in the order of [`Operation`].
        pub static ROWS: &[Row] = &[$(Row {
            operation: Operation::$name,
            name: stringify!($name),
            target: Target::$target,
            method: Method::$method,
            selectors: &$selectors,
            action: action($action),
            class: RequestClass::$class,
            features: &[$(Feature::$feature),*],
        },)+];

        /// The target and method of each row. A search compares these first, so they are kept in a separate array that
        /// fits into a few cache lines.
        static KINDS: &[(Target, Method)] = &[$((Target::$target, Method::$method),)+];
    };
}
operations!(rows);

impl Operation {
    /// The operation's row.
    pub fn row(self) -> &'static Row {
        &ROWS[self as usize]
    }

    /// AWS's name, also used in metrics and logs.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// Whether the `versionId` parameter selects the version that the operation acts on.
    pub fn takes_version(self) -> bool {
        let Row {
            target,
            action,
            selectors,
            ..
        } = self.row();
        *target == Target::Object
            && *action != Some(Action::PUT_OBJECT)
            && !selectors.contains(&"uploadId")
    }

    /// Whether authentication needs the request body, so that the caller is still unknown when the
    /// handler starts.
    pub fn authenticates_late(self) -> bool {
        matches!(
            self,
            Operation::PostObject | Operation::SecurityTokenService
        )
    }

    /// The error for an operation that Hamster does not implement.
    pub fn not_implemented(self) -> S3Error {
        Code::NotImplemented.with(format!("Hamster does not implement {}.", self.name()))
    }
}

/// The rows that apply to a kind of resource, and to a method if one is given.
pub fn rows_for(target: Target, method: Option<Method>) -> impl Iterator<Item = &'static Row> {
    KINDS
        .iter()
        .zip(ROWS)
        .filter(move |((row_target, row_method), _)| {
            let has_target = *row_target == target || *row_target == Target::Any;
            has_target && method.is_none_or(|method| method == *row_method)
        })
        .map(|(_, row)| row)
}

impl Row {
    /// The query parameter that turns a plain request into this operation.
    pub fn subresource(&self) -> Option<&'static str> {
        self.selectors
            .first()
            .copied()
            .filter(|selector| !selector.contains('=') && !is_header(selector))
    }
}

/// Whether a selector is a header; otherwise it is a query parameter.
pub fn is_header(selector: &str) -> bool {
    selector.starts_with("x-amz-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_are_in_the_order_of_the_operations() {
        for (at, row) in ROWS.iter().enumerate() {
            assert_eq!(row.operation as usize, at, "{}", row.name);
        }
    }

    /// A row after one that matches all of its requests would never be reached.
    #[test]
    fn no_row_hides_a_later_one() {
        for (at, later) in ROWS.iter().enumerate() {
            for earlier in &ROWS[..at] {
                let covers = (earlier.target == later.target || earlier.target == Target::Any)
                    && earlier.method == later.method
                    && earlier
                        .selectors
                        .iter()
                        .all(|selector| later.selectors.contains(selector));
                assert!(!covers, "{} hides {}", earlier.name, later.name);
            }
        }
    }
}
