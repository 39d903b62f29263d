//! `hamster history`: shows and sets the window of a bucket, lists its changes, and erases parts of its history.

use hamster_node::admin::api::{
    ChangeHistory, DropHistory, DropRequest, HistoryReport, HistoryRequest, PurgeHistory,
    PurgeRequest, UsageReport,
};
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, quoted};
use s3::http::time::iso8601_seconds;

use super::{changes, rewind};
use crate::cli::Out;
use crate::cli::access::quota;
use crate::cli::cluster::status::page::Page;
use crate::cli::remote::Remote;
use crate::cli::values::{parse_time, parse_window, size_or, window_text};

/// The flags of `history`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Bucket to show or to change [default: list the buckets that have a history]
    bucket: Option<String>,
    /// How long to keep the history, such as 7d, or off
    #[arg(long, value_name = "DURATION", requires = "bucket", value_parser = parse_window)]
    window: Option<u64>,
    /// Maximum size of the history, such as 500GiB, or none. At the limit, objects cannot be replaced or deleted. The
    /// limit can be raised only on a node
    #[arg(long, value_name = "SIZE", requires = "bucket", value_parser = size_or("none"))]
    limit: Option<u64>,
    /// Erase the replaced and deleted objects with this key from the history
    #[arg(long, value_name = "KEY", requires = "bucket", conflicts_with_all = ["window", "limit"])]
    purge: Option<String>,
    /// Destroy the views after this time, and the objects that appear only in those views, such as an attacker's
    /// uploads
    #[arg(long, value_name = "TIME", requires = "bucket", value_parser = parse_time,
        conflicts_with_all = ["window", "limit", "purge"])]
    drop_after: Option<u64>,
    /// End of the span that --drop-after destroys, inclusive [default: now]
    #[arg(long, value_name = "TIME", requires = "drop_after", value_parser = parse_time)]
    drop_until: Option<u64>,
    /// List the changes with their time and caller, and suggest a rewind to just before the most likely damage
    #[arg(long, requires = "bucket", conflicts_with_all = ["window", "limit", "purge", "drop_after"])]
    changes: bool,
    #[command(flatten)]
    filter: changes::Filter,
    /// Do not ask before destroying history
    #[arg(long)]
    yes: bool,
}

/// Applies the given settings, and prints the history.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let Some(bucket) = flags.bucket else {
        let mut listing = quota::all_usage(remote)?;
        listing
            .buckets
            .retain(|usage| usage.history_bytes.is_some());
        return remote.print(out, &listing, &table(&listing.buckets));
    };

    let mut request = HistoryRequest {
        bucket: bucket.clone(),
        ..HistoryRequest::default()
    };
    let mut report = remote.call::<ChangeHistory>(&request)?;

    if flags.changes {
        return changes::run(remote, &report, &flags.filter, out);
    }

    if let Some(key) = flags.purge {
        let question = format!(
            "Permanently erase the earlier objects of {} in the bucket {bucket}?",
            quoted(&key)
        );
        remote.confirm(out, &report, &question, flags.yes)?;
        return purge(remote, bucket, key, out);
    }

    if let Some(after_s) = flags.drop_after {
        let question = question_to_drop(remote, &report, after_s, flags.drop_until)?;
        remote.confirm(out, &report, &question, flags.yes)?;
        drop_span(remote, &bucket, after_s, flags.drop_until)?;
        report = remote.call::<ChangeHistory>(&request)?;
    }

    // Shortening the window destroys history, so it needs a confirmation.
    if let Some(window_s) = flags.window
        && window_s < report.window_s
    {
        let lost = match window_s {
            0 => "all history".to_owned(),
            _ => format!("the history older than {}", window_text(window_s)),
        };
        let held = if window_s == 0 && !report.held_views.is_empty() {
            ", including the objects that an incomplete rewind has yet to restore"
        } else {
            ""
        };
        let question = format!("Destroy {lost} of the bucket {bucket}{held}?");
        remote.confirm(out, &report, &question, flags.yes)?;
        request.confirmed = true;
    }

    if flags.window.is_some() || flags.limit.is_some() {
        request.window_s = flags.window;
        request.limit_bytes = flags.limit;
        report = remote.call::<ChangeHistory>(&request)?;
    }
    remote.print(out, &report, &describe(&report))
}

