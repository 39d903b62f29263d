//! Reports what a rewind would do, one page at a time. The last page also lists the obstacles that would stop the
//! rewind, and the settings that could harm the restored objects.

use raft::state::catalog::history::difference::{Difference, DifferenceKind};
use raft::state::catalog::history::rewind::Hazard;
use raft::state::generation::SHARING_GENERATION;
use raft::state::read;
use raft::state::record::{
    BucketRecord, HistoryRecord, LockMode, RewindRecord, SettingChange, SettingKind, UsageRecord,
    Versioning,
};
use s3::http::time::iso8601_seconds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::report;
use super::rewind::{RewindRequest, RewindTotals, prepare};
use crate::admin::Admin;
use crate::cluster::RpcResult;
use crate::text::{bytes, counted, quoted};

/// A key that a rewind would change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AffectedKey {
    /// The key.
    pub key: String,
    /// The size in bytes of the object that would be restored or deleted.
    pub size: u64,
}

/// A key that a rewind leaves alone, because a client has changed it since the preview began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct SkippedKey {
    /// The key.
    pub key: String,
    /// The second of the first such change, since 1970.
    pub changed_s: u64,
    /// Who made that change.
    pub caller: String,
}

/// A setting of the bucket that has changed after the chosen time, or after the restored objects were written.
/// A rewind does not restore settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ChangedSetting {
    /// The setting's name.
    pub setting: String,
    /// The second of its last change, since 1970.
    pub changed_s: u64,
    /// Who made that change.
    pub caller: String,
    /// How the setting would lock, expire or replicate the restored objects. If this is present, the operator must
    /// agree.
    pub hazard: Option<String>,
}

/// The response of [`crate::admin::api::PreviewRewind`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct RewindPreview {
    /// The objects that were deleted, and would return.
    pub returning: Vec<AffectedKey>,
    /// The objects that would get their earlier bytes, headers, tags and ACL.
    pub changing: Vec<AffectedKey>,
    /// The objects that were created, and would be deleted.
    pub going: Vec<AffectedKey>,
    /// The value of `after` for the next page; absent on the last page.
    pub next: Option<String>,
    /// The second whose state was compared, since 1970.
    pub since_s: u64,
    /// By how much the keys of this page would grow the history, bytes.
    pub history_bytes: u64,
    /// The keys that also differ, but that clients have changed since `since_s`.
    pub skipped: Vec<SkippedKey>,
    /// The sums over this page and the earlier ones. Pass them with the request for the next page.
    pub totals: Option<RewindTotals>,
    /// On the last page: the settings that have changed after the chosen time, or after the restored objects were
    /// written.
    pub settings: Vec<ChangedSetting>,
    /// On the last page: the value to pass as `accepted_settings_ms` to accept those settings.
    pub settings_ms: u64,
    /// On the last page: the problems that would make the rewind fail, each with its remedy.
    pub obstacles: Vec<String>,
    /// On the last page: warnings to consider before starting the rewind.
    pub warnings: Vec<String>,
}

pub(crate) async fn preview(admin: &Admin, request: RewindRequest) -> RpcResult<RewindPreview> {
    let mut totals = request.totals.unwrap_or_default();
    let (bucket, rewind) = prepare(admin, request).await?;
    let (differences, next) = admin.metadata.differences(&bucket.name, &rewind).await?;

    let mut preview = RewindPreview {
        next,
        since_s: rewind.started_s,
        ..RewindPreview::default()
    };
    for difference in differences {
        preview.add(difference, bucket.versioning(), &mut totals);
    }
    totals.history_bytes = totals.history_bytes.saturating_add(preview.history_bytes);
    preview.totals = Some(totals);
    if preview.next.is_some() {
        return Ok(preview);
    }

    // This is the last page, so the totals are complete and can be checked.
    let name = bucket.name.clone();
    let usage = admin
        .metadata
        .read_latest(move |rows| read::usage(rows, &name))
        .await?;
    preview.list_settings(&bucket, &rewind, &totals);
    preview.check_quota(&bucket, &usage, &totals);
    preview.check_limit(
        &bucket,
        &rewind,
        &usage.history.unwrap_or_default(),
        &totals,
    );
    preview.warn_of_time(&rewind, &totals);

    let misdated_to_s = report(admin, bucket.name.clone()).await?.misdated_to_s;
    if misdated_to_s.is_some_and(|last_s| rewind.to_s <= last_s) {
        let warning = "the clock was wrong within the window, so this view may show an earlier \
             state than its name says";
        preview.warnings.push(warning.to_owned());
    }
    if admin.metadata.generation() < SHARING_GENERATION {
        preview.warnings.push(format!(
            "until all nodes are upgraded, a rewind copies its objects, so it needs room for {}",
            bytes(totals.restored_bytes)
        ));
    }
    Ok(preview)
}

