//! `hamster trace`: prints the S3 requests of all nodes as they finish.

use std::fmt::Write;
use std::thread::park_timeout;
use std::time::Duration;

use hamster_node::admin::api::{ReadTrace, TraceRequest};
use hamster_node::error::{Error, Result, note};
use hamster_node::telemetry::trace::{Filter, TracedRequest};
use hamster_node::text::{bytes, counted};
use s3::http::time::iso8601_string;

use crate::cli::remote::Remote;
use crate::cli::values::parse_duration;
use crate::cli::{Out, write_unless_closed};

/// The interval at which the nodes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flags of `trace`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Show only requests for this bucket; repeatable
    #[arg(long, value_name = "NAME")]
    bucket: Vec<String>,
    /// Show only responses with this status, such as 404 or 5xx; repeatable
    #[arg(long, value_name = "STATUS", value_parser = parse_status, value_delimiter = ',')]
    status: Vec<u32>,
    /// Show only requests that took at least this long, such as 100ms
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    slower_than: Option<Duration>,
    /// Exit after this many requests
    #[arg(long, value_name = "N")]
    count: Option<usize>,
}

fn parse_status(text: &str) -> std::result::Result<u32, &'static str> {
    let (digits, range) = match text.strip_suffix("xx") {
        Some(class) => (class, 2..6),
        None => (text, 200..600),
    };
    digits
        .parse()
        .ok()
        .filter(|status| range.contains(status))
        .ok_or("expected a status such as 404, or a class such as 5xx")
}

/// Prints requests until Ctrl-C. Any gap in the output is reported on standard error.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let filter = Filter {
        buckets: flags.bucket,
        statuses: flags.status,
        min_duration_us: flags.slower_than.map_or(0, |time| time.as_micros() as u64),
    };
    let request = TraceRequest {
        id: engine::io::random_u64(),
        filter,
        local_only: false,
    };

    let mut response = Ok(remote.call::<ReadTrace>(&request)?);
    let mut missing = Vec::new();
    let mut requests_left = flags.count.unwrap_or(usize::MAX);
    while requests_left > 0 {
        let page = match response {
            Err(Error::Refused(cause)) => hamster_node::admin::api::TracePage {
                missing: vec![cause],
                ..Default::default()
            },
            other => other?,
        };

        if !page.started.is_empty() {
            note(format_args!(
                "tracing {} from now on",
                page.started.join(", ")
            ));
        }

        // Report each reason only when it first appears.
        for reason in &page.missing {
            if !missing.contains(reason) {
                note(format_args!("requests are missing: {reason}"));
            }
        }
        missing = page.missing;

        let mut text = String::new();
        for request in page.requests.iter().take(requests_left) {
            if remote.json {
                text.push_str(&serde_json::json!(request).to_string());
            } else {
                text.push_str(&line(request));
            }
            text.push('\n');
        }
        if !write_unless_closed(out, &text)? {
            break;
        }

        if page.dropped > 0 {
            note(format_args!(
                "{} left out, because there are too many: add a filter",
                counted(page.dropped, "request")
            ));
        }

        requests_left = requests_left.saturating_sub(page.requests.len());
        park_timeout(POLL_INTERVAL);
        response = remote.call::<ReadTrace>(&request);
    }
    Ok(())
}

fn millis(micros: u64) -> String {
    format!("{:.1}ms", micros as f64 / 1000.0)
}

fn escaped(field: &Option<String>) -> String {
    field.as_deref().unwrap_or("-").escape_debug().to_string()
}

/// Formats a request. Text from clients is escaped, so that a key cannot add lines or escape sequences.
fn line(request: &TracedRequest) -> String {
    let key = request
        .key
        .as_ref()
        .map(|key| format!("/{}", key.escape_debug()))
        .unwrap_or_default();
    let time = iso8601_string(request.ended_ms);
    let mut line = format!(
        "{} {} {} {} {}{key} {}@{} {} {}",
        time.split('T').nth(1).unwrap_or_default(),
        request.node,
        request.status,
        escaped(&request.operation),
        escaped(&request.bucket),
        escaped(&request.key_name),
        escaped(&request.client),
        bytes(request.bytes_in.max(request.bytes_out)).replace(' ', ""),
        millis(request.duration_us),
    );

    let stages = request.stages_us.unwrap_or_default();
    for (name, micros) in [
        ("auth", stages.auth),
        ("queue", stages.queue),
        ("metadata", stages.metadata),
        ("receive", stages.receive),
        ("sync", stages.sync),
        ("commit", stages.commit),
        ("send", stages.send),
    ] {
        // A shorter stage would be shown as 0.0ms.
        if micros >= 50 {
            let _ = write!(line, " {name}={}", millis(micros));
        }
    }

    if let Some(code) = &request.error {
        let _ = write!(line, " {code}");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostile_key_stays_on_its_line() {
        let text = line(&TracedRequest {
            key: Some("a\n\x1b[2J".to_owned()),
            ..TracedRequest::default()
        });
        assert!(
            text.contains(r"/a\n\u{1b}[2J ") && text.lines().count() == 1,
            "{text}"
        );
    }

    #[test]
    fn a_status_is_a_number_or_a_class() {
        assert_eq!(
            ["404", "5xx", "5", "9xx", "40xx"].map(|text| parse_status(text).ok()),
            [Some(404), Some(5), None, None, None]
        );
    }
}
