//! The handlers of `hamster history` and `hamster rewind`. Times are seconds since 1970.

use std::sync::Arc;
use std::time::Duration;

use engine::ids::IdGenerator;
use engine::io::{random_u128, unix_ms};
use raft::metadata::ViewRefusal;
use raft::state::catalog::history::view::DifferenceKind;
use raft::state::command::{
    ChangeHistory, CommandKind, HistoryRefusal, Outcome, PurgeHistory, SaveRewind,
};
use raft::state::key::{MAX_KEY_BYTES, Name};
use raft::state::record::{BucketRecord, RewindRecord, RewindState, Versioning};
use s3::http::time::iso8601_seconds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::buckets::{self, BucketRequest};
use super::{Admin, needs_consent, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::text::{duration, quoted};

/// The longest window, seconds: ten years.
const WINDOW_MAX_S: u64 = 3650 * 86_400;

/// The request of [`super::api::ChangeHistory`]. An absent field stays as it is. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRequest {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The length of the window, seconds; 0 to keep no history.
    #[prost(uint64, optional, tag = "2")]
    pub window_s: Option<u64>,
    /// The size of the history from which objects cannot be replaced or deleted, bytes; 0 for no limit.
    #[prost(uint64, optional, tag = "3")]
    pub limit_bytes: Option<u64>,
    /// The operator has agreed to a shorter window, which destroys history.
    #[prost(bool, tag = "4")]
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

/// A bucket's history. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct HistoryReport {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The length of the window, seconds; 0 if the bucket keeps no history.
    #[prost(uint64, tag = "2")]
    pub window_s: u64,
    /// The first second that can be read, since 1970; absent without a window.
    #[prost(uint64, optional, tag = "3")]
    pub from_s: Option<u64>,
    /// The last one, which is the present unless a clock was wrong.
    #[prost(uint64, optional, tag = "4")]
    pub to_s: Option<u64>,
    /// The size of the objects and records that the history keeps, without redundancy, bytes.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// The limit of that size, bytes.
    #[prost(uint64, optional, tag = "6")]
    pub limit_bytes: Option<u64>,
    /// The latest rewind.
    #[prost(message, optional, tag = "7")]
    pub rewind: Option<RewindReport>,
    /// The clock was wrong, so some views up to this second may show an earlier state than their names say.
    #[prost(uint64, optional, tag = "8")]
    pub misdated_to_s: Option<u64>,
}

/// The progress of a rewind. The counts can miss a few keys if a node fails. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct RewindReport {
    /// The second that it restores, since 1970.
    #[prost(uint64, tag = "1")]
    pub to_s: u64,
    /// A rewind to this second undoes it.
    #[prost(uint64, tag = "2")]
    pub started_s: u64,
    /// The prefix of its keys.
    #[prost(string, tag = "3")]
    pub prefix: String,
    /// Whether it has keys left.
    #[prost(bool, tag = "4")]
    pub is_running: bool,
    /// Whether it was cancelled.
    #[prost(bool, tag = "5")]
    pub is_cancelled: bool,
    /// The number of differences that its preview has found.
    #[prost(uint64, tag = "6")]
    pub expected: u64,
    /// The keys that got their earlier object back.
    #[prost(uint64, tag = "7")]
    pub restored: u64,
    /// The size of those objects, bytes.
    #[prost(uint64, tag = "8")]
    pub restored_bytes: u64,
    /// The keys that were deleted.
    #[prost(uint64, tag = "9")]
    pub deleted: u64,
    /// The keys that were left alone, because a client has changed them since the start.
    #[prost(uint64, tag = "10")]
    pub skipped: u64,
    /// The keys that could not be restored or deleted.
    #[prost(uint64, tag = "11")]
    pub failed: u64,
    /// The last of those keys, and the cause.
    #[prost(string, tag = "12")]
    pub error: String,
}