impl RewindPreview {
    /// Adds a difference to the matching list, and counts it. The `totals` come from the client and may have any value,
    /// so the sums saturate.
    fn add(&mut self, difference: Difference, versioning: Versioning, totals: &mut RewindTotals) {
        if let Some(change) = difference.overtaken_by {
            self.skipped.push(SkippedKey {
                key: difference.key,
                changed_s: change.second,
                caller: change.caller.to_string(),
            });
            return;
        }

        let add = |total: &mut u64, more: u64| *total = total.saturating_add(more);
        let restored_bytes = difference.earlier.as_ref().map_or(0, |object| object.size);
        add(&mut totals.restored_bytes, restored_bytes);
        add(&mut totals.replaced_bytes, difference.present_size);
        add(
            &mut totals.written_in_second,
            difference.is_written_in_second.into(),
        );

        let written_ms = difference.earlier.as_ref().map(|object| object.modified_ms);
        totals.oldest_written_ms = totals.oldest_written_ms.into_iter().chain(written_ms).min();

        // In a versioned bucket, the replaced objects stay as versions.
        self.history_bytes += difference.undo_record_bytes;
        if versioning == Versioning::Unversioned {
            self.history_bytes += difference.present_size;
        }

        let (list, count) = match difference.kind {
            DifferenceKind::Deleted => (&mut self.returning, &mut totals.returning),
            DifferenceKind::Changed => (&mut self.changing, &mut totals.changing),
            DifferenceKind::Created => (&mut self.going, &mut totals.going),
        };
        add(count, 1);
        list.push(AffectedKey {
            size: difference.size(),
            key: difference.key,
        });
    }

    /// Lists the settings that an attacker may have changed, and warns about any other settings that would harm the
    /// restored objects.
    fn list_settings(
        &mut self,
        bucket: &BucketRecord,
        rewind: &RewindRecord,
        totals: &RewindTotals,
    ) {
        let mut hazards = bucket.hazards(&rewind.prefix);
        let window_start_s = rewind.to_s.saturating_sub(bucket.history_window_s);

        // A change after the chosen time is always suspect. But an attacker changes the settings before the first
        // delete, and so before the time that the operator chooses. An earlier change is therefore suspect too, if:
        // - it is newer than the oldest restored object, and
        // - it was made within one window before the chosen time, or concerns Object Lock, which cannot be undone.
        let is_suspect = |change: &&SettingChange| {
            let changed_s = change.changed_ms / 1000;
            let is_newer_than_objects = totals
                .oldest_written_ms
                .is_some_and(|ms| change.changed_ms > ms);
            let is_relevant =
                changed_s >= window_start_s || change.setting() == SettingKind::ObjectLock;
            changed_s >= rewind.to_s || (is_newer_than_objects && is_relevant)
        };

        for change in bucket.setting_changes.iter().filter(is_suspect) {
            let mut caused = hazards.extract_if(.., |it| it.setting() == change.setting());
            self.settings.push(ChangedSetting {
                setting: change.setting().name().to_owned(),
                changed_s: change.changed_ms / 1000,
                caller: change.caller.to_string(),
                hazard: caused.next().map(describe),
            });
        }

        self.settings_ms = bucket.settings_changed_ms();
        self.warnings.extend(hazards.into_iter().map(describe));
    }

