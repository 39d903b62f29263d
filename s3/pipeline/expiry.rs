//! The response headers that announce when a lifecycle rule expires an object or aborts an upload
//! (AWS, "Expiring objects").

use raft::state::record::{Lifecycle, Position, VersionRecord};

use super::Exchange;
use crate::http::response::ResponseHead;
use crate::http::time::{LAST_SECOND, http_date};
use crate::http::uri::{self, EncodeSet};

/// Writes `x-amz-expiration` if a rule expires the current version of the request's key.
pub(crate) fn write_expiration_header(
    ex: &Exchange<'_, '_>,
    version: &VersionRecord,
    lines: &mut ResponseHead<'_>,
) {
    let position = Position::Current { is_only: false };
    if let Some((lifecycle, key)) = lifecycle_and_key(ex)
        && let Some((due_ms, rule)) = lifecycle.expiry(key, version, position)
    {
        let mut id = Vec::new();
        uri::encode_into(rule.id.as_bytes(), EncodeSet::Unreserved, &mut id);
        lines.pieces(
            "x-amz-expiration",
            &[
                b"expiry-date=\"",
                &date(due_ms),
                b"\", rule-id=\"",
                &id,
                b"\"",
            ],
        );
    }
}

/// Writes the headers that say when a rule aborts an upload of the request's key.
pub(crate) fn write_abort_headers(
    ex: &Exchange<'_, '_>,
    created_ms: u64,
    lines: &mut ResponseHead<'_>,
) {
    if let Some((lifecycle, key)) = lifecycle_and_key(ex)
        && let Some((due_ms, rule)) = lifecycle.upload_expiry(key, created_ms)
    {
        lines
            .header("x-amz-abort-date", date(due_ms))
            .header("x-amz-abort-rule-id", &rule.id);
    }
}

/// Returns the lifecycle rules of the request's bucket, and the request's key. Returns `None` if the bucket has no
/// rules, or if the request addresses a view of the bucket.
fn lifecycle_and_key<'a>(ex: &'a Exchange<'_, '_>) -> Option<(&'a Lifecycle, &'a str)> {
    let lifecycle = ex.access.bucket.as_ref()?.record.lifecycle.as_ref()?;
    let key = ex.route.key.as_ref()?;
    ex.access
        .view
        .is_none()
        .then_some((lifecycle, key.as_str()))
}

fn date(ms: u64) -> [u8; 29] {
    http_date((ms / 1000).min(LAST_SECOND))
}
