//! Creates and deletes a second bucket while other clients use the only key in it. The bucket has a history like a
//! key's: it holds [`ValueId::OPEN`] while it exists.

use super::{Expected, NO_CONTENT, NO_KEY, OK, Outcome, Worker};
use crate::check::durability::{self, Span};
use crate::client::{Request, elements};
use crate::history::Action;
use crate::value::ValueId;

const BUCKET: &str = "/other";
const KEY: &str = "/other/key";
const NO_BUCKET: Expected = (404, "NoSuchBucket");
const NOT_EMPTY: Expected = (409, "BucketNotEmpty");

impl Worker {
    /// Performs a few random operations on the bucket and its key.
    pub(super) async fn use_bucket(&mut self) {
        for _ in 0..1 + self.random.index(5) {
            if !self.shared.has_room(BUCKET) || !self.shared.has_room(KEY) {
                return;
            }
            match self.random.below(10) {
                0..2 => self.create_bucket().await,
                2..4 => self.delete_bucket().await,
                4..6 => self.put_inside().await,
                6 => self.delete_inside().await,
                7 => self.get_inside().await,
                8 => self.list_buckets().await,
                _ => self.head_bucket().await,
            }
        }
    }

    async fn create_bucket(&mut self) {
        let invoked = self.shared.tick();
        let (outcome, _) = self
            .call(&Request::new("PUT", BUCKET.to_owned()), &[OK])
            .await;
        self.record(BUCKET, Action::Write(ValueId::OPEN), invoked, outcome);
    }

    async fn delete_bucket(&mut self) {
        let invoked = self.shared.tick();
        let request = Request::new("DELETE", BUCKET.to_owned());
        let (outcome, response) = self
            .call(&request, &[NO_CONTENT, NO_BUCKET, NOT_EMPTY])
            .await;
        match outcome.if_done(response).map(|response| response.status) {
            Some(404) => self.record(BUCKET, Action::Read(None), invoked, outcome),
            Some(409) => {
                self.record(BUCKET, Action::Read(Some(ValueId::OPEN)), invoked, outcome);
                self.record(KEY, Action::Exists, invoked, outcome);
            }
            deleted => {
                self.record(BUCKET, Action::Remove(ValueId::OPEN), invoked, outcome);
                if deleted.is_some() {
                    self.record(KEY, Action::Read(None), invoked, outcome);
                }
            }
        }
    }

    async fn head_bucket(&mut self) {
        let invoked = self.shared.tick();
        let (outcome, response) = self
            .call(&Request::new("HEAD", BUCKET.to_owned()), &[OK, NO_BUCKET])
            .await;
        let exists = response.is_some_and(|response| response.status == 200);
        self.record_exists(exists, invoked, outcome);
    }

    async fn list_buckets(&mut self) {
        let invoked = self.shared.tick();
        let (outcome, response) = self.call(&Request::new("GET", "/".to_owned()), &[OK]).await;
        let text = response.map(|response| response.text()).unwrap_or_default();
        let listed = elements(&text, "Name");
        self.record_exists(listed.contains(&"other"), invoked, outcome);
        if outcome == Outcome::Done && !listed.contains(&super::BUCKET) {
            self.shared
                .violation(format!("a list of all buckets shows only {listed:?}"));
        }
    }

    /// Records whether a response showed that the bucket exists.
    fn record_exists(&self, exists: bool, invoked: u64, outcome: Outcome) {
        if outcome == Outcome::Done {
            self.record(
                BUCKET,
                Action::Read(exists.then_some(ValueId::OPEN)),
                invoked,
                outcome,
            );
        }
    }

    async fn put_inside(&mut self) {
        let value = self.value();
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let request = self.body_request("PUT", KEY.to_owned(), body);
        self.change(&request, Action::Write(value), OK).await;
    }

    async fn delete_inside(&mut self) {
        self.change(
            &Request::new("DELETE", KEY.to_owned()),
            Action::Delete,
            NO_CONTENT,
        )
        .await;
    }

    /// Changes the key, if the bucket exists.
    async fn change(&mut self, request: &Request, action: Action, done: Expected) {
        let invoked = self.shared.tick();
        let (outcome, response) = self.call(request, &[done, NO_BUCKET]).await;
        let exists = response.is_none_or(|response| response.status != 404);
        if exists {
            self.record(KEY, action, invoked, outcome);
        }
        self.record_exists(exists, invoked, outcome);
    }

    async fn get_inside(&mut self) {
        let invoked = self.shared.tick();
        let request = Request::new("GET", KEY.to_owned());
        let (outcome, response) = self.call(&request, &[OK, NO_KEY, NO_BUCKET]).await;
        let Some(response) = outcome.if_done(response) else {
            return;
        };
        let mut found = None;
        if response.status == 200 {
            let read =
                durability::check_get(&self.shared.values.borrow(), KEY, &response, Span::All);
            found = self.shared.verify(read);
        }
        let exists = response.code() != NO_BUCKET.1;
        self.record_exists(exists, invoked, outcome);
        self.record(KEY, Action::Read(found), invoked, outcome);
    }
}
