//! Multipart uploads: parts that are sent twice, are empty or are copies; uploads that are aborted or left open; and a
//! Complete that is sent again until its answer is known. In some uploads several clients take part, each as it likes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use engine::limits::LOCATED_PARTS;

use super::uploads::{NUMBER_MAX, Upload};
use super::{
    CONFLICT, Expected, FAILED_CONDITION, Fate, GONE, NO_KEY, NO_PART, NO_UPLOAD, OK, Worker, object, quoted,
    steered,
};
use crate::check::durability;
use crate::client::{Answer, Request, element};
use crate::headers::Headers;
use crate::history::Action;
use crate::value::ValueId;

/// The minimum size of a part that is not the last, in a simulated node.
const PART_BYTES_MIN: usize = 64 << 10;
/// How often a client asks to have an upload completed, until it knows that it is.
const COMPLETES_MAX: usize = 4;

/// What an answer says about a request.
pub(super) enum Said {
    Done(Answer),
    /// It was refused, with this error; an empty one if it was never sent.
    Refused(String),
    Unknown,
}

impl Worker {
    /// Does something that concerns uploads, or what they became.
    pub(super) async fn multipart(&mut self, key: &'static str) {
        match self.random.below(10) {
            0 => self.list_uploads().await,
            1 => self.get_part().await,
            2..5 => match self.shared_upload() {
                Some(upload) => self.take_part(&upload).await,
                None => self.upload(key).await,
            },
            _ => self.upload(key).await,
        }
    }

