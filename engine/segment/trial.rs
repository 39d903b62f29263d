//! The trial that a store must pass after its drive has failed writes. It writes one page in the
//! same way as a large blob is written.

use super::{Class, Reservation, Store};
use crate::buf::Buf;
use crate::error::{Corrupt, Error, Result};
use crate::io::{self, ALIGNMENT};

/// The number of different pages that consecutive trials use.
const FAILED_PAGES_MAX: usize = 256;

impl Store {
    /// Writes a page of free extent space, syncs it, and reads it back.
    ///
    /// # Errors
    /// The errors of [`Store::reserve`]; [`Error::Io`]; [`Error::Corrupt`] if other bytes come back.
    pub async fn try_write(&self) -> Result<()> {
        let reservation = self.reserve(ALIGNMENT as u64).await?;
        let result = self.write_and_compare(reservation).await;
        // A page that fails stays reserved for a while, so that one bad sector does not fail every trial.
        let mut reserved = self.shared().trial_pages.borrow_mut();
        reserved.push(reservation);
        if result.is_ok() || reserved.len() == FAILED_PAGES_MAX {
            for page in reserved.drain(..) {
                self.release(page);
            }
        }
        result
    }

    async fn write_and_compare(&self, reservation: Reservation) -> Result<()> {
        let shared = self.shared();
        let file = shared
            .segment_file(Class::Extent, reservation.segment)
            .await?;
        let mut page = Buf::with_capacity(ALIGNMENT);
        page.set_len(ALIGNMENT);
        io::fill_random(&mut page);
        let written = shared.track(file.write_at(page, reservation.offset)).await;
        let page = written.map_err(|error| Error::io("write an extent", &error))?;
        shared.start_sync(reservation.segment).await?.get().await?;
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
