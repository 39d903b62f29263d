//! Builds the SigV4 canonical request: the text that client and server both derive from a request
//! in order to sign it.
//!
//! S3's rules differ from those of other services: the path is encoded once and not normalised.

use std::borrow::Cow;

use smallvec::SmallVec;

use crate::error::{Code, S3Error};
use crate::http::head::{HEADERS_MAX, RequestHead};
use crate::http::uri::{self, EncodeSet, Plus};

/// The maximum number of bytes of a header's name that an error shows.
const SHOWN_NAME_BYTES_MAX: usize = 128;

/// Converts the list in `SignedHeaders` to lower case. It usually is in lower case already.
pub(crate) fn lower_case(text: &[u8]) -> Cow<'_, [u8]> {
    // Without an early exit, the compiler tests many bytes at a time.
    let has_upper_case = text
        .iter()
        .fold(false, |found, byte| found | byte.is_ascii_uppercase());
    if has_upper_case {
        Cow::Owned(text.to_ascii_lowercase())
    } else {
        Cow::Borrowed(text)
    }
}

/// Rejects a request that does not sign `host` and every `x-amz-*` header present. (The signature
/// always covers `x-amz-date` and `x-amz-content-sha256`.) `signed_headers` must be in lower case.
///
/// The signed names must be distinct and limited in number, so that the canonical request is about
/// as long as the head. Otherwise a 64 KiB head could list one long header repeatedly and expand to
/// 500 MiB.
pub(crate) fn check_signed_headers(
    head: &RequestHead,
    signed_headers: &[u8],
    presigned: bool,
) -> Result<(), S3Error> {
    let mut names: SmallVec<&[u8], 16> = SmallVec::new();
    for name in signed_headers.split(|b| *b == b';').take(HEADERS_MAX + 1) {
        names.push(name);
    }
    let names = names.as_mut_slice();

    // Clients usually send the names in order, which avoids the sort.
    let mut are_distinct = names.is_sorted_by(|a, b| a < b);
    if !are_distinct {
        names.sort_unstable();
        are_distinct = names.is_sorted_by(|a, b| a < b);
    }
    if names.len() > HEADERS_MAX || !are_distinct {
        return Err(Code::AccessDenied
            .with("SignedHeaders names a header twice or lists too many headers."));
    }

    let is_signed = |name: &[u8]| names.binary_search(&name).is_ok();
    if !names.contains(&b"host".as_slice()) {
        return Err(not_signed("host"));
    }
    for name in head.sent_feature_names() {
        let always_signed = name == b"x-amz-date" || name == b"x-amz-content-sha256";
        if name.starts_with(b"x-amz-") && !always_signed && !is_signed(name) {
            return Err(not_signed(&String::from_utf8_lossy(name)));
        }
    }

    // If-Match overrides If-Unmodified-Since (RFC 9110, 13.2.2). The holder of a presigned URL could therefore add an
    // unsigned If-Match to bypass a signed If-Unmodified-Since.
    let adds_if_match =
        presigned && head.sent_header_all("if-match").next().is_some() && !is_signed(b"if-match");
    if adds_if_match && head.header("if-unmodified-since").is_some() {
        let is_in_query = head
            .query()
            .pairs()
            .any(|(name, _)| is_unmodified_since(name));
        if is_in_query || is_signed(b"if-unmodified-since") {
            return Err(not_signed("if-match"));
        }
    }
    Ok(())
}

fn not_signed(header: &str) -> S3Error {
    Code::AccessDenied
        .with("There were headers present in the request which were not signed")
        .field("HeadersNotSigned", header)
}

fn is_unmodified_since(raw_name: &[u8]) -> bool {
    uri::decode(raw_name, Plus::Space)
        .is_ok_and(|name| name.eq_ignore_ascii_case(b"if-unmodified-since"))
}

/// A variant of the rules by which clients build the canonical request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    /// As AWS specifies. A missing header has its [implied value](implied_value).
    Standard,
    /// The values of a repeated parameter are not sorted. minio-go signs the `events` of ListenBucketNotification this
    /// way.
    UnsortedValues,
    /// Every missing header counts as empty. curl signs `--header Expect:` this way.
    NothingImplied,
}

impl Variant {
    /// Returns the other variant that a client may have used for this request, if there is one.
    #[cold]
    pub(crate) fn alternative(head: &RequestHead, signed_headers: &[u8]) -> Option<Variant> {
        if head.query().has("events") {
            return Some(Variant::UnsortedValues);
        }

        let is_implied =
            |name| head.sent_values(name).next().is_none() && implied_value(head, name).is_some();
        let mut names = signed_headers.split(|byte| *byte == b';');
        names.any(is_implied).then_some(Variant::NothingImplied)
    }
}

