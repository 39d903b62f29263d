//! A node's traffic by bucket and by key: the series of the metrics, and the current rates.
//!
//! Each core hands in its counts about once a second, and one core calls [`Table::tick`] as often.
//!
//! - A table has at most [`SERIES_MAX`] series. Every request is counted once: in the series of its name, or else in [`OTHER`].
//! - A series starts at zero and only grows. Its counts end with it and never move to [`OTHER`], so `rate()` sees no false peak.
//! - If all series are taken, a name gets that of the least busy name, once it is [`TAKEOVER_FACTOR`] times as busy. So idle
//!   buckets cannot keep a busy bucket in [`OTHER`].
//! - After the first [`SERIES_MAX`], one series begins per tick, for the busiest name that has none. So a key that keeps creating
//!   buckets cannot flood Prometheus with series.
//! - The rates cover names without a series too.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use engine::io::{Instant, sleep};
use parking_lot::Mutex;
use s3::service::Service;
use s3::service::traffic::{Counts, Tally};

/// The label of the traffic of all names without a series. The parentheses keep a bucket or a key from having this name.
pub const OTHER: &str = "(other)";
/// The maximum number of names that have a series, for buckets and for keys.
pub const SERIES_MAX: usize = 1000;

/// The number of names that a table remembers after a tick. All keys of a cluster fit.
const NAMES_KEPT: usize = 12_000;
/// The maximum number of names between two ticks, which take about 10 MiB.
const NAMES_MAX: usize = 32_000;
const _: () = assert!(raft::limits::KEYS_MAX < NAMES_KEPT);

/// The rates cover the previous period and the current one, so 5 to 10 seconds.
const PERIOD: Duration = Duration::from_secs(5);
/// The time in which past traffic loses half of its weight in the competition for a series.
const HALF_LIFE: Duration = Duration::from_secs(60);
/// A name without a series is forgotten below this score: a minute after a single request.
const SCORE_MIN: f64 = 0.5;
/// The margin keeps equally busy names from taking a series from each other.
const TAKEOVER_FACTOR: f64 = 2.0;
/// The series of a deleted bucket or a revoked key stays for this long after its last request, so that a scrape sees that request.
const LINGER: Duration = Duration::from_secs(30);
/// This many bytes make a name as busy as one request does. They cost a node about as much.
const BYTES_PER_REQUEST: f64 = 65_536.0;
/// How long a core waits before it tries again to hand in its counts.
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

    /// Takes the counts of a core.
    pub async fn collect(&self, service: &Service) {
        // All cores do this at about the same time. With thousands of names, waiting for the locks would stall their requests.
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
    /// The number of series that may begin at once.
    allowance: usize,
    previous_period_began: Instant,
    period_began: Instant,
    ticked: Instant,
}

#[derive(Default)]
struct Entry {
    window: Window,
    /// The [`weight`] of all traffic, which decays with [`HALF_LIFE`].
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

    /// Returns the names whose series may end if their bucket or key no longer exists.
    pub fn idle_series(&self) -> Vec<String> {
        let idle = self.entries.iter().filter(|(_, entry)| self.is_idle(entry));
        idle.map(|(name, _)| name.clone()).collect()
    }

    /// Ends the series of a name, unless it has had a request since [`Table::idle_series`] returned it.
    pub fn end_series(&mut self, name: &str) {
        let entry = self.entries.get(name);
        if entry.is_some_and(|entry| self.is_idle(entry)) {
            self.entries.remove(name);
        }
    }

    /// Adds the counts that the cores have handed in to the series and the rates.
    pub fn tick(&mut self, now: Instant) {
        let half_lives = (now - self.ticked).div_duration_f64(HALF_LIFE);
        self.update_scores(0.5_f64.powf(half_lives));
        self.ticked = now;

        // A new series must begin before the requests that have earned it are counted.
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

    /// Forgets the names without a series that have been quiet for long, and the quietest of those beyond [`NAMES_KEPT`].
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
