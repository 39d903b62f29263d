//! Plans and exports the quotas of tenants and folders: the section `[quotas]` of a file.

use hamster_node::admin::api::{PrefixQuotaRequest, PrefixReport};
use hamster_node::error::Result;
use s3::iam::principal::bucket_and_prefix;

use super::file::{Place, Quota, Size};
use super::state::State;
use super::steps::{Action, GuardKind, Phase, Plan, Step};
use super::words;

/// Adds the step for a declared quota, unless the cluster already has that quota. `declared` lists the prefixes that
/// any file declares.
///
/// # Errors
/// Fails if the declaration is invalid, or overlaps another declared prefix.
pub fn plan_quota(
    plan: &mut Plan,
    place: &Place<'_>,
    (prefix, quota): (&str, &Quota),
    declared: &[&str],
    state: &State,
) -> Result<()> {
    let request = PrefixQuotaRequest {
        prefix: prefix.to_owned(),
        bytes: place.size("bytes", quota.bytes.as_ref())?,
        objects: quota.objects,
        buckets: quota.buckets,
        history_bytes: place.size("history", quota.history.as_ref())?,
    };
    request
        .check()
        .map_err(|error| place.error(error.message))?;

    let overlap = |other: &str| {
        format!("it overlaps {other}, and tenants or folders cannot be nested: remove one of them")
    };
    if let Some(other) = declared.iter().find(|other| are_nested(prefix, other)) {
        return Err(place.error(overlap(other)));
    }

    let present = state.prefixes.get(prefix);
    let old = present.cloned().unwrap_or_default();
    let phrases = [
        words::byte_limit("the limit of bytes", old.quota_bytes, request.bytes),
        words::count_limit("the limit of objects", old.quota_objects, request.objects),
        words::count_limit("the limit of buckets", old.quota_buckets, request.buckets),
        words::byte_limit(
            "the limit of history",
            old.quota_history_bytes,
            request.history_bytes,
        ),
    ];
    let phrases = Vec::from_iter(phrases.into_iter().flatten());
    let title = match (phrases.is_empty(), present) {
        (true, Some(_)) => return Ok(()),
        (true, None) => format!("track the usage of {prefix}"),
        (false, _) => format!("change the quota of {prefix}"),
    };

    let action = match state
        .prefixes
        .keys()
        .find(|other| are_nested(prefix, other))
    {
        Some(other) => Action::Conflict(overlap(other)),
        None => Action::PrefixQuota(request),
    };

    // Provide a guard, so that no key gains access to these buckets before the quota exists.
    let (buckets, _) = bucket_and_prefix(prefix);
    let step = Step::new(place, Phase::Restrictions, title, action).showing(phrases);
    plan.add(
        place,
        step.providing([GuardKind::BucketRestrictions.of(buckets)]),
    )
}

/// Returns the declaration of a quota.
pub fn export(report: &PrefixReport) -> Quota {
    Quota {
        bytes: report.quota_bytes.map(Size::of),
        objects: report.quota_objects,
        buckets: report.quota_buckets,
        history: report.quota_history_bytes.map(Size::of),
    }
}

/// Whether the prefixes are two different tenants, or two different folders, of which one contains the other.
fn are_nested(first: &str, second: &str) -> bool {
    if first == second || first.contains('/') != second.contains('/') {
        return false;
    }

    let first = first.strip_suffix('*').unwrap_or(first);
    let second = second.strip_suffix('*').unwrap_or(second);
    first.starts_with(second) || second.starts_with(first)
}
