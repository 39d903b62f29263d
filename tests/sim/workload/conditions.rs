//! Conditional requests, based on the value last seen at a key, and reads with header overrides, checksums or
//! attributes.

use engine::io::sim::control;

use super::{
    CONFLICT, Expected, FAILED_CONDITION, NO_CONTENT, NO_KEY, NOT_MODIFIED, OK, Outcome, Worker,
    object, quoted,
};
use crate::check::durability::{self, Span};
use crate::check::modified::ORDINARY_SKEW;
use crate::client::{Request, Response, http_date};
use crate::headers::{OVERRIDABLE, OVERRIDE};
use crate::history::Action;
use crate::value::{ValueId, Values};

/// A condition on the object that a read or a copy finds.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition {
    /// It has the ETag of this value.
    Is(ValueId),
    /// It has a different ETag. If-Modified-Since is sent too, as browsers do, and must be ignored.
    IsNot(ValueId, i64),
    /// It was modified after this second.
    ModifiedSince(i64),
    /// It was not modified after this second.
    UnmodifiedSince(i64),
}

impl Condition {
    /// Adds the condition to a request, in headers whose names begin with `prefix`.
    pub(super) fn add_to(self, request: Request, prefix: &str, values: &Values) -> Request {
        let tag = |id| quoted(&values.get(id).etag);
        let date = |seconds| {
            let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
            time.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()
        };
        match self {
            Condition::Is(known) => request.header(&format!("{prefix}if-match"), tag(known)),
            Condition::IsNot(known, time) => request
                .header(&format!("{prefix}if-none-match"), tag(known))
                .header(&format!("{prefix}if-modified-since"), date(time)),
            Condition::ModifiedSince(time) => {
                request.header(&format!("{prefix}if-modified-since"), date(time))
            }
            Condition::UnmodifiedSince(time) => {
                request.header(&format!("{prefix}if-unmodified-since"), date(time))
            }
        }
    }

    /// Returns the response that a read gets if the condition fails.
    fn refusal(self) -> Expected {
        match self {
            Condition::Is(_) | Condition::UnmodifiedSince(_) => FAILED_CONDITION,
            Condition::IsNot(..) | Condition::ModifiedSince(_) => NOT_MODIFIED,
        }
    }

    /// Returns the observation that a failed condition implies.
    pub(super) fn refused(self, values: &Values) -> Action {
        match self {
            Condition::Is(known) => Action::HoldsAnother(known),
            Condition::IsNot(known, _) => Action::held(values.same_etag(known).to_vec()),
            Condition::ModifiedSince(_) | Condition::UnmodifiedSince(_) => Action::Exists,
        }
    }

    /// Whether a node may ignore the condition, because its date may be over a minute ahead of that node's clock.
    fn may_be_ignored(self) -> bool {
        matches!(self, Condition::ModifiedSince(_)) && control::clock_spread() >= ORDINARY_SKEW
    }

    /// Whether the condition holds for the object that a response describes.
    fn holds(self, values: &Values, response: &Response) -> bool {
        let is = |known| response.header("etag") == Some(&quoted(&values.get(known).etag));
        let modified_s = response.header("last-modified").and_then(http_date);
        match self {
            Condition::Is(known) => is(known),
            Condition::IsNot(known, _) => !is(known),
            Condition::ModifiedSince(time) => modified_s > Some(time),
            Condition::UnmodifiedSince(time) => modified_s <= Some(time),
        }
    }
}

impl Worker {
    /// Draws a condition on the value last seen at a key; `None` if none was seen.
    pub(super) fn condition(&mut self, key: &'static str) -> Option<Condition> {
        let known = self.shared.seen.borrow().get(key).copied()?;
        let time = self
            .shared
            .history
            .borrow()
            .observations
            .get(key)?
            .last()?
            .modified_s;
        Some(match self.random.below(4) {
            0 => Condition::Is(known),
            1 => Condition::IsNot(known, time),
            2 => Condition::ModifiedSince(time),
            _ => Condition::UnmodifiedSince(time),
        })
    }

    /// Like [`Worker::condition`], but returns the condition only one time in `one_in`.
    pub(super) fn occasional_condition(
        &mut self,
        key: &'static str,
        one_in: u64,
    ) -> Option<Condition> {
        let condition = self.condition(key)?;
        self.random.one_in(one_in).then_some(condition)
    }

    /// Returns the observation that a 409 conflict implies: the condition held, so the key had the ETag of `wanted`, or
    /// was absent.
    pub(super) fn conflicted(&self, wanted: Option<ValueId>) -> Action {
        wanted.map_or(Action::Read(None), |value| {
            Action::held(self.shared.values.borrow().same_etag(value).to_vec())
        })
    }

