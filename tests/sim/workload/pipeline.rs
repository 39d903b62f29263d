//! HTTP pipelining: several requests on one connection, sent without waiting for the earlier responses.

use engine::io::now;

use super::{Expected, FAILED_CONDITION, NO_CONTENT, NO_KEY, OK, Outcome, Worker, object};
use crate::client::Request;
use crate::history::Action;

/// One request of a pipeline.
struct Step {
    key: &'static str,
    /// Its effect if it succeeds; `None` for a read.
    action: Option<Action>,
    expected: [Expected; 2],
    invoked: u64,
}

impl Worker {
    /// Sends a few requests for random keys back to back, then reads their responses.
    pub(super) async fn pipeline(&mut self) {
        let mut steps = Vec::new();
        let mut requests = Vec::new();
        for _ in 0..2 + self.random.index(4) {
            let key = self.shared.keys[self.random.index(self.shared.keys.len())];
            if !self.shared.has_room(key) {
                continue;
            }
            let (request, action, expected) = match self.random.below(8) {
                0..3 => (Request::new("GET", object(key)), None, [OK, NO_KEY]),
                3 => (Request::new("HEAD", object(key)), None, [OK, NO_KEY]),
                4 => (
                    Request::new("DELETE", object(key)),
                    Some(Action::Delete),
                    [NO_CONTENT; 2],
                ),
                kind => {
                    let value = self.value();
                    let body = self.shared.values.borrow().get(value).contents.bytes();
                    let request = self.body_request("PUT", object(key), body);
                    if kind == 5 {
                        // It may be refused before its body was read.
                        let request = request.header("if-none-match", "*");
                        (request, Some(Action::Create(value)), [OK, FAILED_CONDITION])
                    } else {
                        (request, Some(Action::Write(value)), [OK; 2])
                    }
                }
            };
            requests.push(request);
            steps.push(Step {
                key,
                action,
                expected,
                invoked: self.shared.tick(),
            });
        }
        let began = now();
        self.send(&requests).await;
        for (step, request) in steps.into_iter().zip(&requests) {
            let Step {
                key,
                action,
                expected,
                invoked,
            } = step;
            let (outcome, response) = self.receive(request, &expected, began).await;
            let action = match (action, response) {
                (Some(_), Some(response)) if response.status == 412 => Action::Exists,
                (Some(action), response) => {
                    if let Action::Write(value) | Action::Create(value) = action {
                        self.check_etag(key, value, outcome, response.as_ref());
                    }
                    action
                }
                (None, Some(response)) if outcome == Outcome::Done => {
                    Action::Read(self.value_in(key, request, &response, invoked))
                }
                (None, _) => continue,
            };
            self.record(key, action, invoked, outcome);
        }
    }
}
