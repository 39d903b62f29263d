//! Paginated object listings with random parameters.

use super::{BUCKET, OK, Outcome, Worker};
use crate::check::lists::{ListApi, Page, Query};

impl Worker {
    /// Lists the bucket page by page. Each page is a read of all keys in its range.
    pub async fn list(&mut self) {
        let start = self.random.index(4 * self.shared.keys.len());
        let start = self.shared.keys.get(start).copied().unwrap_or_default();
        let query = Query {
            prefix: ["", "", "b/", "b/2", "z"][self.random.index(5)],
            delimiter: ["", "", "/", "/2", "-"][self.random.index(5)],
            max: [1, 2, 3, 1000][self.random.index(4)],
            api: [ListApi::V1, ListApi::V2, ListApi::V2, ListApi::Versions][self.random.index(4)],
            owners: self.random.one_in(3),
            start,
            encoded: self.random.one_in(2),
        };
        let mut after = start.to_owned();
        let mut token: Option<String> = None;
        for _ in 0..20 {
            let request = query.request(BUCKET, &after, token.as_deref());
            let invoked = self.shared.tick();
            let (Outcome::Done, Some(response)) = self.call(&request, &[OK]).await else {
                return;
            };
            let page = Page::read(&response.text(), query, after, &self.shared.values.borrow());
            let Some(page) = self.shared.verify(page) else {
                return;
            };
            for (key, modified_s) in &page.times {
                self.shared
                    .history
                    .borrow_mut()
                    .add_modified(key, *modified_s, invoked);
            }
            for (key, action) in self
                .shared
                .verify(page.observations(&self.shared.keys))
                .unwrap_or_default()
            {
                if self.shared.has_room(key) {
                    self.record(key, action, invoked, Outcome::Done);
                }
            }
            // Read some keys between pages, as clients do that compare or copy a bucket.
            for _ in 0..self.random.index(4) {
                let key = self.shared.keys[self.random.index(self.shared.keys.len())];
                if self.shared.has_room(key) {
                    self.get(key).await;
                }
            }
            if !page.truncated {
                return;
            }
            after = page.last;
            token = page.token;
        }
        self.shared
            .violation("a list of a few keys does not end after 20 pages".to_owned());
    }
}
