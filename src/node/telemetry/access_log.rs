//! The access log: one line per request, as text or JSON, written by one thread.
//!
//! A core formats its line and queues it for that thread. If the disk cannot keep up, lines are dropped and counted, so
//! requests are never delayed.
//!
//! Client input is escaped, so that it cannot forge a line, and truncated to the lengths below. Signatures, session
//! tokens and SSE-C keys in queries are masked. Of the headers, only the user agent, the source of a CopyObject and the
//! access key id are logged.
//!
//! The file may be renamed at any time, as by log rotation: a new file is then created at the
//! original path.

use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::stats::StatsRegistry;
use crate::data_dir::files;
use crate::error::{Error, Result};

/// The format of an access log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Space-separated fields.
    Text,
    /// A JSON object.
    Json,
    /// No access log.
    Off,
}

/// The format and destination of the access log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessLog {
    /// The format of a line.
    pub format: LogFormat,
    /// The file that lines are appended to; `None` is standard output.
    pub file: Option<std::path::PathBuf>,
}

/// Maximum number of lines queued for the writer.
const LINES_MAX: usize = 8192;
/// The size of the writer's buffer, in bytes.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum length of the user agent in a line, in bytes before escaping.
const USER_AGENT_BYTES_MAX: usize = 256;
/// Maximum length of the path, the query and other long fields in a line, each in bytes before escaping.
const TARGET_BYTES_MAX: usize = 2048;
/// Maximum length of a version id or a claimed access key id in a line, in bytes before escaping.
const ID_BYTES_MAX: usize = 128;

/// One finished request.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct Entry<'a> {
    /// When the request finished, milliseconds since 1970.
    pub unix_ms: u64,
    /// The `x-amz-request-id` of the reply.
    pub request_id: &'a str,
    /// The client's address, if known.
    pub remote: Option<SocketAddr>,
    /// The HTTP method, if the head could be parsed.
    pub method: Option<&'a str>,
    /// The path as received; empty if the head could not be parsed.
    pub path: &'a [u8],
    /// The query as received, without the question mark; empty if there is none.
    pub query: &'a [u8],
    /// The S3 operation, once it is known.
    pub operation: Option<&'a str>,
    pub bucket: Option<&'a str>,
    pub key: Option<&'a str>,
    /// The HTTP status of the reply.
    pub status: u16,
    /// The S3 error code, if the reply is an error or was aborted by one.
    pub error: Option<&'a str>,
    /// Bytes of the request body.
    pub bytes_in: u64,
    /// Bytes of the reply, its head included.
    pub bytes_out: u64,
    /// The time from the head to the last byte of the reply.
    pub duration: Duration,
    pub user_agent: Option<&'a str>,
    /// The access key id that signed the request, if the signature was verified.
    pub access_key_id: Option<&'a str>,
    /// The name of that key. For a session, it has the form `NAME/SESSION/CALLER`.
    pub key_name: Option<&'a str>,
    /// Why the request, or an object that it lists, was denied.
    pub denial: Option<&'a str>,
    /// The version that was read, written, deleted or asked for.
    pub version_id: Option<&'a str>,
    /// The source of a copy, as `bucket/key`.
    pub copy_source: Option<&'a str>,
    pub copy_source_version_id: Option<&'a str>,
    /// Whether the request asked to bypass retentions in governance mode.
    pub bypasses_governance: bool,
    /// The access key id of a signature that was not accepted.
    pub claimed_access_key_id: Option<&'a str>,
    /// The person who has obtained the credentials from an OpenID Connect provider.
    pub person: Option<&'a str>,
}

/// A core's handle to the log; cheap to clone.
#[derive(Clone)]
pub struct Logger {
    format: LogFormat,
    lines: flume::Sender<Message>,
    registry: Arc<StatsRegistry>,
}

/// A handle to the writer thread.
pub struct Writer {
    lines: flume::Sender<Message>,
    thread: std::thread::JoinHandle<()>,
}

enum Message {
    Line(String),
    Stop,
}

/// Opens the log and starts its writer thread. Returns `None` if the access log is off.
pub fn start(
    config: &AccessLog,
    registry: &Arc<StatsRegistry>,
) -> Result<Option<(Logger, Writer)>> {
    if config.format == LogFormat::Off {
        return Ok(None);
    }

    let sink = Sink::open(config.file.clone())?;
    let (lines, queue) = flume::bounded(LINES_MAX);
    let thread = engine::io::spawn_thread("access-log", move || write_lines(&queue, sink))
        .map_err(|error| {
            Error::refused(format!(
                "cannot start a thread ({error}): raise `ulimit -u`"
            ))
        })?;

    let logger = Logger {
        format: config.format,
        lines: lines.clone(),
        registry: Arc::clone(registry),
    };
    Ok(Some((logger, Writer { lines, thread })))
}

