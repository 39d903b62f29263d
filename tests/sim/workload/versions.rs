//! Tests versioned buckets against an exact model. One client at a time uses each bucket, so every version is known:
//! its id, order, tags and lock. After a change of unknown outcome, the bucket is abandoned.

use std::collections::BTreeMap;

use engine::io::sim::Random;
use raft::state::record::Versioning;

use super::{CONFLICT, Expected, FAILED_CONDITION, NO_CONTENT, NO_KEY, OK, Outcome, Worker};
use crate::check::durability::{self, Span};
use crate::client::{Request, Response, element, elements, text_of};
use crate::headers::Headers;
use crate::machine::Machine;
use crate::value::ValueId;

const KEYS: [&str; 2] = ["k", "k/1"];
const IS_MARKER: Expected = (405, "MethodNotAllowed");
const NO_VERSION: Expected = (404, "NoSuchVersion");
pub(super) const LOCKED: Expected = (403, "AccessDenied");
/// Every object is retained for longer than the clock of a single node jumps.
const RETAIN_ALL: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Years>1</Years></DefaultRetention></Rule></ObjectLockConfiguration>";
/// Limits on versions per key, version size and bucket count: disks are small, and versions accumulate.
const VERSIONS_MAX: usize = 6;
const VERSION_BYTES_MAX: usize = 200 << 10;
const BUCKETS_MAX: usize = 5;

/// A version as its client knows it.
#[derive(Clone)]
struct Version {
    id: String,
    /// `None` for a delete marker.
    value: Option<ValueId>,
    /// It can't be deleted.
    is_locked: bool,
    /// How many tags it has.
    tags: usize,
}

/// Which versions of a bucket can't be deleted.
#[derive(Clone, Copy, PartialEq)]
enum Locks {
    None,
    /// Versions with a legal hold.
    LegalHold,
    /// All objects.
    All,
}

/// The model of a versioned bucket.
pub struct VersionedBucket {
    path: String,
    state: Versioning,
    locks: Locks,
    /// The versions of each key, newest first.
    keys: BTreeMap<&'static str, Vec<Version>>,
    /// A version that was deleted.
    deleted: Option<(&'static str, String)>,
}

impl VersionedBucket {
    fn object(&self, key: &str) -> String {
        format!("{}/{key}", self.path)
    }

    /// Returns the indices of the versions that are not delete markers.
    fn objects(&self, key: &str) -> Vec<usize> {
        let versions = self.versions(key).iter().enumerate();
        versions
            .filter(|(_, version)| version.value.is_some())
            .map(|(place, _)| place)
            .collect()
    }

    fn versions(&self, key: &str) -> &[Version] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }

    fn has_object(&self, key: &str) -> bool {
        self.versions(key)
            .first()
            .is_some_and(|newest| newest.value.is_some())
    }

    /// Returns the version id that reads report: none while the bucket is unversioned.
    fn reported_id<'a>(&self, id: &'a str) -> Option<&'a str> {
        (self.state != Versioning::Unversioned).then_some(id)
    }

    /// Adds the version that a response acknowledged with this id.
    fn add(
        &mut self,
        key: &'static str,
        id: Option<&str>,
        value: Option<ValueId>,
    ) -> Result<(), String> {
        let keeps = self.state == Versioning::Enabled;
        let versions = self.keys.entry(key).or_default();
        // Only the response to a delete reports the id `null`.
        let known = id.filter(|id| *id != "null" || value.is_some());
        if known.is_some() != keeps
            || versions
                .iter()
                .any(|version| Some(version.id.as_str()) == known)
        {
            return Err(format!(
                "a new version of {key:?} got the id {id:?} while {:?}",
                self.state
            ));
        }
        let id = known.unwrap_or("null").to_owned();
        versions.retain(|version| version.id != id);
        let is_locked = self.locks == Locks::All && value.is_some();
        versions.insert(
            0,
            Version {
                id,
                value,
                is_locked,
                tags: 0,
            },
        );
        Ok(())
    }
}

fn any_of<'a, T>(all: &'a [T], random: &mut Random) -> Option<&'a T> {
    all.get(random.index(all.len().max(1)))
}

