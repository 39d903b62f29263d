//! Tracks which summary holds each sealed log segment ("log" for short), and chooses what to merge next. No I/O.
//!
//! The *live* bytes of a summary are those that describe logs which still exist. A summary is *full* if it has
//! [`FULL_SUMMARY_BYTES`] of live bytes, and they make up at least half of it.
//!
//! The summaries that are not full, and the logs that are in no summary, are *pieces*. Neighbouring pieces are merged,
//! so that startup reads few files, and reads them in about the order of the logs.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits::{FULL_SUMMARY_BYTES, PIECES_PER_SUMMARY};
use crate::segment::names::Span;

/// The maximum number of footers that one merge reads. A hard drive needs 6 s to read that many.
const FOOTERS_PER_MERGE: usize = 256;

/// A file that startup has to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Log(u32),
    Summary(Span),
}

impl Piece {
    fn first_log(self) -> u32 {
        match self {
            Piece::Log(id) => id,
            Piece::Summary(span) => span.first,
        }
    }
}

/// The bytes of the copies in a summary: of all copies, and of those that are in use.
#[derive(Clone, Copy, Default)]
struct Usage {
    total: u64,
    live: u64,
}

impl Usage {
    fn is_wasteful(self) -> bool {
        2 * self.live < self.total
    }

    fn is_full(self) -> bool {
        self.live >= FULL_SUMMARY_BYTES && !self.is_wasteful()
    }
}

/// The summaries of one store.
#[derive(Default)]
pub(in crate::segment) struct Summaries {
    files: BTreeMap<Span, Usage>,
    /// For each log that is in a summary: that summary, and the log's bytes in it.
    summarised: BTreeMap<u32, (Span, u64)>,
    /// The sealed logs that are in no summary.
    unsummarised: BTreeSet<u32>,
}

impl Summaries {
    /// Notes that a summary holds `total` bytes. They count as live only after [`Summaries::add_copy`].
    pub(super) fn add_file(&mut self, span: Span, total: u64) {
        self.files.entry(span).or_default().total = total;
    }

    /// Notes that a summary has a valid copy of a log's footer.
    pub(super) fn add_copy(&mut self, log: u32, span: Span, bytes: u64) {
        self.forget(log);
        self.summarised.insert(log, (span, bytes));
        self.files.entry(span).or_default().live += bytes;
    }

    /// Notes that a log has a footer that is not yet in any summary.
    pub(in crate::segment) fn add_sealed(&mut self, log: u32) {
        self.forget(log);
        self.unsummarised.insert(log);
    }

    /// Forgets a log that is gone, or cannot be summarised.
    pub(in crate::segment) fn forget(&mut self, log: u32) {
        self.unsummarised.remove(&log);
        if let Some((span, bytes)) = self.summarised.remove(&log)
            && let Some(usage) = self.files.get_mut(&span)
        {
            usage.live -= bytes;
        }
    }

    /// Whether this summary holds the copy of a log's footer that is in use.
    pub(super) fn holds(&self, span: Span, log: u32) -> bool {
        let copy = self.summarised.get(&log);
        copy.is_some_and(|(holder, _)| *holder == span)
    }

    /// Stops using the copies in a summary, so that its logs are summarised again from their footers.
    pub(super) fn distrust(&mut self, span: Span) {
        let in_span = self.summarised.range(span.first..=span.last);
        let logs: Vec<u32> = in_span.map(|(log, _)| *log).collect();
        for log in logs {
            if self.holds(span, log) {
                self.add_sealed(log);
            }
        }
    }

    /// Returns the summaries that have no live bytes.
    pub(super) fn dead_files(&self) -> Vec<Span> {
        let dead = self.files.iter().filter(|(_, usage)| usage.live == 0);
        dead.map(|(span, _)| *span).collect()
    }

    pub(super) fn remove_file(&mut self, span: Span) {
        let removed = self.files.remove(&span);
        debug_assert!(removed.is_none_or(|usage| usage.live == 0));
    }

