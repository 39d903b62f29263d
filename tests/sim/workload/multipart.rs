//! Multipart uploads: parts that are sent twice, empty or copied; uploads that are aborted or left
//! open; and a CompleteMultipartUpload request that is retried until its outcome is known. Some
//! uploads are used by several uncoordinated clients.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use engine::limits::LOCATED_PARTS;

use super::uploads::{NUMBER_MAX, Upload};
use super::{
    CONFLICT, Expected, FAILED_CONDITION, NO_CONTENT, NO_KEY, NO_PART, NO_UPLOAD, OK, Outcome,
    Worker, near_boundary, object, quoted,
};
use crate::check::durability;
use crate::client::{Request, Response, element};
use crate::headers::Headers;
use crate::history::Action;
use crate::value::ValueId;

/// The minimum size of a part that is not the last, in a simulated node.
const PART_BYTES_MIN: usize = 64 << 10;
/// The maximum number of attempts to complete an upload.
const COMPLETES_MAX: usize = 4;

/// The outcome of a request about an upload.
pub(super) enum Reply {
    Done(Response),
    /// The request was refused with this error document, which is empty if it was never sent.
    Refused(String),
    Unknown,
}

impl Worker {
    /// Performs a random operation on a multipart upload or a multipart object.
    pub(super) async fn multipart(&mut self, key: &'static str) {
        match self.random.below(10) {
            0 => self.list_uploads().await,
            1 => self.get_part().await,
            2..5 => match self.shared_upload() {
                Some(upload) => self.join_upload(&upload).await,
                None => self.upload(key).await,
            },
            _ => self.upload(key).await,
        }
    }

    /// Starts an upload and sends parts, then completes it, aborts it or leaves it open.
    async fn upload(&mut self, key: &'static str) {
        let invoked = self.shared.tick();
        let headers = Headers::of_upload(&mut self.random);
        let mut request = Request::new("POST", object(key)).query("uploads", "");
        request.headers.extend(headers.sent());
        let (_, response) = self.call(&request, &[OK]).await;
        let text = response.map(|response| response.text()).unwrap_or_default();
        let Some(id) = element(&text, "UploadId").map(str::to_owned) else {
            return;
        };
        let shared = self.random.one_in(2);
        let upload = Rc::new(Upload {
            id,
            key,
            headers,
            shared,
            parts: RefCell::default(),
            ended: Cell::default(),
        });
        self.record(
            &upload.name(),
            Action::Write(ValueId::OPEN),
            invoked,
            Outcome::Done,
        );
        self.shared.uploads.borrow_mut().push(upload.clone());
        let mut number = 0;
        for _ in 0..1 + self.random.index(3) {
            number += 1 + self.random.index(3);
            // Parts may be sent more than once: the last one counts.
            for _ in 0..1 + usize::from(self.random.one_in(4)) {
                self.add_part(&upload, number).await;
            }
        }
        match self.random.below(6) {
            0 => self.abort(&upload).await,
            // An upload may stay open.
            1 => {}
            _ => self.finish_upload(&upload).await,
        }
    }

    /// Performs a few operations on a shared upload, regardless of other clients.
    async fn join_upload(&mut self, upload: &Upload) {
        for _ in 0..1 + self.random.index(3) {
            match self.random.below(10) {
                0..5 => {
                    let number = 1 + self.random.index(NUMBER_MAX);
                    self.add_part(upload, number).await;
                }
                5..7 => self.list_parts(upload).await,
                7 => self.abort(upload).await,
                _ => self.finish_upload(upload).await,
            }
        }
    }

    /// Sends a request about an upload, which may have ended. Returns its logical start time and its outcome.
    pub(super) async fn call_upload(
        &mut self,
        upload: &Upload,
        request: Request,
        expected: &[Expected],
    ) -> (u64, Reply) {
        let expected = [&[OK, NO_UPLOAD], expected].concat();
        let invoked = self.shared.tick();
        let (outcome, response) = self
            .call(&request.query("uploadId", upload.id.clone()), &expected)
            .await;
        let text = response.as_ref().map(Response::text).unwrap_or_default();
        // The request may fail after its response has begun.
        let code = element(&text, "Code").unwrap_or_default();
        if code == "NoSuchUpload" {
            self.observe(&upload.name(), Action::IsNot(ValueId::OPEN), invoked);
            upload
                .ended
                .set(upload.ended.get().or(Some(ValueId::ABORTED)));
        }
        let said = match (outcome, response) {
            (Outcome::Done, Some(response)) if code.is_empty() => Reply::Done(response),
            (Outcome::Done, _) if expected.iter().any(|(_, name)| *name == code) => {
                Reply::Refused(text)
            }
            (Outcome::NotDone, _) => Reply::Refused(text),
            _ => Reply::Unknown,
        };
        (invoked, said)
    }

