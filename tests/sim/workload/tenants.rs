//! Tests access keys, lifecycle rules and quotas during a multi-node run, each in a bucket of its own.
//!
//! - Between the returns of `key create` and `key revoke` every node accepts a key, and afterwards none does, for reads
//!   or writes. [`check_keys`] repeats that at the end of the run.
//! - By the true time, no object expires early, and in a cluster without faults none stays long.
//! - Clients at several nodes race for the rest of a quota, with objects, copies and multipart uploads, while lifecycle
//!   rules free it, sometimes in a versioned bucket. `check/usage.rs` compares the usage with the rows and with the
//!   quota.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{Instant, now, sleep, spawn};
use hamster_node::admin::api::{
    ChangePrefixQuota, ChangeQuota, CreateKey, KeyCredentials, KeyRequest, Operation, Permissions,
    PrefixName, PrefixQuotaRequest, QuotaRequest, RemovePrefixQuota, RevokeKey, RevokeRequest,
    RotateAccessKey, RotateRequest,
};
use hamster_node::cluster::{ErrorCode, RpcResult};
use raft::limits::LIFECYCLE_DAY_MS;
use raft::state::kv::Kv;
use s3::auth::sigv4::SKEW_SECONDS_MAX;

use super::{Expected, NO_CONTENT, NO_PART, NO_UPLOAD, OK, Outcome, Shared, Worker};
use crate::check::availability::Availability;
use crate::client::{Request, text_of};
use crate::machine::{Machine, machine_at};
use crate::operator;
use crate::sign::Credential;

const OWNED: Expected = (409, "BucketAlreadyOwnedByYou");
const UNKNOWN_KEY: Expected = (403, "InvalidAccessKeyId");
const OVER_QUOTA: Expected = (403, "QuotaExceeded");
const MISSING: Expected = (404, "NoSuchKey");
pub(super) const DAY: Duration = Duration::from_millis(LIFECYCLE_DAY_MS);
/// Two clocks without a fault differ by up to this much.
pub(super) const SKEW: Duration = Duration::from_secs(2);
/// The age by which a cluster without faults has expired an object: its day, the wait for midnight, and a pause of the
/// job.
const AGE_MAX: Duration = Duration::from_millis(5 * LIFECYCLE_DAY_MS);
/// The first rule matches nothing. It makes the job scan the whole bucket, and not only the prefix of the second.
const RULES: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>unused/</Prefix></Filter><Expiration><Days>1</Days></Expiration></Rule><Rule><Status>Enabled</Status><Filter><Prefix>old/</Prefix></Filter><Expiration><Days>1</Days></Expiration><AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule><Rule><Status>Disabled</Status><Filter><Prefix></Prefix></Filter><Expiration><Days>1</Days></Expiration><AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule></LifecycleConfiguration>";
const LIMITED: &str = "/limited";
pub(super) const VERSIONING: &str =
    "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const CLEANING_RULES: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>\
    <NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>\
    <AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>\
    </Rule></LifecycleConfiguration>";

/// The last thing that an operator has done with an access key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyState {
    Created,
    Revoked,
}

/// An object that lifecycle rules may expire.
struct WatchedObject {
    path: String,
    /// The start of its last acknowledged write, unless it has expired since.
    written: Option<Instant>,
    /// Whether a later write may be in flight.
    is_uncertain: bool,
}

/// The clients.
pub struct Tenants {
    pub shared: Rc<Shared>,
    pub availability: Rc<Availability>,
    pub machines: Box<dyn Fn() -> Vec<Rc<Machine>>>,
}

impl Tenants {
    /// Creates the clients of a run that has only one node, and no clock that jumps.
    pub fn of_one_node(shared: &Rc<Shared>, machine: &Rc<Machine>) -> Rc<Tenants> {
        let machine = machine.clone();
        Rc::new(Tenants {
            shared: shared.clone(),
            availability: Rc::default(),
            machines: Box::new(move || vec![machine.clone()]),
        })
    }

    /// Runs until the clients stop.
    pub async fn run(self: Rc<Self>) {
        let tasks = [
            spawn(self.clone().follow_changes()),
            spawn(self.clone().read_views(usize::MAX)),
            spawn(self.clone().revoke_keys()),
            spawn(self.clone().watch_expiry()),
            spawn(self.clone().watch_versions_expire()),
            spawn(self.clone().watch_kept_upload()),
            spawn(self.clone().watch_suspended_bucket()),
            spawn(self.clone().track_prefixes()),
        ];
        self.fill_quota().await;
        for task in tasks {
            task.await;
        }
    }

    /// Runs only the clients of views and of shared blobs, for two rewinds and about as long.
    pub async fn run_briefly(self: Rc<Self>) {
        let views = spawn(self.clone().read_views(2));
        let sharing = spawn(self.share_blobs(14));
        views.await;
        sharing.await;
    }