impl From<RewindRecord> for RewindReport {
    fn from(record: RewindRecord) -> RewindReport {
        RewindReport {
            to_s: record.to_s,
            started_s: record.started_s,
            is_running: record.is_running(),
            is_cancelled: record.state() == RewindState::Cancelled,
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

/// The request of [`super::api::PreviewRewind`] and [`super::api::StartRewind`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RewindRequest {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The second to restore, since 1970.
    #[prost(uint64, tag = "2")]
    pub to_s: u64,
    /// Only the keys with this prefix are restored.
    #[prost(string, tag = "3")]
    pub prefix: String,
    /// For a preview: `next` of the previous page.
    #[prost(string, tag = "4")]
    pub after: String,
    /// For a start: the number of differences in the preview, which the progress is measured against.
    #[prost(uint64, tag = "5")]
    pub expected: u64,
    /// `since_s` of the preview's first page: keys that change from this second on are left alone. Without it, that is now.
    #[prost(uint64, optional, tag = "6")]
    pub since_s: Option<u64>,
}

/// A key that a rewind would change. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct AffectedKey {
    /// The key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The size of the object that would be written, or else deleted, bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
}

/// The response of [`super::api::PreviewRewind`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct RewindPreview {
    /// The objects that were deleted, and would return.
    #[prost(message, repeated, tag = "1")]
    pub returning: Vec<AffectedKey>,
    /// The objects that would get their earlier bytes, headers, tags and ACL.
    #[prost(message, repeated, tag = "2")]
    pub changing: Vec<AffectedKey>,
    /// The objects that were created, and would be deleted.
    #[prost(message, repeated, tag = "3")]
    pub going: Vec<AffectedKey>,
    /// `after` for the next page; absent on the last.
    #[prost(string, optional, tag = "4")]
    pub next: Option<String>,
    /// The second whose state was compared, since 1970.
    #[prost(uint64, tag = "5")]
    pub since_s: u64,
    /// By how much the history would grow, bytes.
    #[prost(uint64, tag = "6")]
    pub history_bytes: u64,
}

/// The request of [`super::api::PurgeHistory`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PurgeRequest {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// `cursor` of the previous response; empty at first.
    #[prost(bytes = "vec", tag = "3")]
    #[serde(skip_serializing)]
    pub cursor: Vec<u8>,
}

/// The response of [`super::api::PurgeHistory`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct PurgeReport {
    /// The number of records that this call has erased.
    #[prost(uint64, tag = "1")]
    pub erased: u64,
    /// Repeat the call with this, unless it is empty.
    #[prost(bytes = "vec", tag = "2")]
    pub cursor: Vec<u8>,
}

fn no_window(bucket: &str) -> RpcError {
    ErrorCode::FailedPrecondition.with(format!(
        "the bucket {bucket} keeps no history: to begin, run `hamster history {bucket} --window 7d`"
    ))
}

