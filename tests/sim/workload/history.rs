//! Tests the views of a bucket and its rewinds, in a multi-node run.
//!
//! One client changes a few keys, and reads each after its change, which gives the model. At a *checkpoint* it changes nothing
//! until the view of the next second opens. That view must equal the model, whatever the clocks do. A view between two checkpoints
//! must equal one of the states between them. No view may ever change.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{Instant, now};
use hamster_node::admin::api::{
    ChangeHistory, HistoryReport, HistoryRequest, RewindRequest, StartRewind,
};
use hamster_node::cluster::ErrorCode;
use raft::limits::MIN_PART_BYTES;

use super::tenants::{SKEW, Tenants, VERSIONING};
use super::{Expected, NO_CONTENT, NO_KEY, OK, Outcome};
use crate::check::history::SHORT_WINDOW_S;
use crate::client::{Request, Response, element, elements, text_of};
use crate::value::md5_of_body;

const BUCKET: &str = "past";
const NO_VIEW: Expected = (400, "InvalidArgument");
const KEYS: usize = 5;
/// A checkpoint is given up after this many attempts, because the history's clock may be ahead.
const CHECKPOINT_ATTEMPTS: usize = 8;

/// What a read shows of an object.
#[derive(Clone, Debug, PartialEq)]
struct Object {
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

type Objects = BTreeMap<String, Object>;

struct Checkpoint {
    second: u64,
    /// No view of this second or a later one has begun before this.
    began: Instant,
    /// The state at this second, and those until the next checkpoint.
    states: Vec<Objects>,
    /// Whether a rewind has followed, whose steps the client has not seen.
    has_gap: bool,
}

struct Client {
    tenants: Rc<Tenants>,
    random: Random,
    window: Duration,
    keys: Vec<String>,
    /// The keys that a request without a response may still change. They are compared no more.
    abandoned: BTreeSet<String>,
    objects: Objects,
    /// The keys and ids of the versions and delete markers that were written.
    versions: Vec<(String, String)>,
    checkpoints: Vec<Checkpoint>,
    /// The ETags that the listing of each view has shown.
    listings: BTreeMap<u64, BTreeMap<String, String>>,
}

fn path(key: &str) -> String {
    format!("/{BUCKET}/{key}")
}

fn with_body(request: Request, body: impl Into<Vec<u8>>) -> Request {
    Request {
        body: body.into().into(),
        ..request
    }
}

impl Tenants {
    /// Runs until the clients stop.
    pub(super) async fn read_views(self: Rc<Self>) {
        let mut random = control::random();
        self.insist(Request::new("PUT", format!("/{BUCKET}"))).await;
        let window_s = [10, SHORT_WINDOW_S, 36_000][random.index(3)];
        let request = HistoryRequest {
            bucket: BUCKET.to_owned(),
            window_s: Some(window_s),
            ..HistoryRequest::default()
        };
        while self.pause(500).await && self.admin::<ChangeHistory>(&request).await.is_err() {}
        let mut client = Client {
            tenants: self,
            random,
            window: Duration::from_secs(window_s),
            keys: (0..KEYS)
                .map(|number| format!("{}/{number}", number % 2))
                .collect(),
            abandoned: BTreeSet::new(),
            objects: Objects::new(),
            versions: Vec::new(),
            checkpoints: Vec::new(),
            listings: BTreeMap::new(),
        };
        client.run().await;
    }
}

impl Client {
    async fn run(&mut self) {
        let mut may_write = true;
        while self.tenants.pause(1500).await {
            match self.random.below(16) {
                0..6 if may_write => {
                    for _ in 0..1 + self.random.index(4) {
                        self.change().await;
                    }
                }
                6..9 if may_write => self.add_checkpoint().await,
                9 if may_write => may_write = self.rewind().await,
                10 if self.random.one_in(2) => self.change_versioning().await,
                _ => self.check_a_view().await,
            }
        }
    }

    fn violation(&self, what: &str) {
        self.tenants.shared.violation(format!("history: {what}"));
    }

