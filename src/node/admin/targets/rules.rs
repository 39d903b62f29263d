//! Reports the notification and replication rules, and lets an operator change their progress.

use raft::metadata::ConsumerState;
use raft::state::changes::read;
use raft::state::command::{CommandKind, Outcome, SteerConsumer, Steering};
use raft::state::key;
use raft::state::record::DeferredState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{find, invalid};
use crate::admin::{Admin, needs_consent, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::{FailedCopy, Rule};
use crate::text::{counted, quoted};

/// The maximum number of rules on a page.
const RULES_PER_PAGE: usize = 200;
/// The maximum number of failed copies on a page.
const COPIES_PER_PAGE: usize = 500;

/// The request of [`ListRules`](crate::admin::api::ListRules).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RulesRequest {
    /// Lists only the rules of this bucket.
    pub bucket: Option<String>,
    /// Lists only the rules of this target.
    pub target: Option<String>,
    /// The number of the last rule of the previous page; 0 for the first page.
    pub after: u64,
}

/// One page of rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct RulePage {
    /// The rules, by number.
    pub rules: Vec<Rule>,
    /// Whether further rules follow.
    pub is_truncated: bool,
}

/// The request of [`AcknowledgeGaps`](crate::admin::api::AcknowledgeGaps) and
/// [`DiscardNotifications`](crate::admin::api::DiscardNotifications).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GapRequest {
    /// The target's name.
    pub target: String,
    /// Changes only the rules of this bucket.
    pub bucket: Option<String>,
    /// Whether the operator has agreed to discard notifications.
    pub confirmed: bool,
}

/// The response to a [`GapRequest`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct GapReport {
    /// The number of rules that were changed.
    pub rules: u64,
    /// The number of changes that were acknowledged as missed, or discarded.
    pub changes: u64,
}

/// The request of [`VerifyReplicas`](crate::admin::api::VerifyReplicas).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyRequest {
    /// The bucket.
    pub bucket: String,
    /// Cancels the running verification instead of starting one.
    pub cancel: bool,
}

/// The request of [`ListFailedCopies`](crate::admin::api::ListFailedCopies).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FailedCopiesRequest {
    /// The rule's number.
    pub rule: u64,
    /// The `next` of the previous page; absent for the first page.
    pub start: Option<String>,
}

/// The response of [`ListFailedCopies`](crate::admin::api::ListFailedCopies).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct FailedCopyPage {
    /// The versions, by key.
    pub copies: Vec<FailedCopy>,
    /// Where the next page starts; absent after the last.
    pub next: Option<String>,
}

/// Returns the consumers of the change logs in order of id, optionally only those of one bucket or one target. A
/// consumer tracks the progress of one rule.
async fn select(
    admin: &Admin,
    bucket: Option<&str>,
    target: Option<&str>,
) -> RpcResult<Vec<ConsumerState>> {
    admin.wait_for_start().await?;
    if let Some(target) = target {
        find(admin, target).await?;
    }

    let logs = match bucket {
        Some(bucket) if key::check_bucket(bucket).is_err() => return Err(no_such_bucket(bucket)),
        Some(bucket) => Vec::from_iter(admin.metadata.change_log(bucket).await?),
        None => {
            admin.metadata.read_barrier().await?;
            admin.metadata.change_logs().await?
        }
    };
    if let Some(bucket) = bucket
        && logs.is_empty()
        && admin.metadata.bucket(bucket).await?.is_none()
    {
        return Err(no_such_bucket(bucket));
    }

    let mut consumers: Vec<ConsumerState> =
        logs.into_iter().flat_map(|log| log.consumers).collect();
    consumers.retain(|state| target.is_none_or(|target| state.record.target == target));
    consumers.sort_by_key(|state| state.record.id);
    Ok(consumers)
}

pub(super) fn no_such_bucket(bucket: &str) -> crate::cluster::RpcError {
    ErrorCode::NotFound.with(format!(
        "the bucket {} does not exist: `hamster bucket list` lists the buckets",
        quoted(bucket)
    ))
}

pub(in crate::admin) async fn list(admin: &Admin, request: RulesRequest) -> RpcResult<RulePage> {
    let mut consumers = select(admin, request.bucket.as_deref(), request.target.as_deref()).await?;
    consumers.retain(|state| state.record.id > request.after);
    let moment = admin.moment();
    Ok(RulePage {
        rules: consumers
            .iter()
            .take(RULES_PER_PAGE)
            .map(|state| Rule::new(state, moment))
            .collect(),
        is_truncated: consumers.len() > RULES_PER_PAGE,
    })
}

