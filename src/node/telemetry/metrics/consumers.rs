//! The metrics of notifications and replication. Every node reports all rules of the cluster.

use std::collections::BTreeMap;

use engine::io::unix_ms;
use raft::metadata::ConsumerState;

use super::families::Families;

const LABELS: &[&str] = &["kind", "bucket", "target", "rule"];

/// The consumers by their labels. A removed rule that is not done yet has the labels of its successor.
type Groups<'a> = BTreeMap<[&'a str; 4], Vec<&'a ConsumerState>>;

fn sum(states: &[&ConsumerState], value: impl Fn(&ConsumerState) -> u64) -> f64 {
    states.iter().map(|state| value(state)).sum::<u64>() as f64
}

/// Adds the families of this module.
pub(super) fn gather(out: &mut Families, consumers: &[ConsumerState]) {
    let mut groups = Groups::new();
    for state in consumers {
        let record = &state.record;
        let labels = match &record.rule {
            Some(rule) => ["replication", &record.bucket, &record.target, &rule.id],
            None => ["notification", &record.bucket, &record.target, ""],
        };
        groups.entry(labels).or_default().push(state);
    }
    let mut gauge = |name, help, value: fn(&[&ConsumerState]) -> f64| {
        let family = out.gauge(name, help, LABELS);
        for (labels, states) in &groups {
            family.sample(labels, value(states));
        }
    };
    gauge(
        "hamster_rule_lag_seconds",
        "Age of the oldest change that the rule's target lacks; 0 if it lacks none",
        |states| {
            let oldest_ms = states
                .iter()
                .filter_map(|state| state.oldest_pending_ms())
                .min();
            oldest_ms.map_or(0, |ms| unix_ms().saturating_sub(ms)) as f64 / 1e3
        },
    );
    gauge(
        "hamster_rule_backlog_changes",
        "Changes of the bucket that the rule has yet to handle",
        |states| sum(states, ConsumerState::pending),
    );
    gauge(
        "hamster_rule_target_failing",
        "1 while every attempt to use the rule's target fails",
        |states| sum(states, |state| state.outage().is_some().into()).min(1.0),
    );
    gauge(
        "hamster_rule_failed_versions",
        "Versions that cannot be replicated, and are retried",
        |states| sum(states, |state| state.record.failed - state.record.held()),
    );
    gauge(
        "hamster_rule_missed_changes",
        "Changes that a full change log has dropped, until they are acknowledged",
        |states| sum(states, ConsumerState::missed),
    );
    let family = out.counter(
        "hamster_rule_done_total",
        "Notifications delivered, or versions copied or updated",
        LABELS,
    );
    for (labels, states) in &groups {
        // Without the removed rules, because the counter must not fall when they are done.
        family.sample(
            labels,
            sum(states, |state| {
                state.record.progress.done * u64::from(state.record.end.is_none())
            }),
        );
    }
}
