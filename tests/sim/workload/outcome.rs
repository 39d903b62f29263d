//! Sends requests and classifies the outcome of each as done, not done or unknown. Every failure must have a cause.

use std::time::Duration;

use engine::io::sim::control;
use engine::io::{Instant, now, sleep};

use super::{Expected, Outcome, Worker};
use crate::cause::RetryCause;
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
            let is_stopping = self.shared.stop.get();
            self.client.sabotage_one_in = (!is_stopping).then(|| self.shared.sabotage_one_in.get());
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
        self.record_response(request, &response, invoked);
        match response {
            Ok(response) if is_expected(request, &response, expected) => {
                if is_write(request) {
                    control::reach(reach::ACKNOWLEDGED);
                }
                (Outcome::Done, Some(response))
            }
            Ok(response) => (
                self.check_refusal(request, &response, invoked),
                Some(response),
            ),
            Err(failed) => (self.check_failure(request, failed, invoked).await, None),
        }
    }

    /// Counts and traces a response, and checks it against the availability of the cluster.
    fn record_response(
        &self,
        request: &Request,
        response: &Result<Response, Failed>,
        invoked: Instant,
    ) {
        let status = response.as_ref().map_or(0, |response| response.status);
        let shared = &self.shared;
        *shared
            .history
            .borrow_mut()
            .responses
            .entry(status)
            .or_default() += 1;
        control::trace(|| {
            let outcome = match response {
                Ok(response) => format!("{status} {} {}", response.code(), response.message()),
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
        if let Some(availability) = &shared.availability {
            shared.verify(availability.check(self.client.server(), request, invoked, response));
        }
        if is_write(request) && !response.as_ref().is_ok_and(has_known_outcome) {
            shared.history.borrow_mut().unknown_writes += 1;
        }
    }

    /// Checks that an unexpected response has a cause, and returns its outcome.
    fn check_refusal(&self, request: &Request, response: &Response, invoked: Instant) -> Outcome {
        let shared = &self.shared;
        let status = response.status;
        let message = response.message();
        let refusal = if request.method == "HEAD" {
            format!("HEAD {message}")
        } else {
            format!("{} {message}", response.code())
        };
        *shared
            .history
            .borrow_mut()
            .refusals
            .entry(refusal)
            .or_default() += 1;
        if RetryCause::parse(&message) == RetryCause::OutcomeUnknown {
            shared.history.borrow_mut().unknown_outcomes += 1;
        }
        if shared.is_idle.get() && status == 503 {
            shared.violation(format!("an idle node returned {status}: {message}"));
        }
        if let Err(what) = refusals::check(request, response, now() - invoked) {
            self.report(request, &what);
        }
        if (400..500).contains(&status) {
            Outcome::NotDone
        } else {
            Outcome::Unknown
        }
    }

    /// Records a violation that a request has shown.
    fn report(&self, request: &Request, what: &str) {
        self.shared
            .violation(format!("{} {}: {what}", request.method, request.path));
    }

    /// Checks that the lack of a complete response has a cause, and returns the outcome.
    async fn check_failure(
        &mut self,
        request: &Request,
        failed: Failed,
        invoked: Instant,
    ) -> Outcome {
        match failed {
            Failed::NotSent => {
                // The server is down. Come back later rather than use up the operations of this run.
                sleep(Duration::from_millis(self.random.between(1, 200))).await;
                Outcome::NotDone
            }
            Failed::NotExecuted => Outcome::NotDone,
            Failed::Lost => Outcome::Unknown,
            Failed::Malformed(what) => {
                self.report(request, &what);
                Outcome::Unknown
            }
            Failed::TimedOut => {
                if let Err(what) = refusals::check_timeout(now() - invoked) {
                    self.report(request, &what);
                }
                Outcome::Unknown
            }
            Failed::Aborted => {
                self.shared.history.borrow_mut().aborted += 1;
                Outcome::Unknown
            }
        }
    }
}

fn is_write(request: &Request) -> bool {
    ["PUT", "POST"].contains(&request.method)
}

/// Whether a response says if the request has taken effect. An error can also be in the body of a
/// 200.
fn has_known_outcome(response: &Response) -> bool {
    response.status < 500 && element(&response.text(), "Code") != Some("InternalError")
}

fn is_expected(request: &Request, response: &Response, expected: &[Expected]) -> bool {
    // The response to a HEAD has no error code.
    let is_head = request.method == "HEAD";
    let code = response.code();
    expected
        .iter()
        .any(|(status, name)| *status == response.status && (is_head || *name == code))
}
