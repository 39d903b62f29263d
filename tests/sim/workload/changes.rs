//! Changes a bucket that has notifications, replication and a watcher, while their destinations fail, in a multi-node
//! run. `check/changes.rs` judges the result.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{now, sleep, spawn};
use hamster_node::admin::api::{
    AddTarget, ChangesRequest, ReadChanges, S3Settings, TargetRequest, Tune, TuneRequest,
    UpdateTarget, VerifyReplicas, VerifyRequest, WebhookSettings,
};
use hamster_node::cluster::ErrorCode;
use raft::state::record::Bytes16;

use super::tenants::{Tenants, VERSIONING};
use super::{Expected, NO_CONTENT, NO_KEY, OK, Outcome, Shared, Worker};
use crate::check::changes::{AGING_KEY, BUCKET, Kind, Ledger};
use crate::client::Request;
use crate::destinations::{DESTINATIONS, Destinations};

const NO_VERSION: Expected = (404, "NoSuchVersion");
/// The client deletes versions only of the last two.
const KEYS: [&str; 6] = [AGING_KEY, "b", "c", "d", "removed-1", "removed-2"];
/// Most are small. The last is deferred as large.
const LENGTHS: [usize; 6] = [0, 1, 10, 100, 1000, 101 << 10];
const CHANGES_MAX: usize = 150;
const NOTIFICATIONS: &str = "<NotificationConfiguration><QueueConfiguration><Queue>arn:aws:sqs:::hook</Queue>\
    <Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event><Event>s3:ObjectTagging:*</Event>\
    <Event>s3:LifecycleExpiration:*</Event></QueueConfiguration></NotificationConfiguration>";
const LIFECYCLE: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>aging</Prefix></Filter><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>";

fn setting(name: &'static str, document: &str) -> Request {
    let request = Request {
        body: document.as_bytes().into(),
        ..Request::new("PUT", format!("/{BUCKET}"))
    };
    request.query(name, "").with_md5()
}

fn replication(deletes_versions: bool) -> String {
    let deletes = if deletes_versions {
        "Enabled"
    } else {
        "Disabled"
    };
    format!(
        "<ReplicationConfiguration><Role>site</Role><Rule><Status>Enabled</Status><Priority>1</Priority><Filter><Prefix></Prefix></Filter><DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication><DeleteReplication><Status>{deletes}</Status></DeleteReplication><Destination><Bucket>arn:aws:s3:::replica</Bucket></Destination></Rule></ReplicationConfiguration>"
    )
}

fn sequencer_in(cursor: &str) -> String {
    cursor[..24].to_owned()
}

fn webhook(batch: u32) -> TargetRequest {
    TargetRequest {
        name: "hook".to_owned(),
        webhook: Some(WebhookSettings {
            url: Some("http://hook.example.com/".into()),
            batch: Some(batch),
            new_signing_key: false,
        }),
        ..TargetRequest::default()
    }
}

fn site() -> TargetRequest {
    TargetRequest {
        name: "site".to_owned(),
        s3: Some(S3Settings {
            endpoint: Some("http://site.example.com".to_owned()),
            access_key_id: Some("id".to_owned()),
            ..S3Settings::default()
        }),
        secret: Some("secret".into()),
        ..TargetRequest::default()
    }
}

/// Removes the bucket's rules of one kind.
pub async fn remove_rules(shared: &Rc<Shared>, name: &'static str) {
    let mut request = Request::new("DELETE", format!("/{BUCKET}")).query(name, "");
    if name == "notification" {
        request = setting(name, "<NotificationConfiguration/>");
    }
    let worker = || Worker::plain(shared, shared.any_address(&mut control::random()));
    while worker().call(&request, &[OK, NO_CONTENT]).await.0 != Outcome::Done {
        sleep(Duration::from_millis(200)).await;
    }
}

