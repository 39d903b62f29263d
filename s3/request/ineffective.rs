//! Rejects protective input that would have no effect: a condition, a lock or a version id that the operation does not
//! evaluate. Ignoring such input would let a request succeed without the protection that its sender relies on.
//!
//! [`super::inputs`] rejects the headers and parameters that request an unsupported feature.

use std::sync::LazyLock;

use super::condition;
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::{CONDITIONS, Method, RequestHead};
use crate::http::time;
use crate::http::uri::{self, Plus};
use crate::operation::{Operation, ROWS, Row};

/// The prefixes of the `x-amz-*` headers whose lines form one list. For any other header, only the
/// first line is read.
const LIST_HEADER_PREFIXES: [&str; 7] = [
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-none-match",
    "x-amz-grant-",
    "x-amz-meta-",
    "x-amz-object-attributes",
    "x-amz-optional-object-attributes",
    "x-amz-trailer",
];

/// The prefixes of the `x-amz-*` headers that protect an object.
const PROTECTIVE_PREFIXES: [&str; 6] = [
    "x-amz-bucket-object-lock-",
    "x-amz-copy-source-if-",
    "x-amz-expected-bucket-owner",
    "x-amz-if-match-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
];

/// The parameters that narrow a write to a version, a part or a subresource. Without them, the
/// write replaces or deletes the whole object or bucket.
static NARROWING_PARAMETERS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let mut names: Vec<_> = ROWS
        .iter()
        .filter_map(Row::subresource)
        .chain(["partNumber", "versionId"])
        .collect();
    names.sort_unstable();
    names.dedup();
    names
});

/// Fails if the request has protective input that `operation` would ignore.
///
/// # Errors
/// Returns NotImplemented for a condition that the operation does not evaluate, and InvalidArgument for input in the
/// wrong form or place.
pub fn refuse(head: &RequestHead, operation: Operation) -> S3Result<()> {
    refuse_headers(head, operation)?;
    refuse_parameters(head, operation)
}

fn refuse_headers(head: &RequestHead, operation: Operation) -> S3Result<()> {
    for (name, value) in head.feature_headers() {
        if has_one_value(name) && head.header(&String::from_utf8_lossy(name)) != Some(value) {
            // A signature covers the lines joined with commas, but only the first line is read. The holder of a
            // presigned URL could therefore cut a signed value short by splitting it at a comma.
            return Err(invalid(
                name,
                "is sent twice with different values: send it once",
            ));
        }

        if !is_evaluated(name, operation) {
            let name = String::from_utf8_lossy(name);
            return Err(Code::NotImplemented
                .with(format!(
                    "{} does not evaluate the header {name}: remove it.",
                    operation.name()
                ))
                .field("Header", name));
        }

        if is_if_none_match(name) && !is_read(operation) && condition::is_empty_list(value) {
            return Err(invalid(
                name,
                "is empty, so the condition would always be true: send * or an ETag",
            ));
        }
        if is_protective_date(name) && time::parse_http_date(value).is_none() {
            return Err(invalid(
                name,
                "is not an HTTP date, such as Sun, 06 Nov 1994 08:49:37 GMT",
            ));
        }
    }
    Ok(())
}

fn refuse_parameters(head: &RequestHead, operation: Operation) -> S3Result<()> {
    for (name, value) in head.query().pairs() {
        // A name with a broken escape cannot be an S3 parameter.
        let Ok(name) = uri::decode(name, Plus::Space) else {
            continue;
        };

        // The parameters of a presigned URL have already been converted to headers, so this rejects only other
        // requests.
        if is_protective(&name) && head.header(&String::from_utf8_lossy(&name)).is_none() {
            return Err(invalid(
                &name,
                "is allowed as a query parameter only in a presigned URL: send it as a header",
            ));
        }

        // A read that ignores a parameter destroys nothing.
        if is_read(operation) {
            continue;
        }
        if *name == *b"versionId" && !value.is_empty() && !operation.takes_version() {
            return Err(invalid(
                &name,
                &format!("is not a parameter of {}: remove it", operation.name()),
            ));
        }
        if let Some(correct_name) = corrected_parameter(&name) {
            return Err(invalid(
                &name,
                &format!("is not a parameter of S3: write {correct_name}"),
            ));
        }
    }
    Ok(())
}

