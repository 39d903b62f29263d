//! Lets notifications and replication catch up once the faults have ended, and checks what their destinations have got.

use engine::io::sim::Random;
use hamster_node::admin::api::{AcknowledgeGaps, GapRequest, ListRules, RulesRequest};
use hamster_node::health::report::{Rule, RuleState};
use raft::state::changes::read;
use raft::state::kv::Kv;

use super::Cluster;
use super::settle::retry;
use crate::check::changes::{BUCKET, Ledger, check_notifications, check_replica};
use crate::destinations::DESTINATIONS;
use crate::workload::remove_rules;

pub async fn settle(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let Some(ledger) = cluster.shared.ledger.take() else {
        return Ok(());
    };
    // Lifecycle goes on changing the bucket.
    remove_rules(&cluster.shared, "lifecycle").await;
    let mut rules = Vec::new();
    retry(cluster, async || {
        rules = cluster
            .demand::<ListRules>(&RulesRequest::default())
            .await?
            .rules;
        check_idle(cluster, &rules)
    })
    .await?;
    check_destinations(cluster, &ledger, &rules)?;
    for rule in rules {
        let request = GapRequest {
            target: rule.target,
            ..GapRequest::default()
        };
        cluster.demand::<AcknowledgeGaps>(&request).await?;
    }
    if random.one_in(4) {
        return Ok(());
    }
    for setting in ["replication", "notification"] {
        remove_rules(&cluster.shared, setting).await;
    }
    let has_no_consumer = || {
        let log = read::change_log(&cluster.rows().snapshot(), BUCKET).expect("the rows are valid");
        log.is_none_or(|log| log.watch.is_some() && log.consumers.is_empty())
    };
    cluster
        .wait_until(has_no_consumer, "a change log outlives its rules")
        .await
}

/// Checks that no rule has work left, and that replication knows its present replica.
fn check_idle(cluster: &Cluster, rules: &[Rule]) -> Result<(), String> {
    let identity = [DESTINATIONS.with_borrow(|destinations| destinations.replacements); 16].into();
    for rule in rules {
        let consumer =
            read::consumer(&cluster.rows().snapshot(), rule.number).expect("the rows are valid");
        let knows_replica = consumer.is_some_and(|consumer| {
            consumer.rule.is_none()
                || (consumer.progress.replica == Some(identity) && consumer.progress.scan.is_none())
        });
        let verification = rule
            .replication
            .as_ref()
            .and_then(|replication| replication.verification.as_ref());
        let is_idle = rule.state() == RuleState::Active
            && rule.lag_ms.is_none()
            && verification.is_none_or(|found| found.is_done);
        if !is_idle || !knows_replica {
            return Err(format!("a rule does not catch up: {rule:?}"));
        }
    }
    Ok(())
}

fn check_destinations(cluster: &Cluster, ledger: &Ledger, rules: &[Rule]) -> Result<(), String> {
    let rows = cluster.rows();
    let missed = |target| {
        rules
            .iter()
            .filter(|rule| rule.target == target)
            .map(|rule| rule.missed)
            .sum()
    };
    DESTINATIONS.with_borrow(|destinations| {
        check_notifications(&rows, ledger, destinations, missed("hook"))?;
        if ledger.replicates {
            check_replica(&rows, ledger, destinations, missed("site"))?;
        }
        Ok(())
    })
}
