//! Evaluates the preconditions of conditional writes (AWS, "Conditional requests"). This happens in apply, in log
//! order, against the object that the write would replace.
//!
//! `If-Match` without a current object returns NoSuchKey, for both writes and deletes, and a delete marker does not
//! count as an object. AWS was observed to do this, although RFC 9110 specifies PreconditionFailed.
//!
//! Even if its condition holds, a write is refused if the object has changed since the write began (AWS, "Conditional
//! write scenarios"). If the condition fails as well, that failure is reported instead of the conflict.

use crate::state::command::{Outcome, Precondition};
use crate::state::record::VersionRecord;

/// The object against which a precondition is evaluated; `None` if there is none.
pub(crate) type Target<'a> = Option<&'a VersionRecord>;

/// Returns the refusal if the precondition does not hold for the target.
pub(crate) fn refuse_if_unmet(
    precondition: Option<&Precondition>,
    target: Target<'_>,
) -> Option<Outcome> {
    let Precondition {
        if_match_any,
        if_match,
        if_none_match_any,
        if_none_match,
        base_version,
        ..
    } = precondition?;

    if let Some(tag) = target.map(VersionRecord::etag) {
        let matches = *if_match_any || if_match.is_empty() || if_match.contains(&tag);
        if !matches || *if_none_match_any || if_none_match.contains(&tag) {
            return Some(Outcome::PreconditionFailed);
        }
    } else if *if_match_any || !if_match.is_empty() {
        return Some(Outcome::NoSuchKey);
    }

    let has_changed =
        base_version.is_some_and(|base| base != Precondition::base_version_of(target));
    engine::reach!("conditional-write-conflicts", has_changed);
    has_changed.then_some(Outcome::Conflict)
}