    /// Deletes a key if it still holds the value last seen there.
    pub(super) async fn delete_if_match(&mut self, key: &'static str) {
        let Some(known) = self.shared.seen.borrow().get(key).copied() else {
            return;
        };
        let (request, varies) = {
            let values = self.shared.values.borrow();
            let request = Request::new("DELETE", object(key));
            (
                Condition::Is(known).add_to(request, "", &values),
                values.varies(known),
            )
        };
        let invoked = self.shared.tick();
        let (outcome, response) = self
            .call(&request, &[NO_CONTENT, NO_KEY, FAILED_CONDITION, CONFLICT])
            .await;
        let action = match response.map(|response| response.status) {
            Some(404) => Action::Read(None),
            Some(409) => self.conflicted(Some(known)),
            Some(412) => Action::HoldsAnother(known),
            // Of values with the same ETag, any may have been deleted.
            _ if varies => Action::Delete,
            _ => Action::Remove(known),
        };
        self.record(key, action, invoked, outcome);
    }

    /// Reads a key by GET or HEAD, with random conditions, overrides and checksum mode. Both methods must behave alike.
    pub(super) async fn get_or_head(&mut self, key: &'static str) {
        let mut request = Request::new(["GET", "HEAD"][self.random.index(2)], object(key));
        for name in OVERRIDABLE {
            if self.random.one_in(10) {
                request = request.query(&format!("response-{name}"), OVERRIDE);
            }
        }
        let is_summed = self.random.one_in(2);
        if is_summed {
            request = request.header("x-amz-checksum-mode", "ENABLED");
        }
        let condition = self.occasional_condition(key, 2);
        if let Some(condition) = condition {
            request = condition.add_to(request, "", &self.shared.values.borrow());
        }
        let refusal = condition.map_or(OK, Condition::refusal);
        let invoked = self.shared.tick();
        let (Outcome::Done, Some(response)) = self.call(&request, &[OK, NO_KEY, refusal]).await
        else {
            return;
        };
        let action = match (response.status, condition) {
            (404, _) => Action::Read(None),
            (200, _) => Action::Read(self.verify_read(key, &request, &response, invoked)),
            (_, Some(condition)) => condition.refused(&self.shared.values.borrow()),
            _ => return,
        };
        // A 412 does not describe the object.
        if let Some(condition) = condition
            && response.header("etag").is_some()
            && condition.holds(&self.shared.values.borrow(), &response) != (response.status == 200)
            && !(response.status == 200 && condition.may_be_ignored())
        {
            let status = response.status;
            let headers = &response.headers;
            self.shared.violation(format!(
                "{key:?} returned {status} under {condition:?}: {headers:?}"
            ));
        }
        self.record(key, action, invoked, Outcome::Done);
    }

    /// Sends GetObjectAttributes and validates the response.
    pub(super) async fn get_attributes(&mut self, key: &'static str) {
        const WANTED: &str = "ETag,Checksum,ObjectParts,StorageClass,ObjectSize";
        let request = Request::new("GET", object(key))
            .query("attributes", "")
            .header("x-amz-object-attributes", WANTED.to_owned());
        let invoked = self.shared.tick();
        let (Outcome::Done, Some(response)) = self.call(&request, &[OK, NO_KEY]).await else {
            return;
        };
        if response.status != 200 {
            return self.record(key, Action::Read(None), invoked, Outcome::Done);
        }
        self.record_modified(key, &response, invoked);
        let found =
            durability::check_attributes(&self.shared.values.borrow(), key, &response.text());
        if let Some(found) = self.shared.verify(found) {
            self.record(key, Action::held(found), invoked, Outcome::Done);
        }
    }

    /// Returns the value in a response, and checks the header overrides and the checksum that the request asked for.
    fn verify_read(
        &self,
        key: &'static str,
        request: &Request,
        response: &Response,
        invoked: u64,
    ) -> Option<ValueId> {
        self.record_modified(key, response, invoked);
        let found = match request.method {
            "GET" => self.verify_body(key, response, Span::All)?,
            _ => self.shared.verify(durability::check_head(
                &self.shared.values.borrow(),
                key,
                response,
            ))?,
        };
        self.shared
            .verify(durability::check_overrides(request, response));
        let is_summed = request
            .headers
            .iter()
            .any(|(name, _)| name == "x-amz-checksum-mode");
        self.shared.verify(durability::check_checksum(
            &self.shared.values.borrow(),
            found,
            is_summed,
            response,
        ));
        Some(found)
    }
}
