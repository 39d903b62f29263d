//! The handlers of `hamster history` and `hamster rewind`, which provide point-in-time recovery of a bucket. Times are
//! seconds since 1970.
//!
//! The *window* is the period for which a bucket keeps its history. A *view* shows the bucket as it was at one second
//! of that window. A *rewind* restores the bucket's objects from a view.

pub(super) mod changes;
pub(super) mod preview;
pub(super) mod rewind;

use std::time::Duration;

use engine::io::unix_ms;
use raft::state::command::{
    ChangeHistory, CommandKind, DropHistory, HistoryRefusal, Outcome, PurgeHistory,
};
use raft::state::generation::SHORT_VIEW_NAME_GENERATION;
use raft::state::key::Name;
use raft::state::record::{DroppedSpan, RewindRecord, RewindState};
use s3::http::time::iso8601_seconds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Admin, buckets, needs_consent, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::text::{duration, quoted};

/// The longest window in seconds: ten years.
const WINDOW_MAX_S: u64 = 3650 * 86_400;

/// The request of [`super::api::ChangeHistory`]. An absent field leaves its setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRequest {
    /// The bucket.
    pub bucket: String,
    /// The length of the window, seconds; 0 to keep no history.
    pub window_s: Option<u64>,
    /// The size limit of the history in bytes; 0 for no limit. Once the history reaches it, objects cannot be replaced
    /// or deleted.
    pub limit_bytes: Option<u64>,
    /// Whether the operator has agreed to a shorter window, which destroys history.
    pub confirmed: bool,
}

impl HistoryRequest {
    pub(super) fn is_change(&self) -> bool {
        self.window_s.is_some() || self.limit_bytes.is_some()
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed
    }
}

/// A bucket's history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct HistoryReport {
    /// The bucket.
    pub bucket: String,
    /// The length of the window, seconds; 0 if the bucket keeps no history.
    pub window_s: u64,
    /// The first second that can be read, since 1970; absent without a window.
    pub from_s: Option<u64>,
    /// The last second that can be read. This is the present, unless a clock was wrong.
    pub to_s: Option<u64>,
    /// The size of the objects and records that the history keeps, without redundancy, bytes.
    pub bytes: u64,
    /// The limit of that size, bytes.
    pub limit_bytes: Option<u64>,
    /// The latest rewind.
    pub rewind: Option<RewindReport>,
    /// Set if the clock was wrong. Some views up to this second may then show an earlier state than their names say.
    pub misdated_to_s: Option<u64>,
    /// The views that do not expire, because a rewind to them has not succeeded.
    pub held_views: Vec<HeldViewReport>,
    /// The spans within the window that an operator has dropped.
    pub dropped_spans: Vec<SpanReport>,
    /// The part before `--at-` in the names of the bucket's views. It is the bucket's name, unless the name has more
    /// than 42 characters.
    pub view_stem: String,
}

impl HistoryReport {
    /// Returns the name of the bucket's view of a second.
    pub fn view_name(&self, second: u64) -> String {
        // A node of version 0.4 reports no stem.
        let stem = match self.view_stem.as_str() {
            "" => self.bucket.as_str(),
            stem => stem,
        };
        s3::view_name_with_stem(stem, second)
    }
}

/// A view that a rewind keeps from expiring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct HeldViewReport {
    /// The second of the view, since 1970.
    pub to_s: u64,
    /// The prefix of the rewind's keys.
    pub prefix: String,
    /// Whether the view is older than the window, so that it expires as soon as it is released.
    pub is_outside_window: bool,
    /// Whether the rewind keeps the objects that were added later.
    pub keeps_new: bool,
}

/// A span of time that has no views.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct SpanReport {
    /// The last second before the span, since 1970. It still has a view.
    pub after_s: u64,
    /// The last second of the span.
    pub until_s: u64,
}