/// Commits an operator's instruction, `steering`, for each consumer. A consumer that has been removed in the meantime
/// is skipped.
async fn steer(admin: &Admin, consumers: &[ConsumerState], steering: Steering) -> RpcResult<()> {
    for state in consumers {
        let command = SteerConsumer {
            id: state.record.id,
            steering: steering.into(),
        };
        match admin.commit(CommandKind::SteerConsumer(command)).await? {
            Outcome::Done | Outcome::RecordChanged => {}
            other => return Err(unexpected(&other)),
        }
    }
    Ok(())
}

pub(in crate::admin) async fn acknowledge(
    admin: &Admin,
    request: GapRequest,
) -> RpcResult<GapReport> {
    let mut consumers = select(admin, request.bucket.as_deref(), Some(&request.target)).await?;

    // Refuse while a rule is still missing further changes. The warning would return immediately, and the receiver
    // cannot have made up for those changes yet.
    if let Some(state) = consumers
        .iter()
        .find(|state| state.missed() > state.record.progress.missed)
    {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "the change log of {} is still dropping changes: fix the target first, or run `hamster target discard`",
            state.record.bucket
        )));
    }

    let epoch = admin.moment().epoch;
    consumers.retain(|state| {
        state.missed() > 0 || state.lost_key().is_some() || state.record.epoch != epoch
    });

    steer(admin, &consumers, Steering::Acknowledge).await?;
    Ok(GapReport {
        rules: consumers.len() as u64,
        changes: consumers.iter().map(ConsumerState::missed).sum(),
    })
}

pub(in crate::admin) async fn discard(admin: &Admin, request: GapRequest) -> RpcResult<GapReport> {
    if find(admin, &request.target).await?.is_s3() {
        return Err(invalid(
            "only notifications can be discarded: to stop replication, remove the rule from its bucket",
        ));
    }

    let mut consumers = select(admin, request.bucket.as_deref(), Some(&request.target)).await?;
    let owed = |state: &ConsumerState| state.pending() + state.overrun;
    consumers.retain(|state| owed(state) > 0);
    let changes: u64 = consumers.iter().map(owed).sum();

    if changes > 0 && !request.confirmed {
        let count = counted(changes, "change");
        return Err(needs_consent(&format!(
            "the target {} would never be notified of {count}",
            request.target
        )));
    }

    steer(admin, &consumers, Steering::Discard).await?;
    Ok(GapReport {
        rules: consumers.len() as u64,
        changes,
    })
}

pub(in crate::admin) async fn verify(
    admin: &Admin,
    VerifyRequest { bucket, cancel }: VerifyRequest,
) -> RpcResult<RulePage> {
    let mut consumers = select(admin, Some(&bucket), None).await?;
    consumers.retain(|state| state.record.rule.is_some() && state.record.end.is_none());
    if consumers.is_empty() {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "the bucket {bucket} has no replication rule that is enabled: add one with PutBucketReplication"
        )));
    }

    let steering = if cancel {
        Steering::CancelVerification
    } else {
        Steering::Verify
    };
    steer(admin, &consumers, steering).await?;

    let request = RulesRequest {
        bucket: Some(bucket),
        ..RulesRequest::default()
    };
    let mut page = list(admin, request).await?;
    page.rules
        .retain(|rule| consumers.iter().any(|state| state.record.id == rule.number));
    Ok(page)
}

pub(in crate::admin) async fn list_failed(
    admin: &Admin,
    request: FailedCopiesRequest,
) -> RpcResult<FailedCopyPage> {
    let mut start = None;
    if let Some(text) = &request.start {
        let prefix = key::deferred_in(request.rule, DeferredState::Failed);
        let row = hex::decode(text)
            .ok()
            .filter(|row| row.starts_with(&prefix) && row.len() <= 4096);
        start =
            Some(row.ok_or_else(|| invalid("`start` is not the `next` of a page of this rule"))?);
    }

    admin.wait_for_start().await?;
    let metadata = &admin.metadata;
    metadata.read_barrier().await?;
    let Some((consumer, _)) = metadata.consumer_events(request.rule, 0, 0).await? else {
        return Ok(FailedCopyPage::default());
    };

    let rule = request.rule;
    let (records, next) = metadata
        .read_in_background(move |rows| {
            read::deferred(
                rows,
                rule,
                DeferredState::Failed,
                start.as_deref(),
                COPIES_PER_PAGE,
            )
        })
        .await?;

    Ok(FailedCopyPage {
        copies: records
            .iter()
            .map(|record| FailedCopy::new(&consumer.bucket, record))
            .collect(),
        next: next.map(hex::encode),
    })
}
