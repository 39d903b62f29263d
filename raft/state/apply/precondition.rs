//! Conditional writes (AWS, "Conditional requests"): decided where the write is ordered, against what it would
//! replace.
//!
//! `If-Match` without a current object is answered NoSuchKey, for writes and deletes alike, and a delete marker is
//! not an object. AWS was measured to do so, though RFC 9110 asks for PreconditionFailed.
//!
//! A condition that holds is still refused if the object has changed since the write began (AWS, "Conditional write
//! scenarios"). A condition that fails is reported first.

use crate::state::command::{Outcome, Precondition};
use crate::state::record::VersionRecord;

/// What a precondition applies to: the current object; `None` if there is none.
pub(super) type Target<'a> = Option<&'a VersionRecord>;

/// The refusal, if the precondition is not true of the target.
pub(super) fn refusal(precondition: Option<&Precondition>, target: Target<'_>) -> Option<Outcome> {
    let Precondition { if_match_any, if_match, if_none_match_any, if_none_match, base_version, .. } =
        precondition?;
    if let Some(tag) = target.map(VersionRecord::etag) {
        let matches = *if_match_any || if_match.is_empty() || if_match.contains(&tag);
        if !matches || *if_none_match_any || if_none_match.contains(&tag) {
            return Some(Outcome::PreconditionFailed);
        }
    } else if *if_match_any || !if_match.is_empty() {
        return Some(Outcome::NoSuchKey);
    }
    let has_changed = base_version.is_some_and(|base| base != Precondition::base_version_of(target));
    engine::reach!("conditional-write-conflicts", has_changed);
    (has_changed && !engine::canary!("conflict-overlooked")).then_some(Outcome::Conflict)
}
