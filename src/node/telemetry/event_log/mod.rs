//! The event log: a `tracing` subscriber that writes one line per event to standard error, as text
//! or JSON.
//!
//! - A thread that logs never waits for I/O. A writer thread does the I/O, and lines that do not fit into its queue are
//!   dropped and counted.
//! - Each log statement has a rate limit. The statement's next line says how many lines were suppressed.
//! - Every event that passes the filter is counted, whether or not it is written.
//!
//! The events of the audit log have their own rules:
//!
//! - A committed change has no rate limit, unless it is marked as `routine`. Routine changes, admin operations and
//!   sign-ins are limited for each access key.
//! - The lines of one key cannot displace those of another key. If audit lines are dropped, a further line reports the
//!   loss (`backlog.rs`).
//! - Rejected requests are summarised (`refusals.rs`).

mod backlog;
mod refusals;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::io::Write;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use backlog::{Backlog, Lane};
use engine::io::{Instant, now, spawn_thread, unix_ms};
use parking_lot::{Mutex, MutexGuard};
use raft::metadata::audit::CHANGE;
pub use raft::metadata::audit::{AUDIT, REFUSAL};
use raft::state::audit::DETAILS_BYTES_MAX;
use refusals::Refusals;
use serde_json::{Map, Value};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_log::{AsLog, LogTracer, NormalizeEvent};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::error::{Error, Result};

/// Maximum length of a message or a field, bytes.
const FIELD_BYTES: usize = 2048;
/// How long process exit waits for the writer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a clean shutdown waits for the writer if audit lines are still queued.
const AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The crates of this project. Other crates log only warnings and errors, unless the filter names
/// them.
const OWN_CRATES: [&str; 4] = ["hamster", "s3", "raft", "engine"];
/// The rate limit of each log statement.
const LIMIT: RateLimit = RateLimit {
    lines: 20,
    period: Duration::from_secs(60),
};
/// The rate limit of warnings from libraries.
const LIBRARY_LIMIT: RateLimit = RateLimit {
    lines: 1,
    period: Duration::from_secs(600),
};
/// The rate limit of levels below `info`.
const DEBUG_LIMIT: RateLimit = RateLimit {
    lines: 100,
    period: Duration::from_secs(1),
};
/// The rate limit of each key's admin operations and sign-ins. The changes that they commit are logged separately.
const ACTIVITY_LIMIT: RateLimit = RateLimit {
    lines: 600,
    period: Duration::from_secs(60),
};
/// Once this many keys have a rate limiter, the limiters of the idle keys are discarded.
const ACTIVE_KEYS_MAX: usize = 1024;

static LOG: OnceLock<EventLog> = OnceLock::new();
/// Set once the process has begun to write its last line. Later events are ignored: the remaining threads fail while
/// the process exits, and their errors would hide the real cause.
static IS_FINISHED: AtomicBool = AtomicBool::new(false);

/// The number of panics that the process has survived, each of which made one call fail.
static PANICS: AtomicU64 = AtomicU64::new(0);

/// Counts a panic that the process survives.
pub fn count_panic() {
    PANICS.fetch_add(1, Ordering::Relaxed);
}

/// Returns the number of panics that the process has survived.
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// The format of a line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Time, level, module, message and fields.
    #[default]
    Text,
    /// A JSON object.
    Json,
}

/// The lowest level that each module logs.
pub type Filter = Targets;

/// The settings of the event log. The default logs nothing.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// See [`Format`].
    pub format: Format,
    /// See [`parse_filter`].
    pub filter: Filter,
}

/// Parses a comma-separated list of a level and `MODULE=LEVEL` pairs.
///
/// # Errors
/// Fails if an item is neither a level nor such a pair.
pub fn parse_filter(text: &str) -> std::result::Result<Filter, &'static str> {
    let is_valid = text
        .split(',')
        .all(|item| item.contains('=') || item.parse::<LevelFilter>().is_ok());
    let given = match text.parse::<Targets>() {
        Ok(given) if is_valid => given,
        _ => return Err("a filter is a level and MODULE=LEVEL pairs, such as warn,raft=debug"),
    };

    let level = given.default_level().unwrap_or(LevelFilter::INFO);
    let filter = Targets::new().with_default(level.min(LevelFilter::WARN));
    // openraft warns about every message that fails or arrives late, even if the recipient has not started yet, and
    // prints its internal types. The node logs the causes itself.
    Ok(filter
        .with_target("openraft", level.min(LevelFilter::ERROR))
        .with_target(
            "openraft::replication::snapshot_transmitter",
            LevelFilter::OFF,
        )
        // glommio warns if it cannot lock a buffer that we do not use.
        .with_target("glommio", level.min(LevelFilter::ERROR))
        .with_targets(OWN_CRATES.map(|name| (name, level)))
        .with_target(AUDIT, level.max(LevelFilter::INFO))
        .with_targets(given))
}

