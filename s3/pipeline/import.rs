//! The headers with which a version keeps its history from another server: `x-amz-hamster-import`, which `hamster import`
//! sends, and `x-amz-hamster-replica`, which replication sends. Their values have the form of a query string:
//!
//! | operation | value | effect |
//! |---|---|---|
//! | PutObject, CompleteMultipartUpload, DeleteObject | `modified=MS`, `null` for a null version, `follows=ID`, and for a replica `id=ID` and `alias=ID` | see [`Import`] |
//! | PutObjectTagging, PutObjectLegalHold | `modified=MS`, for a replica | see `ChangeVersion::as_of_ms` |
//! | DeleteObject with a version id | any, for a replica | removes a delete marker, without `s3:DeleteObjectVersion` |
//! | CreateMultipartUpload | `mark=HEX` | the upload's id ends with `ff` and these 7 bytes, by which a later run finds it |
//! | HeadBucket | any | the response has the header too; see [`ReplicaBucket`](crate::replica::ReplicaBucket) |
//!
//! Only an administrator may import: a backdated version makes lifecycle rules expire its predecessor early, and escapes the
//! default retention. A replica does neither, so it needs only `s3:ReplicateObject`, or `s3:ReplicateDelete` for a delete marker.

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

/// A replica's time may be this far ahead of the node's clock, like that of a signature.
const REPLICA_AHEAD_MS_MAX: u64 = 15 * 60 * 1000;
/// A replica's id may be this far ahead, because version 0.3 moved a key's ids on by six hours with each slow copy. There must be
/// a limit: the id takes precedence over all that other sites write until then.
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

    /// Returns the time in the field `modified`, milliseconds since 1970.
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

/// Returns the fields of the header, if the request has one. Always read the header through this
/// function: a form's fields become headers only after the dispatch, so one check before the
/// dispatch would miss them.
///
/// # Errors
/// The caller or the operation does not allow the header.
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
            .with("An import needs the root credential, or an admin key without a policy."));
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

/// Whether a request that names a version is replication's removal of a delete marker.
pub(crate) fn removes_marker(ex: &Exchange<'_, '_>) -> bool {
    ex.route.operation == Operation::DeleteObject && ex.head.header(REPLICA_HEADER).is_some()
}

/// Fails if a statement denies the deletion of versions. The removal of a marker needs no Allow for that action.
pub(crate) fn check_deny_of_removal(ex: &Exchange<'_, '_>) -> S3Result<()> {
    ex.with_own_check(Object::Missing, |check| {
        let action = Action::DELETE_OBJECT_VERSION;
        let check = Check { action, ..check };
        if matches!(ex.decide(&check).reason, Reason::Statement(..)) {
            return ex.require(&check);
        }
        Ok(())
    })
}

/// Fails unless the version of such a request is a delete marker. Only a null version can turn into an object.
pub(crate) async fn check_marker(ex: &Exchange<'_, '_>, selector: &Selector) -> S3Result<()> {
    fields(ex)?;
    ex.read_barrier().await?;
    check_deny_of_removal(ex)?;
    let _permit = ex.admit_lookup(selector).await?;
    let version = ex
        .service
        .metadata
        .resolve_local(ex.bucket()?, ex.key()?, selector.clone())
        .await?;
    match (selector, version) {
        (Selector::Id(_), Some(version)) if version.is_delete_marker() => Ok(()),
        (Selector::Id(_), None) => Err(Code::NoSuchVersion.into()),
        _ => Err(Code::AccessDenied
            .with("s3:ReplicateDelete removes only delete markers that have an id.")),
    }
}

/// Adds the request's import, if it has one, to its precondition.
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

/// Sets the hint of a replica to the version below which it belongs, because apply passes only a few versions.
pub(crate) async fn find_place(
    ex: &Exchange<'_, '_>,
    key: &str,
    import: &mut Import,
) -> S3Result<()> {
    let metadata = &ex.service.metadata;
    let bucket = ex.bucket()?;
    let id = import.replica_id.unwrap_or_default();

    // Most replicas become the newest version, and need no search.
    let newest = metadata.resolve_local(bucket, key, Selector::Current(true));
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

/// Returns the time at which the original had the tags or the legal hold of the request, if replication sends it.
pub(crate) fn as_of_ms(ex: &Exchange<'_, '_>) -> S3Result<Option<u64>> {
    fields(ex)?
        .map(|fields| fields.modified_ms(ex.now_ms))
        .transpose()
}

/// Returns the id of a new upload. A marked id has `ff` in byte 8, which no UUID has.
pub(crate) fn upload_id(ex: &Exchange<'_, '_>) -> S3Result<Bytes16> {
    let mut id = ex.service.new_id(ex.now_ms);
    if let Some(fields) = fields(ex)? {
        id[8] = 0xff;
        let mark = fields.values.get_raw("mark").unwrap_or_default();
        hex::decode_to_slice(mark, &mut id[9..]).map_err(|_| fields.invalid())?;
    }
    Ok(id.into())
}
