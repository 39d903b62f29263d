//! Checks the integrity of reads: every value that a reader sees was written by some client, and all its bytes and
//! headers are as written. With `linearizability.rs`, this implies that no acknowledged write is lost and that
//! unacknowledged writes are atomic, since a value is identified by its headers and its ETag, which covers all its
//! bytes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::hash::{Checksum, ChecksumAlgorithm};
use s3::request::checksum;

use crate::client::{Request, Response, element};
use crate::headers::{OVERRIDABLE, OVERRIDE};
use crate::value::{Contents, ValueId, Values};

/// Identifies the value in a response by its ETag and headers.
///
/// # Errors
/// No client wrote it.
fn identify(values: &Values, key: &str, response: &Response) -> Result<ValueId, String> {
    let etag = response.header("etag").unwrap_or_default();
    let first = values.by_etag(etag);
    let first = first
        .ok_or_else(|| format!("{key:?} was returned with the ETag {etag}, which no value has"))?;
    let found = values
        .same_etag(first)
        .iter()
        .find(|id| values.get(**id).headers.are_in(response));
    found.copied().ok_or_else(|| {
        format!(
            "{key:?} was returned with the wrong headers: {:?}",
            response.headers
        )
    })
}

/// Checks that a response overrides exactly the headers that its request names in `response-*` parameters.
///
/// # Errors
/// An override is missing or was not requested.
pub fn check_overrides(request: &Request, response: &Response) -> Result<(), String> {
    let asked = |name: &str| {
        request
            .query
            .iter()
            .any(|(other, _)| other.strip_prefix("response-") == Some(name))
    };
    match OVERRIDABLE
        .iter()
        .find(|name| asked(name) != (response.header(name) == Some(OVERRIDE)))
    {
        None => Ok(()),
        Some(name) => Err(format!(
            "{name} is {:?}, but the query was {:?}",
            response.header(name),
            request.query
        )),
    }
}

/// Returns the Base64 checksum of `contents`, as in a header.
pub fn checksum(contents: &Contents, algorithm: ChecksumAlgorithm) -> String {
    STANDARD.encode(Checksum::of(algorithm, &contents.bytes()).as_bytes())
}

/// Checks the whole-object checksum in a response, which must be present if and only if it was `requested`. Only
/// objects from multipart uploads may lack it.
///
/// # Errors
/// The checksum is wrong or missing, or its algorithm is not the one that the writer chose.
pub fn check_checksum(
    values: &Values,
    id: ValueId,
    requested: bool,
    response: &Response,
) -> Result<(), String> {
    let value = values.get(id);
    let shown = |algorithm: &ChecksumAlgorithm| response.header(checksum::header(*algorithm));
    let found = ChecksumAlgorithm::ALL
        .into_iter()
        .find(|algorithm| shown(algorithm).is_some());
    let right = match found {
        None => !requested || value.etag.contains('-'),
        Some(algorithm) => {
            let is_composite = response.header("x-amz-checksum-type") == Some("COMPOSITE");
            requested
                && value
                    .headers
                    .algorithm()
                    .is_none_or(|chosen| chosen == algorithm)
                && (is_composite
                    || shown(&algorithm) == Some(&self::checksum(&value.contents, algorithm)))
        }
    };
    if !right {
        return Err(format!(
            "{:?} has a wrong checksum or none (requested: {requested}): {:?}",
            value.etag, response.headers
        ));
    }
    Ok(())
}

/// The byte range of an object that a client requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Span {
    /// The whole object.
    All,
    /// From one byte up to another, exclusively.
    Between(usize, usize),
    /// From a byte to the end.
    From(usize),
    /// This many bytes at the end.
    Last(usize),
}

impl Span {
    /// Returns the value of the Range header.
    pub fn header(self) -> String {
        match self {
            Span::All => "bytes=0-".to_owned(),
            Span::Between(from, to) => format!("bytes={from}-{}", to - 1),
            Span::From(from) => format!("bytes={from}-"),
            Span::Last(count) => format!("bytes=-{count}"),
        }
    }

    /// Returns the largest object length for which the range is unsatisfiable, if any.
    pub fn unsatisfiable_up_to(self) -> Option<usize> {
        match self {
            Span::All | Span::Last(_) => None,
            Span::Between(from, _) | Span::From(from) => Some(from),
        }
    }

    /// Whether the server returns the whole object despite the range: a suffix range of an empty object.
    pub fn returns_whole(self, length: usize) -> bool {
        matches!(self, Span::Last(_)) && length == 0
    }