/// The client, with the objects that it may still tag or delete.
struct Client {
    tenants: Rc<Tenants>,
    random: Random,
    objects: Vec<(&'static str, Bytes16)>,
}

impl Tenants {
    /// Runs until the clients stop, and then ends the faults of the destinations.
    pub(super) async fn follow_changes(self: Rc<Self>) {
        let mut random = control::random();
        let keeps_arrival_order = random.one_in(3);
        let deletes_versions = !keeps_arrival_order && random.one_in(2);
        DESTINATIONS.set(Destinations {
            is_faulty: true,
            keeps_arrival_order,
            ..Destinations::default()
        });
        self.set_up_notifications(&mut random).await;
        if !self.shared.stop.get() {
            self.shared.ledger.replace(Some(Ledger {
                deletes_versions,
                ..Ledger::default()
            }));
            let watcher = random.one_in(2).then(|| spawn(self.clone().watch()));
            let client = Client {
                tenants: self.clone(),
                random,
                objects: Vec::new(),
            };
            client.run(deletes_versions).await;
            if let Some(watcher) = watcher {
                watcher.await;
            }
        }
        DESTINATIONS.with_borrow_mut(|destinations| {
            destinations.is_faulty = false;
            destinations.refused_key = None;
        });
    }

    async fn set_up_notifications(&self, random: &mut Random) {
        if random.one_in(3) {
            let request = TuneRequest {
                change_log_limit: Some(random.between(2, 12)),
                ..TuneRequest::default()
            };
            while self.pause(200).await && self.admin::<Tune>(&request).await.is_err() {}
        }
        for target in [webhook(1), site()] {
            // An earlier attempt may have added it.
            while self.pause(200).await
                && self
                    .admin::<AddTarget>(&target)
                    .await
                    .is_err_and(|error| !error.message.contains("exists"))
            {}
        }
        self.insist(Request::new("PUT", format!("/{BUCKET}"))).await;
        self.insist(setting("versioning", VERSIONING)).await;
        self.insist(setting("notification", NOTIFICATIONS)).await;
    }

    fn record(&self, change: impl FnOnce(&mut Ledger)) {
        change(
            self.shared
                .ledger
                .borrow_mut()
                .as_mut()
                .expect("the ledger was opened"),
        );
    }

    /// Follows the bucket with a cursor, at any node. After a reported gap it begins again.
    async fn watch(self: Rc<Self>) {
        let mut request = ChangesRequest {
            bucket: BUCKET.to_owned(),
            cursor: None,
        };
        while self.pause(2000).await {
            match self.admin::<ReadChanges>(&request).await {
                Ok(page) => {
                    self.record(|ledger| {
                        if request.cursor.is_none() {
                            ledger.watched.push((
                                sequencer_in(&page.cursor),
                                String::new(),
                                Vec::new(),
                            ));
                        }
                        let (_, last, seen) = ledger.watched.last_mut().expect("a watch has begun");
                        *last = sequencer_in(&page.cursor);
                        seen.extend(
                            page.changes
                                .iter()
                                .map(|change| sequencer_in(&change.cursor)),
                        );
                    });
                    request.cursor = Some(page.cursor);
                }
                Err(error) if error.code() == ErrorCode::FailedPrecondition => {
                    request.cursor = None
                }
                Err(_) => {}
            }
        }
    }
}

impl Client {
    async fn run(mut self, deletes_versions: bool) {
        let tenants = self.tenants.clone();
        let existing = self.random.index(12);
        for count in 0..CHANGES_MAX {
            if !tenants.pause([5, 5, 300, 2000][self.random.index(4)]).await {
                return;
            }
            if count == existing {
                tenants
                    .insist(setting("replication", &replication(deletes_versions)))
                    .await;
                let replicates = !tenants.shared.stop.get();
                tenants.record(|ledger| ledger.replicates = replicates);
                tenants.insist(setting("lifecycle", LIFECYCLE)).await;
            }
            match self.random.below(16) {
                0 => self.disturb().await,
                1..9 => self.create().await,
                _ if self.objects.is_empty() => {}
                9..14 => self.change(count).await,
                _ => self.check_status().await,
            }
        }
    }

