//! Object metadata headers: parses and writes the system headers and user metadata that are stored
//! with an object.
//!
//! User metadata is stored as UTF-8. Values that are not ASCII are sent as RFC 2047 encoded words,
//! in both directions (AWS, "Working with object metadata").

use std::borrow::Cow;

use raft::state::record::{ObjectHeaders, StorageClass, UserMetadata};

use crate::error::{Code, S3Error};
use crate::http::head::{RequestHead, strip_prefix_ignoring_case};
use crate::http::response::ResponseHead;
use crate::http::rfc2047;
use crate::http::uri::Query;

/// The limit on user metadata, in bytes: names (without prefix) and values.
pub const USER_METADATA_BYTES_MAX: usize = 2048;
/// The limit on the stored system headers together, in bytes. The website redirect has its own limit.
pub const STORED_HEADERS_BYTES_MAX: usize = 8192;
/// The type with which an object without a Content-Type is served, as at AWS.
pub const CONTENT_TYPE_DEFAULT: &str = "binary/octet-stream";

/// The header with the address to which the website port redirects a request for the object.
pub const WEBSITE_REDIRECT: &str = "x-amz-website-redirect-location";
/// AWS's limit on that header, in bytes.
const WEBSITE_REDIRECT_BYTES_MAX: usize = 2048;

const USER_PREFIX: &str = "x-amz-meta-";

/// Extracts the headers to store with an object. Fails with MetadataTooLarge above the limits.
pub fn stored_headers(head: &RequestHead) -> Result<ObjectHeaders, S3Error> {
    let stored = ObjectHeaders {
        content_type: head
            .header("content-type")
            .filter(|value| !value.is_empty())
            .map(|value| to_text(value).into_owned()),
        cache_control: joined(head, "cache-control"),
        content_disposition: joined(head, "content-disposition"),
        content_encoding: content_encoding(head),
        content_language: joined(head, "content-language"),
        expires: joined(head, "expires"),
        user_metadata: user_metadata(head)?,
        website_redirect: website_redirect(head)?,
    };

    let system = [
        &stored.content_type,
        &stored.cache_control,
        &stored.content_disposition,
        &stored.content_encoding,
        &stored.content_language,
        &stored.expires,
    ];
    let bytes: usize = system.into_iter().flatten().map(String::len).sum();
    if bytes > STORED_HEADERS_BYTES_MAX {
        return Err(too_large(bytes, STORED_HEADERS_BYTES_MAX));
    }
    Ok(stored)
}

/// Parses [`WEBSITE_REDIRECT`]. Fails with InvalidRedirectLocation unless it is a path or an HTTP URL.
pub fn website_redirect(head: &RequestHead) -> Result<Option<String>, S3Error> {
    let Some(target) = joined(head, WEBSITE_REDIRECT) else {
        return Ok(None);
    };
    if target.len() > WEBSITE_REDIRECT_BYTES_MAX {
        return Err(too_large(target.len(), WEBSITE_REDIRECT_BYTES_MAX));
    }
    if !["/", "http://", "https://"]
        .iter()
        .any(|start| target.starts_with(start))
    {
        return Err(Code::InvalidRedirectLocation.into());
    }
    Ok(Some(target))
}

/// Returns the stored headers except user metadata, with the request's `response-*` overrides
/// applied.
pub fn system_headers<'a>(
    stored: &'a ObjectHeaders,
    overrides: &'a Overrides<'_>,
) -> impl Iterator<Item = (&'static str, &'a str)> {
    let content_type = stored
        .content_type
        .as_deref()
        .unwrap_or(CONTENT_TYPE_DEFAULT);
    let stored = [
        ("Content-Type", Some(content_type)),
        ("Cache-Control", stored.cache_control.as_deref()),
        ("Content-Disposition", stored.content_disposition.as_deref()),
        ("Content-Encoding", stored.content_encoding.as_deref()),
        ("Content-Language", stored.content_language.as_deref()),
        ("Expires", stored.expires.as_deref()),
    ];
    let sent = stored.into_iter().zip(&overrides.values);
    sent.filter_map(|((name, stored), replacement)| {
        Some((name, replacement.as_deref().or(stored)?))
    })
}

/// Writes the stored headers to a response, with the request's `response-*` overrides applied.
pub fn write_headers(
    stored: &ObjectHeaders,
    overrides: &Overrides<'_>,
    response: &mut ResponseHead<'_>,
) {
    for (name, value) in system_headers(stored, overrides) {
        response.header(name, value);
    }
    if let Some(target) = &stored.website_redirect {
        response.header(WEBSITE_REDIRECT, target);
    }
    for entry in &stored.user_metadata {
        response.client_header(
            USER_PREFIX,
            &entry.name,
            rfc2047::encode(&entry.value).as_bytes(),
        );
    }
}

/// The `response-*` parameters of a GET or HEAD.
#[derive(Debug, Clone, Default)]
pub struct Overrides<'a> {
    /// In the order of [`system_headers`].
    values: [Option<Cow<'a, str>>; 6],
}