    /// Returns the first run of pieces that is worth merging, or an empty list. A merge may stop once its result is
    /// full.
    pub(super) fn next_merge(&self) -> Vec<Piece> {
        let logs = self.unsummarised.iter().take(FOOTERS_PER_MERGE);
        let logs = logs.map(|id| (Piece::Log(*id), Usage::default()));
        let files = self.files.iter().filter(|(_, usage)| usage.live > 0);
        let files = files.map(|(span, usage)| (Piece::Summary(*span), *usage));
        let mut all: Vec<(Piece, Usage)> = logs.chain(files).collect();
        all.sort_by_key(|(piece, _)| piece.first_log());

        let mut runs = all.split(|(_, usage)| usage.is_full()).peekable();
        while let Some(run) = runs.next() {
            // Only the last run can still grow, so waiting for more pieces makes sense only for that run.
            let is_last = runs.peek().is_none();
            let enough_pieces = if is_last { PIECES_PER_SUMMARY } else { 2 };
            if run.len() >= enough_pieces || run.iter().any(|(_, usage)| usage.is_wasteful()) {
                return run.iter().map(|(piece, _)| *piece).collect();
            }
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The bytes of a log of 1,000 objects.
    const LOG_BYTES: u64 = 40_000;

    /// Merges as the store does until nothing is left to do. Returns the bytes that this writes.
    fn settle(summaries: &mut Summaries) -> u64 {
        let mut written = 0;
        loop {
            let mut logs = Vec::new();
            for piece in summaries.next_merge() {
                if logs.len() as u64 * LOG_BYTES >= FULL_SUMMARY_BYTES {
                    break;
                }
                match piece {
                    Piece::Log(id) => logs.push(id),
                    Piece::Summary(span) => logs
                        .extend((span.first..=span.last).filter(|id| summaries.holds(span, *id))),
                }
            }
            let (Some(&first), Some(&last)) = (logs.first(), logs.last()) else {
                return written;
            };
            let span = Span { first, last };
            let total = logs.len() as u64 * LOG_BYTES;
            written += total;
            summaries.add_file(span, total);
            for log in logs {
                summaries.add_copy(log, span, LOG_BYTES);
            }
            for span in summaries.dead_files() {
                summaries.remove_file(span);
            }
        }
    }

    fn files_to_read(summaries: &Summaries) -> u64 {
        let live = summaries.files.values().filter(|usage| usage.live > 0);
        (live.count() + summaries.unsummarised.len()) as u64
    }

    #[test]
    fn a_store_that_fills_has_full_summaries_and_writes_little_for_them() {
        const LOGS: u32 = 10_000;
        let mut summaries = Summaries::default();
        let mut written = 0;
        for log in 0..LOGS {
            summaries.add_sealed(log);
            written += settle(&mut summaries);
        }
        let full = u64::from(LOGS) * LOG_BYTES / FULL_SUMMARY_BYTES;
        assert!(files_to_read(&summaries) <= full + PIECES_PER_SUMMARY as u64);
        assert!(written < u64::from(LOGS) * crate::limits::LOG_SEGMENT_BYTES / 50);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_files_stay_few_and_half_live_whichever_logs_die(
            deaths in proptest::collection::vec((0_u32..5000, 1_u32..1500, 1_usize..4), 0..12),
        ) {
            let mut summaries = Summaries::default();
            (0..5000).for_each(|log| summaries.add_sealed(log));
            settle(&mut summaries);
            for (first, count, step) in deaths {
                (first..first + count).step_by(step).for_each(|log| summaries.forget(log));
                settle(&mut summaries);
                let live_bytes = summaries.summarised.len() as u64 * LOG_BYTES;
                let most = 2 * live_bytes / FULL_SUMMARY_BYTES + PIECES_PER_SUMMARY as u64;
                prop_assert!(files_to_read(&summaries) <= most);
                prop_assert!(summaries.files.values().all(|usage| usage.live == 0 || !usage.is_wasteful()));
            }
        }
    }
}
