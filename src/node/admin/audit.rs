//! Lists the audit log, and records the operations that may commit no audited command.

use std::time::Duration;

use engine::io::{now, spawn, timeout};
use raft::state::audit::{AuditRecord, RecordOperation, first_id_at};
use raft::state::command::{CommandKind, Outcome};
use raft::state::generation::AUDIT_GENERATION;
use s3::http::time::iso8601_string;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};

/// A page ends after this time, so that a filter that matches few records cannot make the request time out.
const PAGE_TIME: Duration = Duration::from_millis(500);
/// How long a response waits for its audit record to be stored. Without a quorum, the commit would take much longer
/// than this to fail.
const RECORD_WAIT: Duration = Duration::from_secs(1);

/// The request of [`super::api::ListAudit`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AuditRequest {
    /// Only the records from this time on, in seconds since 1970.
    pub since_s: Option<u64>,
    /// Only the records up to and including this second.
    pub until_s: Option<u64>,
    /// Only the changes by the key or the role with this name, or by the existing key with this access key id.
    pub key: Option<String>,
    /// Only the changes to the bucket, key or target with this name. A final `*` matches any suffix.
    pub about: Option<String>,
    /// Only the records with at least this id: `next_id` of the previous page, or 0 for the first.
    pub from_id: u64,
}

impl AuditRequest {
    fn matches(&self, record: &AuditRecord) -> bool {
        let second = record.at_ms / 1000;
        // An action ends with the name of the thing that it changed.
        let subject = record.action.rsplit(' ').next().unwrap_or_default();
        let is_about = |name: &str| match name.strip_suffix('*') {
            Some(start) => subject.starts_with(start),
            None => subject == name,
        };

        self.since_s.is_none_or(|since_s| since_s <= second)
            && self.until_s.is_none_or(|until_s| second <= until_s)
            && self.key.as_ref().is_none_or(|key| *key == record.actor.key)
            && self.about.as_deref().is_none_or(is_about)
    }
}

/// One record of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AuditEntry {
    /// Increases with each record, and is the same on all nodes.
    pub id: u64,
    /// The cluster's time of the change, ISO 8601.
    pub time: String,
    /// A description of who made the change. It includes `key`, `person` and `address`.
    pub caller: String,
    /// The name of the key or the role; empty if the request had none.
    pub key: String,
    /// The person who assumed the role, or the Unix user and the certificate of a command run on a node; otherwise
    /// empty.
    pub person: String,
    /// The client's IP address; empty if it is not known.
    pub address: String,
    /// `s3`, `console`, `admin-api`, `mc-admin`, `iam`, `node`, `join` or `cluster`.
    pub route: String,
    /// The node that received the request.
    pub node: String,
    /// What was done, as in "delete the bucket photos".
    pub action: String,
    /// The new values as the text of a JSON object, cut off at 24 KiB; empty if there are none.
    pub details: String,
    /// `ok`, or the error of a failed operation of the level `local`.
    pub result: String,
}

impl From<AuditRecord> for AuditEntry {
    fn from(record: AuditRecord) -> AuditEntry {
        AuditEntry {
            id: record.id,
            time: iso8601_string(record.at_ms),
            caller: record.actor.to_string(),
            route: record.actor.route().name().to_owned(),
            result: record.result().to_owned(),
            key: record.actor.key,
            person: record.actor.person,
            address: record.actor.address,
            node: record.node,
            action: record.action,
            details: record.details,
        }
    }
}

/// The response of [`super::api::ListAudit`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AuditPage {
    /// The records, oldest first. A page can be empty even though more pages follow.
    pub records: Vec<AuditEntry>,
    /// `from_id` of the next page; absent after the last.
    pub next_id: Option<u64>,
    /// How many records have been removed from the log in total, to keep it within its limit.
    pub removed: u64,
}

pub(super) async fn list(admin: &Admin, mut request: AuditRequest) -> RpcResult<AuditPage> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    if admin.metadata.generation() < AUDIT_GENERATION {
        return Err(ErrorCode::FailedPrecondition.with(
            "cannot list the audit log, because the cluster stores none until all its nodes are \
             upgraded: look for `hamster::audit` in the log of each node",
        ));
    }

    // After a leak, the operator knows the access key id, but the records have the key's name.
    let keys = admin.metadata.keys();
    for name in [&mut request.key, &mut request.about].into_iter().flatten() {
        if keys.named(name).is_none()
            && let Some(key) = keys.with_id(name)
        {
            name.clone_from(&key.name);
        }
    }

    let since_ms = request.since_s.unwrap_or(0).saturating_mul(1000);
    let mut from_id = request.from_id.max(first_id_at(since_ms));
    let began = now();
    loop {
        let mut read = admin.metadata.audit_records(from_id).await?;
        read.records.retain(|record| request.matches(record));

        match read.next_id {
            Some(next_id) if read.records.is_empty() && began.elapsed() < PAGE_TIME => {
                from_id = next_id;
            }
            next_id => {
                return Ok(AuditPage {
                    records: read.records.into_iter().map(AuditEntry::from).collect(),
                    next_id,
                    removed: read.totals.removed,
                });
            }
        }
    }
}

/// Stores the record of a finished operation in the background. If that fails, the operation's line in the node's log
/// is its only record. The caller need not await the returned future.
pub(super) fn record(
    admin: &Admin,
    operation: RecordOperation,
) -> impl Future<Output = ()> + use<> {
    let admin = admin.clone();
    let task = spawn(async move {
        let name = operation.name.clone();
        if let Err(error) = store(&admin, operation).await {
            tracing::warn!(
                "cannot store the audit record of {name}, so only this node's log has it: {error}"
            );
        }
    });

    async move {
        // After the timeout, the task continues and logs its own failure.
        let _ = timeout(RECORD_WAIT, task).await;
    }
}

async fn store(admin: &Admin, operation: RecordOperation) -> RpcResult<()> {
    admin.wait_for_start().await?;
    if admin.metadata.generation() < AUDIT_GENERATION {
        return Ok(());
    }

    // The operation has happened, so its record must not depend on the caller's present authority.
    let command = CommandKind::RecordOperation(Box::new(operation));
    match admin.metadata.commit_as(&admin.actor, command).await? {
        Outcome::Done => Ok(()),
        other => Err(unexpected(&other)),
    }
}
