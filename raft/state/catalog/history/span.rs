//! Drops the history of a span of time, for example to remove junk with which an attacker has filled the history.
//!
//! Reads of the views within the span are refused from then on. Two rules keep the views before and after the span
//! exact:
//! - A key's first undo record at or after the start of the span is kept, because earlier views show it.
//! - An undo record is kept as long as the same version has an earlier undo record. A version's retained blobs are
//!   released together with its last undo record, so that record must be deleted last.

use super::apply::refused;
use super::command::DropHistory;
use super::difference::first_undo_record;
use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::usage::charge::undo_record_bytes;
use crate::state::command::{HistoryRefusal, Outcome};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::Reader;
use crate::state::record::{BucketRecord, DroppedSpan, Record, RetainedBlob, VersionRecord};

/// Maximum number of separate spans in a bucket's record.
const SPANS_MAX: usize = 64;

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn drop_history(
        &mut self,
        command: &DropHistory,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let history = self.history(&bucket.name);
        let Some(mut history) = history.filter(|_| bucket.keeps_history()) else {
            return refused(HistoryRefusal::NoWindow);
        };
        let span = command.span;
        if span.after_s >= span.until_s || span.until_s > history.clock_s {
            return refused(HistoryRefusal::NoView);
        }

        // A running rewind needs all undo records, because it uses them to detect the changes of clients.
        let rewind = self.latest_rewind(&bucket.name)?;
        if rewind.as_ref().is_some_and(|rewind| rewind.is_running()) {
            return refused(HistoryRefusal::RewindRunning);
        }
        if rewind.is_some_and(|rewind| rewind.held_seconds().any(|held| span.contains(held))) {
            return refused(HistoryRefusal::ViewIsHeld);
        }

        // Record the span before deleting any rows, so that no reader sees an incomplete view.
        let dropped_spans = with_span(&bucket.dropped_spans, span, history.oldest_s);
        if dropped_spans.len() > SPANS_MAX {
            return refused(HistoryRefusal::TooManySpans);
        }
        if dropped_spans != bucket.dropped_spans {
            let new = BucketRecord {
                dropped_spans,
                ..BucketRecord::clone(&bucket)
            };
            self.replace_bucket(&bucket, new, changes)?;
        }

        for row in &command.rows {
            match key::decode(row) {
                Ok(RowKey::UndoRecord(name, second)) if name.bucket() == bucket.name => {
                    if let Some(value) = self.rows.get(row)?
                        && self.is_needed_only_in(span, name, second, &value)?
                    {
                        self.count_history(
                            name,
                            &mut history,
                            undo_record_bytes(row, &value),
                            u64::wrapping_sub,
                        );
                        self.rows.delete(row.clone());
                    }
                }
                Ok(RowKey::RetainedBlob(name, ..)) if name.bucket() == bucket.name => {
                    if let Some(retained) = self.record::<RetainedBlob>(row)?
                        && span.contains(retained.until_s)
                        && self.is_purged(name, retained.until_s)?
                    {
                        engine::reach!("history-dropped");
                        self.release_retained(name, row, &retained, &mut history, changes)?;
                    }
                }
                _ => {}
            }
        }

        self.save_or_end_history(&bucket, history);
        Ok(Outcome::Done)
    }

    /// Whether a key's undo record of this second is needed only by the views in `span`.
    fn is_needed_only_in(
        &self,
        span: DroppedSpan,
        name: Name<'_>,
        second: u64,
        undo_record: &[u8],
    ) -> Result<bool> {
        let first = first_undo_record(&self.rows, name, span.after_s)?;
        if !span.contains(second) || first.is_none_or(|(first_s, _)| first_s == second) {
            return Ok(false);
        }

        let previous_s = VersionRecord::from_row(undo_record)?.undo_s;
        Ok(previous_s == 0 || self.is_purged(name, previous_s)?)
    }
}

/// Returns `spans` with `new` added. Spans that touch are merged, and spans that end before `oldest_s` are omitted.
fn with_span(spans: &[DroppedSpan], mut new: DroppedSpan, oldest_s: u64) -> Vec<DroppedSpan> {
    let mut result = Vec::new();
    for span in spans.iter().filter(|span| span.until_s >= oldest_s) {
        if span.until_s < new.after_s || new.until_s < span.after_s {
            result.push(*span);
        } else {
            new.after_s = new.after_s.min(span.after_s);
            new.until_s = new.until_s.max(span.until_s);
        }
    }

    result.push(new);
    result.sort_unstable_by_key(|span| span.after_s);
    result
}