/// Writes lines until told to stop. Flushes whenever the queue is empty.
fn write_lines(queue: &flume::Receiver<Message>, mut sink: Sink) {
    while let Ok(Message::Line(line)) = queue.recv() {
        sink.write(&line);
        for message in queue.try_iter() {
            match message {
                Message::Line(line) => sink.write(&line),
                Message::Stop => {
                    sink.flush();
                    return;
                }
            }
        }
        sink.flush();
    }
}

impl Logger {
    /// Queues a line for the writer. If the queue is full, drops the line and counts it.
    pub fn log(&self, entry: &Entry<'_>) {
        let line = match self.format {
            LogFormat::Json => json(entry),
            LogFormat::Text | LogFormat::Off => text(entry),
        };
        if self.lines.try_send(Message::Line(line)).is_err() {
            self.registry.count_access_log_dropped();
        }
    }
}

impl Writer {
    /// Writes the queued lines and stops the thread.
    pub fn finish(self) {
        // An error means that the thread has already exited.
        if self.lines.send(Message::Stop).is_ok() {
            let _ = self.thread.join();
        }
    }
}

/// Formats a text line, with `-` for missing values: `time request-id remote method operation bucket "key" status error
/// in out µs access-key "user agent" "target" key-name "denial" version "copy source" source-version bypass
/// claimed-access-key "person"`.
fn text(entry: &Entry<'_>) -> String {
    let mut line = String::with_capacity(320);

    // Writing to a String can't fail.
    let _ = write!(line, "{} {} ", time(entry.unix_ms), entry.request_id);
    let _ = match entry.remote {
        Some(remote) => write!(line, "{remote} "),
        None => write!(line, "- "),
    };

    for word in [entry.method, entry.operation, entry.bucket] {
        push_word(&mut line, word);
        line.push(' ');
    }
    push_quoted(
        &mut line,
        entry.key.map(|key| truncate(key, TARGET_BYTES_MAX)),
    );

    let micros = entry.duration.as_micros();
    let _ = write!(line, " {} {} ", entry.status, entry.error.unwrap_or("-"));
    let _ = write!(line, "{} {} {micros} ", entry.bytes_in, entry.bytes_out);

    push_word(
        &mut line,
        entry
            .access_key_id
            .map(|id| truncate(id, USER_AGENT_BYTES_MAX)),
    );
    line.push(' ');
    push_quoted(
        &mut line,
        entry
            .user_agent
            .map(|agent| truncate(agent, USER_AGENT_BYTES_MAX)),
    );
    line.push(' ');
    push_quoted(&mut line, target(entry).as_deref());

    line.push(' ');
    push_word(
        &mut line,
        entry.key_name.map(|name| truncate(name, TARGET_BYTES_MAX)),
    );
    line.push(' ');
    push_quoted(
        &mut line,
        entry
            .denial
            .map(|denial| truncate(denial, TARGET_BYTES_MAX)),
    );

    line.push(' ');
    push_word(&mut line, entry.version_id.map(truncate_id));
    line.push(' ');
    push_quoted(&mut line, entry.copy_source);
    let bypass = entry.bypasses_governance.then_some("bypass-governance");
    for word in [
        entry.copy_source_version_id,
        bypass,
        entry.claimed_access_key_id,
    ] {
        line.push(' ');
        push_word(&mut line, word.map(truncate_id));
    }

    line.push(' ');
    push_quoted(&mut line, entry.person);
    line.push('\n');
    line
}

