//! Reads a range of a log segment in such a way that an unreadable page does not affect the other pages.

use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::format::PAGE_BYTES;
use crate::io::{File, timeout};
use crate::limits::DISK_TIMEOUT;

/// The number of attempts to read a page before it counts as unreadable.
const PAGE_READS: usize = 3;

/// The result of reading a range of a file.
#[derive(Default)]
pub(super) struct ReadRange {
    pub(super) bytes: Buf,
    /// Offsets of pages that the disk cannot read. They are zeros in `bytes`.
    pub(super) unreadable: Vec<u64>,
}

#[cfg(test)]
thread_local! {
    /// Fault injection: reads that cover this offset fail, in every file.
    pub(super) static UNREADABLE: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
    /// Fault injection: all reads time out.
    pub(super) static IS_STALLED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Reads once. The outer error is a timeout, which says nothing about the data. The inner error comes from the disk.
async fn try_read(file: &File, start: u64, length: usize) -> Result<std::io::Result<Buf>> {
    #[cfg(test)]
    if IS_STALLED.get() {
        return Err(Error::DiskStalled);
    }
    #[cfg(test)]
    if UNREADABLE
        .get()
        .is_some_and(|offset| (start..start + length as u64).contains(&offset))
    {
        return Ok(Err(std::io::ErrorKind::Other.into()));
    }

    let read = timeout(DISK_TIMEOUT, file.read_at(start, length)).await;
    read.map_err(|_| Error::DiskStalled)
}

/// Reads a range. If the range cannot be read as a whole, reads it page by page.
///
/// # Errors
/// Returns [`Error::DiskStalled`] if a read hangs.
pub(super) async fn read(file: &File, start: u64, length: usize) -> Result<ReadRange> {
    if length == 0 {
        return Ok(ReadRange::default());
    }

    if let Ok(bytes) = try_read(file, start, length).await? {
        return Ok(ReadRange {
            bytes,
            unreadable: Vec::new(),
        });
    }

    let mut range = ReadRange {
        bytes: Buf::with_capacity(length),
        unreadable: Vec::new(),
    };
    for offset in (start..start + length as u64).step_by(PAGE_BYTES) {
        let mut page = try_read(file, offset, PAGE_BYTES).await?;
        for _ in 1..PAGE_READS {
            if page.is_err() {
                page = try_read(file, offset, PAGE_BYTES).await?;
            }
        }

        match page {
            Ok(page) => range.bytes.extend_from_slice(&page),
            Err(error) => {
                tracing::error!(offset = offset, %error, "cannot read a page of a log segment; check the disk");
                crate::reach!("page-unreadable-at-open");
                range.unreadable.push(offset);
                range.bytes.extend_from_slice(&[0; PAGE_BYTES]);
            }
        }
    }
    Ok(range)
}
