//! Tests the views of a bucket. [`rewinds`] tests its rewinds.
//!
//! One client changes a few keys, and reads each after its change, which gives the model. At a *checkpoint* it changes
//! nothing until the view of the next second opens. That view must equal the model, whatever the clocks do. A view
//! between two checkpoints must equal one of the states between them. No view may ever change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{Instant, now};
use hamster_node::admin::api::{
    ChangeHistory, CreateKey, DropHistory, DropRequest, HistoryReport, HistoryRequest,
    KeyCredentials, KeyRequest, Permissions,
};
use hamster_node::cluster::ErrorCode;
use raft::limits::{JOB_BATCH, MIN_PART_BYTES};

use super::tenants::{SKEW, Tenants, VERSIONING};
use super::{Expected, NO_CONTENT, NO_KEY, OK, Outcome, rewinds};
use crate::check::history::SHORT_WINDOW_S;
use crate::client::{Request, Response, element, elements, text_of};
use crate::machine::Machine;
use crate::sign::Credential;
use crate::value::md5_of_body;

const BUCKETS_MAX: usize = 4;
const DENIED: Expected = (403, "AccessDenied");
const NO_VIEW: Expected = (400, "InvalidArgument");
/// A rewind of so many keys takes more than one page.
const KEYS: usize = JOB_BATCH + 2;
/// A checkpoint is given up after this many attempts, because the history's clock may be ahead.
const CHECKPOINT_ATTEMPTS: usize = 8;

/// What a read shows of an object.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Object {
    etag: String,
    md5: [u8; 16],
    has_tags: bool,
}

impl Object {
    fn of(response: &Response) -> Option<Object> {
        (response.status == OK.0).then(|| Object {
            etag: response.header("etag").unwrap_or_default().replace('"', ""),
            md5: md5_of_body(&response.body.as_slice().into()),
            has_tags: response.header("x-amz-tagging-count").is_some(),
        })
    }
}

pub(super) type Objects = BTreeMap<String, Object>;

pub(super) struct Checkpoint {
    pub second: u64,
    /// No view of this second or a later one has begun before this.
    pub began: Instant,
    /// The state at this second, and those until the next checkpoint.
    pub states: Vec<Objects>,
    /// Whether a rewind has followed, whose steps the client has not seen.
    pub has_gap: bool,
}

/// The client of one bucket.
pub(super) struct Client {
    pub tenants: Rc<Tenants>,
    pub random: Random,
    pub bucket: String,
    pub window: Duration,
    pub keys: Vec<String>,
    /// The keys that a request without a response may still change. They are compared no more.
    pub abandoned: BTreeSet<String>,
    pub objects: Objects,
    pub checkpoints: Vec<Checkpoint>,
    /// Whether versioning may be suspended, which prevents rewinds.
    pub was_suspended: bool,
    /// The keys and ids of the versions and delete markers that were written.
    versions: Vec<(String, String)>,
    /// The ETags that the listing of each view has shown.
    listings: BTreeMap<u64, BTreeMap<String, String>>,
    /// The seconds whose views the client has asked to drop.
    dropped: Vec<RangeInclusive<u64>>,
    /// A key that may read and write the bucket, but not read its history.
    stranger: Option<Credential>,
}

pub(super) fn with_body(request: Request, body: impl Into<Vec<u8>>) -> Request {
    Request {
        body: body.into().into(),
        ..request
    }
}

impl Tenants {
    /// Runs until the clients stop, or for a number of rounds that each end with a rewind.
    pub(super) async fn read_views(self: Rc<Self>, mut rounds: usize) {
        for number in 0..BUCKETS_MAX {
            let bucket = format!("past-{number}");
            let Some(mut client) = Client::create(self.clone(), bucket).await else {
                return;
            };

            // A bucket is given up once a request without a response may still change all its keys.
            while rounds > 0 && client.round().await.is_some() {
                rounds -= 1;
            }
            if rounds == 0 {
                return;
            }
        }
    }
}

