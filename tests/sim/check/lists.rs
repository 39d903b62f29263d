//! Pages of a list are in order, continue where the last one ended, and show what some client wrote. A page is a read of
//! every key in its range, which the key's history must explain: nothing acknowledged before is missing, and nothing
//! deleted before is shown.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use crate::client::{Request, element, elements, text_of};
use crate::history::Action;
use crate::value::{Value, ValueId, Values};
use crate::workload::BUCKET;

/// The operations that list keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Call {
    /// ListObjects, whose markers are keys.
    First,
    /// ListObjectsV2, whose markers are tokens.
    Second,
    /// ListObjectVersions. Each key has one version, `null`.
    Versions,
}

/// What a list asks for.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// Keys begin with it.
    pub prefix: &'static str,
    /// Keys that share the text up to it are shown as one; empty if each is shown.
    pub delimiter: &'static str,
    /// Maximum number of entries on a page.
    pub max: usize,
    /// The operation.
    pub call: Call,
    /// The second one shows owners only if they are asked for; the others always do.
    pub owners: bool,
    /// Pages of the second one begin after this key, whatever token they have beside it.
    pub start: &'static str,
    /// Keys are shown percent-encoded, as boto3 always wants them.
    pub encoded: bool,
}

impl Query {
    /// The request for the page after a key, or for the page that a token names.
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
        match self.call {
            Call::First => request.query("marker", after),
            Call::Second => {
                let request = request.query("list-type", "2").query("start-after", self.start);
                token.into_iter().fold(request, |request, token| request.query("continuation-token", token))
            }
            Call::Versions => request
                .query("versions", "")
                .query("key-marker", after)
                .query("version-id-marker", token.unwrap_or_default()),
        }
    }

    /// The key, or the part of one, that an element contains.
    pub fn key_in(&self, text: &str, name: &str) -> Option<String> {
        let key = text_of(text, name)?;
        if !self.encoded {
            return Some(key);
        }
        let spaced = key.replace('+', " ");
        Some(percent_decode_str(&spaced).decode_utf8_lossy().into_owned())
    }

    /// Checks that the answer repeats what was asked.
    ///
    /// # Errors
    /// It says something else.
    fn check_echo(&self, text: &str) -> Result<(), String> {
        let delimiter = Some(self.delimiter.to_owned()).filter(|delimiter| !delimiter.is_empty());
        let is_right = element(text, "Name") == Some(BUCKET)
            && self.key_in(text, "Prefix").as_deref() == Some(self.prefix)
            && self.key_in(text, "Delimiter") == delimiter
            && element(text, "MaxKeys") == Some(&self.max.to_string())
            && element(text, "EncodingType") == self.encoded.then_some("url");
        if is_right { Ok(()) } else { Err(format!("the answer to {self:?} repeats something else: {text}")) }
    }

    /// The common prefix that stands for a key.
    pub fn group<'a>(&self, key: &'a str) -> Option<&'a str> {
        let rest = key.strip_prefix(self.prefix).filter(|_| !self.delimiter.is_empty())?;
        let end = rest.find(self.delimiter)? + self.delimiter.len();
        Some(&key[..self.prefix.len() + end])
    }
}

/// A page of a list.
pub struct Page {
    query: Query,
    /// The keys that it shows, each with the values that its entry describes.
    shown: BTreeMap<String, Vec<ValueId>>,
    /// The times at which they were last modified, in seconds since 1970.
    pub times: Vec<(String, i64)>,
    /// The common prefixes that it shows.
    groups: Vec<String>,
    /// It begins after this key or common prefix.
    after: String,
    /// It ends with this key or common prefix, which is `after` if it is empty.
    pub last: String,
    /// There is more.
    pub truncated: bool,
    /// Where the next page begins.
    pub token: Option<String>,
}

impl Page {
    /// Parses the answer to a request for what comes after `after`.
    ///
    /// # Errors
    /// The page is malformed.
    pub fn read(text: &str, query: Query, after: String, values: &Values) -> Result<Page, String> {
        query.check_echo(text)?;
        let truncated = element(text, "IsTruncated") == Some("true");
        let next = match query.call {
            Call::First => query.key_in(text, "NextMarker"),
            Call::Second => text_of(text, "NextContinuationToken"),
            Call::Versions => query.key_in(text, "NextKeyMarker"),
        };
        let version = text_of(text, "NextVersionIdMarker");
        let token = if query.call == Call::Versions { version } else { next.clone() };
        let (shown, times, groups) = (BTreeMap::new(), Vec::new(), Vec::new());
        let last = String::new();
        let mut page = Page { query, shown, times, groups, after, last, truncated, token };
        page.read_keys(text, values)?;
        page.read_groups(text)?;
        page.last = page.shown.keys().chain(&page.groups).max().unwrap_or(&page.after).clone();
        let count = page.shown.len() + page.groups.len();
        if count > query.max || truncated && count < query.max {
            return Err(format!("a page of {} has {count} entries (truncated: {truncated})", query.max));
        }
        if query.call == Call::Second && element(text, "KeyCount") != Some(&count.to_string()) {
            return Err(format!("a page of {count} entries shows {:?}", element(text, "KeyCount")));
        }
        // The first operation shows a marker only with a delimiter: the last key is one.
        let has_next = truncated && !(query.call == Call::First && query.delimiter.is_empty());
        let right = query.call == Call::Second || next.as_ref().is_none_or(|next| *next == page.last);
        if has_next != next.is_some() || !right {
            return Err(format!("a list that is truncated ({truncated}) continues at {next:?}"));
        }
        Ok(page)
    }