/// Commits a command, and explains a refusal.
async fn commit(admin: &Admin, bucket: &str, command: CommandKind) -> RpcResult<()> {
    let why = match admin.commit(command).await? {
        Outcome::Done => return Ok(()),
        Outcome::HistoryRefused(HistoryRefusal::NoWindow) => return Err(no_window(bucket)),
        Outcome::HistoryRefused(HistoryRefusal::RewindRunning) => format!(
            "a rewind of the bucket {bucket} is running: follow it with `hamster rewind \
             {bucket}`, or add --cancel"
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
    Ok(HistoryReport {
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
    if window_s > WINDOW_MAX_S {
        return Err(ErrorCode::InvalidRequest.with("the window is too long: give at most 3650d"));
    }
    if window_s < bucket.history_window_s && !request.confirmed {
        return Err(needs_consent(&format!(
            "the bucket {} has a window of {}. A shorter one destroys history, and can be set \
             only with `hamster history` on a node",
            bucket.name,
            duration(Duration::from_secs(bucket.history_window_s))
        )));
    }
    if request.is_change() {
        let change = ChangeHistory {
            bucket: request.bucket.clone(),
            window_s: request.window_s,
            limit_bytes: request.limit_bytes,
            may_shorten: request.confirmed,
        };
        commit(admin, &bucket.name, CommandKind::ChangeHistory(change)).await?;
    }
    report(admin, request.bucket).await
}

/// Fails unless the caller may rewind a bucket. A rewind is bound by no Deny of single objects, so the caller must be one who could
/// remove such a Deny.
async fn authorise_rewind(admin: &Admin, bucket: &str) -> RpcResult<Arc<BucketRecord>> {
    let record = buckets::find(admin, bucket).await?;
    for action in ["s3:ReadBucketHistory", "s3:PutBucketPolicy"] {
        buckets::authorise(admin, &record, action).await?;
    }
    Ok(record)
}

/// Checks a request, and returns its bucket and the rewind that it describes.
async fn prepare(
    admin: &Admin,
    request: RewindRequest,
) -> RpcResult<(Arc<BucketRecord>, RewindRecord)> {
    let RewindRequest {
        bucket,
        to_s,
        prefix,
        after,
        expected,
        since_s,
    } = request;
    if prefix.len() > MAX_KEY_BYTES || prefix.contains('\0') {
        return Err(
            ErrorCode::InvalidRequest.with(format!("no key can begin with {}", quoted(&prefix)))
        );
    }
    let record = authorise_rewind(admin, &bucket).await?;
    if record.versioning() == Versioning::Suspended {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot rewind the bucket {bucket}: its versioning is suspended, so a write can destroy \
             an older version for good. Enable versioning first"
        )));
    }
    match admin.metadata.open_view(&bucket, to_s).await? {
        Ok(()) => {}
        Err(ViewRefusal::NoWindow) => return Err(no_window(&bucket)),
        Err(ViewRefusal::Misdated(newest_s)) => {
            return Err(ErrorCode::FailedPrecondition.with(format!(
                "the bucket {bucket} has no reliable history of {}. The clock was wrong, so its \
                 latest changes are dated shortly before {}: look for the time there",
                iso8601_seconds(to_s),
                iso8601_seconds(newest_s)
            )));
        }
        Err(ViewRefusal::Outside(window)) => {
            return Err(ErrorCode::FailedPrecondition.with(format!(
                "the bucket {bucket} has no history of {}: give a time from {} to {}",
                iso8601_seconds(to_s),
                iso8601_seconds(window.from_s),
                iso8601_seconds(window.to_s)
            )));
        }
    }
    let started_s = match since_s {
        Some(since_s) => since_s,
        None => {
            let sealed_s = admin.metadata.seal_next_second(&bucket).await?;
            sealed_s.ok_or_else(|| no_window(&bucket))?
        }
    };
    let rewind = RewindRecord {
        started_s,
        id: IdGenerator::new().next(unix_ms(), random_u128()).into(),
        to_s,
        prefix,
        after,
        expected,
        ..RewindRecord::default()
    };
    Ok((record, rewind))
}

pub(super) async fn preview(admin: &Admin, request: RewindRequest) -> RpcResult<RewindPreview> {
    let (bucket, rewind) = prepare(admin, request).await?;
    let (differences, next) = admin.metadata.differences(&bucket.name, &rewind).await?;
    let mut preview = RewindPreview {
        next,
        since_s: rewind.started_s,
        ..RewindPreview::default()
    };
    for difference in differences {
        if difference.is_recent {
            continue;
        }
        preview.history_bytes += difference.snapshot_bytes;
        if bucket.versioning() == Versioning::Unversioned {
            preview.history_bytes += difference.present_size;
        }
        let list = match difference.kind {
            DifferenceKind::Deleted => &mut preview.returning,
            DifferenceKind::Changed => &mut preview.changing,
            DifferenceKind::Created => &mut preview.going,
        };
        list.push(AffectedKey {
            key: difference.key,
            size: difference.size,
        });
    }
    Ok(preview)
}

async fn save(admin: &Admin, save: SaveRewind) -> RpcResult<HistoryReport> {
    let bucket = save.bucket.clone();
    commit(admin, &bucket, CommandKind::SaveRewind(Box::new(save))).await?;
    report(admin, bucket).await
}

pub(super) async fn start(admin: &Admin, request: RewindRequest) -> RpcResult<HistoryReport> {
    let (bucket, mut rewind) = prepare(admin, request).await?;
    rewind.after.clear();
    let start = SaveRewind {
        bucket: bucket.name.clone(),
        rewind,
        is_new: true,
    };
    save(admin, start).await
}

pub(super) async fn cancel(admin: &Admin, request: BucketRequest) -> RpcResult<HistoryReport> {
    let bucket = request.name;
    authorise_rewind(admin, &bucket).await?;
    let latest = admin.metadata.local_history(&bucket).await?.rewind;
    let Some(mut rewind) = latest.filter(RewindRecord::is_running) else {
        return Err(ErrorCode::FailedPrecondition
            .with(format!("no rewind of the bucket {bucket} is running")));
    };
    rewind.set_state(RewindState::Cancelled);
    let cancel = SaveRewind {
        bucket,
        rewind,
        is_new: false,
    };
    save(admin, cancel).await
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
    let is_own_cursor =
        cursor.starts_with(&name.snapshots()) || cursor.starts_with(&name.all_retained_blobs());
    let start = is_own_cursor.then_some(cursor);
    let (rows, next) = admin.metadata.history_of_key(name, start).await?;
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
