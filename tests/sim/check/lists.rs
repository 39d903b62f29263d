//! Checks object listings: pages are sorted, continue where the previous page ended, and show only values that some
//! client wrote. A page counts as a read of every key in its range and enters the key's history, so it cannot omit an
//! earlier acknowledged write or show a key deleted earlier.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use crate::client::{Request, element, elements, text_of};
use crate::history::Action;
use crate::value::{Value, ValueId, Values};
use crate::workload::BUCKET;

/// The operations that list keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ListApi {
    /// ListObjects, whose markers are keys.
    V1,
    /// ListObjectsV2, whose markers are tokens.
    V2,
    /// ListObjectVersions. Each key has one version, `null`.
    Versions,
}

/// The parameters of a listing.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// Keys begin with it.
    pub prefix: &'static str,
    /// The delimiter that groups keys into common prefixes; empty for none.
    pub delimiter: &'static str,
    /// Maximum number of entries on a page.
    pub max: usize,
    /// The operation.
    pub api: ListApi,
    /// Whether to send `fetch-owner`. ListObjectsV2 shows owners only then; the other operations always do.
    pub owners: bool,
    /// The `start-after` parameter of ListObjectsV2, sent with every page, even beside a token.
    pub start: &'static str,
    /// Keys are shown percent-encoded, as boto3 always wants them.
    pub encoded: bool,
}

impl Query {
    /// Builds the request for the page after a key, or for the page that a token names.
    pub fn request(&self, bucket: &str, after: &str, token: Option<&str>) -> Request {
        let mut request = Request::new("GET", format!("/{bucket}"))
            .query("prefix", self.prefix)
            .query("max-keys", self.max.to_string());
        if !self.delimiter.is_empty() {
            request = request.query("delimiter", self.delimiter);
        }
        if self.owners {
            request = request.query("fetch-owner", "true");
        }
        if self.encoded {
            request = request.query("encoding-type", "url");
        }
        match self.api {
            ListApi::V1 => request.query("marker", after),
            ListApi::V2 => {
                let request = request
                    .query("list-type", "2")
                    .query("start-after", self.start);
                match token {
                    Some(token) => request.query("continuation-token", token),
                    None => request,
                }
            }
            ListApi::Versions => request
                .query("versions", "")
                .query("key-marker", after)
                .query("version-id-marker", token.unwrap_or_default()),
        }
    }

    /// Decodes the key or key prefix in an element.
    pub fn key_in(&self, text: &str, name: &str) -> Option<String> {
        let key = text_of(text, name)?;
        if !self.encoded {
            return Some(key);
        }
        let spaced = key.replace('+', " ");
        Some(percent_decode_str(&spaced).decode_utf8_lossy().into_owned())
    }

    /// Checks that the response echoes the request's parameters.
    ///
    /// # Errors
    /// A parameter differs.
    fn check_echo(&self, text: &str) -> Result<(), String> {
        let delimiter = Some(self.delimiter.to_owned()).filter(|delimiter| !delimiter.is_empty());
        let is_right = element(text, "Name") == Some(BUCKET)
            && self.key_in(text, "Prefix").as_deref() == Some(self.prefix)
            && self.key_in(text, "Delimiter") == delimiter
            && element(text, "MaxKeys") == Some(&self.max.to_string())
            && element(text, "EncodingType") == self.encoded.then_some("url");
        if is_right {
            Ok(())
        } else {
            Err(format!(
                "the response to {self:?} echoes wrong values: {text}"
            ))
        }
    }

    /// Returns the common prefix that a key is rolled up into, if any.
    pub fn common_prefix<'a>(&self, key: &'a str) -> Option<&'a str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let rest = key.strip_prefix(self.prefix)?;
        let end = rest.find(self.delimiter)? + self.delimiter.len();
        Some(&key[..self.prefix.len() + end])
    }
}

/// A page of a list.
pub struct Page {
    query: Query,
    /// The keys that it shows, each with the values that its entry describes.
    listed: BTreeMap<String, Vec<ValueId>>,
    /// The times at which they were last modified, in seconds since 1970.
    pub times: Vec<(String, i64)>,
    /// The common prefixes that it shows.
    prefixes: Vec<String>,
    /// It begins after this key or common prefix.
    after: String,
    /// It ends with this key or common prefix, which is `after` if it is empty.
    pub last: String,
    /// More pages follow.
    pub truncated: bool,
    /// Where the next page begins.
    pub token: Option<String>,
}

impl Page {
    /// Parses and validates the page that follows `after`.
    ///
    /// # Errors
    /// The page is malformed.
    pub fn read(text: &str, query: Query, after: String, values: &Values) -> Result<Page, String> {
        query.check_echo(text)?;
        let truncated = element(text, "IsTruncated") == Some("true");
        let next = match query.api {
            ListApi::V1 => query.key_in(text, "NextMarker"),
            ListApi::V2 => text_of(text, "NextContinuationToken"),
            ListApi::Versions => query.key_in(text, "NextKeyMarker"),
        };
        let version = text_of(text, "NextVersionIdMarker");
        let token = if query.api == ListApi::Versions {
            version
        } else {
            next.clone()
        };
        let mut page = Page {
            query,
            listed: BTreeMap::new(),
            times: Vec::new(),
            prefixes: Vec::new(),
            after,
            last: String::new(),
            truncated,
            token,
        };
        page.read_keys(text, values)?;
        page.read_prefixes(text)?;
        page.last = page
            .listed
            .keys()
            .chain(&page.prefixes)
            .max()
            .unwrap_or(&page.after)
            .clone();
        let count = page.listed.len() + page.prefixes.len();
        if count > query.max || (truncated && count < query.max) {
            return Err(format!(
                "a page of {} has {count} entries (truncated: {truncated})",
                query.max
            ));
        }
        if query.api == ListApi::V2 && element(text, "KeyCount") != Some(&count.to_string()) {
            return Err(format!(
                "a page of {count} entries shows {:?}",
                element(text, "KeyCount")
            ));
        }
        // ListObjects returns NextMarker only with a delimiter; otherwise the last key is the marker.
        let has_next = truncated && !(query.api == ListApi::V1 && query.delimiter.is_empty());
        let right = query.api == ListApi::V2 || next.as_ref().is_none_or(|next| *next == page.last);
        if has_next != next.is_some() || !right {
            return Err(format!(
                "a list that is truncated ({truncated}) continues at {next:?}"
            ));
        }
        Ok(page)
    }