    async fn add_part(&mut self, upload: &Upload, number: usize) {
        if self.random.one_in(5) {
            self.copy_part(upload, number).await;
        } else {
            self.send_part(upload, number).await;
        }
    }

    async fn send_part(&mut self, upload: &Upload, number: usize) {
        let length = match self.random.below(10) {
            // Only the last part may be this small.
            0 => self.random.index(2) * self.random.index(5000),
            1..4 => PART_BYTES_MIN,
            4..6 => PART_BYTES_MIN + near_boundary(&mut self.random, 600 << 10),
            _ => PART_BYTES_MIN + self.random.index(200 << 10),
        };
        // A client that sends a part again often sends the same bytes.
        let before = upload.parts.borrow().get(&number).copied();
        let part = match before {
            Some(before) if self.random.one_in(2) => before,
            _ => self
                .shared
                .values
                .borrow_mut()
                .make(length, &mut self.random),
        };
        if self.random.one_in(4) {
            // Other clients may name the part in CompleteMultipartUpload before the part has
            // arrived.
            upload.parts.borrow_mut().insert(number, part);
        }
        let body = self.shared.values.borrow().get(part).contents.bytes();
        let request = self
            .body_request("PUT", object(upload.key), body)
            .query("partNumber", number.to_string());
        match self.call_upload(upload, request, &[]).await {
            (invoked, Reply::Done(response)) => {
                let etag = self.shared.values.borrow().get(part).etag.clone();
                self.shared
                    .verify(durability::check_etag(upload.key, &etag, &response));
                self.record_part(upload, number, part, invoked);
            }
            (_, Reply::Refused(_)) => {}
            (invoked, Reply::Unknown) => {
                self.record(
                    &upload.part(number),
                    Action::Write(part),
                    invoked,
                    Outcome::Unknown,
                );
            }
        }
    }

    /// Records that an upload was open and accepted a part.
    fn record_part(&mut self, upload: &Upload, number: usize, part: ValueId, invoked: u64) {
        // Sometimes other clients do not learn of the new part, and name the replaced part in their Complete.
        if !self.random.one_in(6) {
            upload.parts.borrow_mut().insert(number, part);
        }
        self.observe(&upload.name(), Action::Read(Some(ValueId::OPEN)), invoked);
        self.record(
            &upload.part(number),
            Action::Write(part),
            invoked,
            Outcome::Done,
        );
    }

    /// Copies a part from a key that other clients may be replacing: its last seen value, or a range of that value.
    async fn copy_part(&mut self, upload: &Upload, number: usize) {
        let source = self.shared.keys[self.random.index(self.shared.keys.len())];
        let Some(whole) = self.shared.seen.borrow().get(source).copied() else {
            return;
        };
        let (length, etag) = {
            let values = self.shared.values.borrow();
            (
                values.get(whole).contents.len(),
                quoted(&values.get(whole).etag),
            )
        };
        let mut request = Request::new("PUT", object(upload.key))
            .query("partNumber", number.to_string())
            .header(
                "x-amz-copy-source",
                crate::sign::encode_path(&object(source)),
            )
            .header("x-amz-copy-source-if-match", etag);
        let mut range = 0..length;
        if length > 0 && self.random.one_in(2) {
            range.start = near_boundary(&mut self.random, length / 2);
            if self.random.one_in(2) {
                range.end = range.start + 1 + self.random.index(length - range.start);
            }
            let named = format!("bytes={}-{}", range.start, range.end - 1);
            request = request.header("x-amz-copy-source-range", named);
        }
        let part = self.shared.values.borrow_mut().slice(whole, range);
        let (invoked, said) = self
            .call_upload(upload, request, &[NO_KEY, FAILED_CONDITION])
            .await;
        match said {
            Reply::Done(response) => {
                let etag = element(&response.text(), "ETag")
                    .unwrap_or_default()
                    .replace("&quot;", "");
                if self.shared.values.borrow().get(part).etag != etag {
                    let what = format!("a part copied from {source:?} has the ETag {etag}");
                    return self.shared.violation(what);
                }
                self.record_part(upload, number, part, invoked);
                let held = self.shared.values.borrow().same_etag(whole).to_vec();
                self.observe(source, Action::held(held), invoked);
            }
            Reply::Refused(text) => match element(&text, "Code") {
                Some("NoSuchKey") => self.observe(source, Action::Read(None), invoked),
                Some("PreconditionFailed") => {
                    self.observe(source, Action::HoldsAnother(whole), invoked)
                }
                _ => {}
            },
            Reply::Unknown => {
                self.record(
                    &upload.part(number),
                    Action::Write(part),
                    invoked,
                    Outcome::Unknown,
                );
            }
        }
    }

