//! Parses the query parameters and continuation tokens that the list operations share.

use std::borrow::Cow;

use raft::metadata::ListQuery;

use crate::error::{Code, S3Result};
use crate::http::head::RequestHead;
use crate::http::uri::Query;
use crate::limits::LIST_KEYS_MAX;
use crate::request::checksum::{base64_decode, base64_encode};
use crate::xml::list;
use crate::xml::write::is_xml_char;

/// The parameters of a request that lists the keys in a bucket.
pub(crate) struct ListRequest<'a> {
    prefix: Cow<'a, str>,
    delimiter: Option<Cow<'a, str>>,
    /// The maximum number of entries per page.
    pub(crate) max: u32,
    /// `encoding-type=url` was requested.
    is_url_encoded: bool,
}

impl<'a> ListRequest<'a> {
    /// Parses the parameters. `max` is the name of the page size parameter.
    pub(crate) fn parse(query: &Query<'a>, max: &str) -> S3Result<ListRequest<'a>> {
        Ok(ListRequest {
            prefix: query.get("prefix")?.unwrap_or_default(),
            delimiter: query
                .get("delimiter")?
                .filter(|delimiter| !delimiter.is_empty()),
            max: limit(query, max, LIST_KEYS_MAX)?,
            is_url_encoded: url_encoding(query)?,
        })
    }

    /// The metadata query for the page after `marker`.
    pub(crate) fn query(&self, bucket: &str, marker: &str) -> ListQuery {
        ListQuery {
            bucket: bucket.to_owned(),
            prefix: self.prefix.clone().into_owned(),
            delimiter: self.delimiter.clone().map(Cow::into_owned),
            marker: marker.to_owned(),
            max: self.max as usize,
        }
    }

    /// Rejects a page whose next marker has characters that XML cannot represent. Returning a different marker instead
    /// would make the client skip keys.
    pub(crate) fn check_next_marker(&self, next: Option<&str>) -> S3Result<()> {
        if let Some(next) = next
            && !self.is_url_encoded
            && !next.chars().all(is_xml_char)
        {
            return Err(Code::InvalidArgument
                .with(
                    "The page ends at a key that XML 1.0 cannot hold. List this bucket with \
                     encoding-type=url.",
                )
                .field("ArgumentName", "encoding-type"));
        }
        Ok(())
    }

    /// The parameters as the response echoes them.
    pub(crate) fn echo<'e>(&'e self, bucket: &'e str) -> list::ListEcho<'e> {
        list::ListEcho {
            bucket,
            prefix: &self.prefix,
            delimiter: self.delimiter.as_deref(),
            max: self.max,
            is_url_encoded: self.is_url_encoded,
            has_milliseconds: false,
            has_tags: false,
            has_metadata: false,
            has_restore_status: false,
        }
    }
}

/// Parses the `max-…` parameter of a list: a number, capped at the maximum page size.
pub(crate) fn limit(query: &Query<'_>, name: &str, page_max: u32) -> S3Result<u32> {
    let Some(text) = query.get(name)?.filter(|text| !text.is_empty()) else {
        return Ok(page_max);
    };
    match text.parse::<i64>() {
        Ok(number) if (0..=i64::from(i32::MAX)).contains(&number) => {
            Ok((number as u32).min(page_max))
        }
        _ => Err(Code::InvalidArgument
            .with(format!(
                "Argument {name} must be an integer between 0 and 2147483647"
            ))
            .field("ArgumentName", name)
            .field("ArgumentValue", text)),
    }
}

/// Parses a parameter that is `true` or `false`; false if it is absent or empty.
pub(crate) fn flag(query: &Query<'_>, name: &str) -> S3Result<bool> {
    match query.get(name)?.as_deref() {
        None | Some("" | "false") => Ok(false),
        Some("true") => Ok(true),
        Some(_) => Err(Code::InvalidArgument.with(format!("{name} must be true or false"))),
    }
}

/// Whether a listing asks for the `RestoreStatus` of archived objects.
pub(crate) fn asks_for_restore_status(head: &RequestHead) -> bool {
    head.header_list("x-amz-optional-object-attributes")
        .is_some_and(|names| names.split(',').any(|name| name.trim() == "RestoreStatus"))
}

/// Whether `encoding-type=url` is requested.
pub(crate) fn url_encoding(query: &Query<'_>) -> S3Result<bool> {
    match query.get("encoding-type")?.as_deref() {
        None | Some("") => Ok(false),
        Some("url") => Ok(true),
        Some(_) => Err(Code::InvalidArgument
            .with("Invalid Encoding Method specified in Request")
            .field("ArgumentName", "encoding-type")),
    }
}

/// Encodes a continuation token: the start of the next page, opaque to clients.
pub(crate) fn write_token(marker: &str) -> String {
    base64_encode(marker.as_bytes())
}

/// Decodes a continuation token.
pub(crate) fn read_token(token: &str) -> S3Result<String> {
    base64_decode(token.as_bytes())
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .filter(|marker| !marker.is_empty())
        .ok_or_else(|| {
            Code::InvalidArgument
                .with("The continuation token provided is incorrect")
                .field("ArgumentName", "continuation-token")
        })
}