impl Client {
    /// Creates a bucket with a history. Returns `None` if the clients stop first.
    async fn create(tenants: Rc<Tenants>, bucket: String) -> Option<Client> {
        let mut random = control::random();
        let window_s = [6, 10, SHORT_WINDOW_S, 36_000][random.index(4)];
        let request = HistoryRequest {
            bucket: bucket.clone(),
            window_s: Some(window_s),
            ..HistoryRequest::default()
        };
        tenants
            .insist(Request::new("PUT", format!("/{bucket}")))
            .await;
        while tenants.pause(500).await && tenants.admin::<ChangeHistory>(&request).await.is_err() {}
        if tenants.shared.stop.get() {
            return None;
        }

        Some(Client {
            stranger: create_stranger(&tenants, &bucket).await,
            tenants,
            random,
            bucket,
            window: Duration::from_secs(window_s),
            keys: (0..KEYS)
                .map(|number| format!("{}/{number}", number % 2))
                .collect(),
            abandoned: BTreeSet::new(),
            objects: Objects::new(),
            checkpoints: Vec::new(),
            was_suspended: false,
            versions: Vec::new(),
            listings: BTreeMap::new(),
            dropped: Vec::new(),
        })
    }

    /// Changes keys around a few checkpoints, reads views, and rewinds. Returns `None` if the bucket can be used no
    /// more.
    async fn round(&mut self) -> Option<()> {
        if self.random.one_in(3) {
            self.change_versioning().await?;
        }

        // The first changes fill the bucket.
        let mut changes = if self.checkpoints.is_empty() { KEYS } else { 2 };
        for _ in 0..1 + self.random.index(3) {
            self.change_some(changes).await;
            self.add_checkpoint().await;
            self.tenants.pause(1500).await.then_some(())?;
            changes = 1;
        }
        match self.random.below(4) {
            0 => self.delete_all("").await,
            1 => self.change_some(KEYS).await,
            _ => self.change_some(1).await,
        }

        if !self.versions.is_empty() && self.random.one_in(2) {
            self.delete_a_shown_version().await;
        }
        if self.random.one_in(3) {
            self.drop_a_span().await;
        }
        for _ in 0..2 {
            let index = self.any_checkpoint()?;
            self.check_view(index, false).await;
        }
        self.read_without_permission().await;

        if self.was_suspended && !self.random.one_in(4) {
            self.set_versioning("Enabled").await?;
        }
        let index = self.any_checkpoint()?;
        rewinds::rewind(self, index).await?;
        self.check_view(index, false).await;
        Some(())
    }

    pub fn path(&self, key: &str) -> String {
        format!("/{}/{key}", self.bucket)
    }

    fn path_in_view(&self, second: u64, key: &str) -> String {
        format!("/{}/{key}", s3::view_name(&self.bucket, second))
    }

    pub fn any_key(&mut self) -> String {
        self.keys[self.random.index(KEYS)].clone()
    }

    pub fn violation(&self, what: &str) {
        // A node cannot detect the loss of the tail of its only Raft log.
        if !Machine::is_only_log_damaged() {
            self.tenants.shared.violation(format!("history: {what}"));
        }
    }

    /// Returns the response if it is an expected one.
    pub async fn call(&self, request: &Request, expected: &[Expected]) -> Option<Response> {
        let (outcome, response) = self.tenants.worker().call(request, expected).await;
        outcome.if_done(response)
    }

    pub async fn history(&self) -> Option<HistoryReport> {
        let request = HistoryRequest {
            bucket: self.bucket.clone(),
            ..HistoryRequest::default()
        };
        self.tenants.admin::<ChangeHistory>(&request).await.ok()
    }

    async fn change_versioning(&mut self) -> Option<()> {
        let status = ["Enabled", "Enabled", "Suspended"][self.random.index(3)];
        self.set_versioning(status).await
    }

    async fn set_versioning(&mut self, status: &str) -> Option<()> {
        let request = Request::new("PUT", format!("/{}", self.bucket)).query("versioning", "");
        let request = with_body(request, VERSIONING.replace("Enabled", status));
        self.call(&request, &[OK]).await?;
        self.was_suspended = status == "Suspended";
        Some(())
    }

    pub fn body(&mut self, length: usize) -> Vec<u8> {
        let pattern = self.random.number().to_be_bytes();
        pattern.into_iter().cycle().take(length).collect()
    }

