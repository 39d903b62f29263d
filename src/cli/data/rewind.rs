//! `hamster rewind`: shows what a rewind would change, starts it, and follows it.

use std::thread::park_timeout;

use engine::io::now;
use hamster_node::admin::api::{
    AffectedKey, BucketRequest, CancelRewind, ChangeHistory, GetStatus, HistoryReport,
    HistoryRequest, PreviewRewind, RewindReport, RewindRequest, StartRewind, StatusRequest,
};
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, counted, quoted};
use s3::http::time::iso8601_seconds;
use serde::Serialize;

use crate::cli::Out;
use crate::cli::remote::{LINE_INTERVAL, POLL_INTERVAL, Remote, UNREACHABLE_TIMEOUT};
use crate::cli::values::parse_time;

/// The number of keys of each kind that a preview names, unless it is a dry run.
const EXAMPLES: usize = 5;

/// The flags of `rewind`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Bucket to restore
    bucket: String,
    /// Time to restore, such as 2027-01-02T14:00:00Z or "90m ago" [default: follow the latest rewind]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: Option<u64>,
    /// Restore only the keys with this prefix
    #[arg(long, value_name = "TEXT", requires = "to")]
    prefix: Option<String>,
    /// Change nothing, and list every key that would return, change or go
    #[arg(long, requires = "to")]
    dry_run: bool,
    /// Do not ask
    #[arg(long, requires = "to", conflicts_with = "dry_run")]
    yes: bool,
    /// Start the rewind, and do not wait for it
    #[arg(long, requires = "to", conflicts_with = "dry_run")]
    detach: bool,
    /// Stop the running rewind; what it has restored stays
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
}

/// The keys of one kind in a preview.
#[derive(Default, Serialize)]
struct Tally {
    objects: u64,
    bytes: u64,
    /// All of them in a dry run, otherwise the first few.
    keys: Vec<String>,
}

#[derive(Default, Serialize)]
struct Preview {
    returning: Tally,
    changing: Tally,
    going: Tally,
    /// By how much the history would grow.
    history_bytes: u64,
    /// The second whose state was compared.
    since_s: u64,
}

impl Tally {
    fn add(&mut self, page: Vec<AffectedKey>, keys_max: usize) {
        for affected in page {
            self.objects += 1;
            self.bytes += affected.size;
            if self.keys.len() < keys_max {
                self.keys.push(affected.key);
            }
        }
    }

    fn lines(&self, verb: &str) -> Vec<String> {
        let objects = counted(self.objects, "object");
        let mut lines = vec![format!("{objects} would {verb} ({})", bytes(self.bytes))];
        lines.extend(self.keys.iter().map(|key| format!("  {}", quoted(key))));
        let unnamed = self.objects - self.keys.len() as u64;
        if unnamed > 0 {
            lines.push(format!("  and {unnamed} more, which --dry-run lists"));
        }
        lines
    }
}

impl Preview {
    fn read(remote: &Remote, mut request: RewindRequest, keys_max: usize) -> Result<Preview> {
        let mut preview = Preview::default();
        loop {
            let page = remote.call::<PreviewRewind>(&request)?;
            preview.returning.add(page.returning, keys_max);
            preview.changing.add(page.changing, keys_max);
            preview.going.add(page.going, keys_max);
            preview.history_bytes += page.history_bytes;
            preview.since_s = page.since_s;
            request.since_s = Some(page.since_s);
            let Some(after) = page.next else {
                return Ok(preview);
            };
            request.after = after;
        }
    }

    fn objects(&self) -> u64 {
        self.returning.objects + self.changing.objects + self.going.objects
    }

    /// Returns the size that the history would need, if that exceeds its limit.
    fn excess_history(&self, history: &HistoryReport) -> Option<u64> {
        let needed = history.bytes + self.history_bytes;
        let replaces_objects = self.changing.objects + self.going.objects > 0;
        (replaces_objects && needed >= history.limit_bytes?).then_some(needed)
    }

