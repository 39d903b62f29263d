//! Maps a request to its S3 operation, by the table in [`crate::operation`].
//!
//! A request for a subresource, such as `?acl`, is never mistaken for a request for the bucket or object itself. If the
//! subresource does not support the HTTP method, the request is rejected. Parameters that select nothing are ignored,
//! as at AWS.
//!
//! S3 Control shares the port. Its paths look like those of a bucket named `v20180820`, so its requests are recognised
//! by [`ACCOUNT_HEADER`]. A bucket with that name therefore stays usable.

use crate::error::{Code, S3Error};
use crate::http::head::{Method, RequestHead};
use crate::http::uri::{self, Plus, Query};
use crate::iam::policy::S3_ARN;
use crate::name::{BucketName, ObjectKey};
use crate::operation::{self, Operation, ROWS, Row, Target, rows_for};

/// The header that every S3 Control request has, and that no S3 request has.
pub const ACCOUNT_HEADER: &str = "x-amz-account-id";
/// The start of every path of S3 Control.
const CONTROL_PATH: &[u8] = b"/v20180820/";

/// The operation and the resource of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Route {
    /// The bucket; `None` for operations on the service.
    pub bucket: Option<BucketName>,
    /// The key; `None` for operations on the service or a bucket.
    pub key: Option<ObjectKey>,
    pub operation: Operation,
    /// Whether the bucket came from the host name.
    pub virtual_host: bool,
}

impl Route {
    /// Routes a request. For each of `domains`, the host name `BUCKET.DOMAIN` selects a bucket.
    pub fn of(head: &RequestHead, domains: &[String]) -> Result<Route, S3Error> {
        if is_control(head) {
            return Route::of_control(head);
        }

        let host_bucket = bucket_of_host(head.host(), domains);
        let path = match head.path() {
            b"*" => b"/",
            path => path,
        };
        let path = path.strip_prefix(b"/").unwrap_or(path);
        let (bucket, key) = match host_bucket {
            Some(bucket) => (Some(bucket.as_bytes()), path),
            None => match memchr::memchr(b'/', path) {
                Some(slash) => (Some(&path[..slash]), &path[slash + 1..]),
                None => ((!path.is_empty()).then_some(path), &path[..0]),
            },
        };

        let bucket = match bucket {
            Some(raw) => Some(BucketName::parse(&uri::decode_str(raw, Plus::Literal)?)?),
            None => None,
        };
        let key = match key {
            b"" => None,
            raw => Some(ObjectKey::parse(uri::decode_str(raw, Plus::Literal)?)?),
        };

        let target = match (&bucket, &key) {
            (None, _) => Target::Service,
            (Some(_), None) => Target::Bucket,
            (Some(_), Some(_)) => Target::Object,
        };
        let operation =
            select(target, head.method(), head).map_err(|error| with_allow(error, target, head))?;
        Ok(Route {
            bucket,
            key,
            operation,
            virtual_host: host_bucket.is_some(),
        })
    }

    /// Routes an S3 Control request. Its host name begins with the account id, and never selects a bucket.
    #[cold]
    fn of_control(head: &RequestHead) -> Result<Route, S3Error> {
        let path = uri::decode_str(&head.path()[CONTROL_PATH.len()..], Plus::Literal)?;
        let resource = path.strip_prefix("tags/");
        let Some(bucket) = resource.and_then(|arn| arn.strip_prefix(S3_ARN)) else {
            return Err(Code::NotImplemented.with(format!(
                "Of S3 Control, Hamster implements only ListTagsForResource, TagResource and \
                 UntagResource, for the ARN of a bucket: {S3_ARN}NAME."
            )));
        };

        let operation = select(Target::Control, head.method(), head)
            .map_err(|error| with_allow(error, Target::Control, head))?;
        Ok(Route {
            bucket: Some(BucketName::parse(bucket)?),
            key: None,
            operation,
            virtual_host: false,
        })
    }
}

/// Whether a request is meant for S3 Control.
#[inline]
pub fn is_control(head: &RequestHead) -> bool {
    head.path().starts_with(CONTROL_PATH) && head.header(ACCOUNT_HEADER).is_some()
}

/// Returns the bucket that a host name selects: the part before `.domain`, ignoring the port. If several domains match,
/// the longest is used.
pub fn bucket_of_host<'a>(host: &'a [u8], domains: &[String]) -> Option<&'a str> {
    if domains.is_empty() {
        return None;
    }

    let host = std::str::from_utf8(host).ok()?;
    let host = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };

    // The longest domain leaves the shortest bucket name.
    domains
        .iter()
        .filter_map(|domain| subdomain(host, domain))
        .min_by_key(|bucket| bucket.len())
}

