//! A node's traffic by bucket and by access key: the counters for the metrics, and the current rates.
//!
//! A [`Table`] counts the traffic by *name*, which is the name of a bucket or of a key. A *series* is the set of
//! Prometheus counters of one name. Each core submits its counts about once a second, and one core calls
//! [`Table::tick`] just as often.
//!
//! - A table has at most [`SERIES_MAX`] series. Every request is counted once: in the series of its name, or in
//!   [`OTHER`] if the name has no series.
//! - A series starts at zero and only grows. When it is removed, its counts do not move to [`OTHER`], so `rate()` shows
//!   no false peak.
//! - If all series are in use, a name replaces the least busy name that has a series, once it is `TAKEOVER_FACTOR`
//!   times as busy. Idle buckets therefore cannot keep a busy bucket in [`OTHER`].
//! - After the first [`SERIES_MAX`] series, only one series begins per tick, for the busiest name without one. A key
//!   that keeps creating buckets therefore cannot flood Prometheus with series.
//! - The rates also cover the names that have no series.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use engine::io::{Instant, sleep};
use parking_lot::Mutex;
use s3::service::Service;
use s3::service::traffic::{Counts, Tally};

/// The label for the traffic of all names without a series. No bucket or key can have this name, because of the
/// parentheses.
pub const OTHER: &str = "(other)";
/// The maximum number of names that have a series, for buckets and for keys.
pub const SERIES_MAX: usize = 1000;

/// The number of names that a table remembers after a tick. It exceeds the maximum number of access keys in a cluster.
const NAMES_KEPT: usize = 12_000;
/// The maximum number of names that a table holds between two ticks. That many names take about 10 MiB.
const NAMES_MAX: usize = 32_000;
const _: () = assert!(raft::limits::KEYS_MAX < NAMES_KEPT);

/// The rates cover the previous period and the current one, so 5 to 10 seconds.
const PERIOD: Duration = Duration::from_secs(5);
/// The time in which past traffic loses half of its weight in the competition for a series.
const HALF_LIFE: Duration = Duration::from_secs(60);
/// A name without a series is forgotten when its score falls below this value, which happens a minute after a single
/// request.
const SCORE_MIN: f64 = 0.5;
/// How many times as busy a name must be to take over another name's series. The margin keeps equally busy names from
/// repeatedly replacing each other.
const TAKEOVER_FACTOR: f64 = 2.0;
/// The series of a deleted bucket or a revoked key stays for this long after its last request, so that a scrape sees
/// that request.
const LINGER: Duration = Duration::from_secs(30);
/// This many transferred bytes count as much as one request, because they cost a node about as much.
const BYTES_PER_REQUEST: f64 = 65_536.0;
/// How long a core waits before it tries again to submit its counts.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Returns the measure by which buckets and keys are ranked, in requests.
pub fn weight(requests: f64, bytes: f64) -> f64 {
    requests + bytes / BYTES_PER_REQUEST
}

/// The traffic of a node.
pub struct Traffic {
    /// By bucket.
    pub buckets: Mutex<Table>,
    /// By key.
    pub keys: Mutex<Table>,
}

impl Traffic {
    /// Creates empty tables.
    pub fn new(now: Instant) -> Traffic {
        Traffic {
            buckets: Mutex::new(Table::new(now)),
            keys: Mutex::new(Table::new(now)),
        }
    }

    /// Moves the counts of a core into the tables.
    pub async fn collect(&self, service: &Service) {
        // All cores do this at about the same time. With thousands of names, blocking on the locks would stall the
        // cores' requests.
        while !self.try_collect(service) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Calls [`Table::tick`] for both tables.
    pub fn tick(&self, now: Instant) {
        self.buckets.lock().tick(now);
        self.keys.lock().tick(now);
    }

    fn try_collect(&self, service: &Service) -> bool {
        let Some(mut buckets) = self.buckets.try_lock() else {
            return false;
        };
        let Some(mut keys) = self.keys.try_lock() else {
            return false;
        };

        let mut tallies = service.counters.traffic.borrow_mut();
        buckets.add(&mut tallies.buckets);
        keys.add(&mut tallies.keys);
        true
    }
}

/// The traffic of the last 5 to 10 seconds.
pub struct Recent {
    /// The exact length of that time.
    pub duration: Duration,
    /// The names that had requests.
    pub named: Vec<(String, Counts)>,
    /// The traffic of the names that the table had no room for.
    pub unnamed: Counts,
}

/// The traffic of all buckets, or of all keys.
pub struct Table {
    entries: BTreeMap<String, Entry>,
    /// The traffic of the names that `entries` had no room for.
    unnamed: Window,
    /// The series [`OTHER`].
    other: Counts,
    /// The number of series that may still begin. It grows by one per tick, up to [`SERIES_MAX`].
    allowance: usize,
    previous_period_began: Instant,
    period_began: Instant,
    ticked: Instant,
}

#[derive(Default)]
struct Entry {
    window: Window,
    /// The [`weight`] of all past traffic of the name, which decays with [`HALF_LIFE`].
    score: f64,
    /// The traffic since the series began; `None` if the name has no series.
    series: Option<Counts>,
    /// The last tick that found new requests.
    active_at: Instant,
}

/// The recent traffic of one name.
#[derive(Default)]
struct Window {
    /// Since the last tick.
    pending: Counts,
    /// From the start of the period to the last tick.
    current: Counts,
    /// In the previous period.
    previous: Counts,
}

impl Window {
    /// Moves the pending counts into the current period, and returns them.
    fn advance(&mut self, ends_period: bool) -> Counts {
        let pending = take(&mut self.pending);
        self.current += pending;
        if ends_period {
            self.previous = take(&mut self.current);
        }
        pending
    }

