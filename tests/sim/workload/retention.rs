//! Tests Object Lock retention periods that expire during a multi-node run. A client locks versions for seconds or for
//! an hour, and keeps trying to delete them and to change their retention, at any node, with and without the GOVERNANCE
//! bypass.
//!
//! Responses are validated against the true time: no node's clock may end a retention early, and an expired retention
//! protects nothing.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{now, sleep, unix_ms};

use super::versions::LOCKED;
use super::{Expected, NO_CONTENT, OK, Outcome, Shared, Worker};
use crate::check::availability::Availability;
use crate::client::Request;

const BUCKET: &str = "/retained";
const OWNED: Expected = (409, "BucketAlreadyOwnedByYou");
/// The retain-until date has passed by the node's clock, or passed while the request waited.
const PAST_DATE: Expected = (400, "InvalidArgument");
/// The number of versions that are locked at a time.
const VERSIONS: usize = 3;
/// All clocks may be ahead by this much.
const EARLY_S: u64 = 2;
/// A cluster without faults knows within this time that a retention has ended.
const LATE_S: u64 = 5;

#[derive(Clone, Copy, Debug)]
struct Retention {
    mode: &'static str,
    until_s: u64,
}

impl Retention {
    fn draw(random: &mut Random) -> Retention {
        let seconds = if random.one_in(5) {
            3600
        } else {
            random.between(3, 20)
        };
        Retention {
            mode: ["COMPLIANCE", "GOVERNANCE"][random.index(2)],
            until_s: unix_ms() / 1000 + seconds,
        }
    }

    fn date(self) -> String {
        jiff::Timestamp::from_second(self.until_s.cast_signed())
            .unwrap_or_default()
            .to_string()
    }
}

struct Locked {
    path: String,
    id: String,
    retention: Retention,
}

/// Runs until the clients stop.
pub async fn test_retention(shared: Rc<Shared>, availability: Rc<Availability>) {
    let mut random = control::random();
    let mut has_bucket = false;
    let mut versions = Vec::new();
    while !shared.stop.get() {
        let mut worker = Worker::plain(&shared, shared.any_address(&mut random));
        if !has_bucket {
            let create = Request::new("PUT", BUCKET.to_owned())
                .header("x-amz-bucket-object-lock-enabled", "true");
            has_bucket = worker.call(&create, &[OK, OWNED]).await.0 == Outcome::Done;
        } else if versions.len() < VERSIONS {
            if let Some(version) = worker.put_locked().await {
                versions.push(version);
            }
        } else {
            let version = versions.swap_remove(random.index(VERSIONS));
            // Occasionally drop a version, so that long retentions do not occupy every slot.
            if let Some(version) = worker.try_modify(version, &availability).await
                && !random.one_in(30)
            {
                versions.push(version);
            }
        }
        let longest_ms = if versions.len() < VERSIONS { 200 } else { 1200 };
        sleep(Duration::from_millis(random.below(longest_ms))).await;
    }
}

impl Worker {
    async fn put_locked(&mut self) -> Option<Locked> {
        let path = format!("{BUCKET}/{}", self.random.below(4));
        let retention = Retention::draw(&mut self.random);
        let request = Request {
            body: Rc::from(*b"locked"),
            ..Request::new("PUT", path.clone())
        }
        .header("x-amz-object-lock-mode", retention.mode)
        .header("x-amz-object-lock-retain-until-date", retention.date());
        let (_, response) = self.call(&request.with_md5(), &[OK, PAST_DATE]).await;
        Some(Locked {
            path,
            id: response?.header("x-amz-version-id")?.to_owned(),
            retention,
        })
    }

    /// Tries to delete a version or to change its retention. Returns the version if it is still there in a known state.
    async fn try_modify(&mut self, version: Locked, availability: &Availability) -> Option<Locked> {
        let old = version.retention;
        let new = self
            .random
            .one_in(3)
            .then(|| Retention::draw(&mut self.random));
        let mut request =
            Request::new("DELETE", version.path.clone()).query("versionId", &version.id);
        if let Some(new) = new {
            let mode = new.mode;
            let date = new.date();
            let body = format!(
                "<Retention><Mode>{mode}</Mode><RetainUntilDate>{date}</RetainUntilDate></Retention>"
            );
            request = Request {
                method: "PUT",
                body: body.into_bytes().into(),
                ..request
            };
            request = request.query("retention", "").with_md5();
        }
        let bypasses = self.random.one_in(4);
        if bypasses {
            request = request.header("x-amz-bypass-governance-retention", "true");
        }
        let extends = new.is_some_and(|new| new.mode == old.mode && new.until_s >= old.until_s);
        let is_allowed = extends || (bypasses && old.mode == "GOVERNANCE");
        let began = now();
        let has_ended = unix_ms() / 1000 > old.until_s + LATE_S;
        let (outcome, response) = self
            .call(&request, &[OK, NO_CONTENT, LOCKED, PAST_DATE])
            .await;
        let status = outcome.if_done(response).map(|response| response.status);
        let is_calm =
            availability.is_steady_since(began) && began > availability.wrong_clock_until.get();
        let now_s = unix_ms() / 1000;
        let is_wrong = match status {
            Some(200 | 204) => !is_allowed && now_s + EARLY_S < old.until_s,
            Some(403) => (is_allowed || has_ended) && is_calm,
            _ => false,
        };
        if is_wrong {
            let what = new.map_or("a delete".to_owned(), |new| format!("a change to {new:?}"));
            self.shared.violation(format!(
                "retention: {what} under {old:?} got {status:?} at {now_s}; bypass: {bypasses}"
            ));
        }
        match status {
            Some(200 | 204) => new.map(|retention| Locked {
                retention,
                ..version
            }),
            _ => (outcome != Outcome::Unknown).then_some(version),
        }
    }
}
