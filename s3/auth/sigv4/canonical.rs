//! Builds the SigV4 canonical request: the text that client and server both derive from a request
//! in order to sign it.
//!
//! S3's rules differ from those of other services: the path is encoded once and not normalised.

use smallvec::SmallVec;

use crate::error::{Code, S3Error};
use crate::http::head::{HEADERS_MAX, RequestHead};
use crate::http::uri::{self, EncodeSet, Plus};

/// Header names in lower case, so that sorting and searching them compares plain bytes.
type LowerCase = SmallVec<[u8; 512]>;

fn lower_case(text: &[u8]) -> LowerCase {
    let mut lower = LowerCase::from_slice(text);
    lower.make_ascii_lowercase();
    lower
}

/// Rejects a request that does not sign `host` and every `x-amz-*` header present. (The signature
/// always covers `x-amz-date` and `x-amz-content-sha256`.)
///
/// The signed names must be distinct and limited in number, so that the canonical request is about
/// as long as the head. Otherwise a 64 KiB head could list one long header repeatedly and expand to
/// 500 MiB.
pub(crate) fn check_signed_headers(
    head: &RequestHead,
    signed_headers: &[u8],
    presigned: bool,
) -> Result<(), S3Error> {
    let signed_headers = lower_case(signed_headers);
    let mut names: SmallVec<[&[u8]; 16]> = signed_headers
        .split(|b| *b == b';')
        .take(HEADERS_MAX + 1)
        .collect();
    names.sort_unstable();
    if names.len() > HEADERS_MAX || names.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(Code::AccessDenied
            .with("SignedHeaders names a header twice or lists too many headers."));
    }
    let is_signed = |name: &[u8]| names.binary_search(&name).is_ok();
    if !is_signed(b"host") {
        return Err(not_signed("host"));
    }
    for (name, _) in head.sent_headers() {
        let is_amz = name
            .get(..6)
            .is_some_and(|start| start.eq_ignore_ascii_case(b"x-amz-"));
        let always_signed = name.eq_ignore_ascii_case(b"x-amz-date")
            || name.eq_ignore_ascii_case(b"x-amz-content-sha256");
        if is_amz && !always_signed && !is_signed(&lower_case(name)) {
            return Err(not_signed(
                &String::from_utf8_lossy(name).to_ascii_lowercase(),
            ));
        }
    }
    // If-Match overrides If-Unmodified-Since (RFC 9110, 13.2.2), so the holder of a URL could use
    // it to lift that condition.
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

/// How the values of a repeated query parameter are ordered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueOrder {
    /// As AWS specifies.
    Sorted,
    /// As minio-go signs the `events` of ListenBucketNotification.
    AsSent,
}

/// Appends the canonical request to `out`. For a presigned request, the signature query parameter
/// is omitted.
pub(crate) fn request(
    head: &RequestHead,
    signed_headers: &[u8],
    payload: &[u8],
    presigned: bool,
    order: ValueOrder,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(head.method_text());
    out.push(b'\n');
    match head.path() {
        b"" => out.push(b'/'),
        path => uri::recode_into(path, EncodeSet::Path, Plus::Literal, out),
    }
    out.push(b'\n');
    query(head, presigned, order, out);
    out.push(b'\n');
    // All names go into one buffer, so that converting their case needs no allocation for each.
    let mut names = LowerCase::new();
    for (name, _) in head.sent_headers() {
        names.extend_from_slice(name);
    }
    names.make_ascii_lowercase();
    let mut headers: SmallVec<[(&[u8], &[u8]); 24]> = SmallVec::new();
    let mut start = 0;
    for (name, value) in head.sent_headers() {
        headers.push((&names[start..start + name.len()], value));
        start += name.len();
    }
    // The sort is stable, so the lines of one header keep their order.
    headers.sort_by_key(|(name, _)| *name);
    let signed_headers = lower_case(signed_headers);
    for name in signed_headers.split(|b| *b == b';') {
        out.extend_from_slice(name);
        out.push(b':');
        let mut first = true;
        let start = headers.partition_point(|(sent_name, _)| *sent_name < name);
        for (_, value) in headers[start..]
            .iter()
            .take_while(|(sent_name, _)| *sent_name == name)
        {
            if !first {
                out.push(b',');
            }
            first = false;
            collapse_spaces(value, out);
        }
        out.push(b'\n');
    }
    out.push(b'\n');
    out.extend_from_slice(&signed_headers);
    out.push(b'\n');
    out.extend_from_slice(payload);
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
fn query(head: &RequestHead, presigned: bool, order: ValueOrder, out: &mut Vec<u8>) {
    if head.query().raw().is_empty() {
        return;
    }
    // The parameters are written one after the other into one buffer, and their positions are
    // sorted.
    let mut text = Vec::with_capacity(head.query().raw().len() + 64);
    let mut spans: SmallVec<[(usize, usize, usize); 16]> = SmallVec::new();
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
        let value = (order == ValueOrder::Sorted).then(|| &text[value_start..end]);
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
