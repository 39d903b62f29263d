//! The DeleteObject and DeleteObjects operations of the workload.

use super::{BUCKET, NO_CONTENT, OK, Outcome, Worker, object};
use crate::client::{Request, elements, text_of};
use crate::history::Action;

impl Worker {
    pub(super) async fn delete(&mut self, key: &'static str) {
        let invoked = self.shared.tick();
        let (outcome, _) = self
            .call(&Request::new("DELETE", object(key)), &[NO_CONTENT])
            .await;
        self.record(key, Action::Delete, invoked, outcome);
    }

    pub(super) async fn delete_many(&mut self) {
        let keys: Vec<&'static str> = self
            .shared
            .keys
            .iter()
            .copied()
            .filter(|_| self.random.one_in(3))
            .collect();
        if keys.is_empty() {
            return;
        }
        let object = |key: &&str| {
            format!(
                "<Object><Key>{}</Key></Object>",
                quick_xml::escape::escape(*key)
            )
        };
        let objects: String = keys.iter().map(object).collect();
        let body = format!("<Delete>{objects}</Delete>").into_bytes();
        let request = Request {
            body: body.into(),
            ..Request::new("POST", format!("/{BUCKET}"))
        }
        .query("delete", "")
        .with_md5();
        let invoked = self.shared.tick();
        let (outcome, response) = self.call(&request, &[OK]).await;
        let text = response.map(|response| response.text()).unwrap_or_default();
        let deleted: Vec<String> = elements(&text, "Deleted")
            .iter()
            .filter_map(|entry| text_of(entry, "Key"))
            .collect();
        for key in keys {
            let is_known = outcome != Outcome::Done || deleted.iter().any(|shown| shown == key);
            self.record(
                key,
                Action::Delete,
                invoked,
                if is_known { outcome } else { Outcome::Unknown },
            );
        }
    }
}
