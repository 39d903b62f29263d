//! Copies: of a key as it is, or with new headers; also onto itself, which only the second kind may be.

use std::collections::BTreeSet;

use super::conditions::Condition;
use super::{CONFLICT, FAILED_CONDITION, Fate, INVALID, NO_KEY, OK, Worker, object, quoted};
use crate::client::{Request, element};
use crate::history::Action;
use crate::value::ValueId;

const PREFIX: &str = "x-amz-copy-source-";

/// What the key must hold that an object is copied to.
#[derive(Clone, Copy)]
enum Target {
    Anything,
    Nothing,
    Is(ValueId),
}

/// A copy that is asked for.
struct Copy {
    source: &'static str,
    request: Request,
    target: Target,
    /// On the source.
    condition: Option<Condition>,
    /// What it is, if that follows from the request.
    value: Option<ValueId>,
}

impl Worker {
    /// Copies some key to this one.
    pub(super) async fn copy(&mut self, key: &'static str) {
        let source = self.shared.keys[self.random.index(self.shared.keys.len())];
        if !self.shared.has_room(source) {
            return;
        }
        let named = crate::sign::encode_path(&object(source));
        let request = Request::new("PUT", object(key)).header("x-amz-copy-source", named);
        let known = self.shared.seen.borrow().get(source).copied();
        let varies = |id: &ValueId| {
            let values = self.shared.values.borrow();
            values.get(values.get(*id).flat).varies
        };
        if let Some(known) = known.filter(varies).filter(|_| source == key || self.random.one_in(2)) {
            let copy = self.with_new_headers(source, request, known);
            return self.ask_to_copy(key, copy).await;
        }
        if source == key {
            // Nothing would change.
            drop(self.ask(&request, &[INVALID]).await);
            return;
        }
        let condition = self.condition(source).filter(|_| self.random.one_in(3));
        let (request, target) = match condition {
            None => self.with_target(key, request),
            Some(condition) => {
                (condition.add_to(request, PREFIX, &self.shared.values.borrow()), Target::Anything)
            }
        };
        self.ask_to_copy(key, Copy { source, request, target, condition, value: None }).await;
    }

    /// Some copies must not replace anything, or only what their client knows.
    fn with_target(&mut self, key: &'static str, request: Request) -> (Request, Target) {
        let known = self.shared.seen.borrow().get(key).copied();
        match (self.random.below(4), known) {
            (0, _) => (request.header("if-none-match", "*"), Target::Nothing),
            (1, Some(known)) => {
                let etag = quoted(&self.shared.values.borrow().get(known).etag);
                (request.header("if-match", etag), Target::Is(known))
            }
            _ => (request, Target::Anything),
        }
    }

    /// Only if the source still is what the client knows, it can say what the copy is.
    fn with_new_headers(&mut self, source: &'static str, request: Request, known: ValueId) -> Copy {
        let mut values = self.shared.values.borrow_mut();
        let value = values.with_other_headers(known, &mut self.random);
        let headers = values.get(value).headers;
        let condition = Condition::Is(known);
        let mut request =
            condition.add_to(request, PREFIX, &values).header("x-amz-metadata-directive", "REPLACE");
        request.headers.extend(headers.sent());
        if let Some(algorithm) = headers.algorithm() {
            request = request.header("x-amz-checksum-algorithm", s3::request::checksum::name(algorithm));
        }
        Copy { source, request, target: Target::Anything, condition: Some(condition), value: Some(value) }
    }

    async fn ask_to_copy(&mut self, key: &'static str, copy: Copy) {
        let Copy { source, request, target, condition, value } = copy;
        let is_free = condition.is_none() && matches!(target, Target::Anything);
        let refusal = if is_free { OK } else { FAILED_CONDITION };
        let conflict = if matches!(target, Target::Is(_)) { CONFLICT } else { OK };
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[OK, NO_KEY, refusal, conflict]).await;
        let answer = answer.filter(|_| fate == Fate::Done);
        let text = answer.as_ref().map(|answer| answer.text()).unwrap_or_default();
        let unknown = value.map_or(Action::CopyOf(source.to_owned()), Action::Write);
        let refused = match (answer.map(|answer| answer.status), condition) {
            // It does not say which of the two holds nothing.
            (Some(404), _) if matches!(target, Target::Is(_)) => return,
            (Some(404), _) => Action::Read(None),
            (Some(409), _) => return self.note(key, Action::Exists, invoked, Fate::Done),
            (Some(412), Some(condition)) => condition.refused(&self.shared.values.borrow()),
            (Some(412), None) => {
                let held = match target {
                    Target::Is(known) => Action::HoldsAnother(known),
                    _ => Action::Exists,
                };
                return self.note(key, held, invoked, Fate::Done);
            }
            (Some(_), _) => {
                // A copy may fail after its answer has begun.
                let Some(etag) = element(&text, "ETag") else {
                    return self.note(key, unknown, invoked, Fate::Unknown);
                };
                return self.note_copy(key, source, (target, value), &etag.replace("&quot;", ""), invoked);
            }
            (None, _) => return self.note(key, unknown, invoked, fate),
        };
        self.note(source, refused, invoked, Fate::Done);
    }

    /// Records a copy with this ETag, which was a read of its source, too.
    fn note_copy(
        &self,
        key: &str,
        source: &str,
        (target, value): (Target, Option<ValueId>),
        etag: &str,
        invoked: u64,
    ) {
        let values = self.shared.values.borrow();
        let sources = values.copied_as(etag);
        let copies: BTreeSet<ValueId> = sources.iter().map(|source| values.get(*source).flat).collect();
        let is_right = value.is_none_or(|value| values.get(value).etag == etag);
        if sources.is_empty() || !is_right {
            return self.shared.violation(format!("a copy of {source:?} has the ETag {etag}"));
        }
        match value.or_else(|| copies.first().copied().filter(|_| copies.len() == 1)) {
            Some(value) => {
                let action = match target {
                    Target::Nothing => Action::Create(value),
                    // Of values with the same ETag, any may have been replaced.
                    Target::Is(known) if !values.varies(known) => Action::Replace(known, value),
                    _ => Action::Write(value),
                };
                self.note(key, action, invoked, Fate::Done);
            }
            // It is one of several values with the same ETag.
            None => self.note(key, Action::CopyOf(source.to_owned()), invoked, Fate::Unknown),
        }
        self.note(source, Action::held(sources), invoked, Fate::Done);
    }
}
