//! Reads a request to `POST /`, which carries its action and parameters as a form, and passes it to the security token
//! service or to the IAM API.

use super::{iam, sts};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::http::uri::QueryIndex;
use crate::pipeline::{Exchange, xml_body};
use crate::request::checksum::DeclaredDigests;

/// Handles all actions of both services. The parameters are in the body or in the query.
pub(crate) async fn call(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let body_bytes_max = if iam::is_signed_for_iam(ex.head) {
        iam::BODY_BYTES_MAX
    } else {
        sts::BODY_BYTES_MAX
    };
    let declared_length = ex.body.declared_length();
    if declared_length.is_none_or(|size| size > body_bytes_max) {
        return Err(Code::ValidationError.with(format!(
            "The request needs a Content-Length of at most {body_bytes_max}."
        )));
    }

    // The signature covers the body, so the body is read before the caller is known.
    let declared = DeclaredDigests::from_head(ex.head)?;
    let body = xml_body::read_with_digests(ex, &declared).await?;
    let raw_parameters = [&body[..], b"&", ex.head.query().raw()].concat();
    let mut index = QueryIndex::default();
    index.parse(&raw_parameters)?;
    let parameters = index.query(&raw_parameters);

    if iam::is_addressed(ex.head, parameters)? {
        iam::call(ex, &body, parameters).await
    } else {
        sts::call(ex, &body, parameters).await
    }
}
