//! Lists and counts the changes that a bucket's history records.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::io::now;
use raft::metadata::ChangeFilter;
use raft::state::catalog::history::changes::{Effect, KeyChange};
use raft::state::key::MAX_KEY_BYTES;
use raft::state::record::Caller;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::no_window;
use crate::admin::{Admin, buckets};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::quoted;

/// A page ends once it has this many changes or counts. The last scan may exceed the number by up to
/// [`raft::limits::JOB_BATCH`].
const PAGE_ENTRIES: usize = 256;
/// A page also ends after this time, so that a filter that matches few changes cannot make the request time out.
const PAGE_TIME: Duration = Duration::from_millis(500);

/// An object counts as short-lived if it is deleted or overwritten less than this many seconds after it was written.
const SHORT_LIFE_S: u64 = 60;

/// The request of [`crate::admin::api::ListHistory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ListHistoryRequest {
    /// The bucket.
    pub bucket: String,
    /// Only the keys with this prefix.
    pub prefix: String,
    /// Whether `prefix` is one whole key.
    pub is_whole_key: bool,
    /// Only the changes from this time on, in seconds since 1970.
    pub since_s: Option<u64>,
    /// Only the changes up to and including this second.
    pub until_s: Option<u64>,
    /// Only the changes by the access key, role, person or lifecycle rule with this name.
    pub caller: Option<String>,
    /// Count the changes in intervals of this many seconds, instead of listing them; 0 to list them.
    pub interval_s: u64,
    /// `cursor` of the previous page; empty for the first.
    #[serde(with = "crate::json::base64")]
    #[schemars(with = "String")]
    pub cursor: Vec<u8>,
}

/// One change of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct HistoryChange {
    /// The key.
    pub key: String,
    /// The time of the change, in seconds since 1970. A rewind to this second undoes the change.
    pub at_s: u64,
    /// `created`, `overwritten`, `deleted`, `tags`, `acl`, `transition`, `marker`, or `changed` if it is not known.
    pub change: String,
    /// Who made the change.
    pub caller: String,
}

/// The changes of one caller in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ChangeCount {
    /// The first second of the interval, since 1970.
    pub from_s: u64,
    /// Who made the changes.
    pub caller: String,
    /// Whether the caller is a rewind.
    pub is_rewind: bool,
    /// The objects that were written to keys that had no object.
    pub created: u64,
    /// The objects that were overwritten.
    pub overwritten: u64,
    /// The objects that were deleted.
    pub deleted: u64,
    /// All other changes.
    pub other: u64,
    /// How many of the overwritten and deleted objects had lived for less than a minute, as temporary files do.
    pub short_lived: u64,
}

/// The response of [`crate::admin::api::ListHistory`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct HistoryPage {
    /// The changes, by key and then by time; none if the request has an interval.
    pub changes: Vec<HistoryChange>,
    /// The counts of this page's changes, per second if the request has no interval. Other pages may contain further
    /// counts for the same intervals.
    pub counts: Vec<ChangeCount>,
    /// Where the next page begins; empty after the last.
    #[serde(with = "crate::json::base64")]
    #[schemars(with = "String")]
    pub cursor: Vec<u8>,
}

pub(crate) async fn list(admin: &Admin, request: ListHistoryRequest) -> RpcResult<HistoryPage> {
    if request.prefix.len() > MAX_KEY_BYTES || request.prefix.contains('\0') {
        let prefix = quoted(&request.prefix);
        return Err(ErrorCode::InvalidRequest.with(format!("no key can begin with {prefix}")));
    }

    let bucket = buckets::find(admin, &request.bucket).await?;
    buckets::authorise(admin, &bucket, "s3:ReadBucketHistory").await?;

    let window = admin.metadata.local_history(&bucket.name).await?.window();
    let window = window.ok_or_else(|| no_window(&bucket.name))?;
    let since_s = request.since_s.unwrap_or(0).max(window.from_s);
    let filter = ChangeFilter {
        bucket: request.bucket,
        prefix: request.prefix,
        is_whole_key: request.is_whole_key,
        seconds: since_s..=request.until_s.unwrap_or(u64::MAX),
    };
    let is_wanted = |change: &KeyChange| {
        let Caller { name, person, .. } = &change.caller;
        let wanted = request.caller.as_ref();
        wanted.is_none_or(|it| it == name || it == person || *it == change.caller.to_string())
    };

    let mut changes = Vec::new();
    let mut counts = Counts::default();
    let mut cursor = Some(request.cursor);
    let deadline = now() + PAGE_TIME;
    while let Some(start) = cursor.take() {
        let scan = admin.metadata.changes_in_history(filter.clone(), start);
        let (found, next) = scan.await?;
        cursor = next;

        for change in found.into_iter().filter(is_wanted) {
            counts.add(&change, request.interval_s.max(1));
            if request.interval_s == 0 {
                changes.push(HistoryChange::from(change));
            }
        }
        if changes.len().max(counts.0.len()) >= PAGE_ENTRIES || now() >= deadline {
            break;
        }
    }

    Ok(HistoryPage {
        changes,
        counts: counts.0.into_values().collect(),
        cursor: cursor.unwrap_or_default(),
    })
}

/// The counts of a page, by the first second of their interval and by caller.
#[derive(Default)]
struct Counts(BTreeMap<(u64, Caller), ChangeCount>);

impl Counts {
    fn add(&mut self, change: &KeyChange, interval_s: u64) {
        let from_s = change.second - change.second % interval_s;
        let count = self.0.entry((from_s, change.caller.clone()));
        let count = count.or_insert_with(|| ChangeCount {
            from_s,
            caller: change.caller.to_string(),
            is_rewind: change.caller.is_rewind(),
            ..ChangeCount::default()
        });

        match change.effect {
            Effect::Created => count.created += 1,
            Effect::Overwritten => count.overwritten += 1,
            Effect::Deleted => count.deleted += 1,
            _ => count.other += 1,
        }

        let is_destructive = matches!(change.effect, Effect::Overwritten | Effect::Deleted);
        let age_s = change
            .second
            .saturating_sub(change.object_written_ms / 1000);
        if is_destructive && age_s < SHORT_LIFE_S {
            count.short_lived += 1;
        }
    }
}

impl From<KeyChange> for HistoryChange {
    fn from(change: KeyChange) -> HistoryChange {
        let word = match change.effect {
            Effect::Created => "created",
            Effect::Overwritten => "overwritten",
            Effect::Deleted => "deleted",
            Effect::Tagged => "tags",
            Effect::AclChanged => "acl",
            Effect::Transitioned => "transition",
            Effect::MarkerChanged => "marker",
            Effect::Unknown => "changed",
        };
        HistoryChange {
            key: change.key,
            at_s: change.second,
            change: word.to_owned(),
            caller: change.caller.to_string(),
        }
    }
}