/// The progress of a rewind. The counts can miss a few keys if a node fails.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct RewindReport {
    /// The time that the rewind restores, in seconds since 1970.
    pub to_s: u64,
    /// The second in which the rewind started. A rewind to this second undoes it.
    pub started_s: u64,
    /// The prefix of the keys that the rewind covers.
    pub prefix: String,
    /// Whether the rewind still has keys to process.
    pub is_running: bool,
    /// Whether the rewind was cancelled.
    pub is_cancelled: bool,
    /// The number of differences that the preview found.
    pub expected: u64,
    /// The keys that got their earlier object back.
    pub restored: u64,
    /// The size of those objects, bytes.
    pub restored_bytes: u64,
    /// The keys that were deleted.
    pub deleted: u64,
    /// The keys that were left alone, because a client changed them after the rewind started.
    pub skipped: u64,
    /// The keys that could not be restored or deleted.
    pub failed: u64,
    /// The last key that failed and the cause, or the reason for a halt.
    pub error: String,
    /// Whether the rewind stopped by itself, because a setting changed in a way that would harm the restored objects.
    pub is_halted: bool,
    /// Whether the rewind keeps the objects under keys that had no object at `to_s`.
    pub keeps_new: bool,
    /// The second in which the rewind ended; absent while it runs.
    pub ended_s: Option<u64>,
    /// The unique id of the rewind; empty if the node runs version 0.4.
    pub id: String,
}

impl From<RewindRecord> for RewindReport {
    fn from(record: RewindRecord) -> RewindReport {
        RewindReport {
            id: record.id.to_hex(),
            to_s: record.to_s,
            started_s: record.started_s,
            is_running: record.is_running(),
            is_cancelled: record.state() == RewindState::Cancelled,
            is_halted: record.state() == RewindState::Halted,
            keeps_new: record.keeps_new,
            ended_s: (record.ended_s > 0).then_some(record.ended_s),
            expected: record.expected,
            restored: record.restored,
            restored_bytes: record.restored_bytes,
            deleted: record.deleted,
            skipped: record.skipped,
            failed: record.failed,
            prefix: record.prefix,
            error: record.error,
        }
    }
}

/// The request of [`super::api::PurgeHistory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PurgeRequest {
    /// The bucket.
    pub bucket: String,
    /// The key.
    pub key: String,
    /// `cursor` of the previous response; empty in the first call.
    #[serde(skip_serializing_if = "crate::secret::omit_from_logs")]
    pub cursor: Vec<u8>,
}

/// The request of [`super::api::DropHistory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DropRequest {
    /// The bucket.
    pub bucket: String,
    /// The last second before the span, since 1970. The view of this second is kept.
    pub after_s: u64,
    /// The last second of the span. If absent, the span includes all changes so far. Later calls must pass the
    /// `until_s` of the first response.
    pub until_s: Option<u64>,
    /// `cursor` of the previous response; empty in the first call.
    #[serde(skip_serializing_if = "crate::secret::omit_from_logs")]
    pub cursor: Vec<u8>,
}

/// The response of [`super::api::DropHistory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct DropReport {
    /// The last second of the span, since 1970.
    pub until_s: u64,
    /// The cursor for the next call; empty if the span has been dropped completely.
    pub cursor: Vec<u8>,
}

/// The response of [`super::api::PurgeHistory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PurgeReport {
    /// The number of records that this call has erased.
    pub erased: u64,
    /// The cursor for the next call; empty if the purge is complete.
    pub cursor: Vec<u8>,
}

pub(super) fn check_window(window_s: u64) -> RpcResult<()> {
    if window_s > WINDOW_MAX_S {
        return Err(ErrorCode::InvalidRequest.with("the window is too long: give at most 3650d"));
    }
    Ok(())
}

fn no_window(bucket: &str) -> RpcError {
    ErrorCode::FailedPrecondition.with(format!(
        "the bucket {bucket} keeps no history: to enable it, run `hamster history {bucket} --window 7d`"
    ))
}

