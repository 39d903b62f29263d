//! The headers with which a version that is copied from another server keeps its modification time and its place among
//! the key's versions. `hamster import` sends `x-amz-hamster-import`, and replication sends `x-amz-hamster-replica`.
//! Their values have the form of a query string:
//!
//! | operation | value | effect |
//! |---|---|---|
//! | PutObject, CompleteMultipartUpload, DeleteObject | `modified=MS`, `null` for a null version, `follows=ID`, and for a replica `id=ID` and `alias=ID` | see [`Import`] |
//! | PutObjectTagging, PutObjectLegalHold | `modified=MS`, for a replica | see `ChangeVersion::as_of_ms` |
//! | DeleteObject with a version id | any, for a replica | removes a delete marker, without `s3:DeleteObjectVersion` |
//! | CreateMultipartUpload | `mark=HEX` | the upload's id ends with `ff` and these 7 bytes, by which a later run finds it |
//! | HeadBucket | any | the response has the header too; see [`ReplicaBucket`](crate::replica::ReplicaBucket) |
//!
//! Only an administrator may import, because a backdated version makes lifecycle rules expire its predecessor early,
//! and escapes the default retention. A replica has neither effect, so it needs only `s3:ReplicateObject`, or
//! `s3:ReplicateDelete` for a delete marker.

use raft::state::command::{CommandKind, Import, Precondition, Selector};
use raft::state::record::Bytes16;

use super::Exchange;
use super::authorise::Check;
use super::lookup::parse_version_id;
use crate::error::{Code, S3Error, S3Result};
use crate::http::time::LAST_SECOND;
use crate::http::uri::Query;
use crate::iam::access::{Object, Reason};
use crate::iam::action::Action;
use crate::iam::principal::Principal;
use crate::operation::Operation;
use crate::{IMPORT_HEADER, REPLICA_HEADER};

/// How far a replica's modification time may be ahead of the node's clock. The time of a signature has the same limit.
const REPLICA_AHEAD_MS_MAX: u64 = 15 * 60 * 1000;
/// How far the time in a replica's version id may be ahead of the node's clock. The limit is generous, because version
/// 0.3 advanced a key's ids by six hours with each slow copy. There must be a limit, because the version takes
/// precedence over everything that other sites write until that time.
const REPLICA_ID_AHEAD_MS_MAX: u64 = 7 * 24 * 3600 * 1000;

/// The value of one of the two headers.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'r> {
    values: Query<'r>,
    pub(crate) is_replica: bool,
}

impl Fields<'_> {
    fn invalid(self) -> S3Error {
        let name = if self.is_replica {
            REPLICA_HEADER
        } else {
            IMPORT_HEADER
        };
        Code::InvalidArgument.field("ArgumentName", name)
    }

    /// Returns the time in the field `modified`, in milliseconds since 1970.
    fn modified_ms(self, now_ms: u64) -> S3Result<u64> {
        let text = self.values.get("modified")?;
        let modified_ms = text
            .and_then(|text| text.parse().ok())
            .filter(|ms| *ms < LAST_SECOND * 1000)
            .ok_or_else(|| self.invalid())?;
        if self.is_replica && modified_ms > now_ms + REPLICA_AHEAD_MS_MAX {
            return Err(from_the_future());
        }
        Ok(modified_ms)
    }

    /// Returns the id in a field, if the field is present.
    fn id(self, name: &str) -> S3Result<Option<Bytes16>> {
        let Some(text) = self.values.get(name)? else {
            return Ok(None);
        };
        let id = Bytes16::from_hex(&text).filter(|id| *id != Bytes16::default());
        id.map(Some).ok_or_else(|| self.invalid())
    }
}

fn from_the_future() -> S3Error {
    Code::InvalidArgument
        .with("The version's time is in the future. Check the clocks of both sites.")
}

