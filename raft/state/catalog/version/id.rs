//! Chooses the id of a new version, which is its place in its key's history at every site.
//!
//! Ids are a hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014). An id is greater than those that its key
//! had at the commit, and otherwise begins with the time of the commit. An index of the log would order the versions too, but
//! means nothing at a second site, which must merge its own versions with them after a failover.

use crate::state::record::{Bytes16, VersionRecord};

/// The number of bits below the time in milliseconds, as in a UUID of version 7.
const RANDOM_BITS: u32 = 80;
/// A client's version follows its predecessor by at least this much, which leaves room for the marker of a lifecycle rule.
const STEP_MIN: u128 = 1 << 32;
/// While a key's ids are ahead of the clock, they grow by this much for each millisecond. That is too little to keep them
/// ahead, and still orders the versions of two sites by their times.
const STEP_PER_MS: u128 = 1 << 48;

fn number(id: Bytes16) -> u128 {
    u128::from_be_bytes(id.to_bytes())
}

/// Returns an id with this time, and with the random bits of `proposed`.
fn with_time(time_ms: u64, proposed: Bytes16) -> u128 {
    let random = number(proposed) & ((1 << RANDOM_BITS) - 1);
    u128::from(time_ms) << RANDOM_BITS | random
}

/// Returns the id of a version that is committed at `now_ms`, milliseconds since 1970, on top of `newest`. The random bits of
/// the proposed id keep it from repeating that of a deleted version.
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
        // The rule has judged `newest` only. Versions that another site has written since must stay above its marker.
        number(newest.version_id).saturating_add(1 + by_clock % (STEP_MIN - 1))
    } else {
        let elapsed_ms = u128::from(now_ms.saturating_sub(newest.modified_ms));
        // The history finds the blobs of a deleted version by its id, so a client must not be able to hit it again.
        let random = by_clock % (STEP_PER_MS - STEP_MIN);
        let step = STEP_MIN + elapsed_ms * STEP_PER_MS + random;
        by_clock.max(number(newest.version_id).saturating_add(step))
    };
    id.to_be_bytes().into()
}

impl Bytes16 {
    /// Whether a delete marker with this id is the one with which a lifecycle rule of any site has expired a version.
    pub fn expires(self, version_id: Bytes16) -> bool {
        self > version_id && number(self) - number(version_id) < STEP_MIN
    }

    /// Returns this proposed id if it is greater than `newest`, and otherwise one of the next millisecond. That was the whole rule
    /// before generation 9.
    pub fn or_after(self, newest: Bytes16) -> Bytes16 {
        if self > newest {
            return self;
        }
        let later = with_time(newest.unix_ms() + 1, self);
        newest.next().max(later.to_be_bytes().into())
    }
}
