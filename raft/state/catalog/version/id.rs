//! Chooses the id of a new version. The id determines the version's position among its key's versions, at every site.
//!
//! Ids are a hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014). A new id begins with the time of
//! the commit, unless it must be raised to exceed the key's existing ids. The Raft log index would order the versions
//! too. However, it means nothing at a second site, which must merge its own versions with these after a failover.

use crate::state::record::{Bytes16, VersionRecord};

/// The number of bits below the time in milliseconds, as in a UUID of version 7.
const RANDOM_BITS: u32 = 80;
/// The minimum distance between the id of a client's version and the id of its predecessor. The gap leaves room for the
/// delete marker of a lifecycle rule.
const STEP_MIN: u128 = 1 << 32;
/// While a key's ids are ahead of the clock, they grow by this much for each millisecond. The step is small enough for
/// the clock to catch up, but still orders the versions of two sites by time.
const STEP_PER_MS: u128 = 1 << 48;

fn number(id: Bytes16) -> u128 {
    u128::from_be_bytes(id.to_bytes())
}

/// Returns an id with this time, and with the random bits of `proposed`.
fn with_time(time_ms: u64, proposed: Bytes16) -> u128 {
    let random = number(proposed) & ((1 << RANDOM_BITS) - 1);
    u128::from(time_ms) << RANDOM_BITS | random
}

/// Returns the id of a version that is committed on top of `newest` at `now_ms`, milliseconds since 1970. The random
/// bits of the proposed id prevent the result from repeating the id of a deleted version.
pub(super) fn at_commit(
    version: &VersionRecord,
    newest: Option<&VersionRecord>,
    now_ms: u64,
) -> Bytes16 {
    let by_clock = with_time(now_ms, version.version_id);
    let Some(newest) = newest else {
        return by_clock.to_be_bytes().into();
    };

    let id = if version.is_expiry {
        // The rule has expired only `newest`, so place its marker directly above that version. Versions that another
        // site has written since then must stay above the marker.
        number(newest.version_id).saturating_add(1 + by_clock % (STEP_MIN - 1))
    } else {
        let elapsed_ms = u128::from(now_ms.saturating_sub(newest.modified_ms));
        // The history finds the blobs of a deleted version by its id, so a client must not be able to produce that id
        // again.
        let random = by_clock % (STEP_PER_MS - STEP_MIN);
        let step = STEP_MIN + elapsed_ms * STEP_PER_MS + random;
        by_clock.max(number(newest.version_id).saturating_add(step))
    };
    id.to_be_bytes().into()
}

impl Bytes16 {
    /// Whether a delete marker with this id was added by a lifecycle rule, at any site, to expire the version
    /// `version_id`.
    pub fn expires(self, version_id: Bytes16) -> bool {
        self > version_id && number(self) - number(version_id) < STEP_MIN
    }

    /// Returns this proposed id if it is greater than `newest`, and otherwise an id in the millisecond after `newest`.
    /// Before generation 9, this was the only rule for choosing ids.
    pub fn or_after(self, newest: Bytes16) -> Bytes16 {
        if self > newest {
            return self;
        }
        let later = with_time(newest.unix_ms() + 1, self);
        newest.next().max(later.to_be_bytes().into())
    }
}
