//! Lists buckets, and the versions of their keys (AWS, "ListBuckets", "ListObjectVersions", "ListObjectsV2").

use std::cmp::Reverse;
use std::collections::VecDeque;

use hamster_node::changes::versions::{KeyVersions, Lock, NULL, Tag, Version};
use raft::state::record::Bytes16;
use s3::http::time::parse_iso8601_ms;
use s3::http::uri::{Plus, decode_str};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::client::{Client, Failure, Result, parse};

/// The maximum number of pages in a listing of buckets, and of consecutive pages of versions that complete no key.
const PAGES_IN_A_ROW_MAX: u32 = 10_000;

/// The software of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ServerKind {
    Hamster,
    Minio,
    Other,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Entry {
    key: String,
    version_id: Option<String>,
    is_latest: bool,
    last_modified: String,
    #[serde(rename = "ETag")]
    etag: String,
    size: u64,
    /// The tags, encoded as a query string.
    user_tags: Option<String>,
    /// MinIO omits `UserTags` if there are none, but always sends this element when it was asked for metadata and tags.
    /// So its presence shows that the tags are known.
    user_metadata: Option<IgnoredAny>,
    object_lock: Option<Lock>,
}

impl Entry {
    fn tags(&self) -> Option<Vec<Tag>> {
        if self.user_tags.is_none() && self.user_metadata.is_none() {
            return None;
        }

        let query = self.user_tags.as_deref().unwrap_or_default();
        let mut tags = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            tags.push(Tag {
                key: decode_str(key.as_bytes(), Plus::Space).ok()?.into_owned(),
                value: decode_str(value.as_bytes(), Plus::Space).ok()?.into_owned(),
            });
        }
        tags.sort();
        Some(tags)
    }

    fn into_listed(self, is_marker: bool, is_encoded: bool) -> Result<ListedVersion> {
        let modified_ms = parse_iso8601_ms(self.last_modified.as_bytes()).ok_or_else(|| {
            Failure::Invalid(format!(
                "a listing has the invalid time \"{}\"",
                self.last_modified
            ))
        })?;

        let tags = self.tags();
        let id = self.version_id.filter(|id| !id.is_empty());
        let (size, etag) = if is_marker {
            (0, "")
        } else {
            (self.size, self.etag.trim_matches('"'))
        };

        let version = Version {
            id: id.unwrap_or_else(|| NULL.to_owned()),
            modified_ms,
            size,
            etag: etag.to_owned(),
            is_marker,
            tags,
            lock: self.object_lock,
        };
        Ok(ListedVersion {
            key: decode_key(self.key, is_encoded)?,
            is_latest: self.is_latest,
            version,
        })
    }
}

/// A child element of a listing. The order of the elements shows which of two versions with the same time is newer.
#[derive(Deserialize)]
enum Element {
    Version(Entry),
    DeleteMarker(Entry),
    Contents(Entry),
    IsTruncated(bool),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    NextContinuationToken(String),
    EncodingType(String),
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Page {
    #[serde(rename = "$value")]
    elements: Vec<Element>,
}

/// Iterates over the keys of a bucket.
pub struct Lister<'a> {
    client: &'a Client,
    bucket: &'a str,
    identity: Option<Bytes16>,
    /// Whether to list versions rather than current objects. Some servers cannot list versions.
    lists_versions: bool,
    /// Whether the server is the Hamster that receives the copies. Only that server is asked for times in milliseconds,
    /// because other servers may reject the parameter.
    is_target: bool,
    /// The parameter that asks the server for tags.
    tags_parameter: Option<(&'static str, &'static str)>,
    prefix: &'a str,
    /// Whether only the key that equals `prefix` is wanted.
    is_one_key: bool,
    /// The query parameters for the next page; `None` after the last page.
    next: Option<Vec<(&'static str, String)>>,
    /// The number of further pages that may be requested.
    pages_left: u64,
    /// The versions that were listed and not yet returned.
    listed: VecDeque<ListedVersion>,
}

struct ListedVersion {
    key: String,
    is_latest: bool,
    version: Version,
}

/// Decodes a key in a listing, if the listing `is_encoded`.
fn decode_key(text: String, is_encoded: bool) -> Result<String> {
    if !is_encoded {
        return Ok(text);
    }
    decode_str(text.as_bytes(), Plus::Space)
        .map(String::from)
        .map_err(|_| Failure::Invalid(format!("the listed key {text} is not UTF-8")))
}

impl<'a> Lister<'a> {
    /// Creates a listing. No request is sent until the first key is needed.
    pub fn new(client: &'a Client, bucket: &'a str, lists_versions: bool) -> Lister<'a> {
        Lister {
            client,
            bucket,
            identity: None,
            lists_versions,
            is_target: false,
            tags_parameter: None,
            prefix: "",
            is_one_key: false,
            next: Some(Vec::new()),
            pages_left: u64::MAX,
            listed: VecDeque::new(),
        }
    }