    async fn abort(&mut self, upload: &Upload) {
        let request = Request::new("DELETE", object(upload.key));
        let (invoked, said) = self.call_upload(upload, request, &[NO_CONTENT]).await;
        let outcome = match said {
            Reply::Done(_) => Outcome::Done,
            Reply::Refused(_) => return,
            Reply::Unknown => Outcome::Unknown,
        };
        self.record(
            &upload.name(),
            Action::Replace(ValueId::OPEN, ValueId::ABORTED),
            invoked,
            outcome,
        );
        if outcome == Outcome::Done {
            upload.ended.set(Some(ValueId::ABORTED));
        }
    }

    /// Completes an upload with most of its parts as the clients know them, perhaps more than once.
    pub(super) async fn finish_upload(&mut self, upload: &Upload) {
        let mut parts: Vec<(usize, ValueId)> = Vec::new();
        for (number, part) in upload.parts.borrow().iter().rev() {
            let small = self.shared.values.borrow().get(*part).contents.len() < PART_BYTES_MIN;
            // Limit the part count so that a read can pin the whole object, even if it is replaced meanwhile.
            let fits = parts.len() < LOCATED_PARTS && (parts.is_empty() || !small);
            if fits && !self.random.one_in(8) {
                parts.insert(0, (*number, *part));
            }
        }
        if parts.is_empty() {
            return;
        }
        let value = self
            .shared
            .values
            .borrow_mut()
            .of_parts(&upload.id, upload.headers, &parts);
        let Some(value) = value else { return };
        if !upload.shared && upload.ended.get().is_none() && self.random.one_in(4) {
            return self.complete_on_condition(upload, &parts, value).await;
        }
        self.complete(upload, &parts, value).await;
        if self.random.one_in(3) {
            self.complete(upload, &parts, value).await;
        }
    }

    /// Sends Complete, and retries until the outcome is known, as the SDKs do.
    async fn complete(&mut self, upload: &Upload, parts: &[(usize, ValueId)], value: ValueId) {
        // The response to a repeated Complete shows whether the object still exists.
        let is_repeated = upload.ended.get() == Some(value);
        let begun = self.shared.tick();
        let mut outcome = Outcome::NotDone;
        for _ in 0..COMPLETES_MAX {
            let request = self.complete_request(upload, parts);
            let (invoked, said) = self.call_upload(upload, request, &[NO_PART]).await;
            match said {
                Reply::Done(response) => {
                    let etag = element(&response.text(), "ETag")
                        .unwrap_or_default()
                        .replace("&quot;", "");
                    if self.shared.values.borrow().by_etag(&etag) != Some(value) {
                        let key = upload.key;
                        self.shared.violation(format!(
                            "the upload to {key:?} was completed with the ETag {etag}"
                        ));
                    }
                    outcome = Outcome::Done;
                    break;
                }
                Reply::Unknown => outcome = Outcome::Unknown,
                Reply::Refused(text) => match element(&text, "Code") {
                    Some("NoSuchUpload") => {
                        // A copy may have brought the same value back, but not the upload's id.
                        if !self.shared.copied_to.borrow().contains(upload.key) {
                            self.observe(upload.key, Action::IsNot(value), invoked);
                        }
                        break;
                    }
                    Some("InvalidPart") => {
                        self.record_invalid(upload, parts, &text, invoked);
                        break;
                    }
                    _ => {}
                },
            }
        }
        if is_repeated {
            if outcome == Outcome::Done {
                self.observe(upload.key, Action::Read(Some(value)), begun);
            }
            return;
        }
        self.record(upload.key, Action::Write(value), begun, outcome);
        if outcome != Outcome::NotDone {
            // Perhaps another client's Complete of the same parts came first.
            self.record(
                &upload.name(),
                Action::Replace(ValueId::OPEN, value),
                begun,
                Outcome::Unknown,
            );
        }
        if outcome == Outcome::Done {
            self.observe(&upload.name(), Action::Read(Some(value)), begun);
            for (number, part) in parts {
                self.observe(&upload.part(*number), Action::Read(Some(*part)), begun);
            }
            upload.ended.set(Some(value));
            self.shared.seen.borrow_mut().insert(upload.key, value);
        }
    }

