//! Limits how often a core reports damaged shards.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::drives::UnconfirmedShard;
use crate::io::{Instant, now};

/// A core reports the same shard at most once in this time, because each report makes its node read the whole shard.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of shards that a core reports in [`REPORT_INTERVAL`]. Later reads or the scrub find the rest.
const MAX_REPORTS: usize = 1000;

/// The shards that a core has recently reported.
#[derive(Default)]
pub(super) struct Reported {
    shards: BTreeSet<UnconfirmedShard>,
    since: Instant,
}

impl Reported {
    /// Returns whether the shard may be reported now, and if so, counts the report.
    pub(super) fn admit(&mut self, shard: UnconfirmedShard) -> bool {
        if self.since.elapsed() > REPORT_INTERVAL {
            *self = Reported {
                shards: BTreeSet::new(),
                since: now(),
            };
        }
        self.shards.len() < MAX_REPORTS && self.shards.insert(shard)
    }
}
