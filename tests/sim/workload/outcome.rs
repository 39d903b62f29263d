//! Sends requests and decides what became of each. Every failure needs a reason.

use std::time::Duration;

use engine::io::sim::control;
use engine::io::{Instant, now, sleep};

use super::{Expected, Fate, Worker};
use crate::check::{durability, refusals};
use crate::client::{Answer, Failed, Request, element};
use crate::reach;

impl Worker {
    /// Sends a request and reports its outcome: done if its answer is one of those expected. Any other needs a reason.
    pub(super) async fn ask(&mut self, request: &Request, expected: &[Expected]) -> (Fate, Option<Answer>) {
        let invoked = now();
        self.send(std::slice::from_ref(request)).await;
        self.hear(request, expected, invoked).await
    }

    pub(super) async fn send(&mut self, requests: &[Request]) {
        if !self.is_plain {
            self.client.half_closes = self.shared.half_closes.get();
            self.client.spoils_one_in =
                Some(self.shared.spoils_one_in.get()).filter(|_| !self.shared.stop.get());
            self.client.slow_one_in = self.shared.slow_one_in.get();
        }
        self.client.send(requests).await;
    }

    /// Reports the outcome of the first request that was sent and has none yet.
    pub(super) async fn hear(
        &mut self,
        request: &Request,
        expected: &[Expected],
        invoked: Instant,
    ) -> (Fate, Option<Answer>) {
        let answer = self.client.answer().await;
        if let Some(begun) = self.client.begun.take() {
            self.shared.holds(durability::begins(&self.shared.values.borrow(), &begun));
        }
        let (status, code) =
            answer.as_ref().map_or((0, String::new()), |answer| (answer.status, answer.code()));
        *self.shared.history.borrow_mut().answers.entry(status).or_default() += 1;
        control::trace(|| {
            let outcome = match &answer {
                Ok(answer) => format!("{status} {code} {}", answer.message()),
                Err(failed) => format!("{failed:?}"),
            };
            format!(
                "client {} at {}: {} {} {:?} -> {outcome} after {:?}",
                self.number,
                self.client.server().ip(),
                request.method,
                request.path,
                request.query,
                invoked.elapsed()
            )
        });
        if let Some(availability) = &self.shared.availability {
            self.shared.holds(availability.check(self.client.server(), request, invoked, &answer));
        }
        let settles =
            |answer: &Answer| answer.status < 500 && element(&answer.text(), "Code") != Some("InternalError");
        if ["PUT", "POST"].contains(&request.method) && !answer.as_ref().is_ok_and(settles) {
            self.shared.history.borrow_mut().unsettled += 1;
        }
        let is_head = request.method == "HEAD";
        let is_expected = |(other, name): &Expected| *other == status && (is_head || *name == code);
        match answer {
            Ok(answer) if expected.iter().any(is_expected) => {
                if ["PUT", "POST"].contains(&request.method) {
                    control::reach(reach::ACKNOWLEDGED);
                }
                (Fate::Done, Some(answer))
            }
            Ok(answer) => {
                let refusal = format!("{} {}", if is_head { "HEAD" } else { &code }, answer.message());
                *self.shared.history.borrow_mut().refusals.entry(refusal).or_default() += 1;
                if self.shared.at_rest.get() && status == 503 {
                    self.shared.violation(format!("an idle node answered {status}: {}", answer.message()));
                }
                if let Err(what) = refusals::check(&answer, now() - invoked) {
                    self.shared.violation(format!("{} {}: {what}", request.method, request.path));
                }
                (if (400..500).contains(&status) { Fate::NotDone } else { Fate::Unknown }, Some(answer))
            }
            Err(Failed::NotSent) => {
                // The server is down. Come back later rather than use up the operations of this run.
                sleep(Duration::from_millis(self.random.between(1, 200))).await;
                (Fate::NotDone, None)
            }
            Err(Failed::NotExecuted) => (Fate::NotDone, None),
            Err(Failed::Lost) => (Fate::Unknown, None),
            Err(Failed::Garbled(what)) => {
                self.shared.violation(format!("{} {}: {what}", request.method, request.path));
                (Fate::Unknown, None)
            }
            Err(Failed::Silent) => {
                if let Err(what) = refusals::silence() {
                    self.shared.violation(format!("{} {}: {what}", request.method, request.path));
                }
                (Fate::Unknown, None)
            }
            Err(Failed::BrokenOff) => {
                self.shared.history.borrow_mut().broken_off += 1;
                (Fate::Unknown, None)
            }
        }
    }
}
