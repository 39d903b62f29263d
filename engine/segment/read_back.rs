//! Finds the logs that were truncated or overwritten in place, for example with an older copy.
//!
//! The scrub reads shards, but not the publish records of large ones, whose loss would show only at the next start. So each check
//! reads back the end of the active log, and the trailers of a few sealed logs in turn.

use std::cell::Cell;
use std::sync::Arc;

use super::file_cache::read_range;
use super::log::SharedStore;
use super::log_usage::{LogSegment, Stage};
use super::{Class, segment_path};
use crate::error::{Error, Result};
use crate::format::{FooterTrailer, HEADER_BYTES, PAGE_BYTES, RecordHeader, Salt};
use crate::io::File;

/// A store with 4,000 logs is covered in an hour and a half.
const TRAILERS_PER_CHECK: usize = 8;

/// A place in a log that verifies only if the file has all that was written before it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Record { offset: u64 },
    Trailer,
}

/// What the next check reads.
#[derive(Default)]
pub(super) struct ReadBack {
    newest: Cell<Option<(u32, Place)>>,
    /// The newest record at the last check. Later ones may have been appended to an overwritten file.
    previous: Cell<Option<(u32, Place)>>,
    /// The sealed log that was read last.
    cursor: Cell<u32>,
}

impl ReadBack {
    /// Notes that the record at this offset of the active log is durable.
    pub(super) fn note_record(&self, log: u32, offset: u64) {
        self.newest.set(Some((log, Place::Record { offset })));
        self.previous
            .update(|previous| previous.or(self.newest.get()));
    }
}

impl SharedStore {
    /// Reads back some logs, and treats those that have changed as vanished.
    pub(super) async fn read_back_logs(&self) -> Result<()> {
        for (id, place) in self.places_to_read() {
            match self.read_place(id, place).await {
                Ok(()) => {}
                Err(Error::Corrupt(_)) => self.note_vanished(Class::Log, id).await?,
                Err(_) if self.is_dead((Class::Log, id)) => {}
                Err(error) => {
                    tracing::warn!(directory = %self.dir.display(), segment = id, %error, "cannot read back a log segment");
                }
            }
        }
        Ok(())
    }

    fn places_to_read(&self) -> Vec<(u32, Place)> {
        let ReadBack {
            newest,
            previous,
            cursor,
        } = &self.read_back;
        let mut places = Vec::from_iter(previous.replace(newest.get()));
        places.extend(newest.get());
        places.dedup();
        let logs = &self.state.borrow().logs;
        let sealed = || {
            logs.iter()
                .filter(|(_, log)| log.stage == Stage::Sealed)
                .map(|(id, _)| id)
        };
        let last_read = cursor.get();
        let later = sealed().filter(|id| *id > last_read);
        let earlier = sealed().filter(|id| *id <= last_read);
        for id in later.chain(earlier).take(TRAILERS_PER_CHECK) {
            places.push((id, Place::Trailer));
            cursor.set(id);
        }
        places
    }

    async fn read_place(&self, id: u32, place: Place) -> Result<()> {
        let Some(&LogSegment {
            generation, length, ..
        }) = self.state.borrow().logs.get(id)
        else {
            return Ok(());
        };
        if self.watch.has_vanished(id) {
            return Ok(());
        }
        let file = match self.open_file(Class::Log, id) {
            Some(file) => file,
            // The table must not get the handle, because the log may be retired meanwhile.
            None => {
                let path = segment_path(&self.config.data_dir, self.config.core, Class::Log, id);
                let opened = File::open(&path).await;
                Arc::new(opened.map_err(|error| Error::io("open a log segment", &error))?)
            }
        };
        let salt = Salt {
            segment: id,
            generation,
        };
        match place {
            Place::Record { offset } => {
                let header = read_range(&file, offset, HEADER_BYTES).await?;
                RecordHeader::decode(&header, salt)?;
            }
            Place::Trailer => {
                let page = read_range(&file, length - PAGE_BYTES as u64, PAGE_BYTES).await?;
                FooterTrailer::decode(&page, salt, length)?;
            }
        }
        Ok(())
    }
}