/// Starts the log of this process, unless it is already running.
///
/// # Errors
/// Fails if the writer thread cannot be started.
pub fn start(settings: &Settings) -> Result<()> {
    // The channel needs no bound, because the `Backlog` limits the lines that enter it.
    let (queue, lines) = flume::unbounded();
    let log = EventLog {
        format: settings.format,
        queue,
        state: Mutex::default(),
    };
    if LOG.set(log).is_err() {
        return Ok(());
    }

    let write = move || LOG.wait().write_lines(&lines, &mut std::io::stderr());
    spawn_thread("event-log", write).map_err(cannot_start)?;

    let subscriber = tracing_subscriber::registry()
        .with(LOG.wait())
        .with(settings.filter.clone());
    tracing::subscriber::set_global_default(subscriber).map_err(cannot_start)?;
    LogTracer::init_with_filter(LevelFilter::current().as_log()).map_err(cannot_start)
}

fn cannot_start(error: impl fmt::Display) -> Error {
    Error::refused(format!("cannot start the event log: {error}"))
}

/// Writes the queued lines, and then the error with which the process exits, if there is one. Waits for at most two
/// seconds, or for ten seconds if there is no error and audit lines are still queued.
///
/// Returns false, and writes nothing, if the log was not started.
pub fn finish(error: Option<&Error>) -> bool {
    let Some(log) = LOG.get().filter(|log| !log.queue.is_disconnected()) else {
        return false;
    };
    IS_FINISHED.store(true, Ordering::Relaxed);

    let text = match (error, log.format) {
        (None, _) => String::new(),
        (Some(error), Format::Text) => format!("hamster: {error}\n"),
        (Some(error), Format::Json) => {
            log.render(Level::ERROR, "hamster", &error.to_string(), Map::new())
        }
    };
    let timeout = if error.is_none() && log.state().backlog.has_audit_lines() {
        AUDIT_FLUSH_TIMEOUT
    } else {
        FLUSH_TIMEOUT
    };

    let (written, flushed) = flume::bounded(1);
    if log.queue.send(Line::Last { text, written }).is_ok() {
        // If standard error is blocked, there is no other place to report that.
        let _ = flushed.recv_timeout(timeout);
    }
    true
}

/// The numbers of events since the process started.
#[derive(Clone, Default)]
pub struct Counts {
    /// Events by level and module.
    pub events: BTreeMap<(Level, String), u64>,
    /// Lines that were dropped because the queue was full or the write failed.
    pub dropped: u64,
}

impl Counts {
    fn add(&mut self, level: Level, target: &str) {
        *self.events.entry((level, target.to_owned())).or_default() += 1;
    }
}

/// Returns the numbers of events and of dropped lines since the process started.
pub fn counts() -> Counts {
    LOG.get()
        .map(|log| log.state().counts.clone())
        .unwrap_or_default()
}

enum Line {
    /// The line of an event, for which the backlog has reserved room.
    Event { text: String, lane: Lane },
    /// The last line before the process exits. It may be empty.
    Last {
        text: String,
        /// Dropped once the line is written.
        written: flume::Sender<()>,
    },
}

/// A line of the audit log that the writer thread creates itself. It bypasses the queue, so it cannot be dropped.
struct Report {
    level: Level,
    message: String,
    /// The fields of the line, as a JSON object.
    fields: Value,
}

struct EventLog {
    format: Format,
    queue: flume::Sender<Line>,
    state: Mutex<Accounting>,
}

/// The counts, the rate limiters and the backlog of the log.
#[derive(Default)]
struct Accounting {
    counts: Counts,
    /// The rate limiter of each log statement, by its module and line number.
    limiters: BTreeMap<(String, Option<u32>), RateLimiter>,
    /// The limiters of admin operations and sign-ins, by key.
    key_limiters: BTreeMap<String, RateLimiter>,
    refusals: Refusals,
    backlog: Backlog,
}

impl Accounting {
    /// Like [`RateLimiter::admit`], for an admin operation or a sign-in of a key.
    fn admit_activity(&mut self, key: &str, now: Instant) -> Option<u64> {
        if self.key_limiters.len() >= ACTIVE_KEYS_MAX && !self.key_limiters.contains_key(key) {
            self.key_limiters
                .retain(|_, limiter| now < limiter.period_ends);
        }
        let limiter = self.key_limiters.entry(key.to_owned()).or_default();
        limiter.admit(ACTIVITY_LIMIT, now)
    }

