//! Buckets that keep versions. One client at a time uses each, so what it must hold is known exactly: every version under
//! its id, in order, with its tags and its lock. After a change of unknown outcome, the bucket is left alone.

use std::collections::BTreeMap;

use engine::io::sim::Random;
use raft::state::record::Versioning;

use super::{CONFLICT, Expected, FAILED_CONDITION, Fate, GONE, NO_KEY, OK, Worker};
use crate::check::durability::{self, Span};
use crate::client::{Answer, Request, element, elements, text_of};
use crate::headers::Headers;
use crate::machine::Machine;
use crate::value::ValueId;

const KEYS: [&str; 2] = ["k", "k/1"];
const IS_MARKER: Expected = (405, "MethodNotAllowed");
const NO_VERSION: Expected = (404, "NoSuchVersion");
pub(super) const LOCKED: Expected = (403, "AccessDenied");
/// Every object is retained for longer than the clock of a single node jumps.
const RETAIN_ALL: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
    <Mode>COMPLIANCE</Mode><Years>1</Years></DefaultRetention></Rule></ObjectLockConfiguration>";
/// The most versions that a key gets, the longest of them, and the most buckets: disks are small, and versions stay.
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
    /// Those with a legal hold.
    Held,
    /// All objects.
    All,
}

/// A bucket that keeps versions.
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

    /// The places of the versions that are no markers.
    fn objects(&self, key: &str) -> Vec<usize> {
        let versions = self.versions(key).iter().enumerate();
        versions.filter(|(_, version)| version.value.is_some()).map(|(place, _)| place).collect()
    }

    fn versions(&self, key: &str) -> &[Version] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }

    fn has_object(&self, key: &str) -> bool {
        self.versions(key).first().is_some_and(|newest| newest.value.is_some())
    }

    /// The id that readers are told.
    fn shown<'a>(&self, id: &'a str) -> Option<&'a str> {
        Some(id).filter(|_| self.state != Versioning::Unversioned)
    }

    /// Adds the version that an answer acknowledges with this id.
    fn add(&mut self, key: &'static str, id: Option<&str>, value: Option<ValueId>) -> Result<(), String> {
        let keeps = self.state == Versioning::Enabled;
        let versions = self.keys.entry(key).or_default();
        // Only those who delete are told `null`.
        let known = id.filter(|id| *id != "null" || value.is_some());
        if known.is_some() != keeps || versions.iter().any(|version| Some(version.id.as_str()) == known) {
            return Err(format!("a new version of {key:?} got the id {id:?} while {:?}", self.state));
        }
        let id = known.unwrap_or("null").to_owned();
        versions.retain(|version| version.id != id);
        let is_locked = self.locks == Locks::All && value.is_some();
        versions.insert(0, Version { id, value, is_locked, tags: 0 });
        Ok(())
    }
}

fn any_of<'a, T>(all: &'a [T], random: &mut Random) -> Option<&'a T> {
    all.get(random.index(all.len().max(1)))
}

