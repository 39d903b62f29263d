//! Decides who may connect a bucket to a target.
//!
//! Only administrators define targets, so nobody else can choose an address that nodes call. A rule still sends what it learns
//! elsewhere, so its author needs more than the permission to set it.

use raft::state::record::{NotificationRule, TargetRecord};

use super::Exchange;
use super::authorise::Check;
use super::context::Details;
use crate::error::{Code, S3Result};
use crate::iam::action::Action;

/// Fails unless the caller is an administrator. Replication reads objects regardless of policies, and an attacker who could
/// change it could end or empty the replica.
pub(crate) fn authorise_replication(ex: &Exchange<'_, '_>) -> S3Result<()> {
    if ex.access.principal.is_administrator() {
        return Ok(());
    }
    Err(Code::AccessDenied.with(
        "A change of replication needs the root credential, or an admin key without a policy.",
    ))
}

/// Fails unless the caller may add each of these rules that the bucket does not have yet.
pub(crate) async fn authorise_notifications(
    ex: &Exchange<'_, '_>,
    rules: &[NotificationRule],
) -> S3Result<()> {
    let bucket = ex.bucket_record().await?;
    let targets = ex.service.metadata.targets().await?;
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
            .any(|old| sends_the_same(old, rule))
        {
            continue;
        }
        if !targets
            .iter()
            .any(|target| target.name == rule.target && is_usable(target))
        {
            return Err(Code::InvalidArgument
                .with(format!(
                    "No webhook or Kafka target that you may use has the name {}. An administrator adds it with `hamster \
                     target add`, and opens it to the keys of a bucket with --open-to.",
                    rule.target
                ))
                .field("ArgumentValue", &rule.arn));
        }
        // Events show the keys and the versions under the prefix.
        for prefix in rule.prefixes() {
            authorise_prefix(ex, Action::LIST_BUCKET, prefix)?;
            authorise_prefix(ex, Action::LIST_BUCKET_VERSIONS, prefix)?;
        }
    }
    Ok(())
}

/// Fails unless the caller may make a listing of this prefix.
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

fn sends_the_same(old: &NotificationRule, new: &NotificationRule) -> bool {
    old.target == new.target
        && old.kinds == new.kinds
        && old.prefixes() == new.prefixes()
        && old.suffixes() == new.suffixes()
}