    /// Completes an upload on condition that its key is absent, or holds the value last seen there.
    async fn complete_on_condition(
        &mut self,
        upload: &Upload,
        parts: &[(usize, ValueId)],
        value: ValueId,
    ) {
        let mut known = self.shared.seen.borrow().get(upload.key).copied();
        if known.is_some() && !self.random.one_in(2) {
            known = None;
        }
        let request = self.complete_request(upload, parts);
        let (request, action, refused) = match known {
            None => (
                request.header("if-none-match", "*"),
                Action::Create(value),
                Action::Exists,
            ),
            Some(known) => {
                let values = self.shared.values.borrow();
                let known_value = values.get(known);
                // Of values with the same ETag, any may have been replaced.
                let action = if values.varies(known) {
                    Action::Write(value)
                } else {
                    Action::Replace(known, value)
                };
                let request = request.header("if-match", quoted(&known_value.etag));
                (request, action, Action::HoldsAnother(known))
            }
        };
        let expected = [NO_PART, FAILED_CONDITION, NO_KEY, CONFLICT];
        let (invoked, said) = self.call_upload(upload, request, &expected).await;
        let outcome = match said {
            Reply::Done(_) => Outcome::Done,
            Reply::Unknown => Outcome::Unknown,
            Reply::Refused(text) => {
                return match element(&text, "Code") {
                    Some("PreconditionFailed") => self.observe(upload.key, refused, invoked),
                    Some("ConditionalRequestConflict") => {
                        self.observe(upload.key, self.conflicted(known), invoked)
                    }
                    Some("NoSuchKey") => self.observe(upload.key, Action::Read(None), invoked),
                    Some("InvalidPart") => self.record_invalid(upload, parts, &text, invoked),
                    _ => {}
                };
            }
        };
        self.record(upload.key, action, invoked, outcome);
        self.record(
            &upload.name(),
            Action::Replace(ValueId::OPEN, value),
            invoked,
            outcome,
        );
        if outcome == Outcome::Done {
            upload.ended.set(Some(value));
            self.shared.seen.borrow_mut().insert(upload.key, value);
        }
    }

    fn complete_request(&self, upload: &Upload, parts: &[(usize, ValueId)]) -> Request {
        let values = self.shared.values.borrow();
        let named = parts.iter().map(|(number, part)| {
            let etag = &values.get(*part).etag;
            format!("<Part><PartNumber>{number}</PartNumber><ETag>&quot;{etag}&quot;</ETag></Part>")
        });
        let named: String = named.collect();
        let body =
            format!("<CompleteMultipartUpload>{named}</CompleteMultipartUpload>").into_bytes();
        Request {
            body: body.into(),
            ..Request::new("POST", object(upload.key))
        }
    }

    /// Records that an open upload did not have one of these parts.
    fn record_invalid(
        &self,
        upload: &Upload,
        parts: &[(usize, ValueId)],
        error: &str,
        invoked: u64,
    ) {
        self.observe(&upload.name(), Action::Read(Some(ValueId::OPEN)), invoked);
        let number = element(error, "PartNumber").and_then(|number| number.parse().ok());
        match parts.iter().find(|(other, _)| Some(*other) == number) {
            Some((number, part)) => {
                self.observe(&upload.part(*number), Action::IsNot(*part), invoked)
            }
            None => self.shared.violation(format!(
                "InvalidPart names a part not in the request: {error}"
            )),
        }
    }
}
