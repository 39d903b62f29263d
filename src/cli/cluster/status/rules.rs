//! Formats the rules of notifications and replication as a table.

use std::time::Duration;

use hamster_node::health::Severity;
use hamster_node::health::report::{Rule, RuleState, json_name};
use hamster_node::text::{bytes, counted, duration};

use super::page::Page;

const HEADS: [&str; 9] = [
    "bucket", "target", "rule", "state", "lag", "backlog", "done", "failed", "missed",
];

/// Whether a rule needs an operator's attention.
pub fn has_problem(rule: &Rule) -> bool {
    let has_failures = rule
        .replication
        .as_ref()
        .is_some_and(|replication| replication.failed > 0);
    let is_in_bad_state = matches!(
        rule.state(),
        RuleState::Resynchronising | RuleState::Failing | RuleState::Incomplete
    );

    is_in_bad_state || has_failures || rule.held > 0 || rule.missed > 0 || rule.was_recovered
}

/// Writes the table, unless there is no rule.
pub fn write_rules<'a>(page: &mut Page, rules: impl IntoIterator<Item = &'a Rule>) {
    let marked_row = |rule| (row(rule), has_problem(rule).then_some(Severity::Warn));
    let rows: Vec<_> = rules.into_iter().map(marked_row).collect();
    if !rows.is_empty() {
        page.marked_table(HEADS, rows);
    }
}

/// Describes the progress of a rule's scan, if it is known.
pub fn describe_scan(rule: &Rule) -> Option<String> {
    let scan = rule.replication.as_ref()?.scan?;
    let mut text = format!(
        "scanned {} of {} ({} of {})",
        scan.done_versions,
        counted(scan.total_versions, "version"),
        bytes(scan.done_bytes),
        bytes(scan.total_bytes)
    );
    if let Some(eta) = scan.eta_seconds {
        text += &format!(", about {} left", duration(Duration::from_secs(eta)));
    }
    Some(text)
}

fn row(rule: &Rule) -> [String; 9] {
    let replication = rule.replication.as_ref();
    [
        rule.bucket.clone(),
        replication.map_or(rule.target.clone(), |replication| {
            format!("{}/{}", rule.target, replication.replica)
        }),
        replication.map_or("(notifications)".to_owned(), |replication| {
            replication.id.escape_debug().to_string()
        }),
        json_name(rule.state()),
        rule.lag_ms
            .map_or("none".to_owned(), |ms| duration(Duration::from_millis(ms))),
        rule.backlog.to_string(),
        rule.done.to_string(),
        // The column "failed" counts the deferred entries: the notifications that are held back by a rejection, or the
        // versions that could not be copied.
        replication
            .map_or(rule.held, |replication| replication.failed)
            .to_string(),
        rule.missed.to_string(),
    ]
}
