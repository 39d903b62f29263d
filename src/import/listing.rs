//! Lists buckets, and the versions of their keys (AWS, "ListBuckets", "ListObjectVersions", "ListObjectsV2").

use std::cmp::Reverse;
use std::collections::VecDeque;

use s3::http::time::parse_iso8601_ms;
use s3::http::uri::{Plus, decode_str};
use serde::Deserialize;

use super::client::{Client, Failure, Outcome, parse};

/// The id of a null version.
pub const NULL: &str = "null";

/// An object version or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// Its id on its server.
    pub id: String,
    /// Its Last-Modified time, milliseconds since 1970.
    pub modified_ms: u64,
    /// Its size, bytes.
    pub size: u64,
    /// Its ETag, without quotes; empty for a delete marker.
    pub etag: String,
    /// Whether it is a delete marker.
    pub is_marker: bool,
}

/// All versions of a key.
pub struct History {
    /// The key.
    pub key: String,
    /// Its versions, oldest first.
    pub versions: Vec<Version>,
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
}

/// The children of a listing. Their order tells which of two versions with the same time is the newer one.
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
    /// Whether to list versions. Some servers cannot.
    lists_versions: bool,
    /// Whether the server is the Hamster that is written to. Other servers may refuse its parameter for exact times.
    is_target: bool,
    /// Lists only this key, if it is not empty.
    only_key: &'a str,
    /// The parameters for the next page; `None` after the last.
    next: Option<Vec<(&'static str, String)>>,
    /// The versions that were listed and not yet returned.
    listed: VecDeque<ListedVersion>,
}

struct ListedVersion {
    key: String,
    is_latest: bool,
    version: Version,
}

/// Decodes a key in a listing, if the listing `is_encoded`.
fn decode_key(text: String, is_encoded: bool) -> Outcome<String> {
    if !is_encoded {
        return Ok(text);
    }
    decode_str(text.as_bytes(), Plus::Space)
        .map(String::from)
        .map_err(|_| Failure::Invalid(format!("the listed key {text} is not UTF-8")))
}

impl<'a> Lister<'a> {
    /// Begins a listing.
    pub fn new(client: &'a Client, bucket: &'a str, lists_versions: bool) -> Lister<'a> {
        Lister {
            client,
            bucket,
            lists_versions,
            is_target: false,
            only_key: "",
            next: Some(Vec::new()),
            listed: VecDeque::new(),
        }
    }

    /// Begins a listing of the copies in Hamster, with their exact times.
    pub fn of_target(client: &'a Client, bucket: &'a str) -> Lister<'a> {
        Lister {
            is_target: true,
            ..Lister::new(client, bucket, true)
        }
    }

    /// Returns the versions of one key, oldest first.
    pub fn versions_of(self, key: &'a str) -> Outcome<Vec<Version>> {
        let first = Lister {
            only_key: key,
            ..self
        }
        .next()
        .transpose()?;
        Ok(first
            .filter(|history| history.key == key)
            .map(|history| history.versions)
            .unwrap_or_default())
    }

    fn fetch(&mut self, markers: &[(&'static str, String)]) -> Outcome<()> {
        let kind = if self.lists_versions {
            ("versions", "")
        } else {
            ("list-type", "2")
        };
        // Most keys have few versions, and many other keys may begin with the same text.
        let count = if self.only_key.is_empty() || !markers.is_empty() {
            "1000"
        } else {
            "10"
        };
        let mut query = vec![
            kind,
            ("encoding-type", "url"),
            ("max-keys", count),
            ("prefix", self.only_key),
        ];
        if self.is_target {
            query.push((s3::MILLISECONDS_PARAMETER, ""));
        }
        query.extend(markers.iter().map(|(name, value)| (*name, value.as_str())));
        let (_, xml) = self.client.call("GET", self.bucket, "", &query).fetch()?;
        self.add_page(&xml)?;
        match &self.next {
            Some(next) if next.is_empty() || next == markers => Err(Failure::Invalid(
                "a truncated listing has no new marker for its next page".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    fn add_page(&mut self, xml: &str) -> Outcome<()> {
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
                    let Entry {
                        key,
                        version_id,
                        is_latest,
                        last_modified,
                        etag,
                        size,
                    } = entry;
                    let modified_ms =
                        parse_iso8601_ms(last_modified.as_bytes()).ok_or_else(|| {
                            Failure::Invalid(format!(
                                "a listing has the invalid time \"{last_modified}\""
                            ))
                        })?;
                    let id = version_id
                        .filter(|id| !id.is_empty())
                        .unwrap_or_else(|| NULL.to_owned());
                    let (size, etag) = if is_marker {
                        (0, "")
                    } else {
                        (size, etag.trim_matches('"'))
                    };
                    let version = Version {
                        id,
                        modified_ms,
                        size,
                        etag: etag.to_owned(),
                        is_marker,
                    };
                    self.listed.push_back(ListedVersion {
                        key: decode_key(key, is_encoded)?,
                        is_latest,
                        version,
                    });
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
        // Any other document would pass for an empty bucket.
        let is_truncated = is_truncated
            .ok_or_else(|| Failure::Invalid("a response is not a listing".to_owned()))?;
        self.next = is_truncated.then_some(next);
        Ok(())
    }

    /// Whether no key is listed yet, or the first key's versions may continue on the next page.
    fn needs_next_page(&self) -> bool {
        let (Some(first), Some(last)) = (self.listed.front(), self.listed.back()) else {
            return true;
        };
        let is_wanted = self.only_key.is_empty() || first.key == self.only_key;
        is_wanted && first.key == last.key
    }
}

impl Iterator for Lister<'_> {
    type Item = Outcome<History>;

    fn next(&mut self) -> Option<Outcome<History>> {
        while self.needs_next_page()
            && let Some(markers) = self.next.take()
        {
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
        let mut key_versions: Vec<_> = self.listed.drain(..count).collect();
        // Some servers list all delete markers of a page after its versions.
        key_versions.sort_by_key(|listed| Reverse((listed.is_latest, listed.version.modified_ms)));
        Some(Ok(History {
            key,
            versions: key_versions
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
pub fn buckets(client: &Client) -> Outcome<Vec<String>> {
    let mut names = Vec::new();
    let mut token = None;
    loop {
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::credentials::random;
    use crate::net::http::{Signer, client};

    #[test]
    fn versions_and_markers_of_the_same_second_keep_their_order() {
        let server = Client::new(
            "http://localhost".parse().unwrap(),
            client("").unwrap(),
            Signer::new(&random(), None, "r"),
            flume::unbounded().0,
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
        let History { key, versions } = lister.next().unwrap().unwrap();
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
