//! The clients' shared view of multipart uploads, and the reads that check it: listings of uploads and of parts, and
//! reads of completed objects by part number.
//!
//! Each upload and each part has a history like a key's, which the linearizability check validates. Racing requests
//! need no other rules.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use super::multipart::Reply;
use super::{
    BUCKET, FAILED_CONDITION, NO_KEY, NO_PART_NUMBER, OK, Outcome, PARTIAL, Worker, object, quoted,
};
use crate::check::lists::{ListApi, Query};
use crate::check::uploads::{self, Parts, Uploads};
use crate::client::Request;
use crate::headers::Headers;
use crate::history::Action;
use crate::value::ValueId;

/// The largest number of a part.
pub const NUMBER_MAX: usize = 9;
/// The maximum number of open uploads that are completed after the faults.
const FINAL_UPLOADS_MAX: usize = 4;

/// An upload that some client began.
pub struct Upload {
    pub id: String,
    pub key: &'static str,
    /// The headers stored with its object.
    pub headers: Headers,
    /// Whether other clients take part in it.
    pub shared: bool,
    /// Its parts as clients know them, by number. Others may have replaced them since.
    pub parts: RefCell<BTreeMap<usize, ValueId>>,
    /// How it ended, as far as a client knows: as this value, or [`ValueId::ABORTED`].
    pub ended: Cell<Option<ValueId>>,
}

impl Upload {
    /// The name of its history.
    pub fn name(&self) -> String {
        format!("upload {}", self.id)
    }

    /// The name of a part's history.
    pub fn part(&self, number: usize) -> String {
        format!("part {number} of upload {}", self.id)
    }
}

impl Worker {
    /// Records a read, unless the history is full.
    pub(super) fn observe(&self, name: &str, found: Action, invoked: u64) {
        if self.shared.has_room(name) {
            self.record(name, found, invoked, Outcome::Done);
        }
    }

    /// Draws one of the latest shared uploads, usually one that is still open.
    pub(super) fn shared_upload(&mut self) -> Option<Rc<Upload>> {
        let ended_too = self.random.one_in(8);
        let uploads = self.shared.uploads.borrow();
        let usable = |upload: &&Rc<Upload>| {
            upload.shared
                && (ended_too || upload.ended.get().is_none())
                && self.shared.has_room(upload.key)
                && self.shared.has_room(&upload.name())
        };
        let latest: Vec<_> = uploads.iter().rev().filter(usable).take(3).collect();
        (!latest.is_empty()).then(|| latest[self.random.index(latest.len())].clone())
    }

    /// Lists an upload's parts page by page.
    pub(super) async fn list_parts(&mut self, upload: &Upload) {
        let max = [1, 2, 1000][self.random.index(3)];
        let mut next = Some(0);
        while let Some(after) = next {
            let request = Request::new("GET", object(upload.key))
                .query("max-parts", max.to_string())
                .query("part-number-marker", after.to_string());
            let (invoked, Reply::Done(response)) = self.call_upload(upload, request, &[]).await
            else {
                return;
            };
            self.observe(&upload.name(), Action::Read(Some(ValueId::OPEN)), invoked);
            let page = Parts::read(&response.text(), after, max, &self.shared.values.borrow());
            let Some(page) = self.shared.verify(page) else {
                return;
            };
            for number in after + 1..=page.next.unwrap_or(NUMBER_MAX) {
                let found = page.listed.get(&number).copied();
                let name = upload.part(number);
                if found.is_some() || self.shared.history.borrow().keys.contains_key(&name) {
                    self.observe(&name, Action::Read(found), invoked);
                }
            }
            upload.parts.borrow_mut().extend(page.listed);
            next = page.next;
        }
    }

    /// Lists the uploads in progress page by page. All pages together are a read of every upload.
    pub(super) async fn list_uploads(&mut self) {
        let query = Query {
            prefix: ["", "", "b/", "z"][self.random.index(4)],
            delimiter: ["", "", "/"][self.random.index(3)],
            max: [1, 2, 1000][self.random.index(3)],
            api: ListApi::V2,
            owners: false,
            start: "",
            encoded: self.random.one_in(2),
        };
        let begun = self.shared.tick();
        let mut pages = Uploads::new(query);
        for _ in 0..20 {
            let (key, id) = pages.next.clone().unwrap_or_default();
            let request = Request::new("GET", format!("/{BUCKET}"))
                .query("uploads", "")
                .query("prefix", query.prefix)
                .query("delimiter", query.delimiter)
                .query("max-uploads", query.max.to_string())
                .query("key-marker", key)
                .query("upload-id-marker", id)
                .query("encoding-type", if query.encoded { "url" } else { "" });
            let (Outcome::Done, Some(response)) = self.call(&request, &[OK]).await else {
                return;
            };
            if self.shared.verify(pages.add(&response.text())).is_none() {
                return;
            }
            if pages.next.is_none() {
                for upload in self.shared.uploads.borrow().iter() {
                    if let Some(found) = pages.observation(upload.key, &upload.id) {
                        self.observe(&upload.name(), found, begun);
                    }
                }
                return;
            }
        }
    }

    /// Reads one part of a key's last seen value, preferring values with several parts.
    pub(super) async fn get_part(&mut self) {
        let (key, known, etag, number) = {
            let seen = self.shared.seen.borrow();
            let values = self.shared.values.borrow();
            let (several, whole): (Vec<_>, Vec<_>) = seen
                .iter()
                .partition(|(_, value)| values.get(**value).parts.len() > 1);
            let known = if several.is_empty() { whole } else { several };
            if known.is_empty() {
                return;
            }
            let (key, known) = known[self.random.index(known.len())];
            let value = values.get(*known);
            let (number, _) = value.parts[self.random.index(value.parts.len())];
            let number = if self.random.one_in(8) {
                number + 1
            } else {
                number
            };
            (*key, *known, quoted(&value.etag), number)
        };
        let is_head = self.random.one_in(4);
        let request = Request::new(if is_head { "HEAD" } else { "GET" }, object(key))
            .query("partNumber", number.to_string())
            .header("if-match", etag);
        let invoked = self.shared.tick();
        let expected = [OK, PARTIAL, NO_KEY, FAILED_CONDITION, NO_PART_NUMBER];
        let (Outcome::Done, Some(response)) = self.call(&request, &expected).await else {
            return;
        };
        let found = match response.status {
            404 => Action::Read(None),
            412 => Action::HoldsAnother(known),
            _ => {
                let checked = uploads::check_part(
                    self.shared.values.borrow().get(known),
                    number,
                    &response,
                    is_head,
                );
                self.shared
                    .verify(checked.map_err(|what| format!("{key:?}: {what}")));
                Action::held(self.shared.values.borrow().same_etag(known).to_vec())
            }
        };
        self.observe(key, found, invoked);
    }

    /// Completes some uploads that are still open. Their parts must have survived the faults.
    pub async fn finish_uploads(&mut self) {
        self.list_uploads().await;
        let uploads = self.shared.uploads.borrow().clone();
        let open = uploads
            .iter()
            .rev()
            .filter(|upload| upload.ended.get().is_none());
        for upload in open.take(FINAL_UPLOADS_MAX) {
            self.list_parts(upload).await;
            if self.shared.has_room(upload.key) {
                self.finish_upload(upload).await;
            }
        }
    }
}
