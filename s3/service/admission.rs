//! Sheds load by queueing delay, per core and class of request.
//!
//! A core works on at most [`WORKING_REQUESTS`] requests of a class. Further ones queue, and a request that has queued for
//! [`QUEUE_DELAY_MAX`] gets 503 `SlowDown` before any work was done for it. The wait also slows down a client that retries at
//! once, so refusals take little of the core's time.
//!
//! A request does not count while it waits for its client or sends its reply, so slow clients take no room. The size of an
//! object and its service time do not matter either: only a queue that does not move causes a refusal.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;

use engine::budget::BudgetHolder;
use engine::io::{Permit, Semaphore};

use crate::error::{Code, S3Result};
use crate::limits::{QUEUE_DELAY_MAX, WORKING_REQUESTS};
use crate::operation::Class;

/// The queues of one core, indexed by [`Class`].
pub struct Admission {
    permits: [Semaphore; 5],
    /// The requests that were refused.
    pub shed: [Cell<u64>; 5],
}

/// A request that was admitted.
pub(crate) struct Admitted<'a> {
    permits: &'a Semaphore,
    permit: Option<Permit>,
}

impl Default for Admission {
    fn default() -> Admission {
        Admission { permits: Class::ALL.map(|_| Semaphore::new(WORKING_REQUESTS)), shed: Default::default() }
    }
}

impl Admission {
    /// Waits for the request's turn.
    ///
    /// # Errors
    /// `SlowDown` after [`QUEUE_DELAY_MAX`].
    pub(crate) async fn admit(&self, class: Class) -> S3Result<Admitted<'_>> {
        let permits = &self.permits[class as usize];
        let Some(permit) = permits.acquire_within(1, QUEUE_DELAY_MAX).await else {
            engine::reach!("request-shed");
            self.shed[class as usize].update(|count| count + 1);
            return Err(Code::SlowDown.into());
        };
        Ok(Admitted { permits, permit: Some(permit) })
    }
}

impl Admitted<'_> {
    /// Stops counting the request, which has a queue of its own.
    pub(crate) fn release(&mut self) {
        self.permit = None;
    }

    /// Runs the request's handler. A request that has begun never queues again: it may hold memory that others wait for.
    pub(crate) async fn run<F: Future>(
        mut self,
        client: &BudgetHolder,
        mut handler: Pin<&mut F>,
    ) -> F::Output {
        let is_counted = self.permit.is_some();
        poll_fn(|cx| {
            let polled = handler.as_mut().poll(cx);
            if client.is_waiting() {
                self.permit = None;
            } else if is_counted && polled.is_pending() && self.permit.is_none() {
                self.permit = Some(self.permits.overdraw());
            }
            polled
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::test_support::on_a_node;

    #[test]
    fn a_full_class_sheds_alone_and_a_request_that_waits_for_its_client_makes_room() {
        on_a_node(async |service, _| {
            let (admission, client) = (&service.admission, service.bytes.budget().holder());
            let mut working = Vec::new();
            for _ in 0..WORKING_REQUESTS {
                working.push(admission.admit(Class::Put).await.unwrap());
            }
            assert!(admission.admit(Class::Put).await.is_err_and(|error| error.code() == Code::SlowDown));
            assert!(admission.admit(Class::Get).await.is_ok());
            assert_eq!(admission.shed.each_ref().map(Cell::get), [0, 1, 0, 0, 0]);

            let (handler, cx) = (pin!(std::future::pending::<()>()), &mut Context::from_waker(Waker::noop()));
            let mut upload = pin!(working.pop().unwrap().run(&client, handler));
            assert!(client.poll_demand(cx).is_pending() && upload.as_mut().poll(cx).is_pending());
            working.push(admission.admit(Class::Put).await.unwrap());
            client.reset_stall();
            assert!(upload.as_mut().poll(cx).is_pending());
            working.pop();
            assert!(admission.admit(Class::Put).await.is_err(), "the upload counts again");
        });
    }
}
