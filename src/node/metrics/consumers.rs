//! The metrics of notifications and replication. Every node reports all rules of the cluster.

use std::collections::BTreeMap;

use engine::io::unix_ms;
use raft::metadata::ConsumerState;

use super::families::Families;
use super::table::{Subjects, metrics, seconds_from_ms};

pub(super) fn rules(out: &mut Families, consumers: &[ConsumerState]) {
    // Several consumers can have the same labels: a removed rule that has not finished yet, and its successor.
    let mut groups: BTreeMap<[&str; 4], Vec<&ConsumerState>> = BTreeMap::new();
    for state in consumers {
        let record = &state.record;
        let labels = match &record.rule {
            Some(rule) => ["replication", &record.bucket, &record.target, &rule.id],
            None => ["notification", &record.bucket, &record.target, ""],
        };
        groups.entry(labels).or_default().push(state);
    }

    metrics! { out, &Subjects::labelled(&["kind", "bucket", "target", "rule"], groups);
        /// Age of the oldest change that has not reached the rule's target; 0 if the target is up to date
        gauge hamster_rule_lag_seconds = |states| {
            let oldest_ms = states.iter().filter_map(|state| state.oldest_pending_ms()).min();
            seconds_from_ms(oldest_ms.map_or(0, |ms| unix_ms().saturating_sub(ms)))
        };
        /// Changes of the bucket that the rule has yet to handle
        gauge hamster_rule_backlog_changes = |states| sum(states, ConsumerState::pending);
        /// 1 while every attempt to use the rule's target fails
        gauge hamster_rule_target_failing = |states| states.iter().any(|state| state.outage().is_some());
        /// Versions that cannot be replicated, and are retried
        gauge hamster_rule_failed_versions = |states| sum(states, |state| state.record.failed - state.record.held());
        /// Changes that the rule missed because the change log was full, until an operator acknowledges the loss
        gauge hamster_rule_missed_changes = |states| sum(states, ConsumerState::missed);
        /// Notifications delivered, or versions copied or updated
        counter hamster_rule_done_total = |states| {
            // Removed rules are left out, because the counter must not fall when they finish.
            sum(states, |state| if state.record.end.is_none() { state.record.progress.done } else { 0 })
        };
    }
}

fn sum(states: &[&ConsumerState], value: impl Fn(&ConsumerState) -> u64) -> u64 {
    states.iter().map(|state| value(state)).sum()
}