impl Worker {
    /// Performs a few random operations on a versioned bucket.
    pub(super) async fn use_versions(&mut self) {
        let mut bucket = self.shared.versioned.borrow_mut().pop();
        if bucket.is_none() {
            bucket = self.create_versioned().await;
        }
        let Some(mut bucket) = bucket else {
            return;
        };
        for _ in 0..2 + self.random.index(8) {
            let key = KEYS[self.random.index(KEYS.len())];
            let has_room = bucket.versions(key).len() < VERSIONS_MAX;
            let is_known = match self.random.below(14) {
                0 if bucket.locks == Locks::None => self.change_versioning(&mut bucket).await,
                0 | 12 => self.hold_version(&mut bucket, key).await,
                13 => self.tag_version(&mut bucket, key).await,
                1..4 if has_room => self.put_version(&mut bucket, key).await,
                4 if has_room => self.upload_version(&mut bucket, key).await,
                1..7 => self.delete_version(&mut bucket, key).await,
                7 => self.delete_current(&mut bucket, key).await,
                8 if has_room => self.restore_version(&mut bucket, key).await,
                9 => {
                    self.list_versions(&bucket).await;
                    self.list_keys(&bucket).await;
                    true
                }
                _ => {
                    self.read_version(&bucket, key).await;
                    true
                }
            };
            if !is_known {
                return;
            }
        }
        self.shared.versioned.borrow_mut().push(bucket);
    }

    /// Reads every version of every versioned bucket, and compares it with the model.
    pub async fn check_versions(&mut self) {
        let buckets = self.shared.versioned.take();
        for bucket in &buckets {
            self.list_versions(bucket).await;
            for key in KEYS {
                for version in bucket.versions(key) {
                    self.get_version(bucket, key, Some(version)).await;
                }
                self.get_version(bucket, key, None).await;
            }
        }
        self.shared.versioned.replace(buckets);
    }

    /// Records a difference from the model as a violation, unless the only Raft log was corrupted: a node cannot detect
    /// the loss of its tail.
    fn mismatch(&self, what: String) {
        if !Machine::is_only_log_damaged() {
            self.shared.violation(what);
        }
    }

    fn short_value(&mut self) -> ValueId {
        let length = self.length().min(VERSION_BYTES_MAX);
        self.shared
            .values
            .borrow_mut()
            .make(length, &mut self.random)
    }

    fn add_version(
        &self,
        bucket: &mut VersionedBucket,
        key: &'static str,
        response: &Response,
        value: Option<ValueId>,
    ) {
        if let Err(what) = bucket.add(key, response.header("x-amz-version-id"), value) {
            self.mismatch(what);
        }
    }

    async fn create_versioned(&mut self) -> Option<VersionedBucket> {
        let number = self.shared.versioned_made.get() + 1;
        if number > BUCKETS_MAX {
            return None;
        }
        self.shared.versioned_made.set(number);
        let path = format!("/versions-{number}");
        let locks = [Locks::None, Locks::None, Locks::LegalHold, Locks::All][self.random.index(4)];
        let mut request = Request::new("PUT", path.clone());
        if locks != Locks::None {
            request = request.header("x-amz-bucket-object-lock-enabled", "true");
        }
        if self.call(&request, &[OK]).await.0 != Outcome::Done {
            return None;
        }
        if locks == Locks::All {
            let body = RETAIN_ALL.as_bytes().into();
            let request = self
                .body_request("PUT", path.clone(), body)
                .query("object-lock", "");
            if self.call(&request, &[OK]).await.0 != Outcome::Done {
                return None;
            }
        }
        let state = if locks == Locks::None {
            Versioning::Unversioned
        } else {
            Versioning::Enabled
        };
        Some(VersionedBucket {
            path,
            state,
            locks,
            keys: BTreeMap::new(),
            deleted: None,
        })
    }

    async fn change_versioning(&mut self, bucket: &mut VersionedBucket) -> bool {
        let (state, name) = [
            (Versioning::Enabled, "Enabled"),
            (Versioning::Suspended, "Suspended"),
        ][self.random.index(2)];
        let body =
            format!("<VersioningConfiguration><Status>{name}</Status></VersioningConfiguration>");
        let request = self
            .body_request("PUT", bucket.path.clone(), body.into_bytes().into())
            .query("versioning", "");
        let (outcome, _) = self.call(&request, &[OK]).await;
        if outcome == Outcome::Done {
            bucket.state = state;
            let request = Request::new("GET", bucket.path.clone()).query("versioning", "");
            if let (Outcome::Done, Some(response)) = self.call(&request, &[OK]).await
                && element(&response.text(), "Status") != Some(name)
            {
                self.mismatch(format!(
                    "versioning was {name}, and is shown as {}",
                    response.text()
                ));
            }
        }
        outcome != Outcome::Unknown
    }