    /// Lets a destination fail, or acts as an operator.
    async fn disturb(&mut self) {
        let random = &mut self.random;
        match random.below(8) {
            0 => {
                let request = VerifyRequest {
                    bucket: BUCKET.to_owned(),
                    cancel: random.one_in(4),
                };
                let _ = self.tenants.admin::<VerifyReplicas>(&request).await;
            }
            1 => {
                let _ = self
                    .tenants
                    .admin::<UpdateTarget>(&webhook(random.between(1, 5) as u32))
                    .await;
            }
            choice => DESTINATIONS.with_borrow_mut(|destinations| match choice {
                2 if random.one_in(3) => {
                    control::trace(|| "REPLICA is replaced".to_owned());
                    destinations.replacements += 1;
                    destinations.copies.clear();
                }
                2..5 => destinations.refused_key = KEYS.get(random.index(KEYS.len() + 2)).copied(),
                _ => destinations.down_until = now() + Duration::from_secs(random.below(25)),
            }),
        }
    }

    async fn create(&mut self) {
        let key = KEYS[self.random.index(KEYS.len())];
        let path = format!("/{BUCKET}/{key}");
        let is_marker = key != AGING_KEY && self.random.one_in(4);
        let mut request = Request::new("DELETE", path.clone());
        if !is_marker {
            request = Request {
                body: vec![1; LENGTHS[self.random.index(LENGTHS.len())]].into(),
                ..Request::new("PUT", path)
            };
        }
        let (outcome, response) = self
            .tenants
            .worker()
            .call(&request, &[OK, NO_CONTENT])
            .await;
        let Some(response) = outcome.if_done(response) else {
            return;
        };
        let id = response
            .header("x-amz-version-id")
            .and_then(Bytes16::from_hex)
            .expect("a version id");
        self.tenants.record(|ledger| {
            ledger
                .acknowledged
                .push((key.to_owned(), id, Kind::Creation))
        });
        if !is_marker {
            self.objects.push((key, id));
        }
    }

    /// Draws an object, mostly a recent one, whose copy may be in flight.
    fn draw_object(&mut self) -> (&'static str, Bytes16, Request) {
        let count = self.objects.len();
        let range = if self.random.one_in(3) {
            count
        } else {
            count.min(2)
        };
        let (key, id) = self.objects[count - 1 - self.random.index(range)];
        (
            key,
            id,
            Request::new("HEAD", format!("/{BUCKET}/{key}")).query("versionId", id.to_hex()),
        )
    }

    /// Deletes an object's version, or gives it a tag that it has not had.
    async fn change(&mut self, tag: usize) {
        let (key, id, mut request) = self.draw_object();
        let kind = if key.starts_with("removed") && self.random.one_in(2) {
            Kind::Removal
        } else {
            Kind::Tagging
        };
        if kind == Kind::Removal {
            self.objects.retain(|object| *object != (key, id));
            request.method = "DELETE";
        } else {
            let document = format!(
                "<Tagging><TagSet><Tag><Key>n</Key><Value>{tag}</Value></Tag></TagSet></Tagging>"
            );
            request.method = "PUT";
            request.body = document.as_bytes().into();
            request = request.query("tagging", "").with_md5();
        }
        let (outcome, response) = self
            .tenants
            .worker()
            .call(&request, &[OK, NO_CONTENT, NO_VERSION, NO_KEY])
            .await;
        let change = (key.to_owned(), id, kind);
        self.tenants.record(|ledger| match outcome {
            Outcome::Done if response.is_some_and(|response| response.status < 300) => {
                ledger.acknowledged.push(change)
            }
            Outcome::Unknown => ledger.uncertain.push(change),
            Outcome::Done | Outcome::NotDone => {}
        });
    }

    /// Checks that the replica has a version whose status is COMPLETED.
    async fn check_status(&mut self) {
        let (key, id, request) = self.draw_object();
        let (_, response) = self
            .tenants
            .worker()
            .call(&request, &[OK, NO_VERSION])
            .await;
        let is_completed = response.is_some_and(|response| {
            response.header("x-amz-replication-status") == Some("COMPLETED")
        });
        let is_missing = DESTINATIONS
            .with_borrow(|replica| replica.replacements == 0 && replica.copy_of(key, id).is_none());
        if is_completed && is_missing {
            self.tenants.shared.violation(format!(
                "{key} {} is COMPLETED, but the replica lacks it",
                id.to_hex()
            ));
        }
    }
}
