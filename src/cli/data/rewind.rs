//! `hamster rewind`: shows what a rewind would change, starts it, and follows it.
//!
//! A rewind restores objects from a *view*, which shows the bucket as it was at one second. Until the rewind has
//! restored every key, the view is *held*: the history that it needs does not expire. An operator can *give up* an
//! incomplete rewind, which releases its view.

use std::io::IsTerminal;
use std::thread::park_timeout;

use engine::io::now;
use hamster_node::admin::api::{
    AffectedKey, CancelRequest, CancelRewind, ChangeHistory, ChangedSetting, HeldViewReport,
    HistoryReport, HistoryRequest, PreviewRewind, RewindReport, RewindRequest, SkippedKey,
    StartRewind,
};
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, counted, quoted};
use s3::http::time::iso8601_seconds;
use serde::Serialize;

use crate::cli::Out;
use crate::cli::remote::{LINE_INTERVAL, POLL_INTERVAL, Remote, UNREACHABLE_TIMEOUT};
use crate::cli::values::parse_time;

/// The number of keys of each kind that a preview lists. A dry run lists all of them.
const EXAMPLES: usize = 5;

/// The flags of `rewind`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Bucket to restore
    bucket: String,
    /// Time to rewind to, such as 2027-01-02T14:00:00Z or "90m ago" [default: show the progress of the latest rewind]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: Option<u64>,
    /// Restore only the keys with this prefix
    #[arg(long, value_name = "TEXT", requires = "to")]
    prefix: Option<String>,
    /// Restore only the objects that were deleted or replaced, and keep those that were added later
    #[arg(long, requires = "to")]
    keep_new: bool,
    /// Change nothing, and list every key that would be brought back, changed or deleted
    #[arg(long, requires = "to")]
    dry_run: bool,
    /// Do not ask for confirmation. This does not imply --accept-settings
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    /// Proceed even if settings that have changed since then would lock, expire or replicate the restored objects
    #[arg(long, requires = "to", conflicts_with = "dry_run")]
    accept_settings: bool,
    /// Start the rewind, and do not wait for it
    #[arg(long, requires = "to", conflicts_with = "dry_run")]
    detach: bool,
    /// Stop the running rewind; the objects that it has restored stay. An incomplete rewind keeps its history from
    /// expiring: to release that history, repeat this on a node, or add --yes there
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
}

/// The totals for one kind of change in a preview.
#[derive(Default, Serialize)]
struct Tally {
    objects: u64,
    bytes: u64,
    /// All keys in a dry run, and otherwise the first few.
    keys: Vec<String>,
}

#[derive(Default, Serialize)]
struct Preview {
    returning: Tally,
    changing: Tally,
    going: Tally,
    /// The keys that clients have changed since the preview began.
    skipped: Vec<SkippedKey>,
    settings: Vec<ChangedSetting>,
    #[serde(skip)]
    settings_ms: u64,
    obstacles: Vec<String>,
    warnings: Vec<String>,
    /// The number of bytes by which the history would grow.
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
            // A node of version 0.4 would ignore the option, and delete the new objects.
            if request.keeps_new && page.totals.is_none() {
                return Err(Error::failed(
                    "cannot rewind with --keep-new, because the node runs an older version: upgrade all nodes first",
                ));
            }

            preview.returning.add(page.returning, keys_max);
            preview.changing.add(page.changing, keys_max);
            preview.going.add(page.going, keys_max);
            preview.skipped.extend(page.skipped);
            preview.history_bytes += page.history_bytes;