fn json(entry: &Entry<'_>) -> String {
    #[derive(Serialize)]
    struct Line<'a> {
        time: String,
        request_id: &'a str,
        remote: Option<SocketAddr>,
        method: Option<&'a str>,
        operation: Option<&'a str>,
        bucket: Option<&'a str>,
        key: Option<&'a str>,
        status: u16,
        error: Option<&'a str>,
        bytes_in: u64,
        bytes_out: u64,
        duration_us: u64,
        access_key_id: Option<&'a str>,
        user_agent: Option<&'a str>,
        target: Option<String>,
        key_name: Option<&'a str>,
        denial: Option<&'a str>,
        version_id: Option<&'a str>,
        copy_source: Option<&'a str>,
        copy_source_version_id: Option<&'a str>,
        bypass_governance: bool,
        claimed_access_key_id: Option<&'a str>,
        person: Option<&'a str>,
    }

    let line = Line {
        time: time(entry.unix_ms),
        request_id: entry.request_id,
        remote: entry.remote,
        method: entry.method,
        operation: entry.operation,
        bucket: entry.bucket,
        key: entry.key.map(|key| truncate(key, TARGET_BYTES_MAX)),
        status: entry.status,
        error: entry.error,
        bytes_in: entry.bytes_in,
        bytes_out: entry.bytes_out,
        duration_us: u64::try_from(entry.duration.as_micros()).unwrap_or(u64::MAX),
        access_key_id: entry.access_key_id,
        user_agent: entry
            .user_agent
            .map(|agent| truncate(agent, USER_AGENT_BYTES_MAX)),
        target: target(entry),
        key_name: entry.key_name.map(|name| truncate(name, TARGET_BYTES_MAX)),
        denial: entry
            .denial
            .map(|denial| truncate(denial, TARGET_BYTES_MAX)),
        version_id: entry.version_id.map(truncate_id),
        copy_source: entry.copy_source,
        copy_source_version_id: entry.copy_source_version_id.map(truncate_id),
        bypass_governance: entry.bypasses_governance,
        claimed_access_key_id: entry.claimed_access_key_id.map(truncate_id),
        person: entry.person,
    };

    let json = serde_json::to_string(&line).unwrap_or_default();
    let mut text = String::with_capacity(json.len() + 1);
    // Escaping can ignore the structure: characters beyond ASCII appear only inside strings, where JSON allows any
    // character to be escaped.
    for character in json.chars() {
        if needs_escape(character) {
            let _ = write!(text, "\\u{:04x}", u32::from(character));
        } else {
            text.push(character);
        }
    }
    text.push('\n');
    text
}

/// Whether a character can end a line, control a terminal, or change the direction of text. All
/// such code points have at most four hexadecimal digits.
fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns the request target, truncated and masked for the log.
fn target(entry: &Entry<'_>) -> Option<String> {
    if entry.path.is_empty() {
        return None;
    }

    let mut text = truncate_target(entry.path);
    if !entry.query.is_empty() {
        push_masked_query(&truncate_target(entry.query), &mut text);
    }
    Some(text)
}

fn truncate_target(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TARGET_BYTES_MAX)]).into_owned()
}

fn time(unix_ms: u64) -> String {
    let timestamp = i64::try_from(unix_ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    timestamp.map_or("-".to_owned(), |timestamp| format!("{timestamp:.3}"))
}

/// Truncates a text to at most `bytes_max` bytes, at a character boundary.
fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

fn truncate_id(id: &str) -> &str {
    truncate(id, ID_BYTES_MAX)
}

/// Appends a field, and quotes it unless it is a plain word. Even a bucket name may need quotes, because it is logged
/// without having been validated.
fn push_word(line: &mut String, word: Option<&str>) {
    match word {
        Some(word) if is_plain_word(word) => line.push_str(word),
        word => push_quoted(line, word),
    }
}

fn is_plain_word(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'"')
}

/// Appends a quoted field, escaped so that it cannot end the quotes or the line, or change the
/// direction of text.
fn push_quoted(line: &mut String, text: Option<&str>) {
    let Some(text) = text else {
        line.push('-');
        return;
    };

    line.push('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => {
                line.push('\\');
                line.push(character);
            }
            _ if needs_escape(character) => {
                let _ = write!(line, "{}", character.escape_unicode());
            }
            _ => line.push(character),
        }
    }
    line.push('"');
}

/// Appends a query, and masks its signature, its session token and its SSE-C keys, even if their parameter names are
/// percent-encoded.
fn push_masked_query(query: &str, out: &mut String) {
    for (index, pair) in query.split('&').enumerate() {
        out.push(if index == 0 { '?' } else { '&' });
        match pair.split_once('=') {
            Some((name, _)) if is_secret(name) => {
                out.push_str(name);
                out.push_str("=***");
            }
            _ => out.push_str(pair),
        }
    }
}

