//! The operations on a bucket: CreateBucket, HeadBucket, DeleteBucket and GetBucketLocation here,
//! and one module for each sub-resource.

pub(super) mod control;
pub(crate) mod cors;
pub(super) mod encryption;
pub(super) mod lifecycle;
pub(super) mod listen;
pub(super) mod notification;
pub(super) mod object_lock;
pub(super) mod ownership;
pub(super) mod policy;
pub(super) mod replication;
pub(super) mod storage_class;
pub(super) mod tagging;
pub(super) mod unconfigured;
pub(super) mod versioning;
pub(super) mod website;

use raft::state::command::{CommandKind, CreateBucket, Outcome};
use raft::state::record::{Ownership, Versioning};

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::iam::access::arn;
use crate::iam::acl::Acl;
use crate::limits::LIST_KEYS_MAX;
use crate::pipeline::commit::ATTEMPTS_MAX;
use crate::pipeline::listing::Listing;
use crate::pipeline::write_checks::authorise_settings;
use crate::pipeline::{Exchange, import, outcome, xml_body};
use crate::xml;

/// Handles CreateBucket (AWS, "CreateBucket").
pub(crate) async fn create(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let own_region = ex.service.region();
    let (region, tags) = xml::request::create_bucket(&document).await?;
    if let Some(region) = region
        && region != own_region
        && !ex.service.settings.accepts_any_region
    {
        return Err(Code::IllegalLocationConstraintException.with(format!(
            "The {region} location constraint is incompatible for the region specific endpoint \
             this request was sent to."
        )));
    }

    let name = ex.bucket()?.to_owned();
    let location = format!("/{name}");
    let locks = ex.head.header("x-amz-bucket-object-lock-enabled");
    let object_lock = locks.is_some_and(|value| value.eq_ignore_ascii_case(b"true"));
    let ownership = requested_ownership(ex)?;
    let default_ownership = ex.service.metadata.settings().default_ownership();
    let dialect = ex.access.dialect;
    let grants = if dialect.ignores_acl(ownership.unwrap_or(default_ownership)) {
        0
    } else {
        Acl::from_head(ex.head)?.unwrap_or_default().grants
    };

    let create = CreateBucket {
        name,
        owner: OWNER.id.to_owned(),
        object_lock,
        tags,
        ownership: ownership.map(Into::into),
        grants,
        history_window_s: None,
    };

    let has_settings = authorise_settings(ex, &create)?;
    match ex.commit(CommandKind::CreateBucket(create)).await {
        Err(error) if error.code() == Code::AccessControlListNotSupported => {
            return Err(Code::InvalidBucketAclWithObjectOwnership.into());
        }
        Err(error) if error.code() == Code::QuotaExceeded => {
            return Err(Code::QuotaExceeded.with(
                "The tenant has reached its quota of buckets or bytes. Delete a bucket, or ask an \
                 operator to raise the quota.",
            ));
        }
        // In us-east-1, creating a bucket that the caller already owns succeeds (AWS,
        // "CreateBucket"), unless the request has settings, which would not be applied.
        Err(error)
            if error.code() == Code::BucketAlreadyOwnedByYou
                && own_region == "us-east-1"
                && !has_settings => {}
        Err(error) => return Err(error),
        Ok(_) => {}
    }

    let mut reply = Reply::empty(200);
    reply
        .lines()
        .header("Location", location)
        .header("x-amz-bucket-arn", arn(ex.bucket()?, None));
    Ok(reply)
}

/// Parses `x-amz-object-ownership` into the ownership to store with a new bucket.
fn requested_ownership(ex: &Exchange<'_, '_>) -> S3Result<Option<Ownership>> {
    const HEADER: &str = "x-amz-object-ownership";
    let Some(name) = ex.head.header_str(HEADER) else {
        return Ok(None);
    };
    let Some(ownership) = xml::acl::ownership_named(name) else {
        return Err(Code::InvalidArgument
            .with(format!("Invalid {HEADER} header: {name}"))
            .field("ArgumentName", HEADER));
    };
    Ok(Some(ownership))
}

/// Handles HeadBucket (AWS, "HeadBucket").
pub(crate) async fn head(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;

    let mut reply = Reply::empty(200);
    reply
        .lines()
        .header("x-amz-bucket-region", ex.service.region())
        .header("x-amz-bucket-arn", arn(ex.bucket()?, None))
        .header("x-amz-access-point-alias", "false");

    match import::fields(ex)? {
        Some(fields) if fields.is_replica => {
            let description = crate::pipeline::replication::describe(ex, &bucket).await?;
            reply
                .lines()
                .header(crate::REPLICA_HEADER, description.to_string());
        }
        Some(_) => {
            reply.lines().header(crate::IMPORT_HEADER, "supported");
        }
        None => {}
    }
    Ok(reply)
}

/// Handles DeleteBucket (AWS, "DeleteBucket").
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let name = ex.bucket()?.to_owned();

    // The delete scans the bucket and holds a page of its uploads in memory, so it is admitted like a listing.
    let _listing = Listing::admit(ex, LIST_KEYS_MAX).await?;
    let admission = &ex.service.admission;
    let _in_flight = admission
        .admit_command_bytes(ex.share(), ex.bucket_bytes())
        .await?;

    if ex.is_authorisation_due() {
        ex.renew_authorisation().await?;
    }

    for _ in 0..ATTEMPTS_MAX {
        let authority = ex.authority();
        let metadata = &ex.service.metadata;
        match metadata
            .delete_bucket(&name, &authority, &ex.actor())
            .await?
        {
            Outcome::Stale(_) => ex.authorise_after_change().await?,
            Outcome::BucketNotEmpty
                if ex.bucket_record().await?.versioning() != Versioning::Unversioned =>
            {
                return Err(Code::BucketNotEmpty.with(
                    "The bucket you tried to delete is not empty. You must delete all versions in the bucket.",
                ));
            }
            other => return outcome::to_result(other).map(|_| Reply::empty(204)),
        }
    }
    Err(outcome::permissions_keep_changing())
}

/// Handles GetBucketLocation (AWS, "GetBucketLocation").
pub(crate) async fn location(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    let region = ex.service.region();
    Ok(Reply::xml(|out| xml::list::location(&region, out)))
}