    pub(super) fn worker(&self) -> Worker {
        Worker::plain(
            &self.shared,
            self.shared.any_address(&mut control::random()),
        )
    }

    pub(super) async fn admin<O: Operation>(&self, request: &O::Request) -> RpcResult<O::Response> {
        let machines = (self.machines)();
        operator::call::<O>(&machines[control::random().index(machines.len())], request).await
    }

    /// Returns a generation that the cluster has reached on every node.
    pub(super) fn generation(&self) -> u32 {
        let of_node = |machine: &Rc<Machine>| {
            let settings = raft::state::read::settings(&machine.kv().snapshot());
            settings.map_or(0, |settings| settings.generation())
        };
        (self.machines)().iter().map(of_node).min().unwrap_or(0)
    }

    /// Sleeps for up to `most_ms`. Returns false if the clients have stopped.
    pub(super) async fn pause(&self, most_ms: u64) -> bool {
        sleep(Duration::from_millis(control::random().below(most_ms))).await;
        !self.shared.stop.get()
    }

    /// Repeats a request until it succeeds or the clients stop.
    pub(super) async fn insist(&self, request: Request) {
        while self.pause(500).await
            && self.worker().call(&request, &[OK, OWNED]).await.0 != Outcome::Done
        {}
    }

    pub(super) async fn set_lifecycle(&self, bucket: &str, rules: &str) {
        let request = Request {
            body: rules.as_bytes().into(),
            ..Request::new("PUT", bucket.to_owned())
        };
        self.insist(request.query("lifecycle", "").with_md5()).await;
    }

    async fn revoke_keys(self: Rc<Self>) {
        self.insist(Request::new("PUT", "/shared".to_owned())).await;
        let mut number = 0;
        while self.pause(3000).await {
            number += 1;
            let key = Credential {
                id: format!("key{number}"),
                secret: format!("secret-{number}"),
            };
            let create = KeyRequest {
                name: key.id.clone(),
                permissions: Some(Permissions {
                    read: vec!["shared".to_owned()],
                    write: vec!["shared".to_owned()],
                    ..Permissions::default()
                }),
                pair: Some(KeyCredentials {
                    access_key_id: key.id.clone(),
                    secret_access_key: key.secret.as_str().into(),
                }),
                ..KeyRequest::default()
            };
            if self.admin::<CreateKey>(&create).await.is_err() {
                continue;
            }
            self.try_key(&key, KeyState::Created).await;
            if control::random().one_in(4) {
                self.shared
                    .access_keys
                    .borrow_mut()
                    .push((key, KeyState::Created));
                continue;
            }
            let rotate = RotateRequest {
                name: key.id.clone(),
                grace_ms: 0,
            };
            if control::random().one_in(3) && self.admin::<RotateAccessKey>(&rotate).await.is_ok() {
                self.try_key(&key, KeyState::Revoked).await;
            }
            while self.pause(1000).await {
                let revoked = self.admin::<RevokeKey>(&RevokeRequest::of(&key.id)).await;
                if revoked
                    .err()
                    .is_none_or(|error| error.code() == ErrorCode::NotFound)
                {
                    self.try_key(&key, KeyState::Revoked).await;
                    self.shared
                        .access_keys
                        .borrow_mut()
                        .push((key, KeyState::Revoked));
                    break;
                }
            }
        }
    }

    /// Uses a key at all nodes at once.
    async fn try_key(&self, key: &Credential, state: KeyState) {
        let mut tasks = Vec::new();
        for address in self.shared.addresses.borrow().iter() {
            tasks.push(spawn(check_key(
                self.shared.clone(),
                *address,
                key.clone(),
                state,
            )));
        }
        for task in tasks {
            task.await;
        }
    }

    async fn watch_expiry(self: Rc<Self>) {
        self.insist(Request::new("PUT", "/expiring".to_owned()))
            .await;
        self.set_lifecycle("/expiring", RULES).await;
        let mut objects = ["old/1", "old/2", "kept"].map(|key| WatchedObject {
            path: format!("/expiring/{key}"),
            written: None,
            is_uncertain: false,
        });
        let mut random = control::random();
        while self.pause(1200).await {
            let WatchedObject {
                path,
                written,
                is_uncertain,
            } = &mut objects[random.index(3)];
            let began = now();
            let since = match *written {
                Some(since) if !random.one_in(12) => since,
                _ => {
                    let (outcome, _) = self.worker().call(&put(path, &mut random), &[OK]).await;
                    if outcome == Outcome::Done {
                        *written = Some(began);
                    } else {
                        *is_uncertain = true;
                    }
                    continue;
                }
            };
            let head = Request::new("HEAD", path.clone());
            let (Outcome::Done, Some(response)) = self.worker().call(&head, &[OK, MISSING]).await
            else {
                continue;
            };
            let age = now() - since;
            let expires = path.contains("old/");
            let is_calm = self.availability.is_steady_since(since)
                && since > self.availability.wrong_clock_until.get();
            let is_wrong = match response.status {
                200 => expires && is_calm && !*is_uncertain && began - since > AGE_MAX,
                _ => !expires || age + SKEW < DAY,
            };
            if is_wrong {
                self.shared.violation(format!(
                    "lifecycle: {path} got {} at the age of {age:?}",
                    response.status
                ));
            }
            if response.status != 200 {
                *written = None;
            }
        }
    }

