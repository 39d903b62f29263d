//! Checks listings of multipart uploads and of their parts: pages are sorted, continue where the previous page ended,
//! and show parts as some client sent them. A read by part number must return exactly that part. Listed and omitted
//! entries count as reads in the histories of the uploads and their parts.

use std::collections::{BTreeMap, BTreeSet};

use super::lists::Query;
use crate::client::{Response, element, elements, text_of};
use crate::history::Action;
use crate::value::{Value, ValueId, Values};

/// The pages of a list of uploads.
pub struct Uploads {
    query: Query,
    /// The uploads that they show, by key and id.
    listed: BTreeSet<(String, String)>,
    /// The common prefixes that they show.
    prefixes: BTreeSet<String>,
    /// The key and the upload after which the next page begins, if there is one.
    pub next: Option<(String, String)>,
}

impl Uploads {
    /// Creates the state before the first page.
    pub fn new(query: Query) -> Uploads {
        Uploads {
            query,
            listed: BTreeSet::new(),
            prefixes: BTreeSet::new(),
            next: None,
        }
    }

    /// Parses the next page.
    ///
    /// # Errors
    /// The page is malformed, or does not follow the last one.
    pub fn add(&mut self, text: &str) -> Result<(), String> {
        let key = |text, name| self.query.key_in(text, name).unwrap_or_default();
        let id = |text, name| text_of(text, name).unwrap_or_default();
        let mut last = self.next.take().unwrap_or_default();
        let mut count = 0;
        for entry in elements(text, "Upload") {
            let place = (key(entry, "Key"), id(entry, "UploadId"));
            let is_alone = place.0.starts_with(self.query.prefix)
                && self.query.common_prefix(&place.0).is_none();
            if !is_alone || place.0 < last.0 || !self.listed.insert(place.clone()) {
                return Err(format!("a list of uploads after {last:?} shows {entry}"));
            }
            last = place;
            count += 1;
        }
        for entry in elements(text, "CommonPrefixes") {
            let group = key(entry, "Prefix");
            if self.query.common_prefix(&group) != Some(&group)
                || !self.prefixes.insert(group.clone())
            {
                return Err(format!(
                    "a list of uploads shows the common prefix {group:?}"
                ));
            }
            last = last.max((group, String::new()));
            count += 1;
        }
        let truncated = check_length(text, count, self.query.max)?;
        let next = (key(text, "NextKeyMarker"), id(text, "NextUploadIdMarker"));
        if truncated && next != last {
            return Err(format!(
                "a page of uploads that ends with {last:?} continues after {next:?}"
            ));
        }
        self.next = truncated.then_some(next);
        Ok(())
    }

    /// Returns the observation that all pages together imply for an upload, if any.
    pub fn observation(&self, key: &str, id: &str) -> Option<Action> {
        let group = self.query.common_prefix(key);
        if !key.starts_with(self.query.prefix)
            || group.is_some_and(|group| self.prefixes.contains(group))
        {
            return None;
        }
        let is_shown = self.listed.contains(&(key.to_owned(), id.to_owned()));
        Some(if is_shown {
            Action::Read(Some(ValueId::OPEN))
        } else {
            Action::IsNot(ValueId::OPEN)
        })
    }
}

/// Checks the number of a page's entries. Returns whether there is another page.
fn check_length(text: &str, count: usize, max: usize) -> Result<bool, String> {
    let truncated = element(text, "IsTruncated") == Some("true");
    if count > max || (truncated && count < max) {
        return Err(format!(
            "a page of {max} has {count} entries (truncated: {truncated})"
        ));
    }
    Ok(truncated)
}

/// A page of an upload's parts.
pub struct Parts {
    /// The parts that it shows, by number.
    pub listed: BTreeMap<usize, ValueId>,
    /// The part after which the next page begins, if there is one.
    pub next: Option<usize>,
}

impl Parts {
    /// Parses and validates a page of at most `max` parts that follow the part number `after`.
    ///
    /// # Errors
    /// The page is malformed, or shows a part that no client sent.
    pub fn read(text: &str, after: usize, max: usize, values: &Values) -> Result<Parts, String> {
        let mut shown = BTreeMap::new();
        let mut last = after;
        for entry in elements(text, "Part") {
            let number = element(entry, "PartNumber").and_then(|number| number.parse().ok());
            let etag = element(entry, "ETag")
                .unwrap_or_default()
                .replace("&quot;", "");
            let value = values.by_etag(&etag).filter(|id| {
                let size = values.get(*id).contents.len().to_string();
                element(entry, "Size") == Some(&size)
            });
            let (Some(number), Some(value)) = (number.filter(|number| *number > last), value)
            else {
                return Err(format!("a list of parts after {last} shows {entry}"));
            };
            shown.insert(number, value);
            last = number;
        }
        let truncated = check_length(text, shown.len(), max)?;
        if truncated && element(text, "NextPartNumberMarker") != Some(&last.to_string()) {
            return Err(format!(
                "a page of parts that ends with {last} continues elsewhere: {text}"
            ));
        }
        Ok(Parts {
            listed: shown,
            next: truncated.then_some(last),
        })
    }
}

/// Checks the response to a GET or HEAD of one part of a value.
///
/// # Errors
/// The status, headers or body do not match the part.
pub fn check_part(
    value: &Value,
    number: usize,
    response: &Response,
    is_head: bool,
) -> Result<(), String> {
    let before = value.parts.iter().take_while(|(other, _)| *other != number);
    let from: usize = before.map(|(_, length)| length).sum();
    let length = value
        .parts
        .iter()
        .find(|(other, _)| *other == number)
        .map(|(_, length)| *length);
    let place = length.filter(|length| *length > 0).map(|length| {
        format!(
            "bytes {from}-{}/{}",
            from + length - 1,
            value.contents.len()
        )
    });
    let parts = value
        .etag
        .contains('-')
        .then(|| value.parts.len().to_string());
    let is_right = match length {
        None => response.status == 416,
        Some(length) => {
            response.status == if place.is_some() { 206 } else { 200 }
                && response.header("content-range") == place.as_deref()
                && response.header("x-amz-mp-parts-count") == parts.as_deref()
                && response.header("content-length") == Some(&length.to_string())
                && (is_head || response.body[..] == value.contents.bytes()[from..from + length])
        }
    };
    if is_right {
        return Ok(());
    }
    let parts = &value.parts;
    let status = response.status;
    let headers = &response.headers;
    Err(format!(
        "part {number} of {parts:?} returned {status}, {headers:?}"
    ))
}