/// Returns the fields of the import or replica header, if the request has one. Always read these headers through this
/// function, which also authorises them. A single check before the dispatch would not be enough, because a form's
/// fields become headers only after the dispatch.
///
/// # Errors
/// Fails if the caller may not send the header, or if the operation does not accept it.
pub(crate) fn fields<'r>(ex: &Exchange<'r, '_>) -> S3Result<Option<Fields<'r>>> {
    use Operation::{
        CompleteMultipartUpload, CreateMultipartUpload, DeleteObject, HeadBucket, PutObject,
        PutObjectLegalHold, PutObjectTagging,
    };

    let (value, is_replica) = match (
        ex.head.header(IMPORT_HEADER),
        ex.head.header(REPLICA_HEADER),
    ) {
        (None, None) => return Ok(None),
        (Some(value), None) => (value, false),
        (None, Some(value)) => (value, true),
        (Some(_), Some(_)) => {
            return Err(Code::InvalidArgument.field("ArgumentName", REPLICA_HEADER));
        }
    };
    let fields = Fields {
        values: Query::new(value),
        is_replica,
    };

    if is_replica {
        authorise_replica(ex)?;
    } else {
        authorise_import(ex)?;
    }

    let takes_header = matches!(
        ex.route.operation,
        PutObject | CompleteMultipartUpload | DeleteObject | CreateMultipartUpload | HeadBucket
    ) || (is_replica
        && matches!(ex.route.operation, PutObjectTagging | PutObjectLegalHold));
    if !takes_header {
        return Err(fields.invalid());
    }
    Ok(Some(fields))
}

fn authorise_import(ex: &Exchange<'_, '_>) -> S3Result<()> {
    if !ex.access.principal.is_administrator() {
        return Err(Code::AccessDenied
            .with("An import needs the root credentials, or an admin key without a policy."));
    }
    Ok(())
}

fn authorise_replica(ex: &Exchange<'_, '_>) -> S3Result<()> {
    if ex.access.principal == Principal::Anonymous {
        return Err(Code::AccessDenied.into());
    }

    match ex.route.operation {
        Operation::HeadBucket if ex.may_act_on_some_object(Action::REPLICATE_OBJECT) => {}
        Operation::DeleteObject => ex.require(&ex.check(Action::REPLICATE_DELETE))?,
        _ => ex.require(&ex.check(Action::REPLICATE_OBJECT))?,
    }
    Ok(())
}

/// Whether a request that addresses a version id was sent by replication to remove a delete marker.
pub(crate) fn removes_marker(ex: &Exchange<'_, '_>) -> bool {
    ex.route.operation == Operation::DeleteObject && ex.head.header(REPLICA_HEADER).is_some()
}

/// Fails if a policy statement denies `s3:DeleteObjectVersion`. Replication needs no Allow for that action to remove a
/// delete marker, but a Deny still applies.
pub(crate) fn check_deny_of_removal(ex: &Exchange<'_, '_>) -> S3Result<()> {
    ex.with_operation_check(Object::Missing, |check| {
        let action = Action::DELETE_OBJECT_VERSION;
        let check = Check { action, ..check };
        if matches!(ex.decide(&check).reason, Reason::Statement(..)) {
            return ex.require(&check);
        }
        Ok(())
    })
}

/// Fails unless the version that replication wants to remove is a delete marker. The version must be selected by its
/// id: the null version, unlike any other, could turn into an object before the commit.
pub(crate) async fn check_marker(ex: &Exchange<'_, '_>, selector: &Selector) -> S3Result<()> {
    fields(ex)?;
    ex.read_barrier().await?;
    check_deny_of_removal(ex)?;

    let _permit = ex.admit_lookup(selector).await?;
    let version = ex
        .service
        .metadata
        .resolve_after_barrier(ex.bucket()?, ex.key()?, selector.clone())
        .await?;
    match (selector, version) {
        (Selector::Id(_), Some(version)) if version.is_delete_marker() => Ok(()),
        (Selector::Id(_), None) => Err(Code::NoSuchVersion.into()),
        _ => Err(Code::AccessDenied
            .with("s3:ReplicateDelete removes only delete markers that have an id.")),
    }
}