    /// Keeps an upload open that only a disabled rule covers.
    async fn watch_kept_upload(self: Rc<Self>) {
        const PATH: &str = "/expiring/kept";
        self.insist(Request::new("PUT", "/expiring".to_owned()))
            .await;
        let create = Request::new("POST", PATH.to_owned()).query("uploads", "");
        let mut id = None;
        while self.pause(4000).await {
            let Some(id) = &id else {
                let (_, created) = self.worker().call(&create, &[OK]).await;
                id = created.and_then(|created| text_of(&created.text(), "UploadId"));
                continue;
            };
            let list = Request::new("GET", PATH.to_owned()).query("uploadId", id.as_str());
            let (_, response) = self.worker().call(&list, &[OK, NO_UPLOAD]).await;
            if response.is_some_and(|response| response.status == NO_UPLOAD.0) {
                return self.shared.violation(
                    "lifecycle: an upload that no enabled rule covers was aborted".to_owned(),
                );
            }
        }
    }

    /// Lets a null version expire in a bucket whose versioning is suspended. The older version must stay hidden.
    async fn watch_suspended_bucket(self: Rc<Self>) {
        const BUCKET: &str = "/suspended";
        let path = format!("{BUCKET}/old/1");
        self.insist(Request::new("PUT", BUCKET.to_owned())).await;
        for (status, body) in [("Enabled", "older"), ("Suspended", "null")] {
            let setting = VERSIONING.replace("Enabled", status).into_bytes();
            let request = Request {
                body: setting.into(),
                ..Request::new("PUT", BUCKET.to_owned())
            };
            self.insist(request.query("versioning", "")).await;
            self.insist(Request {
                body: body.as_bytes().into(),
                ..Request::new("PUT", path.clone())
            })
            .await;
        }
        self.set_lifecycle(BUCKET, RULES).await;
        while self.pause(4000).await {
            let (_, response) = self
                .worker()
                .call(&Request::new("GET", path.clone()), &[OK, MISSING])
                .await;
            if response.is_some_and(|response| response.body == b"older") {
                return self.shared.violation(
                    "lifecycle: an expiry has made an older version current".to_owned(),
                );
            }
        }
    }

    /// Starts and stops tracking a tenant of all buckets and a folder, while the other clients write to them.
    async fn track_prefixes(self: Rc<Self>) {
        let mut random = control::random();
        let folder = "expiring/old/";
        while self.pause(8000).await {
            let prefix = if random.one_in(2) { "*" } else { folder }.to_owned();

            // The calls may fail. `check/usage.rs` examines whatever has been counted at the end.
            if random.one_in(4) {
                let _ = self
                    .admin::<RemovePrefixQuota>(&PrefixName { prefix })
                    .await;
            } else {
                let request = PrefixQuotaRequest {
                    prefix,
                    ..PrefixQuotaRequest::default()
                };
                let _ = self.admin::<ChangePrefixQuota>(&request).await;
            }
        }
    }

    async fn fill_quota(self: &Rc<Self>) {
        self.insist(Request::new("PUT", LIMITED.to_owned())).await;
        let quota = QuotaRequest {
            bucket: LIMITED[1..].to_owned(),
            bytes: Some(5000),
            objects: Some(3),
        };
        while self.pause(500).await && self.admin::<ChangeQuota>(&quota).await.is_err() {}
        let mut random = control::random();
        if random.one_in(2) {
            let enable = Request {
                body: VERSIONING.as_bytes().into(),
                ..Request::new("PUT", LIMITED.to_owned())
            };
            self.insist(enable.query("versioning", "")).await;
        }
        self.set_lifecycle(LIMITED, CLEANING_RULES).await;
        let tasks = [(); 3].map(|()| spawn(self.clone().use_quota()));
        for task in tasks {
            task.await;
        }
    }

