//! The header `x-amz-hamster-import`, with which `hamster import` keeps the history of another
//! server. Its value has the form of a query string:
//!
//! | operation | value | effect |
//! |---|---|---|
//! | PutObject, CompleteMultipartUpload, DeleteObject | `modified=MS&follows=ID`, and `null` for a null version | see [`Import`] |
//! | CreateMultipartUpload | `mark=HEX` | the upload's id ends with `ff` and these 7 bytes, by which a later run finds it |
//! | HeadBucket | any | the response has the header too |
//!
//! Only an administrator may send it: a backdated version makes lifecycle rules expire its
//! predecessor early.

use raft::state::command::{Import, Precondition};
use raft::state::generation::IMPORT_GENERATION;
use raft::state::record::Bytes16;

use super::Exchange;
use super::lookup::parse_version_id;
use crate::IMPORT_HEADER;
use crate::error::{Code, S3Error, S3Result};
use crate::http::time::LAST_SECOND;
use crate::http::uri::Query;
use crate::operation::Operation;

/// Returns the fields of the header, if the request has it. Always read the header through this
/// function: a form's fields become headers only after the dispatch, so one check before the
/// dispatch would miss them.
///
/// # Errors
/// The caller, the operation or the cluster's generation does not allow the header.
pub(crate) fn fields<'r>(ex: &Exchange<'r, '_>) -> S3Result<Option<Query<'r>>> {
    use Operation::{
        CompleteMultipartUpload, CreateMultipartUpload, DeleteObject, HeadBucket, PutObject,
    };
    let Some(value) = ex.head.header(IMPORT_HEADER) else {
        return Ok(None);
    };
    if !ex.access.principal.is_administrator() {
        return Err(Code::AccessDenied
            .with("An import needs the root credential, or an admin key without a policy."));
    }
    if ex.service.metadata.generation() < IMPORT_GENERATION {
        return Err(Code::NotImplemented.with("An import needs every node to be upgraded first."));
    }
    let takes_header = matches!(
        ex.route.operation,
        PutObject | CompleteMultipartUpload | DeleteObject | CreateMultipartUpload | HeadBucket
    );
    if !takes_header {
        return Err(invalid_header());
    }
    Ok(Some(Query::new(value)))
}

fn invalid_header() -> S3Error {
    Code::InvalidArgument.field("ArgumentName", IMPORT_HEADER)
}

/// Adds the request's import, if it has one, to its precondition.
pub(crate) fn add_to(
    ex: &Exchange<'_, '_>,
    precondition: Option<Precondition>,
) -> S3Result<Option<Precondition>> {
    let Some(fields) = fields(ex)? else {
        return Ok(precondition);
    };
    let modified_ms = fields.get("modified")?.and_then(|text| text.parse().ok());
    let import = Import {
        modified_ms: modified_ms
            .filter(|ms| *ms < LAST_SECOND * 1000)
            .ok_or_else(invalid_header)?,
        is_null: fields.has("null"),
        follows: fields
            .get("follows")?
            .map(|id| parse_version_id(&id))
            .transpose()?,
        replica_id: None,
    };
    Ok(Some(Precondition {
        import: Some(Box::new(import)),
        ..precondition.unwrap_or_default()
    }))
}

/// Returns the id of a new upload. A marked id has `ff` in byte 8, which no UUID has.
pub(crate) fn upload_id(ex: &Exchange<'_, '_>) -> S3Result<Bytes16> {
    let mut id = ex.service.new_id(ex.now_ms);
    if let Some(fields) = fields(ex)? {
        id[8] = 0xff;
        let mark = fields.get_raw("mark").unwrap_or_default();
        hex::decode_to_slice(mark, &mut id[9..]).map_err(|_| invalid_header())?;
    }
    Ok(id.into())
}