            let Some(after) = page.next else {
                return Ok(Preview {
                    since_s: page.since_s,
                    settings: page.settings,
                    settings_ms: page.settings_ms,
                    obstacles: page.obstacles,
                    warnings: page.warnings,
                    ..preview
                });
            };
            request.after = after;
            request.since_s = Some(page.since_s);
            request.totals = page.totals;
        }
    }

    fn objects(&self) -> u64 {
        self.returning.objects + self.changing.objects + self.going.objects
    }

    fn has_hazards(&self) -> bool {
        self.settings.iter().any(|setting| setting.hazard.is_some())
    }

    fn text(&self) -> String {
        let mut lines = [
            self.returning.lines("return"),
            self.changing.lines("change"),
            self.going.lines("be deleted"),
        ]
        .concat();

        lines.extend(self.lines_of_settings());

        if let Some(first) = self.skipped.first() {
            lines.push(format!(
                "warning: {} is changing objects right now, and a rewind skips those objects. Stop that client first",
                first.caller
            ));
        }
        lines.extend(self.warnings.iter().map(|it| format!("warning: {it}")));
        lines.join("\n")
    }

    fn lines_of_settings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.settings.is_empty() {
            lines.push(
                "A rewind does not restore settings. These settings changed after that time, or after the \
                 objects were written:"
                    .to_owned(),
            );
        }
        for changed in &self.settings {
            let time = iso8601_seconds(changed.changed_s);
            lines.push(format!(
                "  {}, at {time} by {}",
                changed.setting, changed.caller
            ));
            lines.extend(changed.hazard.iter().map(|it| format!("    WARNING: {it}")));
        }
        lines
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
    let mut history = read_history(remote, bucket)?;
    if flags.cancel {
        return cancel(&flags, history, out);
    }

    let latest = history.rewind.take();
    let Some(to_s) = flags.to else {
        let rewind = latest.ok_or_else(|| {
            Error::failed(format!(
                "the bucket {bucket} has had no rewind: give --to TIME. To find the time, run \
                 `hamster history {bucket} --changes`"
            ))
        })?;
        return follow(remote, history, rewind, out);
    };

    let request = RewindRequest {
        bucket: bucket.to_owned(),
        to_s,
        prefix: flags.prefix.clone().unwrap_or_default(),
        keeps_new: flags.keep_new,
        ..RewindRequest::default()
    };

    // If the same rewind is already running, follow it instead of starting another.
    if let Some(rewind) = latest
        && rewind.is_running
        && rewind.to_s == to_s
        && rewind.prefix == request.prefix
        && rewind.keeps_new == request.keeps_new
        && !flags.dry_run
    {
        return follow_unless_detached(&flags, history, rewind, out);
    }
    preview_and_start(&flags, &history, request, out)
}

/// Shows what a rewind would do, asks, and starts it.
fn preview_and_start(
    flags: &Flags,
    history: &HistoryReport,
    mut request: RewindRequest,
    out: Out<'_>,
) -> Result<()> {
    let remote = &flags.remote;
    let bucket = flags.bucket.as_str();
    let keys_max = if flags.dry_run { usize::MAX } else { EXAMPLES };
    let preview = Preview::read(remote, request.clone(), keys_max)?;
    let view = history.view_name(request.to_s);
    let scope = of_prefix(&request.prefix);

    // A held view is released only when a rewind to that view succeeds. So if this rewind would release one, run it
    // even if no object differs.
    let is_held = |held: &HeldViewReport| {
        held.to_s == request.to_s && held.prefix.starts_with(&request.prefix)
    };
    let releases_view = !flags.dry_run && history.held_views.iter().any(is_held);
    if preview.objects() == 0 && preview.skipped.is_empty() && !releases_view {
        // An attacker may have changed only settings, such as the bucket's policy, so list those changes.
        let mut lines = vec![format!("no object{scope} differs from {view}")];
        lines.extend(preview.lines_of_settings());
        return remote.print(out, &preview, &lines.join("\n"));
    }

    let mut text = format!("Compared with {view}:\n{}", preview.text());
    if flags.dry_run {
        for obstacle in &preview.obstacles {
            text += &format!("\nThe rewind would fail: {obstacle}");
        }
        return remote.print(out, &preview, &text);
    }

    remote.say(out, &text)?;
    if !preview.obstacles.is_empty() {
        return Err(Error::failed(format!(
            "cannot rewind the bucket {bucket}, so nothing was changed: {}",
            preview.obstacles.join(". Also, ")
        )));
    }

    if preview.has_hazards() && !flags.accept_settings {
        if flags.yes || !std::io::stdin().is_terminal() {
            return Err(Error::failed(
                "nothing was changed, because changed settings would lock, expire or replicate \
                 the restored objects: change them back, or pass --accept-settings",
            ));
        }
        let question = "Restore the objects under these settings?";
        remote.confirm(out, &preview, question, flags.accept_settings)?;
    }

    let time = iso8601_seconds(request.to_s);
    let question = format!("Rewind the objects{scope} in the bucket {bucket} to {time}?");
    remote.confirm(out, &preview, &question, flags.yes)?;

    request.expected = preview.objects();
    request.since_s = Some(preview.since_s);
    request.accepted_settings_ms = preview.settings_ms;
    let mut history = remote.call::<StartRewind>(&request)?;
    let rewind = history.rewind.take().unwrap_or_default();
    follow_unless_detached(flags, history, rewind, out)
}

