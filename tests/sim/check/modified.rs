//! Checks that a key's Last-Modified time never goes back, unless the key was deleted in between or clocks differed by
//! more than ordinary skew.

use std::time::Duration;

use engine::io::sim::control;

use crate::history::{Action, Entry, History, Observation};

/// Last-Modified is monotonic while clocks differ by less than this.
pub const ORDINARY_SKEW: Duration = Duration::from_secs(60);

/// Checks the times that reads returned for every key.
///
/// # Errors
/// A key's time went back.
pub fn check(history: &History) -> Result<(), String> {
    if control::clock_spread() >= ORDINARY_SKEW {
        return Ok(());
    }
    for (key, sights) in &history.observations {
        let entries = history.keys.get(key).map_or(&[][..], Vec::as_slice);
        for earlier in sights {
            let later = |later: &&Observation| later.invoked > earlier.returned;
            let went_back = |later: &&Observation| later.modified_s < earlier.modified_s;
            let mut found = sights.iter().filter(later).filter(went_back);
            if let Some(later) = found.find(|later| !deleted_between(entries, earlier, later)) {
                return Err(format!(
                    "Last-Modified of key {key:?} went back: {earlier:?}, then {later:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Whether a delete may have taken effect after the earlier read did and before the later one did.
fn deleted_between(entries: &[Entry], earlier: &Observation, later: &Observation) -> bool {
    entries.iter().any(|entry| {
        matches!(entry.action, Action::Delete | Action::Remove(_))
            && entry.invoked < later.returned
            && entry
                .returned
                .is_none_or(|returned| returned > earlier.invoked)
    })
}
