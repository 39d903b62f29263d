//! Starts and cancels rewinds.

use std::sync::Arc;

use engine::ids::IdGenerator;
use engine::io::{random_u128, unix_ms};
use raft::metadata::ViewRefusal;
use raft::state::command::{CommandKind, SaveRewind};
use raft::state::generation::REWIND_GENERATION;
use raft::state::key::MAX_KEY_BYTES;
use raft::state::record::{BucketRecord, CallerKind, RewindRecord, RewindState, Versioning};
use s3::http::time::iso8601_seconds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{HistoryReport, commit, no_window, report};
use crate::admin::{Admin, buckets};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::quoted;

/// The request of [`crate::admin::api::PreviewRewind`] and [`crate::admin::api::StartRewind`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RewindRequest {
    /// The bucket.
    pub bucket: String,
    /// The second to restore, since 1970.
    pub to_s: u64,
    /// Only the keys with this prefix are restored.
    pub prefix: String,
    /// For a preview: `next` of the previous page.
    pub after: String,
    /// When starting: the number of differences in the preview, against which progress is measured.
    pub expected: u64,
    /// `since_s` of the preview's first page; by default the present. Keys that change from this second on are left
    /// alone.
    pub since_s: Option<u64>,
    /// Restore only the objects that were deleted or replaced, and keep the objects under keys that had no object at
    /// `to_s`.
    pub keeps_new: bool,
    /// For a preview: `totals` of the previous page.
    pub totals: Option<RewindTotals>,
    /// When starting: `settings_ms` of the preview, if the operator accepts the harmful settings that the preview
    /// lists.
    pub accepted_settings_ms: u64,
}

/// What a rewind would do, summed over the pages of its preview so far. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RewindTotals {
    /// The number of objects that would return.
    pub returning: u64,
    /// The number of objects that would change.
    pub changing: u64,
    /// The number of objects that would be deleted.
    pub going: u64,
    /// The size at the chosen time of the objects that would return or change.
    pub restored_bytes: u64,
    /// The present size of the objects that would change or be deleted.
    pub replaced_bytes: u64,
    /// By how much the history would grow.
    pub history_bytes: u64,
    /// The number of affected keys to which an object was written within the chosen second.
    pub written_in_second: u64,
    /// When the oldest of the objects that would return or change was written, milliseconds since 1970.
    pub oldest_written_ms: Option<u64>,
}

/// The request of [`crate::admin::api::CancelRewind`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CancelRequest {
    /// The bucket's name.
    pub name: String,
    /// Also release the views that the bucket's rewinds hold, so that they can expire.
    pub gives_up: bool,
}

impl CancelRequest {
    pub(crate) fn is_giving_up(&self) -> bool {
        self.gives_up
    }
}

/// Fails unless the caller may rewind a bucket. A rewind ignores any Deny on individual objects, so the caller must
/// have the right to remove such a Deny.
async fn authorise_rewind(admin: &Admin, bucket: &str) -> RpcResult<Arc<BucketRecord>> {
    let record = buckets::find(admin, bucket).await?;
    for action in ["s3:ReadBucketHistory", "s3:PutBucketPolicy"] {
        buckets::authorise(admin, &record, action).await?;
    }
    Ok(record)
}

/// Checks a request, and returns its bucket and the rewind that it describes.
pub(super) async fn prepare(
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
        keeps_new,
        accepted_settings_ms,
        totals: _,
    } = request;

    if prefix.len() > MAX_KEY_BYTES || prefix.contains('\0') {
        return Err(
            ErrorCode::InvalidRequest.with(format!("no key can begin with {}", quoted(&prefix)))
        );
    }

    let record = authorise_rewind(admin, &bucket).await?;
    let has_generation = admin.metadata.generation() >= REWIND_GENERATION;
    if keeps_new && !has_generation {
        return Err(raft::Error::UpgradeIncomplete(REWIND_GENERATION).into());
    }

    if record.versioning() == Versioning::Suspended {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot rewind the bucket {bucket}: its versioning is suspended, so a write can permanently \
             destroy an older version. Enable versioning first"
        )));
    }

    match admin.metadata.open_view(&bucket, to_s).await? {
        Ok(()) => {}
        Err(ViewRefusal::NoWindow) => return Err(no_window(&bucket)),
        Err(ViewRefusal::Dropped(span)) => {
            return Err(ErrorCode::FailedPrecondition.with(format!(
                "the bucket {bucket} has no history of {}, because an operator has dropped it: give \
                 a time up to {}, or after {}",
                iso8601_seconds(to_s),
                iso8601_seconds(span.after_s),
                iso8601_seconds(span.until_s)
            )));
        }
        Err(ViewRefusal::Misdated(newest_s)) => {
            return Err(ErrorCode::FailedPrecondition.with(format!(
                "the bucket {bucket} has no reliable history of {}. The clock was wrong, so its \
                 latest changes are dated shortly before {}: choose a time in that period",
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
    let mut caller = admin.caller();
    caller.set_kind(match caller.kind() {
        CallerKind::Node => CallerKind::RewindOnNode,
        _ => CallerKind::RewindByKey,
    });

    let rewind = RewindRecord {
        keeps_new,
        caller: has_generation.then_some(caller),
        // Clamp the value, so that a caller cannot accept future changes of the settings in advance.
        accepted_settings_ms: accepted_settings_ms.min(record.settings_changed_ms()),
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

async fn save(admin: &Admin, save: SaveRewind) -> RpcResult<HistoryReport> {
    let bucket = save.bucket.clone();
    commit(admin, &bucket, CommandKind::SaveRewind(Box::new(save))).await?;
    report(admin, bucket).await
}

pub(crate) async fn start(admin: &Admin, request: RewindRequest) -> RpcResult<HistoryReport> {
    let (bucket, mut rewind) = prepare(admin, request).await?;
    rewind.after.clear();

    let start = SaveRewind {
        bucket: bucket.name.clone(),
        rewind,
        is_new: true,
        gives_up: false,
    };
    save(admin, start).await
}

pub(crate) async fn cancel(admin: &Admin, request: CancelRequest) -> RpcResult<HistoryReport> {
    let bucket = request.name;
    authorise_rewind(admin, &bucket).await?;

    let latest = admin.metadata.local_history(&bucket).await?.rewind;
    let has_work = |rewind: &RewindRecord| {
        rewind.is_running() || (request.gives_up && !rewind.held_views.is_empty())
    };
    let Some(mut rewind) = latest.filter(has_work) else {
        return Err(ErrorCode::FailedPrecondition
            .with(format!("no rewind of the bucket {bucket} is running")));
    };
    if rewind.is_from_node() && !admin.is_called_on_node() {
        return Err(ErrorCode::Denied.with(format!(
            "cannot cancel the rewind of the bucket {bucket} with an S3 credential, because it was \
             started on a node: run `hamster rewind {bucket} --cancel` on a node's machine, with \
             --data-dir instead of --endpoint"
        )));
    }

    rewind.set_state(RewindState::Cancelled);

    let cancel = SaveRewind {
        bucket,
        rewind,
        is_new: false,
        gives_up: request.gives_up,
    };
    save(admin, cancel).await
}
