//! Decides who may connect a bucket to a *target*: a webhook, a Kafka topic or an S3 server that receives notifications
//! or replicas.
//!
//! Only administrators define targets, so nobody else can choose an address that nodes connect to. Even so, a rule
//! sends information about a bucket out of the cluster. Its author therefore needs more than the permission to change
//! the bucket's rules.

use std::sync::Arc;
use std::time::Duration;

use engine::io::timeout;
use raft::Metadata;
use raft::state::changes::read;
use raft::state::record::{
    BucketRecord, NotificationRule, Replication, ReplicationRule, TargetRecord, Versioning,
};

use super::authorise::Check;
use super::context::Details;
use super::{Exchange, outcome};
use crate::error::{Code, S3Result};
use crate::iam::action::Action;
use crate::service::ReplicaCheck;

/// The time limit for checking the replicas. After it the configuration is accepted, because a replica that is down
/// must not prevent a configuration.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails unless the caller is an administrator. Replication reads objects regardless of policies, and an attacker who
/// could change its rules could stop it or empty the replica.
pub(crate) fn authorise_replication(ex: &Exchange<'_, '_>) -> S3Result<()> {
    if ex.access.principal.is_administrator() {
        return Ok(());
    }
    Err(Code::AccessDenied
        .with("Changing replication needs the root credentials, or an admin key without a policy."))
}

/// Fails unless the caller may add these rules. Rules that the bucket already has are not checked.
pub(crate) async fn authorise_notifications(
    ex: &Exchange<'_, '_>,
    rules: &[NotificationRule],
) -> S3Result<()> {
    let bucket = ex.bucket_record().await?;
    let targets = ex
        .service
        .metadata
        .read_applied(|rows| read::targets(rows))
        .await?;
    let is_administrator = ex.access.principal.is_administrator();
    let is_usable = |target: &TargetRecord| {
        let is_open = target
            .open_to
            .iter()
            .any(|name| name == "*" || *name == bucket.name);
        !target.is_s3() && (is_administrator || is_open)
    };

    for rule in rules {
        if bucket
            .notification_rules()
            .iter()
            .any(|old| sends_same_events(old, rule))
        {
            continue;
        }

        if !targets
            .iter()
            .any(|target| target.name == rule.target && is_usable(target))
        {
            return Err(Code::InvalidArgument
                .with(format!(
                    "No webhook or Kafka target that you may use has the name {}. An administrator \
                     adds it with `hamster target add`, and opens it to the keys of a bucket with \
                     --open-to.",
                    rule.target
                ))
                .field("ArgumentValue", &rule.arn));
        }

        // Events reveal the keys and the versions under the prefix, so the caller must be allowed to list both.
        for prefix in rule.prefixes() {
            authorise_prefix(ex, Action::LIST_BUCKET, prefix)?;
            authorise_prefix(ex, Action::LIST_BUCKET_VERSIONS, prefix)?;
        }
    }
    Ok(())
}

/// Fails unless the caller may list this prefix.
pub(crate) fn authorise_prefix(
    ex: &Exchange<'_, '_>,
    action: Action,
    prefix: &str,
) -> S3Result<()> {
    let details = Details {
        prefix: Some(prefix),
        ..Details::default()
    };
    ex.require(&Check {
        details,
        ..ex.check(action)
    })
}

fn sends_same_events(old: &NotificationRule, new: &NotificationRule) -> bool {
    old.target == new.target
        && old.kinds == new.kinds
        && old.prefixes() == new.prefixes()
        && old.suffixes() == new.suffixes()
}

/// Fails if a new rule could never work. The rules that are already in effect are not checked, so that a broken rule
/// does not prevent other changes.
///
/// # Errors
/// Returns InvalidRequest if versioning is not enabled, if a target is missing, or if a replica bucket is unsuitable.
pub async fn check_replicas(
    metadata: &Metadata,
    check_replica: &ReplicaCheck,
    bucket: &Arc<BucketRecord>,
    replication: &Replication,
) -> S3Result<()> {
    let check = check_new_rules(metadata, check_replica, bucket, replication);
    timeout(CHECK_TIMEOUT, check).await.unwrap_or(Ok(()))
}

/// Whether two rules have the same replica bucket, and treat deletes in the same way.
fn replicates_alike(old: &ReplicationRule, new: &ReplicationRule) -> bool {
    old.target == new.target
        && old.bucket == new.bucket
        && old.copies_markers == new.copies_markers
        && old.deletes_versions == new.deletes_versions
}

async fn check_new_rules(
    metadata: &Metadata,
    check_replica: &ReplicaCheck,
    bucket: &Arc<BucketRecord>,
    replication: &Replication,
) -> S3Result<()> {
    if bucket.versioning() != Versioning::Enabled {
        return Err(outcome::replication_needs_versioning());
    }

    let targets = metadata.read_applied(|rows| read::targets(rows)).await?;
    for rule in replication.rules.iter().filter(|rule| rule.is_enabled) {
        let mut in_effect = bucket
            .replication_rules()
            .iter()
            .filter(|old| old.is_enabled);
        if in_effect.any(|old| replicates_alike(old, rule)) {
            continue;
        }

        let Some(target) = targets
            .iter()
            .find(|target| target.name == rule.target && target.is_s3())
        else {
            return Err(Code::InvalidRequest.with(format!(
                "No S3 target has the name {}. Add it with `hamster target add`.",
                rule.target
            )));
        };

        let check = check_replica(bucket.clone(), target.clone(), rule.clone());
        if let Err(why) = check.await {
            return Err(
                Code::InvalidRequest.with(format!("The rule \"{}\" cannot work: {why}.", rule.id))
            );
        }
    }
    Ok(())
}
