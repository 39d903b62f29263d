//! Tests blobs that have several owners against an exact model.
//!
//! One client gives large blobs further owners, with CopyObject and with UploadPartCopy. It deletes and overwrites any
//! of the owners, and a lifecycle rule expires others. Often it does so just when the cluster repairs a blob, rotates
//! its key or rebuilds its metadata. All other owners must keep their bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::timeout;
use engine::limits::{LOCATED_PARTS, SMALL_BLOB_BYTES};
use futures_lite::future::{or, zip};
use raft::state::generation::SHARING_GENERATION;

use super::tenants::Tenants;
use super::{
    CONFLICT, Expected, FAILED_CONDITION, NO_CONTENT, NO_KEY, OK, Outcome, Shared, Worker,
};
use crate::client::{Request, Response, text_of};
use crate::machine::Machine;
use crate::operator::ROTATION_BEGUN;
use crate::value::Contents;

/// The client's bucket.
pub const BUCKET: &str = "owners";
/// The objects with this prefix may expire at any time.
const EXPIRING: &str = "old/";
const KEYS: [&str; 6] = ["a", "b", "c", "cold/d", "old/e", "old/f"];
const RULES: &str = "<LifecycleConfiguration>\
    <Rule><Status>Enabled</Status><Filter><Prefix>old/</Prefix></Filter><Expiration><Days>1</Days></Expiration></Rule>\
    <Rule><Status>Enabled</Status><Filter><Prefix>cold/</Prefix></Filter>\
    <Transition><Days>0</Days><StorageClass>GLACIER</StorageClass></Transition></Rule>\
    </LifecycleConfiguration>";
/// The states in which a change of a blob's owners does the most harm. After the first two, repair is about to commit.
const MOMENTS: [&str; 6] = [
    "shard-rebuilt",
    "blob-written-anew",
    ROTATION_BEGUN,
    "checkpoint-begun",
    "store-rebuilt",
    "snapshot-received",
];
/// If no blob is re-encoded for this long, none is left.
const REENCODING_GAP: Duration = Duration::from_secs(2);
/// A run keeps the objects of abandoned keys to its end, so the client stops after this many.
const ABANDONED_MAX: usize = 12;

/// What is known about the bucket. It outlives its client.
#[derive(Default)]
pub(super) struct Model {
    /// The objects, by key. Each is the list of what its PUT or its parts have brought.
    objects: BTreeMap<String, Vec<Contents>>,
    /// The keys that a request with an unknown outcome may still change.
    abandoned: BTreeSet<String>,
}

impl Model {
    /// Returns the key that is used in the place of one of [`KEYS`].
    fn successor(&self, key: &str) -> String {
        let mut key = key.to_owned();
        while self.abandoned.contains(&key) {
            key.push('-');
        }
        key
    }
}

struct Client {
    shared: Rc<Shared>,
    random: Random,
    /// The class of all new objects. A transition from another class than the default moves a blob for all its owners.
    storage_class: &'static str,
}

impl Tenants {
    /// Runs until the clients stop, or for a number of operations.
    pub async fn share_blobs(self: Rc<Self>, operations: usize) {
        while self.generation() < SHARING_GENERATION {
            if !self.pause(4000).await {
                return;
            }
        }
        let bucket = format!("/{BUCKET}");
        self.insist(Request::new("PUT", bucket.clone())).await;
        self.set_lifecycle(&bucket, RULES).await;

        let mut client = Client::new(&self.shared);
        for count in 0..operations {
            // The first operations make the blobs that the faults then find.
            if count >= KEYS.len() {
                client.wait_for_a_moment().await;
            }

            let abandoned = self.shared.owners.borrow().abandoned.len();
            if self.shared.stop.get() || abandoned >= ABANDONED_MAX {
                return;
            }
            client.operate().await;
        }
    }
}

/// Changes the owners of a few blobs while they are re-encoded, after the other clients have stopped.
pub async fn change_owners(shared: &Rc<Shared>) {
    let mut client = Client::new(shared);
    for _ in 0..KEYS.len() {
        let reencoded = control::reached("blob-written-anew");
        if client.any_object().is_none() || timeout(REENCODING_GAP, reencoded).await.is_err() {
            return;
        }
        client.operate().await;
    }
}

impl Worker {
    /// Reads every object that may share its blobs, and compares it with the model.
    pub async fn check_owners(&mut self) {
        let objects = self.shared.owners.borrow().objects.clone();
        for (key, pieces) in objects {
            self.read_owner(&key, &pieces).await;
        }
    }