fn is_secret(name: &str) -> bool {
    let mut decoded = Vec::with_capacity(name.len());
    let mut rest = name.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        if first == b'%'
            && let Some(digits) = tail.get(..2)
            && let Ok(digits) = std::str::from_utf8(digits)
            && let Ok(byte) = u8::from_str_radix(digits, 16)
        {
            decoded.push(byte.to_ascii_lowercase());
            rest = &tail[2..];
        } else {
            decoded.push(first.to_ascii_lowercase());
            rest = tail;
        }
    }

    matches!(
        decoded.as_slice(),
        b"x-amz-signature"
            | b"x-amz-security-token"
            | b"signature"
            | b"webidentitytoken"
            | b"x-amz-server-side-encryption-customer-key"
            | b"x-amz-copy-source-server-side-encryption-customer-key"
    )
}

/// The destination of lines.
struct Sink {
    path: Option<PathBuf>,
    file: BufWriter<Box<dyn Write + Send>>,
    inode: u64,
    failed: bool,
}

impl Sink {
    fn open(path: Option<PathBuf>) -> Result<Self> {
        let (file, inode): (Box<dyn Write + Send>, u64) = match &path {
            None => (Box::new(io::stdout()), 0),
            Some(path) => {
                let (file, inode) =
                    append(path).map_err(|error| files::cannot("append to", path, &error))?;
                (Box::new(file), inode)
            }
        };
        Ok(Self {
            path,
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            inode,
            failed: false,
        })
    }

    fn write(&mut self, line: &str) {
        let written = self.file.write_all(line.as_bytes());
        self.report(written);
    }

    /// Flushes to the operating system, and opens a new file if the old one was renamed.
    fn flush(&mut self) {
        let flushed = self.file.flush();
        self.report(flushed);

        let Some(path) = &self.path else {
            return;
        };
        if std::fs::metadata(path).is_ok_and(|meta| meta.ino() == self.inode) {
            return;
        }
        if let Ok((file, inode)) = append(path) {
            self.file = BufWriter::with_capacity(BUFFER_BYTES, Box::new(file));
            self.inode = inode;
        }
    }

    /// Logs a write error, but only the first of a series of consecutive errors.
    fn report(&mut self, result: io::Result<()>) {
        match result {
            Ok(()) => self.failed = false,
            Err(error) if !self.failed => {
                self.failed = true;
                tracing::error!("cannot write the access log, so its lines may be lost: {error}");
            }
            Err(_) => {}
        }
    }
}