    async fn put_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let value = self.short_value();
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let mut request = self.body_request("PUT", bucket.object(key), body);
        let creates = self.random.one_in(3);
        if creates {
            request = request.header("if-none-match", "*");
        }
        let is_refused = creates && bucket.has_object(key);
        let (outcome, response) = self
            .call(&request, &[if is_refused { FAILED_CONDITION } else { OK }])
            .await;
        if let Some(response) = outcome.if_done(response)
            && !is_refused
        {
            self.add_version(bucket, key, &response, Some(value));
        }
        outcome != Outcome::Unknown
    }

    /// Creates a version by a one-part upload. Sometimes deletes the key meanwhile, and completes with `If-None-Match:
    /// *`.
    async fn upload_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let begin = Request::new("POST", bucket.object(key)).query("uploads", "");
        let (Outcome::Done, Some(begun)) = self.call(&begin, &[OK]).await else {
            return true;
        };
        let id = element(&begun.text(), "UploadId")
            .unwrap_or_default()
            .to_owned();
        let part = self.short_value();
        let body = self.shared.values.borrow().get(part).contents.bytes();
        let put = self
            .body_request("PUT", bucket.object(key), body)
            .query("uploadId", &id)
            .query("partNumber", "1");
        let (Outcome::Done, Some(stored)) = self.call(&put, &[OK]).await else {
            return true;
        };
        let etag = stored.header("etag").unwrap_or_default();
        let list = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
        );
        let body = list.into_bytes().into();
        let mut complete = Request {
            body,
            ..Request::new("POST", bucket.object(key))
        }
        .query("uploadId", &id);
        let had_object = bucket.has_object(key);
        if self.random.one_in(3) && !self.delete_current(bucket, key).await {
            return false;
        }
        if !bucket.has_object(key) {
            complete = complete.header("if-none-match", "*");
        }
        let (outcome, response) = self.call(&complete, &[OK, CONFLICT]).await;
        let Some(response) = outcome.if_done(response) else {
            return outcome != Outcome::Unknown;
        };
        // A response whose head was sent early cannot report the new version id.
        if response.header("transfer-encoding").is_some() {
            return false;
        }
        let conflicts = had_object && !bucket.has_object(key);
        if conflicts != (response.status == CONFLICT.0) {
            self.mismatch(format!(
                "an upload of {key:?} returned {}; conflict: {conflicts}",
                response.status
            ));
            return false;
        }
        if conflicts {
            let abort = Request::new("DELETE", bucket.object(key)).query("uploadId", &id);
            self.call(&abort, &[NO_CONTENT]).await;
            return true;
        }
        let value = self
            .shared
            .values
            .borrow_mut()
            .of_parts(&id, Headers::NONE, &[(1, part)]);
        // Another upload may have the same ETag.
        let Some(value) = value else { return false };
        self.add_version(bucket, key, &response, Some(value));
        true
    }

    /// Puts a legal hold on a version, or lifts it.
    async fn hold_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let objects: Vec<usize> = bucket.objects(key);
        let Some(place) = any_of(&objects, &mut self.random) else {
            return true;
        };
        if bucket.locks != Locks::LegalHold {
            return true;
        }
        let version = &mut bucket.keys.entry(key).or_default()[*place];
        let status = if version.is_locked { "OFF" } else { "ON" };
        let body = format!("<LegalHold><Status>{status}</Status></LegalHold>").into_bytes();
        let path = format!("{}/{key}", bucket.path);
        let request = self
            .body_request("PUT", path, body.into())
            .query("legal-hold", "")
            .query("versionId", &version.id);
        let (outcome, _) = self.call(&request, &[OK]).await;
        version.is_locked ^= outcome == Outcome::Done;
        outcome != Outcome::Unknown
    }

    async fn tag_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let objects: Vec<usize> = bucket.objects(key);
        let Some(place) = any_of(&objects, &mut self.random) else {
            return true;
        };
        let version = &mut bucket.keys.entry(key).or_default()[*place];
        let count = self.random.index(4);
        let tag = |number| format!("<Tag><Key>k{number}</Key><Value>v</Value></Tag>");
        let tags: String = (0..count).map(tag).collect();
        let body = format!("<Tagging><TagSet>{tags}</TagSet></Tagging>").into_bytes();
        let path = format!("{}/{key}", bucket.path);
        let request = self
            .body_request("PUT", path, body.into())
            .query("tagging", "")
            .query("versionId", &version.id);
        let (outcome, _) = self.call(&request, &[OK]).await;
        if outcome == Outcome::Done {
            version.tags = count;
        }
        outcome != Outcome::Unknown
    }

    /// Deletes a key without a version id, which adds a delete marker unless the bucket is unversioned.
    async fn delete_current(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let (outcome, response) = self
            .call(&Request::new("DELETE", bucket.object(key)), &[NO_CONTENT])
            .await;
        if let Some(response) = outcome.if_done(response) {
            let marks = response.header("x-amz-delete-marker") == Some("true");
            if marks != (bucket.state != Versioning::Unversioned) {
                self.mismatch(format!(
                    "a delete while {:?} returned {:?}",
                    bucket.state, response.headers
                ));
            }
            if marks {
                self.add_version(bucket, key, &response, None);
            } else {
                bucket.keys.remove(key);
            }
        }
        outcome != Outcome::Unknown
    }

    /// Deletes any version by its id.
    async fn delete_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let version = any_of(bucket.versions(key), &mut self.random).cloned();
        let Some(version) = version else { return true };
        let request =
            Request::new("DELETE", bucket.object(key)).query("versionId", version.id.as_str());
        let (outcome, response) = self
            .call(
                &request,
                &[if version.is_locked {
                    LOCKED
                } else {
                    NO_CONTENT
                }],
            )
            .await;
        if let Some(response) = outcome.if_done(response)
            && !version.is_locked
        {
            let marked = response.header("x-amz-delete-marker").is_some();
            let id = response.header("x-amz-version-id");
            if marked != version.value.is_none() || id != Some(&version.id) {
                self.mismatch(format!(
                    "the delete of {} returned {:?}",
                    version.id, response.headers
                ));
            }
            bucket
                .keys
                .entry(key)
                .or_default()
                .retain(|other| other.id != version.id);
            bucket.deleted = (version.id != "null").then_some((key, version.id));
        }
        outcome != Outcome::Unknown
    }

    /// Copies an older version, which becomes the newest.
    async fn restore_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let objects = bucket.objects(key);
        let Some(place) = any_of(&objects, &mut self.random) else {
            return true;
        };
        let Version {
            id, value, tags, ..
        } = bucket.versions(key)[*place].clone();
        let source = format!(
            "{}?versionId={id}",
            crate::sign::encode_path(&bucket.object(key))
        );
        let request = Request::new("PUT", bucket.object(key)).header("x-amz-copy-source", source);
        let (outcome, response) = self.call(&request, &[OK]).await;
        let Some(response) = outcome.if_done(response) else {
            return outcome != Outcome::Unknown;
        };
        // A long copy may fail after its response has begun, and that response cannot report the new version id.
        let is_done = response.header("transfer-encoding").is_none();
        if is_done {
            let etag = text_of(&response.text(), "ETag").unwrap_or_default();
            let etag = etag.trim_matches('"');
            let value =
                value.and_then(|value| self.shared.values.borrow().copy_with_etag(value, etag));
            if value.is_none() {
                self.mismatch(format!("a copy of {key:?} {id} has the ETag {etag}"));
                return false;
            }

            // Unlike a PUT, a copy reports the id `null` while versioning is suspended.
            let is_suspended = bucket.state == Versioning::Suspended;
            let id = response
                .header("x-amz-version-id")
                .filter(|id| !is_suspended || *id != "null");
            if let Err(what) = bucket.add(key, id, value) {
                self.mismatch(what);
            }
            bucket.keys.entry(key).or_default()[0].tags = tags;
        }
        is_done
    }

    /// Reads the current object, a version, or a deleted version.
    async fn read_version(&mut self, bucket: &VersionedBucket, key: &'static str) {
        match (self.random.below(4), &bucket.deleted) {
            (0, Some((key, id))) => {
                let request =
                    Request::new("GET", bucket.object(key)).query("versionId", id.as_str());
                self.call(&request, &[NO_VERSION]).await;
            }
            (1, _) => self.get_version(bucket, key, None).await,
            _ => {
                let version = any_of(bucket.versions(key), &mut self.random);
                self.get_version(bucket, key, version).await;
            }
        }
    }

    /// Reads a version by its id, or the current object, and validates the response.
    async fn get_version(
        &mut self,
        bucket: &VersionedBucket,
        key: &'static str,
        by_id: Option<&Version>,
    ) {
        let mut request = Request::new("GET", bucket.object(key));
        if let Some(version) = by_id {
            request = request.query("versionId", version.id.as_str());
        }
        let named = by_id.or(bucket.versions(key).first());
        let expected = match named.map(|version| version.value) {
            Some(Some(_)) => OK,
            Some(None) if by_id.is_some() => IS_MARKER,
            _ => NO_KEY,
        };
        let (outcome, response) = self.call(&request, &[expected]).await;
        let (Some(response), Some(version)) = (outcome.if_done(response), named) else {
            return;
        };
        let is_marked = response.header("x-amz-delete-marker") == Some("true");
        if response.header("x-amz-version-id") != bucket.reported_id(&version.id)
            || is_marked != version.value.is_none()
        {
            self.mismatch(format!(
                "{key:?} {} returned {:?}",
                version.id, response.headers
            ));
        }
        if let Some(value) = version.value {
            let tags = response
                .header("x-amz-tagging-count")
                .map_or(Ok(0), str::parse);
            let has_lock = response.header("x-amz-object-lock-mode") == Some("COMPLIANCE");
            if tags != Ok(version.tags) || has_lock != (bucket.locks == Locks::All) {
                self.mismatch(format!(
                    "{key:?} {} has wrong tags or locks: {:?}",
                    version.id, response.headers
                ));
            }
            let read =
                durability::check_get(&self.shared.values.borrow(), key, &response, Span::All);
            let found = self.shared.verify(read);
            if found.is_some_and(|found| {
                !self
                    .shared
                    .values
                    .borrow()
                    .same_etag(value)
                    .contains(&found)
            }) {
                self.mismatch(format!(
                    "{key:?} {} holds {found:?} instead of {value:?}",
                    version.id
                ));
            }
        }
    }

    /// Lists the keys that have an object.
    async fn list_keys(&mut self, bucket: &VersionedBucket) {
        let request = Request::new("GET", bucket.path.clone()).query("list-type", "2");
        let (Outcome::Done, Some(response)) = self.call(&request, &[OK]).await else {
            return;
        };
        let text = response.text();
        let expected: Vec<&str> = KEYS
            .into_iter()
            .filter(|key| bucket.has_object(key))
            .collect();
        let listed: Vec<&str> = elements(&text, "Contents")
            .iter()
            .filter_map(|entry| element(entry, "Key"))
            .collect();
        if listed != expected {
            self.mismatch(format!(
                "{} has objects under {expected:?}, and lists {listed:?}",
                bucket.path
            ));
        }
    }

    /// Lists all versions page by page.
    async fn list_versions(&mut self, bucket: &VersionedBucket) {
        let max = [1, 2, 3, 1000][self.random.index(4)];
        let mut expected = Vec::new();
        for (key, versions) in &bucket.keys {
            for (place, version) in versions.iter().enumerate() {
                // The first value with an ETag represents all values with that ETag.
                let value = version
                    .value
                    .map(|value| self.shared.values.borrow().same_etag(value)[0]);
                expected.push((*key, version.id.clone(), place == 0, value));
            }
        }
        let mut markers = (String::new(), String::new());
        let mut listed = 0;
        loop {
            let request = Request::new("GET", bucket.path.clone())
                .query("versions", "")
                .query("max-keys", max.to_string())
                .query("key-marker", markers.0)
                .query("version-id-marker", markers.1);
            let (Outcome::Done, Some(response)) = self.call(&request, &[OK]).await else {
                return;
            };
            let text = response.text();
            let page = self.entries(&text);
            let wanted = &expected[listed.min(expected.len())..(listed + max).min(expected.len())];
            if !page.iter().eq(wanted) {
                return self.mismatch(format!(
                    "{} holds {wanted:?}, and lists {text}",
                    bucket.path
                ));
            }
            listed += page.len();
            if element(&text, "IsTruncated") != Some("true") {
                break;
            }
            let marker = |name| text_of(&text, name).unwrap_or_default();
            markers = (marker("NextKeyMarker"), marker("NextVersionIdMarker"));
        }
        if listed != expected.len() {
            self.mismatch(format!(
                "{} lists {listed} versions of {expected:?}",
                bucket.path
            ));
        }
    }

    /// Parses the versions and delete markers on a page, in order.
    fn entries(&self, text: &str) -> Vec<(&'static str, String, bool, Option<ValueId>)> {
        let values = self.shared.values.borrow();
        let read = |entry: &str| {
            let key = text_of(entry, "Key")?;
            let etag = element(entry, "ETag").map(|etag| etag.replace("&quot;", ""));
            let value = etag.map(|etag| values.by_etag(&etag));
            Some((
                KEYS.into_iter().find(|known| *known == key)?,
                element(entry, "VersionId")?.to_owned(),
                element(entry, "IsLatest")? == "true",
                value.flatten(),
            ))
        };
        let ends = ["</Version>", "</DeleteMarker>"];
        let entries = ends.iter().fold(vec![text], |parts, end| {
            parts
                .into_iter()
                .flat_map(|part| part.split_inclusive(end))
                .collect()
        });
        entries
            .into_iter()
            .filter(|entry| ends.iter().any(|end| entry.ends_with(end)))
            .filter_map(read)
            .collect()
    }
}