/// Stops the running rewind. If none is running, or with `--yes` on a node, also releases the views that incomplete
/// rewinds hold.
fn cancel(flags: &Flags, mut history: HistoryReport, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let mut request = CancelRequest {
        name: flags.bucket.clone(),
        gives_up: false,
    };
    let is_running = history.rewind.as_ref().is_some_and(|it| it.is_running);
    if is_running || history.held_views.is_empty() {
        history = remote.call::<CancelRewind>(&request)?;
    }

    // Stopping a rewind is urgent and harmless, so it happens before any question. Releasing views destroys history,
    // and needs a confirmation.
    let is_on_node = remote.connection.endpoint.is_none();
    let may_give_up = !is_running || (is_on_node && flags.yes);
    let mut loss = String::new();
    if may_give_up && !history.held_views.is_empty() {
        // Only a command that runs on a node may release views. The node denies the call if it is made with S3
        // credentials, so do not ask for confirmation in that case.
        loss = describe_loss(&history);
        let question = format!("{loss} Give up these objects?");
        remote.confirm(out, &history, &question, flags.yes || !is_on_node)?;
        request.gives_up = true;
        history = remote.call::<CancelRewind>(&request)?;
    }

    let rewind = history.rewind.take().unwrap_or_default();
    let mut text = conclusion(&history, &rewind);
    if request.gives_up {
        text += &format!("\nall held views are given up. {loss}");
    }
    remote.print(out, &rewind, &text)
}

/// Describes the held views, and when each would expire if it were released.
fn describe_loss(history: &HistoryReport) -> String {
    let describe = |held: &HeldViewReport| {
        let expiry = if held.is_outside_window {
            "immediately".to_owned()
        } else {
            format!("from {} on", iso8601_seconds(held.to_s + history.window_s))
        };
        format!(
            "The rewind to {}{} is incomplete. If you give it up, the objects that it has not restored are destroyed \
             {expiry}.",
            iso8601_seconds(held.to_s),
            of_prefix(&held.prefix)
        )
    };
    let sentences: Vec<String> = history.held_views.iter().map(describe).collect();
    sentences.join(" ")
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
        let same = latest.filter(|it| it.id == rewind.id && it.started_s == rewind.started_s);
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

    conclude(remote, &history, rewind, out)
}

/// The result of `hamster rewind` with `--json`.
#[derive(Serialize)]
struct Conclusion {
    #[serde(flatten)]
    rewind: RewindReport,
    /// The keys that clients have changed during the rewind, and that still differ from its view.
    skipped_keys: Vec<SkippedKey>,
}