    fn of(self, length: usize) -> (usize, usize) {
        match self {
            Span::All => (0, length),
            Span::Between(from, to) => (from.min(length), to.min(length)),
            Span::From(from) => (from.min(length), length),
            Span::Last(count) => (length - count.min(length), length),
        }
    }
}

/// Identifies the value in a GET response, and checks its body and Content-Range.
///
/// # Errors
/// The response matches no value that a client wrote.
pub fn check_get(
    values: &Values,
    key: &str,
    response: &Response,
    span: Span,
) -> Result<ValueId, String> {
    let id = identify(values, key, response)?;
    let whole = values.get(id).contents.bytes();
    let (from, to) = span.of(whole.len());
    let wanted = &whole[from..to];
    if response.body[..] != *wanted {
        let at = response.body.iter().zip(wanted).position(|(a, b)| a != b);
        return Err(format!(
            "wrong bytes: {key:?} {span:?} of {} bytes, received {} bytes, first mismatch at {at:?}",
            whole.len(),
            response.body.len()
        ));
    }
    let place =
        (span != Span::All).then(|| format!("bytes {from}-{}/{}", to.wrapping_sub(1), whole.len()));
    if response.header("content-range") != place.as_deref() {
        return Err(format!(
            "{key:?} {span:?} of {} bytes was returned with the Content-Range {:?}",
            whole.len(),
            response.header("content-range")
        ));
    }
    Ok(id)
}

/// Checks that the partial body of an aborted response is a prefix of the range that its headers name.
///
/// # Errors
/// The received bytes are wrong.
pub fn check_prefix(values: &Values, partial: &Response) -> Result<(), String> {
    let Some(value) = partial.header("etag").and_then(|etag| values.by_etag(etag)) else {
        return Ok(());
    };
    let place = partial
        .header("content-range")
        .and_then(|place| place.strip_prefix("bytes ")?.split('-').next());
    let from = place
        .map_or(Ok(0), str::parse::<usize>)
        .map_err(|error| error.to_string())?;
    let whole = values.get(value).contents.bytes();
    if whole
        .get(from..)
        .is_some_and(|rest| rest.starts_with(&partial.body))
    {
        return Ok(());
    }
    Err(format!(
        "wrong bytes: received {} bytes of {:?} before the abort",
        partial.body.len(),
        partial.headers
    ))
}

/// Identifies the value in a HEAD response, and checks its length.
///
/// # Errors
/// There is no such value.
pub fn check_head(values: &Values, key: &str, response: &Response) -> Result<ValueId, String> {
    let id = identify(values, key, response)?;
    let length = values.get(id).contents.len().to_string();
    if response.header("content-length") != Some(&length) {
        return Err(format!(
            "HEAD of {key:?} returned {} with the wrong length",
            values.get(id).etag
        ));
    }
    Ok(id)
}

/// Checks that the response to a write has the expected ETag.
///
/// # Errors
/// The ETag differs.
pub fn check_etag(key: &str, etag: &str, response: &Response) -> Result<(), String> {
    let shown = response.header("etag").unwrap_or_default();
    if shown != format!("\"{etag}\"") {
        return Err(format!("PUT of {key:?} returned the wrong ETag {shown}"));
    }
    Ok(())
}

/// Returns the values that match a GetObjectAttributes response, which omits the other stored headers.
///
/// # Errors
/// There is no such value.
pub fn check_attributes(values: &Values, key: &str, text: &str) -> Result<Vec<ValueId>, String> {
    let describes = |id: &ValueId| {
        let value = values.get(*id);
        let parts = value.etag.split_once('-').map(|(_, count)| count);
        // An object from an upload may have a checksum of the checksums of its parts.
        let algorithm = match parts {
            Some(_) => None,
            None => value.headers.algorithm(),
        };
        let sum = algorithm.map(|algorithm| checksum(&value.contents, algorithm));
        let shown = algorithm.and_then(|algorithm| element(text, checksum::element(algorithm)));
        element(text, "ObjectSize") == Some(&value.contents.len().to_string())
            && element(text, "StorageClass") == Some(value.headers.class.unwrap_or("STANDARD"))
            && element(text, "PartsCount") == parts
            && shown == sum.as_deref()
    };
    let first = element(text, "ETag").and_then(|etag| values.by_etag(etag));
    let mut found = first.map_or(Vec::new(), |first| values.same_etag(first).to_vec());
    found.retain(describes);
    if found.is_empty() {
        Err(format!("no value has the attributes of {key:?}: {text}"))
    } else {
        Ok(found)
    }
}