    /// Returns the response if it is an expected one.
    async fn call(&self, request: &Request, expected: &[Expected]) -> Option<Response> {
        let (outcome, response) = self.tenants.worker().call(request, expected).await;
        outcome.if_done(response)
    }

    async fn history(&self) -> Option<HistoryReport> {
        let request = HistoryRequest {
            bucket: BUCKET.to_owned(),
            ..HistoryRequest::default()
        };
        self.tenants.admin::<ChangeHistory>(&request).await.ok()
    }

    async fn change_versioning(&mut self) {
        let status = ["Enabled", "Enabled", "Suspended"][self.random.index(3)];
        let request = Request::new("PUT", format!("/{BUCKET}")).query("versioning", "");
        self.call(
            &with_body(request, VERSIONING.replace("Enabled", status)),
            &[OK],
        )
        .await;
    }

    fn body(&mut self, length: usize) -> Vec<u8> {
        let pattern = self.random.number().to_be_bytes();
        pattern.into_iter().cycle().take(length).collect()
    }

    /// Uploads two parts, and returns the request that completes them.
    async fn upload(&mut self, key: &str) -> Option<Request> {
        let create = Request::new("POST", path(key)).query("uploads", "");
        let id = text_of(&self.call(&create, &[OK]).await?.text(), "UploadId")?;
        let mut list = String::new();
        for (number, length) in [(1, MIN_PART_BYTES as usize), (2, 100)] {
            let part = Request::new("PUT", path(key))
                .query("uploadId", id.as_str())
                .query("partNumber", number.to_string());
            let part = with_body(part, self.body(length));
            let response = self.call(&part, &[OK]).await?;
            let etag = response.header("etag")?;
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        Some(with_body(
            Request::new("POST", path(key)).query("uploadId", id),
            list,
        ))
    }

    /// Changes one key.
    async fn change(&mut self) {
        let mut key = self.keys[self.random.index(KEYS)].clone();
        let request = match self.random.below(10) {
            0 | 1 => Request::new("DELETE", path(&key)),
            2 | 3 if !self.versions.is_empty() => {
                let id;
                (key, id) = self
                    .versions
                    .swap_remove(self.random.index(self.versions.len()));
                Request::new("DELETE", path(&key)).query("versionId", id)
            }
            4 => {
                let tags =
                    "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";
                with_body(Request::new("PUT", path(&key)).query("tagging", ""), tags).with_md5()
            }
            5 => match self.upload(&key).await {
                Some(complete) => complete,
                None => return,
            },
            _ => {
                let length = [0, 100, 3000, 140_000][self.random.index(4)];
                with_body(Request::new("PUT", path(&key)), self.body(length))
            }
        };
        let expected = [OK, NO_CONTENT, NO_KEY, (405, "MethodNotAllowed")];
        match self.tenants.worker().call(&request, &expected).await {
            (Outcome::Unknown, _) => self.abandon(&key),
            (_, response) => {
                let id = response
                    .as_ref()
                    .and_then(|it| it.header("x-amz-version-id"));
                self.versions
                    .extend(id.map(|id| (key.clone(), id.to_owned())));
                self.observe(&key).await;
            }
        }
        if let Some(last) = self.checkpoints.last_mut() {
            last.states.push(self.objects.clone());
        }
    }

    fn abandon(&mut self, key: &str) {
        self.abandoned.insert(key.to_owned());
        for used in self.keys.iter_mut().filter(|used| *used == key) {
            used.push('+');
        }
    }

    /// Reads a key's present object into the model.
    async fn observe(&mut self, key: &str) {
        let request = Request::new("GET", path(key));
        let Some(response) = self.call(&request, &[OK, NO_KEY]).await else {
            return self.abandon(key);
        };
        self.objects.remove(key);
        self.objects
            .extend(Object::of(&response).map(|object| (key.to_owned(), object)));
    }

    fn push_checkpoint(&mut self, second: u64, began: Instant) {
        self.checkpoints.push(Checkpoint {
            second,
            began,
            states: vec![self.objects.clone()],
            has_gap: false,
        });
    }

    async fn add_checkpoint(&mut self) {
        let began = now();
        // Every change so far is filed under this second or an earlier one.
        let Some(to_s) = self.history().await.and_then(|report| report.to_s) else {
            return;
        };
        for _ in 0..CHECKPOINT_ATTEMPTS {
            if let Some(Some(_)) = self.list(to_s + 1).await {
                return self.push_checkpoint(to_s + 1, began);
            }
            self.tenants.pause(500).await;
        }
    }

    /// Returns the ETags in a view; `Some(None)` if it is refused, and `None` after a failure.
    async fn list(&mut self, second: u64) -> Option<Option<BTreeMap<String, String>>> {
        let max_keys = [1, 2, 1000][self.random.index(3)].to_string();
        let mut etags = BTreeMap::<String, String>::new();
        loop {
            let request = Request::new("GET", format!("/{}", s3::view_name(BUCKET, second)))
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

    async fn check_a_view(&mut self) {
        let Some(index) = self.any_checkpoint() else {
            return;
        };
        let mut second = self.checkpoints[index].second;
        let next_s = self
            .checkpoints
            .get(index + 1)
            .map_or(second, |next| next.second);
        if next_s > second && !self.checkpoints[index].has_gap && self.random.one_in(2) {
            second += self.random.below(next_s - second);
        }
        let Some(listing) = self.list(second).await else {
            return;
        };
        let key = &self.keys[self.random.index(KEYS)];
        let request = Request::new("GET", format!("/{}/{key}", s3::view_name(BUCKET, second)));
        let response = self.call(&request, &[OK, NO_KEY, NO_VIEW]).await;
        let checkpoint = &self.checkpoints[index];
        let Some(etags) = listing else {
            let age = checkpoint.began.elapsed();
            let had_wrong_clock =
                self.tenants.availability.wrong_clock_until.get() != Instant::default();
            if age + 2 * SKEW < self.window && !had_wrong_clock {
                self.violation(&format!(
                    "the view of {second} is refused at the age of {age:?}"
                ));
            }
            return;
        };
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

    /// Rewinds the bucket to a checkpoint. Returns false if a rewind may still change it.
    async fn rewind(&mut self) -> bool {
        let Some(index) = self.any_checkpoint() else {
            return true;
        };
        let request = RewindRequest {
            bucket: BUCKET.to_owned(),
            to_s: self.checkpoints[index].second,
            prefix: ["", "", "1/"][self.random.index(3)].to_owned(),
            ..RewindRequest::default()
        };
        let began = now();
        if let Some(last) = self.checkpoints.last_mut() {
            last.has_gap = true;
        }
        if let Err(error) = self.tenants.admin::<StartRewind>(&request).await {
            return error.code() == ErrorCode::FailedPrecondition;
        }
        let rewind = loop {
            if !self.tenants.pause(1000).await {
                return false;
            }
            let latest = self.history().await.and_then(|report| report.rewind);
            if let Some(rewind) = latest.filter(|rewind| !rewind.is_running) {
                break rewind;
            }
        };
        self.push_checkpoint(rewind.started_s, began);
        let mut expected = self.objects.clone();
        expected.retain(|key, _| !key.starts_with(&request.prefix));
        let mut restored = self.checkpoints[index].states[0].clone();
        restored.retain(|key, _| key.starts_with(&request.prefix));
        expected.append(&mut restored);
        for key in self.keys.clone() {
            self.observe(&key).await;
            let found = self.objects.get(&key);
            if rewind.failed == 0 && !self.abandoned.contains(&key) && found != expected.get(&key) {
                self.violation(&format!(
                    "after {rewind:?}, {key} has {found:?} instead of {:?}",
                    expected.get(&key)
                ));
            }
        }
        if let Some(last) = self.checkpoints.last_mut() {
            last.has_gap = true;
        }
        true
    }
}
