//! Requests under conditions on what the client saw at a key before, and reads that ask for more than the object.

use super::{
    CONFLICT, Expected, FAILED_CONDITION, Fate, GONE, NO_KEY, OK, UNCHANGED, Worker, object, quoted,
};
use crate::check::durability::{self, Span};
use crate::client::{Answer, Request, http_date};
use crate::headers::{REPLACEABLE, REPLACEMENT};
use crate::history::Action;
use crate::value::{ValueId, Values};

/// A condition on the object that a read or a copy finds.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition {
    /// It has the ETag of this value.
    Is(ValueId),
    /// It has another. A time comes with it, as browsers send it, and does not count.
    IsNot(ValueId, i64),
    /// It was modified after this second.
    ModifiedSince(i64),
    /// It was not.
    UnmodifiedSince(i64),
}

impl Condition {
    /// Adds it to a request, in headers whose names begin with `prefix`.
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

    /// What a read is answered if it does not hold.
    fn refusal(self) -> Expected {
        match self {
            Condition::Is(_) | Condition::UnmodifiedSince(_) => FAILED_CONDITION,
            Condition::IsNot(..) | Condition::ModifiedSince(_) => UNCHANGED,
        }
    }

    /// What a refusal says about the key.
    pub(super) fn refused(self, values: &Values) -> Action {
        match self {
            Condition::Is(known) => Action::HoldsAnother(known),
            Condition::IsNot(known, _) => Action::held(values.alike(known).to_vec()),
            Condition::ModifiedSince(_) | Condition::UnmodifiedSince(_) => Action::Exists,
        }
    }

    /// Whether it holds for the object that an answer describes.
    fn holds(self, values: &Values, answer: &Answer) -> bool {
        let is = |known| answer.header("etag") == Some(&quoted(&values.get(known).etag));
        let modified_s = answer.header("last-modified").and_then(http_date);
        match self {
            Condition::Is(known) => is(known),
            Condition::IsNot(known, _) => !is(known),
            Condition::ModifiedSince(time) => modified_s > Some(time),
            Condition::UnmodifiedSince(time) => modified_s <= Some(time),
        }
    }
}

impl Worker {
    /// Draws a condition on what the client saw at a key; `None` if it saw nothing there.
    pub(super) fn condition(&mut self, key: &'static str) -> Option<Condition> {
        let known = self.shared.seen.borrow().get(key).copied()?;
        let time = self.shared.history.borrow().sights.get(key)?.last()?.modified_s;
        Some(match self.random.below(4) {
            0 => Condition::Is(known),
            1 => Condition::IsNot(known, time),
            2 => Condition::ModifiedSince(time),
            _ => Condition::UnmodifiedSince(time),
        })
    }

    /// What a conflict says about a key: the condition held, which asked for the ETag of this value, or for no object.
    pub(super) fn conflicted(&self, wanted: Option<ValueId>) -> Action {
        wanted.map_or(Action::Read(None), |value| {
            Action::held(self.shared.values.borrow().alike(value).to_vec())
        })
    }

    /// Deletes a key if it still holds what the client saw there.
    pub(super) async fn delete_known(&mut self, key: &'static str) {
        let Some(known) = self.shared.seen.borrow().get(key).copied() else { return };
        let (request, varies) = {
            let values = self.shared.values.borrow();
            let request = Request::new("DELETE", object(key));
            (Condition::Is(known).add_to(request, "", &values), values.varies(known))
        };
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[GONE, NO_KEY, FAILED_CONDITION, CONFLICT]).await;
        let action = match answer.map(|answer| answer.status) {
            Some(404) => Action::Read(None),
            Some(409) => self.conflicted(Some(known)),
            Some(412) => Action::HoldsAnother(known),
            // Of values with the same ETag, any may have been deleted.
            _ if varies => Action::Delete,
            _ => Action::Remove(known),
        };
        self.note(key, action, invoked, fate);
    }

    /// Reads a key by GET or HEAD, which must say the same.
    pub(super) async fn inquire(&mut self, key: &'static str) {
        let mut request = Request::new(["GET", "HEAD"][self.random.index(2)], object(key));
        for name in REPLACEABLE {
            if self.random.one_in(10) {
                request = request.query(&format!("response-{name}"), REPLACEMENT);
            }
        }
        let is_summed = self.random.one_in(2);
        if is_summed {
            request = request.header("x-amz-checksum-mode", "ENABLED");
        }
        let condition = self.condition(key).filter(|_| self.random.one_in(2));
        if let Some(condition) = condition {
            request = condition.add_to(request, "", &self.shared.values.borrow());
        }
        let refusal = condition.map_or(OK, Condition::refusal);
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[OK, NO_KEY, refusal]).await;
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return };
        let action = match (answer.status, condition) {
            (404, _) => Action::Read(None),
            (200, _) => Action::Read(self.described(key, &request, &answer, invoked)),
            (_, Some(condition)) => condition.refused(&self.shared.values.borrow()),
            _ => return,
        };
        // A 412 does not describe the object.
        if let Some(condition) = condition
            && answer.header("etag").is_some()
            && condition.holds(&self.shared.values.borrow(), &answer) != (answer.status == 200)
        {
            let (status, headers) = (answer.status, &answer.headers);
            self.shared.violation(format!("{key:?} was answered {status} under {condition:?}: {headers:?}"));
        }
        self.note(key, action, invoked, Fate::Done);
    }

    /// Asks for what a key's record says of its object.
    pub(super) async fn describe(&mut self, key: &'static str) {
        const WANTED: &str = "ETag,Checksum,ObjectParts,StorageClass,ObjectSize";
        let request = Request::new("GET", object(key))
            .query("attributes", "")
            .header("x-amz-object-attributes", WANTED.to_owned());
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[OK, NO_KEY]).await;
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return };
        if answer.status != 200 {
            return self.note(key, Action::Read(None), invoked, Fate::Done);
        }
        self.note_time(key, &answer, invoked);
        let found = durability::attributes(&self.shared.values.borrow(), key, &answer.text());
        if let Some(found) = self.shared.holds(found) {
            self.note(key, Action::held(found), invoked, Fate::Done);
        }
    }

    /// The value that an answer describes, whose headers and checksum it must show as the request asks.
    fn described(
        &self,
        key: &'static str,
        request: &Request,
        answer: &Answer,
        invoked: u64,
    ) -> Option<ValueId> {
        self.note_time(key, answer, invoked);
        let found = match request.method {
            "GET" => self.seen(key, answer, Span::All)?,
            _ => self.shared.holds(durability::described(&self.shared.values.borrow(), key, answer))?,
        };
        self.shared.holds(durability::replaced(request, answer));
        let is_summed = request.headers.iter().any(|(name, _)| name == "x-amz-checksum-mode");
        self.shared.holds(durability::summed(&self.shared.values.borrow(), found, is_summed, answer));
        Some(found)
    }
}