/// Returns the confirmation question, which describes what dropping a span would destroy.
fn question_to_drop(
    remote: &Remote,
    report: &HistoryReport,
    after_s: u64,
    until_s: Option<u64>,
) -> Result<String> {
    let bucket = &report.bucket;
    let after = iso8601_seconds(after_s);
    let scope = if report.from_s.is_some_and(|from_s| after_s < from_s) {
        "WARNING: this span begins before the oldest view, so no earlier view would be left.\n"
    } else {
        ""
    };

    let changes = changes::describe_span(remote, bucket, after_s, until_s)?;
    let until = until_s.map_or("now".to_owned(), iso8601_seconds);
    Ok(format!(
        "{scope}The span after {after} and up to {until} has these changes:{}\nOnce the span is dropped, an object \
         that was both written and then replaced or deleted within it can never be restored. Destroy the views of \
         the bucket {bucket} in that span, and the record of who changed what?",
        if changes.is_empty() {
            " none"
        } else {
            &changes
        }
    ))
}

fn drop_span(remote: &Remote, bucket: &str, after_s: u64, until_s: Option<u64>) -> Result<()> {
    let mut request = DropRequest {
        bucket: bucket.to_owned(),
        after_s,
        until_s,
        cursor: Vec::new(),
    };
    loop {
        let report = remote.call::<DropHistory>(&request)?;
        if report.cursor.is_empty() {
            return Ok(());
        }
        request.until_s = Some(report.until_s);
        request.cursor = report.cursor;
    }
}

fn purge(remote: &Remote, bucket: String, key: String, out: Out<'_>) -> Result<()> {
    let mut request = PurgeRequest {
        bucket,
        key,
        cursor: Vec::new(),
    };

    let mut erased = 0;
    loop {
        let report = remote.call::<PurgeHistory>(&request)?;
        erased += report.erased;
        request.cursor = report.cursor;
        if request.cursor.is_empty() {
            break;
        }
    }

    let key = quoted(&request.key);
    if erased == 0 {
        return Err(Error::failed(format!(
            "nothing was erased, because the history has no earlier object of {key}. --purge needs a complete key, \
             not a prefix"
        )));
    }

    let text =
        format!("erased the history of {key}; its present object and versions, if any, remain");
    remote.print(out, &serde_json::json!({ "erased": erased }), &text)
}

fn describe(report: &HistoryReport) -> String {
    let mut page = Page::default();
    page.paragraph("window", &window_text(report.window_s));
    if let (Some(from_s), Some(to_s)) = (report.from_s, report.to_s) {
        let span = format!("{} to {}", iso8601_seconds(from_s), iso8601_seconds(to_s));
        page.paragraph("covers", &span);
        page.paragraph("newest", &report.view_name(to_s));
    }

    for span in &report.dropped_spans {
        let after = iso8601_seconds(span.after_s);
        let until = iso8601_seconds(span.until_s);
        page.paragraph("dropped", &format!("after {after} and up to {until}"));
    }
    if let Some(to_s) = report.misdated_to_s {
        let warning = format!(
            "the clock was wrong, so some views up to {} may show an earlier state",
            iso8601_seconds(to_s)
        );
        page.paragraph("warning", &warning);
    }

    let size = bytes(report.bytes);
    let size = match report.limit_bytes {
        Some(limit) => format!("{size} of at most {}", bytes(limit)),
        None if report.window_s == 0 && report.bytes > 0 => format!("{size}, being deleted"),
        None => size,
    };
    page.paragraph("size", &size);

    if let Some(rewind) = &report.rewind {
        page.paragraph("rewind", &rewind::summary(rewind));
    }
    if report.rewind.as_ref().is_some_and(|it| !it.is_running) {
        for held in &report.held_views {
            page.paragraph("held", &rewind::describe_held(&report.bucket, held));
        }
    }
    page.text
}

fn table(reports: &[UsageReport]) -> String {
    if reports.is_empty() {
        return "no bucket keeps a history: to begin, run `hamster history BUCKET --window 7d`"
            .to_owned();
    }

    let row = |usage: &UsageReport| {
        [
            usage.bucket.clone(),
            window_text(usage.history_window_s.unwrap_or(0)),
            bytes(usage.history_bytes.unwrap_or(0)),
            usage.history_limit_bytes.map_or("none".to_owned(), bytes),
        ]
    };
    let mut page = Page::default();
    page.table(
        ["bucket", "window", "size", "limit"],
        reports.iter().map(row),
    );
    page.text.trim_start().to_owned()
}
