//! Creates the audit record of each audited command, writes records to the event log, and lists the stored records.
//!
//! Every command of a client or an operator passes through `Metadata::submit`, which calls `Metadata::begin_audit`. A
//! command that is submitted without an [`Actor`] is therefore still audited, and is attributed to the cluster.
//!
//! Each node logs a record after applying it. Until the cluster has reached [`AUDIT_GENERATION`], apply stores no
//! records, and the proposing node logs the change instead.

use std::ops::ControlFlow;

use super::Metadata;
use crate::state::audit::{Actor, AuditRecord, AuditTotals};
use crate::state::command::{CommandKind, Outcome};
use crate::state::generation::AUDIT_GENERATION;
use crate::state::kv::ScanBudget;
use crate::state::record::Record;
use crate::state::{key, read};
use crate::{Error, Result};

/// The `tracing` target of the audit log. An event's `key` field holds the [account](Actor::account) that caused the
/// event.
pub const AUDIT: &str = "hamster::audit";
/// The name of the events that record a change. They have no rate limit, unless they have the field `routine`.
pub const CHANGE: &str = "change";
/// The name of the events that report a refused request. The event log summarises them by their fields `port`, `caller`
/// and `reason`.
pub const REFUSAL: &str = "refusal";

/// A read of the audit log stops once its records reach this size, in bytes.
const PAGE_BYTES: usize = 128 << 10;

/// Consecutive records of the audit log.
#[derive(Clone, Debug, Default)]
pub struct AuditRecords {
    /// The records, oldest first. The list may be empty even though more records follow.
    pub records: Vec<AuditRecord>,
    /// The id from which the next read continues; `None` at the end.
    pub next_id: Option<u64>,
    /// The totals of the whole log.
    pub totals: AuditTotals,
}

/// An audited command whose outcome is not known yet.
pub(super) struct PendingAudit {
    record: AuditRecord,
    /// Whether the command carries the record, so that apply stores and logs it.
    is_carried: bool,
    /// The result that the proposing node logs if the command does not carry the record; `None` if the command had no
    /// effect.
    result: Option<&'static str>,
}

impl PendingAudit {
    /// Returns the record that the command must carry.
    pub(super) fn carried_record(&self) -> Option<Box<AuditRecord>> {
        self.is_carried.then(|| Box::new(self.record.clone()))
    }

    /// Notes the command's outcome, and logs a refusal.
    pub(super) fn finish(&mut self, outcome: &Result<Outcome>) {
        self.result = match outcome {
            Ok(outcome) if outcome.is_change() => Some("ok"),
            // These are not worth logging. The caller retries after `Stale` and `FenceCleared`, and some clients try to
            // create their bucket before each upload.
            Ok(Outcome::Stale(_) | Outcome::FenceCleared | Outcome::BucketAlreadyExists { .. })
            | Err(Error::Unavailable(_)) => None,
            Ok(refusal) => {
                let AuditRecord { actor, action, .. } = &self.record;
                tracing::info!(
                    name: REFUSAL,
                    target: AUDIT,
                    port = actor.route().name(),
                    caller = %actor,
                    reason = %format_args!("cannot {action}: {refusal}"),
                    "refused a change"
                );
                None
            }
            Err(_) => Some("unknown"),
        };
    }
}

/// Logs the change on drop, because the command may take effect even if its caller has stopped waiting.
impl Drop for PendingAudit {
    fn drop(&mut self) {
        if !self.is_carried
            && let Some(result) = self.result
        {
            log_change(&self.record, result);
        }
    }
}

/// Writes a change to the event log.
pub(super) fn log_change(record: &AuditRecord, result: &str) {
    let is_stored = record.id != 0;
    let has_details = !record.details.is_empty();
    tracing::info!(
        name: CHANGE,
        target: AUDIT,
        id = is_stored.then_some(record.id),
        at_ms = is_stored.then_some(record.at_ms),
        key = &*record.actor.account(),
        caller = %record.actor,
        route = record.actor.route().name(),
        node = record.node,
        details = has_details.then(|| tracing::field::display(&record.details)),
        result,
        routine = record.is_routine.then_some(true),
        "{}",
        record.action
    );
}

impl Metadata {
    /// Creates the audit record of a command that this node is about to propose. Returns `None` if the command is not
    /// audited.
    pub(super) fn begin_audit(
        &self,
        command: &CommandKind,
        actor: Option<Box<Actor>>,
    ) -> Option<Box<PendingAudit>> {
        if !command.is_audited() {
            return None;
        }

        let members = self.members();
        let own_number = self.0.incarnation.node;
        let own = members.iter().find(|member| member.number == own_number);
        let node = own.map_or_else(|| own_number.to_string(), |own| own.record.name.clone());
        let actor = actor.map(|actor| *actor).unwrap_or_default();

        let generation = self.generation().max(self.0.progress.generation());
        Some(Box::new(PendingAudit {
            record: AuditRecord::of(command, actor, node)?,
            is_carried: generation >= AUDIT_GENERATION,
            result: Some("unknown"),
        }))
    }

    /// Returns the next records of the audit log whose ids are at least `from_id`, after a read barrier.
    pub async fn audit_records(&self, from_id: u64) -> Result<AuditRecords> {
        let start = key::audit_record(from_id);
        let end = key::audit_record(u64::MAX);
        self.scan_latest(move |rows| {
            let mut page = AuditRecords {
                totals: read::record(rows, key::AUDIT_TOTALS)?.unwrap_or_default(),
                ..AuditRecords::default()
            };

            let mut size_bytes = 0;
            let resume = ScanBudget::default().scan(rows, &start, &end, &mut |row, value| {
                if size_bytes >= PAGE_BYTES {
                    page.next_id = Some(key::audit_id(row)?);
                    return Ok(ControlFlow::Break(()));
                }
                size_bytes += value.len();
                page.records.push(AuditRecord::from_row(value)?);
                Ok(ControlFlow::Continue(()))
            })?;

            if let Some(row) = resume {
                page.next_id = Some(key::audit_id(&row)?);
            }
            Ok(Some(page))
        })
        .await
    }
}