/// Commits a command, and turns a rejection into an error that tells the operator what to do.
async fn commit(admin: &Admin, bucket: &str, command: CommandKind) -> RpcResult<()> {
    let why = match admin.commit(command).await? {
        Outcome::Done => return Ok(()),
        Outcome::HistoryRefused(HistoryRefusal::NoWindow) => return Err(no_window(bucket)),
        Outcome::HistoryRefused(HistoryRefusal::RewindRunning) => format!(
            "a rewind of the bucket {bucket} is running: follow it with `hamster rewind \
             {bucket}`, or add --cancel"
        ),
        Outcome::HistoryRefused(HistoryRefusal::WouldRaiseLimit) => {
            return Err(ErrorCode::Denied.with(format!(
                "cannot raise the limit of the history of the bucket {bucket} with an S3 credential, \
                 because a thief could then fill the cluster: run `hamster history {bucket} --limit` \
                 on a node's machine, with --data-dir instead of --endpoint"
            )));
        }
        Outcome::HistoryRefused(HistoryRefusal::ViewIsHeld) => format!(
            "an incomplete rewind of the bucket {bucket} needs a view in that span: complete the rewind, or \
             abandon it with `hamster rewind {bucket} --cancel`"
        ),
        Outcome::HistoryRefused(HistoryRefusal::TooManyHeldViews) => format!(
            "cannot rewind the bucket {bucket}, because it has too many incomplete rewinds: complete \
             the rewinds that `hamster history {bucket}` lists, or run this rewind on a node's machine, where \
             the limit is higher and `hamster rewind {bucket} --cancel` can abandon the incomplete rewinds"
        ),
        Outcome::HistoryRefused(HistoryRefusal::TooManySpans) => format!(
            "the window of the bucket {bucket} has too many dropped spans: drop a longer span that \
             covers several of them, or wait until one has left the window"
        ),
        Outcome::HistoryRefused(HistoryRefusal::SettingsChanged) => format!(
            "cannot rewind the bucket {bucket}: a setting has changed that would lock, expire or \
             replicate the restored objects. Preview the rewind again to see the change, and then \
             undo or accept the change"
        ),
        changed @ (Outcome::HistoryRefused(_) | Outcome::NoSuchBucket | Outcome::RecordChanged) => {
            format!("cannot change the history of the bucket {bucket}: {changed}; try again")
        }
        other => return Err(unexpected(&other)),
    };
    Err(ErrorCode::FailedPrecondition.with(why))
}

async fn report(admin: &Admin, bucket: String) -> RpcResult<HistoryReport> {
    let state = admin.metadata.local_history(&bucket).await?;
    let window = state.window();
    let record = state.record.unwrap_or_default();
    let misdated_to_s = if record.is_ahead_of(unix_ms() / 1000) {
        record.clock_s
    } else {
        record.misdated_to_s
    };
    let is_misdated = window.is_some_and(|window| misdated_to_s >= window.from_s);

    let held_views = state.rewind.iter().flat_map(|rewind| &rewind.held_views);
    let held_views = held_views.map(|held| HeldViewReport {
        to_s: held.to_s,
        prefix: held.prefix.clone(),
        keeps_new: held.keeps_new,
        is_outside_window: held.to_s < state.expired_before_s(),
    });
    let spans = state.dropped_spans.iter();
    let spans = spans.filter(|span| window.is_some_and(|window| span.until_s >= window.from_s));
    let dropped_spans =
        spans.map(|&DroppedSpan { after_s, until_s }| SpanReport { after_s, until_s });

    // A client may query any node, and nodes of version 0.4 do not understand short stems.
    let view_stem = if admin.metadata.generation() >= SHORT_VIEW_NAME_GENERATION {
        s3::view_stem(&bucket)
    } else {
        bucket.clone()
    };

    Ok(HistoryReport {
        view_stem,
        held_views: held_views.collect(),
        dropped_spans: dropped_spans.collect(),
        misdated_to_s: is_misdated.then_some(misdated_to_s),
        bucket,
        window_s: state.window_s,
        from_s: window.map(|window| window.from_s),
        to_s: window.map(|window| window.to_s),
        bytes: record.bytes,
        limit_bytes: (record.limit_bytes > 0).then_some(record.limit_bytes),
        rewind: state.rewind.map(RewindReport::from),
    })
}

