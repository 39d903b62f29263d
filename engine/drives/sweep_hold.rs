//! Suspends the *sweep* (the deletion of orphans) of a drive whose inventory suggests a mistake. Does no I/O.
//!
//! Lost files leave a drive with missing shards. Abandoned writes leave it with *unnamed* shards, to which the metadata
//! does not refer. A similar number of both suggests that the drive and the metadata do not belong together, and that
//! the unnamed shards belong to other metadata.
//!
//! The hold is not stored on disk. Every inventory, including the first after startup, judges the drive before it
//! deletes anything.

use parking_lot::Mutex;

use crate::placement::group::BlobCount;

/// Fewer missing or unnamed shards than this are ordinary after a crash on a drive with a bad sector.
const MIN_SHARDS: u64 = 5;
/// Two numbers are similar if neither is more than this many times the other.
const MAX_RATIO: u64 = 4;

/// How a drive's contents differ from the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The number of shards that the metadata refers to, but that the drive cannot provide.
    pub missing: u64,
    /// The shards on the drive that the metadata does not refer to.
    pub unnamed: BlobCount,
}

impl Mismatch {
    /// Whether the drive is missing shards, and has a similar number of unnamed shards.
    pub fn looks_like_mistake(self) -> bool {
        let fewer = self.missing.min(self.unnamed.blobs);
        let more = self.missing.max(self.unnamed.blobs);
        fewer >= MIN_SHARDS && more <= fewer.saturating_mul(MAX_RATIO)
    }
}

/// Whether the sweep of a drive is held, for all cores.
#[derive(Debug, Default)]
pub struct SweepHold(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Free,
    Held(Mismatch),
    /// An operator has agreed to the sweep, which may take several inventories.
    Released,
}

impl SweepHold {
    /// Begins or ends the hold, given the drive's current mismatch. An operator's release lasts until the mismatch no
    /// longer looks like a mistake.
    pub fn judge(&self, mismatch: Mismatch) {
        let mut state = self.0.lock();
        *state = match *state {
            _ if !mismatch.looks_like_mistake() => State::Free,
            State::Released => State::Released,
            State::Free | State::Held(_) => State::Held(mismatch),
        };
    }

    /// Returns why the sweep is held; `None` if it is not.
    pub fn cause(&self) -> Option<Mismatch> {
        match *self.0.lock() {
            State::Held(mismatch) => Some(mismatch),
            State::Free | State::Released => None,
        }
    }

    /// Allows a held sweep to continue. This has no effect on a later hold.
    pub fn release(&self) {
        let mut state = self.0.lock();
        if matches!(*state, State::Held(_)) {
            *state = State::Released;
        }
    }

    /// Records the mismatch that remains after a sweep. A release expires once the shards that it was granted for are
    /// gone.
    pub fn note_swept(&self, left: Mismatch) {
        let mut state = self.0.lock();
        if matches!(*state, State::Released) && !left.looks_like_mistake() {
            *state = State::Free;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mismatch(missing: u64, blobs: u64) -> Mismatch {
        let unnamed = BlobCount { blobs, bytes: 0 };
        Mismatch { missing, unnamed }
    }

    #[test]
    fn only_similar_numbers_of_missing_and_unnamed_shards_look_like_a_mistake() {
        for (one, other, expected) in [
            (0, 0, false),
            (0, 1000, false),
            (4, 5, false),
            (5, 5, true),
            (5, 20, true),
            (5, 21, false),
            (u64::MAX, u64::MAX, true),
        ] {
            assert_eq!(
                mismatch(one, other).looks_like_mistake(),
                expected,
                "{one}, {other}"
            );
            assert_eq!(
                mismatch(other, one).looks_like_mistake(),
                expected,
                "{other}, {one}"
            );
        }
    }

    #[test]
    fn a_release_covers_one_hold_and_no_later_one() {
        let hold = SweepHold::default();
        hold.release();
        hold.judge(mismatch(10, 10));
        assert_eq!(hold.cause(), Some(mismatch(10, 10)));

        // The first sweep leaves the shards whose writers have yet to be asked.
        hold.release();
        hold.note_swept(mismatch(10, 8));
        hold.judge(mismatch(10, 8));
        assert_eq!(hold.cause(), None);

        hold.note_swept(mismatch(10, 0));
        hold.judge(mismatch(10, 9));
        assert_eq!(hold.cause(), Some(mismatch(10, 9)));

        hold.judge(mismatch(2, 9));
        assert_eq!(hold.cause(), None);
    }
}
