//! A hundred writers race to create one key with `If-None-Match: *`. At most one may succeed.

use std::rc::Rc;

use engine::io::sim::control;
use engine::io::spawn;

use super::{FAILED_CONDITION, NO_CONTENT, OK, Shared, Worker, object};
use crate::client::Request;

const WRITERS: usize = 100;
const ROUNDS: usize = 2;
/// No other workload uses this key.
const KEY: &str = "race";

/// Has many clients create the same key concurrently, without faults. Some may be refused for other reasons, such as a
/// disk that was full just before.
///
/// # Errors
/// Several writers succeeded, or none did although all outcomes are known, or the key does not hold the winner's value.
pub async fn race(shared: &Rc<Shared>) -> Result<(), String> {
    let mut checker = Worker::new(shared.clone(), 0, control::random());
    for _ in 0..ROUNDS {
        let writers: Vec<_> = (0..WRITERS)
            .map(|number| {
                let mut writer = Worker::new(shared.clone(), number, control::random());
                spawn(async move { writer.try_create().await })
            })
            .collect();
        let mut winners = Vec::new();
        let mut is_sure = true;
        for (number, writer) in writers.into_iter().enumerate() {
            match writer.await {
                Some(Some(true)) => winners.push(number.to_string()),
                Some(Some(false)) => {}
                _ => is_sure = false,
            }
        }
        if winners.len() > 1 || (winners.is_empty() && is_sure) {
            return Err(format!(
                "expected one of {WRITERS} racing creates to win, got: {winners:?}"
            ));
        }
        if let [winner] = winners.as_slice() {
            let (outcome, response) = checker.call(&Request::new("GET", object(KEY)), &[OK]).await;
            let found = outcome.if_done(response).map(|response| response.text());
            if found.as_ref().is_some_and(|found| found != winner) {
                return Err(format!(
                    "client {winner} has created a key, which holds {found:?}"
                ));
            }
        }
        checker
            .call(&Request::new("DELETE", object(KEY)), &[NO_CONTENT])
            .await;
    }
    Ok(())
}

impl Worker {
    /// Creates the key. Returns whether it was the first; `None` if that is unknown.
    async fn try_create(&mut self) -> Option<bool> {
        let body: Rc<[u8]> = self.number.to_string().into_bytes().into();
        let request = self
            .body_request("PUT", object(KEY), body)
            .header("if-none-match", "*");
        let (outcome, response) = self.call(&request, &[OK, FAILED_CONDITION]).await;
        outcome
            .if_done(response)
            .map(|response| response.status == 200)
    }
}