    /// Uploads two parts, and returns the request that completes them.
    async fn upload(&mut self, key: &str) -> Option<Request> {
        let create = Request::new("POST", self.path(key)).query("uploads", "");
        let id = text_of(&self.call(&create, &[OK]).await?.text(), "UploadId")?;
        let mut list = String::new();
        for (number, length) in [(1, MIN_PART_BYTES as usize), (2, 100)] {
            let part = Request::new("PUT", self.path(key))
                .query("uploadId", id.as_str())
                .query("partNumber", number.to_string());
            let part = with_body(part, self.body(length));
            let response = self.call(&part, &[OK]).await?;
            let etag = response.header("etag")?;
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        Some(with_body(
            Request::new("POST", self.path(key)).query("uploadId", id),
            list,
        ))
    }

    /// Makes at least `least` changes.
    async fn change_some(&mut self, least: usize) {
        for _ in 0..least + self.random.index(4) {
            self.change().await;
        }
    }

    /// Deletes the objects with a prefix.
    pub async fn delete_all(&mut self, prefix: &str) {
        for key in self.keys.clone() {
            if key.starts_with(prefix) && self.objects.contains_key(&key) {
                let request = Request::new("DELETE", self.path(&key));
                self.send_change(&key, &request).await;
            }
        }
    }

    /// Changes one key.
    async fn change(&mut self) {
        let mut key = self.any_key();
        let path = self.path(&key);
        let request = match self.random.below(12) {
            0 | 1 => Request::new("DELETE", path),
            2 | 3 if !self.versions.is_empty() => {
                let id;
                (key, id) = self
                    .versions
                    .swap_remove(self.random.index(self.versions.len()));
                Request::new("DELETE", self.path(&key)).query("versionId", id)
            }
            4 => {
                let tags =
                    "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";
                with_body(Request::new("PUT", path).query("tagging", ""), tags).with_md5()
            }
            5 => match self.upload(&key).await {
                Some(complete) => complete,
                None => return,
            },
            6 if !self.checkpoints.is_empty() => {
                let second = self.checkpoints[self.checkpoints.len() - 1].second;
                let source = self.any_key();
                let source = self.path_in_view(second, &source);
                Request::new("PUT", path).header("x-amz-copy-source", source)
            }
            _ => {
                let length = [0, 100, 3000, 140_000][self.random.index(4)];
                with_body(Request::new("PUT", path), self.body(length))
            }
        };
        self.send_change(&key, &request).await;
    }

    /// Sends a request that changes a key, and reads the result into the model. Returns whether the request got its
    /// answer.
    pub async fn send_change(&mut self, key: &str, request: &Request) -> bool {
        let expected = [OK, NO_CONTENT, NO_KEY, NO_VIEW, (405, "MethodNotAllowed")];
        let (outcome, response) = self.tenants.worker().call(request, &expected).await;

        // A long copy or completion may fail after its response has begun.
        let has_failed_late = |it: &Response| it.status == OK.0 && it.text().contains("<Error>");
        match response {
            _ if outcome == Outcome::Unknown => self.abandon(key),
            Some(response) if has_failed_late(&response) => self.abandon(key),
            Some(response) => {
                let id = response.header("x-amz-version-id");
                self.versions
                    .extend(id.map(|id| (key.to_owned(), id.to_owned())));
                self.observe(key).await;
            }
            None => {}
        }

        if let Some(last) = self.checkpoints.last_mut() {
            last.states.push(self.objects.clone());
        }
        outcome == Outcome::Done
    }

    pub fn abandon(&mut self, key: &str) {
        self.abandoned.insert(key.to_owned());
        for used in self.keys.iter_mut().filter(|used| *used == key) {
            used.push('+');
        }
    }

    /// Reads a key's present object into the model.
    pub async fn observe(&mut self, key: &str) {
        let request = Request::new("GET", self.path(key));
        let Some(response) = self.call(&request, &[OK, NO_KEY]).await else {
            return self.abandon(key);
        };
        self.objects.remove(key);
        self.objects
            .extend(Object::of(&response).map(|object| (key.to_owned(), object)));
    }

    /// Returns the index of the new checkpoint, unless the view of the next second does not open.
    pub async fn add_checkpoint(&mut self) -> Option<usize> {
        let began = now();
        // Every change so far is filed under this second or an earlier one.
        let to_s = self.history().await?.to_s?;
        let last_s = self.checkpoints.last().map_or(0, |last| last.second);
        let second = to_s.max(last_s) + 1;

        for _ in 0..CHECKPOINT_ATTEMPTS {
            if let Some(Some(_)) = self.list(second).await {
                self.checkpoints.push(Checkpoint {
                    second,
                    began,
                    states: vec![self.objects.clone()],
                    has_gap: false,
                });
                return Some(self.checkpoints.len() - 1);
            }
            self.tenants.pause(500).await.then_some(())?;
        }
        None
    }

    /// Returns the ETags in a view; `Some(None)` if it is refused, and `None` after a failure.
    async fn list(&mut self, second: u64) -> Option<Option<BTreeMap<String, String>>> {
        let max_keys = [1, 2, 1000][self.random.index(3)].to_string();
        let mut etags = BTreeMap::<String, String>::new();
        loop {
            let request = Request::new("GET", format!("/{}", s3::view_name(&self.bucket, second)))
                .query("marker", etags.keys().last().cloned().unwrap_or_default())
                .query("max-keys", max_keys.as_str());
            let response = self.call(&request, &[OK, NO_VIEW]).await?;
            if response.status == NO_VIEW.0 {
                return Some(None);
            }
            let text = response.text();
            for entry in elements(&text, "Contents") {
                etags.insert(
                    text_of(entry, "Key")?,
                    text_of(entry, "ETag")?.replace('"', ""),
                );
            }
            if element(&text, "IsTruncated") != Some("true") {
                break;
            }
        }
        if let Some(earlier) = self.listings.insert(second, etags.clone())
            && earlier != etags
        {
            self.violation(&format!(
                "the view of {second} has changed from {earlier:?} to {etags:?}"
            ));
        }
        Some(Some(etags))
    }

    fn has_etags(&self, state: &Objects, etags: &BTreeMap<String, String>) -> bool {
        let mut keys = state.keys().chain(etags.keys());
        keys.all(|key| {
            self.abandoned.contains(key) || state.get(key).map(|it| &it.etag) == etags.get(key)
        })
    }

    /// Draws a checkpoint, mostly a recent one.
    fn any_checkpoint(&mut self) -> Option<usize> {
        let last = self.checkpoints.len().checked_sub(1)?;
        let span = [1, 3, last + 1][self.random.index(3)];
        Some(last.saturating_sub(self.random.index(span)))
    }

    /// Whether the view of a checkpoint must still exist. `is_held` says that a rewind holds it.
    pub fn must_have_view(&self, index: usize, is_held: bool) -> bool {
        let Checkpoint { second, began, .. } = self.checkpoints[index];
        let is_young = began.elapsed() + 2 * SKEW < self.window;
        let had_wrong_clock =
            self.tenants.availability.wrong_clock_until.get() != Instant::default();
        (is_young || is_held) && !had_wrong_clock && !self.is_dropped(second)
    }

    fn is_dropped(&self, second: u64) -> bool {
        self.dropped.iter().any(|span| span.contains(&second))
    }

    /// Compares the view of a checkpoint, or of a second before the next, with the model.
    pub async fn check_view(&mut self, index: usize, is_held: bool) {
        let key = self.any_key();
        self.check_view_at(index, is_held, &key).await;
    }

    /// Like [`Client::check_view`], and reads this key in the view.
    async fn check_view_at(&mut self, index: usize, is_held: bool, key: &str) {
        let mut second = self.checkpoints[index].second;
        if let Some(next) = self.checkpoints.get(index + 1)
            && !self.checkpoints[index].has_gap
            && self.random.one_in(2)
        {
            second += self.random.below(next.second - second);
        }
        let Some(listing) = self.list(second).await else {
            return;
        };
        let Some(etags) = listing else {
            if self.must_have_view(index, is_held) && !self.is_dropped(second) {
                let age = self.checkpoints[index].began.elapsed();
                self.violation(&format!(
                    "the view of {second} is refused at the age of {age:?}"
                ));
            }
            return;
        };

        let request = Request::new("GET", self.path_in_view(second, key));
        let response = self.call(&request, &[OK, NO_KEY, NO_VIEW]).await;
        let checkpoint = &self.checkpoints[index];
        let object = response
            .filter(|it| it.status != NO_VIEW.0)
            .map(|it| Object::of(&it));
        let count = if second == checkpoint.second {
            1
        } else {
            checkpoint.states.len()
        };
        let states = &checkpoint.states[..count];
        let is_shown = |state: &Objects| {
            self.has_etags(state, &etags)
                && object
                    .as_ref()
                    .is_none_or(|it| state.get(key) == it.as_ref())
        };
        if !states.iter().any(is_shown) {
            self.violation(&format!(
                "the view of {second} lists {etags:?}, and has {object:?} at {key}, but the model has {states:?}"
            ));
        }
    }

    /// Replaces the latest version after a checkpoint, deletes it by its id, and checks that the view still has it.
    async fn delete_a_shown_version(&mut self) {
        let (Some((key, id)), Some(index)) = (self.versions.pop(), self.add_checkpoint().await)
        else {
            return;
        };

        let replace = with_body(Request::new("PUT", self.path(&key)), self.body(100));
        self.send_change(&key, &replace).await;
        let delete = Request::new("DELETE", self.path(&key)).query("versionId", id);
        self.send_change(&key, &delete).await;

        if !self.abandoned.contains(&key) {
            self.check_view_at(index, false, &key).await;
        }
    }

    /// Drops the history after a checkpoint, and checks that the view of that checkpoint stays.
    async fn drop_a_span(&mut self) {
        let Some(index) = self.any_checkpoint() else {
            return;
        };
        let Some(end) = self.add_checkpoint().await else {
            return;
        };
        let end = index + 1 + self.random.index(end - index);
        let mut request = DropRequest {
            bucket: self.bucket.clone(),
            after_s: self.checkpoints[index].second,
            until_s: Some(self.checkpoints[end].second - self.random.below(2)),
            cursor: Vec::new(),
        };

        self.dropped
            .extend(request.until_s.map(|until_s| request.after_s + 1..=until_s));
        while let Ok(report) = self.tenants.admin::<DropHistory>(&request).await
            && !report.cursor.is_empty()
        {
            request.cursor = report.cursor;
        }
        self.check_view(index, false).await;
    }

    /// Checks that a key which may read the bucket can neither read, list nor copy from a view.
    async fn read_without_permission(&mut self) {
        let (Some(credential), Some(index)) = (self.stranger.clone(), self.any_checkpoint()) else {
            return;
        };
        let second = self.checkpoints[index].second;
        let key = self.any_key();

        let in_view = self.path_in_view(second, &key);
        let request = match self.random.below(4) {
            0 => Request::new("GET", in_view),
            1 => Request::new("HEAD", in_view),
            2 => Request::new("GET", self.path_in_view(second, "")),
            _ => Request::new("PUT", self.path(&key)).header("x-amz-copy-source", in_view),
        };
        let request = Request {
            credential,
            ..request
        };

        let response = self.call(&request, &[DENIED, OK, NO_KEY, NO_VIEW]).await;
        if let Some(response) = response.filter(|response| response.status != DENIED.0) {
            self.violation(&format!(
                "{} {} gets {} without the permission to read the history",
                request.method, request.path, response.status
            ));
        }
    }
}

/// Creates a key that may read and write the objects of a bucket and of its views, but lacks `s3:ReadBucketHistory`.
async fn create_stranger(tenants: &Tenants, bucket: &str) -> Option<Credential> {
    let credential = Credential {
        id: format!("stranger-of-{bucket}"),
        secret: "secret-of-a-stranger".to_owned(),
    };
    let policy = format!(
        r#"{{"Version": "2012-10-17", "Statement": [{{"Effect": "Allow", "Resource": "arn:aws:s3:::{bucket}*",
            "Action": ["s3:GetObject", "s3:GetObjectTagging", "s3:ListBucket", "s3:PutObject"]}}]}}"#
    );
    let request = KeyRequest {
        name: credential.id.clone(),
        permissions: Some(Permissions {
            policy: Some(policy),
            ..Permissions::default()
        }),
        pair: Some(KeyCredentials {
            access_key_id: credential.id.clone(),
            secret_access_key: credential.secret.as_str().into(),
        }),
        ..KeyRequest::default()
    };

    let created = tenants.admin::<CreateKey>(&request).await;
    if let Err(error) = &created
        && error.code() == ErrorCode::InvalidRequest
    {
        tenants
            .shared
            .violation(format!("history: a key cannot be created: {error}"));
    }
    created.ok().map(|_| credential)
}