    async fn read_owner(&mut self, key: &str, pieces: &[Contents]) {
        let request = Request::new("GET", path(key));
        let (Outcome::Done, Some(response)) = self.call(&request, &[OK, NO_KEY]).await else {
            return;
        };
        if response.status == NO_KEY.0 {
            return note_absent(&self.shared, key);
        }

        let bodies = Vec::from_iter(pieces.iter().map(Contents::bytes));
        if response.body != bodies.concat() {
            mismatch(&self.shared, &format!("{key} has wrong bytes"));
        }
    }
}

impl Client {
    fn new(shared: &Rc<Shared>) -> Client {
        let mut random = control::random();
        Client {
            shared: shared.clone(),
            storage_class: ["STANDARD", "STANDARD", "EXPRESS_ONEZONE"][random.index(3)],
            random,
        }
    }

    fn worker(&self) -> Worker {
        let address = self.shared.any_address(&mut control::random());
        Worker::plain(&self.shared, address)
    }

    async fn wait_for_a_moment(&mut self) {
        let longest = Duration::from_millis(self.random.below(4000));
        let other = MOMENTS[self.random.index(MOMENTS.len())];
        let repair = or(control::reached(MOMENTS[0]), control::reached(MOMENTS[1]));
        let any = or(control::reached(ROTATION_BEGUN), control::reached(other));
        if self.random.one_in(2) {
            let _ = timeout(longest, or(repair, any)).await;
        } else {
            let _ = timeout(longest, any).await;
        }
    }

    async fn operate(&mut self) {
        let target = KEYS[self.random.index(KEYS.len())];
        let target = self.shared.owners.borrow().successor(target);
        let Some((source, pieces)) = self.any_object() else {
            return self.put(&target).await;
        };

        match self.random.below(12) {
            0 => self.put(&target).await,
            1 => self.put(&source).await,
            2 | 3 => self.delete(&source).await,
            4 | 5 => self.upload(&target).await,
            6 => self.race_to_create(&source, pieces, &target).await,
            7 => self.copy(&source, pieces, &source).await,
            8 if source != target => {
                self.copy(&source, pieces, &target).await;
                self.delete(&source).await;
            }
            _ => self.copy(&source, pieces, &target).await,
        }

        if let Some((key, pieces)) = self.any_object() {
            self.worker().read_owner(&key, &pieces).await;
        }
    }

    fn any_object(&mut self) -> Option<(String, Vec<Contents>)> {
        let objects = &self.shared.owners.borrow().objects;
        let (key, pieces) = objects.iter().nth(self.random.index(objects.len()))?;
        Some((key.clone(), pieces.clone()))
    }

    /// Gives up a key that a request may still change.
    fn abandon(&self, key: &str) {
        let mut model = self.shared.owners.borrow_mut();
        model.objects.remove(key);
        model.abandoned.insert(key.to_owned());
    }

    /// Sends a request that gives `key` these pieces, or deletes it.
    async fn write(&self, key: &str, request: &Request, pieces: Vec<Contents>) {
        let answer = self.send(request, &[OK, NO_CONTENT]).await;
        self.record(key, pieces, answer);
    }

    async fn send(&self, request: &Request, expected: &[Expected]) -> (Outcome, Option<Response>) {
        self.worker().call(request, expected).await
    }

    /// Updates the model with the answer to a request for `key`. Returns the response if it is an expected one.
    fn record(
        &self,
        key: &str,
        pieces: Vec<Contents>,
        (outcome, response): (Outcome, Option<Response>),
    ) -> Option<Response> {
        let response = outcome.if_done(response);
        // A long copy or completion may fail after its response has begun.
        let has_failed_late = |it: &Response| it.status == OK.0 && it.text().contains("<Error>");
        if outcome == Outcome::Unknown || response.as_ref().is_some_and(has_failed_late) {
            self.abandon(key);
            return None;
        }

        let response = response?;
        let mut model = self.shared.owners.borrow_mut();
        if response.status == OK.0 && !model.abandoned.contains(key) {
            model.objects.insert(key.to_owned(), pieces);
        } else if response.status == NO_CONTENT.0 {
            model.objects.remove(key);
        }
        Some(response)
    }

    async fn put(&mut self, key: &str) {
        let length = SMALL_BLOB_BYTES + 1 + self.random.index(SMALL_BLOB_BYTES / 2);
        let contents = Contents::new(0, length, &mut self.random);
        let request = Request {
            body: contents.bytes(),
            ..self.request_to_create("PUT", key)
        };
        self.write(key, &request, vec![contents]).await;
    }

    async fn delete(&self, key: &str) {
        let request = Request::new("DELETE", path(key));
        self.write(key, &request, Vec::new()).await;
    }

