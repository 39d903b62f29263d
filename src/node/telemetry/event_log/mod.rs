//! The event log: a `tracing` subscriber that writes one line per event to standard error, as text
//! or JSON.
//!
//! Guarantees: a thread that logs never waits for I/O; a writer thread does the I/O, and lines that
//! do not fit its queue are dropped and counted. Each log statement has a rate limit, and its next
//! line says how many were suppressed. Every event that passes the filter is counted, whether or
//! not it is written.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::io::Write;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use engine::io::{Instant, now, spawn_thread, unix_ms};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_log::{AsLog, LogTracer, NormalizeEvent};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::error::{Error, Result};

/// Maximum number of lines that wait for the writer.
const QUEUE_LINES: usize = 1024;
/// Maximum length of a message or a field, bytes.
const FIELD_BYTES: usize = 2048;
/// How long process exit waits for the writer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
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
/// The target of the lines that record admin operations. At the level `info` they have no rate
/// limit.
pub const AUDIT: &str = "hamster::audit";

static LOG: OnceLock<EventLog> = OnceLock::new();
/// Whether the last line is written. The threads that still run fail as the process ends, and their
/// errors would hide the cause.
static IS_FINISHED: AtomicBool = AtomicBool::new(false);

/// The number of panics that have failed only one call.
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
/// An item is neither a level nor such a pair.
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
    // openraft warns of every message that fails or arrives late, even to a member that has yet to
    // start, and prints its internal types. The node logs the causes itself.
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
/// No thread can be started.
pub fn start(settings: &Settings) -> Result<()> {
    let (queue, lines) = flume::bounded(QUEUE_LINES);
    let log = EventLog {
        format: settings.format,
        queue,
        state: Mutex::default(),
    };
    if LOG.set(log).is_err() {
        return Ok(());
    }
    let write = move || {
        for line in lines {
            if std::io::stderr().write_all(line.text.as_bytes()).is_err() {
                LOG.wait().state().counts.dropped += 1;
            }
        }
    };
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

/// Writes the queued lines, and then the error with which the process ends. Waits for at most two
/// seconds. Returns false, and writes nothing, if the log was not started.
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
    let (written, flushed) = flume::bounded(1);
    let line = Line {
        text,
        _written: Some(written),
    };
    if log.queue.send_timeout(line, FLUSH_TIMEOUT).is_ok() {
        // If standard error is blocked, there is no other place to report that.
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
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

/// See [`Counts`].
pub fn counts() -> Counts {
    LOG.get()
        .map(|log| log.state().counts.clone())
        .unwrap_or_default()
}

struct Line {
    text: String,
    /// Dropped once the line is written.
    _written: Option<flume::Sender<()>>,
}

struct EventLog {
    format: Format,
    queue: flume::Sender<Line>,
    state: Mutex<Accounting>,
}

/// What has been logged and suppressed so far.
#[derive(Default)]
struct Accounting {
    counts: Counts,
    /// By module and line of the log statement.
    limiters: BTreeMap<(String, Option<u32>), RateLimiter>,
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
    /// Returns the number of lines suppressed since the last written line, or `None` to suppress
    /// this line too.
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

/// Adds the newline, and escapes the characters that JSON leaves alone although they end a line or
/// change its direction on a terminal. Messages and fields may quote a client.
fn finish_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len() + 1);
    for character in text.chars() {
        let changes_layout = matches!(character, '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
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
        let limit = match level {
            Level::DEBUG | Level::TRACE => DEBUG_LIMIT,
            Level::WARN if !OWN_CRATES.iter().any(|name| target.starts_with(name)) => LIBRARY_LIMIT,
            _ if target == AUDIT => RateLimit {
                lines: u32::MAX,
                ..LIMIT
            },
            _ => LIMIT,
        };
        let admitted = {
            let mut state = self.state();
            *state
                .counts
                .events
                .entry((level, target.to_owned()))
                .or_default() += 1;
            state
                .limiters
                .entry((target.to_owned(), metadata.line()))
                .or_default()
                .admit(limit, now())
        };
        let Some(suppressed) = admitted else { return };
        let mut message = String::new();
        let mut fields = Map::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let mut value = format!("{value:?}");
            value.truncate(value.floor_char_boundary(FIELD_BYTES));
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
        if suppressed > 0 {
            fields.insert("suppressed".to_owned(), suppressed.into());
        }
        let line = Line {
            text: self.render(level, target, &message, fields),
            _written: None,
        };
        if self.queue.try_send(line).is_err() {
            self.state().counts.dropped += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `events` with a writer that never reads the queue; returns the queued lines and the
    /// counts.
    fn logged(
        format: Format,
        filter: &str,
        capacity: usize,
        events: impl FnOnce(),
    ) -> (Vec<String>, Counts) {
        let (queue, lines) = flume::bounded(capacity);
        let log: &EventLog = Box::leak(Box::new(EventLog {
            format,
            queue,
            state: Mutex::default(),
        }));
        let subscriber = tracing_subscriber::registry()
            .with(log)
            .with(parse_filter(filter).unwrap());
        tracing::subscriber::with_default(subscriber, events);
        (
            lines.drain().map(|line| line.text).collect(),
            log.state().counts.clone(),
        )
    }

    #[test]
    fn a_field_cannot_end_its_line_or_reverse_it() {
        for format in [Format::Text, Format::Json] {
            let arguments = "{\"name\":\"\u{85}\u{2028}\u{202e}\u{7f}é\"}";
            let (lines, _) = logged(format, "info", 4, || tracing::warn!(%arguments, "event"));
            assert!(
                lines[0].contains(r#"{"name":"\u0085\u2028\u202e\u007fé"}"#),
                "{}",
                lines[0]
            );
        }
    }

    #[test]
    fn an_event_is_one_line_with_time_level_and_fields() {
        let event = || tracing::warn!(target: "s3", count = 3, "a\nb");
        assert!(logged(Format::Text, "info", 9, event).0[0].ends_with("Z WARN  s3: a b count=3\n"));
        let json: Value =
            serde_json::from_str(&logged(Format::Json, "info", 9, event).0[0]).unwrap();
        assert!(
            json["level"] == "WARN" && json["message"] == "a\nb" && json["count"] == 3,
            "{json}"
        );
        assert!(
            json["time"]
                .as_str()
                .unwrap()
                .parse::<jiff::Timestamp>()
                .is_ok()
        );
    }

    #[test]
    fn libraries_log_only_warnings_unless_the_filter_names_them() {
        let events = || {
            tracing::info!(target: "raft::consensus::node", "own");
            tracing::info!(target: "openraft::core", "chatter");
            let record = tracing_log::log::Record::builder()
                .target("fjall")
                .level(Level::WARN.as_log())
                .build();
            tracing_log::format_trace(&record).unwrap();
        };
        for (filter, lines) in [
            ("info", 2),
            ("openraft=info", 3),
            ("raft=warn", 1),
            ("error", 0),
        ] {
            assert_eq!(
                logged(Format::Text, filter, 9, events).0.len(),
                lines,
                "{filter}"
            );
        }
        assert!(parse_filter("verbose").is_err() && parse_filter("raft=loud").is_err());
    }

    #[test]
    fn openraft_logs_only_errors_unless_the_filter_names_it() {
        let events = || {
            tracing::warn!(target: "openraft::core::heartbeat::worker", "no heartbeat");
            tracing::error!(target: "openraft::core::raft_core", "storage error");
        };
        assert_eq!(logged(Format::Text, "debug", 9, events).0.len(), 1);
        assert_eq!(logged(Format::Text, "openraft=warn", 9, events).0.len(), 2);
    }

    #[test]
    fn a_flood_or_a_blocked_writer_drops_lines_without_blocking() {
        let (lines, counts) = logged(Format::Text, "info", 5, || {
            (0..100).for_each(|_| tracing::error!("again"))
        });
        assert_eq!(
            (lines.len(), counts.dropped, counts.events.values().sum()),
            (5, 15, 100u64)
        );
        let mut limiter = RateLimiter::default();
        let admitted = [0, 1, 2, 600]
            .map(|at| limiter.admit(LIBRARY_LIMIT, Instant(0) + Duration::from_secs(at)));
        assert_eq!(admitted, [Some(0), None, None, Some(2)]);
    }
}