impl<'a> Overrides<'a> {
    /// Whether the request overrides no header.
    pub fn is_empty(&self) -> bool {
        self.values.iter().all(Option::is_none)
    }

    /// Parses the overrides from the query.
    pub fn from_query(query: Query<'a>) -> Result<Overrides<'a>, S3Error> {
        if query.raw().is_empty() {
            return Ok(Overrides::default());
        }
        let names = [
            "response-content-type",
            "response-cache-control",
            "response-content-disposition",
            "response-content-encoding",
            "response-content-language",
            "response-expires",
        ];

        let mut overrides = Overrides::default();
        for (value, name) in overrides.values.iter_mut().zip(names) {
            *value = query.get(name)?.filter(|text| !text.is_empty());
        }
        Ok(overrides)
    }
}

fn too_large(bytes: usize, max: usize) -> S3Error {
    Code::MetadataTooLarge
        .field("Size", bytes.to_string())
        .field("MaxSizeAllowed", max.to_string())
}

/// A header's bytes as text: as UTF-8 if valid, else as ISO 8859-1, HTTP's original charset.
fn to_text(value: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(value) {
        Ok(text) => Cow::Borrowed(text),
        Err(_) => Cow::Owned(value.iter().map(|b| *b as char).collect()),
    }
}

/// Returns the lines of a header joined by commas, which is the value that a signature covers;
/// `None` if that is empty.
#[inline]
fn joined(head: &RequestHead, name: &str) -> Option<String> {
    let mut lines = head.header_all(name).map(to_text);
    let mut value = lines.next()?.into_owned();
    for line in lines {
        value.push(',');
        value.push_str(&line);
    }
    Some(value).filter(|value| !value.is_empty())
}

/// Returns Content-Encoding as sent, minus `aws-chunked`, which describes the request's framing and
/// not the object.
fn content_encoding(head: &RequestHead) -> Option<String> {
    head.header("content-encoding")?;
    let mut codings = String::new();
    for line in head.header_all("content-encoding").map(to_text) {
        for coding in line
            .split(',')
            .filter(|coding| !coding.trim().eq_ignore_ascii_case("aws-chunked"))
        {
            codings.push_str(coding);
            codings.push(',');
        }
    }
    codings.pop();
    Some(codings.trim().to_owned()).filter(|codings| !codings.is_empty())
}

/// Collects the `x-amz-meta-*` headers in order of first appearance. Values with the same name are
/// joined by commas.
fn user_metadata(head: &RequestHead) -> Result<Vec<UserMetadata>, S3Error> {
    let mut entries: Vec<UserMetadata> = Vec::new();
    for (name, value) in head.feature_headers() {
        let Some(name) =
            strip_prefix_ignoring_case(name, USER_PREFIX).filter(|name| !name.is_empty())
        else {
            continue;
        };
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        let value = rfc2047::decode(&to_text(value));
        match entries.iter_mut().find(|entry| entry.name == name) {
            Some(first) => {
                first.value.push(',');
                first.value.push_str(&value);
            }
            None => entries.push(UserMetadata { name, value }),
        }
    }

    let bytes: usize = entries
        .iter()
        .map(|entry| entry.name.len() + entry.value.len())
        .sum();
    if bytes > USER_METADATA_BYTES_MAX {
        return Err(too_large(bytes, USER_METADATA_BYTES_MAX));
    }
    Ok(entries)
}

/// `x-amz-metadata-directive`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataDirective {
    /// The copy gets the headers of its source.
    Copy,
    /// The copy gets the headers of the request.
    Replace,
}

/// Parses `x-amz-metadata-directive`; COPY if absent.
pub fn metadata_directive(head: &RequestHead) -> Result<MetadataDirective, S3Error> {
    match head.header("x-amz-metadata-directive") {
        None | Some(b"COPY") => Ok(MetadataDirective::Copy),
        Some(b"REPLACE") => Ok(MetadataDirective::Replace),
        Some(value) => Err(Code::InvalidArgument
            .with("Unknown metadata directive.")
            .field("ArgumentName", "x-amz-metadata-directive")
            .field("ArgumentValue", String::from_utf8_lossy(value))),
    }
}

/// The expiry date that is reported for every restored object: 2099-12-31, in seconds since 1970. Clients expect a
/// date, although the object stays readable permanently.
pub const RESTORED_UNTIL_S: u64 = 4_102_358_400;

/// Parses the name of a storage class.
///
/// # Errors
/// Returns `InvalidStorageClass` for an unknown name.
pub fn storage_class_named(value: &[u8]) -> Result<StorageClass, S3Error> {
    StorageClass::named(value).ok_or_else(|| {
        Code::InvalidStorageClass.field("StorageClassRequested", String::from_utf8_lossy(value))
    })
}

/// Parses `x-amz-storage-class`. Without it, an object gets the default of its bucket.
pub fn storage_class(head: &RequestHead) -> Result<Option<StorageClass>, S3Error> {
    head.header("x-amz-storage-class")
        .map(storage_class_named)
        .transpose()
}

#[cfg(test)]
mod tests;