    fn request_to_create(&self, method: &'static str, key: &str) -> Request {
        Request::new(method, path(key)).header("x-amz-storage-class", self.storage_class)
    }

    async fn copy(&self, source: &str, pieces: Vec<Contents>, target: &str) {
        let request = if source == target {
            // With a storage class, a copy onto itself would only change the version's record.
            let named = format!("{}?versionId=null", path(source));
            Request::new("PUT", path(target)).header("x-amz-copy-source", named)
        } else {
            let request = self.request_to_create("PUT", target);
            request.header("x-amz-copy-source", path(source))
        };

        let answer = self
            .send(&request, &[OK, NO_KEY, (404, "NoSuchVersion")])
            .await;
        let response = self.record(target, pieces, answer);
        if response.is_some_and(|response| response.status == NO_KEY.0) {
            note_absent(&self.shared, source);
        }
    }

    /// Sends two copies that may only create their target, so that apply refuses one of them.
    async fn race_to_create(&self, source: &str, pieces: Vec<Contents>, target: &str) {
        self.delete(target).await;
        if source == target {
            return;
        }

        let request = self
            .request_to_create("PUT", target)
            .header("x-amz-copy-source", path(source))
            .header("if-none-match", "*");
        let expected = [OK, NO_KEY, FAILED_CONDITION, CONFLICT];
        let first = self.send(&request, &expected);
        let (first, second) = zip(first, self.send(&request, &expected)).await;
        for answer in [first, second] {
            self.record(target, pieces.clone(), answer);
        }
    }

    /// Copies whole blobs of other objects as parts, and mostly completes the upload with most of them.
    async fn upload(&mut self, key: &str) {
        let create = self.request_to_create("POST", key).query("uploads", "");
        let (outcome, response) = self.send(&create, &[OK]).await;
        let created = outcome.if_done(response);
        let Some(id) = created.and_then(|created| text_of(&created.text(), "UploadId")) else {
            return;
        };

        let mut pieces = Vec::new();
        let mut list = String::new();
        // A read pins only so many parts, and fails if its object expires before it has reached the others.
        for number in 1..=1 + self.random.index(LOCATED_PARTS) {
            let part = Request::new("PUT", path(key))
                .query("uploadId", id.as_str())
                .query("partNumber", number.to_string());
            if let Some((piece, etag)) = self.copy_part(part).await
                && !self.random.one_in(6)
            {
                pieces.push(piece);
                list +=
                    &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            }
        }

        if pieces.is_empty() || self.random.one_in(6) {
            let abort = Request::new("DELETE", path(key)).query("uploadId", id);
            self.send(&abort, &[NO_CONTENT]).await;
            return;
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        let complete = Request {
            body: list.into_bytes().into(),
            ..Request::new("POST", path(key)).query("uploadId", id)
        };
        self.write(key, &complete, pieces).await;
    }

    /// Copies one piece of any object, which is sometimes deleted then. Returns the piece and the part's ETag.
    async fn copy_part(&mut self, request: Request) -> Option<(Contents, String)> {
        let (source, mut pieces) = self.any_object()?;
        pieces.truncate(1 + self.random.index(pieces.len()));
        let piece = pieces.pop()?;
        let start: usize = pieces.iter().map(Contents::len).sum();

        let range = format!("bytes={start}-{}", start + piece.len() - 1);
        let request = request
            .header("x-amz-copy-source", path(&source))
            .header("x-amz-copy-source-range", range);
        let (outcome, response) = self.send(&request, &[OK, NO_KEY]).await;
        let response = outcome.if_done(response)?;
        if response.status == NO_KEY.0 {
            note_absent(&self.shared, &source);
        }

        let etag = text_of(&response.text(), "ETag")?.replace('"', "");
        if etag != piece.md5_hex() {
            let what = format!("a part copied from {source} has the ETag {etag}");
            mismatch(&self.shared, &what);
        }
        if self.random.one_in(6) {
            self.delete(&source).await;
        }
        Some((piece, etag))
    }
}

fn path(key: &str) -> String {
    format!("/{BUCKET}/{key}")
}

/// Takes an object out of the model that was not found, which only the lifecycle rule can explain.
fn note_absent(shared: &Shared, key: &str) {
    if !key.starts_with(EXPIRING) {
        mismatch(shared, &format!("{key} is gone"));
    }
    shared.owners.borrow_mut().objects.remove(key);
}

/// Records a violation, unless the only Raft log was corrupted: a node cannot detect the loss of its tail.
fn mismatch(shared: &Shared, what: &str) {
    if !Machine::is_only_log_damaged() {
        shared.violation(format!("shared blobs: {what}"));
    }
}
