//! Summarises rejected requests, so that any number of them produces only a limited number of lines.
//!
//! Each combination of a log message and a port has a window of one minute. The first few distinct rejections in a
//! window are logged immediately, as examples. If there were more rejections, one line at the end of the window counts
//! them.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::io::Instant;
use serde_json::{Map, Value, json};
use tracing::Level;

use super::Report;

const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of examples in a window.
const EXAMPLES_MAX: usize = 20;
/// Maximum number of examples of one caller, so that a single flood does not hide the other callers.
const EXAMPLES_PER_CALLER_MAX: usize = 4;
/// Maximum length of each field of an example, bytes. An unauthenticated client can choose some of the text.
pub(super) const FIELD_BYTES: usize = 256;

/// The open windows, by message and port. Clients cannot choose either value, so the number of windows is bounded.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<(String, String), Window>);

struct Window {
    level: Level,
    began: Instant,
    count: u64,
    examples: Vec<Example>,
}

struct Example {
    caller: Value,
    reason: Value,
    count: u64,
}

impl Refusals {
    /// Counts a rejection that has the fields `port`, `caller` and `reason`. Returns whether to log it as an example.
    pub(super) fn count(
        &mut self,
        level: Level,
        message: &str,
        fields: &Map<String, Value>,
        now: Instant,
    ) -> bool {
        let field = |name: &str| fields.get(name).unwrap_or(&Value::Null);
        let port = field("port").as_str().unwrap_or_default();
        let caller = field("caller");
        let reason = field("reason");

        let name = (message.to_owned(), port.to_owned());
        let window = self.0.entry(name).or_insert_with(|| Window {
            level,
            began: now,
            count: 0,
            examples: Vec::new(),
        });
        window.count += 1;

        let mut of_caller = 0;
        for example in &mut window.examples {
            if example.caller == *caller && example.reason == *reason {
                example.count += 1;
                return false;
            }
            of_caller += usize::from(example.caller == *caller);
        }
        if of_caller >= EXAMPLES_PER_CALLER_MAX || window.examples.len() >= EXAMPLES_MAX {
            return false;
        }

        window.examples.push(Example {
            caller: caller.clone(),
            reason: reason.clone(),
            count: 1,
        });
        true
    }

    /// Returns when the next window ends.
    pub(super) fn report_at(&self) -> Option<Instant> {
        self.0.values().map(|window| window.began + WINDOW).min()
    }

    /// Closes the windows that end by `due_by`. Returns a summary for each of them that had more rejections than
    /// examples.
    pub(super) fn take_reports(&mut self, due_by: Instant, now: Instant) -> Vec<Report> {
        let mut reports = Vec::new();
        self.0.retain(|(message, port), window| {
            let has_ended = window.began + WINDOW <= due_by;
            if has_ended && window.count > window.examples.len() as u64 {
                reports.push(window.summary(message, port, now));
            }
            !has_ended
        });
        reports
    }
}

impl Window {
    fn summary(&self, message: &str, port: &str, now: Instant) -> Report {
        let mut examples = Vec::new();
        for Example {
            caller,
            reason,
            count,
        } in &self.examples
        {
            examples.push(json!({ "caller": caller, "reason": reason, "count": count }));
        }

        Report {
            level: self.level,
            message: format!("summary: {message}"),
            fields: json!({
                "port": port,
                "count": self.count,
                "seconds": (now - self.began).as_secs(),
                "examples": examples,
            }),
        }
    }
}