/// If `name` is a misspelling of a narrowing parameter, returns the correct spelling. A misspelling differs only in
/// case, hyphens and underscores.
fn corrected_parameter(name: &[u8]) -> Option<&'static str> {
    // This is longer than every parameter, and limits the time that the comparisons take.
    const NAME_BYTES_MAX: usize = 32;
    if name.len() > NAME_BYTES_MAX {
        return None;
    }

    let correct_name = NARROWING_PARAMETERS
        .iter()
        .find(|parameter| normalised_name(parameter.as_bytes()).eq(normalised_name(name)))?;
    (correct_name.as_bytes() != name).then_some(correct_name)
}

fn normalised_name(name: &[u8]) -> impl Iterator<Item = u8> {
    name.iter()
        .filter(|byte| !matches!(byte, b'-' | b'_'))
        .map(u8::to_ascii_lowercase)
}

fn invalid(name: &[u8], why: &str) -> S3Error {
    let name = String::from_utf8_lossy(name);
    Code::InvalidArgument
        .with(format!("{name} {why}."))
        .field("ArgumentName", name)
}

fn is_named(name: &[u8], other: &str) -> bool {
    name.eq_ignore_ascii_case(other.as_bytes())
}

fn starts_with(name: &[u8], prefix: &str) -> bool {
    name.get(..prefix.len())
        .is_some_and(|name_start| is_named(name_start, prefix))
}

fn is_read(operation: Operation) -> bool {
    matches!(operation.row().method, Method::Get | Method::Head)
}

fn has_one_value(name: &[u8]) -> bool {
    if starts_with(name, "x-amz-") {
        return !LIST_HEADER_PREFIXES
            .iter()
            .any(|start| starts_with(name, start));
    }
    is_named(name, "content-type")
        || is_named(name, "content-md5")
        || is_named(name, "if-unmodified-since")
}

fn is_protective(name: &[u8]) -> bool {
    CONDITIONS.iter().any(|condition| is_named(name, condition))
        || PROTECTIVE_PREFIXES
            .iter()
            .any(|start| starts_with(name, start))
}

fn is_if_none_match(name: &[u8]) -> bool {
    is_named(name, "if-none-match") || is_named(name, "x-amz-copy-source-if-none-match")
}

/// Whether a header must contain a valid date. If-Modified-Since on a read only saves a download,
/// so an invalid date there is ignored (RFC 9110, 13.1.3).
fn is_protective_date(name: &[u8]) -> bool {
    is_named(name, "if-unmodified-since")
        || is_named(name, "x-amz-copy-source-if-unmodified-since")
        || is_named(name, "x-amz-copy-source-if-modified-since")
}

/// Whether the operation evaluates a conditional header. True for every header that is not a
/// condition.
fn is_evaluated(name: &[u8], operation: Operation) -> bool {
    use Operation::{
        CompleteMultipartUpload, CopyObject, CreateMultipartUpload, DeleteObject, GetObject,
        GetObjectAttributes, HeadObject, PutObject, UploadPartCopy,
    };
    let reads_object = matches!(operation, GetObject | HeadObject | GetObjectAttributes);
    let writes_object = matches!(
        operation,
        PutObject | CopyObject | CreateMultipartUpload | CompleteMultipartUpload | DeleteObject
    );

    // Caches add If-None-Match and If-Modified-Since to any read. Ignoring them there is harmless, because the client
    // just gets a full response.
    if is_named(name, "if-match") {
        reads_object || writes_object
    } else if is_named(name, "if-none-match") {
        is_read(operation) || writes_object
    } else if is_named(name, "if-modified-since") {
        is_read(operation)
    } else if is_named(name, "if-unmodified-since") {
        reads_object
    } else if starts_with(name, "x-amz-copy-source-if-") {
        matches!(operation, CopyObject | UploadPartCopy)
    } else if is_named(name, "x-amz-copy-source-range") {
        operation == UploadPartCopy
    } else {
        true
    }
}
