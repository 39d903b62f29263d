//! The time at which a key was last modified never goes back, unless the key was deleted in between, or a clock was so
//! wrong that its time must not last.

use std::time::Duration;

use engine::io::sim::control;

use crate::history::{Action, Entry, History, Sight};

/// Last-Modified is monotonic while clocks differ by less than this.
pub const ORDINARY_SKEW: Duration = Duration::from_secs(60);

/// Checks what reads showed of every key.
///
/// # Errors
/// A key whose time went back.
pub fn check(history: &History) -> Result<(), String> {
    if control::clock_spread() >= ORDINARY_SKEW {
        return Ok(());
    }
    for (key, sights) in &history.sights {
        let entries = history.keys.get(key).map_or(&[][..], Vec::as_slice);
        for earlier in sights {
            let later = |later: &&Sight| later.invoked > earlier.returned;
            let went_back = |later: &&Sight| later.modified_s < earlier.modified_s;
            let mut found = sights.iter().filter(later).filter(went_back);
            if let Some(later) = found.find(|later| !deleted_between(entries, earlier, later)) {
                return Err(format!("the time of key {key:?} went back: {earlier:?}, then {later:?}"));
            }
        }
    }
    Ok(())
}

/// Whether a delete may have taken effect after the earlier read did and before the later one did.
fn deleted_between(entries: &[Entry], earlier: &Sight, later: &Sight) -> bool {
    entries.iter().any(|entry| {
        matches!(entry.action, Action::Delete | Action::Remove(_))
            && entry.invoked < later.returned
            && entry.returned.is_none_or(|returned| returned > earlier.invoked)
    })
}