    fn sum(&self) -> Counts {
        let mut sum = self.previous;
        sum += self.current;
        sum
    }
}

impl Table {
    fn new(now: Instant) -> Table {
        Table {
            entries: BTreeMap::new(),
            unnamed: Window::default(),
            other: Counts::default(),
            allowance: SERIES_MAX,
            previous_period_began: now,
            period_began: now,
            ticked: now,
        }
    }

    /// Returns the counters of each series, and last those of [`OTHER`].
    pub fn series(&self) -> Vec<(String, Counts)> {
        let named = self
            .entries
            .iter()
            .filter_map(|(name, entry)| entry.series.map(|counts| (name.clone(), counts)));
        named.chain([(OTHER.to_owned(), self.other)]).collect()
    }

    /// Returns the traffic of the 5 to 10 seconds before the last tick.
    pub fn recent(&self) -> Recent {
        let mut named = Vec::new();
        for (name, entry) in &self.entries {
            let counts = entry.window.sum();
            if counts.requests > 0 {
                named.push((name.clone(), counts));
            }
        }

        Recent {
            duration: self.ticked - self.previous_period_began,
            named,
            unnamed: self.unnamed.sum(),
        }
    }

    /// Returns the names whose series has been idle for long enough to be removed, if their bucket or key no longer
    /// exists.
    pub fn idle_series(&self) -> Vec<String> {
        let idle = self.entries.iter().filter(|(_, entry)| self.is_idle(entry));
        idle.map(|(name, _)| name.clone()).collect()
    }

    /// Removes the series of a name, unless the name has had a request since [`Table::idle_series`] returned it.
    pub fn end_series(&mut self, name: &str) {
        let entry = self.entries.get(name);
        if entry.is_some_and(|entry| self.is_idle(entry)) {
            self.entries.remove(name);
        }
    }

    /// Adds the counts that the cores have submitted to the series and the rates.
    pub fn tick(&mut self, now: Instant) {
        let half_lives = (now - self.ticked).div_duration_f64(HALF_LIFE);
        self.update_scores(0.5_f64.powf(half_lives));
        self.ticked = now;

        // Assign the series first, so that a new series includes the requests that caused it to be created.
        self.assign_series();

        let ends_period = now - self.period_began >= PERIOD;
        if ends_period {
            self.previous_period_began = self.period_began;
            self.period_began = now;
        }

        self.other += self.unnamed.advance(ends_period);
        for entry in self.entries.values_mut() {
            let counts = entry.window.advance(ends_period);
            *entry.series.as_mut().unwrap_or(&mut self.other) += counts;
            if counts.requests > 0 {
                entry.active_at = now;
            }
        }

        self.forget_quiet_names();
    }

    fn add(&mut self, tally: &mut Tally) {
        let overflow = tally.drain(|name, counts| {
            if let Some(entry) = self.entries.get_mut(name) {
                entry.window.pending += counts;
            } else if self.entries.len() < NAMES_MAX {
                let entry = self.entries.entry(name.to_owned()).or_default();
                entry.window.pending = counts;
            } else {
                self.unnamed.pending += counts;
            }
        });
        self.unnamed.pending += overflow;
    }

    fn is_idle(&self, entry: &Entry) -> bool {
        entry.series.is_some()
            && entry.window.pending.requests == 0
            && self.ticked - entry.active_at >= LINGER
    }

    fn update_scores(&mut self, decay: f64) {
        for entry in self.entries.values_mut() {
            let pending = entry.window.pending;
            let bytes = pending.bytes_in + pending.bytes_out;
            entry.score = entry.score * decay + weight(pending.requests as f64, bytes as f64);
        }
    }

    /// Gives series to the busiest names that have new requests and no series.
    fn assign_series(&mut self) {
        self.allowance = SERIES_MAX.min(self.allowance + 1);

        let mut holders = Vec::new();
        let mut applicants = Vec::new();
        for entry in self.entries.values_mut() {
            if entry.series.is_some() {
                holders.push(entry);
            } else if entry.window.pending.requests > 0 {
                applicants.push(entry);
            }
        }
        if applicants.is_empty() {
            return;
        }

        applicants.sort_by(|first, second| second.score.total_cmp(&first.score));
        applicants.truncate(self.allowance);
        holders.sort_by(|first, second| second.score.total_cmp(&first.score));

        let mut free_series = SERIES_MAX - holders.len();
        for applicant in applicants {
            if free_series > 0 {
                free_series -= 1;
            } else if let Some(least_busy) = holders.pop()
                && applicant.score > TAKEOVER_FACTOR * least_busy.score
            {
                least_busy.series = None;
            } else {
                break;
            }

            applicant.series = Some(Counts::default());
            self.allowance -= 1;
        }
    }

    /// Forgets names that have no series: those that have been quiet for long, and the quietest ones if the table has
    /// more than [`NAMES_KEPT`] names.
    fn forget_quiet_names(&mut self) {
        let excess = self.entries.len().saturating_sub(NAMES_KEPT);
        if excess > 0 {
            let entries = self.entries.values_mut();
            let mut candidates: Vec<_> = entries.filter(|entry| entry.series.is_none()).collect();
            candidates.select_nth_unstable_by(excess, |first, second| {
                first.score.total_cmp(&second.score)
            });
            for entry in &mut candidates[..excess] {
                entry.score = 0.0;
            }
        }

        self.entries.retain(|_, entry| {
            let is_kept = entry.series.is_some() || entry.score >= SCORE_MIN;
            if !is_kept {
                self.unnamed.current += entry.window.current;
                self.unnamed.previous += entry.window.previous;
            }
            is_kept
        });
    }
}

#[cfg(test)]
mod tests;