/// Returns the part of `host` before `.domain`, if there is one. The case of the domain does not
/// matter.
fn subdomain<'a>(host: &'a str, domain: &str) -> Option<&'a str> {
    let dot = host.len().checked_sub(domain.len() + 1)?;
    let bytes = host.as_bytes();
    let is_under_domain =
        bytes[dot] == b'.' && bytes[dot + 1..].eq_ignore_ascii_case(domain.as_bytes());
    if dot == 0 || domain.is_empty() || !is_under_domain {
        return None;
    }
    Some(&host[..dot])
}

/// Whether a request meets a selector of a row; see [`Row::selectors`].
fn has_selector(head: &RequestHead, query: Query<'_>, selector: &str) -> bool {
    if operation::is_header(selector) {
        return head.header(selector).is_some();
    }
    // Most requests have no query.
    if query.raw().is_empty() {
        return false;
    }
    match selector.split_once('=') {
        Some((name, value)) => query.get_raw(name) == Some(value.as_bytes()),
        None => query.has(selector),
    }
}

/// The operation of a request, as if it were sent with `method`.
fn select(target: Target, method: Method, head: &RequestHead) -> Result<Operation, S3Error> {
    match plain_object_operation(target, method, head) {
        Some(operation) => Ok(operation),
        None => search_table(target, method, head),
    }
}

/// A fast path for the most frequent requests, whose rows are near the end of the table.
fn plain_object_operation(target: Target, method: Method, head: &RequestHead) -> Option<Operation> {
    if target != Target::Object || !head.query().raw().is_empty() {
        return None;
    }
    match method {
        Method::Get => Some(Operation::GetObject),
        Method::Head => Some(Operation::HeadObject),
        Method::Put if head.header("x-amz-copy-source").is_none() => Some(Operation::PutObject),
        _ => None,
    }
}

/// The operation of the first row that matches the request.
fn search_table(target: Target, method: Method, head: &RequestHead) -> Result<Operation, S3Error> {
    let query = head.query();
    let matching_row = rows_for(target, Some(method)).find(|row| {
        row.selectors
            .iter()
            .all(|selector| has_selector(head, query, selector))
    });
    if query.raw().is_empty() {
        return matching_row
            .map(|row| row.operation)
            .ok_or_else(not_allowed);
    }

    // A CORS preflight carries the subresource of the request that it announces, so the checks below do not apply to
    // it.
    let is_plain =
        method != Method::Options && matching_row.is_none_or(|row| row.subresource().is_none());
    if is_plain && target == Target::Object && method == Method::Put {
        require_part_params(query)?;
    }
    // If the query has a subresource that does not support this method, do not fall back to the bucket or object
    // itself.
    let mut subresources = rows_for(target, None).filter_map(Row::subresource);
    if is_plain && subresources.any(|name| query.has(name)) {
        return Err(not_allowed());
    }

    let operation = matching_row.ok_or_else(not_allowed)?.operation;
    if operation == Operation::ListObjects
        && !matches!(query.get_raw("list-type"), None | Some(b"" | b"1"))
    {
        return Err(Code::InvalidArgument
            .with("list-type must be 2.")
            .field("ArgumentName", "list-type"));
    }
    Ok(operation)
}

/// Rejects a PUT with only one of the two parameters that select UploadPart.
fn require_part_params(query: Query<'_>) -> Result<(), S3Error> {
    let missing = match (query.has("uploadId"), query.has("partNumber")) {
        (true, false) => "partNumber",
        (false, true) => "uploadId",
        _ => return Ok(()),
    };
    Err(Code::InvalidArgument
        .with("This operation needs both of the parameters partNumber and uploadId.")
        .field("ArgumentName", missing))
}

fn not_allowed() -> S3Error {
    Code::MethodNotAllowed.into()
}

/// Adds the methods that the resource supports to a `MethodNotAllowed` error (RFC 9110, 15.5.6).
fn with_allow(error: S3Error, target: Target, head: &RequestHead) -> S3Error {
    const METHODS: [(Method, &str); 6] = [
        (Method::Get, "GET"),
        (Method::Head, "HEAD"),
        (Method::Put, "PUT"),
        (Method::Post, "POST"),
        (Method::Delete, "DELETE"),
        (Method::Options, "OPTIONS"),
    ];

    if error.code() != Code::MethodNotAllowed {
        return error;
    }

    let mut allowed = Vec::new();
    for (method, name) in METHODS {
        match select(target, method, head) {
            Err(other) if other.code() == Code::MethodNotAllowed => {}
            _ => allowed.push(name),
        }
    }

    let resource_type = match target {
        Target::Service | Target::Any => "SERVICE",
        Target::Bucket | Target::Control => "BUCKET",
        Target::Object => "OBJECT",
    };
    error
        .field("Method", String::from_utf8_lossy(head.method_text()))
        .field("ResourceType", resource_type)
        .header("Allow", allowed.join(", "))
}

/// The names of the parameters that change which operation a request selects.
pub fn selecting_parameters() -> impl Iterator<Item = &'static str> {
    ROWS.iter().filter_map(Row::subresource)
}

#[cfg(test)]
mod tests;