    /// Returns when the next report is due.
    fn report_at(&self) -> Option<Instant> {
        let times = [self.refusals.report_at(), self.backlog.report_at()];
        times.into_iter().flatten().min()
    }
}

/// The maximum number of lines in each period.
#[derive(Clone, Copy)]
struct RateLimit {
    lines: u32,
    period: Duration,
}

#[derive(Default)]
struct RateLimiter {
    period_ends: Instant,
    written: u32,
    suppressed: u64,
}

impl RateLimiter {
    /// Decides whether a line may be written. If so, returns the number of lines that were suppressed since the last
    /// written line. Returns `None` if this line must be suppressed too.
    fn admit(&mut self, RateLimit { lines, period }: RateLimit, now: Instant) -> Option<u64> {
        if now >= self.period_ends {
            self.period_ends = now + period;
            self.written = 0;
        }

        if self.written >= lines {
            self.suppressed += 1;
            return None;
        }
        self.written += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl EventLog {
    fn state(&self) -> MutexGuard<'_, Accounting> {
        self.state.lock()
    }

    /// Writes the queued lines, and each report when it becomes due. Blocks for as long as the queue exists.
    fn write_lines(&self, lines: &flume::Receiver<Line>, out: &mut impl Write) {
        loop {
            // No report is missed while this thread waits without a timeout. A report is scheduled only together with a
            // queued line, or while the queue is full, so the thread wakes up and sees it.
            let report_at = self.state().report_at();
            let line = match report_at {
                Some(report_at) => lines.recv_timeout(report_at - now()),
                None => lines.recv().map_err(Into::into),
            };

            match line {
                Ok(line) => self.write_line(line, out),
                Err(flume::RecvTimeoutError::Timeout) => {}
                Err(flume::RecvTimeoutError::Disconnected) => return,
            }
            self.write_reports(now(), out);
        }
    }

    fn write_line(&self, line: Line, out: &mut impl Write) {
        match line {
            Line::Event { text, lane } => {
                self.write(&text, out);
                self.state().backlog.release(&lane, text.len());
            }
            Line::Last { text, written } => {
                self.write_reports(Instant(u64::MAX), out);
                self.write(&text, out);
                drop(written);
            }
        }
    }

    fn write_reports(&self, due_by: Instant, out: &mut impl Write) {
        let mut state = self.state();
        let mut reports = state.refusals.take_reports(due_by, now());
        reports.extend(state.backlog.take_report(due_by));
        drop(state);

        for report in reports {
            let fields = report.fields.as_object().cloned().unwrap_or_default();
            self.write(
                &self.render(report.level, AUDIT, &report.message, fields),
                out,
            );
        }
    }

    fn write(&self, text: &str, out: &mut impl Write) {
        if out.write_all(text.as_bytes()).is_err() {
            self.state().counts.dropped += 1;
        }
    }

    /// Logs an event of the audit log at the level `info` or above.
    fn on_audit_event(&self, event: &Event<'_>) {
        let level = *event.metadata().level();
        let name = event.metadata().name();
        let field_bytes = match name {
            CHANGE => DETAILS_BYTES_MAX,
            REFUSAL => refusals::FIELD_BYTES,
            _ => FIELD_BYTES,
        };
        let (message, mut fields) = content_of(event, field_bytes);
        let key = fields.get("key").and_then(Value::as_str);
        let key = key.unwrap_or_default().to_owned();

        let mut state = self.state();
        state.counts.add(level, AUDIT);
        let (lane, admitted) = match name {
            // Only routine changes need a limit here. When a key makes too many other changes, the state machine slows
            // it down. Routine changes have a limiter of their own, apart from the key's other activity.
            CHANGE if fields.contains_key("routine") => {
                let admitted = state.admit_activity(&format!("{key} (buckets)"), now());
                (Lane::Activity(key), admitted)
            }
            CHANGE => (Lane::Changes(key), Some(0)),
            REFUSAL => {
                let is_example = state.refusals.count(level, &message, &fields, now());
                (Lane::Ordinary, is_example.then_some(0))
            }
            _ => {
                let admitted = state.admit_activity(&key, now());
                (Lane::Activity(key), admitted)
            }
        };
        drop(state);

        let Some(suppressed) = admitted else { return };
        note_suppressed(&mut fields, suppressed);
        self.enqueue(lane, self.render(level, AUDIT, &message, fields));
    }

    fn enqueue(&self, lane: Lane, text: String) {
        let has_room = self.state().backlog.reserve(&lane, text.len(), now());
        if !has_room || self.queue.send(Line::Event { text, lane }).is_err() {
            self.state().counts.dropped += 1;
        }
    }

    fn render(
        &self,
        level: Level,
        target: &str,
        message: &str,
        mut fields: Map<String, Value>,
    ) -> String {
        let time = format!(
            "{:.3}",
            jiff::Timestamp::from_millisecond(unix_ms().cast_signed()).unwrap_or_default()
        );

        if self.format == Format::Json {
            let head = [
                ("time", time.as_str()),
                ("level", level.as_str()),
                ("target", target),
                ("message", message),
            ];
            fields.extend(head.map(|(name, value)| (name.to_owned(), value.into())));
            return finish_line(&Value::Object(fields).to_string());
        }

        // Messages may quote a client or a peer.
        let mut line = format!(
            "{time} {level:<5} {target}: {}",
            message.replace(char::is_control, " ")
        );
        for (name, value) in fields {
            // Writing to a String can't fail.
            let _ = write!(line, " {name}={value}");
        }
        finish_line(&line)
    }
}

/// Appends the newline. Also escapes the characters that can end a line or change the direction of text on a terminal,
/// some of which JSON does not escape. Messages and fields may contain text from a client.
fn finish_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len() + 1);
    for character in text.chars() {
        let changes_layout = matches!(
            character,
            '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        );
        if changes_layout || character.is_control() {
            // Writing to a String can't fail.
            let _ = write!(line, "\\u{:04x}", u32::from(character));
        } else {
            line.push(character);
        }
    }
    line + "\n"
}

