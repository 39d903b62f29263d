//! Plans and exports the quotas of tenants and folders: the section `[quotas]` of a file.

use hamster_node::admin::api::{PrefixQuotaRequest, PrefixReport};
use hamster_node::error::Result;

use super::file::{Place, Quota, Size};
use super::state::State;
use super::steps::{Action, Plan};

/// Adds the step that a declared quota needs, if it needs one. `declared` has the prefixes of all files.
///
/// # Errors
/// The declaration is invalid, or overlaps another prefix.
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

    let existing = state.prefixes.keys().map(String::as_str);
    let mut others = existing.chain(declared.iter().copied());
    if let Some(other) = others.find(|other| are_nested(prefix, other)) {
        return Err(place.error(format!(
            "it overlaps {other}, and tenants or folders cannot be nested: remove one of them"
        )));
    }

    let present = state.prefixes.get(prefix);
    let old = present.cloned().unwrap_or_default();
    let limits = [
        ("bytes", old.quota_bytes, request.bytes),
        ("objects", old.quota_objects, request.objects),
        ("buckets", old.quota_buckets, request.buckets),
        ("history", old.quota_history_bytes, request.history_bytes),
    ];
    let mut differences = Vec::new();
    for (field, old, new) in limits {
        let old = old.unwrap_or(0);
        if let Some(new) = new
            && new != old
        {
            differences.push(format!("{field} {old} -> {new}"));
        }
    }

    let summary = match (differences.is_empty(), present) {
        (true, Some(_)) => return Ok(()),
        (true, None) => format!("track the usage of {prefix}"),
        (false, _) => format!("change the quota of {prefix}: {}", differences.join(", ")),
    };
    plan.add(place, summary, Action::PrefixQuota(request))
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

/// Whether one of two different tenants contains the other, or one of two different folders.
fn are_nested(first: &str, second: &str) -> bool {
    if first == second || first.contains('/') != second.contains('/') {
        return false;
    }

    let first = first.strip_suffix('*').unwrap_or(first);
    let second = second.strip_suffix('*').unwrap_or(second);
    first.starts_with(second) || second.starts_with(first)
}