    fn read_keys(&mut self, text: &str, values: &Values) -> Result<(), String> {
        let mut last = self.after.clone();
        let is_of_versions = self.query.api == ListApi::Versions;
        if !elements(text, "DeleteMarker").is_empty() {
            return Err("a list shows delete markers in a bucket without versions".to_owned());
        }
        for entry in elements(
            text,
            if is_of_versions {
                "Version"
            } else {
                "Contents"
            },
        ) {
            let key = self.query.key_in(entry, "Key").unwrap_or_default();
            let etag = element(entry, "ETag")
                .unwrap_or_default()
                .replace("&quot;", "");
            let mut found = values
                .by_etag(&etag)
                .map_or(Vec::new(), |first| values.same_etag(first).to_vec());
            found.retain(|id| describes(entry, values.get(*id)));
            let owner = element(entry, "Owner").and_then(|owner| element(owner, "ID"));
            let has_owner = self.query.api != ListApi::V2 || self.query.owners;
            let version = is_of_versions.then_some(("null", "true"));
            let is_whole = !found.is_empty()
                && owner == has_owner.then_some(s3::OWNER_ID)
                && element(entry, "VersionId").zip(element(entry, "IsLatest")) == version;
            let is_alone = self.query.common_prefix(&key).is_none();
            let time = element(entry, "LastModified")
                .and_then(|time| time.parse::<jiff::Timestamp>().ok());
            match time {
                Some(time)
                    if is_whole && key > last && key.starts_with(self.query.prefix) && is_alone =>
                {
                    last.clone_from(&key);
                    self.listed.insert(key.clone(), found);
                    self.times.push((key, time.as_second()));
                }
                _ => return Err(format!("a list after {last:?} shows {entry}")),
            }
        }
        Ok(())
    }

    fn read_prefixes(&mut self, text: &str) -> Result<(), String> {
        let mut last = self.after.clone();
        for entry in elements(text, "CommonPrefixes") {
            let group = self.query.key_in(entry, "Prefix").unwrap_or_default();
            let follows = group > last;
            if self.query.common_prefix(&group) != Some(&group)
                || !follows
                || self.prefixes.contains(&group)
            {
                return Err(format!(
                    "a list after {last:?} shows the common prefix {group:?}"
                ));
            }
            last.clone_from(&group);
            self.prefixes.push(group);
        }
        Ok(())
    }

    /// Returns the observation that the page implies for each key that clients use.
    ///
    /// # Errors
    /// The page shows a key or common prefix that clients do not use.
    pub fn observations<'a>(&self, keys: &[&'a str]) -> Result<Vec<(&'a str, Action)>, String> {
        if let Some(unknown) = self.listed.keys().find(|key| !keys.contains(&key.as_str())) {
            return Err(format!("a list shows {unknown:?}, which no client wrote"));
        }
        let group = |key: &str| self.query.common_prefix(key).map(str::to_owned);
        let passed = |key: &str, place: &str| {
            key <= place || group(key).is_some_and(|group| place.starts_with(&group))
        };
        let within: Vec<&'a str> = keys
            .iter()
            .copied()
            .filter(|key| key.starts_with(self.query.prefix) && !passed(key, &self.after))
            .filter(|key| !self.truncated || passed(key, &self.last))
            .collect();
        if let Some(empty) = self
            .prefixes
            .iter()
            .find(|shown| !within.iter().any(|key| group(key).as_ref() == Some(*shown)))
        {
            return Err(format!(
                "a list shows the common prefix {empty:?}, which no key has"
            ));
        }
        let alone = |shown: &String| {
            within
                .iter()
                .filter(|key| group(key).as_ref() == Some(shown))
                .count()
                == 1
        };
        let said = within.iter().filter_map(|key| match group(key) {
            Some(shown) if !self.prefixes.contains(&shown) => Some((*key, Action::Read(None))),
            // A common prefix of several keys does not reveal which of them exist.
            Some(shown) => alone(&shown).then_some((*key, Action::Exists)),
            None => Some((
                *key,
                self.listed
                    .get(*key)
                    .cloned()
                    .map_or(Action::Read(None), Action::held),
            )),
        });
        Ok(said.collect())
    }
}

/// Whether an entry agrees with a value.
fn describes(entry: &str, value: &Value) -> bool {
    let algorithm = value.headers.algorithm().map(s3::request::checksum::name);
    element(entry, "Size") == Some(&value.contents.len().to_string())
        && element(entry, "StorageClass") == Some(value.headers.class.unwrap_or("STANDARD"))
        && (algorithm.is_none() || element(entry, "ChecksumAlgorithm") == algorithm)
}