pub(super) async fn change(admin: &Admin, request: HistoryRequest) -> RpcResult<HistoryReport> {
    let bucket = buckets::find(admin, &request.bucket).await?;
    let window_s = request.window_s.unwrap_or(bucket.history_window_s);
    check_window(window_s)?;
    if window_s < bucket.history_window_s && !request.confirmed {
        return Err(needs_consent(&format!(
            "the bucket {} has a window of {}. A shorter window destroys history, and can be set \
             only with `hamster history` on a node",
            bucket.name,
            duration(Duration::from_secs(bucket.history_window_s))
        )));
    }

    if request.is_change() {
        // Access to a node is enough to raise the limit, but a shorter window also needs explicit confirmation.
        let keeps_window = request
            .window_s
            .is_none_or(|new| new >= bucket.history_window_s);
        let change = ChangeHistory {
            bucket: request.bucket.clone(),
            window_s: request.window_s,
            limit_bytes: request.limit_bytes,
            is_confirmed: request.confirmed || (keeps_window && admin.is_called_on_node()),
        };
        commit(admin, &bucket.name, CommandKind::ChangeHistory(change)).await?;
    }

    report(admin, request.bucket).await
}

pub(super) async fn purge(admin: &Admin, request: PurgeRequest) -> RpcResult<PurgeReport> {
    let PurgeRequest {
        bucket,
        key,
        cursor,
    } = request;

    buckets::find(admin, &bucket).await?;
    let name = Name::new(&bucket, &key)
        .map_err(|error| ErrorCode::InvalidRequest.with(format!("{}: {error}", quoted(&key))))?;

    let (rows, next) = admin.metadata.history_of_key(name, Some(cursor)).await?;
    let erased = rows.len() as u64;
    if erased > 0 {
        let purge = PurgeHistory {
            bucket: bucket.clone(),
            rows,
        };
        commit(admin, &bucket, CommandKind::PurgeHistory(purge)).await?;
    }

    Ok(PurgeReport {
        erased,
        cursor: next.unwrap_or_default(),
    })
}

pub(super) async fn drop_span(admin: &Admin, request: DropRequest) -> RpcResult<DropReport> {
    let bucket = request.bucket;
    buckets::find(admin, &bucket).await?;

    // The span must be sealed, which means that no further change can get one of its seconds. Such a change would have
    // no undo record.
    let clock_s = admin.metadata.local_history(&bucket).await?.record;
    let clock_s = clock_s.ok_or_else(|| no_window(&bucket))?.clock_s;
    let until_s = match request.until_s {
        Some(until_s) if until_s <= clock_s => until_s,
        requested_s => {
            let sealed_s = admin.metadata.seal_next_second(&bucket).await?;
            let last_change_s = sealed_s.ok_or_else(|| no_window(&bucket))? - 1;
            requested_s.map_or(last_change_s, |until_s| until_s.min(last_change_s))
        }
    };

    let span = DroppedSpan {
        after_s: request.after_s,
        until_s,
    };
    if span.after_s >= span.until_s {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "cannot drop the history after {} and up to {}, because that span is empty: give an \
             earlier start",
            iso8601_seconds(span.after_s),
            iso8601_seconds(span.until_s)
        )));
    }

    let metadata = &admin.metadata;
    let rows = metadata.history_of_seconds(&bucket, Some(request.cursor), move |second| {
        span.contains(second)
    });
    let (rows, next) = rows.await?;

    let command = DropHistory {
        bucket: bucket.clone(),
        span,
        rows,
    };
    commit(admin, &bucket, CommandKind::DropHistory(command)).await?;

    Ok(DropReport {
        until_s,
        cursor: next.unwrap_or_default(),
    })
}