    /// Uploads an object in parts, to one end or another.
    async fn upload(&mut self, key: &'static str) {
        let invoked = self.shared.tick();
        let headers = Headers::of_upload(&mut self.random);
        let mut request = Request::new("POST", object(key)).query("uploads", "");
        request.headers.extend(headers.sent());
        let (_, answer) = self.ask(&request, &[OK]).await;
        let text = answer.map(|answer| answer.text()).unwrap_or_default();
        let Some(id) = element(&text, "UploadId").map(str::to_owned) else { return };
        let shared = self.random.one_in(2);
        let upload =
            Rc::new(Upload { id, key, headers, shared, parts: RefCell::default(), ended: Cell::default() });
        self.note(&upload.name(), Action::Write(ValueId::OPEN), invoked, Fate::Done);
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
            _ => self.end(&upload).await,
        }
    }

    /// Takes part in an upload, whatever others do to it.
    async fn take_part(&mut self, upload: &Upload) {
        for _ in 0..1 + self.random.index(3) {
            match self.random.below(10) {
                0..5 => {
                    let number = 1 + self.random.index(NUMBER_MAX);
                    self.add_part(upload, number).await;
                }
                5..7 => self.list_parts(upload).await,
                7 => self.abort(upload).await,
                _ => self.end(upload).await,
            }
        }
    }

    /// Sends a request about an upload, which may have ended. Returns when it began, and what the answer says.
    pub(super) async fn ask_upload(
        &mut self,
        upload: &Upload,
        request: Request,
        expected: &[Expected],
    ) -> (u64, Said) {
        let expected = [&[OK, NO_UPLOAD], expected].concat();
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request.query("uploadId", upload.id.clone()), &expected).await;
        let text = answer.as_ref().map(Answer::text).unwrap_or_default();
        // It may fail after its answer has begun.
        let code = element(&text, "Code").unwrap_or_default();
        if code == "NoSuchUpload" {
            self.look(&upload.name(), Action::IsNot(ValueId::OPEN), invoked);
            upload.ended.set(upload.ended.get().or(Some(ValueId::ABORTED)));
        }
        let said = match (fate, answer) {
            (Fate::Done, Some(answer)) if code.is_empty() => Said::Done(answer),
            (Fate::Done, _) if expected.iter().any(|(_, name)| *name == code) => Said::Refused(text),
            (Fate::NotDone, _) => Said::Refused(text),
            _ => Said::Unknown,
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
            // Only the last one may be so small.
            0 => self.random.index(2) * self.random.index(5000),
            1..4 => PART_BYTES_MIN,
            4..6 => PART_BYTES_MIN + steered(&mut self.random, 600 << 10),
            _ => PART_BYTES_MIN + self.random.index(200 << 10),
        };
        // A client that sends a part again often sends the same bytes.
        let before = upload.parts.borrow().get(&number).copied().filter(|_| self.random.one_in(2));
        let make = || self.shared.values.borrow_mut().make(length, &mut self.random);
        let part = before.unwrap_or_else(make);
        if self.random.one_in(4) {
            // Others may list it before it has arrived.
            upload.parts.borrow_mut().insert(number, part);
        }
        let body = self.shared.values.borrow().get(part).contents.bytes();
        let request = self.write("PUT", object(upload.key), body).query("partNumber", number.to_string());
        match self.ask_upload(upload, request, &[]).await {
            (invoked, Said::Done(answer)) => {
                let etag = self.shared.values.borrow().get(part).etag.clone();
                self.shared.holds(durability::acknowledged(upload.key, &etag, &answer));
                self.note_part(upload, number, part, invoked);
            }
            (_, Said::Refused(_)) => {}
            (invoked, Said::Unknown) => {
                self.note(&upload.part(number), Action::Write(part), invoked, Fate::Unknown);
            }
        }
    }

    /// Records that an upload was open and took a part.
    fn note_part(&mut self, upload: &Upload, number: usize, part: ValueId, invoked: u64) {
        // Who does not hear of it lists the part that it replaced.
        if !self.random.one_in(6) {
            upload.parts.borrow_mut().insert(number, part);
        }
        self.look(&upload.name(), Action::Read(Some(ValueId::OPEN)), invoked);
        self.note(&upload.part(number), Action::Write(part), invoked, Fate::Done);
    }

    /// Copies a part from a key that others may be replacing: the value that it had last, or a range of that.
    async fn copy_part(&mut self, upload: &Upload, number: usize) {
        let source = self.shared.keys[self.random.index(self.shared.keys.len())];
        let Some(whole) = self.shared.seen.borrow().get(source).copied() else { return };
        let (length, etag) = {
            let values = self.shared.values.borrow();
            (values.get(whole).contents.len(), quoted(&values.get(whole).etag))
        };
        let mut request = Request::new("PUT", object(upload.key))
            .query("partNumber", number.to_string())
            .header("x-amz-copy-source", crate::sign::encode_path(&object(source)))
            .header("x-amz-copy-source-if-match", etag);
        let mut range = 0..length;
        if length > 0 && self.random.one_in(2) {
            range.start = steered(&mut self.random, length / 2);
            if self.random.one_in(2) {
                range.end = range.start + 1 + self.random.index(length - range.start);
            }
            let named = format!("bytes={}-{}", range.start, range.end - 1);
            request = request.header("x-amz-copy-source-range", named);
        }
        let part = self.shared.values.borrow_mut().cut(whole, range);
        let (invoked, said) = self.ask_upload(upload, request, &[NO_KEY, FAILED_CONDITION]).await;
        match said {
            Said::Done(answer) => {
                let etag = element(&answer.text(), "ETag").unwrap_or_default().replace("&quot;", "");
                if self.shared.values.borrow().get(part).etag != etag {
                    let what = format!("a part copied from {source:?} has the ETag {etag}");
                    return self.shared.violation(what);
                }
                self.note_part(upload, number, part, invoked);
                let held = self.shared.values.borrow().alike(whole).to_vec();
                self.look(source, Action::held(held), invoked);
            }
            Said::Refused(text) => match element(&text, "Code") {
                Some("NoSuchKey") => self.look(source, Action::Read(None), invoked),
                Some("PreconditionFailed") => self.look(source, Action::HoldsAnother(whole), invoked),
                _ => {}
            },
            Said::Unknown => {
                self.note(&upload.part(number), Action::Write(part), invoked, Fate::Unknown);
            }
        }
    }

    async fn abort(&mut self, upload: &Upload) {
        let request = Request::new("DELETE", object(upload.key));
        let (invoked, said) = self.ask_upload(upload, request, &[GONE]).await;
        let fate = match said {
            Said::Done(_) => Fate::Done,
            Said::Refused(_) => return,
            Said::Unknown => Fate::Unknown,
        };
        self.note(&upload.name(), Action::Replace(ValueId::OPEN, ValueId::ABORTED), invoked, fate);
        if fate == Fate::Done {
            upload.ended.set(Some(ValueId::ABORTED));
        }
    }

    /// Completes an upload with most of its parts as the clients know them, perhaps more than once.
    pub(super) async fn end(&mut self, upload: &Upload) {
        let mut parts: Vec<(usize, ValueId)> = Vec::new();
        for (number, part) in upload.parts.borrow().iter().rev() {
            let small = self.shared.values.borrow().get(*part).contents.len() < PART_BYTES_MIN;
            // While it is read, all of an object must stay in place, even if it is replaced.
            let fits = parts.len() < LOCATED_PARTS && (parts.is_empty() || !small);
            if fits && !self.random.one_in(8) {
                parts.insert(0, (*number, *part));
            }
        }
        if parts.is_empty() {
            return;
        }
        let value = self.shared.values.borrow_mut().of_parts(&upload.id, upload.headers, &parts);
        let Some(value) = value else { return };
        if !upload.shared && upload.ended.get().is_none() && self.random.one_in(4) {
            return self.complete_on_condition(upload, &parts, value).await;
        }
        self.complete(upload, &parts, value).await;
        if self.random.one_in(3) {
            self.complete(upload, &parts, value).await;
        }
    }

    /// Asks for the value of these parts until it is known whether that is there, as the SDKs do.
    async fn complete(&mut self, upload: &Upload, parts: &[(usize, ValueId)], value: ValueId) {
        // Then the answer tells whether the object is still there.
        let is_repeated = upload.ended.get() == Some(value);
        let begun = self.shared.tick();
        let mut fate = Fate::NotDone;
        for _ in 0..COMPLETES_MAX {
            let request = self.to_complete(upload, parts);
            let (invoked, said) = self.ask_upload(upload, request, &[NO_PART]).await;
            match said {
                Said::Done(answer) => {
                    let etag = element(&answer.text(), "ETag").unwrap_or_default().replace("&quot;", "");
                    if self.shared.values.borrow().by_etag(&etag) != Some(value) {
                        let key = upload.key;
                        self.shared
                            .violation(format!("the upload to {key:?} was completed with the ETag {etag}"));
                    }
                    fate = Fate::Done;
                    break;
                }
                Said::Unknown => fate = Fate::Unknown,
                Said::Refused(text) => match element(&text, "Code") {
                    Some("NoSuchUpload") => {
                        self.look(upload.key, Action::IsNot(value), invoked);
                        break;
                    }
                    Some("InvalidPart") => {
                        self.note_invalid(upload, parts, &text, invoked);
                        break;
                    }
                    _ => {}
                },
            }
        }
        if is_repeated {
            if fate == Fate::Done {
                self.look(upload.key, Action::Read(Some(value)), begun);
            }
            return;
        }
        self.note(upload.key, Action::Write(value), begun, fate);
        if fate != Fate::NotDone {
            // Perhaps another client's Complete of the same parts came first.
            self.note(&upload.name(), Action::Replace(ValueId::OPEN, value), begun, Fate::Unknown);
        }
        if fate == Fate::Done {
            self.look(&upload.name(), Action::Read(Some(value)), begun);
            for (number, part) in parts {
                self.look(&upload.part(*number), Action::Read(Some(*part)), begun);
            }
            upload.ended.set(Some(value));
            self.shared.seen.borrow_mut().insert(upload.key, value);
        }
    }

    /// Completes an upload only if its key holds nothing, or what the client saw there.
    async fn complete_on_condition(&mut self, upload: &Upload, parts: &[(usize, ValueId)], value: ValueId) {
        let known = self.shared.seen.borrow().get(upload.key).copied().filter(|_| self.random.one_in(2));
        let request = self.to_complete(upload, parts);
        let (request, action, refused) = match known {
            None => (request.header("if-none-match", "*"), Action::Create(value), Action::Exists),
            Some(known) => {
                let values = self.shared.values.borrow();
                let known_value = values.get(known);
                // Of values with the same ETag, any may have been replaced.
                let action =
                    if values.varies(known) { Action::Write(value) } else { Action::Replace(known, value) };
                let request = request.header("if-match", quoted(&known_value.etag));
                (request, action, Action::HoldsAnother(known))
            }
        };
        let expected = [NO_PART, FAILED_CONDITION, NO_KEY, CONFLICT];
        let (invoked, said) = self.ask_upload(upload, request, &expected).await;
        let fate = match said {
            Said::Done(_) => Fate::Done,
            Said::Unknown => Fate::Unknown,
            Said::Refused(text) => {
                return match element(&text, "Code") {
                    Some("PreconditionFailed") => self.look(upload.key, refused, invoked),
                    Some("ConditionalRequestConflict") => {
                        self.look(upload.key, self.conflicted(known), invoked)
                    }
                    Some("NoSuchKey") => self.look(upload.key, Action::Read(None), invoked),
                    Some("InvalidPart") => self.note_invalid(upload, parts, &text, invoked),
                    _ => {}
                };
            }
        };
        self.note(upload.key, action, invoked, fate);
        self.note(&upload.name(), Action::Replace(ValueId::OPEN, value), invoked, fate);
        if fate == Fate::Done {
            upload.ended.set(Some(value));
            self.shared.seen.borrow_mut().insert(upload.key, value);
        }
    }

    fn to_complete(&self, upload: &Upload, parts: &[(usize, ValueId)]) -> Request {
        let values = self.shared.values.borrow();
        let named = parts.iter().map(|(number, part)| {
            let etag = &values.get(*part).etag;
            format!("<Part><PartNumber>{number}</PartNumber><ETag>&quot;{etag}&quot;</ETag></Part>")
        });
        let named: String = named.collect();
        let body = format!("<CompleteMultipartUpload>{named}</CompleteMultipartUpload>").into_bytes();
        Request { body: body.into(), ..Request::new("POST", object(upload.key)) }
    }

    /// Records that an open upload did not have one of these parts.
    fn note_invalid(&self, upload: &Upload, parts: &[(usize, ValueId)], error: &str, invoked: u64) {
        self.look(&upload.name(), Action::Read(Some(ValueId::OPEN)), invoked);
        let number = element(error, "PartNumber").and_then(|number| number.parse().ok());
        match parts.iter().find(|(other, _)| Some(*other) == number) {
            Some((number, part)) => self.look(&upload.part(*number), Action::IsNot(*part), invoked),
            None => self.shared.violation(format!("a part is invalid that was not listed: {error}")),
        }
    }
}
