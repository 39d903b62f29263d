//! The handler for the S3 operations that Hamster does not implement.

use crate::conn::Reply;
use crate::error::S3Result;
use crate::pipeline::Exchange;

/// Returns a NotImplemented error that names the operation.
pub(crate) async fn not_implemented(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    Err(ex.route.operation.not_implemented())
}
