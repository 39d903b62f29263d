//! ListBuckets, CreateBucket, HeadBucket, DeleteBucket and GetBucketLocation.

use raft::state::command::{CommandKind, CreateBucket, Outcome};
use raft::state::generation::TENANCY_GENERATION;
use raft::state::record::Ownership;

use super::commit::ATTEMPTS_MAX;
use super::list_params::{limit, read_token, write_token};
use super::{Exchange, OWNER, no_such_bucket, outcome, xml_body};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::access::arn;
use crate::iam::acl::Acl;
use crate::iam::action::Action;
use crate::xml;

/// The maximum number of buckets per page (AWS, "ListBuckets").
const PAGE_MAX: u32 = 10_000;

/// Handles ListBuckets (AWS, "ListBuckets").
pub(super) async fn list(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let max = limit(&query, "max-buckets", PAGE_MAX)?;
    if max == 0 {
        return Err(Code::InvalidArgument.with("max-buckets must be at least 1"));
    }
    let prefix = query.get("prefix")?;
    let region = query.get("bucket-region")?;
    // AWS documents an empty token here, but not for objects.
    let token = query
        .get("continuation-token")?
        .filter(|token| !token.is_empty());
    let marker = token.map(|token| read_token(&token)).transpose()?;
    let own_region = ex.service.region();
    let (buckets, more) = if region.as_deref().is_some_and(|region| region != own_region) {
        (Vec::new(), false)
    } else {
        let prefix = prefix.as_deref().unwrap_or_default();
        let marker = marker.as_deref().unwrap_or_default();
        ex.scan(
            ex.service
                .metadata
                .list_buckets(prefix, marker, max as usize),
        )
        .await?
    };
    let next = buckets
        .last()
        .filter(|_| more)
        .map(|bucket| write_token(&bucket.name));
    Ok(Reply::xml(|out| {
        xml::list::buckets(
            OWNER,
            prefix.as_deref(),
            &own_region,
            &buckets,
            next.as_deref(),
            out,
        );
    }))
}

/// Handles CreateBucket (AWS, "CreateBucket").
pub(super) async fn create(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let own_region = ex.service.region();
    let (region, tags) = xml::request::create_bucket(&document).await?;
    if let Some(region) = region.filter(|region| *region != own_region) {
        return Err(Code::IllegalLocationConstraintException.with(format!(
            "The {region} location constraint is incompatible for the region specific endpoint this request was sent to."
        )));
    }
    let name = ex.bucket()?.to_owned();
    let location = format!("/{name}");
    let locks = ex.head.header("x-amz-bucket-object-lock-enabled");
    let object_lock = locks.is_some_and(|value| value.eq_ignore_ascii_case(b"true"));
    let unknown = || Code::InvalidArgument.field("ArgumentName", "x-amz-object-ownership");
    let ownership = ex
        .head
        .header_str("x-amz-object-ownership")
        .map(|name| xml::acl::ownership_named(name).ok_or_else(unknown));
    let ownership = ownership.transpose()?;
    let Acl { grants, .. } = Acl::from_head(ex.head)?.unwrap_or_default();
    // A cluster that is being upgraded has no other ownership, and cannot store the choice.
    let is_implied = |it: &Ownership| {
        *it == Ownership::BucketOwnerEnforced
            && ex.service.metadata.generation() < TENANCY_GENERATION
    };
    let owner = OWNER.id.to_owned();
    let ownership = ownership.filter(|it| !is_implied(it)).map(Into::into);
    let create = CreateBucket {
        name,
        owner,
        object_lock,
        tags,
        ownership,
        grants,
    };
    let has_settings = authorise_settings(ex, &create)?;
    match ex.commit(CommandKind::CreateBucket(create)).await {
        Err(error) if error.code() == Code::AccessControlListNotSupported => {
            return Err(Code::InvalidBucketAclWithObjectOwnership.into());
        }
        // In us-east-1, creating a bucket that the caller already owns succeeds (AWS, "CreateBucket"), unless the
        // request has settings, which would not be applied.
        Err(error)
            if error.code() == Code::BucketAlreadyOwnedByYou
                && own_region == "us-east-1"
                && !has_settings => {}
        created => drop(created?),
    }
    let mut reply = Reply::empty(200);
    reply
        .lines()
        .header("Location", location)
        .header("x-amz-bucket-arn", arn(ex.bucket()?, None));
    Ok(reply)
}

/// Authorises each setting of a new bucket that needs an action of its own. Returns whether there is one.
pub(super) fn authorise_settings(ex: &Exchange<'_, '_>, create: &CreateBucket) -> S3Result<bool> {
    let has_acls = create
        .ownership
        .is_some_and(|it| it != i32::from(Ownership::BucketOwnerEnforced));
    let mut has_settings = false;
    for (action, is_needed) in [
        (
            Action::PUT_BUCKET_OBJECT_LOCK_CONFIGURATION,
            create.object_lock,
        ),
        (Action::PUT_BUCKET_VERSIONING, create.object_lock),
        (Action::TAG_RESOURCE, create.tags.is_some()),
        (Action::PUT_BUCKET_OWNERSHIP_CONTROLS, has_acls),
        (Action::PUT_BUCKET_ACL, create.grants != 0),
    ] {
        if is_needed {
            ex.require(&ex.check(action))?;
            has_settings = true;
        }
    }
    Ok(has_settings)
}

/// Handles HeadBucket (AWS, "HeadBucket").
pub(super) async fn head(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    let mut reply = Reply::empty(200);
    reply
        .lines()
        .header("x-amz-bucket-region", ex.service.region())
        .header("x-amz-bucket-arn", arn(ex.bucket()?, None))
        .header("x-amz-access-point-alias", "false");
    if super::import::fields(ex)?.is_some() {
        reply.lines().header(crate::IMPORT_HEADER, "supported");
    }
    Ok(reply)
}

/// Handles DeleteBucket (AWS, "DeleteBucket").
pub(super) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let name = ex.bucket()?.to_owned();
    let _in_flight = ex
        .service
        .admission
        .admit_command_bytes(ex.share(), ex.bucket_bytes())
        .await?;
    if ex.is_authorisation_due() {
        ex.renew_authorisation().await?;
    }
    for _ in 0..ATTEMPTS_MAX {
        match ex
            .service
            .metadata
            .delete_bucket(&name, ex.authority().as_ref())
            .await?
        {
            Outcome::Stale(_) => ex.authorise_after_change().await?,
            Outcome::NoSuchBucket => return Err(no_such_bucket(&name)),
            other => return outcome::to_result(other).map(|_| Reply::empty(204)),
        }
    }
    Err(outcome::permissions_keep_changing())
}

/// Handles GetBucketLocation (AWS, "GetBucketLocation").
pub(super) async fn location(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.existing_bucket().await?;
    let region = ex.service.region();
    Ok(Reply::xml(|out| xml::list::location(&region, out)))
}
