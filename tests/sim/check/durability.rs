//! Every value that a reader sees was written by some client, and every byte and every header of it is as written.
//! Together with the histories (`linearizability.rs`) this implies that nothing acknowledged is missing, and that what
//! was not acknowledged exists wholly or not at all: a value is its ETag, which stands for all its bytes, and its
//! headers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::hash::{Checksum, ChecksumAlgorithm};
use s3::request::checksum;

use crate::client::{Answer, Request, element};
use crate::headers::{REPLACEABLE, REPLACEMENT};
use crate::value::{Contents, ValueId, Values};

/// The value that an answer shows.
///
/// # Errors
/// No client wrote it.
fn shown(values: &Values, key: &str, answer: &Answer) -> Result<ValueId, String> {
    let etag = answer.header("etag").unwrap_or_default();
    let first = values.by_etag(etag);
    let first = first.ok_or_else(|| format!("{key:?} was shown with the ETag {etag}, which no value has"))?;
    let found = values.alike(first).iter().find(|id| values.get(**id).headers.are_in(answer));
    found.copied().ok_or_else(|| format!("{key:?} was shown with headers of another: {:?}", answer.headers))
}

/// Checks that an answer shows those headers replaced that its request names, and no others.
///
/// # Errors
/// It does not.
pub fn replaced(request: &Request, answer: &Answer) -> Result<(), String> {
    let asked =
        |name: &str| request.query.iter().any(|(other, _)| other.strip_prefix("response-") == Some(name));
    match REPLACEABLE.iter().find(|name| asked(name) != (answer.header(name) == Some(REPLACEMENT))) {
        None => Ok(()),
        Some(name) => Err(format!("{name} is {:?}, asked for by {:?}", answer.header(name), request.query)),
    }
}

/// The checksum of contents as headers show it.
pub fn checksum(contents: &Contents, algorithm: ChecksumAlgorithm) -> String {
    STANDARD.encode(Checksum::of(algorithm, &contents.bytes()).as_bytes())
}

/// Checks the checksum of a whole object that an answer shows, which has one if it was `asked` for. Only objects from
/// uploads may lack it.
///
/// # Errors
/// It is wrong, or by another algorithm than its client chose.
pub fn summed(values: &Values, id: ValueId, asked: bool, answer: &Answer) -> Result<(), String> {
    let value = values.get(id);
    let shown = |algorithm: &ChecksumAlgorithm| answer.header(checksum::header(*algorithm));
    let found = ChecksumAlgorithm::ALL.into_iter().find(|algorithm| shown(algorithm).is_some());
    let right = match found {
        None => !asked || value.etag.contains('-'),
        Some(algorithm) => {
            let is_composite = answer.header("x-amz-checksum-type") == Some("COMPOSITE");
            asked
                && value.headers.algorithm().is_none_or(|chosen| chosen == algorithm)
                && (is_composite || shown(&algorithm) == Some(&self::checksum(&value.contents, algorithm)))
        }
    };
    let what =
        || format!("{:?} has a wrong checksum or none (asked: {asked}): {:?}", value.etag, answer.headers);
    right.then_some(()).ok_or_else(what)
}

/// The part of an object that a client asks for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Span {
    /// All of it.
    All,
    /// From one byte up to another, exclusively.
    Between(usize, usize),
    /// From a byte to the end.
    From(usize),
    /// That many bytes at its end.
    Last(usize),
}

impl Span {
    /// The range header that asks for it.
    pub fn header(self) -> String {
        match self {
            Span::All => "bytes=0-".to_owned(),
            Span::Between(from, to) => format!("bytes={from}-{}", to - 1),
            Span::From(from) => format!("bytes={from}-"),
            Span::Last(count) => format!("bytes=-{count}"),
        }
    }

    /// The length of the longest object that has no byte of it, and for which it is refused.
    pub fn misses_up_to(self) -> Option<usize> {
        match self {
            Span::All | Span::Last(_) => None,
            Span::Between(from, _) | Span::From(from) => Some(from),
        }
    }

