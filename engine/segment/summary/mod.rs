//! Copies the footers of sealed log segments into a few large files, called *summaries*, so that startup does not need
//! a seek for each log segment. In this module, "a log" is one log segment, and "a copy" is the copy of one footer. The
//! *span* of a summary is the range of ids in its file name.
//!
//! A summary is only a cache. The directory determines which logs exist, and a log without a valid copy is read from
//! its own file. A summary may therefore be lost, damaged or out of date at any time, and no write waits for a summary.
//!
//! A copy is valid if the summary's checksum is correct, and the log's name still leads to the inode from which the
//! footer was read. The store itself never makes a copy out of date: it never appends to a log whose id is covered by
//! the name of a summary, and never gives such an id to a new log. Version 0.3 does not follow that rule, so summaries
//! are written only once version 0.3 can no longer run.
//!
//! Startup does not notice that a summarised log was damaged in place. Reads, the scrub and [`super::read_back`] detect
//! such damage.
//!
//! Invariants of [`Summariser`]:
//! - Only the footers of sealed logs are copied.
//! - The span of a summary covers only ids that have already been handed out, so no new log can fall into it.
//! - A summary is removed only when none of its copies is in use.

mod plan;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use plan::Piece;
pub(super) use plan::Summaries;

use super::config::Config;
use super::load::load_sealed;
use super::log_usage::{LogSegment, Stage};
use super::names::{FileRole, Span, core_dir, file_name};
use super::shared::{SharedStore, remove_unfinished};
use super::vanished::{FileWatch, Listing, list_segments};
use crate::buf::Buf;
use crate::error::{Corrupt, Error, Result};
use crate::format::{LogSummary, Salt, SegmentClass, decode_summary, encode_summary};
use crate::io::{self, File, JoinHandle, timeout};
use crate::limits::{DISK_TIMEOUT, FOOTER_PIECE_BYTES, FULL_SUMMARY_BYTES, LOG_SEGMENT_BYTES};

/// A limit for the length of a summary file. A merge stops after the input that fills its summary, and no footer is
/// longer than its log segment.
const MAX_SUMMARY_BYTES: u64 = 2 * (FULL_SUMMARY_BYTES + LOG_SEGMENT_BYTES);

/// Supplies the copies of the footers during startup. It reads one summary ahead, so that the drive and the core work
/// concurrently.
pub(super) struct SummaryReader<'a> {
    config: &'a Config,
    listing: Listing,
    unread: VecDeque<Span>,
    next: Option<(Span, JoinHandle<Option<Vec<LogSummary>>>)>,
    copies: BTreeMap<u32, (Span, LogSummary)>,
}

impl<'a> SummaryReader<'a> {
    /// Begins to read the summaries with these spans, and registers them.
    pub(super) async fn new(
        config: &'a Config,
        mut spans: Vec<Span>,
        summaries: &mut Summaries,
    ) -> Result<SummaryReader<'a>> {
        spans.sort_unstable();
        for span in &spans {
            summaries.add_file(*span, 0);
        }

        let listing = if spans.is_empty() {
            Listing::new()
        } else {
            list_segments(&core_dir(&config.drive_dir, config.core)).await?
        };

        let mut reader = SummaryReader {
            config,
            listing,
            unread: spans.into(),
            next: None,
            copies: BTreeMap::new(),
        };
        reader.read_ahead();
        Ok(reader)
    }

    /// Returns a valid copy of a log's footer, if there is one. Call it for the logs in the order of their ids.
    pub(super) async fn take(&mut self, log: u32, summaries: &mut Summaries) -> Option<LogSummary> {
        while let Some((span, read)) = self.next.take_if(|(span, _)| span.first <= log) {
            let copies = read.await.flatten().unwrap_or_default();
            self.read_ahead();
            summaries.add_file(span, total_bytes(&copies));
            for copy in copies {
                let id = copy.salt.segment;
                if self.listing.get(&(SegmentClass::Log, id)) == Some(&copy.inode) {
                    self.copies.insert(id, (span, copy));
                }
            }
        }

        let (span, copy) = self.copies.remove(&log)?;
        summaries.add_copy(log, span, copy.encoded_bytes());
        Some(copy)
    }

    fn read_ahead(&mut self) {
        self.next = self.unread.pop_front().map(|span| {
            let config = self.config.clone();
            let read = io::spawn(async move { read_or_warn(&config, span).await });
            (span, read)
        });
    }
}