impl Worker {
    /// Does a few things to a bucket that keeps versions.
    pub(super) async fn use_versions(&mut self) {
        let known = self.shared.versioned.borrow_mut().pop();
        let Some(mut bucket) = (match known {
            Some(bucket) => Some(bucket),
            None => self.create_versioned().await,
        }) else {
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
                7 => self.hide(&mut bucket, key).await,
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

    /// Reads everything that these buckets hold.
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

    /// Reports that a node shows something else than it acknowledged. One that loses the only copy of the log's end can't
    /// know that there was more.
    fn differs(&self, what: String) {
        if !Machine::is_only_log_damaged() {
            self.shared.violation(what);
        }
    }

    fn short_value(&mut self) -> ValueId {
        let length = self.length().min(VERSION_BYTES_MAX);
        self.shared.values.borrow_mut().make(length, &mut self.random)
    }

    fn add_version(
        &self,
        bucket: &mut VersionedBucket,
        key: &'static str,
        answer: &Answer,
        value: Option<ValueId>,
    ) {
        if let Err(what) = bucket.add(key, answer.header("x-amz-version-id"), value) {
            self.differs(what);
        }
    }

    async fn create_versioned(&mut self) -> Option<VersionedBucket> {
        let number = self.shared.versioned_made.get() + 1;
        if number > BUCKETS_MAX {
            return None;
        }
        self.shared.versioned_made.set(number);
        let path = format!("/versions-{number}");
        let locks = [Locks::None, Locks::None, Locks::Held, Locks::All][self.random.index(4)];
        let mut request = Request::new("PUT", path.clone());
        if locks != Locks::None {
            request = request.header("x-amz-bucket-object-lock-enabled", "true");
        }
        if self.ask(&request, &[OK]).await.0 != Fate::Done {
            return None;
        }
        if locks == Locks::All {
            let body = RETAIN_ALL.as_bytes().into();
            let request = self.write("PUT", path.clone(), body).query("object-lock", "");
            if self.ask(&request, &[OK]).await.0 != Fate::Done {
                return None;
            }
        }
        let state = if locks == Locks::None { Versioning::Unversioned } else { Versioning::Enabled };
        Some(VersionedBucket { path, state, locks, keys: BTreeMap::new(), deleted: None })
    }

    async fn change_versioning(&mut self, bucket: &mut VersionedBucket) -> bool {
        let (state, name) =
            [(Versioning::Enabled, "Enabled"), (Versioning::Suspended, "Suspended")][self.random.index(2)];
        let body = format!("<VersioningConfiguration><Status>{name}</Status></VersioningConfiguration>");
        let request =
            self.write("PUT", bucket.path.clone(), body.into_bytes().into()).query("versioning", "");
        let (fate, _) = self.ask(&request, &[OK]).await;
        if fate == Fate::Done {
            bucket.state = state;
            let request = Request::new("GET", bucket.path.clone()).query("versioning", "");
            if let (Fate::Done, Some(answer)) = self.ask(&request, &[OK]).await
                && element(&answer.text(), "Status") != Some(name)
            {
                self.differs(format!("versioning was {name}, and is shown as {}", answer.text()));
            }
        }
        fate != Fate::Unknown
    }

    async fn put_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let value = self.short_value();
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let mut request = self.write("PUT", bucket.object(key), body);
        let creates = self.random.one_in(3);
        if creates {
            request = request.header("if-none-match", "*");
        }
        let is_refused = creates && bucket.has_object(key);
        let (fate, answer) = self.ask(&request, &[if is_refused { FAILED_CONDITION } else { OK }]).await;
        if let Some(answer) = answer.filter(|_| fate == Fate::Done && !is_refused) {
            self.add_version(bucket, key, &answer, Some(value));
        }
        fate != Fate::Unknown
    }

    /// Makes a version of one part. Sometimes it deletes the key meanwhile, and completes on condition that there is no object.
    async fn upload_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let begin = Request::new("POST", bucket.object(key)).query("uploads", "");
        let (Fate::Done, Some(begun)) = self.ask(&begin, &[OK]).await else { return true };
        let id = element(&begun.text(), "UploadId").unwrap_or_default().to_owned();
        let part = self.short_value();
        let body = self.shared.values.borrow().get(part).contents.bytes();
        let put = self.write("PUT", bucket.object(key), body).query("uploadId", &id).query("partNumber", "1");
        let (Fate::Done, Some(stored)) = self.ask(&put, &[OK]).await else { return true };
        let etag = stored.header("etag").unwrap_or_default();
        let list = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
        );
        let body = list.into_bytes().into();
        let mut complete =
            Request { body, ..Request::new("POST", bucket.object(key)) }.query("uploadId", &id);
        let had_object = bucket.has_object(key);
        if self.random.one_in(3) && !self.hide(bucket, key).await {
            return false;
        }
        if !bucket.has_object(key) {
            complete = complete.header("if-none-match", "*");
        }
        let (fate, answer) = self.ask(&complete, &[OK, CONFLICT]).await;
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return fate != Fate::Unknown };
        // An answer that began early can't say which version it made.
        if answer.header("transfer-encoding").is_some() {
            return false;
        }
        let conflicts = had_object && !bucket.has_object(key);
        if conflicts != (answer.status == CONFLICT.0) {
            self.differs(format!(
                "an upload of {key:?} was answered {}; conflict: {conflicts}",
                answer.status
            ));
            return false;
        }
        if conflicts {
            let abort = Request::new("DELETE", bucket.object(key)).query("uploadId", &id);
            self.ask(&abort, &[GONE]).await;
            return true;
        }
        let value = self.shared.values.borrow_mut().of_parts(&id, Headers::NONE, &[(1, part)]);
        // Another upload may have the same ETag.
        let Some(value) = value else { return false };
        self.add_version(bucket, key, &answer, Some(value));
        true
    }

    /// Puts a legal hold on a version, or lifts it.
    async fn hold_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let objects: Vec<usize> = bucket.objects(key);
        let Some(place) = any_of(&objects, &mut self.random).filter(|_| bucket.locks == Locks::Held) else {
            return true;
        };
        let version = &mut bucket.keys.entry(key).or_default()[*place];
        let status = if version.is_locked { "OFF" } else { "ON" };
        let body = format!("<LegalHold><Status>{status}</Status></LegalHold>").into_bytes();
        let path = format!("{}/{key}", bucket.path);
        let request =
            self.write("PUT", path, body.into()).query("legal-hold", "").query("versionId", &version.id);
        let (fate, _) = self.ask(&request, &[OK]).await;
        version.is_locked ^= fate == Fate::Done;
        fate != Fate::Unknown
    }

    async fn tag_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let objects: Vec<usize> = bucket.objects(key);
        let Some(place) = any_of(&objects, &mut self.random) else { return true };
        let version = &mut bucket.keys.entry(key).or_default()[*place];
        let count = self.random.index(4);
        let tag = |number| format!("<Tag><Key>k{number}</Key><Value>v</Value></Tag>");
        let tags: String = (0..count).map(tag).collect();
        let body = format!("<Tagging><TagSet>{tags}</TagSet></Tagging>").into_bytes();
        let path = format!("{}/{key}", bucket.path);
        let request =
            self.write("PUT", path, body.into()).query("tagging", "").query("versionId", &version.id);
        let (fate, _) = self.ask(&request, &[OK]).await;
        if fate == Fate::Done {
            version.tags = count;
        }
        fate != Fate::Unknown
    }

    /// Deletes a key without saying which version.
    async fn hide(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let (fate, answer) = self.ask(&Request::new("DELETE", bucket.object(key)), &[GONE]).await;
        if let Some(answer) = answer.filter(|_| fate == Fate::Done) {
            let marks = answer.header("x-amz-delete-marker") == Some("true");
            if marks != (bucket.state != Versioning::Unversioned) {
                self.differs(format!("a delete while {:?} was answered {:?}", bucket.state, answer.headers));
            }
            if marks {
                self.add_version(bucket, key, &answer, None);
            } else {
                bucket.keys.remove(key);
            }
        }
        fate != Fate::Unknown
    }

    /// Deletes any version by its id.
    async fn delete_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let version = any_of(bucket.versions(key), &mut self.random).cloned();
        let Some(version) = version else { return true };
        let request = Request::new("DELETE", bucket.object(key)).query("versionId", version.id.as_str());
        let (fate, answer) = self.ask(&request, &[if version.is_locked { LOCKED } else { GONE }]).await;
        if let Some(answer) = answer.filter(|_| fate == Fate::Done && !version.is_locked) {
            let marked = answer.header("x-amz-delete-marker").is_some();
            let id = answer.header("x-amz-version-id");
            if marked != version.value.is_none() || id != Some(&version.id) {
                self.differs(format!("the delete of {} was answered {:?}", version.id, answer.headers));
            }
            bucket.keys.entry(key).or_default().retain(|other| other.id != version.id);
            bucket.deleted = Some((key, version.id)).filter(|(_, id)| id != "null");
        }
        fate != Fate::Unknown
    }

    /// Copies an older version, which becomes the newest.
    async fn restore_version(&mut self, bucket: &mut VersionedBucket, key: &'static str) -> bool {
        let objects = bucket.objects(key);
        let Some(place) = any_of(&objects, &mut self.random) else { return true };
        let Version { id, value, tags, .. } = bucket.versions(key)[*place].clone();
        let source = format!("{}?versionId={id}", crate::sign::encode_path(&bucket.object(key)));
        let request = Request::new("PUT", bucket.object(key)).header("x-amz-copy-source", source);
        let value = value.map(|value| self.shared.values.borrow().get(value).flat);
        let (fate, answer) = self.ask(&request, &[OK]).await;
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return fate != Fate::Unknown };
        // A copy that takes long may fail after its answer has begun, and the answer can't say which version it made.
        let is_done = answer.header("transfer-encoding").is_none();
        if is_done {
            self.add_version(bucket, key, &answer, value);
            bucket.keys.entry(key).or_default()[0].tags = tags;
        }
        is_done
    }

    /// Reads the current object, a version, or one that is gone.
    async fn read_version(&mut self, bucket: &VersionedBucket, key: &'static str) {
        match (self.random.below(4), &bucket.deleted) {
            (0, Some((key, id))) => {
                let request = Request::new("GET", bucket.object(key)).query("versionId", id.as_str());
                self.ask(&request, &[NO_VERSION]).await;
            }
            (1, _) => self.get_version(bucket, key, None).await,
            _ => {
                let version = any_of(bucket.versions(key), &mut self.random);
                self.get_version(bucket, key, version).await;
            }
        }
    }

    /// Reads a version by its id, or the current object, and checks what the answer shows.
    async fn get_version(&mut self, bucket: &VersionedBucket, key: &'static str, by_id: Option<&Version>) {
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
        let (fate, answer) = self.ask(&request, &[expected]).await;
        let (Some(answer), Some(version)) = (answer.filter(|_| fate == Fate::Done), named) else { return };
        let is_marked = answer.header("x-amz-delete-marker") == Some("true");
        if answer.header("x-amz-version-id") != bucket.shown(&version.id)
            || is_marked != version.value.is_none()
        {
            self.differs(format!("{key:?} {} was answered {:?}", version.id, answer.headers));
        }
        if let Some(value) = version.value {
            let tags = answer.header("x-amz-tagging-count").map_or(Ok(0), str::parse);
            let has_lock = answer.header("x-amz-object-lock-mode") == Some("COMPLIANCE");
            if tags != Ok(version.tags) || has_lock != (bucket.locks == Locks::All) {
                self.differs(format!("{key:?} {} has other tags or locks: {:?}", version.id, answer.headers));
            }
            let read = durability::read(&self.shared.values.borrow(), key, &answer, Span::All);
            let found = self.shared.holds(read);
            if found.is_some_and(|found| !self.shared.values.borrow().alike(value).contains(&found)) {
                self.differs(format!("{key:?} {} holds {found:?} instead of {value:?}", version.id));
            }
        }
    }

    /// Lists the keys that have an object.
    async fn list_keys(&mut self, bucket: &VersionedBucket) {
        let request = Request::new("GET", bucket.path.clone()).query("list-type", "2");
        let (fate, answer) = self.ask(&request, &[OK]).await;
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return };
        let text = answer.text();
        let expected: Vec<&str> = KEYS.into_iter().filter(|key| bucket.has_object(key)).collect();
        let listed: Vec<&str> =
            elements(&text, "Contents").iter().filter_map(|entry| element(entry, "Key")).collect();
        if listed != expected {
            self.differs(format!("{} has objects under {expected:?}, and lists {listed:?}", bucket.path));
        }
    }

    /// Lists all versions page by page.
    async fn list_versions(&mut self, bucket: &VersionedBucket) {
        let max = [1, 2, 3, 1000][self.random.index(4)];
        let mut expected = Vec::new();
        for (key, versions) in &bucket.keys {
            for (place, version) in versions.iter().enumerate() {
                // Of values with the same ETag, the first stands for all.
                let value = version.value.map(|value| self.shared.values.borrow().alike(value)[0]);
                expected.push((*key, version.id.clone(), place == 0, value));
            }
        }
        let (mut markers, mut listed) = ((String::new(), String::new()), 0);
        loop {
            let request = Request::new("GET", bucket.path.clone())
                .query("versions", "")
                .query("max-keys", max.to_string())
                .query("key-marker", markers.0)
                .query("version-id-marker", markers.1);
            let (fate, answer) = self.ask(&request, &[OK]).await;
            let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return };
            let text = answer.text();
            let page = self.entries(&text);
            let wanted = &expected[listed.min(expected.len())..(listed + max).min(expected.len())];
            if !page.iter().eq(wanted) {
                return self.differs(format!("{} holds {wanted:?}, and lists {text}", bucket.path));
            }
            listed += page.len();
            if element(&text, "IsTruncated") != Some("true") {
                break;
            }
            let marker = |name| text_of(&text, name).unwrap_or_default();
            markers = (marker("NextKeyMarker"), marker("NextVersionIdMarker"));
        }
        if listed != expected.len() {
            self.differs(format!("{} lists {listed} versions of {expected:?}", bucket.path));
        }
    }

    /// The versions and markers on a page, in order.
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
            parts.into_iter().flat_map(|part| part.split_inclusive(end)).collect()
        });
        entries
            .into_iter()
            .filter(|entry| ends.iter().any(|end| entry.ends_with(end)))
            .filter_map(read)
            .collect()
    }
}