    /// Creates a listing of the copies in Hamster, with their times in milliseconds.
    pub fn of_target(client: &'a Client, bucket: &'a str) -> Lister<'a> {
        Lister {
            is_target: true,
            ..Lister::new(client, bucket, true)
        }
    }

    /// Makes a Hamster server reject the listing unless its bucket has this identity.
    pub fn with_identity(self, identity: Option<Bytes16>) -> Lister<'a> {
        Lister { identity, ..self }
    }

    /// Makes the listing send no further request.
    pub fn ended(self) -> Lister<'a> {
        Lister { next: None, ..self }
    }

    /// Lists only the keys that begin with `prefix`.
    pub fn under(self, prefix: &'a str) -> Lister<'a> {
        Lister { prefix, ..self }
    }

    /// Makes the listing fail rather than request more pages than this, so that a faulty server cannot fill the memory
    /// or occupy a thread forever.
    pub fn within_pages(self, pages_left: u64) -> Lister<'a> {
        Lister { pages_left, ..self }
    }

    /// Lists only the keys after `key`. Call this after [`Lister::with_tags`], which may change the kind of listing.
    pub fn after(self, key: &str) -> Lister<'a> {
        let name = if self.lists_versions {
            "key-marker"
        } else {
            "start-after"
        };
        let start = (!key.is_empty()).then(|| (name, key.to_owned()));
        Lister {
            next: Some(Vec::from_iter(start)),
            ..self
        }
    }

    /// Asks for each version's tags, if a server of this kind can list them.
    pub fn with_tags(self, kind: ServerKind) -> Lister<'a> {
        let tags_parameter = match kind {
            ServerKind::Hamster => Some((s3::TAGS_PARAMETER, "")),
            ServerKind::Minio => Some(("metadata", "true")),
            ServerKind::Other => None,
        };
        Lister {
            // Hamster includes tags only in a listing of versions.
            lists_versions: self.lists_versions || kind == ServerKind::Hamster,
            tags_parameter,
            ..self
        }
    }

    /// Returns the next keys, using as few requests as possible, and whether they are the last keys of the listing.
    pub fn page(mut self) -> Result<(Vec<KeyVersions>, bool)> {
        let mut keys = Vec::new();
        while let Some(key_versions) = self.next() {
            keys.push(key_versions?);
            if self.next.is_some() && self.needs_next_page() {
                return Ok((keys, false));
            }
        }
        Ok((keys, true))
    }

    /// Returns the versions of one key, oldest first.
    pub fn versions_of(self, key: &'a str) -> Result<Vec<Version>> {
        let first = Lister {
            prefix: key,
            is_one_key: true,
            ..self
        }
        .next()
        .transpose()?;
        Ok(first
            .filter(|key_versions| key_versions.key == key)
            .map(|key_versions| key_versions.versions)
            .unwrap_or_default())
    }

    /// Returns the newest versions of one key, as many as fit on one short page. They are ordered oldest first.
    pub fn newest_of(self, key: &'a str) -> Result<Vec<Version>> {
        let mut lister = Lister {
            prefix: key,
            is_one_key: true,
            ..self
        };
        lister.fetch(&[])?;
        lister.ended().versions_of(key)
    }

    fn fetch(&mut self, markers: &[(&'static str, String)]) -> Result<()> {
        self.pages_left = self
            .pages_left
            .checked_sub(1)
            .ok_or_else(|| Failure::Invalid("a listing has too many pages".to_owned()))?;

        let kind = if self.lists_versions {
            ("versions", "")
        } else {
            ("list-type", "2")
        };
        // For a single key, start with a short page: most keys have few versions, and many other keys may have the key
        // as their prefix.
        let count = if !self.is_one_key || !markers.is_empty() {
            "1000"
        } else {
            "10"
        };
        let mut query = vec![
            kind,
            ("encoding-type", "url"),
            ("max-keys", count),
            ("prefix", self.prefix),
        ];
        query.extend(self.tags_parameter);
        if self.is_target {
            query.push((s3::MILLISECONDS_PARAMETER, ""));
        }
        query.extend(markers.iter().map(|(name, value)| (*name, value.as_str())));

        let (_, xml) = self
            .client
            .call("GET", self.bucket, "", &query)
            .in_bucket(self.identity)
            .fetch()?;
        self.add_page(&xml)?;

        match &self.next {
            Some(next) if next.is_empty() || next == markers => Err(Failure::Invalid(
                "a truncated listing has no new marker for its next page".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    fn add_page(&mut self, xml: &str) -> Result<()> {
        let Page { elements } = parse(xml)?;
        let is_encoded = elements
            .iter()
            .any(|element| matches!(element, Element::EncodingType(kind) if kind == "url"));

        let mut next = Vec::new();
        let mut is_truncated = None;
        for element in elements {
            let is_marker = matches!(element, Element::DeleteMarker(_));
            match element {
                Element::Version(entry)
                | Element::DeleteMarker(entry)
                | Element::Contents(entry) => {
                    self.listed
                        .push_back(entry.into_listed(is_marker, is_encoded)?);
                }
                Element::IsTruncated(value) => is_truncated = Some(value),
                Element::NextKeyMarker(key) => {
                    next.push(("key-marker", decode_key(key, is_encoded)?))
                }
                Element::NextVersionIdMarker(id) => next.push(("version-id-marker", id)),
                Element::NextContinuationToken(token) => next.push(("continuation-token", token)),
                Element::EncodingType(_) | Element::Other => {}
            }
        }
        next.retain(|(_, value)| !value.is_empty());

        // Require `IsTruncated`, because otherwise any XML document would look like an empty bucket.
        let is_truncated = is_truncated
            .ok_or_else(|| Failure::Invalid("a response is not a listing".to_owned()))?;
        self.next = is_truncated.then_some(next);
        Ok(())
    }

    /// Whether another page is needed to return a key: either no key is buffered, or the versions of the first key may
    /// continue on the next page.
    fn needs_next_page(&self) -> bool {
        let (Some(first), Some(last)) = (self.listed.front(), self.listed.back()) else {
            return true;
        };
        let is_wanted = !self.is_one_key || first.key == self.prefix;
        is_wanted && first.key == last.key
    }
}

impl Iterator for Lister<'_> {
    type Item = Result<KeyVersions>;

    fn next(&mut self) -> Option<Result<KeyVersions>> {
        let mut pages = 0;
        while self.needs_next_page()
            && let Some(markers) = self.next.take()
        {
            pages += 1;
            if pages > PAGES_IN_A_ROW_MAX {
                self.pages_left = 0;
            }
            if let Err(failure) = self.fetch(&markers) {
                self.listed.clear();
                self.next = None;
                return Some(Err(failure));
            }
        }

        let key = self.listed.front()?.key.clone();
        let count = self
            .listed
            .iter()
            .take_while(|listed| listed.key == key)
            .count();
        let mut versions: Vec<_> = self.listed.drain(..count).collect();

        // Some servers list all delete markers of a page after its versions.
        versions.sort_by_key(|listed| Reverse((listed.is_latest, listed.version.modified_ms)));
        Some(Ok(KeyVersions {
            key,
            versions: versions
                .into_iter()
                .rev()
                .map(|listed| listed.version)
                .collect(),
        }))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BucketList {
    buckets: BucketNames,
    continuation_token: Option<String>,
}

#[derive(Deserialize)]
struct BucketNames {
    #[serde(default, rename = "Bucket")]
    all: Vec<BucketName>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BucketName {
    name: String,
}

/// Returns the names of all buckets.
pub fn buckets(client: &Client) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let mut token = None;
    for _ in 0..PAGES_IN_A_ROW_MAX {
        let query = Vec::from_iter(token.as_deref().map(|token| ("continuation-token", token)));
        let (_, xml) = client.call("GET", "", "", &query).fetch()?;
        let page: BucketList = parse(&xml)?;
        names.extend(page.buckets.all.into_iter().map(|bucket| bucket.name));

        token = page
            .continuation_token
            .filter(|next| !next.is_empty() && Some(next) != token.as_ref());
        if token.is_none() {
            return Ok(names);
        }
    }
    Err(Failure::Invalid(
        "the listing of the buckets has too many pages".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::http::client;

    #[test]
    fn versions_and_markers_of_the_same_second_keep_their_order() {
        let server = Client::new(
            "http://localhost".parse().unwrap(),
            client("").unwrap(),
            None,
        );
        let entry = |kind: &str, key: &str, id: u8| {
            format!(
                "<{kind}><Key>{key}</Key><VersionId>{id}</VersionId><Owner><ID>o</ID></Owner>\
                 <LastModified>2020-01-01T00:00:00.000Z</LastModified></{kind}>"
            )
        };
        let entries = [
            entry("Version", "a+%2B", 3),
            entry("DeleteMarker", "a+%2B", 2),
            entry("Version", "a+%2B", 1),
            entry("Version", "b", 4),
        ];
        let mut lister = Lister::new(&server, "bucket", true);
        assert!(
            lister
                .add_page("<Other><Name>bucket</Name></Other>")
                .is_err()
        );
        let page = format!(
            "<R><Prefix/><IsTruncated>false</IsTruncated>{}<EncodingType>url</EncodingType></R>",
            entries.concat()
        );
        lister.add_page(&page).unwrap();
        let KeyVersions { key, versions } = lister.next().unwrap().unwrap();
        let order: Vec<_> = versions
            .iter()
            .map(|version| (version.id.as_str(), version.is_marker))
            .collect();
        assert_eq!(
            (key.as_str(), order),
            ("a +", vec![("1", false), ("2", true), ("3", false)])
        );
        assert_eq!(lister.count(), 1);
    }
}