/// Appends the canonical request to `out`. For a presigned request, the signature query parameter
/// is omitted. `signed_headers` must be in lower case.
///
/// # Errors
/// Returns `SignatureDoesNotMatch` if a signed condition, such as `If-Match`, is missing.
pub(crate) fn request(
    head: &RequestHead,
    signed_headers: &[u8],
    payload: &[u8],
    presigned: bool,
    variant: Variant,
    out: &mut Vec<u8>,
) -> Result<(), S3Error> {
    out.extend_from_slice(head.method_text());
    out.push(b'\n');
    match head.path() {
        b"" => out.push(b'/'),
        path => uri::recode_into(path, EncodeSet::Path, Plus::Literal, out),
    }
    out.push(b'\n');
    query(head, presigned, variant, out);
    out.push(b'\n');

    for name in signed_headers.split(|b| *b == b';') {
        out.extend_from_slice(name);
        out.push(b':');
        let mut values = head.sent_values(name);
        match values.next() {
            Some(first) => collapse_spaces(first, out),
            None => out.extend_from_slice(value_of_missing(head, name, variant)?),
        }
        for value in values {
            out.push(b',');
            collapse_spaces(value, out);
        }
        out.push(b'\n');
    }
    out.push(b'\n');

    out.extend_from_slice(signed_headers);
    out.push(b'\n');
    out.extend_from_slice(payload);
    Ok(())
}

/// Returns the first signed header that did not arrive, and that has no [implied value](implied_value).
pub(crate) fn first_missing<'a>(head: &RequestHead, signed_headers: &'a [u8]) -> Option<&'a [u8]> {
    signed_headers
        .split(|byte| *byte == b';')
        .find(|name| head.sent_values(name).next().is_none() && implied_value(head, name).is_none())
}

/// The error for a signature that cannot be verified, because the header `name` did not arrive.
///
/// The error has the same code as for a wrong secret, so the throttle counts it as a failed attempt. Otherwise an
/// attacker who signs a missing header as empty could guess secrets without a limit.
pub(crate) fn missing_header(name: &[u8]) -> S3Error {
    // The name comes from an unauthenticated client and goes into the access log, so truncate and escape it.
    let shown = name.get(..SHOWN_NAME_BYTES_MAX).unwrap_or(name);
    let shown = shown.escape_ascii().to_string();
    Code::SignatureDoesNotMatch
        .with(format!(
            "The request is signed with the header '{shown}', which did not arrive. Send the header, and check \
             that no proxy removes it."
        ))
        .field("MissingHeaderName", shown)
}

/// Returns the value that the canonical request uses for a signed header that did not arrive.
///
/// curl and nginx drop empty headers, so a missing header counts as empty, as at AWS. A missing condition is an error
/// instead, because even an empty `If-Match` forbids a write.
#[cold]
fn value_of_missing(
    head: &RequestHead,
    name: &[u8],
    variant: Variant,
) -> Result<&'static [u8], S3Error> {
    let unprefixed = name.strip_prefix(b"x-amz-copy-source-").unwrap_or(name);
    if unprefixed.starts_with(b"if-") {
        return Err(missing_header(name));
    }
    if variant == Variant::NothingImplied {
        return Ok(b"");
    }
    Ok(implied_value(head, name).unwrap_or_default())
}

/// Returns the value of a header that proxies are known to remove: Caddy and Traefik drop `Content-Length: 0`, and
/// nginx answers `Expect` itself. Like MinIO, we restore these two, because the request means the same without them. A
/// chunked body can have any length, so it is never assumed to be empty.
fn implied_value(head: &RequestHead, name: &[u8]) -> Option<&'static [u8]> {
    match name {
        b"content-length" if !head.is_chunked() => Some(b"0"),
        b"expect" => Some(b"100-continue"),
        _ => None,
    }
}

/// Appends a trimmed value with each run of spaces and tabs collapsed to one space, as boto3 and
/// the SDK for Rust sign it.
fn collapse_spaces(value: &[u8], out: &mut Vec<u8>) {
    if memchr::memchr2(b' ', b'\t', value).is_none() {
        out.extend_from_slice(value);
        return;
    }

    let mut follows_space = false;
    for &byte in value {
        let is_space = matches!(byte, b' ' | b'\t');
        if !is_space || !follows_space {
            out.push(if is_space { b' ' } else { byte });
        }
        follows_space = is_space;
    }
}

/// Appends the query parameters, re-encoded and sorted by name.
fn query(head: &RequestHead, presigned: bool, variant: Variant, out: &mut Vec<u8>) {
    if head.query().raw().is_empty() {
        return;
    }

    // Encode all parameters into one buffer, and sort only their positions.
    let mut text = Vec::with_capacity(head.query().raw().len() + 64);
    let mut spans: SmallVec<(usize, usize, usize), 16> = SmallVec::new();
    for (name, value) in head.query().pairs() {
        if presigned && uri::name_is(name, "X-Amz-Signature") {
            continue;
        }
        let start = text.len();
        uri::recode_into(name, EncodeSet::Unreserved, Plus::Space, &mut text);
        let value_start = text.len();
        uri::recode_into(value, EncodeSet::Unreserved, Plus::Space, &mut text);
        spans.push((start, value_start, text.len()));
    }

    spans.sort_by_key(|&(start, value_start, end)| {
        let value = (variant != Variant::UnsortedValues).then(|| &text[value_start..end]);
        (&text[start..value_start], value)
    });
    for (index, (start, value_start, end)) in spans.into_iter().enumerate() {
        if index > 0 {
            out.push(b'&');
        }
        out.extend_from_slice(&text[start..value_start]);
        out.push(b'=');
        out.extend_from_slice(&text[value_start..end]);
    }
}
