//! CopyObject, with the same headers or new headers. Copying a key onto itself is valid only with new headers.

use std::collections::BTreeSet;

use super::conditions::Condition;
use super::{CONFLICT, FAILED_CONDITION, INVALID, NO_KEY, OK, Outcome, Worker, object, quoted};
use crate::client::{Request, element};
use crate::history::Action;
use crate::value::ValueId;

const PREFIX: &str = "x-amz-copy-source-";

/// The precondition on the destination key.
#[derive(Clone, Copy)]
enum Target {
    Anything,
    Nothing,
    Is(ValueId),
}

/// A copy request.
struct Copy {
    source: &'static str,
    request: Request,
    target: Target,
    /// The condition on the source.
    condition: Option<Condition>,
    /// The resulting value, if the request determines it.
    value: Option<ValueId>,
}

impl Worker {
    /// Copies a random key to `key`.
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
            values.get(values.get(*id).copy).varies
        };
        if let Some(known) = known
            && varies(&known)
            && (source == key || self.random.one_in(2))
        {
            let copy = self.with_new_headers(source, request, known);
            // An object from parts keeps its ETag unless its bytes are copied, which the model cannot predict.
            let is_multipart = self.shared.values.borrow().get(known).etag.contains('-');
            let names_algorithm = copy
                .request
                .headers
                .iter()
                .any(|(name, _)| name == "x-amz-checksum-algorithm");
            if source != key || !is_multipart || names_algorithm {
                self.send_copy(key, copy).await;
            }
            return;
        }
        if source == key {
            // Nothing would change.
            self.call(&request, &[INVALID]).await;
            return;
        }
        let condition = self.occasional_condition(source, 3);
        let (request, target) = match condition {
            None => self.with_target(key, request),
            Some(condition) => (
                condition.add_to(request, PREFIX, &self.shared.values.borrow()),
                Target::Anything,
            ),
        };
        let copy = Copy {
            source,
            request,
            target,
            condition,
            value: None,
        };
        self.send_copy(key, copy).await;
    }

    /// Sometimes adds a precondition: the destination is absent, or holds the value last seen there.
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

    /// Builds a copy with new headers. It requires that the source still holds `known`, so that the result is
    /// predictable.
    fn with_new_headers(&mut self, source: &'static str, request: Request, known: ValueId) -> Copy {
        let mut values = self.shared.values.borrow_mut();
        let value = values.with_other_headers(known, &mut self.random);
        let headers = values.get(value).headers;
        let condition = Condition::Is(known);
        let mut request = condition
            .add_to(request, PREFIX, &values)
            .header("x-amz-metadata-directive", "REPLACE");
        request.headers.extend(headers.sent());
        if let Some(algorithm) = headers.algorithm() {
            request = request.header(
                "x-amz-checksum-algorithm",
                s3::request::checksum::name(algorithm),
            );
        }
        Copy {
            source,
            request,
            target: Target::Anything,
            condition: Some(condition),
            value: Some(value),
        }
    }

    async fn send_copy(&mut self, key: &'static str, copy: Copy) {
        let Copy {
            source,
            request,
            target,
            condition,
            value,
        } = copy;
        let is_free = condition.is_none() && matches!(target, Target::Anything);
        let refusal = if is_free { OK } else { FAILED_CONDITION };
        let conflict = if matches!(target, Target::Is(_)) {
            CONFLICT
        } else {
            OK
        };
        self.shared.copied_to.borrow_mut().insert(key);
        let invoked = self.shared.tick();
        let (outcome, response) = self.call(&request, &[OK, NO_KEY, refusal, conflict]).await;
        let response = outcome.if_done(response);
        let text = response
            .as_ref()
            .map(|response| response.text())
            .unwrap_or_default();
        let unknown = value.map_or(Action::CopyOf(source.to_owned()), Action::Write);
        let refused = match (response.map(|response| response.status), condition) {
            // The response does not say whether the source or the destination is absent.
            (Some(404), _) if matches!(target, Target::Is(_)) => return,
            (Some(404), _) => Action::Read(None),
            (Some(409), _) => return self.record(key, Action::Exists, invoked, Outcome::Done),
            (Some(412), Some(condition)) => condition.refused(&self.shared.values.borrow()),
            (Some(412), None) => {
                let held = match target {
                    Target::Is(known) => Action::HoldsAnother(known),
                    _ => Action::Exists,
                };
                return self.record(key, held, invoked, Outcome::Done);
            }
            (Some(_), _) => {
                // A copy may fail after its response has begun.
                let Some(etag) = element(&text, "ETag") else {
                    return self.record(key, unknown, invoked, Outcome::Unknown);
                };
                return self.record_copy(
                    key,
                    source,
                    (target, value),
                    &etag.replace("&quot;", ""),
                    invoked,
                );
            }
            (None, _) => return self.record(key, unknown, invoked, outcome),
        };
        self.record(source, refused, invoked, Outcome::Done);
    }

    /// Records a copy with this ETag, which was a read of its source, too.
    fn record_copy(
        &self,
        key: &str,
        source: &str,
        (target, value): (Target, Option<ValueId>),
        etag: &str,
        invoked: u64,
    ) {
        let values = self.shared.values.borrow();
        let sources = values.copied_as(etag);
        let copies: BTreeSet<ValueId> = sources
            .iter()
            .filter_map(|source| values.copy_with_etag(*source, etag))
            .collect();
        let is_right = value.is_none_or(|value| values.get(value).etag == etag);
        if sources.is_empty() || !is_right {
            return self
                .shared
                .violation(format!("a copy of {source:?} has the ETag {etag}"));
        }
        let only_copy = if copies.len() == 1 {
            copies.first().copied()
        } else {
            None
        };
        match value.or(only_copy) {
            Some(value) => {
                let action = match target {
                    Target::Nothing => Action::Create(value),
                    // Of values with the same ETag, any may have been replaced.
                    Target::Is(known) if !values.varies(known) => Action::Replace(known, value),
                    _ => Action::Write(value),
                };
                self.record(key, action, invoked, Outcome::Done);
            }
            // It is one of several values with the same ETag.
            None => self.record(
                key,
                Action::CopyOf(source.to_owned()),
                invoked,
                Outcome::Unknown,
            ),
        }
        self.record(source, Action::held(sources), invoked, Outcome::Done);
    }
}
