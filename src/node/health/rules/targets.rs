//! Checks whether notifications and replicas reach their targets.

use std::time::Duration;

use super::Observations;
use crate::health::CheckKind;
use crate::health::report::{FailedCopy, Outage, TargetLoad};
use crate::text::{counted, duration, quoted};

/// A target is behind if a notification has waited for longer than this.
const NOTIFICATION_AGE_MAX: Duration = Duration::from_secs(60);
/// A target is behind if a version has waited for longer than this to be replicated. AWS promises this time with "S3
/// Replication Time Control".
const REPLICA_AGE_MAX: Duration = Duration::from_secs(15 * 60);

pub(super) fn check(found: &mut Observations, target: &TargetLoad) {
    check_progress(found, target);
    check_gaps(found, target);
    check_failures(found, target);
    check_replicas(found, target);
}

fn check_progress(found: &mut Observations, target: &TargetLoad) {
    let name = &target.name;
    let backlog = counted(target.backlog, "change");
    let age = Duration::from_millis(target.backlog_age_ms);
    let age_max = if target.is_s3 {
        REPLICA_AGE_MAX
    } else {
        NOTIFICATION_AGE_MAX
    };

    if let Some(Outage {
        bucket,
        duration_ms,
        error,
    }) = &target.outage
    {
        let time = duration(Duration::from_millis(*duration_ms));
        found.add(
            CheckKind::TargetFailing,
            format!("the target {name} has been failing for {time}, with a backlog of {backlog}. \
                 For the bucket {bucket}: {error}"),
            "fix the target, and it catches up by itself; `hamster target show TARGET` lists its rules",
        );
    } else if age > age_max {
        found.add(
            CheckKind::TargetBehind,
            format!("the target {name} is {} behind, with a backlog of {backlog}", duration(age)),
            "check the target's speed, the network and any limit on bandwidth: see `hamster target show TARGET`",
        );
    }
}

fn check_gaps(found: &mut Observations, target: &TargetLoad) {
    let name = &target.name;
    let remedy = if target.is_s3 {
        "unless clients have moved to the replica, find the objects that differ there with `hamster replication verify`"
    } else {
        "have the receiver compare its state with a listing of the buckets"
    };
    let next_step = format!("{remedy}, then run `hamster target acknowledge TARGET`");

    if target.missed > 0 {
        let count = counted(target.missed, "change");
        let message = if target.is_s3 {
            format!(
                "the target {name} has missed {count}, because a change log was full or a rule was changed. Any \
                 missed deletions of versions or delete markers are not replicated"
            )
        } else {
            format!(
                "the target {name} will never get the notifications of {count}, because a change log was full"
            )
        };
        found.add(CheckKind::ChangesMissed, message, &next_step);
    }

    if let Some(example) = &target.lost_example {
        found.add(
            CheckKind::ChangesMissed,
            format!("the target {name} has lost objects that were copied there, such as {}", quoted(example)),
            "unless clients have moved to the replica, copy them again with `hamster replication verify`; if they were \
             deleted on purpose, run `hamster target acknowledge TARGET`",
        );
    }

    if target.was_recovered {
        found.add(
            CheckKind::ChangesMissed,
            format!(
                "the cluster was recovered, so the target {name} may have received changes \
                 that the cluster has lost"
            ),
            next_step,
        );
    }
}

fn check_failures(found: &mut Observations, target: &TargetLoad) {
    let name = &target.name;
    let Some(example) = &target.failed_example else {
        return;
    };

    let FailedCopy { bucket, error, .. } = example;
    let key = quoted(&example.key);
    match &example.event {
        Some(event) => found.add(
            CheckKind::NotificationRefused,
            format!(
                "the target {name} does not accept {event} of {key} in {bucket}: {error}. Rejected events hold up {}",
                counted(target.failed, "notification")
            ),
            "make the receiver accept the event, which is retried, or drop all waiting notifications with `hamster \
             target discard TARGET`",
        ),
        None => found.add(
            CheckKind::ReplicationFailed,
            format!(
                "{} cannot be replicated to {name}, such as {key} in {bucket}: {error}",
                counted(target.failed, "version")
            ),
            format!("fix the cause, and replication retries these versions by itself; `hamster replication status \
                     {bucket}` lists them"),
        ),
    }
}

fn check_replicas(found: &mut Observations, target: &TargetLoad) {
    let name = &target.name;
    if target.resynchronising > 0 {
        found.add(
            CheckKind::ReplicationResynchronising,
            format!("replication to {name} fell so far behind that the change log overflowed, and must scan the \
                     bucket to catch up"),
            "wait; if it happens again, raise `hamster tune --change-log-limit`",
        );
    }
    if target.scanning > 0 {
        found.add(
            CheckKind::ReplicationScanning,
            format!(
                "the existing objects are being copied to {name}, so the replica is not complete"
            ),
            "wait: `hamster replication status` shows the progress",
        );
    }
}