    fn text(&self) -> String {
        let lines = [
            self.returning.lines("return"),
            self.changing.lines("change"),
            self.going.lines("be deleted"),
        ];
        lines.concat().join("\n")
    }
}

fn read_history(remote: &Remote, bucket: &str) -> Result<HistoryReport> {
    remote.call::<ChangeHistory>(&HistoryRequest {
        bucket: bucket.to_owned(),
        ..HistoryRequest::default()
    })
}

/// Runs the command.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let bucket = flags.bucket.as_str();
    if flags.cancel {
        let name = bucket.to_owned();
        let mut history = remote.call::<CancelRewind>(&BucketRequest { name })?;
        let rewind = history.rewind.take().unwrap_or_default();
        return remote.print(out, &rewind, &conclusion(&history, &rewind));
    }
    let mut history = read_history(remote, bucket)?;
    let latest = history.rewind.take();
    let Some(to_s) = flags.to else {
        let rewind = latest.ok_or_else(|| {
            Error::failed(format!(
                "the bucket {bucket} has had no rewind: give --to TIME"
            ))
        })?;
        return follow(remote, history, rewind, out);
    };
    let mut request = RewindRequest {
        bucket: bucket.to_owned(),
        to_s,
        prefix: flags.prefix.clone().unwrap_or_default(),
        ..RewindRequest::default()
    };
    if let Some(rewind) = latest
        && rewind.is_running
        && rewind.to_s == to_s
        && rewind.prefix == request.prefix
        && !flags.dry_run
    {
        return follow_unless_detached(&flags, history, rewind, out);
    }
    let keys_max = if flags.dry_run { usize::MAX } else { EXAMPLES };
    let preview = Preview::read(remote, request.clone(), keys_max)?;
    let view = s3::view_name(bucket, to_s);
    let scope = of_prefix(&request.prefix);
    if preview.objects() == 0 {
        return remote.print(
            out,
            &preview,
            &format!("no object{scope} differs from {view}"),
        );
    }
    let mut text = format!("Compared with {view}:\n{}", preview.text());
    for warning in warnings(remote, &history, to_s, &preview)? {
        text += &format!("\nwarning: {warning}");
    }
    let excess = preview.excess_history(&history);
    if flags.dry_run {
        if let Some(needed) = excess {
            text += &format!(
                "\nwarning: the history would grow to {}, beyond its limit",
                bytes(needed)
            );
        }
        return remote.print(out, &preview, &text);
    }
    remote.say(out, &text)?;
    if let Some(needed) = excess {
        return Err(Error::failed(format!(
            "cannot rewind the bucket {bucket}: its history keeps what a rewind replaces, and would \
             grow to {}. Raise its limit with `hamster history {bucket} --limit`",
            bytes(needed)
        )));
    }
    let time = iso8601_seconds(to_s);
    let question = format!("Rewind the objects{scope} in the bucket {bucket} to {time}?");
    remote.confirm(out, &preview, &question, flags.yes)?;
    request.expected = preview.objects();
    request.since_s = Some(preview.since_s);
    let rewind = remote.call::<StartRewind>(&request)?.rewind;
    follow_unless_detached(&flags, history, rewind.unwrap_or_default(), out)
}

/// Returns the reasons to think twice about a rewind.
fn warnings(
    remote: &Remote,
    history: &HistoryReport,
    to_s: u64,
    preview: &Preview,
) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    if history.misdated_to_s.is_some_and(|last_s| to_s <= last_s) {
        let warning =
            "the clock was wrong within the window, so this view may be older than its name";
        warnings.push(warning.to_owned());
    }
    let copied = preview.returning.bytes + preview.changing.bytes;
    let room = remote
        .call::<GetStatus>(&StatusRequest::default())?
        .data
        .usable_bytes;
    if copied > room {
        warnings.push(format!(
            "the copies take {}, but the cluster has room for {}",
            bytes(copied),
            bytes(room)
        ));
    }
    Ok(warnings)
}