    fn read_keys(&mut self, text: &str, values: &Values) -> Result<(), String> {
        let mut last = self.after.clone();
        let is_of_versions = self.query.call == Call::Versions;
        if !elements(text, "DeleteMarker").is_empty() {
            return Err("a list shows delete markers in a bucket without versions".to_owned());
        }
        for entry in elements(text, if is_of_versions { "Version" } else { "Contents" }) {
            let key = self.query.key_in(entry, "Key").unwrap_or_default();
            let etag = element(entry, "ETag").unwrap_or_default().replace("&quot;", "");
            let mut found = values.by_etag(&etag).map_or(Vec::new(), |first| values.alike(first).to_vec());
            found.retain(|id| describes(entry, values.get(*id)));
            let owner = element(entry, "Owner").and_then(|owner| element(owner, "ID"));
            let has_owner = self.query.call != Call::Second || self.query.owners;
            let version = is_of_versions.then_some(("null", "true"));
            let is_whole = !found.is_empty()
                && owner == has_owner.then_some(s3::OWNER_ID)
                && element(entry, "VersionId").zip(element(entry, "IsLatest")) == version;
            let is_alone = self.query.group(&key).is_none();
            let time = element(entry, "LastModified").and_then(|time| time.parse::<jiff::Timestamp>().ok());
            match time {
                Some(time) if is_whole && key > last && key.starts_with(self.query.prefix) && is_alone => {
                    last.clone_from(&key);
                    self.shown.insert(key.clone(), found);
                    self.times.push((key, time.as_second()));
                }
                _ => return Err(format!("a list after {last:?} shows {entry}")),
            }
        }
        Ok(())
    }

    fn read_groups(&mut self, text: &str) -> Result<(), String> {
        let mut last = self.after.clone();
        for entry in elements(text, "CommonPrefixes") {
            let group = self.query.key_in(entry, "Prefix").unwrap_or_default();
            let follows = group > last;
            if self.query.group(&group) != Some(&group) || !follows || self.groups.contains(&group) {
                return Err(format!("a list after {last:?} shows the common prefix {group:?}"));
            }
            last.clone_from(&group);
            self.groups.push(group);
        }
        Ok(())
    }

    /// What it says about each key that clients use.
    ///
    /// # Errors
    /// It shows a key that clients don't use.
    pub fn of<'a>(&self, keys: &[&'a str]) -> Result<Vec<(&'a str, Action)>, String> {
        if let Some(unknown) = self.shown.keys().find(|key| !keys.contains(&key.as_str())) {
            return Err(format!("a list shows {unknown:?}, which nobody wrote"));
        }
        let group = |key: &str| self.query.group(key).map(str::to_owned);
        let passed = |key: &str, place: &str| {
            key <= place || group(key).is_some_and(|group| place.starts_with(&group))
        };
        let within: Vec<&'a str> = keys
            .iter()
            .copied()
            .filter(|key| key.starts_with(self.query.prefix) && !passed(key, &self.after))
            .filter(|key| !self.truncated || passed(key, &self.last))
            .collect();
        if let Some(empty) =
            self.groups.iter().find(|shown| !within.iter().any(|key| group(key).as_ref() == Some(*shown)))
        {
            return Err(format!("a list shows the common prefix {empty:?}, which no key has"));
        }
        let alone =
            |shown: &String| within.iter().filter(|key| group(key).as_ref() == Some(shown)).count() == 1;
        let said = within.iter().filter_map(|key| match group(key) {
            Some(shown) if !self.groups.contains(&shown) => Some((*key, Action::Read(None))),
            // Which of several keys are there, it does not say.
            Some(shown) => alone(&shown).then_some((*key, Action::Exists)),
            None => Some((*key, self.shown.get(*key).cloned().map_or(Action::Read(None), Action::held))),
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
