//! Limits the lines that are queued for the writer thread, which may be slow or blocked.
//!
//! Every line belongs to a [`Lane`], and each lane has its own limit, so that a flood in one lane does not displace the
//! lines of another. Ordinary lines share one lane, and each access key has two lanes for its audit lines.
//!
//! An audit lane may hold up to a quarter of the space that is still free. One flooding lane therefore stops at a fifth
//! of all space, which is a quarter of the remaining four fifths. Even thirty flooding lanes leave some space for the
//! others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::io::Instant;
use serde_json::json;

use super::Report;

/// Maximum number of ordinary lines that wait for the writer.
pub(super) const ORDINARY_LINES_MAX: usize = 1024;
/// Maximum size of the audit lines that wait for the writer, bytes.
const AUDIT_BYTES_MAX: usize = 8 << 20;
/// Dropped audit lines are reported at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of keys that such a report lists.
const NAMED_KEYS_MAX: usize = 10;

/// A group of lines that share one limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// All lines that do not belong to the lane of a key.
    Ordinary,
    /// The changes that this key has made.
    Changes(String),
    /// This key's admin operations, sign-ins and routine changes.
    Activity(String),
}

/// Accounts for the queued lines, and for the audit lines that were dropped since the last report.
#[derive(Default)]
pub(super) struct Backlog {
    ordinary_lines: usize,
    audit_bytes: usize,
    bytes_by_lane: BTreeMap<Lane, usize>,
    loss: Option<Loss>,
}

struct Loss {
    report_at: Instant,
    lines: u64,
    keys: BTreeSet<String>,
}

impl Backlog {
    /// Reserves room for a line. Returns false if the line must be dropped.
    pub(super) fn reserve(&mut self, lane: &Lane, size_bytes: usize, now: Instant) -> bool {
        let (Lane::Changes(key) | Lane::Activity(key)) = lane else {
            let has_room = self.ordinary_lines < ORDINARY_LINES_MAX;
            self.ordinary_lines += usize::from(has_room);
            return has_room;
        };

        let lane_bytes = self.bytes_by_lane.get(lane).unwrap_or(&0) + size_bytes;
        if lane_bytes <= (AUDIT_BYTES_MAX - self.audit_bytes) / 4 {
            self.bytes_by_lane.insert(lane.clone(), lane_bytes);
            self.audit_bytes += size_bytes;
            return true;
        }

        let loss = self.loss.get_or_insert_with(|| Loss {
            report_at: now + REPORT_INTERVAL,
            lines: 0,
            keys: BTreeSet::new(),
        });
        loss.lines += 1;
        if loss.keys.len() < NAMED_KEYS_MAX {
            loss.keys.insert(key.clone());
        }
        false
    }

    /// Frees the room that was reserved for a line, after the line has been written.
    pub(super) fn release(&mut self, lane: &Lane, size_bytes: usize) {
        let Some(lane_bytes) = self.bytes_by_lane.get_mut(lane) else {
            self.ordinary_lines -= 1;
            return;
        };

        *lane_bytes -= size_bytes;
        self.audit_bytes -= size_bytes;
        if *lane_bytes == 0 {
            self.bytes_by_lane.remove(lane);
        }
    }

    /// Whether any audit line is queued.
    pub(super) fn has_audit_lines(&self) -> bool {
        self.audit_bytes > 0
    }

    /// Returns when the report of dropped audit lines is due; `None` if none were dropped.
    pub(super) fn report_at(&self) -> Option<Instant> {
        self.loss.as_ref().map(|loss| loss.report_at)
    }

    /// Returns the report of dropped audit lines, if it is due by this time.
    pub(super) fn take_report(&mut self, due_by: Instant) -> Option<Report> {
        let loss = self.loss.take_if(|loss| loss.report_at <= due_by)?;
        Some(Report {
            level: tracing::Level::ERROR,
            message: "dropped audit lines, because standard error cannot keep up: `hamster audit` \
                      lists the stored changes"
                .to_owned(),
            fields: json!({ "count": loss.lines, "keys": loss.keys }),
        })
    }
}
