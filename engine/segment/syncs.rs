//! Coalesces data syncs of extent segments: all blobs that wait for a segment share one sync (a *round*).
//!
//! Any core of the node may write extents. The core that owns the segment syncs them while it writes their publish
//! records. Only one sync of a segment runs at a time, and it covers every write that completed before it began.
//! Requests that arrive in the meantime share the next round.
//!
//! After a failed sync, the contents of all pages written since the last successful sync are unknown, whichever writer
//! they belong to. The next sync would succeed without those pages. The segment is therefore *sealed*: all waiters
//! fail, and nothing more is reserved or published in it. Extents that were published earlier stay readable.
//!
//! Invariants of [`ExtentSyncs`]:
//! - Each sync of an extent segment belongs to a round, and at most one round runs for each segment. A sync outside
//!   the rounds could consume an error that concerns other writers' pages.
//! - A caller never joins a round that is already running, because that round may have missed the caller's writes.
//! - The outcome of each round is set exactly once.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::batch::Outcome;
use super::shared::SharedStore;
use crate::error::{Error, Result};
use crate::format::SegmentClass;

/// The outcome of one sync.
pub(super) type Round = Rc<Outcome<()>>;

/// The segments that are being synced, each with its next round if any caller waits for that round.
#[derive(Default)]
struct Rounds(RefCell<BTreeMap<u32, Option<Round>>>);

/// The round that a caller waits for.
enum Joined {
    /// No sync is running, so the caller must start this round.
    First(Round),
    /// This round starts when the running round has ended.
    Next(Round),
}

impl Rounds {
    fn is_running(&self, segment: u32) -> bool {
        self.0.borrow().contains_key(&segment)
    }

    /// Returns the first round that covers everything written until now.
    fn join(&self, segment: u32) -> Joined {
        let mut running = self.0.borrow_mut();
        if let Some(next) = running.get_mut(&segment) {
            crate::reach!("extent-sync-shared", next.is_some());
            return Joined::Next(next.get_or_insert_default().clone());
        }
        running.insert(segment, None);
        Joined::First(Round::default())
    }

    /// Returns the next round to run, after the current round has ended.
    fn next(&self, segment: u32) -> Option<Round> {
        let mut running = self.0.borrow_mut();
        debug_assert!(running.contains_key(&segment));
        let next = running.get_mut(&segment).and_then(Option::take);
        if next.is_none() {
            running.remove(&segment);
        }
        next
    }
}

/// Syncs the extent segments of one store.
pub(super) struct ExtentSyncs {
    shared: Rc<SharedStore>,
    rounds: Rounds,
    /// Makes the next sync fail.
    #[cfg(test)]
    pub(super) fail_next: std::cell::Cell<bool>,
}

impl ExtentSyncs {
    pub(super) fn new(shared: &Rc<SharedStore>) -> ExtentSyncs {
        ExtentSyncs {
            shared: shared.clone(),
            rounds: Rounds::default(),
            #[cfg(test)]
            fail_next: false.into(),
        }
    }

    /// Starts to sync everything that was written to an extent segment before this call, and returns the round to wait
    /// for.
    ///
    /// The outcome of the round is [`Error::Io`] if its sync fails. Later rounds then end with [`Error::Busy`], because
    /// the segment is sealed.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the segment is already sealed.
    pub(super) async fn start_sync(self: &Rc<Self>, segment: u32) -> Result<Round> {
        self.check_sealed(segment)?;

        // Wait for the task's permit before the round is registered. A caller that was cancelled between the two would
        // leave a round that no task runs, and every later sync of the segment would wait for that round.
        let permit = if self.rounds.is_running(segment) {
            None
        } else {
            Some(self.shared.task_permit().await)
        };

        match self.rounds.join(segment) {
            Joined::First(round) => {
                debug_assert!(permit.is_some());
                let rounds = self.clone().run_rounds(segment, round.clone());
                crate::io::spawn(async move {
                    rounds.await;
                    drop(permit);
                });
                Ok(round)
            }
            Joined::Next(round) => Ok(round),
        }
    }

    fn check_sealed(&self, segment: u32) -> Result<()> {
        if self.shared.state().extents.is_sealed(segment) {
            crate::reach!("sealed-extents-refused");
            return Err(Error::Busy(crate::error::busy::SYNC_FAILED));
        }
        Ok(())
    }

    async fn sync_now(&self, segment: u32) -> Result<()> {
        debug_assert!(self.rounds.is_running(segment));

        let sealed = self.check_sealed(segment);
        crate::reach!("extent-sync-refused-after-one-that-failed", sealed.is_err());
        sealed?;

        let file = self
            .shared
            .segment_file(SegmentClass::Extent, segment)
            .await?;
        self.shared.counters.borrow_mut().extent_syncs += 1;
        let synced = self.shared.track(file.sync_data()).await;
        #[cfg(test)]
        let synced = if self.fail_next.take() {
            Err(std::io::Error::other("injected"))
        } else {
            synced
        };

        if let Err(error) = synced {
            tracing::error!(
                directory = %self.shared.dir.display(),
                core = self.shared.config.core,
                segment,
                %error,
                "cannot sync an extent segment, so its unfinished writes fail; check the drive"
            );
            self.shared.state_mut().extents.seal(segment);
            return Err(Error::io("sync an extent", &error));
        }
        Ok(())
    }

    async fn run_rounds(self: Rc<Self>, segment: u32, first: Round) {
        let mut round = Some(first);
        while let Some(current) = round {
            current.set(self.sync_now(segment).await);
            round = self.rounds.next(segment);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_arrive_during_a_sync_share_the_next_one() {
        let syncs = Rounds::default();
        assert!(matches!(syncs.join(1), Joined::First(_)));
        let waiters: Vec<_> = (0..24).map(|_| syncs.join(1)).collect();
        let next = syncs.next(1).expect("a second round");
        for waiter in waiters {
            assert!(matches!(waiter, Joined::Next(round) if Rc::ptr_eq(&round, &next)));
        }
        assert!(syncs.next(1).is_none());
    }
}
