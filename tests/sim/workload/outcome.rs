//! Sends requests and classifies the outcome of each as done, not done or unknown. Every failure must have a cause.

use std::time::Duration;

use engine::io::sim::control;
use engine::io::{Instant, now, sleep};

use super::{Expected, Outcome, Worker};
use crate::check::{durability, refusals};
use crate::client::{Failed, Request, Response, element};
use crate::reach;

impl Worker {
    /// Sends a request and returns its outcome: `Done` if the response is `expected`. Any other response must have a
    /// cause.
    pub(super) async fn call(
        &mut self,
        request: &Request,
        expected: &[Expected],
    ) -> (Outcome, Option<Response>) {
        let invoked = now();
        self.send(std::slice::from_ref(request)).await;
        self.receive(request, expected, invoked).await
    }

    pub(super) async fn send(&mut self, requests: &[Request]) {
        if !self.is_plain {
            self.client.half_closes = self.shared.half_closes.get();
            self.client.sabotage_one_in =
                Some(self.shared.sabotage_one_in.get()).filter(|_| !self.shared.stop.get());
            self.client.slow_one_in = self.shared.slow_one_in.get();
        }
        self.client.send(requests).await;
    }

    /// Receives the response to the oldest outstanding request, and returns its outcome.
    pub(super) async fn receive(
        &mut self,
        request: &Request,
        expected: &[Expected],
        invoked: Instant,
    ) -> (Outcome, Option<Response>) {
        let response = self.client.receive().await;
        if response.is_err() {
            self.unanswered_at = self.shared.tick();
        }
        if let Some(begun) = self.client.partial.take() {
            self.shared.verify(durability::check_prefix(
                &self.shared.values.borrow(),
                &begun,
            ));
        }
        let (status, code) = response.as_ref().map_or((0, String::new()), |response| {
            (response.status, response.code())
        });
        *self
            .shared
            .history
            .borrow_mut()
            .responses
            .entry(status)
            .or_default() += 1;
        control::trace(|| {
            let outcome = match &response {
                Ok(response) => format!("{status} {code} {}", response.message()),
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
            self.shared.verify(availability.check(
                self.client.server(),
                request,
                invoked,
                &response,
            ));
        }
        let settles =
            |it: &Response| it.status < 500 && element(&it.text(), "Code") != Some("InternalError");
        if ["PUT", "POST"].contains(&request.method) && !response.as_ref().is_ok_and(settles) {
            self.shared.history.borrow_mut().unknown_writes += 1;
        }
        let is_head = request.method == "HEAD";
        let is_expected = |(other, name): &Expected| *other == status && (is_head || *name == code);
        match response {
            Ok(response) if expected.iter().any(is_expected) => {
                if ["PUT", "POST"].contains(&request.method) {
                    control::reach(reach::ACKNOWLEDGED);
                }
                (Outcome::Done, Some(response))
            }
            Ok(response) => {
                let refusal = format!(
                    "{} {}",
                    if is_head { "HEAD" } else { &code },
                    response.message()
                );
                *self
                    .shared
                    .history
                    .borrow_mut()
                    .refusals
                    .entry(refusal)
                    .or_default() += 1;
                if self.shared.is_idle.get() && status == 503 {
                    self.shared.violation(format!(
                        "an idle node returned {status}: {}",
                        response.message()
                    ));
                }
                if let Err(what) = refusals::check(request, &response, now() - invoked) {
                    self.shared
                        .violation(format!("{} {}: {what}", request.method, request.path));
                }
                let is_refusal = (400..500).contains(&status);
                (
                    if is_refusal {
                        Outcome::NotDone
                    } else {
                        Outcome::Unknown
                    },
                    Some(response),
                )
            }
            Err(Failed::NotSent) => {
                // The server is down. Come back later rather than use up the operations of this run.
                sleep(Duration::from_millis(self.random.between(1, 200))).await;
                (Outcome::NotDone, None)
            }
            Err(Failed::NotExecuted) => (Outcome::NotDone, None),
            Err(Failed::Lost) => (Outcome::Unknown, None),
            Err(Failed::Malformed(what)) => {
                self.shared
                    .violation(format!("{} {}: {what}", request.method, request.path));
                (Outcome::Unknown, None)
            }
            Err(Failed::TimedOut) => {
                if let Err(what) = refusals::check_timeout(now() - invoked) {
                    self.shared
                        .violation(format!("{} {}: {what}", request.method, request.path));
                }
                (Outcome::Unknown, None)
            }
            Err(Failed::Aborted) => {
                self.shared.history.borrow_mut().aborted += 1;
                (Outcome::Unknown, None)
            }
        }
    }
}
