//! Reads the intact parts of a log, for a recovery. No file is modified, and a bad sector loses only the batch that it
//! is in.
//!
//! The result is a list of *runs* of consecutive entries. A run ends wherever the log is damaged, because the lost
//! batch may have replaced the entries before it. A run can therefore be applied to the rows of a store or a checkpoint
//! only if the run itself contains the last entry that was applied to those rows.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine::crypto::KeyRing;
use engine::io::{ALIGNMENT, File};

use super::marker::Marker;
use super::record::{LogRecord, frame};
use super::recovery::{SegmentReader, decode_batch};
use super::segment::{self, HEADER_PAGE};
use super::{RecordLocation, read_records};
use crate::consensus::recovery::encryption::master_key_of;
use crate::consensus::types::{Entry, LogId};

/// The intact parts of one log.
#[derive(Default)]
pub struct SalvagedLog {
    pub directory: PathBuf,
    /// The runs, oldest first.
    pub runs: Vec<Run>,
    /// The last entry that was known to be committed.
    pub committed: Option<LogId>,
    /// Whether the last run reaches the end of the log, as far as the sync marker shows.
    pub has_its_end: bool,
    /// Whether a batch is known to be lost.
    pub is_damaged: bool,
    /// For each master key, by fingerprint, the highest index of an entry that is encrypted with that key.
    master_keys: BTreeMap<u64, u64>,
    salt: u64,
    /// The sequence number of the next batch; 0 before the first.
    sequence: u64,
    /// The offset at which the last intact batch ends.
    end: usize,
}

/// Consecutive entries.
#[derive(Default)]
pub struct Run {
    /// The purged entry that precedes the run's first entry, if it is known.
    after: Option<LogId>,
    entries: Vec<(LogId, RecordLocation)>,
}

impl Run {
    /// Returns the last entry, purged or not.
    pub fn last(&self) -> Option<LogId> {
        self.entries.last().map(|(id, _)| *id).or(self.after)
    }

    /// Returns the entries of this run that are known to follow `previous`. For `None`, returns the run if it is the
    /// start of the whole log.
    pub fn following(&self, previous: Option<LogId>) -> &[(LogId, RecordLocation)] {
        let next_index = previous.map_or(0, |id| id.index + 1);
        let split = self
            .entries
            .partition_point(|(id, _)| id.index < next_index);
        let (earlier, later) = self.entries.split_at(split);

        let own_previous = earlier.last().map(|(id, _)| *id).or(self.after);
        let is_next = later.first().is_some_and(|(id, _)| id.index == next_index);
        if own_previous == previous && is_next {
            later
        } else {
            &[]
        }
    }
}

impl SalvagedLog {
    /// Reads the log in `directory`. `paths` lists the files in that directory.
    ///
    /// # Errors
    /// Fails if the disk hangs, or if the log was written by a later version.
    pub async fn read(directory: &Path, paths: &[PathBuf]) -> io::Result<SalvagedLog> {
        let marker = Marker::read(directory).await;

        let mut salt = None;
        let mut segments = Vec::new();
        for path in paths {
            let Some(id) = segment::id_of(path) else {
                continue;
            };
            let file = Rc::new(File::open(path).await?);
            // Take the salt from the first intact header. If there is none, the marker has the salt too.
            if salt.is_none()
                && let Ok(page) = file.read_at(0, ALIGNMENT).await
            {
                let header = segment::parse_header(id, &page).map_err(io::Error::other)?;
                salt = header.map(|header| header.log_salt);
            }
            segments.push((id, file));
        }

        let mut log = SalvagedLog {
            directory: directory.to_owned(),
            salt: salt.or(marker.map(|marker| marker.log_salt)).unwrap_or(0),
            ..SalvagedLog::default()
        };
        for (id, file) in segments {
            log.read_segment(id, file).await?;
        }

        // Decide whether the log is complete up to its end.
        if let Some(marker) = marker.filter(|marker| marker.log_salt == log.salt) {
            log.has_its_end = log.sequence >= marker.next_sequence;
            log.is_damaged |= !log.has_its_end;
        } else if Marker::is_torn(directory).await {
            // As at startup (row L22 in `recovery.rs`), decide from the segments alone.
            log.has_its_end = !log.is_damaged && !log.runs.is_empty();
        }
        Ok(log)
    }