/// Prints the result of a finished rewind, and the keys that it skipped. Fails unless it restored every key.
fn conclude(
    remote: &Remote,
    history: &HistoryReport,
    rewind: RewindReport,
    out: Out<'_>,
) -> Result<()> {
    let mut text = conclusion(history, &rewind);
    let skipped_keys = skipped_keys(remote, &history.bucket, &rewind).unwrap_or_else(|error| {
        text += &format!("\ncannot list the skipped keys: {error}");
        Vec::new()
    });
    for skipped in &skipped_keys {
        text += &format!(
            "\nskipped {}, changed at {} by {}",
            quoted(&skipped.key),
            iso8601_seconds(skipped.changed_s),
            skipped.caller
        );
    }

    let result = Conclusion {
        rewind,
        skipped_keys,
    };
    remote.print(out, &result, &text)?;

    let rewind = result.rewind;
    let again = command(&history.bucket, rewind.to_s, &rewind.prefix);
    let again = again + keep_new_flag(rewind.keeps_new);
    let problem = if rewind.is_cancelled {
        "the rewind was cancelled".to_owned()
    } else if rewind.is_halted {
        format!(
            "the rewind has halted, because {}. To see what that would do to the remaining objects, \
             run `{again}`",
            rewind.error
        )
    } else if rewind.failed > 0 {
        format!(
            "{} could not be rewound. The last failure was {}. Fix the cause, and run `{again}` \
             again. With --dry-run, that command lists all the objects that are left",
            counted(rewind.failed, "object"),
            rewind.error
        )
    } else if rewind.skipped > 0 {
        format!(
            "the rewind has skipped {} that clients changed meanwhile. To undo those changes too, \
             stop the clients and run `{again}`",
            counted(rewind.skipped, "key")
        )
    } else {
        return Ok(());
    };
    Err(Error::failed(problem))
}

/// Returns the keys that a rewind skipped, and that still differ from its view.
fn skipped_keys(remote: &Remote, bucket: &str, rewind: &RewindReport) -> Result<Vec<SkippedKey>> {
    if rewind.skipped == 0 {
        return Ok(Vec::new());
    }
    let request = RewindRequest {
        bucket: bucket.to_owned(),
        to_s: rewind.to_s,
        prefix: rewind.prefix.clone(),
        since_s: Some(rewind.started_s),
        keeps_new: rewind.keeps_new,
        ..RewindRequest::default()
    };

    let mut keys = Preview::read(remote, request, 0)?.skipped;
    keys.retain(|key| {
        rewind
            .ended_s
            .is_none_or(|ended_s| key.changed_s <= ended_s)
    });
    Ok(keys)
}

/// Returns the command line that rewinds the keys with this prefix to the second `to_s`.
pub(super) fn command(bucket: &str, to_s: u64, prefix: &str) -> String {
    let mut command = format!("hamster rewind {bucket} --to {}", iso8601_seconds(to_s));
    if !prefix.is_empty() {
        command += &format!(" --prefix '{}'", prefix.replace('\'', r"'\''"));
    }
    command
}

/// Describes a held view, and how to release it.
pub(super) fn describe_held(bucket: &str, held: &HeldViewReport) -> String {
    format!(
        "the history from {} on is kept until `{}` has succeeded, on a node or with the same access key. To give up \
         that history instead, run `hamster rewind {bucket} --cancel` on a node",
        iso8601_seconds(held.to_s),
        command(bucket, held.to_s, &held.prefix) + keep_new_flag(held.keeps_new)
    )
}

fn keep_new_flag(keeps_new: bool) -> &'static str {
    if keeps_new { " --keep-new" } else { "" }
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
    } else if rewind.is_halted {
        "halted".to_owned()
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
        line += &format!(", {} skipped because clients changed them", rewind.skipped);
    }
    if rewind.failed > 0 {
        line += &format!(", {} failed", rewind.failed);
    }
    line
}

/// Describes the result of a rewind, and how to undo it.
fn conclusion(history: &HistoryReport, rewind: &RewindReport) -> String {
    let bucket = &history.bucket;
    let mut lines = vec![format!("rewind {}", summary(rewind))];

    let can_undo = history
        .from_s
        .is_some_and(|from_s| from_s <= rewind.started_s);
    lines.push(if can_undo {
        let undo = command(bucket, rewind.started_s, &rewind.prefix);
        format!("to undo it: {undo}")
    } else {
        let started = iso8601_seconds(rewind.started_s);
        format!("it cannot be undone: the history no longer covers {started}")
    });

    let held_views = history.held_views.iter();
    lines.extend(held_views.map(|held| describe_held(bucket, held)));
    lines.join("\n")
}