impl<S: Subscriber> Layer<S> for &'static EventLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if IS_FINISHED.load(Ordering::Relaxed) {
            return;
        }

        let bridged = event.normalized_metadata();
        let metadata = bridged.as_ref().unwrap_or(event.metadata());
        let level = *metadata.level();
        let target = metadata.target();
        if target == AUDIT && level <= Level::INFO {
            return self.on_audit_event(event);
        }
        if is_false_alarm(target, event) {
            return;
        }

        let limit = match level {
            Level::DEBUG | Level::TRACE => DEBUG_LIMIT,
            Level::WARN if !OWN_CRATES.iter().any(|name| target.starts_with(name)) => LIBRARY_LIMIT,
            _ => LIMIT,
        };
        let admitted = {
            let mut state = self.state();
            state.counts.add(level, target);
            state
                .limiters
                .entry((target.to_owned(), metadata.line()))
                .or_default()
                .admit(limit, now())
        };
        let Some(suppressed) = admitted else { return };

        let (message, mut fields) = content_of(event, FIELD_BYTES);
        note_suppressed(&mut fields, suppressed);
        self.enqueue(Lane::Ordinary, self.render(level, target, &message, fields));
    }
}

/// Whether the event is a library's warning or error that also occurs in normal operation, and should not be logged.
fn is_false_alarm(target: &str, event: &Event<'_>) -> bool {
    let message = || content_of(event, FIELD_BYTES).0;
    match target {
        // The metadata store's filters are pinned or partitioned, so they need not fit the cache as a whole.
        "lsm_tree::tree" => message().starts_with("Cache shard capacity"),
        // A call was in flight during a shutdown. If Raft stops unexpectedly, the node reports that itself.
        "openraft::raft::raft_inner" => message().ends_with("error: raft stopped"),
        _ => false,
    }
}

/// Returns an event's message and its fields, each truncated to `field_bytes`.
fn content_of(event: &Event<'_>, field_bytes: usize) -> (String, Map<String, Value>) {
    let mut message = String::new();
    let mut fields = Map::new();
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        let mut value = format!("{value:?}");
        value.truncate(value.floor_char_boundary(field_bytes));
        match field.name() {
            "message" => message = value,
            name if name.starts_with("log.") => {}
            // Numbers, booleans and quoted strings keep their types.
            name => {
                let value = serde_json::from_str(&value).unwrap_or(Value::String(value));
                fields.insert(name.to_owned(), value);
            }
        }
    });
    (message, fields)
}

fn note_suppressed(fields: &mut Map<String, Value>, suppressed: u64) {
    if suppressed > 0 {
        fields.insert("suppressed".to_owned(), suppressed.into());
    }
}

#[cfg(test)]
mod tests;