    /// Like [`SalvagedLog::read`], but reads only the newest segments, which is enough to find where the log ends.
    ///
    /// # Errors
    /// Fails like [`SalvagedLog::read`].
    pub async fn read_end(directory: &Path, paths: &[PathBuf]) -> io::Result<SalvagedLog> {
        /// The active segment, and up to two prepared segments (row L6 in `recovery.rs`).
        const NEWEST_SEGMENTS: usize = 3;

        let mut segments = paths.to_vec();
        segments.retain(|path| segment::id_of(path).is_some());
        let newest = &segments[segments.len().saturating_sub(NEWEST_SEGMENTS)..];
        SalvagedLog::read(directory, newest).await
    }

    /// Returns the latest intact entry, purged or not.
    pub fn last(&self) -> Option<LogId> {
        self.runs.iter().filter_map(Run::last).max()
    }

    /// Returns the highest index of an entry that none of the `keys` decrypts, and the fingerprint of the key that the
    /// entry needs.
    pub fn last_locked_entry(&self, keys: &KeyRing) -> Option<(u64, u64)> {
        let used = self.master_keys.iter();
        let missing = used.filter(|(key, _)| keys.get(**key).is_none());
        missing.map(|(key, index)| (*index, *key)).max()
    }

    async fn read_segment(&mut self, id: u64, file: Rc<File>) -> io::Result<()> {
        let path = segment::path(&self.directory, id);
        let salt = segment::salt(self.salt, id);
        let len = file.len().await?;
        let mut reader = SegmentReader::new(file, len).skipping_bad_sectors();

        // Every batch starts on a new page, so after damage, try each following page.
        let mut position = HEADER_PAGE as usize;
        while (position as u64) < len {
            let bytes = reader.at(position).await?;
            if let Some((sequence, _)) = frame(salt, bytes)
                && let Some((records, end)) =
                    decode_batch(&path, id, salt, sequence, bytes, position)?
            {
                // Start a new run after any gap. If pages were skipped, these records may be only the remainder of a
                // batch.
                let is_first_in_segment = position == HEADER_PAGE as usize;
                let is_adjacent = is_first_in_segment || position == self.end;
                if sequence != self.sequence || !is_adjacent || self.runs.is_empty() {
                    self.is_damaged |= !self.runs.is_empty() || !is_adjacent;
                    self.runs.push(Run::default());
                }

                self.sequence = sequence + 1;
                self.end = end;
                for (record, location) in records {
                    self.replay(record, location);
                }
                position = end;
            } else {
                position += ALIGNMENT;
            }
        }
        Ok(())
    }

    fn replay(&mut self, record: LogRecord, location: RecordLocation) {
        let Some(run) = self.runs.last_mut() else {
            return;
        };

        match record {
            LogRecord::Entry(entry) => {
                let log_id = entry.log_id;
                if let Some(key) = master_key_of(&entry) {
                    let last_index = self.master_keys.entry(key).or_default();
                    *last_index = log_id.index.max(*last_index);
                }

                let slot = (log_id, location);
                if run.last().is_none_or(|last| last.index + 1 == log_id.index) {
                    run.entries.push(slot);
                } else {
                    self.runs.push(Run {
                        after: None,
                        entries: vec![slot],
                    });
                }
            }
            LogRecord::Truncate(last) => {
                let last_index = last.map(|id| id.index);
                for run in &mut self.runs {
                    run.entries.retain(|(id, _)| Some(id.index) <= last_index);
                }
            }
            // Keep purged entries, because an older checkpoint may need them.
            LogRecord::Purge(upto) if run.last() < Some(upto) => self.runs.push(Run {
                after: Some(upto),
                entries: Vec::new(),
            }),
            LogRecord::Purge(upto) => {
                let first = run.entries.first();
                if first.is_some_and(|(id, _)| id.index == upto.index + 1) {
                    run.after = Some(upto);
                }
            }
            LogRecord::Committed(committed) => self.committed = self.committed.max(committed),
            LogRecord::Vote(_) => {}
        }
    }

    /// Reads the first of these entries, and as many of the following entries as fit into the same read.
    ///
    /// # Errors
    /// Fails if the entries are no longer intact.
    pub async fn entries(&self, slots: &[(LogId, RecordLocation)]) -> io::Result<Vec<Entry>> {
        let Some((_, first)) = slots.first() else {
            return Ok(Vec::new());
        };
        let file = File::open(&segment::path(&self.directory, first.segment)).await?;
        read_records(&file, self.salt, slots).await
    }
}