    async fn use_quota(self: Rc<Self>) {
        let mut random = control::random();
        while self.pause(3000).await {
            let number = random.below(6);
            let path = format!("{LIMITED}/{number}");
            let request = match random.below(6) {
                0 | 1 => Request::new("DELETE", path),
                2 => put(&path, &mut random),
                3 => {
                    // An object cannot be copied onto itself unchanged.
                    let source = (number + 1 + random.below(5)) % 6;
                    Request::new("PUT", path)
                        .header("x-amz-copy-source", format!("{LIMITED}/{source}"))
                }
                _ => {
                    self.upload(&path, &mut random).await;
                    continue;
                }
            };
            self.worker()
                .call(&request, &[OK, NO_CONTENT, OVER_QUOTA, MISSING])
                .await;
        }
    }

    /// Sends parts, some of them twice, and then completes the upload, aborts it, or leaves it to the lifecycle rule.
    async fn upload(&self, path: &str, random: &mut Random) {
        let began = now();
        let create = Request::new("POST", path.to_owned()).query("uploads", "");
        let (Outcome::Done, Some(created)) = self.worker().call(&create, &[OK, OVER_QUOTA]).await
        else {
            return;
        };
        let Some(id) = text_of(&created.text(), "UploadId") else {
            return;
        };
        let mut last_part = None;
        for _ in 0..1 + random.index(3) {
            let number = 1 + random.below(2);
            let part = put(path, random)
                .query("uploadId", id.as_str())
                .query("partNumber", number.to_string());
            let (_, response) = self
                .worker()
                .call(&part, &[OK, OVER_QUOTA, NO_UPLOAD])
                .await;
            let Some(response) = response else { continue };
            if response.status == NO_UPLOAD.0 && began.elapsed() + SKEW < DAY {
                self.shared.violation(format!(
                    "lifecycle: an upload was aborted at the age of {:?}",
                    began.elapsed()
                ));
            }
            if let Some(etag) = response.header("etag") {
                last_part = Some(format!(
                    "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
                ));
            }
            // A long pause lets the rule race with the next request.
            self.pause([100, 100, 2 * LIFECYCLE_DAY_MS][random.index(3)])
                .await;
        }
        let end = match last_part {
            _ if random.one_in(4) => return,
            Some(part) if !random.one_in(4) => {
                let list = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
                Request {
                    body: list.into_bytes().into(),
                    ..Request::new("POST", path.to_owned())
                }
            }
            _ => Request::new("DELETE", path.to_owned()),
        };
        self.worker()
            .call(
                &end.query("uploadId", id),
                &[OK, NO_CONTENT, OVER_QUOTA, NO_UPLOAD, NO_PART],
            )
            .await;
    }
}

/// Checks at one node that some of the run's revoked keys are refused, and some of the others accepted.
pub async fn check_keys(shared: &Rc<Shared>, address: SocketAddr) {
    let mut random = control::random();
    let mut keys = shared.access_keys.borrow().clone();
    keys.sort_by_cached_key(|_| random.number());
    for (key, state) in keys.into_iter().take(8) {
        check_key(shared.clone(), address, key, state).await;
    }
}

async fn check_key(shared: Rc<Shared>, address: SocketAddr, key: Credential, state: KeyState) {
    let mut random = control::random();
    // A setting is read after a barrier, and an object during it. A write is authorised where it is ordered.
    let request = match random.below(5) {
        0 => Request::new("GET", "/shared".to_owned()).query("versioning", ""),
        1 => Request::new("GET", "/shared/object".to_owned()),
        2 => Request::new("HEAD", "/shared/object".to_owned()),
        3 => put("/shared/object", &mut random),
        _ => Request::new("DELETE", "/shared/object".to_owned()),
    };
    let request = Request {
        credential: key.clone(),
        ..request
    };
    let (_, ahead_ms_before) = control::wall_clock(machine_at(address));
    let answer = Worker::plain(&shared, address)
        .call(&request, &[OK, NO_CONTENT, MISSING, UNKNOWN_KEY])
        .await;
    let (_, ahead_ms) = control::wall_clock(machine_at(address));
    // A jump of the node's clock outdates the signature, and the 403 of a HEAD has no code that tells this from an
    // unknown key.
    let has_jumped = ahead_ms.abs_diff(ahead_ms_before) > SKEW_SECONDS_MAX * 1000;
    let is_valid = state == KeyState::Created;
    if is_valid && has_jumped && request.method == "HEAD" {
        return;
    }
    if let (Outcome::Done, Some(response)) = answer
        && (response.status != UNKNOWN_KEY.0) != is_valid
    {
        let state = if is_valid { "created" } else { "revoked" };
        shared.violation(format!(
            "keys: the {state} {} got {} at {address}",
            key.id, response.status
        ));
    }
}

fn put(path: &str, random: &mut Random) -> Request {
    Request {
        body: vec![7; random.index(3000)].into(),
        ..Request::new("PUT", path.to_owned())
    }
}