    /// Whether an object of this length is shown whole, although a part is asked for: an empty one, for its end.
    pub fn shows_all_of(self, length: usize) -> bool {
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

/// The value that an answer shows, whose bytes it must have.
///
/// # Errors
/// They are no value's bytes.
pub fn read(values: &Values, key: &str, answer: &Answer, span: Span) -> Result<ValueId, String> {
    let id = shown(values, key, answer)?;
    let whole = values.get(id).contents.bytes();
    let (from, to) = span.of(whole.len());
    let wanted = &whole[from..to];
    if answer.body[..] != *wanted {
        let at = answer.body.iter().zip(wanted).position(|(a, b)| a != b);
        return Err(format!(
            "wrong bytes: {key:?} {span:?} of {} bytes, {} bytes came, the first wrong one at {at:?}",
            whole.len(),
            answer.body.len()
        ));
    }
    let place = (span != Span::All).then(|| format!("bytes {from}-{}/{}", to.wrapping_sub(1), whole.len()));
    if answer.header("content-range") != place.as_deref() {
        return Err(format!(
            "{key:?} {span:?} of {} bytes was answered as {:?}",
            whole.len(),
            answer.header("content-range")
        ));
    }
    Ok(id)
}

/// Checks what came of an answer that was broken off: of an object, it is the beginning of the range that it names.
///
/// # Errors
/// It is not.
pub fn begins(values: &Values, begun: &Answer) -> Result<(), String> {
    let Some(value) = begun.header("etag").and_then(|etag| values.by_etag(etag)) else { return Ok(()) };
    let place =
        begun.header("content-range").and_then(|place| place.strip_prefix("bytes ")?.split('-').next());
    let from = place.map_or(Ok(0), str::parse::<usize>).map_err(|error| error.to_string())?;
    let whole = values.get(value).contents.bytes();
    if whole.get(from..).is_some_and(|rest| rest.starts_with(&begun.body)) {
        return Ok(());
    }
    Err(format!("wrong bytes: {} came of {:?} before it was broken off", begun.body.len(), begun.headers))
}

/// The value that the answer to a HEAD describes.
///
/// # Errors
/// There is no such value.
pub fn described(values: &Values, key: &str, answer: &Answer) -> Result<ValueId, String> {
    let id = shown(values, key, answer)?;
    let length = values.get(id).contents.len().to_string();
    if answer.header("content-length") != Some(&length) {
        return Err(format!("HEAD of {key:?} shows {} of another length", values.get(id).etag));
    }
    Ok(id)
}

/// Checks that an answer acknowledges the bytes that have this ETag.
///
/// # Errors
/// It acknowledges other bytes.
pub fn acknowledged(key: &str, etag: &str, answer: &Answer) -> Result<(), String> {
    let shown = answer.header("etag").unwrap_or_default();
    if shown != format!("\"{etag}\"") {
        return Err(format!("PUT of {key:?} was answered with the ETag {shown}"));
    }
    Ok(())
}

/// The values that the answer to GetObjectAttributes may describe; it does not show their other headers.
///
/// # Errors
/// There is no such value.
pub fn attributes(values: &Values, key: &str, text: &str) -> Result<Vec<ValueId>, String> {
    let describes = |id: &ValueId| {
        let value = values.get(*id);
        let parts = value.etag.split_once('-').map(|(_, count)| count);
        // An object from an upload may have a checksum of the checksums of its parts.
        let algorithm = value.headers.algorithm().filter(|_| parts.is_none());
        let sum = algorithm.map(|algorithm| checksum(&value.contents, algorithm));
        let shown = algorithm.and_then(|algorithm| element(text, checksum::element(algorithm)));
        element(text, "ObjectSize") == Some(&value.contents.len().to_string())
            && element(text, "StorageClass") == Some(value.headers.class.unwrap_or("STANDARD"))
            && element(text, "PartsCount") == parts
            && shown == sum.as_deref()
    };
    let first = element(text, "ETag").and_then(|etag| values.by_etag(etag));
    let mut found = first.map_or(Vec::new(), |first| values.alike(first).to_vec());
    found.retain(describes);
    if found.is_empty() { Err(format!("no value has the attributes of {key:?}: {text}")) } else { Ok(found) }
}
