//! The handler that `hamster watch` polls. Any node can continue from a cursor, because all nodes have the same change
//! log.

use std::time::Duration;

use engine::io::{timeout, unix_ms};
use md5::{Digest, Md5};
use raft::metadata::EventPage;
use raft::state::command::{CommandKind, Outcome, WatchBucket};
use raft::state::key;
use raft::state::record::{EventKind, EventRecord, Sequencer};
use s3::http::time::iso8601_string;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::invalid;
use super::rules::no_such_bucket;
use crate::admin::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::limits::{RESUME_WINDOW, WATCH_RENEWAL_INTERVAL};
use crate::text::{duration, quoted};

/// The maximum number of changes in a response.
const PAGE_EVENTS: usize = 1000;
/// A request waits this long for a change.
const WAIT: Duration = Duration::from_secs(5);

/// The request of [`ReadChanges`](crate::admin::api::ReadChanges).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangesRequest {
    /// The bucket.
    pub bucket: String,
    /// The cursor of the last change or page that was handled; absent to get a cursor for the present moment.
    pub cursor: Option<String>,
}

/// The response of [`ReadChanges`](crate::admin::api::ReadChanges).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ChangePage {
    /// The next changes, in commit order; none if there was none for 5 s.
    pub changes: Vec<ObjectChange>,
    /// The cursor for the next request.
    pub cursor: String,
}

/// One committed change of a version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct ObjectChange {
    /// The cursor after this change. It begins with the `sequencer` of the change's notifications.
    pub cursor: String,
    /// The time of the change, ISO 8601.
    pub time: String,
    /// The name of its notifications, such as `ObjectCreated:Put`.
    pub event: String,
    pub key: String,
    pub version_id: String,
    /// The version's size, bytes; absent for a delete marker.
    pub size: Option<u64>,
    /// The version's ETag, without quotes; absent for a delete marker.
    pub etag: Option<String>,
    /// The name of the caller's key; empty for an anonymous caller, and absent for a lifecycle rule.
    pub principal: Option<String>,
}

/// Returns the suffix that ties a cursor to its bucket. It is needed because the logs of different buckets use the same
/// sequence numbers.
fn cursor_suffix(bucket: &str) -> String {
    format!("-{}", hex::encode(&Md5::digest(bucket)[..4]))
}

impl ObjectChange {
    fn new(cursor: String, event: EventRecord) -> ObjectChange {
        let object = Some(event.version).filter(|version| !version.is_delete_marker);
        ObjectChange {
            cursor,
            time: iso8601_string(event.at_ms),
            event: s3::events::name(event.kind()).to_owned(),
            key: event.key,
            version_id: event.version.public_id(),
            size: object.map(|version| version.size),
            etag: object.map(|version| version.etag()),
            principal: event.requester.map(|requester| requester.principal),
        }
    }
}

pub(in crate::admin) async fn read(
    admin: &Admin,
    ChangesRequest { bucket, cursor }: ChangesRequest,
) -> RpcResult<ChangePage> {
    if key::check_bucket(&bucket).is_err() {
        return Err(no_such_bucket(&bucket));
    }

    admin.wait_for_start().await?;
    let metadata = &admin.metadata;
    let suffix = cursor_suffix(&bucket);

    // Without a cursor, return one that points to the current end of the log.
    let Some(cursor) = cursor else {
        renew_lease(admin, &bucket).await?;
        metadata.read_barrier().await?;
        let page = metadata.watched_events(&bucket, u64::MAX, 0).await?;
        let sequence = page.log.ok_or_else(|| no_such_bucket(&bucket))?.last;
        return Ok(page_after(
            Sequencer {
                epoch: page.epoch,
                sequence,
            },
            &suffix,
            Vec::new(),
        ));
    };

    let position = cursor
        .strip_suffix(&suffix)
        .and_then(Sequencer::parse)
        .ok_or_else(|| {
            invalid(format!(
                "{} is not a cursor of {bucket}: give one that `hamster watch` has printed",
                quoted(&cursor)
            ))
        })?;

    // Subscribe before reading, so that a change that commits after the read still ends the wait below.
    let mut signal = metadata.log_signal(&bucket);
    // Catch up, because a node that is further ahead may have issued the cursor.
    metadata.read_barrier().await?;
    let mut page = read_page(admin, &bucket, position).await?;

    let watch = page
        .log
        .as_ref()
        .and_then(|log| log.watch)
        .unwrap_or_default();
    if watch.resumable_until_ms < unix_ms() + (RESUME_WINDOW + WAIT).as_millis() as u64 {
        renew_lease(admin, &bucket).await?;
    }

    if page.events.is_empty() && timeout(WAIT, signal.changed()).await.is_ok() {
        page = read_page(admin, &bucket, position).await?;
    }
    Ok(page_after(position, &suffix, page.events))
}

fn page_after(
    mut position: Sequencer,
    suffix: &str,
    events: Vec<(u64, EventRecord)>,
) -> ChangePage {
    let mut changes = Vec::new();
    for (sequence, event) in events {
        position.sequence = sequence;
        if event.kind() != EventKind::Blank {
            changes.push(ObjectChange::new(format!("{position}{suffix}"), event));
        }
    }
    ChangePage {
        changes,
        cursor: format!("{position}{suffix}"),
    }
}

async fn read_page(admin: &Admin, bucket: &str, position: Sequencer) -> RpcResult<EventPage> {
    let page = admin
        .metadata
        .watched_events(bucket, position.sequence, PAGE_EVENTS)
        .await?;
    if page.continues(position) {
        return Ok(page);
    }

    let cause = if page.epoch == position.epoch {
        let window = duration(RESUME_WINDOW);
        format!(
            "the cursor is older than {window}, the change log has overflowed, or the bucket was deleted"
        )
    } else {
        "the cluster was recovered after the cursor was issued".to_owned()
    };
    Err(ErrorCode::FailedPrecondition.with(format!(
        "the changes of {bucket} after that cursor are not known, because {cause}: watch without a cursor, and then \
         list the bucket"
    )))
}

/// Keeps the bucket's change log enabled, so that a cursor stays valid for at least [`RESUME_WINDOW`].
async fn renew_lease(admin: &Admin, bucket: &str) -> RpcResult<()> {
    let command = WatchBucket {
        bucket: bucket.to_owned(),
        lease_ms: (RESUME_WINDOW + WATCH_RENEWAL_INTERVAL).as_millis() as u64,
        is_resumable: true,
    };
    match admin.commit(CommandKind::WatchBucket(command)).await? {
        Outcome::Done => Ok(()),
        Outcome::NoSuchBucket => Err(no_such_bucket(bucket)),
        other => Err(unexpected(&other)),
    }
}
