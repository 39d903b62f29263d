//! A *trial* is the test that a store must pass after writes to its drive have failed. It writes one page in the same
//! way as a large blob is written.
//!
//! Invariant: fewer than [`FAILED_PAGES_MAX`] pages stay reserved between trials, and none after a trial that
//! succeeded.

use std::cell::RefCell;
use std::rc::Rc;

use super::extent::Reservation;
use super::shared::SharedStore;
use super::syncs::ExtentSyncs;
use crate::buf::Buf;
use crate::error::{Corrupt, Error, Result};
use crate::format::SegmentClass;
use crate::io::{self, ALIGNMENT};

/// The number of different pages that consecutive failing trials use.
const FAILED_PAGES_MAX: usize = 256;

/// Runs the trial writes of one store.
pub(super) struct Trials {
    shared: Rc<SharedStore>,
    syncs: Rc<ExtentSyncs>,
    /// The pages on which the latest trials have failed.
    failed_pages: RefCell<Vec<Reservation>>,
}

impl Trials {
    pub(super) fn new(shared: &Rc<SharedStore>, syncs: &Rc<ExtentSyncs>) -> Trials {
        Trials {
            shared: shared.clone(),
            syncs: syncs.clone(),
            failed_pages: RefCell::default(),
        }
    }

    /// Writes a reserved page, syncs it, and reads it back. Takes over the reservation.
    pub(super) async fn run(&self, reservation: Reservation) -> Result<()> {
        let result = self.write_and_compare(reservation).await;

        // If the trial has failed, keep its page reserved, so that the next trial uses another page. Otherwise one bad
        // sector would fail every trial.
        let mut reserved = self.failed_pages.borrow_mut();
        debug_assert!(reserved.len() < FAILED_PAGES_MAX);
        reserved.push(reservation);
        if result.is_ok() || reserved.len() == FAILED_PAGES_MAX {
            for page in reserved.drain(..) {
                self.shared.state_mut().extents.release(page);
            }
        }
        result
    }

    async fn write_and_compare(&self, reservation: Reservation) -> Result<()> {
        let shared = &self.shared;
        let file = shared
            .segment_file(SegmentClass::Extent, reservation.segment)
            .await?;

        let mut page = Buf::with_capacity(ALIGNMENT);
        page.set_len(ALIGNMENT);
        io::fill_random(&mut page);
        let written = shared.track(file.write_at(page, reservation.offset)).await;
        let page = written.map_err(|error| Error::io("write an extent", &error))?;
        self.syncs
            .start_sync(reservation.segment)
            .await?
            .get()
            .await?;

        let read = file
            .read_at(reservation.offset, ALIGNMENT)
            .await
            .map_err(|error| Error::io("read an extent", &error))?;
        if read[..] == page[..] {
            Ok(())
        } else {
            Err(Corrupt::Body.into())
        }
    }
}