fn append(path: &Path) -> io::Result<(File, u64)> {
    // Object keys may be private, so only the owner and the group that collects logs may read the file.
    let file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o640)
        .open(path)?;
    let inode = file.metadata()?.ino();
    Ok((file, inode))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(target: &str) -> Entry<'_> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Entry {
            unix_ms: 1_700_000_000_123,
            request_id: "RID",
            remote: Some("127.0.0.1:5".parse().unwrap()),
            method: Some("GET"),
            path: path.as_bytes(),
            query: query.as_bytes(),
            operation: Some("GetObject"),
            bucket: Some("b"),
            key: Some("a \"key\"\n\u{202e}é"),
            status: 200,
            error: None,
            bytes_in: 0,
            bytes_out: 5,
            duration: Duration::from_micros(120),
            user_agent: Some("curl"),
            access_key_id: None,
            key_name: None,
            denial: None,
            version_id: None,
            copy_source: None,
            copy_source_version_id: None,
            bypasses_governance: false,
            claimed_access_key_id: None,
            person: None,
        }
    }

    #[test]
    fn a_text_line_has_its_words_in_order_and_no_line_can_be_forged() {
        assert_eq!(
            text(&entry("/b/k")),
            "2023-11-14T22:13:20.123Z RID 127.0.0.1:5 GET GetObject b \"a \
             \\\"key\\\"\\u{a}\\u{202e}é\" 200 - 0 5 120 - \"curl\" \"/b/k\" - - - - - - - -\n"
        );
    }

    #[test]
    fn an_invalid_bucket_name_is_quoted() {
        let line = text(&Entry {
            bucket: Some("a b\n"),
            ..entry("/")
        });
        assert!(line.contains(" GetObject \"a b\\u{a}\" "), "{line}");
    }

    #[test]
    fn a_request_that_could_not_be_read_has_dashes() {
        let unread = Entry {
            remote: None,
            method: None,
            path: b"",
            operation: None,
            bucket: None,
            key: None,
            status: 400,
            error: Some("BadRequest"),
            user_agent: None,
            ..entry("")
        };
        assert_eq!(
            text(&unread),
            "2023-11-14T22:13:20.123Z RID - - - - - 400 BadRequest 0 5 120 - - - - - - - - - - -\n"
        );
    }

    #[test]
    fn a_json_line_is_one_line_and_reads_back() {
        let line = json(&entry("/b/k?x=1"));
        assert_eq!(line.matches('\n').count(), 1);
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["key"], "a \"key\"\n\u{202e}é");
        assert_eq!(value["target"], "/b/k?x=1");
        assert_eq!(value["duration_us"], 120);
        assert_eq!(value["access_key_id"], serde_json::Value::Null);
    }

    #[test]
    fn client_input_cannot_end_a_line_or_a_field_or_control_a_terminal() {
        let bad = "a\" 200 - 0\r\n2026 \
             \u{1b}[2K\u{7f}\u{85}\u{9b}\u{2028}\u{2029}\u{202e}\u{200f}\u{61c}\\";
        let target = format!("/{bad}?{bad}");
        let entry = Entry {
            bucket: Some(bad),
            key: Some(bad),
            user_agent: Some(bad),
            method: Some(bad),
            denial: Some(bad),
            version_id: Some(bad),
            copy_source: Some(bad),
            copy_source_version_id: Some(bad),
            claimed_access_key_id: Some(bad),
            person: Some(bad),
            operation: None,
            ..entry(&target)
        };
        for line in [text(&entry), json(&entry)] {
            let inner = line.strip_suffix('\n').unwrap();
            assert!(!inner.chars().any(needs_escape), "{line:?}");
        }
        let line = text(&entry);
        // Fields are separated by spaces outside quotes.
        let mut quoted = false;
        let mut escaped = false;
        let mut words = 1;
        for character in line.trim_end().chars() {
            words += usize::from(character == ' ' && !quoted);
            quoted ^= character == '"' && !escaped;
            escaped = character == '\\' && !escaped;
        }
        assert_eq!((words, quoted), (23, false), "{line}");
        let value: serde_json::Value = serde_json::from_str(&json(&entry)).unwrap();
        assert_eq!(
            (&value["key"], &value["user_agent"]),
            (&bad.into(), &bad.into())
        );
    }

    #[test]
    fn signatures_and_tokens_are_masked_however_they_are_spelled() {
        for (given, shown) in [
            (
                "/b/k?X-Amz-Signature=abc&x=1",
                "/b/k?X-Amz-Signature=***&x=1",
            ),
            ("/k?x-amz%2dsignature=abc", "/k?x-amz%2dsignature=***"),
            (
                "/k?AWSAccessKeyId=A&Signature=abc%3D",
                "/k?AWSAccessKeyId=A&Signature=***",
            ),
            ("/k?X-Amz-Security-Token=t", "/k?X-Amz-Security-Token=***"),
            (
                "/k?%58-Amz-Signature=a=b&Signature=c&signature=d",
                "/k?%58-Amz-Signature=***&Signature=***&signature=***",
            ),
            ("/signature=1", "/signature=1"),
            ("/k?%=1&%é=2", "/k?%=1&%é=2"),
        ] {
            assert_eq!(target(&entry(given)).unwrap(), shown);
        }
    }

    #[test]
    fn long_fields_are_truncated_at_character_boundaries() {
        let long = "é".repeat(5000);
        assert!(text(&entry(&long)).len() < 2 * TARGET_BYTES_MAX);
        assert_eq!(truncate("éé", 3), "é");
    }

    #[test]
    fn lines_reach_the_file_and_a_renamed_one_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let config = AccessLog {
            format: LogFormat::Text,
            file: Some(path.clone()),
        };
        let mut sink = Sink::open(config.file.clone()).unwrap();
        sink.write("one\n");
        sink.flush();
        std::fs::rename(&path, dir.path().join("old")).unwrap();
        sink.flush();
        sink.write("two\n");
        sink.flush();
        assert_eq!(
            std::fs::read_to_string(dir.path().join("old")).unwrap(),
            "one\n"
        );
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "two\n");

        let registry = StatsRegistry::new(1);
        let (logger, writer) = start(&config, &registry).unwrap().unwrap();
        logger.log(&entry("/b/k"));
        writer.finish();
        assert!(
            std::fs::read_to_string(&path)
                .unwrap()
                .contains("GetObject")
        );
        logger.log(&entry("/b/k"));
        assert_eq!(registry.access_log_dropped(), 1);
    }
}