/// Writes, merges and removes the summaries of one store.
pub(super) struct Summariser {
    shared: Rc<SharedStore>,
    watch: Rc<FileWatch>,
    summaries: RefCell<Summaries>,
}

impl Summariser {
    /// Continues with the `summaries` that startup has found.
    pub(super) fn new(
        shared: &Rc<SharedStore>,
        watch: &Rc<FileWatch>,
        summaries: Summaries,
    ) -> Summariser {
        Summariser {
            shared: shared.clone(),
            watch: watch.clone(),
            summaries: RefCell::new(summaries),
        }
    }

    /// Notes that a log has been sealed, so that its footer can be summarised.
    pub(super) fn add_sealed(&self, log: u32) {
        debug_assert_eq!(self.shared.stage_of(log), Some(Stage::Sealed));
        self.summaries.borrow_mut().add_sealed(log);
    }

    /// Forgets a log that has been retired, has become active again, or cannot be summarised.
    pub(super) fn forget(&self, log: u32) {
        self.summaries.borrow_mut().forget(log);
    }

    /// Frees the memory of a store that has shut down.
    pub(super) fn close(&self) {
        self.summaries.take();
    }

    /// Writes one summary if one is due, and removes the summaries that are no longer used. Returns whether a summary
    /// was due. A copy records the inode of its log, so a log is summarised only after [`FileWatch`] has seen its file.
    pub(super) async fn summarise_once(&self) -> Result<bool> {
        if !self.shared.config.allows_summaries.load(Ordering::Relaxed) || !self.may_summarise() {
            return Ok(false);
        }

        let pieces = self.summaries.borrow().next_merge();
        let is_due = !pieces.is_empty() && self.shared.has_room(2 * FULL_SUMMARY_BYTES);
        let mut merged = Ok(());
        if is_due {
            merged = self.merge(pieces).await;
        }

        self.remove_dead_summaries().await?;
        merged.map(|()| is_due)
    }

    fn may_summarise(&self) -> bool {
        self.shared.is_open() && self.shared.config.disk.fault().is_none()
    }

    async fn merge(&self, pieces: Vec<Piece>) -> Result<()> {
        let mut copies = Vec::new();
        for piece in pieces {
            if total_bytes(&copies) >= FULL_SUMMARY_BYTES || !self.may_summarise() {
                break;
            }
            match piece {
                Piece::Log(id) => copies.extend(self.copy_footer(id).await?),
                Piece::Summary(span) => copies.extend(self.live_copies(span).await),
            }
        }

        copies.sort_unstable_by_key(|copy| copy.salt.segment);
        let (Some(first), Some(last)) = (copies.first(), copies.last()) else {
            return Ok(());
        };
        let span = Span {
            first: first.salt.segment,
            last: last.salt.segment,
        };

        if !self.may_summarise() {
            return Ok(());
        }
        self.write_summary(span, &copies).await?;
        crate::reach!("summary-written");

        let mut summaries = self.summaries.borrow_mut();
        // The new file may have replaced an older summary of the same name.
        summaries.distrust(span);
        summaries.add_file(span, total_bytes(&copies));
        for copy in &copies {
            let log = copy.salt.segment;
            if self.shared.stage_of(log).is_some() {
                summaries.add_copy(log, span, copy.encoded_bytes());
            }
        }
        Ok(())
    }

    /// Reads the footer of a log. A log that is being compacted, or has no intact footer, is left out of the summaries
    /// until the next startup.
    async fn copy_footer(&self, id: u32) -> Result<Option<LogSummary>> {
        let sealed = match self.shared.state().logs.get(id) {
            Some(&LogSegment {
                stage: Stage::Sealed,
                reuse_nonce,
                length,
                ..
            }) if !self.watch.has_vanished(id) => Some((reuse_nonce, length)),
            _ => None,
        };
        let Some((reuse_nonce, length)) = sealed else {
            self.forget(id);
            return Ok(None);
        };

        // Without a known inode, the log is newer than the last check of the files. A later merge includes it.
        let Some(inode) = self.watch.inode_of_log(id) else {
            return Ok(None);
        };

        let salt = Salt {
            segment: id,
            reuse_nonce,
        };
        let path = self.shared.segment_path(SegmentClass::Log, id);
        let loaded = match File::open(&path).await {
            Ok(file) => load_sealed(&file, salt, length).await,
            Err(error) => Err(Error::io("open a log segment", &error)),
        };
        match loaded {
            Ok((trailer, entries)) => Ok(Some(LogSummary {
                salt,
                inode,
                length,
                tail: trailer.offset,
                entries,
            })),
            Err(error @ Error::DiskStalled) => Err(error),
            Err(error) => {
                if !self.shared.is_dead((SegmentClass::Log, id)) {
                    tracing::warn!(
                        path = %path.display(),
                        %error,
                        "cannot summarise a log segment; the next startup reads it"
                    );
                }
                self.forget(id);
                Ok(None)
            }
        }
    }

