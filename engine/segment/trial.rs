//! The trial that a store must pass after its drive has failed writes. It writes one page in the
//! same way as a large blob is written.

use super::{Class, Reservation, Store};
use crate::buf::Buf;
use crate::error::{Corrupt, Error, Result};
use crate::io::{self, ALIGNMENT};

impl Store {
    /// Writes a page of free extent space, syncs it, and reads it back.
    ///
    /// # Errors
    /// Those of [`Store::reserve`]; [`Error::Io`]; [`Error::Corrupt`] if other bytes come back.
    pub async fn try_write(&self) -> Result<()> {
        let at = self.reserve(ALIGNMENT as u64).await?;
        let result = self.write_and_compare(at).await;
        self.release(at);
        result
    }

    async fn write_and_compare(&self, at: Reservation) -> Result<()> {
        let shared = self.shared();
        let file = shared.segment_file(Class::Extent, at.segment).await?;
        let mut page = Buf::with_capacity(ALIGNMENT);
        page.set_len(ALIGNMENT);
        io::fill_random(&mut page);
        let written = shared.track(file.write_at(page, at.offset)).await;
        let page = written.map_err(|error| Error::io("write an extent", &error))?;
        shared.start_sync(at.segment).await?.get().await?;
        let read = file
            .read_at(at.offset, ALIGNMENT)
            .await
            .map_err(|error| Error::io("read an extent", &error))?;
        if read[..] == page[..] {
            Ok(())
        } else {
            Err(Corrupt::Body.into())
        }
    }
}