fn follow_unless_detached(
    flags: &Flags,
    history: HistoryReport,
    rewind: RewindReport,
    out: Out<'_>,
) -> Result<()> {
    let bucket = &flags.bucket;
    let hint = format!("the rewind runs in the cluster; `hamster rewind {bucket}` follows it");
    if flags.detach {
        return flags.remote.print(out, &rewind, &hint);
    }
    flags.remote.say(out, &hint)?;
    follow(&flags.remote, history, rewind, out)
}

/// Shows the progress of a rewind until it ends. Fails unless it has restored every key.
fn follow(
    remote: &Remote,
    mut history: HistoryReport,
    mut rewind: RewindReport,
    out: Out<'_>,
) -> Result<()> {
    let mut answered_at = now();
    let mut shown_at = now();
    while rewind.is_running {
        park_timeout(POLL_INTERVAL);
        history = match read_history(remote, &history.bucket) {
            // The node may be restarting.
            Err(_) if answered_at.elapsed() < UNREACHABLE_TIMEOUT => continue,
            Err(error) => {
                return Err(Error::refused(format!(
                    "{error}; the rewind continues in the cluster"
                )));
            }
            Ok(report) => report,
        };
        answered_at = now();
        let latest = history.rewind.take();
        let same = latest.filter(|latest| latest.started_s == rewind.started_s);
        rewind = same.ok_or_else(|| {
            Error::failed(format!(
                "another command has ended the rewind: see `hamster history {}`",
                history.bucket
            ))
        })?;
        if rewind.is_running && shown_at.elapsed() >= LINE_INTERVAL {
            remote.say(out, &summary(&rewind))?;
            shown_at = now();
        }
    }
    remote.print(out, &rewind, &conclusion(&history, &rewind))?;
    if rewind.is_cancelled {
        return Err(Error::failed("the rewind was cancelled"));
    }
    if rewind.failed > 0 {
        return Err(Error::failed(format!(
            "{} could not be rewound, the last being {}. The leader's log names them all. Fix \
             the cause, and run the command again",
            counted(rewind.failed, "object"),
            rewind.error
        )));
    }
    Ok(())
}

fn of_prefix(prefix: &str) -> String {
    if prefix.is_empty() {
        String::new()
    } else {
        format!(" under {}", quoted(prefix))
    }
}

/// Describes a rewind's progress or result in one line.
pub(super) fn summary(rewind: &RewindReport) -> String {
    let done = rewind.restored + rewind.deleted + rewind.skipped + rewind.failed;
    let state = if rewind.is_running {
        format!("{done} of {} done", rewind.expected.max(done))
    } else if rewind.is_cancelled {
        "cancelled".to_owned()
    } else {
        "finished".to_owned()
    };
    let mut line = format!(
        "to {}{}, {state}: {} restored ({}), {} deleted",
        iso8601_seconds(rewind.to_s),
        of_prefix(&rewind.prefix),
        rewind.restored,
        bytes(rewind.restored_bytes),
        rewind.deleted
    );
    if rewind.skipped > 0 {
        line += &format!(
            ", {} left as clients changed them meanwhile",
            rewind.skipped
        );
    }
    if rewind.failed > 0 {
        line += &format!(", {} failed", rewind.failed);
    }
    line
}

/// Describes the result of a rewind, and how to undo it.
fn conclusion(history: &HistoryReport, rewind: &RewindReport) -> String {
    let bucket = &history.bucket;
    let summary = summary(rewind);
    let started = iso8601_seconds(rewind.started_s);
    if history
        .from_s
        .is_none_or(|from_s| rewind.started_s < from_s)
    {
        return format!(
            "rewind {summary}\nit cannot be undone: the history no longer covers {started}"
        );
    }
    let prefix = if rewind.prefix.is_empty() {
        String::new()
    } else {
        format!(" --prefix '{}'", rewind.prefix.replace('\'', r"'\''"))
    };
    format!("rewind {summary}\nto undo it: hamster rewind {bucket} --to {started}{prefix}")
}