/// Adds the fields of the import or replica header, if the request has one, to the request's precondition. They are not
/// conditions, but [`Precondition`] is the part of the command that carries them to apply.
pub(crate) fn add_to(
    ex: &Exchange<'_, '_>,
    precondition: Option<Precondition>,
) -> S3Result<Option<Precondition>> {
    let Some(fields) = fields(ex)? else {
        return Ok(precondition);
    };

    let values = fields.values;
    let mut import = Import {
        modified_ms: fields.modified_ms(ex.now_ms)?,
        is_null: values.has("null"),
        follows: values
            .get("follows")?
            .map(|id| parse_version_id(&id))
            .transpose()?,
        ..Import::default()
    };
    if fields.is_replica {
        let id = fields.id("id")?.ok_or_else(|| fields.invalid())?;
        if id.unix_ms() > ex.now_ms + REPLICA_ID_AHEAD_MS_MAX {
            return Err(from_the_future());
        }
        import.replica_id = Some(id);
        import.replica_alias = fields.id("alias")?;
    }

    Ok(Some(Precondition {
        import: Some(Box::new(import)),
        ..precondition.unwrap_or_default()
    }))
}

/// Returns the key and the import of a write that adds a replica.
pub(crate) fn replica_of(write: &mut CommandKind) -> Option<(&str, &mut Import)> {
    let (key, precondition) = match write {
        CommandKind::PutVersion(put) => (&put.key, &mut put.precondition),
        CommandKind::DeleteVersion(delete) => (&delete.key, &mut delete.precondition),
        CommandKind::CompleteUpload(complete) => (&complete.key, &mut complete.precondition),
        _ => return None,
    };
    let import = precondition.as_mut()?.import.as_deref_mut()?;
    import.replica_id.is_some().then_some((key, import))
}

/// Sets `import.follows` of a replica to the next newer version of its key. Apply needs this hint to place the replica,
/// because it searches only a few versions itself.
pub(crate) async fn find_place(
    ex: &Exchange<'_, '_>,
    key: &str,
    import: &mut Import,
) -> S3Result<()> {
    let metadata = &ex.service.metadata;
    let bucket = ex.bucket()?;
    let id = import.replica_id.unwrap_or_default();

    // Most replicas become the newest version, and need no search.
    let newest = metadata.resolve_after_barrier(bucket, key, Selector::Current(true));
    if newest.await?.is_none_or(|newest| newest.version_id <= id) {
        return Ok(());
    }

    let hint = match import.follows {
        Some(Selector::Id(hint)) => Some(hint),
        _ => None,
    };
    let newer = ex.scan(metadata.next_newer_version(bucket, key, id, hint));
    import.follows = newer.await?.map(Selector::Id);
    Ok(())
}

/// For a request from replication, returns the time at which the original version had the tags or the legal hold that
/// the request sets.
pub(crate) fn as_of_ms(ex: &Exchange<'_, '_>) -> S3Result<Option<u64>> {
    fields(ex)?
        .map(|fields| fields.modified_ms(ex.now_ms))
        .transpose()
}

/// Returns the id of a new upload. If the request has the import or replica header, the id ends with that header's
/// `mark`. Such an id has `ff` in byte 8, which no UUID has.
pub(crate) fn upload_id(ex: &Exchange<'_, '_>) -> S3Result<Bytes16> {
    let mut id = ex.service.new_id(ex.now_ms);
    if let Some(fields) = fields(ex)? {
        id[8] = 0xff;
        let mark = fields.values.get_raw("mark").unwrap_or_default();
        hex::decode_to_slice(mark, &mut id[9..]).map_err(|_| fields.invalid())?;
    }
    Ok(id.into())
}