    /// Adds an obstacle for each quota that the rewind would exceed. Every version counts in full, even if it shares
    /// its bytes.
    fn check_quota(&mut self, bucket: &BucketRecord, record: &UsageRecord, totals: &RewindTotals) {
        let (more_objects, more_bytes) = match bucket.versioning() {
            Versioning::Unversioned => (
                totals.returning.saturating_sub(totals.going),
                totals.restored_bytes.saturating_sub(totals.replaced_bytes),
            ),
            _ => (
                totals.returning.saturating_add(totals.changing),
                totals.restored_bytes,
            ),
        };

        let name = &bucket.name;
        if !record.allows_rewind(0, more_bytes) {
            let needed_bytes = record
                .usage
                .data_only()
                .charged_bytes()
                .saturating_add(more_bytes);
            self.obstacles.push(format!(
                "the bucket would grow to {}, beyond its quota of {}. Raise the quota with \
                 `hamster quota {name} --bytes {needed_bytes}`",
                bytes(needed_bytes),
                bytes(record.quota.bytes)
            ));
        }
        if !record.allows_rewind(more_objects, 0) {
            let needed = record.usage.objects.saturating_add(more_objects);
            self.obstacles.push(format!(
                "the bucket would have {needed} objects, beyond its quota of {}. Raise the quota with \
                 `hamster quota {name} --objects {needed}`",
                record.quota.objects
            ));
        }
    }

    /// Adds an obstacle if the history would reach its limit. A rewind that is started on a node gets only a warning,
    /// because the limit does not stop it.
    fn check_limit(
        &mut self,
        bucket: &BucketRecord,
        rewind: &RewindRecord,
        history: &HistoryRecord,
        totals: &RewindTotals,
    ) {
        let needed_bytes = history.bytes.saturating_add(totals.history_bytes);
        let replaces_objects = totals.changing > 0 || totals.going > 0;
        if history.limit_bytes == 0 || needed_bytes < history.limit_bytes || !replaces_objects {
            return;
        }

        let name = &bucket.name;
        let problem = format!(
            "the history keeps what a rewind replaces, and would grow to {}, beyond its limit of {}",
            bytes(needed_bytes),
            bytes(history.limit_bytes)
        );
        if rewind.is_from_node() {
            self.warnings.push(format!(
                "{problem}. The limit does not stop this rewind, but clients then cannot replace or delete objects \
                 until you raise the limit with `hamster history {name} --limit`, or the history has shrunk"
            ));
        } else if rewind.caller.is_some() {
            // A rewind has a caller only once all nodes are upgraded. Until then, the limit applies on a node too.
            self.obstacles.push(format!(
                "{problem}. Run `hamster rewind` on a node's machine, with --data-dir, where the \
                 limit does not apply"
            ));
        } else {
            self.obstacles.push(format!(
                "{problem}. Raise the limit with `hamster history {name} --limit`"
            ));
        }
    }

    /// Warns if the rewind would undo writes that were made within the chosen second.
    fn warn_of_time(&mut self, rewind: &RewindRecord, totals: &RewindTotals) {
        if totals.written_in_second > 0 {
            self.warnings.push(format!(
                "the rewind goes back to the start of the second {}, and so undoes the writes of {} \
                 within that second. To keep them, rewind to {}",
                iso8601_seconds(rewind.to_s),
                counted(totals.written_in_second, "object"),
                iso8601_seconds(rewind.to_s + 1)
            ));
        }
    }
}

fn describe(hazard: Hazard<'_>) -> String {
    match hazard {
        Hazard::Retention(retention) => {
            let period = match retention.years {
                0 => counted(retention.days, "day"),
                years => counted(years, "year"),
            };
            let mode = match retention.mode() {
                LockMode::Compliance => "COMPLIANCE, which nobody can lift",
                LockMode::Governance => "GOVERNANCE",
            };
            format!("the default retention would lock restored objects for {period} ({mode})")
        }
        Hazard::Expiration(rule) => {
            format!(
                "the lifecycle rule {} could expire restored objects",
                quoted(rule)
            )
        }
        Hazard::Replication(target) => {
            format!("restored objects would be replicated to the target {target}")
        }
    }
}
