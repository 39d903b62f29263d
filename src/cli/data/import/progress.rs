//! Shows the progress of an import on standard error: as a bar on a terminal, and otherwise as a periodic line.

use std::time::Duration;

use engine::io::{Instant, now};
use hamster_client::import::{Event, Summary};
use hamster_node::error::note;
use hamster_node::text::{bytes, duration};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

const BAR_INTERVAL: Duration = Duration::from_millis(200);
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The overhead of the requests for one version, expressed as the number of bytes that could be transferred in the same
/// time.
const VERSION_COST_BYTES: u64 = 256 << 10;

/// A number of versions, and of their bytes.
#[derive(Clone, Copy, Default)]
struct Amount {
    versions: u64,
    bytes: u64,
}

impl Amount {
    fn add(&mut self, versions: u64, bytes: u64) {
        self.versions += versions;
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Returns the amount in the unit of the bar: bytes, plus [`VERSION_COST_BYTES`] per version.
    fn work(self) -> u64 {
        self.bytes
            .saturating_add(self.versions * VERSION_COST_BYTES)
    }
}

/// The state of the display.
pub struct Progress {
    /// The bar, which is hidden unless standard error is a terminal.
    bar: ProgressBar,
    bucket: String,
    done: Amount,
    total: Amount,
    is_total_known: bool,
    /// The reason for the latest retry, until the import advances again.
    retry: Option<String>,
    /// When the progress was last shown, and the work and the bytes sent by then.
    shown_at: Instant,
    shown_work: u64,
    shown_bytes: u64,
    /// The recent transfer rate, bytes per second.
    rate: f64,
}

impl Progress {
    pub fn new() -> Progress {
        let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
        if let Ok(style) = ProgressStyle::with_template("[{bar:20}] {wide_msg}") {
            bar.set_style(style.progress_chars("=> "));
        }
        Progress {
            bar,
            bucket: "all buckets".to_owned(),
            done: Amount::default(),
            total: Amount::default(),
            is_total_known: false,
            retry: None,
            shown_at: now(),
            shown_work: 0,
            shown_bytes: 0,
            rate: 0.0,
        }
    }

    /// Counts an event, and prints it if it is meant for the operator.
    pub fn add(&mut self, event: &Event) {
        match event {
            Event::Bucket(name) => {
                self.bucket = name.escape_debug().to_string();
                self.suspend(|| note(format_args!("importing {}", self.bucket)));
            }
            Event::Note(text) => {
                self.suspend(|| note(format_args!("{}", text.replace(char::is_control, "?"))))
            }
            Event::Counted { versions, bytes } => self.total.add(*versions, *bytes),
            Event::CountEnded => self.is_total_known = true,
            Event::KeyEnded {
                versions,
                unsent_bytes,
            } => self.done.add(*versions, *unsent_bytes),
            Event::Sent(bytes) => self.done.add(0, *bytes),
            Event::Retrying(why) => self.retry = Some(why.escape_debug().to_string()),
            Event::Responded
            | Event::Copied
            | Event::Unchanged(_)
            | Event::Updated
            | Event::Finding(_) => {}
        }
    }

    /// Hides the bar while `print` runs.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    /// Returns the reason for the latest retry in parentheses, or an empty string if there is none.
    pub fn retry_note(&self) -> String {
        self.retry
            .as_ref()
            .map(|why| format!(" (retrying: {why})"))
            .unwrap_or_default()
    }

    /// Shows the progress, unless it was shown too recently.
    pub fn show(&mut self, summary: &Summary) {
        let elapsed = self.shown_at.elapsed();
        if elapsed < BAR_INTERVAL || (elapsed < LINE_INTERVAL && self.bar.is_hidden()) {
            return;
        }

        // Smooth the rate over about `LINE_INTERVAL`.
        let rate = (summary.bytes - self.shown_bytes) as f64 / elapsed.as_secs_f64();
        let weight = (elapsed.as_secs_f64() / LINE_INTERVAL.as_secs_f64()).min(1.0);
        self.rate += (rate - self.rate) * weight;

        let speed = format!("{}/s{}", bytes(self.rate as u64), self.retry_note());
        if self.bar.is_hidden() {
            note(format_args!("{}: {summary}; {speed}", self.bucket));
        } else {
            self.draw_bar(&speed);
        }

        if self.done.work() > self.shown_work {
            self.retry = None;
        }
        self.shown_work = self.done.work();
        self.shown_at = now();
        self.shown_bytes = summary.bytes;
    }

    fn draw_bar(&self, speed: &str) {
        let done = self.done;
        if !self.is_total_known {
            self.bar.set_message(format!(
                "{} versions, {}, still counting, {speed}",
                done.versions,
                bytes(done.bytes)
            ));
            return;
        }

        // A retry sends bytes again, and the source can grow after it was counted.
        let total = self.total;
        self.bar.set_length(total.work());
        self.bar.set_position(done.work().min(total.work()));
        self.bar.set_message(format!(
            "{}/{} versions, {}/{}, ETA {}, {speed}",
            done.versions.min(total.versions),
            total.versions,
            bytes(done.bytes.min(total.bytes)),
            bytes(total.bytes),
            duration(self.bar.eta())
        ));
    }
}