    /// Reads a summary, and returns those of its copies that are still in use.
    async fn live_copies(&self, span: Span) -> Vec<LogSummary> {
        let copies = read_or_warn(&self.shared.config, span).await;
        let mut summaries = self.summaries.borrow_mut();
        let Some(mut copies) = copies else {
            summaries.distrust(span);
            return Vec::new();
        };
        copies.retain(|copy| summaries.holds(span, copy.salt.segment));
        copies
    }

    /// Writes a summary under a temporary name, which startup removes, and then renames it. The rename need not be
    /// durable.
    async fn write_summary(&self, span: Span, copies: &[LogSummary]) -> Result<()> {
        let config = &self.shared.config;
        let encoded = encode_summary(config.core as u32, copies);
        let length = io::align_up(encoded.len() as u64);
        let claim = config.disk.claim(length, config.reserve()).await;
        let claim = claim.ok_or(Error::Full)?;

        let id = self.shared.take_id();
        debug_assert!(span.last < id);
        let path = self.shared.dir.join(file_name(FileRole::New, id));
        let write = async {
            let file = self.shared.create_empty_file(FileRole::New, id).await?;
            // Allocate the whole file first, so that it stays contiguous while the log grows beside it.
            self.shared.track(file.allocate(0, length)).await?;

            let offsets = (0..).step_by(FOOTER_PIECE_BYTES);
            for (offset, piece) in offsets.zip(encoded.chunks(FOOTER_PIECE_BYTES)) {
                let mut buf = Buf::with_capacity(piece.len());
                buf.extend_from_slice(piece);
                buf.pad_to(io::ALIGNMENT);
                self.shared.track(file.write_at(buf, offset)).await?;
            }
            self.shared.track(file.sync_data()).await?;
            io::rename(&path, &self.shared.dir.join(span.file_name())).await
        };

        let written = write.await;
        if written.is_err() {
            remove_unfinished(&path).await;
        }
        claim.settle().await;
        written.map_err(|error| Error::io("write a summary", &error))
    }

    async fn remove_dead_summaries(&self) -> Result<()> {
        let dead = self.summaries.borrow().dead_files();
        for span in dead.into_iter().take_while(|_| self.may_summarise()) {
            if let Err(error) = io::remove_file(&self.shared.dir.join(span.file_name())).await
                && error.kind() != ErrorKind::NotFound
            {
                return Err(Error::io("remove a summary", &error));
            }
            self.summaries.borrow_mut().remove_file(span);
        }
        Ok(())
    }
}

fn total_bytes(copies: &[LogSummary]) -> u64 {
    copies.iter().map(LogSummary::encoded_bytes).sum()
}

async fn read_or_warn(config: &Config, span: Span) -> Option<Vec<LogSummary>> {
    let path = core_dir(&config.drive_dir, config.core).join(span.file_name());
    let read = timeout(DISK_TIMEOUT, read_summary(config, &path, span)).await;
    match read.unwrap_or(Err(Error::DiskStalled)) {
        Ok(copies) => Some(copies),
        Err(error) => {
            crate::reach!("summary-unusable");
            tracing::warn!(path = %path.display(), %error, "cannot use a summary; its log segments are read instead");
            None
        }
    }
}

async fn read_summary(config: &Config, path: &Path, span: Span) -> Result<Vec<LogSummary>> {
    let failed = |error| Error::io("read a summary", &error);
    let file = File::open(path).await.map_err(failed)?;
    let length = file.len().await.map_err(failed)?;
    if !(io::ALIGNMENT as u64..=MAX_SUMMARY_BYTES).contains(&length) {
        return Err(Corrupt::Field("length of a summary").into());
    }

    // Use a single read, so that other work on the drive cannot cause seeks in the middle of it.
    let bytes = file.read_at(0, io::align_down(length) as usize).await;
    let copies = decode_summary(config.core as u32, &bytes.map_err(failed)?)?;

    let logs = span.first..=span.last;
    if !copies.iter().all(|copy| logs.contains(&copy.salt.segment)) {
        return Err(Corrupt::Field("name of a summary").into());
    }
    Ok(copies)
}
